//! Disaster recovery, after the loss of a majority of the members' disks or of all of them.

use crate::api::{Config, Fatal};
use crate::member::open_log;
use crate::snapshots::stored_state;
use basalt_clock::SeededRandom;
use basalt_model::{Body, Command, FeatureLevel, Incarnation, Member, Refusal, Revision, State, Timestamp};
use basalt_raft::{Disk, EntryKind, Log, LogError, Membership};

/// Result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The new incarnation.
    pub incarnation: Incarnation,
    /// First revision of the new incarnation: higher than any that the lost members can have issued.
    pub revision: Revision,
    /// Members that were removed. Their disks must never be used again.
    pub retired: Vec<Member>,
}

/// Makes this stopped member's disk the only voter of a new incarnation of the cluster, after a majority of
/// the members' disks was lost. The other old members must never run again.
///
/// Every entry in this member's log is treated as committed: it may have been, and the members that could
/// tell are gone.
pub fn recover<D: Disk>(config: &Config, disk: D, now: Timestamp, seed: u64) -> Result<Recovered, Fatal> {
    let mut log = open_log(config, disk, &mut SeededRandom::new(seed))?;
    let state = replay(&mut log)?;
    begin_incarnation(config, log, state, now)
}

/// End of a member's log, and the state from which [`recover`] would begin.
#[derive(Debug)]
pub struct Inspected {
    /// Term of the last entry. The log with the highest term, and then the highest index, is the most
    /// advanced (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", 5.4.1).
    pub term: u64,
    /// Index of the last entry.
    pub index: u64,
    /// State after that entry.
    pub state: State,
}

/// Reads a member's disk; `None` if it has no log. Opening a log repairs it, so pass a copy of a disk that
/// must not change.
pub fn inspect<D: Disk>(config: &Config, disk: D, seed: u64) -> Result<Option<Inspected>, Fatal> {
    let mut log = open_log(config, disk, &mut SeededRandom::new(seed))?;
    let (index, term) = log.last();
    (!log.is_blank()).then(|| Ok(Inspected { term, index, state: replay(&mut log)? })).transpose()
}

/// Returns the state after all entries of the log, committed or not.
fn replay<D: Disk>(log: &mut Log<D>) -> Result<State, Fatal> {
    let (index, mut state) = stored_state(log)?.ok_or(Fatal::Log(LogError::Empty))?;
    for entry in log.entries_after(index) {
        let revision = Revision(entry.index);
        if entry.kind == EntryKind::Membership || entry.data.is_empty() {
            state.advance(revision);
            continue;
        }
        let command =
            Command::decode(&entry.data).map_err(|source| Fatal::Decode { index: entry.index, source })?;
        state.apply(revision, &command);
    }
    Ok(state)
}

/// Stopped member with an empty disk, whose first state is to be rebuilt from the nodes' disks.
pub struct EmptyMember<D: Disk> {
    config: Config,
    log: Log<D>,
}

impl<D: Disk> EmptyMember<D> {
    /// Opens the disk. `None`: it is not empty.
    pub fn open(config: Config, disk: D, seed: u64) -> Result<Option<Self>, Fatal> {
        let log = open_log(&config, disk, &mut SeededRandom::new(seed))?;
        Ok(log.is_blank().then_some(Self { config, log }))
    }

    /// Makes this member the only voter of a new incarnation, with a state from
    /// [`basalt_model::recovery::plan`].
    pub fn recover(mut self, state: State, now: Timestamp) -> Result<Recovered, Fatal> {
        self.log.bind_cluster(state.cluster().ok_or(Fatal::Recovery(Refusal::NotBootstrapped))?)?;
        begin_incarnation(&self.config, self.log, state, now)
    }
}

fn begin_incarnation<D: Disk>(
    config: &Config,
    mut log: Log<D>,
    mut state: State,
    now: Timestamp,
) -> Result<Recovered, Fatal> {
    let mut revision = Revision(state.revision().0 + State::RECOVERY_JUMP);
    let mut apply = |state: &mut State, body: Body| {
        let outcome = state.apply(revision, &Command::new(now, None, body));
        revision = Revision(revision.0 + 1);
        outcome.result.map(|_| ()).map_err(Fatal::Recovery)
    };
    let me = Member { disk: Some(log.identity().disk), replaces: None, ..config.member.clone() };
    let retired: Vec<Member> =
        state.members().values().filter(|member| member.id != me.id).cloned().collect();
    apply(&mut state, Body::PutMember(me))?;
    for member in &retired {
        apply(&mut state, Body::RemoveMember { id: member.id })?;
    }
    // The new incarnation begins by the present rules, which allow for disks that are newer than the state.
    if state.level() < FeatureLevel::FLOOR {
        apply(&mut state, Body::SetFeatureLevel { level: FeatureLevel::FLOOR })?;
    }
    let incarnation = Incarnation(state.incarnation().0 + 1);
    apply(&mut state, Body::StartIncarnation { incarnation })?;
    let membership = Membership { voters: vec![config.member.id.get()], ..Membership::default() };
    log.restart_from(state.revision().0, membership, state.encode()?)?;
    basalt_clock::mark!("recovered-from-lost-majority");
    Ok(Recovered { incarnation, revision: state.revision(), retired })
}
