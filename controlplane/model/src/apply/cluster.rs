//! Commands about the cluster and its members.

use super::Applier;
use crate::command::{FeatureLevel, Receipt};
use crate::ids::{ClusterId, Incarnation, MemberId};
use crate::old_levels;
use crate::refusal::{Field, Limited, Refusal, Rule};
use crate::state::{Change, Member, State};

/// Maximum length of a member's address, name or version.
const MEMBER_TEXT_MAX: usize = 512;

impl Applier<'_> {
    pub(super) fn bootstrap(&mut self, cluster: ClusterId) -> Result<Receipt, Refusal> {
        match self.state.cluster {
            Some(present) if present == cluster => Ok(Receipt::Done),
            Some(present) => Err(Refusal::AlreadyBootstrapped { cluster: present }),
            None => {
                self.state.cluster = Some(cluster);
                self.changes.push(Change::Cluster);
                Ok(Receipt::Done)
            }
        }
    }

    pub(super) fn put_member(&mut self, member: &Member) -> Result<Receipt, Refusal> {
        if self.state.retired.contains(&member.id) {
            return Err(Refusal::MemberRetired { member: member.id });
        }
        let bound = self.state.members.get(&member.id).and_then(|present| present.disk);
        if bound.is_some() && member.disk.is_some() && bound != member.disk {
            return Err(Refusal::MemberDisk { member: member.id });
        }
        let member = Member { disk: member.disk.or(bound), ..member.clone() };
        let texts = [&member.peer_address, &member.api_address, &member.version];
        if member.supports < self.state.level {
            let (member, supported, needed) = (member.id, member.supports, self.state.level);
            return Err(Refusal::MemberTooOld { member, supported, needed });
        }
        if texts.iter().any(|text| text.len() > MEMBER_TEXT_MAX) {
            return Err(Refusal::OutOfRange { field: Field::MemberAddress, rule: Rule::NotTooLong });
        }
        let new = !self.state.members.contains_key(&member.id);
        if new && let Some(taken) = member.address_taken(self.state.members.values()) {
            return Err(taken);
        }
        if new && self.state.members.len() >= State::MAX_MEMBERS {
            return Err(Refusal::LimitReached { what: Limited::Members, limit: State::MAX_MEMBERS as u64 });
        }
        if self.state.members.get(&member.id) != Some(&member) {
            self.changes.push(Change::Member(member.id));
            self.state.members.insert(member.id, member);
        }
        Ok(Receipt::Done)
    }

    pub(super) fn remove_member(&mut self, id: MemberId) -> Result<Receipt, Refusal> {
        if self.state.members.len() == 1 && self.state.members.contains_key(&id) {
            return Err(Refusal::LastMember { member: id });
        }
        if self.state.members.remove(&id).is_some() {
            self.changes.push(Change::MemberRemoved(id));
        }
        self.state.retired.insert(id);
        Ok(Receipt::Done)
    }

    pub(super) fn set_feature_level(&mut self, level: FeatureLevel) -> Result<Receipt, Refusal> {
        if level == self.state.level {
            return Ok(Receipt::Done);
        }
        if level < self.state.level {
            return Err(Refusal::LevelNotHigher { level: self.state.level });
        }
        if let Some(old) = self.state.members.values().find(|member| member.supports < level) {
            return Err(Refusal::MemberTooOld { member: old.id, supported: old.supports, needed: level });
        }
        let logs_checksums =
            self.state.level < FeatureLevel::CHECKSUM_LOG && level >= FeatureLevel::CHECKSUM_LOG;
        if logs_checksums || old_levels::raise_tells_nodes(self.state.level, level) {
            // The desired state of every node depends on these levels, and its reports are read again.
            self.state.nodes().keys().for_each(|node| self.changes.desired(node));
        }
        if std::mem::replace(&mut self.state.level, level) < FeatureLevel::QUOTAS {
            self.follow_all_claims();
        }
        self.changes.push(Change::Cluster);
        Ok(Receipt::Done)
    }

    pub(super) fn start_incarnation(&mut self, incarnation: Incarnation) -> Result<Receipt, Refusal> {
        if incarnation <= self.state.incarnation {
            return Err(Refusal::StaleIncarnation);
        }
        self.state.incarnation = incarnation;
        self.state.epoch_counter = 0;
        self.changes.push(Change::Cluster);
        let ids: Vec<_> = self.state.volumes().keys().chain(self.state.snapshots().keys()).copied().collect();
        for id in ids {
            let epoch = self.state.issue_epoch();
            self.touch(id, |dataset| *dataset.epoch = epoch);
            self.mark_unverified(id);
        }
        let nodes: Vec<_> = self.state.nodes().keys().cloned().collect();
        for node in nodes {
            self.changes.desired(&node);
        }
        Ok(Receipt::Done)
    }
}
