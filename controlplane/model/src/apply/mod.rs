//! Application of commands to the state. Every function here either succeeds, or refuses before it changes
//! anything.

mod attachments;
mod balance;
mod claims;
mod cluster;
mod cordons;
mod datasets;
mod expendable;
mod imports;
mod integrity;
mod keys;
mod links;
mod loss;
mod newer_disks;
mod nodes;
mod ownership;
mod pools;
mod quotas;
mod rename;
mod replicas;
mod reservations;
mod revert;
mod schedule;
mod snapshots;

mod trash;
mod verification;
mod volumes;

use crate::command::{Body, Command, Receipt};
use crate::data::Volume;
use crate::ids::{NodeName, Revision, VolumeId};
use crate::old_levels::{self, OldRule};
use crate::refusal::Refusal;
use crate::state::{Change, Outcome, RequestRecord, State};

pub use rename::RenameRefusal;

/// Application of one command: the only writer of the state, and the collector of its changes.
struct Applier<'a> {
    state: &'a mut State,
    /// The command's revision.
    revision: Revision,
    command: &'a Command,
    changes: Changes,
}

/// Changes so far.
#[derive(Default)]
struct Changes(Vec<Change>);

impl State {
    /// Applies one command.
    ///
    /// # Panics
    /// When `revision` is not higher than that of the command before: the log is applied in order and once.
    pub fn apply(&mut self, revision: Revision, command: &Command) -> Outcome {
        self.advance(revision);
        if let Some(key) = &command.request
            && let Some(record) = self.requests.get(&key.id)
        {
            basalt_clock::mark!("request-repeated");
            let result = if record.digest == key.digest {
                Ok(record.receipt.clone())
            } else {
                Err(Refusal::RequestIdReused)
            };
            return Outcome { result, repeated: true, revision: record.revision, changes: Vec::new() };
        }
        let mut applier = Applier { state: self, revision, command, changes: Changes::default() };
        let result = applier.dispatch();
        assert!(result.is_ok() || applier.changes.0.is_empty(), "a refused command changed something");
        applier.refresh_integrity();
        let mut changes = applier.changes.0;
        if let (Ok(receipt), Some(key)) = (&result, &command.request) {
            let record = RequestRecord { revision, digest: key.digest, receipt: receipt.clone() };
            self.requests.insert(key.id.clone(), record);
            self.expiry.insert(revision, key.id.clone());
        }
        changes.sort();
        changes.dedup();
        for change in &changes {
            if let Change::VolumeRemoved(id, _) = change {
                self.data.forget_reservation(*id);
            }
        }
        self.stamp_desired(revision, &changes);
        Outcome { result, repeated: false, revision, changes }
    }

    /// Advances the revision for a log entry that is not a command.
    ///
    /// # Panics
    /// When `revision` is not higher than the one before.
    pub fn advance(&mut self, revision: Revision) {
        assert!(revision > self.revision, "revision {revision} applied after {}", self.revision);
        self.revision = revision;
        while let Some(entry) = self.expiry.first_entry() {
            let age = (revision.0 - entry.key().0) % Self::RECOVERY_JUMP;
            let few = !OldRule::RequestsExpireByAge.holds_at(self.level)
                && (self.requests.len() as u64) < Self::REQUEST_WINDOW;
            if age < Self::REQUEST_WINDOW || few {
                break;
            }
            let id = entry.remove();
            self.requests.remove(&id);
        }
    }

    /// Sets this revision on every node whose desired state changed.
    fn stamp_desired(&mut self, revision: Revision, changes: &[Change]) {
        for change in changes {
            if let Change::Desired(name) = change
                && let Some(node) = self.nodes.get_mut(name)
            {
                node.desired = revision;
            }
        }
    }
}

impl Applier<'_> {
    fn dispatch(&mut self) -> Result<Receipt, Refusal> {
        let command = self.command;
        self.state.level.allows(command.level)?;
        old_levels::check_command(self.state.level, &command.body)?;
        if self.state.cluster.is_none()
            && !matches!(command.body, Body::Bootstrap { .. } | Body::PutMember(_))
        {
            return Err(Refusal::NotBootstrapped);
        }
        match &command.body {
            Body::Bootstrap { cluster } => self.bootstrap(*cluster),
            Body::PutMember(member) => self.put_member(member),
            Body::RemoveMember { id } => self.remove_member(*id),
            Body::SetFeatureLevel { level } => self.set_feature_level(*level),
            Body::StartIncarnation { incarnation } => self.start_incarnation(*incarnation),
            Body::PutNode { name, uid, spec } => self.put_node(name, uid.as_ref(), spec),
            Body::DeleteNode { name, uid } => self.delete_node(name, uid.as_ref()),
            Body::UnbindNode { name } => self.unbind_node(name),
            Body::RenameNode { from, to } => self.rename_node(from, to),
            Body::AbandonNode { name } => self.abandon_node(name),
            Body::AbandonPool { node, pool } => self.abandon_pool(node, pool),
            Body::BindNodeInstance { node, instance } => self.bind_node(node, *instance),
            Body::ReportNode(report) => self.report_node(report),
            Body::KeepReservation(request) => self.keep_reservation(request),
            Body::SetNodeLiveness { node, liveness } => self.set_liveness(node, *liveness),
            Body::RevertVolume(revert) => self.revert_volume(revert),
            Body::CreateVolume(create) => self.create_volume(create),
            Body::UpdateVolume { name, uid, change } => self.update_volume(name, uid.as_ref(), change),
            Body::SetAttachments { name, uid, change } => self.set_attachments(name, uid.as_ref(), change),
            Body::SetClaimRecord { name, uid, record } => self.record_claim(name, uid, record),
            Body::DeleteVolume { name, uid, retention } => self.delete_volume(name, uid.as_ref(), *retention),
            Body::ReleaseVolume { name, uid } => self.release_volume(name, uid.as_ref()),
            Body::CreateSnapshot(create) => self.create_snapshot(create),
            Body::ImportSnapshot(import) => self.import_snapshot(import),
            Body::DeleteSnapshot { name, uid } => self.delete_snapshot(name, uid.as_ref()),
            Body::ReleaseSnapshot { name, uid } => self.release_snapshot(name, uid.as_ref()),
            Body::MarkExpendable { id } => self.mark_expendable(*id),
            Body::ConfirmVolumeDeleted { node, volume, generation } => {
                self.confirm_deleted(node, *volume, *generation)
            }
            Body::ScrubVolume { name } => self.request_scrub(name),
            Body::MoveTarget { name, to } => self.move_target(name, to),
            Body::AcceptLoss { name, node, trash_ids } => self.accept_loss(name, node, trash_ids),
            Body::SetCordon { node, cordon } => self.set_cordon(node, cordon.as_ref()),
            Body::ReviewCordons(review) => Ok(self.apply_cordon_review(review)),
            Body::SetDrain { node, drain, active } => self.set_drain(node, drain, *active),
            Body::SetRepairPolicy { policy } => self.set_repair_policy(*policy),
            Body::Schedule(decisions) => Ok(self.schedule(decisions)),
            Body::Survey(actions) => Ok(self.take_actions(actions)),
            Body::Balance(request) => self.change_balance(request),
            Body::ChangeKey { id, change } => self.change_key(*id, change),
            Body::RotateLinkKeys { name } => self.expire_link_keys(name.as_ref()),
            Body::CountTime { elapsed, since } => self.count_time(*elapsed, *since),
            Body::PurgeTrash { id } => self.purge_trash(*id),
            Body::SetRetention { retention } => self.set_retention(*retention),
            Body::SetQuotas { quotas } => self.set_quotas(quotas),
        }
    }

    /// Returns true if the cluster was recovered from a lost majority after this revision.
    fn is_recovered_since(&self, revision: Revision) -> bool {
        self.revision.0.saturating_sub(revision.0) >= State::RECOVERY_JUMP
    }
}

impl Changes {
    fn push(&mut self, change: Change) {
        self.0.push(change);
    }

    fn desired(&mut self, node: &NodeName) {
        self.push(Change::Desired(node.clone()));
    }

    /// Notes every node whose desired state depends on a volume or snapshot.
    fn desired_for(&mut self, state: &State, id: VolumeId) {
        if let Some(volume) = state.volumes().get(&id) {
            volume.placements().for_each(|placement| self.desired(&placement.node));
            volume.sockets.keys().for_each(|node| self.desired(node));
        } else if let Some(snapshot) = state.snapshots().get(&id) {
            snapshot.placements().for_each(|placement| self.desired(&placement.node));
            // A snapshot without a volume may be its own source.
            if state.volumes().get(&snapshot.source).is_some_and(Volume::is_mirrored) {
                self.desired_for(state, snapshot.source);
            }
            let replicated = state.clones_of(id).filter(|clone| clone.is_mirrored());
            replicated.for_each(|clone| self.desired_for(state, clone.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::RequestKey;
    use crate::ids::{ClusterId, RequestId, Timestamp};

    #[test]
    fn a_recovery_forgets_no_request() {
        let key = RequestKey { id: RequestId::new("once").unwrap(), digest: 1 };
        let body = Body::Bootstrap { cluster: ClusterId::from_random(1) };
        let command = Command::new(Timestamp(0), Some(key), body);
        let mut state = State::new();
        assert!(!state.apply(Revision(5), &command).repeated);
        let later = 5 + State::RECOVERY_JUMP;
        assert!(state.apply(Revision(later + 1), &command).repeated);
        state.advance(Revision(later + State::REQUEST_WINDOW - 1));
        assert_eq!(state.requests.len(), 1);
        state.advance(Revision(later + State::REQUEST_WINDOW));
        assert!(state.requests.is_empty());
    }
}
