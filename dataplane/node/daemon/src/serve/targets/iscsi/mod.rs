//! iSCSI: global options, and the access that groups give to each target node.

mod auth;
mod initiators;
mod nodes;
mod portals;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use basalt_iscsi::{Access, Grant, Initiators, Iqn, Netmask, TargetConfig, Targets};
use basalt_reactor::Remote;
use basalt_scsi::Lun;
use basalt_spdk_rpc::{Call, Error, Params};
use serde_json::{Value, json};

use self::auth::{Auth, Secret};
use self::initiators::InitiatorGroup;
use self::nodes::Node;
use self::portals::{PortalGroup, Sockets};
use super::exports::Export;
use super::{DONE, Result, invalid, tune};
use crate::serve::local_users::LocalUsers;
use crate::serve::registry::{Method, Registry};

pub(super) const METHODS: [&[Method]; 5] =
    [OWN_METHODS, portals::METHODS, initiators::METHODS, auth::METHODS, nodes::METHODS];

const OWN_METHODS: &[Method] = &[
    ("iscsi_set_options", set_options),
    ("iscsi_get_options", |registry, params| params.finish().map(|()| registry.targets.iscsi.options())),
];

/// Options in SPDK's schema/schema.yaml that change no data and no access.
#[rustfmt::skip]
const TUNING: &[&str] = &[
    "allow_duplicated_isid", "data_out_pool_size", "default_time2retain", "default_time2wait",
    "error_recovery_level", "first_burst_length", "immediate_data", "immediate_data_pool_size",
    "max_connections_per_session", "max_large_datain_per_connection", "max_queue_depth",
    "max_r2t_per_connection", "max_sessions", "nop_in_interval", "nop_timeout", "pdu_pool_size",
];

/// Tag of the portal group of `--iscsi`.
const FLAGS_GROUP: u16 = 1;

pub(crate) struct Iscsi {
    pub(crate) targets: Arc<Targets>,
    sockets: Sockets,
    /// Prefix of names that are no iSCSI names by themselves.
    node_base: String,
    portal_groups: BTreeMap<u16, PortalGroup>,
    initiator_groups: BTreeMap<u32, InitiatorGroup>,
    auth_groups: BTreeMap<u32, Option<Secret>>,
    nodes: BTreeMap<Iqn, Node>,
    /// Force Unit Access for every write of an initiator.
    write_through: bool,
}

impl Iscsi {
    pub(crate) fn new(reactors: &[Remote], write_through: bool) -> Self {
        let targets = Targets::new();
        Self {
            sockets: Sockets::new(reactors, &targets),
            targets,
            node_base: "iqn.2016-06.io.spdk".to_owned(),
            portal_groups: BTreeMap::new(),
            initiator_groups: BTreeMap::new(),
            auth_groups: BTreeMap::new(),
            nodes: BTreeMap::new(),
            write_through,
        }
    }

    /// Serves the target of the flags at its own portals, and returns their bound addresses.
    pub(crate) fn adopt(
        &mut self,
        name: &Iqn,
        access: Access,
        users: LocalUsers,
        disks: &[Arc<Export>],
        binds: &[SocketAddr],
        advertised: &[SocketAddr],
    ) -> anyhow::Result<Vec<SocketAddr>> {
        let access = Access { write_through: self.write_through, ..access };
        let units = disks.iter().map(|disk| Arc::clone(&disk.unit)).collect();
        let config = TargetConfig { name: name.clone(), disks: units, portal_group: FLAGS_GROUP };
        let target = self.targets.add(config, access.clone())?;
        let bound = self.sockets.listen(binds, advertised, users)?;
        let (names, netmasks) = (vec![(None, true)], vec![Netmask::Any]);
        let grant = Grant { group: FLAGS_GROUP, portals: bound.clone(), names, netmasks };
        let auth = Auth { is_required: access.chap.is_some(), ..Auth::default() };
        target.set_access(Access { grants: Some(vec![grant]), ..access });
        let group = PortalGroup { portals: bound.clone(), is_started: true, is_from_flags: true };
        self.portal_groups.insert(FLAGS_GROUP, group);
        let (disks, maps) = ((0..).zip(disks.iter().cloned()).collect(), vec![(FLAGS_GROUP, 0)]);
        let node = Node {
            target,
            name: name.to_string(),
            alias: String::new(),
            disks,
            maps,
            auth,
            is_from_flags: true,
        };
        self.nodes.insert(name.clone(), node);
        Ok(bound)
    }

    /// Removes the LUNs of a device.
    pub(super) fn release(&mut self, device: &str) {
        for node in self.nodes.values_mut() {
            for (lun, _) in node.disks.extract_if(.., |_, disk| disk.claim.name == device) {
                node.target.remove_disk(Lun(lun));
            }
        }
    }

    /// Portals start last: an initiator that reconnects gives up if it does not find its target.
    pub(super) fn config(&self) -> Vec<Call> {
        let mut calls = vec![Call::new("iscsi_set_options", json!({ "node_base": self.node_base }))];
        let mut starts = Vec::new();
        for (tag, group) in self.portal_groups.iter().filter(|(_, group)| !group.is_from_flags) {
            let mut params = portals::describe((tag, group));
            params["wait"] = true.into();
            calls.push(Call::new("iscsi_create_portal_group", params));
            starts.extend(
                group.is_started.then(|| Call::new("iscsi_start_portal_group", json!({ "tag": tag }))),
            );
        }
        let call = |method: &'static str| move |params| Call::new(method, params);
        calls.extend(
            self.initiator_groups.iter().map(initiators::describe).map(call("iscsi_create_initiator_group")),
        );
        calls.extend(self.auth_groups.iter().map(auth::describe).map(call("iscsi_create_auth_group")));
        let nodes = self.nodes.values().filter(|node| !node.is_from_flags);
        calls.extend(nodes.map(Node::describe).map(call("iscsi_create_target_node")).chain(starts));
        calls
    }

    fn options(&self) -> Value {
        Auth::default().describe(json!({
            "node_base": self.node_base, "max_queue_depth": basalt_iscsi::WINDOW,
            "max_connections_per_session": 1, "error_recovery_level": 0,
        }))
    }

    /// Access that its groups give to a node. If it requires CHAP and has no secret, nobody may log in: SPDK
    /// saves nodes before their auth groups.
    fn access(&self, maps: &[(u16, u32)], auth: Auth) -> Access {
        let secret = self.auth_groups.get(&auth.group).and_then(Option::as_ref).filter(|_| auth.is_required);
        if auth.is_required && secret.is_none() {
            return Access::default();
        }
        let grant = |(group, initiators): &(u16, u32)| {
            Some(
                self.initiator_groups.get(initiators)?.grant(*group, &self.portal_groups.get(group)?.portals),
            )
        };
        Access {
            initiators: Initiators::Any,
            write_through: self.write_through,
            chap: secret.map(|secret| secret.chap.clone().requiring_mutual(auth.is_mutual)),
            grants: Some(maps.iter().filter_map(grant).collect()),
            ..Access::default()
        }
    }

    /// Applies a change of groups, maps or secrets. Only sessions that have lost their access end.
    fn apply(&self) -> Result {
        for node in self.nodes.values().filter(|node| !node.is_from_flags) {
            node.target.set_access(self.access(&node.maps, node.auth));
        }
        DONE
    }
}

fn set_options(registry: &mut Registry, mut params: Params) -> Result {
    let base = params.optional::<String>("node_base")?;
    params.refuse(&["auth_file"], "a file of CHAP secrets: use iscsi_create_auth_group")?;
    auth::check_discovery(&mut params)?;
    tune(params, TUNING)?;
    if let Some(base) = base {
        Iqn::new(&base).map_err(invalid)?;
        registry.targets.iscsi.node_base = base;
    }
    DONE
}

fn no_group(kind: &str, tag: impl Into<u32>) -> Error {
    invalid(format!("there is no {kind} group {}", tag.into()))
}

fn group_exists(kind: &str, tag: impl Into<u32>) -> Error {
    invalid(format!("{kind} group {} already exists", tag.into()))
}
