//! Pending work: proposals until they are committed, reads until their index is known and applied.

use crate::api::{Read, ReplyTo};
use basalt_clock::Instant;
use basalt_model::{
    CommittedSpace, GroupName, GroupPlan, MemberId, NodeName, Placement, RequestId, Revision, VolumeId,
};
use std::collections::BTreeMap;

/// Reason why a command was proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A client's request.
    Client {
        /// The request.
        id: RequestId,
        /// Checksum of the request.
        digest: u64,
        /// Callers that wait for the answer.
        reply_to: Vec<ReplyTo>,
    },
    /// The leader's own command; not proposed again while it is in flight.
    Own(Topic),
}

/// Subject of one of the leader's own commands.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// A node's binding.
    Bind(NodeName),
    /// A node's report.
    Report(NodeName),
    /// A node's liveness.
    Liveness(NodeName),
    /// A volume's deletion on a node.
    Confirm(VolumeId, NodeName),
    /// A batch of the scheduler's decisions.
    Schedule,
    /// The verdicts on cordons.
    Cordons,
    /// A step in the rotation of the keys of sockets.
    SocketKeys,
    /// Reservation of a volume by hosts.
    Reservation(VolumeId),
    /// Elapsed running time, which ages the trash.
    RunningTime,
    /// A member's entry.
    Member(MemberId),
    /// The raise of an older state to the floor.
    Floor,
}

/// Proposal in flight.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Proposal {
    pub(crate) term: u64,
    pub(crate) deadline: Instant,
    pub(crate) purpose: Purpose,
    /// Space of pools that the command will take.
    pub(crate) reserved: Vec<(Placement, CommittedSpace)>,
    /// Spread group to which the command adds a member, and that member's node.
    pub(crate) joins: Option<(GroupName, NodeName)>,
}

/// Proposals in flight, by log index.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    by_index: BTreeMap<u64, Proposal>,
    /// Index of the newest proposal of each topic.
    by_topic: BTreeMap<Topic, u64>,
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.by_index.len()
    }

    pub(crate) fn insert(&mut self, index: u64, proposal: Proposal) -> Option<Proposal> {
        let replaced = self.take(index);
        if let Purpose::Own(topic) = &proposal.purpose {
            self.by_topic.insert(topic.clone(), index);
        }
        self.by_index.insert(index, proposal);
        replaced
    }

    pub(crate) fn take(&mut self, index: u64) -> Option<Proposal> {
        let proposal = self.by_index.remove(&index)?;
        if let Purpose::Own(topic) = &proposal.purpose
            && self.by_topic.get(topic) == Some(&index)
        {
            self.by_topic.remove(topic);
        }
        Some(proposal)
    }

    /// Takes all, in the order of the log.
    pub(crate) fn take_all(&mut self) -> Vec<Proposal> {
        std::mem::take(self).by_index.into_values().collect()
    }

    /// Takes those whose deadline has passed.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<Proposal> {
        let expired: Vec<u64> = self
            .by_index
            .iter()
            .filter(|(_, proposal)| proposal.deadline <= now)
            .map(|(index, _)| *index)
            .collect();
        expired.into_iter().filter_map(|index| self.take(index)).collect()
    }

    /// Attaches a retry to the same request in flight. Returns false if there is none.
    pub(crate) fn join(&mut self, request: &RequestId, asked: u64, reply: ReplyTo) -> bool {
        for proposal in self.by_index.values_mut() {
            if let Purpose::Client { id, digest, reply_to } = &mut proposal.purpose
                && id == request
                && *digest == asked
            {
                reply_to.push(reply);
                return true;
            }
        }
        false
    }

    pub(crate) fn has(&self, topic: &Topic) -> bool {
        self.by_topic.contains_key(topic)
    }

    /// Returns the members that the proposals in flight add to spread groups.
    pub(crate) fn groups(&self) -> GroupPlan {
        let mut plan = GroupPlan::default();
        for (group, node) in self.by_index.values().filter_map(|proposal| proposal.joins.as_ref()) {
            plan.add(group, node);
        }
        plan
    }

    /// Returns the pool space that the proposals in flight will claim.
    pub(crate) fn reserved(&self) -> BTreeMap<Placement, CommittedSpace> {
        let mut reserved: BTreeMap<Placement, CommittedSpace> = BTreeMap::new();
        for (placement, claim) in self.by_index.values().flat_map(|proposal| &proposal.reserved) {
            reserved.entry(placement.clone()).or_default().add(*claim);
        }
        reserved
    }
}

/// Request that needs a read index: proof that this member's state is up to date.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PendingRead {
    /// A read.
    Read(Read, ReplyTo),
    /// A refused mutation. The refusal is final only once it is repeated on up-to-date state.
    Retry(RequestId, Box<basalt_model::Mutation>, ReplyTo),
    /// A watch from a revision that this member has not applied yet.
    Watch(Revision, ReplyTo),
}

impl PendingRead {
    pub(crate) fn reply_to(&self) -> ReplyTo {
        match self {
            PendingRead::Read(_, reply_to)
            | PendingRead::Retry(_, _, reply_to)
            | PendingRead::Watch(_, reply_to) => *reply_to,
        }
    }
}

/// Requests that share one read index.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) reads: Vec<PendingRead>,
    pub(crate) deadline: Instant,
    /// Time at which the read index was asked for.
    pub(crate) asked: Instant,
}

/// Requests that wait for a read index, in three stages.
#[derive(Debug, Default)]
pub(crate) struct PendingReads {
    /// Requests for which no read index has been requested yet.
    pub(crate) fresh: Vec<PendingRead>,
    /// Batches that wait for their read index, by the number in the raft context.
    pub(crate) asked: BTreeMap<u64, Batch>,
    /// Requests that wait until their read index is applied.
    pub(crate) known: Vec<(u64, Vec<PendingRead>)>,
    next: u64,
}

impl PendingReads {
    pub(crate) fn len(&self) -> usize {
        self.fresh.len()
            + self.asked.values().map(|batch| batch.reads.len()).sum::<usize>()
            + self.known.iter().map(|(_, reads)| reads.len()).sum::<usize>()
    }

    /// A number that was never used before.
    pub(crate) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}
