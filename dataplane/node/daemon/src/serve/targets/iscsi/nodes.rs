//! Target nodes and their LUNs.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_iscsi::{Access, Iqn, Target, TargetConfig, WINDOW};
use basalt_scsi::Lun;
use basalt_spdk_rpc::{Errno, Error, Params};
use serde_json::{Value, json};

use super::auth::Auth;
use super::{FLAGS_GROUP, Iscsi, no_group};
use crate::serve::registry::{Method, Registry};
use crate::serve::targets::exports::Export;
use crate::serve::targets::{DONE, Result, drain_holding, invalid, made_by_flags, objects};

pub(super) const METHODS: &[Method] = &[
    ("iscsi_create_target_node", create),
    ("iscsi_delete_target_node", delete),
    ("iscsi_target_node_add_lun", add_lun),
    ("iscsi_target_node_add_pg_ig_maps", add_maps),
    ("iscsi_target_node_remove_pg_ig_maps", remove_maps),
    ("iscsi_target_node_set_auth", |registry, mut params| {
        let auth = Auth::read(&mut params)?;
        registry.targets.iscsi.changing(params)?.auth = auth;
        registry.targets.iscsi.apply()
    }),
    ("iscsi_get_target_nodes", |registry, params| {
        params.finish().map(|()| registry.targets.iscsi.nodes.values().map(Node::describe).collect())
    }),
    ("iscsi_get_connections", connections),
];

pub(super) struct Node {
    pub(super) target: Arc<Target>,
    /// Full name, in the case in which it was given.
    pub(super) name: String,
    pub(super) alias: String,
    pub(super) disks: BTreeMap<u16, Arc<Export>>,
    /// Tags of a portal group, and of an initiator group that may log in there.
    pub(super) maps: Vec<(u16, u32)>,
    pub(super) auth: Auth,
    pub(super) is_from_flags: bool,
}

impl Node {
    pub(super) fn describe(&self) -> Value {
        let maps = self.maps.iter().map(|map| json!({ "pg_tag": map.0, "ig_tag": map.1 }));
        let luns =
            self.disks.iter().map(|(lun, disk)| json!({ "bdev_name": disk.claim.name, "lun_id": lun }));
        self.auth.describe(json!({
            "name": self.name, "alias_name": self.alias, "pg_ig_maps": maps.collect::<Value>(),
            "luns": luns.collect::<Value>(), "queue_depth": WINDOW,
            "header_digest": false, "data_digest": false,
        }))
    }

    /// Adds a disk at a LUN, or at the lowest free one.
    fn add_disk(&mut self, disk: Arc<Export>, lun: Option<i32>) -> Result<()> {
        let lun = match lun {
            None | Some(-1) => (0..=Lun::MAX.0).find(|lun| !self.disks.contains_key(lun)),
            Some(lun) => u16::try_from(lun).ok(),
        };
        let lun = lun.ok_or_else(|| invalid(format!("lun_id must be within 0 to {}", Lun::MAX)))?;
        self.target.add_disk(Lun(lun), Arc::clone(&disk.unit)).map_err(invalid)?;
        self.disks.insert(lun, disk);
        Ok(())
    }
}

impl Iscsi {
    fn full_name(&self, params: &mut Params) -> Result<(String, Iqn)> {
        let name: String = params.required("name")?;
        let is_full = ["iqn.", "eui.", "naa."].iter().any(|kind| name.to_ascii_lowercase().starts_with(kind));
        let name = if is_full { name } else { format!("{}:{name}", self.node_base) };
        Iqn::new(&name).map(|iqn| (name, iqn)).map_err(invalid)
    }

    /// Takes the last parameter of a change, which names its node.
    fn changing(&mut self, mut params: Params) -> Result<&mut Node> {
        let (name, iqn) = self.full_name(&mut params)?;
        params.finish()?;
        match self.nodes.get_mut(&iqn) {
            None => Err(Error::errno(Errno::NoEntry, format!("there is no target node {name}"))),
            Some(node) if node.is_from_flags => Err(made_by_flags(name)),
            Some(node) => Ok(node),
        }
    }

    /// Reads maps between groups that exist, without repetitions.
    fn maps(&self, params: &mut Params) -> Result<Vec<(u16, u32)>> {
        let mut maps = Vec::new();
        for map in objects::<(u16, u32)>(params, "pg_ig_maps", |one| {
            Ok((one.required("pg_tag")?, one.required("ig_tag")?))
        })? {
            self.portal_groups.get(&map.0).ok_or_else(|| no_group("portal", map.0))?;
            self.initiator_groups.get(&map.1).ok_or_else(|| no_group("initiator", map.1))?;
            if !maps.contains(&map) {
                maps.push(map);
            }
        }
        Ok(maps)
    }
}

fn create(registry: &mut Registry, mut params: Params) -> Result {
    let (iscsi, exports) = (&mut registry.targets.iscsi, &mut registry.targets.exports);
    let ((name, iqn), alias) = (iscsi.full_name(&mut params)?, params.required("alias_name")?);
    let (maps, auth) = (iscsi.maps(&mut params)?, Auth::read(&mut params)?);
    let luns = objects(&mut params, "luns", lun)?;
    params.refuse(&["header_digest", "data_digest"], "mandatory digests: initiators choose them")?;
    params.tuning(&["queue_depth"]);
    params.finish()?;
    // Nobody is allowed until all disks are there. Grants have their own group tags.
    let config = TargetConfig { name: iqn.clone(), disks: Vec::new(), portal_group: FLAGS_GROUP };
    let target = iscsi.targets.add(config, Access::default()).map_err(invalid)?;
    let mut node = Node { target, name, alias, disks: BTreeMap::new(), maps, auth, is_from_flags: false };
    luns.into_iter()
        .try_for_each(|(device, lun)| node.add_disk(exports.share(&registry.devices, &device)?, lun))
        .inspect_err(|_| drop(iscsi.targets.remove(&iqn)))?;
    node.target.set_access(iscsi.access(&node.maps, auth));
    iscsi.nodes.insert(iqn, node);
    DONE
}

fn lun(params: &mut Params) -> Result<(String, Option<i32>)> {
    Ok((params.required("bdev_name")?, params.optional("lun_id")?))
}

fn delete(registry: &mut Registry, params: Params) -> Result {
    let iscsi = &mut registry.targets.iscsi;
    let target = Arc::clone(&iscsi.changing(params)?.target);
    iscsi.targets.remove(target.name());
    let disks = iscsi.nodes.remove(target.name()).into_iter().flat_map(|node| node.disks.into_values());
    let claims: Vec<_> = disks.map(|disk| disk.claim.clone()).collect();
    drain_holding(claims, Ok(()), move || target.is_draining())?;
    DONE
}

fn add_lun(registry: &mut Registry, mut params: Params) -> Result {
    let (device, lun) = lun(&mut params)?;
    let node = registry.targets.iscsi.changing(params)?;
    // SPDK refuses this too (lib/iscsi/tgt_node.c, `iscsi_tgt_node_add_lun`).
    if !node.target.sessions().is_empty() {
        return Err(invalid("the target node has active connections: log its initiators out first"));
    }
    node.add_disk(registry.targets.exports.share(&registry.devices, &device)?, lun)?;
    DONE
}

fn add_maps(registry: &mut Registry, mut params: Params) -> Result {
    let iscsi = &mut registry.targets.iscsi;
    let (maps, node) = (iscsi.maps(&mut params)?, iscsi.changing(params)?);
    if let Some((portals, initiators)) = maps.iter().find(|map| node.maps.contains(map)) {
        return Err(invalid(format!("the target node already has the map {portals}:{initiators}")));
    }
    node.maps.extend(maps);
    iscsi.apply()
}

fn remove_maps(registry: &mut Registry, mut params: Params) -> Result {
    let iscsi = &mut registry.targets.iscsi;
    let (maps, node) = (iscsi.maps(&mut params)?, iscsi.changing(params)?);
    if let Some((portals, initiators)) = maps.iter().find(|map| !node.maps.contains(map)) {
        return Err(invalid(format!("the target node has no map {portals}:{initiators}")));
    }
    node.maps.retain(|map| !maps.contains(map));
    iscsi.apply()
}

fn connections(registry: &mut Registry, params: Params) -> Result {
    params.finish()?;
    let mut all = Vec::new();
    for node in registry.targets.iscsi.nodes.values() {
        let name = node.name.split_once(':').map_or(&*node.name, |(_, short)| short);
        for session in node.target.sessions() {
            all.push(json!({
                "id": all.len(), "tsih": session.handle, "target_node_name": name,
                "initiator_addr": session.peer, "target_addr": session.portal.map(|portal| portal.ip()),
                "state": "running", "login_phase": "full_feature_phase",
            }));
        }
    }
    Ok(all.into())
}
