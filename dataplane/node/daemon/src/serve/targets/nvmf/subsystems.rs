//! Subsystems and their namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_bdev::{LimitedDevice, Limiter};
use basalt_nvme_wire::fabrics::DISCOVERY_NQN;
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_target::{AllowedHosts, NAMESPACES_MAX, NamespaceIdentity, Nsid, SubsystemConfig, Target};
use basalt_nvmf_transport::{ControllerIdRange, Nqn};
use basalt_spdk_rpc::{Call, Error, Params};
use serde_json::{Value, json};
use uuid::Uuid;

use super::hosts::Host;
use super::listeners::{Listener, ONE_NAMESPACE};
use super::{MASKING, changing, finish, named};
use crate::serve::registry::{DeviceUse, Method, Registry, failure};
use crate::serve::targets::{DONE, Result, drain_holding, invalid};

pub(super) const METHODS: &[Method] = &[
    ("nvmf_create_subsystem", create),
    ("nvmf_delete_subsystem", delete),
    ("nvmf_get_subsystems", list),
    ("nvmf_subsystem_add_ns", add_namespace),
    ("nvmf_subsystem_remove_ns", remove_namespace),
    ("nvmf_subsystem_get_controllers", controllers),
];

/// Defaults of SPDK (lib/nvmf/subsystem.c). Hosts name their disks after serial number and model.
const SERIAL: &str = "00000000000000000000";
const MODEL: &str = "SPDK bdev Controller";
const NAMESPACES: u32 = 32;
const CONTROLLER_ID_MAX: u16 = 0xffef;

pub(super) struct Subsystem {
    pub(super) nqn: Nqn,
    /// Position in the order of creation.
    pub(super) number: usize,
    pub(super) is_from_flags: bool,
    pub(super) serial: String,
    pub(super) model: String,
    pub(super) namespaces_max: u32,
    pub(super) controller_ids: (u16, u16),
    pub(super) allow_any_host: bool,
    pub(super) hosts: BTreeMap<Nqn, Host>,
    pub(super) listeners: Vec<Listener>,
    pub(super) namespaces: BTreeMap<u32, Namespace>,
    pub(super) limiter: Arc<Limiter>,
}

pub(super) struct Namespace {
    pub(super) claim: DeviceUse,
    pub(super) identity: NamespaceIdentity,
}

impl Subsystem {
    pub(super) fn new(nqn: Nqn, number: usize) -> Self {
        Self {
            nqn,
            number,
            is_from_flags: false,
            serial: String::new(),
            model: String::new(),
            namespaces_max: NAMESPACES_MAX,
            controller_ids: (1, CONTROLLER_ID_MAX),
            allow_any_host: false,
            hosts: BTreeMap::new(),
            listeners: Vec::new(),
            namespaces: BTreeMap::new(),
            limiter: Arc::default(),
        }
    }

    pub(super) fn is_discovery(&self) -> bool {
        self.nqn.as_str() == DISCOVERY_NQN
    }

    pub(super) fn remove_namespace(&mut self, target: &Target, nsid: u32) -> Result<()> {
        let removed = target.remove_namespace(&self.nqn, Nsid(nsid)).map_err(invalid)?;
        let claim = self.namespaces.remove(&nsid);
        drain_holding(claim, self.close_sockets(), move || Arc::strong_count(&removed) > 1)
    }

    /// Listeners come last: a host that reconnects must find its namespaces, or it drops their devices.
    pub(super) fn config(&self) -> Vec<Call> {
        let create = (!self.is_discovery()).then(|| ("nvmf_create_subsystem", self.settings()));
        let hosts =
            self.hosts.iter().map(|(nqn, host)| ("nvmf_subsystem_add_host", host.describe("host", nqn)));
        let namespaces =
            self.describe_namespaces().map(|one| ("nvmf_subsystem_add_ns", json!({ "namespace": one })));
        let listeners = self.listener_calls();
        let call = |(method, mut params): (&str, Value)| {
            params["nqn"] = self.nqn.as_str().into();
            Call::new(method, params)
        };
        create.into_iter().chain(hosts).chain(namespaces).chain(listeners).map(call).collect()
    }

    /// A secure listener can only be added while the subsystem does not allow any host.
    fn listener_calls(&self) -> Vec<(&'static str, Value)> {
        let add = |one: &Listener| ("nvmf_subsystem_add_listener", one.settings());
        let (secure, plain): (Vec<_>, Vec<_>) = self.listeners.iter().partition(|one| one.needs_tls);
        if secure.is_empty() || !self.allow_any_host {
            return self.listeners.iter().map(add).collect();
        }
        let allow = |any: bool| [("nvmf_subsystem_allow_any_host", json!({ "allow_any_host": any }))];
        let (secure, plain) = (secure.into_iter().map(add), plain.into_iter().map(add));
        allow(false).into_iter().chain(secure).chain(allow(true)).chain(plain).collect()
    }

    fn settings(&self) -> Value {
        json!({
            "allow_any_host": self.allow_any_host, "serial_number": self.serial, "model_number": self.model,
            "max_namespaces": self.namespaces_max,
            "min_cntlid": self.controller_ids.0, "max_cntlid": self.controller_ids.1,
        })
    }

    fn describe(&self) -> Value {
        let mut fields = json!({ "subtype": "Discovery", "allow_any_host": true });
        if !self.is_discovery() {
            let with_name = |mut namespace: Value| {
                namespace["name"] = namespace["bdev_name"].clone();
                namespace
            };
            fields = self.settings();
            fields["subtype"] = "NVMe".into();
            fields["passthrough"] = false.into();
            fields["namespaces"] = self.describe_namespaces().map(with_name).collect();
        }
        fields["nqn"] = self.nqn.as_str().into();
        fields["listen_addresses"] = self.listeners.iter().map(|one| one.address.describe()).collect();
        fields["hosts"] = self.hosts.iter().map(|(nqn, host)| host.describe("nqn", nqn)).collect();
        fields
    }

    fn describe_namespaces(&self) -> impl Iterator<Item = Value> {
        self.namespaces.iter().map(|(nsid, Namespace { claim, identity })| {
            json!({
                "nsid": nsid, "bdev_name": claim.name, "uuid": Uuid::from_bytes(identity.uuid).to_string(),
                "nguid": format!("{:032X}", u128::from_be_bytes(identity.nguid)),
            })
        })
    }
}

fn create(registry: &mut Registry, mut params: Params) -> Result {
    let (nvmf, name) = (&mut registry.targets.nvmf, params.required::<String>("nqn")?);
    let unable = |cause: String| Error::internal(format!("Unable to create subsystem {name}: {cause}"));
    let nqn = Nqn::new(&name).map_err(|error| unable(error.to_string()))?;
    let first = params.optional("min_cntlid")?.unwrap_or(1);
    let last = params.optional("max_cntlid")?.unwrap_or(CONTROLLER_ID_MAX);
    let subsystem = Subsystem {
        serial: ascii(&mut params, "serial_number", SERIAL, 20)?,
        model: ascii(&mut params, "model_number", MODEL, 40)?,
        namespaces_max: params
            .optional::<u32>("max_namespaces")?
            .filter(|max| *max > 0)
            .unwrap_or(NAMESPACES)
            .min(NAMESPACES_MAX),
        controller_ids: (first, last),
        allow_any_host: params.flag("allow_any_host")?,
        ..Subsystem::new(nqn.clone(), nvmf.created + 1)
    };
    params.refuse(&["passthrough"], "the passthrough of NVMe commands")?;
    params.refuse(&["enable_nssr"], "NVM subsystem resets")?;
    params.tuning(&["ana_reporting", "admin_label", "dmrsl", "wzsl"]);
    params.tuning(&["max_discard_size_kib", "max_write_zeroes_size_kib"]);
    finish(params)?;
    let controller_ids = ControllerIdRange::new(first, last).map_err(invalid)?;
    let (serial, model) = (subsystem.serial.clone(), subsystem.model.clone());
    // Nobody is allowed until the subsystem is bound to its own listeners.
    let added = nvmf
        .target
        .add_subsystem(SubsystemConfig { nqn, serial, model, controller_ids }, AllowedHosts::default());
    added.map_err(|error| unable(error.to_string()))?;
    subsystem.apply_listeners(&nvmf.target)?;
    subsystem.apply_hosts(nvmf)?;
    nvmf.created += 1;
    nvmf.subsystems.insert(name, subsystem);
    DONE
}

fn ascii(params: &mut Params, field: &str, default: &str, bytes_max: usize) -> Result<String> {
    let text: String = params.optional(field)?.unwrap_or_else(|| default.to_owned());
    if text.len() > bytes_max || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(invalid(format!("{field} has at most {bytes_max} printable ASCII characters")));
    }
    Ok(text)
}

fn delete(registry: &mut Registry, params: Params) -> Result {
    let nvmf = &mut registry.targets.nvmf;
    let subsystem = changing(&mut nvmf.subsystems, params)?;
    let (nqn, listeners) = (subsystem.nqn.clone(), std::mem::take(&mut subsystem.listeners));
    let removed = nvmf.target.remove_subsystem(&nqn).map_err(failure)?;
    let claims = nvmf.subsystems.remove(nqn.as_str()).map(|subsystem| subsystem.namespaces);
    let closed = listeners.into_iter().try_for_each(|listener| listener.close(&mut nvmf.listeners));
    drain_holding(claims, closed, move || removed.iter().any(|namespace| Arc::strong_count(namespace) > 1))?;
    DONE
}

fn list(registry: &mut Registry, mut params: Params) -> Result {
    let (nvmf, wanted) = (&registry.targets.nvmf, params.optional::<String>("nqn")?);
    finish(params)?;
    let Some(nqn) = wanted else { return Ok(nvmf.in_order().map(Subsystem::describe).collect()) };
    let missing = || invalid(format!("Subsystem with NQN '{nqn}' not found"));
    Ok(json!([nvmf.subsystems.get(&nqn).ok_or_else(missing)?.describe()]))
}

fn add_namespace(registry: &mut Registry, mut params: Params) -> Result {
    let mut fields = params.object("namespace")?;
    let (name, nsid) = (fields.required::<String>("bdev_name")?, fields.optional::<u32>("nsid")?);
    let (uuid, nguid) = (identifier(&mut fields, "uuid")?, identifier(&mut fields, "nguid")?);
    fields.refuse(&["no_auto_visible"], MASKING)?;
    fields.refuse(&["eui64"], "an EUI-64 for a namespace")?;
    if registry.targets.exports.store.is_none() {
        fields.refuse(&["ptpl_file"], "persistent reservations without --state DIR")?;
    }
    fields.tuning(&["ptpl_file", "anagrpid", "hide_metadata"]);
    fields.finish()?;
    params.tuning(&["hide_metadata"]);
    let nvmf = &mut registry.targets.nvmf;
    let subsystem = changing(&mut nvmf.subsystems, params)?;
    if registry.devices.is_claimed(&name) {
        return Err(invalid(format!(
            "bdev {name} is in use by a subsystem, a target, a controller or a store"
        )));
    }
    let claim = registry.devices.claim(&name).map_err(|error| invalid(error.message))?;
    let (max, taken) = (subsystem.namespaces_max, &subsystem.namespaces);
    let nsid = nsid.filter(|nsid| *nsid > 0).or_else(|| (1..=max).find(|nsid| !taken.contains_key(nsid)));
    let nsid = nsid.filter(|nsid| *nsid <= max);
    let nsid = nsid.ok_or_else(|| invalid(format!("the subsystem's max_namespaces is {max}")))?;
    if nsid != 1 && subsystem.has_sockets() {
        return Err(Error::lacks(ONE_NAMESPACE));
    }
    let uuid = uuid.unwrap_or(claim.uuid.into_bytes());
    let identity = NamespaceIdentity { uuid, nguid: nguid.unwrap_or(uuid) };
    if taken.values().any(|other| other.identity.uuid == uuid || other.identity.nguid == identity.nguid) {
        return Err(invalid("another namespace of the subsystem has this UUID or NGUID"));
    }
    subsystem.limit_new(&registry.devices.reactor, registry.devices.get(&name)?.rates())?;
    let device = Arc::new(LimitedDevice::new(Arc::clone(&claim.device), Arc::clone(&subsystem.limiter)));
    nvmf.target
        .add_namespace(&subsystem.nqn, Nsid(nsid), identity, device, AnaState::Optimized)
        .map_err(invalid)?;
    subsystem.namespaces.insert(nsid, Namespace { claim, identity });
    if let Err(error) = subsystem.open_sockets(&nvmf.target, &nvmf.listeners) {
        subsystem.remove_namespace(&nvmf.target, nsid)?;
        return Err(error);
    }
    Ok(nsid.into())
}

/// Reads a UUID or an NGUID. Zero stands for none.
fn identifier(fields: &mut Params, field: &str) -> Result<Option<[u8; 16]>> {
    let Some(text) = fields.optional::<String>(field)? else { return Ok(None) };
    let parsed = Uuid::try_parse(&text.replace('-', ""));
    let parsed = parsed.map_err(|_| invalid(format!("{field} has 32 hexadecimal digits")))?;
    Ok((!parsed.is_nil()).then(|| parsed.into_bytes()))
}

fn remove_namespace(registry: &mut Registry, mut params: Params) -> Result {
    let (nvmf, nsid) = (&mut registry.targets.nvmf, params.required("nsid")?);
    changing(&mut nvmf.subsystems, params)?.remove_namespace(&nvmf.target, nsid)?;
    DONE
}

fn controllers(registry: &mut Registry, params: Params) -> Result {
    let nvmf = &mut registry.targets.nvmf;
    let served = nvmf.target.subsystem(named(&mut nvmf.subsystems, params)?.nqn.as_str());
    let served = served.ok_or_else(|| Error::lacks("a list of discovery controllers"))?;
    let described = served.associations().into_iter().map(|(id, host, queues)| {
        // SPDK counts the admin queue too (lib/nvmf/nvmf_rpc.c, `dump_nvmf_ctrlr`).
        json!({
            "cntlid": id.0, "hostnqn": host.nqn.as_str(), "hostid": Uuid::from_bytes(host.id.0).to_string(),
            "num_io_qpairs": queues + 1,
        })
    });
    Ok(described.collect())
}
