//! One attempt to take a group: hold the writes, take the snapshots, end the holds, and confirm.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::pin::pin;
use std::time::Duration;

use basalt_calls::{HoldCall, HoldState};
use basalt_crds::group_snapshot::{GroupMember, GroupPhase, VOLUMES_MAX};
use basalt_crds::{Conditions, GroupSnapshot, GroupSnapshotStatus};
use basalt_model::{Epoch, Mutation, NodeName, Snapshot, Volume, VolumeId};
use futures::future::{Either, join_all, select};
use k8s_openapi::jiff::Timestamp;

use super::{member_name, status};
use crate::quiesce::Outcome;

/// Number of attempts after which a group has failed. Each of them stalls the hosts.
const ATTEMPTS_MAX: u32 = 5;
/// Time after which the holds have expired on their nodes. Safety does not depend on it.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// Reason why an attempt cannot begin, or is not confirmed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum AttemptError {
    #[error("spec.selector matches {0} volumes, and a group has 1 to {max}: correct the labels", max = VOLUMES_MAX)]
    Count(usize),
    #[error("volume {0} does not exist or is not served: see `kubectl describe bv {0}`")]
    NotServed(String),
    #[error("node {0} did not hold the writes throughout")]
    NotHeld(NodeName),
    #[error("a volume has failed over meanwhile")]
    Moved,
    #[error("the snapshots were not taken before the write hold expired")]
    Slow,
    #[error("it was interrupted")]
    Interrupted,
}

/// Place at which a volume takes writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    id: VolumeId,
    epoch: Epoch,
    node: NodeName,
}

impl Target {
    /// Returns the target of the volume that was found under `name`.
    ///
    /// # Errors
    /// There is no such volume, or it is not served.
    pub fn of(name: &str, volume: Option<&Volume>) -> Result<Self, AttemptError> {
        let volume = volume.filter(|volume| volume.state.is_served());
        let volume = volume.ok_or_else(|| AttemptError::NotServed(name.to_owned()))?;
        Ok(Self { id: volume.id, epoch: volume.epoch, node: volume.placement.node.clone() })
    }
}

/// Effects of an attempt. A call that fails may still take effect.
#[expect(async_fn_in_trait, reason = "the simulator's futures are not Send")]
pub trait Ports {
    /// Failure of a call or of the attempt.
    type Error: Display + From<AttemptError>;

    /// Returns true if a pool had no room for a snapshot.
    fn lacks_room(_: &Self::Error) -> bool {
        false
    }
    /// Awaits `capture` while the mounted volumes are quiesced. By default no volume is mounted.
    async fn quiesced<T>(
        &self,
        _group: &GroupSnapshot,
        _volumes: &BTreeSet<String>,
        capture: impl Future<Output = Result<T, Self::Error>>,
    ) -> Result<(T, Option<Outcome>), Self::Error> {
        Ok((capture.await?, None))
    }
    /// Reads the wall clock.
    fn now(&self) -> Timestamp;
    /// Waits for a time.
    async fn sleep(&self, time: Duration);
    /// Stores a status on condition that the object is unchanged, and updates `group`.
    async fn save(&self, group: &mut GroupSnapshot, status: GroupSnapshotStatus) -> Result<(), Self::Error>;
    /// Returns the target of a served volume, by a linearizable read.
    async fn target(&self, volume: &str) -> Result<Target, Self::Error>;
    /// Begins or ends the write hold of a node.
    async fn hold(&self, node: &NodeName, call: HoldCall) -> Result<HoldState, Self::Error>;
    /// Creates a snapshot, and returns its id once it is committed as taken.
    async fn snapshot(&self, name: &str, token: &str, volume: &str) -> Result<VolumeId, Self::Error>;
    /// Deletes the snapshots of the attempts up to `last`.
    async fn discard(&self, group: &GroupSnapshot, last: u32) -> Result<(), Self::Error>;
}

/// Makes the next attempt for a group without members, and records the outcome.
///
/// # Errors
/// A status cannot be stored, or earlier snapshots cannot be deleted.
pub async fn take<P: Ports>(
    ports: &P,
    group: &mut GroupSnapshot,
    volumes: &BTreeSet<String>,
) -> Result<(), P::Error> {
    let earlier = group.status.as_ref().map_or(0, |status| status.attempts);
    if earlier >= ATTEMPTS_MAX {
        return fail(ports, group, earlier, &AttemptError::Interrupted.into()).await;
    }
    let before = match targets(ports, volumes).await {
        Ok(before) => before,
        Err(error) => return wait(ports, group, &error).await,
    };
    // After this write no earlier attempt can be confirmed, so their snapshots may go.
    let attempts = earlier + 1;
    let begun = status(group, GroupPhase::Pending, "Creating", "an attempt has begun", ports.now());
    ports.save(group, GroupSnapshotStatus { attempts, ..begun }).await?;
    ports.discard(group, earlier).await?;
    let captured = Box::pin(async {
        let taken_at = Some(ports.now().strftime("%FT%TZ").to_string());
        Ok((taken_at, capture(ports, group, attempts, volumes, &before).await?))
    });
    let captured = ports.quiesced(group, volumes, captured).await;
    match captured {
        Ok(((taken_at, members), outcome)) => {
            let mut taken = status(
                group,
                GroupPhase::Creating,
                "Creating",
                "its Snapshots are being created",
                ports.now(),
            );
            if let Some(outcome) = outcome {
                let mut added =
                    Conditions::new(&[], group.metadata.generation.unwrap_or_default(), ports.now());
                outcome.show(&mut added);
                taken.conditions.extend(added.finish());
            }
            ports.save(group, GroupSnapshotStatus { taken_at, members, ..taken }).await
        }
        Err(error) => fail(ports, group, attempts, &error).await,
    }
}

/// Records why no attempt can begin.
///
/// # Errors
/// The status cannot be stored.
pub async fn wait<P: Ports>(ports: &P, group: &mut GroupSnapshot, why: &P::Error) -> Result<(), P::Error> {
    let waiting = status(group, GroupPhase::Pending, "GroupBlocked", &why.to_string(), ports.now());
    if group.status.as_ref() == Some(&waiting) { Ok(()) } else { ports.save(group, waiting).await }
}

/// Returns the names of all snapshots that the attempts up to `last` may have made. Returns `None` for a
/// group with a selector, because nothing records the volumes of its unconfirmed attempts.
#[must_use]
pub fn snapshot_names(group: &GroupSnapshot, last: u32) -> Option<Vec<String>> {
    let names = |attempt| group.spec.volumes.iter().map(move |volume| member_name(group, attempt, volume));
    group.spec.selector.is_none().then(|| (1..=last).flat_map(names).collect())
}

/// Returns the deletions of those `snapshots` that the attempts up to `last` have made.
pub fn deletions<'a>(
    group: &GroupSnapshot,
    last: u32,
    snapshots: impl Iterator<Item = &'a Snapshot>,
) -> Vec<Mutation> {
    let tokens: BTreeSet<_> = (1..=last).map(|attempt| group.token(attempt)).collect();
    snapshots
        .filter(|it| !it.is_going() && it.uid.as_ref().is_some_and(|uid| tokens.contains(uid.as_str())))
        .map(|it| Mutation::DeleteSnapshot { name: it.name.clone(), uid: it.uid.clone() })
        .collect()
}

async fn fail<P: Ports>(
    ports: &P,
    group: &mut GroupSnapshot,
    attempt: u32,
    error: &P::Error,
) -> Result<(), P::Error> {
    let phase = if attempt < ATTEMPTS_MAX { GroupPhase::Pending } else { GroupPhase::Failed };
    let reason = if P::lacks_room(error) { "NoRoom" } else { "AttemptFailed" };
    let message = format!("attempt {attempt} of {ATTEMPTS_MAX} has failed: {error}");
    let failed = status(group, phase, reason, &message, ports.now());
    ports.save(group, failed).await?;
    ports.discard(group, attempt).await
}

async fn targets<P: Ports>(ports: &P, volumes: &BTreeSet<String>) -> Result<Vec<Target>, P::Error> {
    if !(1..=VOLUMES_MAX).contains(&volumes.len()) {
        return Err(AttemptError::Count(volumes.len()).into());
    }
    join_all(volumes.iter().map(|volume| ports.target(volume))).await.into_iter().collect()
}

/// Returns snapshots that show one moment.
async fn capture<P: Ports>(
    ports: &P,
    group: &GroupSnapshot,
    attempt: u32,
    volumes: &BTreeSet<String>,
    before: &[Target],
) -> Result<Vec<GroupMember>, P::Error> {
    let token = &group.token(attempt);
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for target in before {
        nodes.entry(target.node.clone()).or_default().push((target.id, target.epoch));
    }
    let held = async {
        let begun = join_all(nodes.iter().map(|(node, volumes)| {
            nonce(ports, node, HoldCall::Begin { token: token.clone(), volumes: volumes.clone() })
        }));
        let nonces = begun.await.into_iter().collect::<Result<Vec<_>, _>>()?;
        // All requests run to their end, so that none creates a snapshot after the others were discarded.
        let members = join_all(volumes.iter().map(|volume| member(ports, group, attempt, volume))).await;
        Ok::<_, P::Error>((nonces, members.into_iter().collect::<Result<Vec<_>, _>>()?))
    };
    let outcome = match select(pin!(held), pin!(ports.sleep(HOLD_TIMEOUT))).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(_) => Err(AttemptError::Slow.into()),
    };
    let ended =
        join_all(nodes.keys().map(|node| nonce(ports, node, HoldCall::End { token: token.clone() }))).await;
    let (nonces, members) = outcome?;
    for ((node, begun), ended) in nodes.into_keys().zip(nonces).zip(ended) {
        if ended? != begun {
            return Err(AttemptError::NotHeld(node).into());
        }
    }
    if targets(ports, volumes).await? == before { Ok(members) } else { Err(AttemptError::Moved.into()) }
}

async fn nonce<P: Ports>(ports: &P, node: &NodeName, call: HoldCall) -> Result<u64, P::Error> {
    match ports.hold(node, call).await? {
        HoldState::Intact(nonce) => Ok(nonce),
        HoldState::Broken => Err(AttemptError::NotHeld(node.clone()).into()),
    }
}

async fn member<P: Ports>(
    ports: &P,
    group: &GroupSnapshot,
    attempt: u32,
    volume: &str,
) -> Result<GroupMember, P::Error> {
    let snapshot = member_name(group, attempt, volume);
    let id = ports.snapshot(&snapshot, &group.token(attempt), volume).await?;
    Ok(GroupMember { volume: volume.to_owned(), snapshot, snapshot_id: id.to_string() })
}

#[cfg(test)]
mod tests;
