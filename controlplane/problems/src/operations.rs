//! Members, cordons, the rebalance and keys: state of the control plane that its watch does not carry.

use std::time::Duration;

use basalt_client::{Client, ClientError, MemberInfo};
use basalt_model::{Cordon, KeyStage, KeyUser, KeyView, NodeName, ProblemReason, RebalanceView};

use crate::finding::id;
use crate::{Finding, Subject};

/// Lists the members. Each quorum check of the leader marks all others as inactive until their next heartbeat
/// (raft, `ProgressTracker::quorum_recently_active`), so a member counts as silent only in several samples.
pub async fn read_members(client: &Client) -> Result<Vec<MemberInfo>, ClientError> {
    let mut members = client.list_members().await?.members;
    for _ in 0..3 {
        if members.iter().all(|member| member.active != Some(false)) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
        for again in client.list_members().await?.members.iter().filter(|again| again.active == Some(true)) {
            members.iter_mut().filter(|it| it.id == again.id).for_each(|member| member.active = Some(true));
        }
    }
    Ok(members)
}

/// Returns the findings of cordons, the rebalance and keys. `progress` is as for [`of_rebalance`].
pub async fn read_operations(
    client: &Client,
    progress: fn(&RebalanceView) -> String,
) -> Result<Vec<Finding>, ClientError> {
    let mut all = Vec::from_iter(client.cordons().await?.iter().map(of_cordon));
    all.extend(client.balance().await?.rebalance.and_then(|it| of_rebalance(&it, &progress(&it))));
    all.extend(client.keys().all().await?.items.iter().flat_map(of_key));
    Ok(all)
}

/// Returns the finding of a node that is cordoned, or has not caught up since.
pub fn of_cordon((node, cordon): (&NodeName, &Cordon)) -> Finding {
    let summary = cordon.summary();
    let finding = Finding::reported(&Subject::Drain(node.to_string()), &summary);
    let is_awaited = summary.reason == ProblemReason::NodeReturning;
    finding.because(is_awaited.then(|| id(&Subject::new("node", node), "NodeNotConnected")))
}

/// Returns the finding of a rebalance that runs. `progress` is its line, which a metric does not need.
pub fn of_rebalance(rebalance: &RebalanceView, progress: &str) -> Option<Finding> {
    let is_held = rebalance.moves.iter().any(|view| view.obstacle.is_some());
    let finding = Finding::worded(
        &Subject::Singleton("rebalance"),
        "Rebalancing",
        progress.trim_start_matches("rebalance: "),
    );
    (!rebalance.has_ended()).then(|| finding.stuck_if(is_held))
}

/// Returns a finding for each volume and snapshot whose key is at risk, and one for work on it that fails.
/// The first stands for the others.
pub fn of_key(view: &KeyView) -> Vec<Finding> {
    const REMEDY: &str = "if the key is lost, copy the data out now, before a restart locks it";
    let (Some(problem), stage) = (&view.problem, view.key.stage) else { return Vec::new() };
    let at_risk = view.family.iter().filter(|_| !matches!(stage, KeyStage::Creating | KeyStage::Destroying));
    let mut all: Vec<Finding> = Vec::new();
    for user in at_risk {
        let finding = Finding::new(&subject_of(user), "KeyUnavailable", &format!("{problem}; {REMEDY}"));
        all.push(finding.because(all.first().map(Finding::id)));
    }
    if stage != KeyStage::Ready {
        let finding =
            Finding::new(&Subject::new("key", view.id), "KeyStuck", &format!("it stays {stage} ({problem})"));
        all.push(finding.because(all.first().map(Finding::id)));
    }
    all
}

/// Returns a user of a key. One in the trash is not the volume or snapshot that may have its name now.
fn subject_of(user: &KeyUser) -> Subject {
    let noun = if user.is_snapshot { "snapshot" } else { "volume" };
    let deleted = if user.is_deleted { "deleted " } else { "" };
    Subject::new(&format!("{deleted}{noun}"), &user.name)
}
