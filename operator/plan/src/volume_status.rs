//! The status of one `Volume`: computed from observations, never from the specification.

use basalt_crds as crds;
use basalt_crds::restore::RestorePhase;
use basalt_crds::volume::{AnaState, PathStatus, Transport, VolumePhase};
use basalt_crds::{Condition, Status, VolumeStatus, format_bytes};
use basalt_model as model;
use basalt_model::{Problem, Reason, Volume, VolumeState};

use crate::attachments::AttachmentPlan;
use crate::condition_reason::{ConditionReason, camel_case, refused};
use crate::draft::{Draft, READY, ResourceStatus, SYNCED, SharedFields};
use crate::intent::{Rejection, RejectionKind};
use crate::kind::Pass;
use crate::old_objects::missed_restore;
use crate::ownership_reasons::note_earlier_data;
use crate::volume::Situation;
use crate::{Event, integrity, integrity_status, iscsi, proofs, rdma, replicas, revert, sockets, space};

/// Problems of a volume whose specification is in effect all the same. Other conditions show them.
const IN_EFFECT: [Reason; 2] = [Reason::HostsShareIdentifier, Reason::OutOfSpace];

/// The condition that is present, and `False`, while a full pool refuses writes.
pub(crate) const ROOM: &str = "PoolsHaveRoom";
pub(crate) const ATTACHMENTS: &str = "AttachmentsSynced";
const ACCESS: &str = "AccessRestricted";
/// The condition that is present, and `True`, while the host that was refused last is not allowed.
pub(crate) const REFUSED_HOST: &str = "HostRefused";

impl ResourceStatus for VolumeStatus {
    type Phase = VolumePhase;
    const PENDING: VolumePhase = VolumePhase::Pending;
    const BLOCKED: VolumePhase = VolumePhase::Unavailable;
    const DELETING: VolumePhase = VolumePhase::Deleting;
    const KEPT_WHILE_UNREACHABLE: &'static [&'static str] = &[
        ACCESS,
        ROOM,
        REFUSED_HOST,
        proofs::SECRETS_READY,
        sockets::READY,
        rdma::READY,
        iscsi::READY,
        replicas::REDUNDANT,
        replicas::PLACED,
        replicas::REACHED,
        revert::ACCEPTED,
        space::MEASURED,
    ];

    fn conditions(&self) -> &[Condition] {
        &self.conditions
    }

    fn shared_fields(&mut self) -> SharedFields<'_, VolumePhase> {
        let Self { phase, observed_generation, conditions, name_taken_by, .. } = self;
        SharedFields { phase, observed_generation, conditions, name_taken_by }
    }

    fn was_recorded(&self) -> bool {
        self.volume_id.is_some()
    }

    fn other_events(&self, name: &str, old: &Self) -> Vec<Event> {
        let findings =
            integrity::events(&format!("volume {name}"), old.integrity.as_ref(), self.integrity.as_ref());
        [replicas::events(old, self), findings, Vec::from_iter(revert::event(old, self))].concat()
    }

    fn is_routine(event: &Event) -> bool {
        event.reason == "Creating"
    }

    fn without_usage(&self) -> Self {
        Self { used: None, conditions: space::unmeasured(&self.conditions), ..self.clone() }
    }

    fn is_passing(&self, old: &Self) -> bool {
        let reasons = |status: &Self| {
            let conditions = space::unmeasured(&status.conditions).into_iter();
            conditions.map(|it| (it.type_, it.status, it.reason)).collect::<Vec<_>>()
        };
        [self.phase, old.phase] == [Some(VolumePhase::Creating); 2]
            && self.observed_generation == old.observed_generation
            && (&self.volume_id, &self.owner_uid, self.blank) == (&old.volume_id, &old.owner_uid, old.blank)
            && self.attachments == old.attachments
            && reasons(self) == reasons(old)
    }
}

/// Returns the reason for a refused placement that more room would not change.
fn other_than_room(rejection: &Rejection) -> Option<ConditionReason> {
    let reason = match rejection.kind {
        RejectionKind::NoMatch => "NoSuchPool",
        RejectionKind::Closed => "PoolsClosed",
        _ => return None,
    };
    Some(ConditionReason::new(reason, rejection.message.clone()))
}

/// Returns the status of an object whose volume is not being deleted.
pub(crate) fn live(
    pass: &Pass<'_, crds::Volume>,
    attachments: &AttachmentPlan,
    situation: &Situation<'_>,
    rejection: Option<&Rejection>,
) -> VolumeStatus {
    let (mut draft, object) = (pass.draft(), pass.object);
    match situation {
        Situation::Unreachable(message) => draft.unreachable(message),
        Situation::Wanted(_) => {
            draft.pending(rejection);
            // `Synced` keeps its reason for the CSI driver.
            if let Some(reason) = rejection.and_then(other_than_room) {
                draft.set(READY, Status::False, &reason);
            }
        }
        Situation::Restoring(reason) => draft.fail(VolumePhase::Pending, reason),
        Situation::Held(present) => {
            draft.observe(pass, present, attachments);
            draft.not_synced(&held(object, attachments));
        }
        Situation::Settled(present) | Situation::Drifted { present, .. } => {
            draft.observe(pass, present, attachments);
            match rejection {
                Some(rejection) => draft.not_synced(&refused(rejection)),
                None => draft.synced(present),
            }
        }
        Situation::Contradicted { present, message, .. } => {
            draft.observe(pass, present, attachments);
            // The reason stays with a rejection too: the rules of the custom resource let the fields be
            // corrected by it.
            let refused = rejection.map_or_else(String::new, |rejection| format!(". Also: {rejection}"));
            draft.not_synced(&ConditionReason::new(crds::NOT_AS_CREATED, format!("{message}{refused}")));
        }
        Situation::Invalid { error, present: Some(present) } => {
            draft.observe(pass, present, attachments);
            draft.not_synced(&ConditionReason::new("Invalid", error.to_string()));
        }
        Situation::Invalid { error, present: None } => {
            draft.fail(VolumePhase::Pending, &ConditionReason::new("Invalid", error.to_string()));
            draft.mark_paths_inaccessible();
        }
        Situation::DeletedByOther(present) => {
            draft.observe(pass, present, attachments);
            let message = format!(
                "volume {} is being deleted, which this object did not ask for: delete this object, and \
                 create it again for a new volume",
                present.id
            );
            draft.not_synced(&ConditionReason::new("DeletedByOther", message));
        }
        Situation::Blocked(error) => {
            draft.blocked(&error.reason());
            draft.status.name_taken_by = error.name_taken_by();
            draft.mark_paths_inaccessible();
        }
    }
    let own = [draft.status.volume_id.as_deref(), object.spec.volume_id.as_deref()];
    note_earlier_data(&mut draft.conditions, pass.seen, own);
    if let Some(reason) = crate::failed_mounts::reason(object) {
        draft.set(crate::failed_mounts::CONDITION, Status::False, &reason);
    }
    let status = draft.finish_with(attachments);
    VolumeStatus { settled: is_settled(&status) && !object.is_shared(), ..status }
}

/// Returns true if `basalt-problems` would find nothing in a status.
fn is_settled(status: &VolumeStatus) -> bool {
    let is_sound = |condition: &Condition| match condition.type_.as_str() {
        // A volume in a full or read-only pool is ready too.
        READY => condition.reason == "Online",
        REFUSED_HOST => false,
        _ => condition.status == Status::True.as_str() || condition.reason == "AnyHost",
    };
    status.conditions.iter().all(is_sound)
        && status.restore.as_ref().is_none_or(|restore| restore.phase == RestorePhase::Restored)
}

/// Reason why the volume of a deleted object is still served.
fn held(object: &crds::Volume, attachments: &AttachmentPlan) -> ConditionReason {
    let message = format!("the volume is deleted once it is detached from {}", attachments.nodes());
    match object.spec.transport {
        Transport::Vhost | Transport::VhostScsi | Transport::VfioUser => {
            ConditionReason::new("Deleting", message)
        }
        Transport::Tcp | Transport::Rdma | Transport::Iscsi => {
            ConditionReason::new("StillAttached", format!("{message}: delete the pods that use it"))
        }
    }
}

impl Draft<'_, VolumeStatus> {
    fn mark_paths_inaccessible(&mut self) {
        let VolumeStatus { paths, rdma_paths, portals, .. } = &mut self.status;
        for path in [paths, rdma_paths, portals].into_iter().flatten() {
            path.ana_state = AnaState::Inaccessible;
        }
    }

    /// Sets `Synced` once the control plane has the specification: true only if the node has applied it too.
    fn synced(&mut self, present: &Volume) {
        let in_effect = present.observed.as_ref().map_or(0, |observed| observed.generation);
        if present.state == VolumeState::Creating {
            self.conditions.set(SYNCED, Status::False, "Creating", "its node is creating it");
        } else if let Some(Problem { reason, message }) =
            present.shortfall().filter(|problem| !problem.reason.is_among(&IN_EFFECT))
        {
            let message = format!("node {}: {message}; it is served as it was", present.placement.node);
            let reason = camel_case(reason.as_str()).unwrap_or("NotInEffect");
            self.conditions.set(SYNCED, Status::False, reason, message);
        } else if in_effect < present.generation {
            let message = format!(
                "the control plane has accepted the specification; node {} has not put it into effect yet",
                present.placement.node
            );
            self.conditions.set(SYNCED, Status::False, "Applying", message);
        } else {
            self.conditions.set(SYNCED, Status::True, "Synced", "the specification is in effect");
        }
    }

    /// Records the control plane's view of our volume.
    fn observe(&mut self, pass: &Pass<'_, crds::Volume>, present: &Volume, attachments: &AttachmentPlan) {
        let object = pass.object;
        if let Some(found) = pass.seen.found() {
            self.status.sealing_key.clone_from(&found.proofs.sealing_key);
            self.status.feature_level = found.proofs.level.map(|level| level.0.into());
            space::of_volume(&mut self.conditions, present.id, found.space.as_ref());
            if let Some((status, reason)) = found.proofs.condition(object, present) {
                self.set(proofs::SECRETS_READY, status, &reason);
            }
        }
        self.status.volume_id = Some(present.id.to_string());
        self.status.owner_uid = present.uid.as_ref().map(ToString::to_string);
        self.status.cluster_id = self.cluster_id.clone();
        // A volume that was taken over from another object counts as adopted.
        self.status.blank = present.blank && self.status.owner_uid == object.metadata.uid;
        self.status.nqn = Some(present.identity.nqn.clone());
        self.status.iqn = present.spec.iscsi.then(|| model::target_iqn(present.id));
        self.status.uuid = Some(present.identity.uuid.to_string());
        self.status.size = Some(format_bytes(present.replicas().served_size().unwrap_or(present.size).0));
        let allocated = present.observed.as_ref().and_then(|observed| observed.allocated);
        self.status.used = allocated.map(|allocated| format_bytes(allocated.0));
        self.status.epoch = Some(present.epoch.to_string());
        let read_only = present.shortfall().filter(|problem| problem.reason == Reason::PoolReadOnly);
        self.state(present, read_only, pass.seen.found().and_then(|found| found.node.as_ref()));
        if let Some(reason) = missed_restore(object, present) {
            // No node may format it, which would make it look like a restore of no files.
            self.status.blank = false;
            self.not_ready(VolumePhase::Faulted, &reason);
        }
        if let Some(Problem { message, .. }) = present.out_of_space() {
            self.conditions.set(ROOM, Status::False, Reason::OutOfSpace.as_str(), message.clone());
        }
        let reachable =
            !matches!(present.state, VolumeState::Unavailable { .. } | VolumeState::Faulted { .. });
        self.status.paths = paths(present.observed.iter().flat_map(|seen| &seen.paths), reachable);
        self.status.rdma_paths = paths(present.observed.iter().flat_map(|seen| &seen.rdma_paths), reachable);
        self.status.portals = paths(present.observed.iter().flat_map(|seen| &seen.portals), reachable);
        let first = self.status.paths.first();
        self.status.endpoint = first.map(|path| endpoint(&path.address, path.port));
        let optimized = self.status.paths.iter().find(|path| path.ana_state == AnaState::Optimized);
        self.status.target_node = optimized.map(|path| path.node.clone());
        replicas::observe(present, &mut self.status, &mut self.conditions);
        self.status.integrity = present.integrity.as_ref().map(integrity_status);
        self.status.revert = present.reverts.as_ref().map(revert::status);
        if let Some(reason) = revert::ignored(object, present) {
            self.set(revert::ACCEPTED, Status::False, &reason);
        }
        self.access(present);
        self.transport(object, present, attachments);
    }

    fn transport(&mut self, object: &crds::Volume, present: &Volume, attachments: &AttachmentPlan) {
        self.status.sockets = sockets::socket_statuses(present);
        if let Some((status, reason)) = sockets::condition(object, present, attachments.waiting.as_ref()) {
            self.set(sockets::READY, status, &reason);
        }
        if object.spec.transport == Transport::Iscsi {
            let (status, reason) = iscsi::condition(present, &self.status);
            self.set(iscsi::READY, status, &reason);
        }
        if object.spec.transport == Transport::Rdma {
            let (status, reason) = rdma::of_volume(&self.status);
            self.set(rdma::READY, status, &reason);
        }
    }

    fn state(&mut self, present: &Volume, read_only: Option<&Problem>, node: Option<&model::Node>) {
        let (nobody, protected) = (is_closed(present), present.spec.read_only);
        let (phase, ready, reason, message) = match &present.state {
            // It stays ready: pods must be able to start, and delete files.
            VolumeState::Online if let Some(full) = present.out_of_space() => {
                (VolumePhase::Online, true, Reason::OutOfSpace.as_str(), full.message.clone())
            }
            VolumeState::Creating if present.spec.encrypted && present.observed.is_none() => {
                let message = "its key and its data are being created; if this lasts, `kubectl basalt keys list` says why";
                (VolumePhase::Creating, false, "Creating", message.to_owned())
            }
            VolumeState::Creating => {
                (VolumePhase::Creating, false, "Creating", "its node is creating it".to_owned())
            }
            VolumeState::Online if nobody => {
                let message =
                    "it is served, and no host may connect until `kubectl basalt volume hosts` allows one";
                (VolumePhase::Online, true, "Online", message.to_owned())
            }
            VolumeState::Online => {
                let (reason, message) = match read_only {
                    Some(problem) => (Reason::PoolReadOnly.as_str(), problem.message.clone()),
                    None if protected => {
                        ("Online", "hosts can read, and not write: spec.readOnly is true".to_owned())
                    }
                    None => ("Online", "hosts can read and write".to_owned()),
                };
                (VolumePhase::Online, true, reason, message)
            }
            VolumeState::Degraded { message, .. } => {
                (VolumePhase::Degraded, true, "Degraded", message.clone())
            }
            VolumeState::Unavailable { .. } if replicas::is_getting_mirror(present, node) => {
                (VolumePhase::Unavailable, false, "FailingOver", "its node is giving it a mirror".to_owned())
            }
            VolumeState::Unavailable { reason, message } => {
                (VolumePhase::Unavailable, false, reason.as_str(), message.clone())
            }
            VolumeState::Faulted { reason, message } => {
                (VolumePhase::Faulted, false, reason.as_str(), message.clone())
            }
            VolumeState::Released => {
                (VolumePhase::Unavailable, false, "Released", "it was released and keeps its data".to_owned())
            }
            VolumeState::Deleting => {
                (VolumePhase::Deleting, false, "Deleting", "its data is being deleted".to_owned())
            }
        };
        let reason = camel_case(reason).unwrap_or(phase.as_str());
        self.status.phase = Some(phase);
        self.conditions.set(READY, ready.into(), reason, message);
    }

    fn access(&mut self, present: &Volume) {
        let hosts = &present.spec.allowed_hosts;
        if let Some(host) = present.observed.as_ref().and_then(|observed| observed.refused_host.as_ref()) {
            let name = if model::is_iscsi_name(host) {
                "name (/etc/iscsi/initiatorname.iscsi"
            } else {
                "NQN (/etc/nvme/hostnqn"
            };
            let message = match present.attachments.is_unused() {
                true => format!(
                    "host {host} was refused, because spec.allowedHosts does not name it: give it a key with \
                     `kubectl basalt volume hosts`; or, if it is one of the hosts there, correct its {name} on Linux)"
                ),
                false => format!(
                    "host {host} was refused, because it is neither attached nor in spec.allowedHosts or spec.hostSecrets: it may be a node that was cut off"
                ),
            };
            self.conditions.set(REFUSED_HOST, Status::True, "HostNotAllowed", message);
        }
        let clones = present.shortfall().filter(|problem| problem.reason == Reason::HostsShareIdentifier);
        if let Some(Problem { reason, message }) = clones {
            self.conditions.set(ACCESS, Status::False, reason.as_str(), message.clone());
        } else if hosts.any() {
            let message = "any host may connect, because spec.allowedHosts is [\"*\"]: remove that, and \
                 give each host a key with `kubectl basalt volume hosts`";
            self.conditions.set(ACCESS, Status::False, "AnyHost", message);
        } else if !present.attachments.secrets.is_empty() {
            let message =
                "only attached nodes and the hosts of spec.hostSecrets and spec.allowedHosts may connect";
            self.conditions.set(ACCESS, Status::True, "NamedHosts", message);
        } else if present.attachments.all().next().is_some() {
            self.conditions.set(
                ACCESS,
                Status::True,
                "NamedHosts",
                "only attached nodes and the hosts in spec.allowedHosts may connect",
            );
        } else if hosts.0.is_empty() {
            let message = "no host may connect until `kubectl basalt volume hosts` allows one";
            self.conditions.set(ACCESS, Status::True, "Nobody", message);
        } else {
            self.conditions.set(
                ACCESS,
                Status::True,
                "NamedHosts",
                "only the hosts in spec.allowedHosts may connect",
            );
        }
    }

    /// Adds the attachments, and returns the status.
    pub(crate) fn finish_with(mut self, attachments: &AttachmentPlan) -> VolumeStatus {
        let AttachmentPlan { entries, waiting, .. } = attachments;
        self.status.attachments.clone_from(entries);
        self.status.settled = false;
        if let Some(reason) = waiting {
            self.set(ATTACHMENTS, Status::False, reason);
        } else if !entries.is_empty() {
            let message = format!("attached to {}", attachments.nodes());
            self.conditions.set(ATTACHMENTS, Status::True, "Attached", message);
        }
        self.finish()
    }
}

/// True if no host may connect.
fn is_closed(present: &Volume) -> bool {
    let attachments = &present.attachments;
    present.spec.allowed_hosts.0.is_empty()
        && attachments.all().next().is_none()
        && attachments.secrets.is_empty()
}

fn paths<'a>(observed: impl Iterator<Item = &'a model::PathObserved>, reachable: bool) -> Vec<PathStatus> {
    observed
        .map(|path| PathStatus {
            node: path.node.to_string(),
            address: path.address.ip().to_string(),
            port: i32::from(path.address.port()),
            ana_state: match path.ana {
                _ if !reachable => AnaState::Inaccessible,
                model::AnaState::Optimized => AnaState::Optimized,
                model::AnaState::NonOptimized => AnaState::NonOptimized,
                model::AnaState::Inaccessible => AnaState::Inaccessible,
            },
        })
        .collect()
}

/// `address:port`, with brackets where the address needs them.
fn endpoint(address: &str, port: i32) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}
