//! Bootstrap: a member creates the cluster only after every peer has confirmed that its disk is empty too.
//!
//! An empty disk under `--bootstrap` belongs either to a new cluster or to a member that has lost its data.
//! Only the peers can tell which. The member therefore sets the flag `founds` in its regular announcements. A
//! peer with an empty disk answers with an announcement that names the asker's disk. Any message from a peer
//! that belongs to a cluster carries that cluster's id, and cancels the bootstrap. Silence is not an answer.
//!
//! Two members that are both told to bootstrap never both do. Each waits for the other's answer, which also
//! shows the other's flag, and the one with the higher id yields.

use crate::api::{Config, Fatal, Founding, Start};
use crate::member::Member;
use basalt_clock::mark;
use basalt_model::{Body, ClusterId, Command, FeatureLevel, MemberId, Revision, State, Timestamp};
use basalt_raft::{Disk, PeerBody, PeerMessage};
use std::collections::{BTreeMap, BTreeSet};

/// Ticks for which an answer stays valid: a few rounds of announcements.
const ANSWER_TICKS: u64 = 60;

/// State of a member that has an empty disk and is told to bootstrap.
#[derive(Debug)]
pub(crate) struct Founder {
    /// The identity of the cluster that it would create.
    cluster: ClusterId,
    /// Members that must answer.
    peers: BTreeSet<MemberId>,
    /// Peers that would create the cluster too.
    founders: BTreeSet<MemberId>,
    /// Peers that have answered, with the ticks until each answer expires.
    answers: BTreeMap<MemberId, u64>,
    /// Peer that belongs to a cluster already, and that cluster.
    exists: Option<(MemberId, ClusterId)>,
}

impl Founder {
    /// Returns the initial state if the member is told to bootstrap. `bound` is the cluster id that its empty
    /// disk may already carry.
    pub(crate) fn new(config: &Config, bound: Option<ClusterId>) -> Option<Self> {
        let Start::Bootstrap { cluster, others } = &config.start else { return None };
        let mut peers: BTreeSet<MemberId> = config.peers.iter().copied().collect();
        peers.extend(others.iter().map(|other| other.id));
        peers.remove(&config.member.id);
        Some(Self {
            cluster: bound.unwrap_or(*cluster),
            peers,
            founders: BTreeSet::new(),
            answers: BTreeMap::new(),
            exists: None,
        })
    }

    /// Returns the cluster to create at once if there are no peers to ask.
    pub(crate) fn cluster_to_create_alone(&self) -> Option<ClusterId> {
        self.peers.is_empty().then_some(self.cluster)
    }

    /// Returns true when a cluster was found to exist.
    pub(crate) fn knows_cluster(&self) -> bool {
        self.exists.is_some()
    }

    /// Returns what the bootstrap waits for; `None` if it can proceed.
    fn progress(&self, me: MemberId) -> Option<Founding> {
        if let Some((by, cluster)) = self.exists {
            return Some(Founding::Exists { by, cluster });
        }
        let silent: BTreeSet<MemberId> =
            self.peers.iter().copied().filter(|peer| !self.answers.contains_key(peer)).collect();
        if !silent.is_empty() {
            return Some(Founding::Asking { silent });
        }
        let first = self.founders.first().copied().filter(|founder| *founder < me)?;
        Some(Founding::Yielding { to: first })
    }
}

/// Returns the initial state of a new cluster.
pub(crate) fn first_state(cluster: ClusterId, level: FeatureLevel) -> State {
    // A member that joins supports this level, or is refused.
    let mut state = State::at_level(level);
    let command = Command::new(Timestamp(0), None, Body::Bootstrap { cluster });
    let outcome = state.apply(Revision(1), &command);
    assert!(outcome.result.is_ok(), "the first command of a cluster is not refused");
    state
}

impl<D: Disk> Member<D> {
    /// Progress of the cluster's creation, if this member is about to create it.
    pub(crate) fn founding(&self) -> Option<Founding> {
        self.founder.as_ref()?.progress(self.config.member.id)
    }

    /// Updates the bootstrap state from a peer's message.
    pub(crate) fn note_for_founding(&mut self, message: &PeerMessage) {
        let own_disk = self.group.log().identity().disk;
        let Some(founder) = &mut self.founder else { return };
        if let Some(cluster) = message.cluster {
            if founder.exists.replace((message.from, cluster)).is_none() {
                mark!("founding-given-up");
                tracing::warn!(
                    peer = %message.from, %cluster,
                    "bootstrap skipped: a peer already belongs to a cluster",
                );
            }
            return;
        }
        if let PeerBody::Announce { founds, .. } = message.body {
            match founds {
                true => founder.founders.insert(message.from),
                false => founder.founders.remove(&message.from),
            };
            if message.to_disk == Some(own_disk) {
                founder.answers.insert(message.from, ANSWER_TICKS);
            }
        }
    }

    /// Answers a member that would create the cluster, if this one has an empty disk too.
    pub(crate) fn answer_founder(&mut self, message: &PeerMessage) {
        let is_question = message.to_disk.is_none() && message.cluster.is_none();
        let blank = self.group.log().is_blank() && self.group.log().identity().cluster.is_none();
        if is_question && blank && matches!(message.body, PeerBody::Announce { founds: true, .. }) {
            let answer = self.announcement();
            self.send_to(message.from, Some(message.from_disk), answer);
        }
    }

    /// Announcement of this member to its peers.
    pub(crate) fn announcement(&self) -> PeerBody {
        let founds = self.founder.as_ref().is_some_and(|founder| !founder.knows_cluster());
        PeerBody::Announce { member: self.config.member.clone(), founds }
    }

    /// Creates the cluster once all peers have answered.
    pub(crate) fn tick_founding(&mut self) {
        let Some(founder) = &mut self.founder else { return };
        if !self.group.log().is_blank() {
            // This member has joined a cluster.
            self.founder = None;
            return;
        }
        founder.answers.retain(|_, ticks| {
            *ticks = ticks.saturating_sub(1);
            *ticks > 0
        });
        if founder.progress(self.config.member.id).is_some() || self.failed.is_some() {
            return;
        }
        let cluster = founder.cluster;
        self.founder = None;
        match self.found(cluster) {
            Ok(()) => mark!("bootstrapped"),
            Err(fatal) => self.failed = Some(fatal),
        }
    }

    fn found(&mut self, cluster: ClusterId) -> Result<(), Fatal> {
        self.group.log_mut().bind_cluster(cluster)?;
        let state = first_state(cluster, self.config.initial_level);
        self.group.found(state.encode()?);
        self.offered = Some(state);
        Ok(())
    }
}
