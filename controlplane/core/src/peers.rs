//! Messages between members: admission checks, announcements and introductions.

use crate::api::{Fatal, Start};
use crate::member::Member;
use crate::pending::Topic;
use basalt_clock::mark;
use basalt_model::{Body, ClusterId, Member as Listed, MemberId};
use basalt_raft::{Disk, PeerBody, PeerMessage, PeerRefusal};
use std::collections::{BTreeMap, BTreeSet};

/// Ticks between announcements, and between retries of proposals that may have been lost.
const ANNOUNCE_TICKS: u64 = 10;

/// Election timeouts of silence after which a member announces itself again, to learn whether it was removed.
const SILENT_ELECTIONS: u64 = 2;

/// Most introduced members that are remembered; further ones are ignored.
const INTRODUCED_MAX: usize = 64;

impl<D: Disk> Member<D> {
    /// Handles a message from another member.
    pub fn peer_message(&mut self, message: PeerMessage) {
        if message.to != self.config.member.id || message.from == self.config.member.id {
            return;
        }
        self.note_for_founding(&message);
        if let PeerBody::Refused(refusal) = message.body {
            let known = self.state.members().contains_key(&message.from) || self.is_known_peer(message.from);
            return if known {
                self.refused_by(&message, refusal)
            };
        }
        if message.to_disk.is_some_and(|disk| disk != self.group.log().identity().disk) {
            // The message is addressed to the disk that this member id was first bound to.
            mark!("meant-for-another-disk");
            return self.refused_by(&message, PeerRefusal::WrongDisk);
        }
        if let Err(refusal) = self.check_peer(&message) {
            mark!("peer-refused");
            return self.send_to(message.from, None, PeerBody::Refused(refusal));
        }
        self.heard.insert(message.from, self.now.monotonic);
        self.answer_founder(&message);
        match message.body {
            PeerBody::Announce { member, .. } => self.announced(message.from, member, message.from_disk),
            PeerBody::Introduce(members) => self.introduced_to(message.from, members),
            PeerBody::Refused(_) => {}
            PeerBody::Raft(_) | PeerBody::SnapshotChunk(_) | PeerBody::SnapshotAck(_) => {
                if !self.bind_to_cluster(message.cluster) {
                    return;
                }
                self.refused = None;
                self.silent_ticks = 0;
                match message.body {
                    PeerBody::Raft(raft) => self.group.step(message.from, raft),
                    PeerBody::SnapshotChunk(chunk) => {
                        if let Err(error) = self.group.snapshot_chunk(message.from, chunk) {
                            self.failed.get_or_insert(error.into());
                        }
                    }
                    PeerBody::SnapshotAck(ack) => self.group.snapshot_ack(message.from, ack),
                    PeerBody::Announce { .. } | PeerBody::Introduce(_) | PeerBody::Refused(_) => {}
                }
            }
        }
    }

    /// Refuses a message that does not come from a member of this group.
    fn check_peer(&self, message: &PeerMessage) -> Result<(), PeerRefusal> {
        let ours = self.cluster();
        if let (Some(ours), Some(theirs)) = (ours, message.cluster)
            && ours != theirs
        {
            mark!("peer-of-another-cluster");
            return Err(PeerRefusal::WrongCluster { cluster: ours });
        }
        if self.state.is_retired(message.from) && !self.is_in_group(message.from) {
            return Err(PeerRefusal::Removed);
        }
        let known = self.state.members().get(&message.from).and_then(|member| member.disk);
        if known.is_some_and(|disk| disk != message.from_disk) {
            mark!("peer-with-another-disk");
            return Err(PeerRefusal::WrongDisk);
        }
        Ok(())
    }

    /// Returns true if a member is in the raft configuration. One that is being removed counts until the
    /// change is applied, since its vote may be needed for that change.
    fn is_in_group(&self, member: MemberId) -> bool {
        let membership = self.group.membership();
        let mut everybody =
            membership.voters.iter().chain(&membership.learners).chain(&membership.voters_outgoing);
        everybody.any(|id| *id == member.get())
    }

    /// Handles a refusal by a peer. The peer may be right, or may itself be the one that does not belong
    /// here.
    fn refused_by(&mut self, message: &PeerMessage, refusal: PeerRefusal) {
        let from = message.from;
        if self.state.is_retired(from) && !self.is_in_group(from) {
            // The peer is from an earlier incarnation, or was removed itself.
            return;
        }
        let refusal = match (refusal, message.cluster) {
            // This member is told to bootstrap, but another cluster exists.
            (PeerRefusal::Unknown, Some(cluster)) if self.founder.is_some() => {
                PeerRefusal::WrongCluster { cluster }
            }
            _ => refusal,
        };
        let counts = match refusal {
            // A removal is final, so it counts even while this member still hears a leader.
            PeerRefusal::Removed => self.cluster().is_none_or(|ours| message.cluster == Some(ours)),
            // A member of a working group ignores these: the sender may be a stranger at a peer's address.
            PeerRefusal::WrongCluster { .. } | PeerRefusal::WrongDisk | PeerRefusal::Unknown => {
                !self.is_confirmed()
            }
        };
        if counts && self.refused != Some(refusal) && !self.is_expelled() {
            tracing::warn!(%from, %refusal, "a peer refuses this member");
            self.refused = Some(refusal);
        }
    }

    /// Returns true if other members accept this one: it hears a leader, or leads a group of several voters.
    /// A sole voter has no such confirmation.
    fn is_confirmed(&self) -> bool {
        match self.group.status().leader {
            Some(leader) if leader == self.config.member.id => self.group.membership().voters.len() > 1,
            Some(_) => !self.hears_nobody(),
            None => false,
        }
    }

    /// Returns the voters, and those of them that have been silent for two election timeouts.
    pub(crate) fn voters(&self) -> (Vec<MemberId>, Vec<MemberId>) {
        let membership = self.group.membership();
        let ids: BTreeSet<u64> = membership.voters.into_iter().chain(membership.voters_outgoing).collect();
        let voters: Vec<MemberId> = ids.into_iter().filter_map(MemberId::new).collect();
        let timeout = self.config.timing.tick * self.config.timing.election_ticks * 2;
        let is_silent = |id: &MemberId| {
            let heard = self.heard.get(id).copied().unwrap_or(self.opened);
            *id != self.config.member.id && self.now.monotonic.since(heard) > timeout
        };
        let silent = voters.iter().copied().filter(is_silent).collect();
        (voters, silent)
    }

    /// Returns true if no raft message has arrived for [`SILENT_ELECTIONS`] election timeouts.
    fn hears_nobody(&self) -> bool {
        self.silent_ticks > SILENT_ELECTIONS * u64::from(self.config.timing.election_ticks)
    }

    /// The cluster that this member belongs to, or would join.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let chosen = match &self.config.start {
            Start::Join { cluster } => *cluster,
            Start::Bootstrap { .. } => None,
        };
        self.group.log().identity().cluster.or(chosen)
    }

    /// Binds this member's disk to the cluster of its first message.
    fn bind_to_cluster(&mut self, cluster: Option<ClusterId>) -> bool {
        let Some(cluster) = cluster else { return false };
        match self.group.log_mut().bind_cluster(cluster) {
            Ok(()) => true,
            Err(error) => {
                self.failed.get_or_insert(Fatal::Log(error));
                false
            }
        }
    }

    /// Handles an announcement. The leader records changed addresses and versions. Any other member sends the
    /// member list to a newcomer, which may not know the leader.
    fn announced(&mut self, from: MemberId, member: Listed, disk: basalt_model::DiskId) {
        if member.id != from || member.disk != Some(disk) {
            return;
        }
        self.warn_if_too_old(&member);
        if !self.leads() {
            let members = self.state.members();
            if members.get(&from).is_none_or(|listed| listed.disk.is_none()) && !members.is_empty() {
                mark!("newcomer-introduced");
                let others = members.values().filter(|other| other.id != from).cloned().collect();
                self.send_to(from, Some(disk), PeerBody::Introduce(others));
            }
            return;
        }
        match self.state.members().get(&from) {
            // An initial member; the leader is about to list it.
            None if self.is_initial(from) => {}
            None => self.send_to(from, Some(disk), PeerBody::Refused(PeerRefusal::Unknown)),
            Some(listed) => {
                let merged = Listed { replaces: listed.replaces, ..member };
                if *listed != merged && merged.supports >= self.state.level() {
                    self.propose_own(Topic::Member(from), Body::PutMember(merged));
                }
            }
        }
    }

    /// Records further members to announce to. Ignored once this member has joined and has the real list.
    fn introduced_to(&mut self, from: MemberId, members: Vec<Listed>) {
        let me = self.config.member.id;
        if self.state.members().contains_key(&me) || !self.is_known_peer(from) {
            return;
        }
        for member in members.into_iter().filter(|member| member.id != me) {
            let full = self.introduced.len() >= INTRODUCED_MAX;
            let is_new = self.introduced.get(&member.id) != Some(&member);
            if is_new && (!full || self.introduced.contains_key(&member.id)) {
                self.introduced.insert(member.id, member);
                self.outputs.introduced = true;
            }
        }
    }

    fn is_known_peer(&self, peer: MemberId) -> bool {
        self.config.peers.contains(&peer) || self.introduced.contains_key(&peer)
    }

    /// Returns the members that peers have introduced while this member has not joined.
    pub fn introduced(&self) -> &BTreeMap<MemberId, Listed> {
        &self.introduced
    }

    /// Announces this member until the state lists it correctly. On the leader, also lists the initial
    /// members of a new cluster.
    pub(crate) fn tick_announcements(&mut self) {
        self.announce_in = self.announce_in.saturating_sub(1);
        if self.announce_in > 0 {
            return;
        }
        self.announce_in = ANNOUNCE_TICKS;
        self.retry_sessions();
        if self.leads() {
            self.list_initial_members();
        }
        let id = self.config.member.id;
        let listed = self.state.members().get(&id);
        let me = Listed { replaces: listed.and_then(|listed| listed.replaces), ..self.config.member.clone() };
        if listed.is_some() {
            self.introduced.clear();
        }
        // The leader does not notify a removed member. So a member that is outside the group, or hears
        // nobody, keeps announcing itself in order to be refused.
        let alone = !self.leads() && (!self.is_in_group(id) || self.hears_nobody());
        if listed == Some(&me) && !alone {
            return;
        }
        if self.leads() {
            return self.propose_own(Topic::Member(id), Body::PutMember(me));
        }
        let mut peers: BTreeSet<MemberId> = self.config.peers.iter().copied().collect();
        peers.extend(self.state.members().keys().copied());
        peers.extend(self.introduced.keys().copied());
        peers.remove(&id);
        for peer in peers {
            let announcement = self.announcement();
            self.send_to(peer, None, announcement);
        }
    }

    /// Returns true for an initial member of the cluster that this member bootstraps.
    fn is_initial(&self, member: MemberId) -> bool {
        let Start::Bootstrap { others, .. } = &self.config.start else { return false };
        others.iter().any(|other| other.id == member) && !self.state.is_retired(member)
    }

    fn list_initial_members(&mut self) {
        let Start::Bootstrap { others, .. } = &self.config.start else { return };
        let unlisted: Vec<Listed> = others
            .iter()
            .filter(|other| !self.state.members().contains_key(&other.id) && !self.state.is_retired(other.id))
            .cloned()
            .collect();
        for member in unlisted {
            self.propose_own(Topic::Member(member.id), Body::PutMember(Listed { disk: None, ..member }));
        }
    }

    pub(crate) fn send_to(&mut self, to: MemberId, disk: Option<basalt_model::DiskId>, body: PeerBody) {
        let identity = self.group.log().identity();
        let to_disk = disk.or_else(|| self.state.members().get(&to).and_then(|member| member.disk));
        let message = PeerMessage {
            cluster: identity.cluster,
            from: identity.member,
            from_disk: identity.disk,
            to,
            to_disk,
            body,
        };
        self.outputs.peers.push(message);
    }
}
