//! Paths of the other nodes, as this node reports them to its hosts.

use std::sync::Arc;

use basalt_desired::DesiredReplica;
use basalt_exports::{Exports, PeerPath, ReplicaPath};
use basalt_ids::Epoch;
use basalt_mirror::MirrorDevice;
use basalt_nvmf_transport::{Endpoint, TransportKind};

use super::replicas::Replicas;
use super::spec::ReplicaSpec;

/// True if a mirror of a later epoch than the desired one has reached the replica here. The desired target is
/// then deposed, and its successor unknown.
pub(super) fn is_outdated(replicas: &Replicas, spec: ReplicaSpec<'_>) -> bool {
    let Epoch { incarnation, counter } = spec.volume.epoch;
    let next = Epoch { incarnation, counter: counter.saturating_add(1) };
    replicas.member(spec.volume.id).is_some_and(|local| local.member.heard(next).is_some())
}

/// Path to a volume through this node, and its view of the other paths.
///
/// A desired state that is outdated, or may be because the node is cut off, says nothing about the others'
/// states. Linux applies the states that one path reports to all paths (`alua_rtpg` in
/// drivers/scsi/device_handler/scsi_dh_alua.c), and would leave the new target.
pub(super) fn path_of(
    exports: &Exports,
    spec: ReplicaSpec<'_>,
    device: &Arc<MirrorDevice>,
    is_outdated: bool,
    is_cut_off: bool,
) -> ReplicaPath {
    let others = spec.replication.replicas.iter().filter(|replica| replica.id != spec.local.id);
    let tcp = others.clone().flat_map(|other| &other.addresses).copied().map(Endpoint::from);
    let rdma = others.clone().flat_map(|other| &other.rdma_addresses).copied();
    let referrals =
        tcp.chain(rdma.map(|address| Endpoint { transport: TransportKind::Rdma, address })).collect();
    let mut known = others.filter(|_| !is_outdated);
    let is_target = |other: &DesiredReplica| spec.replication.target == Some(other.id);
    ReplicaPath {
        slot: spec.local.slot,
        referrals,
        peers: known
            .clone()
            .filter(|_| !is_cut_off)
            .map(|other| PeerPath { slot: other.slot, is_target: is_target(other) })
            .collect(),
        epoch: spec.volume.epoch,
        target: known.find(|other| is_target(other)).and_then(|target| spec.remote(target, exports)),
        mirror: Arc::clone(device),
    }
}
