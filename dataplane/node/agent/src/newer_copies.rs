//! Copies that are newer than what the desired state says about them (docs/internals/newer-disks.md).

use std::collections::BTreeMap;

use basalt_desired::{DesiredNode, NewerCopy};
use basalt_ids::VolumeId;
use basalt_lvol::VolumeStatus;
use basalt_lvol::layout::VolumeRecord;

use crate::jobs::Job;
use crate::node::Node;
use crate::scope::Scope;

/// Finds them among the volumes whose jobs have failed: every such difference fails a job.
pub(crate) fn find(node: &Node, scope: &Scope) -> BTreeMap<VolumeId, NewerCopy> {
    let desired: &DesiredNode = scope.desired();
    let newer = |job: Job, id, pool: &str, is_newer: &dyn Fn(&VolumeRecord) -> bool| {
        node.jobs.error(&job)?;
        let VolumeStatus::Ready(record, _) = node.pools.get(pool)?.volume(id)? else { return None };
        let (generation, size, name) = (record.generation, record.size, record.name.clone());
        is_newer(&record)
            .then(|| (id, NewerCopy { generation, size, name, provenance: record.provenance.clone() }))
    };
    let listed = scope.volumes().iter().filter_map(|wanted| {
        newer(Job::Volume(wanted.id), wanted.id, &wanted.pool, &|record| {
            record.generation > wanted.generation
                || record.size > wanted.size
                || record.provenance.as_ref().is_some_and(|it| it.is_ahead_of(wanted.provenance.as_ref()))
        })
    });
    let trashed = desired.trash.iter().map(|it| (Job::Trash(it.volume), it.volume, &it.pool, it.generation));
    let purged = desired.tombstones.iter().filter(|it| it.replica.is_none());
    let deleted =
        trashed.chain(purged.map(|it| (Job::Deletion(it.volume), it.volume, &it.pool, it.generation)));
    let deleted = deleted.filter_map(|(job, id, pool, generation)| {
        newer(job, id, pool, &|record| record.generation > generation)
    });
    listed.chain(deleted).collect()
}
