//! NVMe-oF: transports, and the table of subsystems.

mod hosts;
mod limits;
mod listeners;
mod subsystems;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use basalt_nvme_wire::fabrics::DISCOVERY_NQN;
use basalt_nvmf_auth::{Group, Hash};
use basalt_nvmf_target::{AllowedHosts, NamespaceIdentity, Target};
use basalt_nvmf_tcp::TcpTargetOptions;
use basalt_nvmf_transport::{Endpoint, Nqn};
use basalt_spdk_rpc::{Call, Errno, Error, Params};
use serde_json::{Value, json};

use self::hosts::Host;
use self::listeners::{Address, Listener};
use self::subsystems::{Namespace, Subsystem};
use super::exports::Export;
use super::{DONE, Result, invalid, made_by_flags, tune};
use crate::serve::listeners::Listeners;
use crate::serve::registry::{Method, Registry};

pub(super) const METHODS: [&[Method]; 4] =
    [OWN_METHODS, subsystems::METHODS, listeners::METHODS, hosts::METHODS];

const OWN_METHODS: &[Method] = &[
    ("nvmf_create_transport", create_transport),
    ("nvmf_get_transports", get_transports),
    ("nvmf_set_config", set_config),
    ("nvmf_set_max_subsystems", |_, params| tune(params, &["max_subsystems"])),
    ("nvmf_set_crdt", |_, params| tune(params, &["crdt1", "crdt2", "crdt3"])),
    ("nvmf_ns_add_host", |_, _| Err(Error::lacks(MASKING))),
    ("nvmf_ns_remove_host", |_, _| Err(Error::lacks(MASKING))),
    ("nvmf_subsystem_listener_set_ana_state", |_, _| Err(Error::lacks(LISTENER_ANA))),
];

const MASKING: &str = "namespace masking";
const LISTENER_ANA: &str = "ANA states for each listener";

/// Parameters of a transport in SPDK's schema/schema.yaml that change no data and no access.
#[rustfmt::skip]
const TRANSPORT_TUNING: &[&str] = &[
    "abort_timeout_sec", "acceptor_backlog", "acceptor_poll_rate", "ack_timeout", "buf_cache_size",
    "c2h_success", "control_msg_num", "data_wr_pool_size", "disable_adaptive_irq", "disable_command_passthru",
    "disable_mappable_bar0", "disable_shadow_doorbells", "in_capsule_data_size", "io_unit_size",
    "iobuf_large_cache_size", "iobuf_small_cache_size", "kas", "max_aq_depth", "max_io_qpairs_per_ctrlr",
    "max_io_size", "max_qpairs_per_ctrlr", "max_queue_depth", "max_srq_depth", "min_kato", "no_srq",
    "no_wr_batching", "num_cqe", "num_shared_buffers", "sock_priority", "zcopy",
];

pub(crate) struct Nvmf {
    pub(super) target: Arc<Target>,
    listeners: Listeners,
    transports: BTreeSet<&'static str>,
    /// Subsystems by NQN. That of discovery has only listeners.
    subsystems: BTreeMap<String, Subsystem>,
    /// Algorithms that DH-HMAC-CHAP may use.
    hashes: Vec<Hash>,
    groups: Vec<Group>,
    /// Number of subsystems that were ever made.
    created: usize,
    /// Force Unit Access for every write of a host.
    write_through: bool,
}

impl Nvmf {
    pub(crate) fn new(
        target: Arc<Target>,
        listeners: Listeners,
        write_through: bool,
    ) -> anyhow::Result<Self> {
        let discovery = Subsystem { allow_any_host: true, ..Subsystem::new(Nqn::new(DISCOVERY_NQN)?, 0) };
        Ok(Self {
            target,
            listeners,
            transports: BTreeSet::new(),
            subsystems: [(DISCOVERY_NQN.to_owned(), discovery)].into(),
            hashes: Hash::ALL.to_vec(),
            groups: Group::ALL.to_vec(),
            created: 0,
            write_through,
        })
    }

    /// Lists the subsystem of the flags, which the target has already, and binds it to its listeners.
    pub(crate) fn adopt(
        &mut self,
        nqn: &Nqn,
        allowed: AllowedHosts,
        disks: &[Arc<Export>],
        bound: &[Endpoint],
    ) -> Result<()> {
        self.created += 1;
        let mut subsystem = Subsystem::new(nqn.clone(), self.created);
        subsystem.is_from_flags = true;
        subsystem.serial = crate::serve::disks::serial(nqn.as_str());
        subsystem.model = crate::serve::disks::MODEL.to_owned();
        match allowed {
            AllowedHosts::Any => subsystem.allow_any_host = true,
            AllowedHosts::Only(hosts) => {
                subsystem.hosts.extend(hosts.into_keys().map(|host| (host, Host::default())))
            }
        }
        for (nsid, disk) in (1..).zip(disks) {
            let uuid = disk.unit.identity().uuid;
            let identity = NamespaceIdentity { uuid, nguid: uuid };
            subsystem.namespaces.insert(nsid, Namespace { claim: disk.claim.clone(), identity });
        }
        subsystem.listeners.extend(bound.iter().map(|bound| Listener::new(Address::Fabric(*bound), false)));
        subsystem.apply_listeners(&self.target)?;
        self.subsystems.insert(nqn.to_string(), subsystem);
        Ok(())
    }

    /// Removes the namespace of a device.
    pub(super) fn release(&mut self, device: &str) -> Result<()> {
        for subsystem in self.subsystems.values_mut() {
            if let Some((&nsid, _)) = subsystem.namespaces.iter().find(|(_, one)| one.claim.name == device) {
                subsystem.remove_namespace(&self.target, nsid)?;
            }
        }
        Ok(())
    }

    /// Names of keys, once for each use.
    pub(super) fn key_names(&self) -> impl Iterator<Item = &str> {
        self.subsystems.values().flat_map(|one| one.hosts.values()).flat_map(Host::key_names).flatten()
    }

    pub(super) fn config(&self) -> Vec<Call> {
        let digests: Value = self.hashes.iter().map(|hash| hash.name()).collect();
        let groups: Value = self.groups.iter().map(|group| group.name()).collect();
        let algorithms = json!({ "dhchap_digests": digests, "dhchap_dhgroups": groups });
        let mut calls = vec![Call::new("nvmf_set_config", algorithms)];
        calls.extend(
            self.transports.iter().map(|name| Call::new("nvmf_create_transport", json!({ "trtype": name }))),
        );
        calls.extend(self.in_order().filter(|one| !one.is_from_flags).flat_map(Subsystem::config));
        calls
    }

    /// Subsystems in the order of their creation, so discovery first.
    fn in_order(&self) -> impl Iterator<Item = &Subsystem> {
        let mut all: Vec<_> = self.subsystems.values().collect();
        all.sort_unstable_by_key(|subsystem| subsystem.number);
        all.into_iter()
    }
}

/// Takes the last parameters of a call, which name its subsystem.
fn named(subsystems: &mut BTreeMap<String, Subsystem>, mut params: Params) -> Result<&mut Subsystem> {
    let nqn: String = params.required("nqn")?;
    finish(params)?;
    subsystems.get_mut(&nqn).ok_or_else(|| invalid(format!("Subsystem with NQN '{nqn}' not found")))
}

/// As [`named`], for a change of listeners.
fn listening(subsystems: &mut BTreeMap<String, Subsystem>, params: Params) -> Result<&mut Subsystem> {
    let subsystem = named(subsystems, params)?;
    if subsystem.is_from_flags { Err(made_by_flags(&subsystem.nqn)) } else { Ok(subsystem) }
}

/// As [`named`], for any other change.
fn changing(subsystems: &mut BTreeMap<String, Subsystem>, params: Params) -> Result<&mut Subsystem> {
    let subsystem = listening(subsystems, params)?;
    if subsystem.is_discovery() {
        return Err(Error::lacks("changes of the discovery subsystem other than its listeners"));
    }
    Ok(subsystem)
}

/// Ends the parameters of a call, which may name SPDK's default target.
fn finish(mut params: Params) -> Result<()> {
    match params.optional::<String>("tgt_name")?.as_deref() {
        None | Some("nvmf_tgt") => params.finish(),
        Some(_) => Err(Error::lacks("NVMe-oF targets other than nvmf_tgt")),
    }
}

fn transport(name: &str) -> Result<&'static str> {
    let known = ["TCP", "RDMA", "VFIOUSER"].into_iter().find(|known| known.eq_ignore_ascii_case(name));
    known.ok_or_else(|| Error::lacks(format!("the transport {name:?}: use TCP, RDMA or VFIOUSER")))
}

fn create_transport(registry: &mut Registry, mut params: Params) -> Result {
    let name: String = params.required("trtype")?;
    params.refuse(&["dif_insert_or_strip"], "DIF")?;
    params.refuse(&["masked_oncs", "masked_fuses"], "masked commands")?;
    params.tuning(TRANSPORT_TUNING);
    finish(params)?;
    if !registry.targets.nvmf.transports.insert(transport(&name)?) {
        return Err(Error::internal(format!("Transport type '{name}' already exists")));
    }
    DONE
}

fn get_transports(registry: &mut Registry, mut params: Params) -> Result {
    let wanted = params.optional::<String>("trtype")?.map(|name| transport(&name)).transpose()?;
    finish(params)?;
    let nvmf = &registry.targets.nvmf;
    if let Some(name) = wanted.filter(|name| !nvmf.transports.contains(name)) {
        return Err(Error::errno(Errno::NoDevice, format!("transport {name}")));
    }
    let describe = |name: &&str| {
        if *name == "VFIOUSER" {
            return json!({ "trtype": name });
        }
        // RDMA has the limits of TCP.
        let limits = TcpTargetOptions::default().limits;
        json!({
            "trtype": name, "max_queue_depth": limits.queue_entries_max,
            "max_io_qpairs_per_ctrlr": nvmf.target.options().io_queues_max,
            "in_capsule_data_size": limits.in_capsule_bytes_max, "max_io_size": limits.transfer_bytes_max,
            "dif_insert_or_strip": false,
        })
    };
    Ok(nvmf.transports.iter().filter(|name| wanted.is_none_or(|one| one == **name)).map(describe).collect())
}

fn set_config(registry: &mut Registry, mut params: Params) -> Result {
    let hashes = algorithms(&mut params, "dhchap_digests", &Hash::ALL, Hash::name)?;
    let groups = algorithms(&mut params, "dhchap_dhgroups", &Group::ALL, Group::name)?;
    let passed = params.optional::<BTreeMap<String, bool>>("admin_cmd_passthru")?;
    if passed.is_some_and(|commands| commands.into_values().any(|is_passed| is_passed)) {
        return Err(Error::lacks("admin_cmd_passthru"));
    }
    for (field, default) in [("discovery_filter", "match_any"), ("dup_host_policy", "allow")] {
        if params.optional::<String>(field)?.is_some_and(|value| value != default) {
            return Err(Error::lacks(format!("a {field} other than {default}")));
        }
    }
    params.refuse(&["discovery_filters"], "discovery filters")?;
    tune(params, &["poll_groups_mask", "acceptor_poll_rate", "conn_sched"])?;
    let nvmf = &mut registry.targets.nvmf;
    nvmf.hashes = hashes.unwrap_or_else(|| nvmf.hashes.clone());
    nvmf.groups = groups.unwrap_or_else(|| nvmf.groups.clone());
    for subsystem in nvmf.subsystems.values().filter(|one| !one.is_from_flags && !one.hosts.is_empty()) {
        subsystem.apply_hosts(nvmf)?;
    }
    DONE
}

/// Reads a choice among `all`, which keeps their order of preference.
fn algorithms<T: Copy>(
    params: &mut Params,
    field: &str,
    all: &[T],
    name: fn(T) -> &'static str,
) -> Result<Option<Vec<T>>> {
    let Some(names) = params.optional::<BTreeSet<String>>(field)? else { return Ok(None) };
    let chosen: Vec<_> = all.iter().copied().filter(|one| names.contains(name(*one))).collect();
    if chosen.is_empty() || chosen.len() < names.len() {
        let known: Vec<_> = all.iter().copied().map(name).collect();
        return Err(invalid(format!("{field} takes one or more of {}", known.join(", "))));
    }
    Ok(Some(chosen))
}
