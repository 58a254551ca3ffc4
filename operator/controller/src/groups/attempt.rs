//! One attempt to take a group: hold the writes, take the snapshots, end the holds, and confirm.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use basalt_calls::{HoldCall, HoldState};
use basalt_client::Reason;
use basalt_crds::group_snapshot::{GroupMember, GroupPhase, VOLUMES_MAX};
use basalt_crds::{GroupSnapshot, GroupSnapshotStatus};
use basalt_model::{Epoch, NodeName, VolumeId};
use basalt_plan::group::{member_name, status};
use futures::future::join_all;
use k8s_openapi::jiff::Timestamp;

use super::GroupError;

/// Number of attempts after which a group has failed. Each of them stalls the hosts.
const ATTEMPTS_MAX: u32 = 5;
/// Time after which the holds have expired on their nodes. Safety does not depend on it.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// Place at which a volume takes writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) id: VolumeId,
    pub(super) epoch: Epoch,
    pub(super) node: NodeName,
}

/// Effects of an attempt. A call that fails may still take effect.
pub(super) trait Ports {
    /// Stores a status on condition that the object is unchanged, and updates `group`.
    async fn save(&self, group: &mut GroupSnapshot, status: GroupSnapshotStatus) -> Result<(), GroupError>;
    /// Returns the target of a served volume, by a linearizable read.
    async fn target(&self, volume: &str) -> Result<Target, GroupError>;
    async fn hold(&self, node: &NodeName, call: HoldCall) -> Result<HoldState, GroupError>;
    /// Creates a snapshot, and returns its id once it is committed as taken.
    async fn snapshot(&self, name: &str, token: &str, volume: &str) -> Result<VolumeId, GroupError>;
    /// Deletes the snapshots of the attempts up to `last`.
    async fn discard(&self, group: &GroupSnapshot, last: u32) -> Result<(), GroupError>;
}

/// Makes the next attempt for a group without members, and records the outcome.
pub(super) async fn take(
    ports: &impl Ports,
    group: &mut GroupSnapshot,
    volumes: &BTreeSet<String>,
) -> Result<(), GroupError> {
    let earlier = group.status.as_ref().map_or(0, |status| status.attempts);
    if earlier >= ATTEMPTS_MAX {
        return fail(ports, group, earlier, &GroupError::Interrupted).await;
    }
    let before = match targets(ports, volumes).await {
        Ok(before) => before,
        Err(error) => return wait(ports, group, &error).await,
    };
    // After this write no earlier attempt can be confirmed, so their snapshots may go.
    let attempts = earlier + 1;
    let begun = status(group, GroupPhase::Pending, "Creating", "an attempt has begun", Timestamp::now());
    ports.save(group, GroupSnapshotStatus { attempts, ..begun }).await?;
    ports.discard(group, earlier).await?;
    let taken_at = Some(Timestamp::now().strftime("%FT%TZ").to_string());
    match capture(ports, group, attempts, volumes, &before).await {
        Ok(members) => {
            let taken = status(
                group,
                GroupPhase::Creating,
                "Creating",
                "its Snapshots are being created",
                Timestamp::now(),
            );
            ports.save(group, GroupSnapshotStatus { taken_at, members, ..taken }).await
        }
        Err(error) => fail(ports, group, attempts, &error).await,
    }
}

/// Records why no attempt can begin.
pub(super) async fn wait(
    ports: &impl Ports,
    group: &mut GroupSnapshot,
    why: &GroupError,
) -> Result<(), GroupError> {
    let waiting = status(group, GroupPhase::Pending, "GroupBlocked", &why.to_string(), Timestamp::now());
    if group.status.as_ref() == Some(&waiting) { Ok(()) } else { ports.save(group, waiting).await }
}

async fn fail(
    ports: &impl Ports,
    group: &mut GroupSnapshot,
    attempt: u32,
    error: &GroupError,
) -> Result<(), GroupError> {
    let phase = if attempt < ATTEMPTS_MAX { GroupPhase::Pending } else { GroupPhase::Failed };
    let reason = match error {
        GroupError::Control(error) if error.reason() == Some(Reason::Exhausted) => "NoRoom",
        _ => "AttemptFailed",
    };
    let message = format!("attempt {attempt} of {ATTEMPTS_MAX} has failed: {error}");
    let failed = status(group, phase, reason, &message, Timestamp::now());
    ports.save(group, failed).await?;
    ports.discard(group, attempt).await
}

async fn targets(ports: &impl Ports, volumes: &BTreeSet<String>) -> Result<Vec<Target>, GroupError> {
    if !(1..=VOLUMES_MAX).contains(&volumes.len()) {
        return Err(GroupError::Count(volumes.len()));
    }
    join_all(volumes.iter().map(|volume| ports.target(volume))).await.into_iter().collect()
}

/// Returns snapshots that show one moment.
async fn capture(
    ports: &impl Ports,
    group: &GroupSnapshot,
    attempt: u32,
    volumes: &BTreeSet<String>,
    before: &[Target],
) -> Result<Vec<GroupMember>, GroupError> {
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
        Ok::<_, GroupError>((nonces, members.into_iter().collect::<Result<Vec<_>, _>>()?))
    };
    let outcome = tokio::time::timeout(HOLD_TIMEOUT, held).await;
    let ended =
        join_all(nodes.keys().map(|node| nonce(ports, node, HoldCall::End { token: token.clone() }))).await;
    let (nonces, members) = outcome.map_err(|_| GroupError::Slow)??;
    for ((node, begun), ended) in nodes.into_keys().zip(nonces).zip(ended) {
        if ended? != begun {
            return Err(GroupError::NotHeld(node));
        }
    }
    if targets(ports, volumes).await? == before { Ok(members) } else { Err(GroupError::Moved) }
}

async fn nonce(ports: &impl Ports, node: &NodeName, call: HoldCall) -> Result<u64, GroupError> {
    match ports.hold(node, call).await? {
        HoldState::Intact(nonce) => Ok(nonce),
        HoldState::Broken => Err(GroupError::NotHeld(node.clone())),
    }
}

async fn member(
    ports: &impl Ports,
    group: &GroupSnapshot,
    attempt: u32,
    volume: &str,
) -> Result<GroupMember, GroupError> {
    let snapshot = member_name(group, attempt, volume);
    let id = ports.snapshot(&snapshot, &group.token(attempt), volume).await?;
    Ok(GroupMember { volume: volume.to_owned(), snapshot, snapshot_id: id.to_string() })
}
