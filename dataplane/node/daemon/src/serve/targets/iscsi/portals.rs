//! Portal groups, and their listening sockets.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use basalt_iscsi::{Options, Portals, Targets};
use basalt_reactor::{Handle, Remote};
use basalt_spdk_rpc::Params;
use serde_json::{Value, json};

use super::{group_exists, no_group};
use crate::serve::local_users::LocalUsers;
use crate::serve::registry::{Method, Registry, failure};
use crate::serve::resident::{Resident, on_reactor};
use crate::serve::targets::{DONE, Result, invalid, made_by_flags, objects, socket_address};

pub(super) const METHODS: &[Method] = &[
    ("iscsi_create_portal_group", create),
    ("iscsi_start_portal_group", start),
    ("iscsi_delete_portal_group", delete),
    ("iscsi_get_portal_groups", |registry, params| {
        params.finish().map(|()| registry.targets.iscsi.portal_groups.iter().map(describe).collect())
    }),
];

pub(super) struct PortalGroup {
    pub(super) portals: Vec<SocketAddr>,
    pub(super) is_started: bool,
    pub(super) is_from_flags: bool,
}

/// Listening sockets of all groups.
pub(super) struct Sockets {
    reactors: Vec<Remote>,
    targets: Arc<Targets>,
    /// `None` until the first portal, so that no reactor polls for iSCSI without need.
    portals: Option<Resident<Portals>>,
}

impl Sockets {
    pub(super) fn new(reactors: &[Remote], targets: &Arc<Targets>) -> Self {
        Self { reactors: reactors.to_vec(), targets: Arc::clone(targets), portals: None }
    }

    /// Listens on all addresses or on none, and returns them as they were bound.
    pub(super) fn listen(
        &mut self,
        binds: &[SocketAddr],
        advertised: &[SocketAddr],
        users: LocalUsers,
    ) -> anyhow::Result<Vec<SocketAddr>> {
        let (binds, advertised) = (binds.to_vec(), advertised.to_vec());
        self.portals()?.with(move |portals, _| {
            let listen = |(at, bind): (usize, &SocketAddr)| {
                portals
                    .listen_checked(*bind, advertised.get(at).copied(), users.check(*bind))
                    .inspect_err(|_| binds[..at].iter().for_each(|earlier| portals.unlisten(*earlier)))
                    .with_context(|| format!("cannot listen for iSCSI on {bind}"))
            };
            binds.iter().enumerate().map(listen).collect::<anyhow::Result<_>>()
        })?
    }

    fn unlisten(&mut self, binds: Vec<SocketAddr>) -> anyhow::Result<()> {
        self.portals()?.with(move |portals, _| binds.into_iter().for_each(|bind| portals.unlisten(bind)))?;
        // The port is free once every reactor has had a turn.
        self.reactors.iter().try_for_each(|reactor| on_reactor(reactor, |_| ()))
    }

    fn portals(&mut self) -> anyhow::Result<&Resident<Portals>> {
        let (siblings, targets) = (self.reactors[1..].to_vec(), Arc::clone(&self.targets));
        let start = move |handle: &Handle| Ok(Portals::start(handle, &siblings, targets, Options::default()));
        let portals = self.portals.take().map_or_else(|| Resident::new(&self.reactors[0], start), Ok)?;
        Ok(self.portals.insert(portals))
    }
}

impl PortalGroup {
    fn start(&mut self, sockets: &mut Sockets) -> Result {
        if !self.is_started {
            sockets
                .listen(&self.portals, &[], LocalUsers::All)
                .map_err(|error| invalid(basalt_telemetry::sentence(&*error)))?;
        }
        self.is_started = true;
        DONE
    }
}

pub(super) fn describe((tag, group): (&u16, &PortalGroup)) -> Value {
    let portals = group.portals.iter().map(|portal| {
        let host = if portal.is_ipv6() { format!("[{}]", portal.ip()) } else { portal.ip().to_string() };
        json!({ "host": host, "port": portal.port().to_string() })
    });
    json!({ "tag": tag, "portals": portals.collect::<Value>(), "private": false })
}

fn create(registry: &mut Registry, mut params: Params) -> Result {
    let (tag, waits) = (params.required::<u16>("tag")?, params.flag("wait")?);
    let portals = objects(&mut params, "portals", |fields| {
        let host = fields.required::<String>("host")?.replace("[*]", "[::]").replace('*', "0.0.0.0");
        socket_address(&host, &fields.required::<String>("port")?)
    })?;
    params.refuse(&["private"], "private portal groups and login redirection")?;
    params.finish()?;
    let iscsi = &mut registry.targets.iscsi;
    if iscsi.portal_groups.contains_key(&tag) {
        return Err(group_exists("portal", tag));
    }
    if portals.is_empty() || portals.iter().any(|portal| portal.port() == 0) {
        return Err(invalid("a portal group needs one or more portals, with ports other than 0"));
    }
    let mut others = iscsi.portal_groups.values().flat_map(|group| &group.portals);
    if let Some(portal) = others.find(|portal| portals.contains(portal)) {
        return Err(invalid(format!("{portal} belongs to another portal group")));
    }
    let mut group = PortalGroup { portals, is_started: false, is_from_flags: false };
    if !waits {
        group.start(&mut iscsi.sockets)?;
    }
    iscsi.portal_groups.insert(tag, group);
    DONE
}

fn start(registry: &mut Registry, mut params: Params) -> Result {
    let (iscsi, tag) = (&mut registry.targets.iscsi, params.required::<u16>("tag")?);
    params.finish()?;
    iscsi.portal_groups.get_mut(&tag).ok_or_else(|| no_group("portal", tag))?.start(&mut iscsi.sockets)
}

fn delete(registry: &mut Registry, mut params: Params) -> Result {
    let (iscsi, tag) = (&mut registry.targets.iscsi, params.required::<u16>("tag")?);
    params.finish()?;
    let group = iscsi.portal_groups.get(&tag).ok_or_else(|| no_group("portal", tag))?;
    if group.is_from_flags {
        return Err(made_by_flags(format!("portal group {tag}")));
    }
    iscsi.sockets.unlisten(group.portals.clone()).map_err(failure)?;
    iscsi.portal_groups.remove(&tag);
    iscsi.nodes.values_mut().for_each(|node| node.maps.retain(|(group, _)| *group != tag));
    iscsi.apply()
}
