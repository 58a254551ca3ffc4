//! Listeners of a subsystem: over TCP, RDMA and vfio-user.

use std::path::Path;
use std::sync::Arc;

use basalt_nvmf_target::{GuestDevice, ListenerAddress, NamespaceIdentity, SubsystemListener, Target};
use basalt_nvmf_transport::{Endpoint, TransportKind};
use basalt_nvmf_vfio_user::{NvmeOptions, NvmeServer, WriteData};
use basalt_spdk_rpc::{Error, Params};
use serde_json::{Value, json};

use super::subsystems::Subsystem;
use super::{LISTENER_ANA, listening, named, transport};
use crate::guest_server::Server;
use crate::serve::listeners::Listeners;
use crate::serve::local_users::LocalUsers;
use crate::serve::registry::{Method, Registry, failure};
use crate::serve::targets::socket::Socket;
use crate::serve::targets::{DONE, Result, invalid, socket_address};

pub(super) const METHODS: &[Method] = &[
    ("nvmf_subsystem_add_listener", add),
    ("nvmf_subsystem_remove_listener", remove),
    ("nvmf_subsystem_get_listeners", |registry, params| {
        let listeners = &named(&mut registry.targets.nvmf.subsystems, params)?.listeners;
        Ok(listeners.iter().map(|listener| json!({ "address": listener.address.describe() })).collect())
    }),
];

pub(super) const ONE_NAMESPACE: &str = "namespaces other than NSID 1 over vfio-user";
pub(super) const SOCKET_HOSTS: &str = "lists of hosts over vfio-user: set allow_any_host";
/// Name of the socket in a vfio-user listener's folder (SPDK's lib/nvmf/vfio_user.c).
const SOCKET_NAME: &str = "cntrl";

pub(super) struct Listener {
    pub(super) address: Address,
    pub(super) needs_tls: bool,
    /// Socket of vfio-user, while the subsystem has its namespace.
    socket: Option<Socket>,
}

#[derive(PartialEq, Eq)]
pub(super) enum Address {
    Fabric(Endpoint),
    VfioUser { folder: String },
}

impl Address {
    fn read(params: &mut Params) -> Result<Self> {
        let mut fields = params.object("listen_address")?;
        let (kind, host) = (fields.required::<String>("trtype")?, fields.required::<String>("traddr")?);
        let port = fields.optional::<String>("trsvcid")?;
        // The address shows its family.
        fields.optional::<String>("adrfam")?;
        fields.finish()?;
        let transport = match transport(&kind)? {
            "TCP" => TransportKind::Tcp,
            "RDMA" => TransportKind::Rdma,
            _ => return Ok(Self::VfioUser { folder: host }),
        };
        let port = port.ok_or_else(|| invalid("trsvcid, the port, is missing"))?;
        Ok(Self::Fabric(Endpoint { transport, address: socket_address(&host, &port)? }))
    }

    fn transport(&self) -> &'static str {
        match self {
            Self::Fabric(Endpoint { transport: TransportKind::Tcp, .. }) => "TCP",
            Self::Fabric(Endpoint { transport: TransportKind::Rdma, .. }) => "RDMA",
            Self::VfioUser { .. } => "VFIOUSER",
        }
    }

    pub(super) fn describe(&self) -> Value {
        let (is_ipv6, host, port) = match self {
            Self::Fabric(Endpoint { address, .. }) => {
                (address.is_ipv6(), address.ip().to_string(), address.port())
            }
            Self::VfioUser { folder } => (false, folder.clone(), 0),
        };
        let family = if is_ipv6 { "IPv6" } else { "IPv4" };
        json!({ "trtype": self.transport(), "adrfam": family, "traddr": host, "trsvcid": port.to_string() })
    }
}

impl Listener {
    pub(super) fn new(address: Address, needs_tls: bool) -> Self {
        Self { address, needs_tls, socket: None }
    }

    pub(super) fn settings(&self) -> Value {
        json!({ "listen_address": self.address.describe(), "secure_channel": self.needs_tls })
    }

    pub(super) fn close(self, listeners: &mut Listeners) -> Result<()> {
        match self.address {
            Address::Fabric(endpoint) => listeners.release(endpoint).map_err(failure),
            Address::VfioUser { .. } => self.socket.map_or(Ok(()), Socket::close),
        }
    }
}

impl Subsystem {
    pub(super) fn apply_listeners(&self, target: &Target) -> Result<()> {
        // Discovery answers at every listener, as in SPDK (`spdk_nvmf_subsystem_listener_allowed`).
        if self.is_discovery() {
            return Ok(());
        }
        let listeners = self.listeners.iter().filter_map(|listener| match listener.address {
            Address::Fabric(endpoint) => Some(SubsystemListener { endpoint, needs_tls: listener.needs_tls }),
            Address::VfioUser { .. } => None,
        });
        target.set_listeners(&self.nqn, listeners.collect()).map_err(failure)
    }

    pub(super) fn has_sockets(&self) -> bool {
        self.listeners.iter().any(|listener| matches!(listener.address, Address::VfioUser { .. }))
    }

    /// Opens the missing sockets of vfio-user, if there is a namespace. Subsystems take the reactors in turn.
    pub(super) fn open_sockets(&mut self, target: &Target, listeners: &Listeners) -> Result<()> {
        let first =
            target.subsystem(self.nqn.as_str()).and_then(|served| served.namespaces().first().cloned());
        let Some(namespace) = first else { return Ok(()) };
        let reactor = listeners.controls()[self.number % listeners.controls().len()].remote();
        for listener in &mut self.listeners {
            let (Address::VfioUser { folder }, None) = (&listener.address, &listener.socket) else {
                continue;
            };
            let device =
                GuestDevice::new(Arc::clone(namespace.device()), Arc::clone(namespace.reservations()));
            let (path, NamespaceIdentity { uuid, nguid }) =
                (Path::new(folder).join(SOCKET_NAME), namespace.identity());
            let (serial, names) = (self.serial.clone(), Some((self.nqn.clone(), self.model.clone())));
            let options = NvmeOptions { serial, uuid, nguid, names, write_data: WriteData::InPlace };
            let socket = Socket::open(reactor, move |handle| {
                NvmeServer::listen(handle, &path, Arc::new(device), options).map(Server::Nvme)
            });
            listener.socket = Some(socket.map_err(failure)?);
        }
        Ok(())
    }

    pub(super) fn close_sockets(&mut self) -> Result<()> {
        self.listeners.iter_mut().filter_map(|listener| listener.socket.take()).try_for_each(Socket::close)
    }

    fn check_listener(&self, address: &Address, needs_tls: bool) -> Result<()> {
        Err(match address {
            _ if self.listeners.iter().any(|listener| listener.address == *address) => {
                invalid("the subsystem already has this listener")
            }
            _ if needs_tls && self.allow_any_host => {
                Error::internal("Cannot establish secure channel, when 'allow_any_host' is set")
            }
            _ if needs_tls && address.transport() != "TCP" => invalid("only TCP has a secure channel"),
            Address::Fabric(_) => return Ok(()),
            _ if self.is_discovery() => Error::lacks("discovery over vfio-user"),
            _ if !self.allow_any_host => Error::lacks(SOCKET_HOSTS),
            _ if self.namespaces.keys().any(|nsid| *nsid != 1) => Error::lacks(ONE_NAMESPACE),
            Address::VfioUser { folder } if Path::new(folder).is_dir() => return Ok(()),
            Address::VfioUser { folder } => invalid(format!("{folder} is not a folder: create it first")),
        })
    }
}

fn add(registry: &mut Registry, mut params: Params) -> Result {
    let mut address = Address::read(&mut params)?;
    // SPDK's socket implementation `ssl` is TLS too.
    let is_ssl = params.optional::<String>("sock_impl")?.is_some_and(|name| name == "ssl");
    let needs_tls = params.flag("secure_channel")? || is_ssl;
    if params.optional::<String>("ana_state")?.is_some_and(|state| state != "optimized") {
        return Err(Error::lacks(LISTENER_ANA));
    }
    params.tuning(&["numa_id"]);
    let (nvmf, transport) = (&mut registry.targets.nvmf, address.transport());
    let subsystem = listening(&mut nvmf.subsystems, params)?;
    if !nvmf.transports.contains(transport) {
        return Err(invalid(format!("there is no {transport} transport: call nvmf_create_transport first")));
    }
    subsystem.check_listener(&address, needs_tls)?;
    if let Address::Fabric(endpoint) = &mut address {
        let bound = nvmf
            .listeners
            .acquire(ListenerAddress::new(endpoint.address).over(endpoint.transport), LocalUsers::All);
        *endpoint = bound.map_err(|error| invalid(basalt_telemetry::sentence(&*error)))?;
    }
    subsystem.listeners.push(Listener::new(address, needs_tls));
    subsystem.open_sockets(&nvmf.target, &nvmf.listeners).inspect_err(|_| drop(subsystem.listeners.pop()))?;
    subsystem.apply_listeners(&nvmf.target)?;
    DONE
}

fn remove(registry: &mut Registry, mut params: Params) -> Result {
    let (nvmf, address) = (&mut registry.targets.nvmf, Address::read(&mut params)?);
    let subsystem = listening(&mut nvmf.subsystems, params)?;
    let index = subsystem.listeners.iter().position(|listener| listener.address == address);
    let removed =
        subsystem.listeners.remove(index.ok_or_else(|| invalid("the subsystem has no such listener"))?);
    subsystem.apply_listeners(&nvmf.target)?;
    removed.close(&mut nvmf.listeners)?;
    DONE
}
