//! Disks that a rule may claim.

use std::collections::BTreeMap;

use basalt_desired::{BLANK_DISKS_MAX, VacantDisk};
use basalt_model::DiskPath;
use basalt_proto::api;

pub(crate) fn encode(disks: &BTreeMap<impl ToString, VacantDisk>) -> BTreeMap<String, api::VacantDisk> {
    let one = |disk: &VacantDisk| api::VacantDisk {
        model: disk.model.clone(),
        paths: disk.paths.iter().cloned().collect(),
    };
    disks.iter().map(|(path, disk)| (path.to_string(), one(disk))).collect()
}

/// Decodes the disks. One that is invalid or beyond the limit is left out, and so is never claimed.
pub(crate) fn decode(disks: BTreeMap<String, api::VacantDisk>) -> BTreeMap<DiskPath, VacantDisk> {
    let one = |(path, disk): (String, api::VacantDisk)| {
        let disk = VacantDisk { model: disk.model, paths: disk.paths.into_iter().collect() };
        path.parse().ok().zip(Some(disk).filter(VacantDisk::is_valid))
    };
    disks.into_iter().take(BLANK_DISKS_MAX).filter_map(one).collect()
}
