//! Methods about the process: its version, its saved configuration, tuning, and the features that it lacks.

use basalt_spdk_rpc::{Error, Params};
use rustix::process::{Signal, getpid, kill_process};
use serde_json::json;

use super::{Answer, bdev, only_name};
use crate::serve::registry::{Method, Registry, failure};

const METHODS: &[Method] = &[
    ("rpc_get_methods", get_methods),
    ("spdk_get_version", get_version),
    ("spdk_kill_instance", kill_instance),
    ("framework_get_subsystems", get_subsystems),
    ("framework_get_config", get_config),
    ("framework_start_init", done),
    ("framework_wait_init", done),
    ("bdev_wait_for_examine", done),
    ("sock_impl_set_options", set_socket_options),
    ("sock_set_default_impl", set_default_socket),
];

/// Methods that only tune a part of SPDK that Basalt does not have.
const TUNING: &[&str] = &[
    "accel_set_options",
    "bdev_iscsi_set_options",
    "bdev_nvme_set_options",
    "bdev_raid_set_options",
    "framework_set_scheduler",
    "fsdev_set_opts",
    "iobuf_set_options",
    "log_clear_flag",
    "log_set_flag",
    "log_set_level",
    "log_set_print_level",
    "scheduler_set_options",
];

/// Missing features, by the beginning of their methods.
const MISSING: &[(&str, &str)] = &[
    ("accel_crypto_", "crypto devices"),
    ("bdev_crypto_", "crypto devices"),
    ("bdev_lvol_clone_bdev", "external snapshots"),
    ("bdev_lvol_set_parent_bdev", "external snapshots"),
    ("bdev_nvme_opal_", "Opal"),
    ("bdev_ocf_", "OCF caches"),
    ("bdev_opal_", "Opal"),
    ("bdev_raid_", "RAID devices"),
    ("bdev_rbd_", "Ceph RBD devices"),
];

/// Parts of a saved configuration in the order of loading, each with those that it needs.
const SUBSYSTEMS: &[(&str, &[&str])] = &[
    ("keyring", &[]),
    ("bdev", &[]),
    ("nvmf", &["bdev", "keyring"]),
    ("iscsi", &["bdev"]),
    ("vhost_blk", &["bdev"]),
    ("vhost_scsi", &["bdev"]),
];

pub(super) fn methods() -> impl Iterator<Item = Method> {
    METHODS.iter().copied().chain(TUNING.iter().map(|name| -> Method { (name, tune) }))
}

/// Error for a method that has no handler.
pub(super) fn missing(method: &str) -> Error {
    let feature = MISSING.iter().find(|(prefix, _)| method.starts_with(prefix));
    Error::no_method(match feature {
        Some((_, feature)) => format!("Basalt does not support {feature} ({method:?})"),
        None => format!("Basalt does not support {method:?}; rpc_get_methods lists its methods"),
    })
}

fn tune(_: &mut Registry, params: Params) -> Answer {
    params.ignore_rest();
    Ok(true.into())
}

/// Answers a wait for something that is always complete between two calls.
fn done(_: &mut Registry, params: Params) -> Answer {
    params.finish().map(|()| true.into())
}

fn set_socket_options(registry: &mut Registry, mut params: Params) -> Answer {
    params.refuse(&["psk_key", "psk_identity"], "one TLS key for all sockets")?;
    tune(registry, params)
}

fn set_default_socket(_: &mut Registry, mut params: Params) -> Answer {
    let name: String = params.required("impl_name")?;
    if name == "ssl" {
        return Err(Error::lacks("TLS as the default of all sockets: add listeners with secure_channel"));
    }
    params.nested(json!({ "impl_name": name }))?.ignore_rest();
    params.finish().map(|()| true.into())
}

fn get_methods(_: &mut Registry, mut params: Params) -> Answer {
    // Each method can be called at any time, and none has an alias.
    params.flag("current")?;
    params.flag("include_aliases")?;
    params.finish()?;
    Ok(super::methods().map(|method| method.0).collect())
}

fn get_version(_: &mut Registry, params: Params) -> Answer {
    params.finish()?;
    Ok(json!({
        "version": concat!("Basalt ", env!("CARGO_PKG_VERSION"), " with the JSON-RPC of SPDK v26.09"),
        "fields": { "major": 26, "minor": 9, "patch": 0, "suffix": "-basalt" },
    }))
}

fn kill_instance(_: &mut Registry, mut params: Params) -> Answer {
    let name: String = params.required("sig_name")?;
    params.finish()?;
    let signal = match name.as_str() {
        "SIGINT" | "2" => Signal::INT,
        "SIGKILL" | "9" => Signal::KILL,
        "SIGTERM" | "15" => Signal::TERM,
        _ => return Err(Error::invalid("Invalid parameters: sig_name is SIGINT, SIGTERM or SIGKILL")),
    };
    kill_process(getpid(), signal).map_err(failure)?;
    Ok(true.into())
}

fn get_subsystems(_: &mut Registry, params: Params) -> Answer {
    params.finish()?;
    Ok(SUBSYSTEMS.iter().map(|(name, needs)| json!({ "subsystem": name, "depends_on": needs })).collect())
}

fn get_config(registry: &mut Registry, mut params: Params) -> Answer {
    // A configuration without batches is valid in both forms.
    params.flag("with_batches")?;
    match only_name(params)?.as_str() {
        "bdev" => Ok(json!(bdev::config(registry))),
        name if SUBSYSTEMS.iter().any(|known| known.0 == name) => Ok(json!(registry.targets.config(name))),
        name => Err(Error::invalid(format!("Subsystem '{name}' not found"))),
    }
}
