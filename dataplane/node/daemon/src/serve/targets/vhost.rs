//! Controllers of vhost-user-blk and vhost-user-scsi.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use basalt_reactor::Remote;
use basalt_scsi::{Lun, Target, UNITS_MAX};
use basalt_spdk_rpc::{Call, Errno, Error, Params};
use basalt_vhost::{BlockOptions, BlockServer, ScsiOptions, ScsiServer, WriteData};
use serde_json::{Value, json};

use super::exports::Export;
use super::socket::Socket;
use super::{DONE, Result, invalid, made_by_flags, tune};
use crate::guest_server::Server;
use crate::reactors::cores::CoreList;
use crate::serve::registry::{Method, Registry, failure};

pub(super) const METHODS: &[Method] = &[
    ("vhost_create_blk_controller", create_block),
    ("vhost_create_scsi_controller", create_scsi),
    ("vhost_start_scsi_controller", |registry, params| {
        registry.targets.vhost.changing(params)?.start().map_err(failure)?;
        DONE
    }),
    ("vhost_scsi_controller_add_target", add_target),
    ("vhost_scsi_controller_remove_target", remove_target),
    ("vhost_delete_controller", delete),
    ("vhost_get_controllers", list),
    ("vhost_controller_set_coalescing", |registry, mut params| {
        params.tuning(&["delay_base_us", "iops_threshold"]);
        registry.targets.vhost.changing(params)?;
        DONE
    }),
    ("virtio_blk_create_transport", |_, mut params| {
        check_transport(&mut params, "name")?;
        tune(params, &[])
    }),
];

const BLOCK_TRANSPORT: &str = "vhost_user_blk";

pub(crate) struct Vhost {
    /// Folder of the sockets that calls create.
    folder: PathBuf,
    /// Reactors with their cores. The one whose turn it is comes first.
    reactors: Vec<(usize, Remote)>,
    controllers: BTreeMap<String, Controller>,
    /// Sockets of `--vfio-user`, which have no name among SPDK's objects, with their disks.
    pub(crate) unlisted: Vec<(Socket, Arc<Export>)>,
}

struct Controller {
    name: String,
    path: PathBuf,
    reactor: (usize, Remote),
    is_from_flags: bool,
    backend: Backend,
    /// `None` before a delayed start, and once the device of a block controller is deleted.
    socket: Option<Socket>,
}

/// Disks of a controller.
pub(crate) enum Backend {
    Block { disk: Option<Arc<Export>>, serial: String, read_only: bool },
    Scsi { target: Arc<Target>, disks: BTreeMap<u16, Arc<Export>> },
}

impl Vhost {
    pub(crate) fn new(folder: PathBuf, cores: &CoreList, reactors: &[Remote]) -> Self {
        let reactors = cores.cores().iter().copied().zip(reactors.iter().cloned()).collect();
        Self { folder, reactors, controllers: BTreeMap::new(), unlisted: Vec::new() }
    }

    /// Core and reactor for a socket: the one that has waited longest, among `cores` if they have any.
    pub(crate) fn next_reactor(&mut self, cores: &[usize]) -> (usize, Remote) {
        let index = self.reactors.iter().position(|(core, _)| cores.contains(core)).unwrap_or(0);
        let chosen = self.reactors[index].clone();
        self.reactors[index..].rotate_left(1);
        chosen
    }

    /// Serves a socket of the flags. Its path is its name.
    pub(crate) fn adopt(
        &mut self,
        path: &Path,
        reactor: (usize, Remote),
        backend: Backend,
    ) -> anyhow::Result<()> {
        let (name, path) = (path.display().to_string(), path.to_owned());
        let mut controller = Controller { name, path, reactor, is_from_flags: true, backend, socket: None };
        controller.start()?;
        self.controllers.insert(controller.name.clone(), controller);
        Ok(())
    }

    /// Unplugs a device. A block controller stays without a socket, so that its deletion succeeds as in SPDK.
    pub(super) fn release(&mut self, device: &str) -> Result<()> {
        for controller in self.controllers.values_mut() {
            match &mut controller.backend {
                Backend::Block { disk, .. } => {
                    if let Some(disk) = disk.take_if(|disk| disk.claim.name == device) {
                        controller.socket.take().map_or(Ok(()), |it| it.close_holding(disk.claim.clone()))?;
                    }
                }
                Backend::Scsi { target, disks } => {
                    for (number, _) in disks.extract_if(.., |_, disk| disk.claim.name == device) {
                        target.remove_unit(Lun(number));
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn block_config(&self) -> Vec<Call> {
        let call = |controller: &Controller| {
            let Backend::Block { disk, read_only, .. } = &controller.backend else { return None };
            let params = json!({
                "ctrlr": controller.name, "cpumask": controller.cpumask(),
                "dev_name": disk.as_ref()?.claim.name, "readonly": read_only,
            });
            Some(Call::new("vhost_create_blk_controller", params))
        };
        self.controllers.values().filter(|one| !one.is_from_flags).filter_map(call).collect()
    }

    /// The start comes last: a guest that reconnects must find all its disks at once.
    pub(super) fn scsi_config(&self) -> Vec<Call> {
        let mut calls = Vec::new();
        for (name, controller) in self.controllers.iter().filter(|(_, one)| !one.is_from_flags) {
            let Backend::Scsi { disks, .. } = &controller.backend else { continue };
            let params = json!({ "ctrlr": name, "cpumask": controller.cpumask(), "delay": true });
            calls.push(Call::new("vhost_create_scsi_controller", params));
            for (number, disk) in disks {
                let params =
                    json!({ "ctrlr": name, "scsi_target_num": number, "bdev_name": disk.claim.name });
                calls.push(Call::new("vhost_scsi_controller_add_target", params));
            }
            if controller.socket.is_some() {
                calls.push(Call::new("vhost_start_scsi_controller", json!({ "ctrlr": name })));
            }
        }
        calls
    }

    /// Takes the last parameters of a creation, and adds the controller.
    fn create(&mut self, mut params: Params, backend: Backend, is_delayed: bool) -> Result {
        let name: String = params.required("ctrlr")?;
        let cores = params.optional::<String>("cpumask")?.map(|mask| cores(&mask)).transpose()?;
        params.finish()?;
        if self.controllers.contains_key(&name) {
            return Err(refusal(Errno::Exists, format!("controller {name}")));
        }
        let (path, reactor) =
            (self.folder.join(&name), self.next_reactor(cores.as_deref().unwrap_or_default()));
        if cores.is_some_and(|cores| !cores.contains(&reactor.0)) {
            tracing::warn!(controller = name, core = reactor.0, "cpumask has none of --cores: using another");
        }
        let mut controller = Controller { name, path, reactor, is_from_flags: false, backend, socket: None };
        if !is_delayed {
            controller.start().map_err(failure)?;
        }
        self.controllers.insert(controller.name.clone(), controller);
        DONE
    }

    /// Takes the last parameter of a change, which names its controller.
    fn changing(&mut self, mut params: Params) -> Result<&mut Controller> {
        let name: String = params.required("ctrlr")?;
        params.finish()?;
        match self.controllers.get_mut(&name) {
            None => Err(refusal(Errno::NoDevice, format!("controller {name}"))),
            Some(controller) if controller.is_from_flags => Err(made_by_flags(name)),
            Some(controller) => Ok(controller),
        }
    }
}

impl Controller {
    /// Opens the socket, unless it is open.
    fn start(&mut self) -> anyhow::Result<()> {
        let (path, write_data) = (self.path.clone(), WriteData::InPlace);
        let socket = match &self.backend {
            _ if self.socket.is_some() => return Ok(()),
            Backend::Block { disk: None, .. } => anyhow::bail!("the controller's device was deleted"),
            Backend::Block { disk: Some(disk), serial, read_only } => {
                let device = Arc::clone(&disk.for_guests);
                let options = BlockOptions { serial: serial.clone(), read_only: *read_only, write_data };
                Socket::open(&self.reactor.1, move |handle| {
                    BlockServer::listen(handle, &path, device, options).map(Server::Block)
                })
            }
            Backend::Scsi { target, .. } => {
                let target = Arc::clone(target);
                let options = ScsiOptions { initiator: crate::serve::vhost::name(&path)?, write_data };
                Socket::open(&self.reactor.1, move |handle| {
                    ScsiServer::listen(handle, &path, target, options).map(Server::Scsi)
                })
            }
        };
        self.socket = Some(socket?);
        Ok(())
    }

    fn cpumask(&self) -> String {
        format!("0x{}{}", 1 << (self.reactor.0 % 4), "0".repeat(self.reactor.0 / 4))
    }

    fn describe(&self) -> Value {
        let backend = match &self.backend {
            Backend::Block { disk, read_only, .. } => {
                let name = disk.as_ref().map(|disk| &disk.claim.name);
                json!({ "block": { "bdev": name, "readonly": read_only, "transport": BLOCK_TRANSPORT } })
            }
            Backend::Scsi { disks, .. } => {
                let targets = disks.iter().map(|(number, disk)| {
                    json!({
                        "scsi_dev_num": number, "id": number, "target_name": format!("Target {number}"),
                        "luns": [{ "id": 0, "bdev_name": disk.claim.name }],
                    })
                });
                json!({ "scsi": targets.collect::<Value>() })
            }
        };
        let sessions = self.socket.iter().filter_map(Socket::session);
        let sessions = sessions.map(|one| json!({ "started": one.queues > 0, "max_queues": one.queues }));
        json!({
            "ctrlr": self.name, "cpumask": self.cpumask(), "socket": self.path.display().to_string(),
            "delay_base_us": 0, "iops_threshold": 0, "sessions": sessions.collect::<Value>(),
            "backend_specific": backend,
        })
    }
}

fn create_block(registry: &mut Registry, mut params: Params) -> Result {
    let (disk, read_only) = (export(registry, &mut params, "dev_name")?, params.flag("readonly")?);
    check_transport(&mut params, "transport")?;
    params.tuning(&["packed_ring", "packed_ring_recovery"]);
    // SPDK's guests see the device's name as the serial number (lib/vhost/vhost_blk.c).
    let backend = Backend::Block { serial: disk.claim.name.clone(), disk: Some(disk), read_only };
    registry.targets.vhost.create(params, backend, false)
}

fn create_scsi(registry: &mut Registry, mut params: Params) -> Result {
    let is_delayed = params.flag("delay")?;
    let backend = Backend::Scsi { target: Target::new(), disks: BTreeMap::new() };
    registry.targets.vhost.create(params, backend, is_delayed)
}

fn add_target(registry: &mut Registry, mut params: Params) -> Result {
    let (disk, wanted) =
        (export(registry, &mut params, "bdev_name")?, params.required::<i32>("scsi_target_num")?);
    let Backend::Scsi { target, disks } = &mut registry.targets.vhost.changing(params)?.backend else {
        return Err(not_scsi());
    };
    let fits =
        |number: &u16| if wanted < 0 { !disks.contains_key(number) } else { wanted == i32::from(*number) };
    let number = (0..).take(UNITS_MAX).find(fits);
    let number = number.ok_or_else(|| invalid(format!("scsi_target_num must be below {UNITS_MAX}")))?;
    target
        .add_unit(Lun(number), Arc::clone(&disk.unit))
        .map_err(|error| refusal(Errno::Exists, error.to_string()))?;
    disks.insert(number, disk);
    Ok(number.into())
}

fn remove_target(registry: &mut Registry, mut params: Params) -> Result {
    let number: u16 = params.required("scsi_target_num")?;
    let Backend::Scsi { target, disks } = &mut registry.targets.vhost.changing(params)?.backend else {
        return Err(not_scsi());
    };
    let disk = disks.remove(&number).ok_or_else(|| refusal(Errno::NoDevice, format!("target {number}")))?;
    target.remove_unit(Lun(number));
    disk.drain(Ok(()))?;
    DONE
}

fn delete(registry: &mut Registry, params: Params) -> Result {
    let controller = registry.targets.vhost.changing(params)?;
    let name = controller.name.clone();
    if controller.socket.as_ref().and_then(Socket::session).is_some() {
        return Err(refusal(Errno::Busy, format!("a virtual machine is connected to {name}: stop it first")));
    }
    let claims: Vec<_> = match &controller.backend {
        Backend::Block { disk, .. } => disk.iter().map(|disk| disk.claim.clone()).collect(),
        Backend::Scsi { disks, .. } => disks.values().map(|disk| disk.claim.clone()).collect(),
    };
    controller.socket.take().map_or(Ok(()), |socket| socket.close_holding(claims))?;
    registry.targets.vhost.controllers.remove(&name);
    DONE
}

fn list(registry: &mut Registry, mut params: Params) -> Result {
    let (controllers, wanted) = (&registry.targets.vhost.controllers, params.optional::<String>("name")?);
    params.finish()?;
    let Some(name) = wanted else { return Ok(controllers.values().map(Controller::describe).collect()) };
    let missing = || Error::internal(Error::errno(Errno::NoDevice, format!("controller {name}")).message);
    Ok(json!([controllers.get(&name).ok_or_else(missing)?.describe()]))
}

fn export(registry: &mut Registry, params: &mut Params, field: &str) -> Result<Arc<Export>> {
    registry.targets.exports.share(&registry.devices, &params.required::<String>(field)?)
}

fn check_transport(params: &mut Params, field: &str) -> Result<()> {
    let other = params.optional::<String>(field)?.filter(|name| name != BLOCK_TRANSPORT);
    other.map_or(Ok(()), |name| Err(Error::lacks(format!("the virtio transport {name:?}"))))
}

/// SPDK's vhost methods give the text of an errno under the code of invalid parameters.
fn refusal(errno: Errno, detail: String) -> Error {
    Error::invalid(Error::errno(errno, detail).message)
}

fn not_scsi() -> Error {
    invalid("this is a vhost-blk controller, which has no targets")
}

/// Reads a hexadecimal mask of cores, or a list in brackets.
fn cores(mask: &str) -> Result<Vec<usize>> {
    if let Some(list) = mask.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return Ok(list.parse::<CoreList>().map_err(invalid)?.cores().to_vec());
    }
    let mut cores = Vec::new();
    for (index, digit) in mask.to_ascii_lowercase().trim_start_matches("0x").chars().rev().enumerate() {
        let digit = digit.to_digit(16).ok_or_else(|| invalid("cpumask has the form 0x3 or [0,1]"))?;
        cores.extend((0..4).filter(|bit| digit >> bit & 1 == 1).map(|bit: usize| 4 * index + bit));
    }
    Ok(cores)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_have_both_of_spdks_forms() {
        for mask in ["0x10000000000000006", "10000000000000006", "[1-2,64]"] {
            assert_eq!(cores(mask).unwrap(), [1, 2, 64]);
        }
        assert!(cores("0,1").unwrap_err().message.contains("[0,1]"));
    }
}
