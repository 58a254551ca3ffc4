//! Client requests: mutations through the log, reads through a read index.

use crate::api::{ClientRequest, Reply, ReplyTo, RequestError};
use crate::member::Member;
use crate::pending::{Batch, PendingRead, Proposal, Purpose, Topic};
use basalt_clock::{mark, planted};
use basalt_model::{
    Body, Command, CommittedSpace, MemberId, Mutation, Outcome, Placement, Receipt, Refusal, RequestId,
    RequestKey, Revision, VolumeId,
};
use basalt_raft::{Disk, ProposeError};
use fnv::FnvHasher;
use std::hash::Hasher as _;

impl<D: Disk> Member<D> {
    /// Handles a client's request. Exactly one reply is output under `reply_to`, unless the member fails.
    pub fn request(&mut self, request: ClientRequest, reply_to: ReplyTo) {
        if self.is_expelled() {
            return self.fail(reply_to, RequestError::Stopped);
        }
        if self.proposals.len() + self.pending_reads.len() >= self.config.limits.requests {
            return self.fail(reply_to, RequestError::Overloaded);
        }
        match request {
            ClientRequest::Mutate { id, mutation } => self.mutate(id, mutation, reply_to, false),
            ClientRequest::MarkExpendable { id, snapshot } => self.mark_expendable(id, snapshot, reply_to),
            ClientRequest::Read(read) => self.pending_reads.fresh.push(PendingRead::Read(read, reply_to)),
            ClientRequest::Watch { from } => self.watch(from, reply_to),
            ClientRequest::TransferLeader { to } => self.transfer(to, reply_to),
            ClientRequest::Keys(request) => match self.keys(request) {
                Ok(result) => self.reply(reply_to, Reply::Read { revision: self.state.revision(), result }),
                Err(error) => self.fail(reply_to, error),
            },
        }
    }

    pub(crate) fn reply(&mut self, reply_to: ReplyTo, reply: Reply) {
        self.outputs.replies.push((reply_to, reply));
    }

    pub(crate) fn fail(&mut self, reply_to: ReplyTo, error: RequestError) {
        self.reply(reply_to, Reply::Failed(error));
    }

    /// Proposes a mutation. `confirmed` means that a read index has shown the state to be up to date, so that
    /// a refusal is final.
    pub(crate) fn mutate(&mut self, id: RequestId, mutation: Mutation, reply_to: ReplyTo, confirmed: bool) {
        if !self.leads() {
            let leader = self.group.status().leader.filter(|leader| *leader != self.config.member.id);
            return self.fail(reply_to, RequestError::NotLeader { leader });
        }
        if let Some(error) = self.floor_error(&mutation) {
            return self.fail(reply_to, error);
        }
        let digest = digest_of(&mutation);
        if self.proposals.join(&id, digest, reply_to) {
            mark!("request-joined");
            return;
        }
        let key = RequestKey { id, digest };
        if let Some((revision, known, receipt)) = self.state.request(&key.id) {
            // The request is already committed, so its receipt is valid whoever leads now.
            mark!("request-known");
            let done = Reply::Done { revision, receipt: receipt.clone() };
            let reused = Reply::Failed(RequestError::Refused(Refusal::RequestIdReused));
            return self.reply(reply_to, if known == digest { done } else { reused });
        }
        let (me, reserved, groups) =
            (&self.config.member, self.proposals.reserved(), self.proposals.groups());
        let pools = self.scheduling.as_ref().map(|scheduling| scheduling.scheduler.pools());
        match self.state.compose_indexed(me, &reserved, &groups, pools, &mut self.random, &mutation) {
            Ok(composed) => self.propose_client(key, composed.body, composed.reserved, reply_to),
            Err(refusal) if confirmed => self.fail(reply_to, RequestError::Refused(refusal)),
            Err(_) => {
                self.pending_reads.fresh.push(PendingRead::Retry(key.id, Box::new(mutation), reply_to));
            }
        }
    }

    fn mark_expendable(&mut self, id: RequestId, snapshot: VolumeId, reply_to: ReplyTo) {
        if !self.ready_to_lead() {
            let leader = self.group.status().leader.filter(|leader| *leader != self.config.member.id);
            return self.fail(reply_to, RequestError::NotLeader { leader });
        }
        let mut hasher = FnvHasher::default();
        hasher.write(&snapshot.to_bytes());
        let key = RequestKey { id, digest: hasher.finish() };
        if !self.proposals.join(&key.id, key.digest, reply_to) {
            self.propose_client(key, Body::MarkExpendable { id: snapshot }, Vec::new(), reply_to);
        }
    }

    fn propose_client(
        &mut self,
        key: RequestKey,
        body: Body,
        reserved: Vec<(Placement, CommittedSpace)>,
        reply_to: ReplyTo,
    ) {
        let purpose = Purpose::Client { id: key.id.clone(), digest: key.digest, reply_to: vec![reply_to] };
        match self.propose(Some(key), body, purpose, reserved) {
            Ok(()) if planted!("reply-before-commit") => {
                let revision = Revision(self.group.status().last);
                self.reply(reply_to, Reply::Done { revision, receipt: Receipt::Done });
            }
            Ok(()) => {}
            Err(ProposeError::NotLeader) => {
                let leader = self.group.status().leader;
                self.fail(reply_to, RequestError::NotLeader { leader });
            }
            Err(ProposeError::Busy) => self.fail(reply_to, RequestError::Overloaded),
        }
    }

    /// Proposes a command.
    pub(crate) fn propose(
        &mut self,
        key: Option<RequestKey>,
        body: Body,
        purpose: Purpose,
        reserved: Vec<(Placement, CommittedSpace)>,
    ) -> Result<(), ProposeError> {
        let joins = body.joined_group();
        let command = Command::new(self.now.wall, key, body);
        let bytes = command.encode().map_err(|error| {
            tracing::error!(%error, "a command cannot be encoded");
            ProposeError::Busy
        })?;
        let index = self.group.propose(bytes)?;
        let deadline = self.now.monotonic + self.config.timing.request_timeout;
        let term = self.group.status().term;
        let replaced = self.proposals.insert(index, Proposal { term, deadline, purpose, reserved, joins });
        if let Some(replaced) = replaced {
            // Another leader's entry has overwritten that index, so the old proposal can never commit.
            self.answer_lost(replaced);
        }
        Ok(())
    }

    /// Answers the clients of a command that was applied.
    pub(crate) fn answer_applied(&mut self, index: u64, term: u64, outcome: &Outcome) {
        let Some(proposal) = self.proposals.take(index) else { return };
        if proposal.term != term {
            return self.answer_lost(proposal);
        }
        if let (Purpose::Own(Topic::Report(node)), Ok(_)) = (&proposal.purpose, &outcome.result) {
            // Newer reports have waited for this one to be applied.
            self.sessions.note(node);
        }
        let Purpose::Client { reply_to, .. } = proposal.purpose else { return };
        let reply = match &outcome.result {
            Ok(receipt) => Reply::Done { revision: outcome.revision, receipt: receipt.clone() },
            Err(refusal) => Reply::Failed(RequestError::Refused(refusal.clone())),
        };
        for reply_to in reply_to {
            if !planted!("reply-before-commit") {
                self.reply(reply_to, reply.clone());
            }
        }
    }

    /// Fails a proposal whose log entry was overwritten. It was not executed.
    fn answer_lost(&mut self, proposal: Proposal) {
        mark!("proposal-lost");
        self.answer_failed(proposal, &RequestError::NotLeader { leader: self.group.status().leader });
    }

    pub(crate) fn answer_failed(&mut self, proposal: Proposal, error: &RequestError) {
        if let Purpose::Client { reply_to, .. } = proposal.purpose {
            for reply_to in reply_to {
                self.fail(reply_to, error.clone());
            }
        }
    }

    /// Requests one read index for all new reads.
    pub(crate) fn ask_read_index(&mut self) {
        if self.pending_reads.fresh.is_empty() {
            return;
        }
        let fresh = std::mem::take(&mut self.pending_reads.fresh);
        if planted!("stale-read") {
            self.pending_reads.known.push((0, fresh));
            return;
        }
        let deadline = self.now.monotonic + self.config.timing.request_timeout;
        self.ask(fresh, deadline);
    }

    fn ask(&mut self, reads: Vec<PendingRead>, deadline: basalt_clock::Instant) {
        let number = self.pending_reads.number();
        let mut context = self.config.member.id.get().to_be_bytes().to_vec();
        context.extend_from_slice(&self.run_id.to_be_bytes());
        context.extend_from_slice(&number.to_be_bytes());
        self.group.read_index(context);
        self.pending_reads.asked.insert(number, Batch { reads, deadline, asked: self.now.monotonic });
    }

    /// Handles raft's answer to a request for a read index.
    pub(crate) fn read_index_known(&mut self, context: &[u8], index: u64) {
        let mut expected = self.config.member.id.get().to_be_bytes().to_vec();
        expected.extend_from_slice(&self.run_id.to_be_bytes());
        let Some(number) = context.strip_prefix(&expected[..]) else { return };
        let Ok(number) = number.try_into().map(u64::from_be_bytes) else { return };
        if let Some(batch) = self.pending_reads.asked.remove(&number) {
            self.pending_reads.known.push((index, batch.reads));
        }
    }

    /// Answers the reads whose index is applied. Returns true if there were any.
    pub(crate) fn answer_reads(&mut self) -> bool {
        let applied = self.group.applied();
        let known = std::mem::take(&mut self.pending_reads.known);
        let (ready, waiting): (Vec<_>, Vec<_>) = known.into_iter().partition(|(index, _)| *index <= applied);
        self.pending_reads.known = waiting;
        let any = !ready.is_empty();
        for pending in ready.into_iter().flat_map(|(_, reads)| reads) {
            match pending {
                PendingRead::Read(read, reply_to) => {
                    let result = self.answer(&read);
                    self.reply(reply_to, Reply::Read { revision: self.state.revision(), result });
                }
                PendingRead::Retry(id, mutation, reply_to) => self.mutate(id, *mutation, reply_to, true),
                PendingRead::Watch(from, reply_to) => self.watch_from(from, reply_to),
            }
        }
        any
    }

    /// Repeats unanswered requests for a read index with fresh contexts, and fails requests past their
    /// deadline.
    pub(crate) fn tick_requests(&mut self) {
        let now = self.now.monotonic;
        let retry_after = self.config.timing.tick * self.config.timing.election_ticks;
        let overdue: Vec<u64> = self
            .pending_reads
            .asked
            .iter()
            .filter(|(_, batch)| batch.deadline <= now || now.since(batch.asked) >= retry_after)
            .map(|(number, _)| *number)
            .collect();
        for number in overdue {
            let Some(batch) = self.pending_reads.asked.remove(&number) else { continue };
            if batch.deadline > now {
                mark!("read-index-asked-again");
                self.ask(batch.reads, batch.deadline);
                continue;
            }
            for pending in batch.reads {
                self.fail(pending.reply_to(), RequestError::TimedOut);
            }
        }
        for proposal in self.proposals.take_expired(now) {
            self.answer_failed(proposal, &RequestError::TimedOut);
        }
    }

    fn watch(&mut self, from: Option<Revision>, reply_to: ReplyTo) {
        let present = self.state.revision();
        match from {
            // The watcher may have seen this revision at a member that is ahead of this one.
            Some(from) if from > present => self.pending_reads.fresh.push(PendingRead::Watch(from, reply_to)),
            from => self.watch_from(from.unwrap_or(present), reply_to),
        }
    }

    fn watch_from(&mut self, from: Revision, reply_to: ReplyTo) {
        let revision = self.state.revision();
        if from > revision {
            return self.fail(reply_to, RequestError::Ahead { present: revision });
        }
        match self.history.since(from) {
            Some(backlog) => self.reply(reply_to, Reply::Watching { revision, backlog }),
            None => self.fail(reply_to, RequestError::TooOld { oldest: self.history.oldest() }),
        }
    }

    fn transfer(&mut self, to: Option<MemberId>, reply_to: ReplyTo) {
        if !self.leads() {
            let leader = self.group.status().leader;
            return self.fail(reply_to, RequestError::NotLeader { leader });
        }
        if to == Some(self.config.member.id) {
            return self.reply(reply_to, Reply::Transferring { to: self.config.member.id });
        }
        if let Some(to) = self.best_successor(to) {
            self.group.transfer_leader(to);
            return self.reply(reply_to, Reply::Transferring { to });
        }
        let error = match to {
            None => RequestError::NoSuccessor,
            Some(member) if self.state.members().contains_key(&member) => RequestError::NoVote { member },
            Some(member) => RequestError::NoSuchMember { member },
        };
        self.fail(reply_to, error);
    }

    /// Returns the voter to transfer leadership to: the given one, or the active one with the most recent
    /// log.
    pub(crate) fn best_successor(&self, to: Option<MemberId>) -> Option<MemberId> {
        let voters = self.group.membership().voters;
        self.group
            .members()
            .into_iter()
            .filter(|progress| {
                progress.member != self.config.member.id && voters.contains(&progress.member.get())
            })
            .filter(|progress| to.map_or(progress.active, |to| progress.member == to))
            .max_by_key(|progress| (progress.matched, std::cmp::Reverse(progress.member)))
            .map(|progress| progress.member)
    }

    /// Fails all proposals in flight, whose outcome this member can no longer learn.
    pub(crate) fn fail_proposals(&mut self, error: &RequestError) {
        for proposal in self.proposals.take_all() {
            mark!("leader-lost-in-the-middle-of-a-proposal");
            self.answer_failed(proposal, error);
        }
    }
}

/// FNV-1a over the JSON of a mutation: tells a retry from a reused request id. Not for security.
fn digest_of(mutation: &Mutation) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(&serde_json::to_vec(mutation).unwrap_or_default());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use basalt_model::{
        AllocationUnit, AllowedHosts, Bytes, Cores, FeatureLevel, Listener, MemberId, NodeSpec, ObjectUid,
        OverProvisioning, PoolLayout, PoolSpec, ReclaimPolicy, RunningTime, Selector, Transport,
        VolumeChange, VolumeId, VolumeSpec,
    };

    fn node_spec() -> NodeSpec {
        let address = "192.0.2.7:4420".parse().unwrap();
        let pool = PoolSpec {
            disks: vec!["/dev/x".parse().unwrap()],
            labels: [("tier".to_owned(), "nvme".to_owned())].into(),
            over_provisioning: OverProvisioning(200),
            layout: PoolLayout::Striped,
            allocation_unit: AllocationUnit(64 << 10),
            driver: Default::default(),
            cache: None,
        };
        NodeSpec {
            address: "192.0.2.7".parse().unwrap(),
            listeners: vec![Listener { transport: Transport::Tcp, bind: address, advertise: address }],
            pools: [("fast".parse().unwrap(), pool)].into(),
            cores: Cores::List(vec![0, 2]),
            unschedulable: true,
            unsafe_no_iommu: false,
        }
    }

    fn volume_spec() -> VolumeSpec {
        VolumeSpec {
            size: Bytes(1 << 30),
            replicas: 1,
            replica_policy: Default::default(),
            thin: true,
            read_only: true,
            allowed_hosts: AllowedHosts(["nqn.2024-01.com.example:a".parse().unwrap()].into()),
            selector: Selector {
                node: Some("n".parse().unwrap()),
                pool: None,
                preferred: None,
                labels: [("tier".to_owned(), "nvme".to_owned())].into(),
            },
            reclaim: ReclaimPolicy::Retain,
            source: Some("s".parse().unwrap()),
            ..VolumeSpec::default()
        }
    }

    /// Mutations of each kind, with every field that exists in this release.
    fn mutations() -> Vec<Mutation> {
        let uid: Option<ObjectUid> = Some("u".parse().unwrap());
        let uid = || uid.clone();
        let (peer_address, api_address) = ("c:7441".to_owned(), "c:7440".to_owned());
        let (id, other) = (MemberId::new(3).unwrap(), MemberId::new(4).unwrap());
        let adopt = Some(VolumeId::from_random(7));
        let retention = RunningTime(9);
        let change = VolumeChange {
            allowed_hosts: Some(AllowedHosts::default()),
            reclaim: Some(ReclaimPolicy::Delete),
            size: Some(Bytes(2 << 30)),
            read_only: Some(false),
            ..VolumeChange::default()
        };
        let volume = || "v".parse().unwrap();
        let node = || "n".parse().unwrap();
        let snapshot = || "s".parse().unwrap();
        vec![
            Mutation::PutNode { name: node(), uid: uid(), spec: node_spec() },
            Mutation::DeleteNode { name: node(), uid: uid() },
            Mutation::UnbindNode { name: node() },
            Mutation::AbandonNode { name: node() },
            Mutation::AbandonPool { node: node(), pool: "fast".parse().unwrap() },
            Mutation::CreateVolume { name: volume(), uid: uid(), adopt, spec: volume_spec() },
            Mutation::UpdateVolume { name: volume(), uid: uid(), change },
            Mutation::DeleteVolume { name: volume(), uid: uid(), retention: None },
            Mutation::DeleteVolume { name: volume(), uid: uid(), retention: Some(retention) },
            Mutation::ReleaseVolume { name: volume(), uid: uid() },
            Mutation::CreateSnapshot { name: snapshot(), uid: uid(), volume: volume(), adopt },
            Mutation::DeleteSnapshot { name: snapshot(), uid: uid() },
            Mutation::ReleaseSnapshot { name: snapshot(), uid: uid() },
            Mutation::PurgeTrash { id: adopt },
            Mutation::SetRetention { retention },
            Mutation::AddMember { id, peer_address: peer_address.clone(), api_address: api_address.clone() },
            Mutation::RemoveMember { id },
            Mutation::ReplaceMember { old: id, new: other, peer_address, api_address },
            Mutation::SetFeatureLevel { level: FeatureLevel(5) },
        ]
    }

    /// Digests are part of the replicated state: a request of this release that the next one repeats must
    /// have the same digest.
    #[test]
    fn digests_stay_what_they_are() {
        let digests: Vec<u64> = mutations().iter().map(digest_of).collect();
        assert_eq!(
            digests,
            [
                0x00b695806c592a5b,
                0xf22b682e1645d68f,
                0x1f7d7e84d9e2aa15,
                0x70cd52fc7e40416c,
                0x8d3f3574a76a7f35,
                0x240352be0e37c43e,
                0xc4ac005a38f54f69,
                0x3ae140919a827d45,
                0x94194ccf598809c6,
                0xe62686242f2f6dc7,
                0xdb94fb7aec7b1b48,
                0xc6f36de3501dd6fe,
                0x0b34b1bf049cfd08,
                0xd99c0d639b8ec633,
                0xab12886c303ee493,
                0x5d59e3c53a4a1d7e,
                0xc1691a13a2e7f9a6,
                0xac172f852bb98e77,
                0xb30903b0f05c481a,
            ]
        );
    }
}
