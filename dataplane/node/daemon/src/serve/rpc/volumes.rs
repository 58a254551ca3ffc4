//! Methods of logical volumes, snapshots and clones (SPDK's module/bdev/lvol/vbdev_lvol_rpc.c).

use std::collections::BTreeMap;

use basalt_lvol::id::VolumeId;
use basalt_spdk_rpc::{Errno, Error, Params};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Answer, only_name, stores};
use crate::serve::registry::{Backend, Device, Method, Registry, Store, Volume, check_name};

pub(super) const METHODS: &[Method] = &[
    ("bdev_lvol_create", create),
    ("bdev_lvol_snapshot", snapshot),
    ("bdev_lvol_clone", clone),
    ("bdev_lvol_rename", rename),
    ("bdev_lvol_resize", resize),
    ("bdev_lvol_set_read_only", set_read_only),
    ("bdev_lvol_inflate", inflate),
    ("bdev_lvol_decouple_parent", decouple_parent),
    ("bdev_lvol_delete", delete),
    ("bdev_lvol_get_lvols", get_lvols),
];

/// Facts about all volumes, gathered once for a list.
pub(super) struct Listing<'a> {
    registry: &'a Registry,
    allocated: BTreeMap<VolumeId, u64>,
    /// Names of volumes by their parents.
    clones: BTreeMap<Uuid, Vec<&'a str>>,
}

impl<'a> Listing<'a> {
    pub(super) fn of(registry: &'a Registry) -> Result<Self, Error> {
        let mut listing = Self { registry, allocated: BTreeMap::new(), clones: BTreeMap::new() };
        for store in &registry.stores {
            listing.allocated.append(&mut store.allocated()?);
        }
        for volume in registry.devices.iter().filter_map(Device::volume) {
            if let Some(parent) = volume.parent {
                listing.clones.entry(parent).or_default().push(&volume.name);
            }
        }
        Ok(listing)
    }

    /// A volume's part of `bdev_get_bdevs`.
    pub(super) fn describe(&self, volume: &Volume) -> Answer {
        let mut fields = json!({
            "lvol_store_uuid": volume.store,
            "base_bdev": self.registry.store(volume.store)?.base,
            "thin_provision": volume.is_thin,
            "num_allocated_clusters": self.allocated.get(&volume.id),
            "snapshot": volume.is_snapshot,
            "clone": volume.parent.is_some(),
            "esnap_clone": false,
        });
        if let Some(parent) = volume.parent {
            fields["base_snapshot"] = json!(find(self.registry, &parent.to_string())?.1.name);
        }
        if let Some(clones) = self.clones.get(&volume.uuid) {
            fields["clones"] = json!(clones);
        }
        Ok(fields)
    }
}

fn create(registry: &mut Registry, mut params: Params) -> Answer {
    let name: String = params.required("lvol_name")?;
    let (bytes, is_thin) = (size(&mut params)?, params.flag("thin_provision")?);
    stores::clear_method(&mut params)?;
    let store = stores::one(registry, params)?;
    check_new(registry, store, &name)?;
    let device = store.create_volume(name, bytes, is_thin)?;
    add(registry, device)
}

fn snapshot(registry: &mut Registry, params: Params) -> Answer {
    let (origin, name) = two_names(params, "lvol_name", "snapshot_name")?;
    let (device, origin, store) = find(registry, &origin)?;
    check_new(registry, store, &name).map_err(Error::invalid)?;
    check_writable(device, Errno::Invalid)?;
    let snapshot = store.snapshot(origin, name)?;
    update(registry, Volume { parent: Some(snapshot.uuid), ..origin.clone() })?;
    add(registry, snapshot)
}

fn clone(registry: &mut Registry, params: Params) -> Answer {
    let (source, name) = two_names(params, "snapshot_name", "clone_name")?;
    let (device, volume, store) = find(registry, &source)?;
    check_new(registry, store, &name).map_err(Error::invalid)?;
    if !device.info().read_only() {
        return Err(refusal(Errno::Invalid, device, "is writable: clone a snapshot of it"));
    }
    let clone = store.create_clone(volume, name, device.info().bytes())?;
    add(registry, clone)
}

fn rename(registry: &mut Registry, params: Params) -> Answer {
    let (old, name) = two_names(params, "old_name", "new_name")?;
    let (_, volume, store) = find(registry, &old)?;
    if volume.name != name {
        check_new(registry, store, &name).map_err(Error::invalid)?;
        let alias = store.alias(&name);
        persist(registry, Volume { name, ..volume.clone() })?;
        registry.devices.set_alias(&old, alias)?;
    }
    Ok(true.into())
}

fn resize(registry: &mut Registry, mut params: Params) -> Answer {
    let bytes = size(&mut params)?;
    let (device, volume, store) = find(registry, &only_name(params)?)?;
    check_writable(device, Errno::NotPermitted)?;
    store.resize(volume.id, bytes)?;
    registry.targets.note_resize();
    Ok(true.into())
}

fn set_read_only(registry: &mut Registry, params: Params) -> Answer {
    let (_, volume, store) = find(registry, &only_name(params)?)?;
    if !volume.is_snapshot {
        store.set_read_only(volume.id)?;
        registry.targets.note_resize();
    }
    Ok(true.into())
}

fn inflate(registry: &mut Registry, params: Params) -> Answer {
    let name = only_name(params)?;
    let (device, volume, store) = find(registry, &name)?;
    if !volume.is_thin || device.info().read_only() {
        // No write to it can lack space, and no volume needs its parent for reads.
        persist(registry, Volume { parent: None, ..volume.clone() })?;
    } else if device.is_served() {
        let cause = "is thin and served: remove it from its targets first, or use bdev_lvol_decouple_parent";
        return Err(refusal(Errno::Busy, device, cause));
    } else {
        let (thick, raw) = store.inflate(volume, device.info().bytes())?;
        registry.devices.get_mut(&name)?.replace(Backend::Volume(thick), raw);
    }
    Ok(true.into())
}

fn decouple_parent(registry: &mut Registry, params: Params) -> Answer {
    let (device, volume, _) = find(registry, &only_name(params)?)?;
    let parent = volume.parent.ok_or_else(|| refusal(Errno::Invalid, device, "has no parent"))?;
    let parent = find(registry, &parent.to_string())?.1.parent;
    persist(registry, Volume { parent, ..volume.clone() }).map(|()| true.into())
}

fn delete(registry: &mut Registry, params: Params) -> Answer {
    let name = only_name(params)?;
    for store in &mut registry.stores {
        if let Some(at) = store.damaged.iter().position(|id| id.to_string() == name) {
            store.delete_volume(store.damaged[at])?;
            store.damaged.remove(at);
            return Ok(true.into());
        }
    }
    let (_, &Volume { id, uuid, parent, store: store_uuid, .. }, store) = find(registry, &name)?;
    stores::check_deletable(registry, store)?;
    let others = registry.devices.volumes_of(store_uuid).map(|(_, other)| other);
    let clones: Vec<_> = others.filter(|other| other.parent == Some(uuid)).cloned().collect();
    clones.iter().try_for_each(|clone| store.relabel(clone, &[Some(uuid), parent]))?;
    registry.release(&name)?;
    registry.store(store_uuid)?.delete_volume(id)?;
    clones.into_iter().try_for_each(|clone| update(registry, Volume { parent, ..clone }))?;
    registry.remove(&name).map(|()| true.into())
}

fn get_lvols(registry: &mut Registry, params: Params) -> Answer {
    let mut all = Vec::new();
    for store in stores::select(registry, params, "lvs_uuid")? {
        let (allocated, lvs) = (store.allocated()?, json!({ "name": store.name, "uuid": store.uuid }));
        all.extend(registry.devices.volumes_of(store.uuid).map(|(device, volume)| {
            json!({
                "alias": device.alias(),
                "uuid": volume.uuid,
                "name": volume.name,
                "is_thin_provisioned": volume.is_thin,
                "is_snapshot": volume.is_snapshot,
                "is_clone": volume.parent.is_some(),
                "is_esnap_clone": false,
                "is_degraded": false,
                "num_allocated_clusters": allocated.get(&volume.id),
                "lvs": lvs,
            })
        }));
        let damaged = |id| json!({ "alias": id, "uuid": id, "name": id, "is_degraded": true, "lvs": lvs });
        all.extend(store.damaged.iter().map(damaged));
    }
    Ok(Value::Array(all))
}

fn find<'a>(registry: &'a Registry, name: &str) -> Result<(&'a Device, &'a Volume, &'a Store), Error> {
    let device = registry.devices.get(name)?;
    let other_kind = || Error::errno(Errno::NoDevice, format!("{name} is not a logical volume"));
    let volume = device.volume().ok_or_else(other_kind)?;
    Ok((device, volume, registry.store(volume.store)?))
}

fn add(registry: &mut Registry, device: Device) -> Answer {
    let name = device.name.clone();
    registry.devices.add(device).map(|()| name.into())
}

/// Changes the name or the parent of a volume, on the disk and then in the registry.
fn persist(registry: &mut Registry, volume: Volume) -> Result<(), Error> {
    registry.store(volume.store)?.relabel(&volume, &[volume.parent])?;
    update(registry, volume)
}

fn update(registry: &mut Registry, volume: Volume) -> Result<(), Error> {
    let device = registry.devices.get_mut(&volume.uuid.to_string())?;
    device.backend = Backend::Volume(volume);
    Ok(())
}

fn check_new(registry: &Registry, store: &Store, name: &str) -> Result<(), Error> {
    check_name(name)?;
    registry.devices.check_free(&store.alias(name))
}

fn check_writable(device: &Device, errno: Errno) -> Result<(), Error> {
    if device.info().read_only() { Err(refusal(errno, device, "is read-only")) } else { Ok(()) }
}

fn refusal(errno: Errno, device: &Device, cause: &str) -> Error {
    Error::invalid(format!("{errno}: {} {cause}", device.alias()))
}

fn two_names(mut params: Params, first: &str, second: &str) -> Result<(String, String), Error> {
    let names = (params.required(first)?, params.required(second)?);
    params.finish().map(|()| names)
}

/// Takes a size, and returns its bytes. spdk-csi and Cinder send the older parameter `size`.
fn size(params: &mut Params) -> Result<u64, Error> {
    match (params.optional::<u64>("size_in_mib")?, params.optional("size")?) {
        (Some(mib), None) => Ok(mib.saturating_mul(1 << 20)),
        (None, Some(bytes)) => Ok(bytes),
        _ => Err(Error::errno(Errno::Invalid, "give either size_in_mib, or size in bytes")),
    }
}
