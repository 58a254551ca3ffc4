//! `rebalance`: shows a plan, starts it, and follows or cancels it. The control plane does the work, so the
//! command may end at any time.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use basalt_client::{Client, ClientError};
use basalt_model::{
    BalanceRequest, Bytes, Move, MoveKind, MoveStage, MoveView, Mutation, Placement, PlanOptions, PoolFill,
    RebalancePlan, RebalanceView, RunningTime,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::output::{Format, bytes, counted, parse_bytes, print_json, print_line, print_table, table};
use crate::wording::with_claims;

/// Interval at which `--wait` reads the progress.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes per second for the copies of a rebalance, or of the move of one replica, without `--bandwidth`.
pub(crate) const BANDWIDTH_DEFAULT: &str = "100Mi";

#[derive(Debug, clap::Args)]
pub(crate) struct RebalanceArguments {
    /// Show the plan, and start nothing
    #[arg(long, conflicts_with_all = ["wait", "status", "cancel"])]
    dry_run: bool,
    /// Show the progress until the rebalance has ended; fail if a move was not carried out
    #[arg(long)]
    wait: bool,
    /// Longest wait, for example 90s or 2h; the work goes on after it [default: none]
    #[arg(long, value_name = "TIME", requires = "wait")]
    timeout: Option<RunningTime>,
    /// Show the rebalance that runs, or the last one, and start none
    #[arg(long, conflicts_with_all = ["bandwidth", "tolerance", "only", "unreplicated"])]
    status: bool,
    /// End the rebalance that runs. Unfinished copies are deleted, and nothing moves back
    #[arg(long, conflicts_with_all = ["wait", "status", "bandwidth", "tolerance", "only", "unreplicated"])]
    cancel: bool,
    /// Limit of all copies together in bytes per second; 0: none
    #[arg(long, value_name = "SIZE", default_value = BANDWIDTH_DEFAULT, value_parser = parse_bandwidth)]
    bandwidth: u64,
    /// Difference in percentage points up to which the fills of two pools count as even; their numbers of
    /// replicas may differ by as many percent
    #[arg(long, value_name = "PERCENT", default_value_t = PlanOptions::default().tolerance_percent,
        value_parser = clap::value_parser!(u8).range(1..=100))]
    tolerance: u8,
    /// Even out only pools, or only targets
    #[arg(long, value_enum, value_name = "PART")]
    only: Option<Part>,
    /// Also move volumes with one replica. They get a mirror, and their hosts must follow them to a new path
    #[arg(long)]
    unreplicated: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Pools,
    Targets,
}

/// Parses a limit in bytes per second; 0 means none.
pub(crate) fn parse_bandwidth(text: &str) -> Result<u64, String> {
    match parse_bytes(text)? {
        1..0x10_0000 => Err("write at least 1Mi, or 0 for no limit".to_owned()),
        limit => Ok(limit),
    }
}

pub(crate) async fn run(client: &Client, asked: &RebalanceArguments, format: Format) -> anyhow::Result<()> {
    let mut rebalance = client.balance().await?.rebalance;
    let is_running = rebalance.as_ref().is_some_and(|rebalance| !rebalance.has_ended());
    let mut plan = None;
    if asked.cancel && is_running {
        client.change_once(&Mutation::Balance(BalanceRequest::Cancel)).await?;
        rebalance = client.balance().await?.rebalance;
    } else if !asked.cancel && !asked.status {
        ensure!(
            !is_running,
            "a rebalance is running: follow it with `kubectl basalt rebalance --status --wait`, or end it with --cancel"
        );
        let made = plan.insert(client.plan_rebalance(asked.options()).await?);
        if format == Format::Table {
            print_plan(made, asked);
            print_unreplicated(client, made, asked).await?;
        }
        rebalance = None;
        if !asked.dry_run && !made.moves.is_empty() {
            let start = BalanceRequest::Start { moves: made.moves.clone(), bandwidth: asked.limit() };
            client.change_once(&Mutation::Balance(start)).await?;
            rebalance = client.balance().await?.rebalance;
        }
    }
    if let Some(rebalance) = rebalance.as_mut().filter(|_| asked.wait) {
        let limit = asked.timeout.unwrap_or(RunningTime(u64::MAX));
        let followed = follow(client, rebalance, format);
        let Ok(followed) = tokio::time::timeout(Duration::from_millis(limit.0), followed).await else {
            bail!("timed out after {}; nothing was undone: {}", limit.in_words(), summary(rebalance));
        };
        followed?;
    }
    match (format, &rebalance) {
        (Format::Json, _) => print_json(&json!({
            "plan": plan.as_ref().map(plan_document),
            "rebalance": rebalance.as_ref().map(progress_document),
        }))?,
        (Format::Table, Some(rebalance)) if asked.wait => print_line(&summary(rebalance)),
        (Format::Table, Some(_)) if plan.is_some() => {
            print_line("started; to follow it: kubectl basalt rebalance --status --wait");
        }
        (Format::Table, Some(rebalance)) => print_progress(rebalance),
        (Format::Table, None) if plan.is_none() => print_line("no rebalance has been started"),
        (Format::Table, None) => {}
    }
    let moves = rebalance.iter().flat_map(|rebalance| &rebalance.moves);
    let left = moves.filter(|view| view.stage != MoveStage::Done).count();
    ensure!(!asked.wait || left == 0, "{} not carried out: plan again", counted(left, "move"));
    Ok(())
}

impl RebalanceArguments {
    fn options(&self) -> PlanOptions {
        PlanOptions {
            pools: self.only != Some(Part::Targets),
            targets: self.only != Some(Part::Pools),
            unreplicated: self.unreplicated,
            tolerance_percent: self.tolerance,
        }
    }

    fn limit(&self) -> Option<Bytes> {
        (self.bandwidth > 0).then_some(Bytes(self.bandwidth))
    }
}

/// Reads the progress until the rebalance has ended. Prints a line for each move that ends, under a progress
/// bar on a terminal.
async fn follow(client: &Client, rebalance: &mut RebalanceView, format: Format) -> anyhow::Result<()> {
    let bar = ProgressBar::new(total(rebalance.moves.iter().map(|view| &view.planned)));
    bar.set_style(ProgressStyle::with_template("{bar:20} {wide_msg}")?);
    let mut printed = BTreeSet::new();
    loop {
        bar.set_position(copied(rebalance));
        bar.set_message(with_claims(&summary(rebalance)));
        let ended = rebalance.moves.iter().enumerate().filter(|(_, view)| view.stage.is_final());
        for (_, view) in ended.filter(|(position, _)| format == Format::Table && printed.insert(*position)) {
            let [volume, part, from, to] = describe(&view.planned);
            bar.suspend(|| print_line(&format!("{part} of {volume} from {from} to {to}: {}", state(view))));
        }
        if rebalance.has_ended() {
            bar.finish_and_clear();
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let balance = match client.balance().await {
            Err(ClientError::Unavailable { .. }) => continue,
            other => other?,
        };
        match balance.rebalance {
            Some(next) if next.started == rebalance.started => *rebalance = next,
            _ => bail!(
                "another rebalance has taken the place of this one: see `kubectl basalt rebalance --status`"
            ),
        }
    }
}

fn print_plan(plan: &RebalancePlan, asked: &RebalanceArguments) {
    let mut pools = table(["pool", "capacity", "fill", "planned", "replicas"]);
    for PoolFill { pool, capacity, before, after } in &plan.pools {
        let percent =
            |taken: &Bytes| format!("{}%", u128::from(taken.0) * 100 / u128::from(capacity.0.max(1)));
        let gain = |planned: &Move| match &planned.kind {
            MoveKind::Replica { from, to, .. } => i32::from(to == pool) - i32::from(from == pool),
            MoveKind::Target { .. } => 0,
        };
        let gained = format!("{:+}", plan.moves.iter().map(gain).sum::<i32>());
        pools.add_row([pool_name(pool), bytes(capacity.0), percent(before), percent(after), gained]);
    }
    print_table(&pools, "no pool is in service");
    let mut nodes = table(["node", "targets", "planned"]);
    for node in &plan.nodes {
        nodes.add_row([node.node.to_string(), node.before.to_string(), node.after.to_string()]);
    }
    print_line("");
    print_table(&nodes, "no node is connected");
    let mut moves = table(["volume", "move", "from", "to", "size"]);
    for planned in &plan.moves {
        moves.add_row(describe(planned).into_iter().chain([size(planned)]));
    }
    print_line("");
    print_table(&moves, "no allowed move would make the cluster more even");
    if plan.moves.is_empty() {
        print_line("clones, their origins and replicas that are tied to a node stay in their pools");
        return;
    }
    let data = total(plan.moves.iter());
    let pace = match asked.limit().filter(|_| data > 0) {
        Some(limit) => format!(" at {}/s, in {} min or more", bytes(limit.0), (data / limit.0 / 60).max(1)),
        None => String::new(),
    };
    print_line(&format!("\n{}, {} to copy{pace}", counted(plan.moves.len(), "move"), bytes(data)));
    if plan.is_cut {
        print_line("the plan is cut at its limit: rebalance again afterwards");
    }
}

/// Says what `--unreplicated` would do, if it would add moves.
async fn print_unreplicated(
    client: &Client,
    plan: &RebalancePlan,
    asked: &RebalanceArguments,
) -> anyhow::Result<()> {
    if !asked.unreplicated && asked.options().pools {
        let moves = client.plan_rebalance(PlanOptions { unreplicated: true, ..asked.options() }).await?.moves;
        if moves.len() > plan.moves.len() {
            let moves = counted(moves.len(), "move");
            print_line(&format!(
                "volumes with one replica move only with --unreplicated, which plans {moves}"
            ));
        }
    }
    Ok(())
}

fn print_progress(rebalance: &RebalanceView) {
    let mut moves = table(["volume", "move", "from", "to", "size", "state"]);
    for view in &rebalance.moves {
        moves.add_row(describe(&view.planned).into_iter().chain([size(&view.planned), state(view)]));
    }
    print_table(&moves, "");
    print_line(&format!("\n{}", summary(rebalance)));
}

/// Returns the progress in one line, with the first obstacle.
pub(crate) fn summary(rebalance: &RebalanceView) -> String {
    let count = |is: fn(&MoveStage) -> bool| rebalance.moves.iter().filter(|view| is(&view.stage)).count();
    let mut line = format!(
        "rebalance: {}: {} of {} done, {} of {} copied",
        phase(rebalance),
        count(|stage| *stage == MoveStage::Done),
        counted(rebalance.moves.len(), "move"),
        bytes(copied(rebalance)),
        bytes(total(rebalance.moves.iter().map(|view| &view.planned))),
    );
    if let skipped @ 1.. = count(|stage| matches!(stage, MoveStage::Skipped(_))) {
        line += &format!(", {skipped} skipped");
    }
    if let Some((view, why)) = rebalance.moves.iter().find_map(|view| Some((view, view.obstacle.as_ref()?))) {
        line += &format!("; {} waits: {why}", view.planned.name);
    }
    line
}

fn phase(rebalance: &RebalanceView) -> &'static str {
    match rebalance.has_ended() {
        false => "Running",
        true if rebalance.moves.iter().any(|view| view.stage == MoveStage::Cancelled) => "Cancelled",
        true => "Finished",
    }
}

fn total<'a>(moves: impl Iterator<Item = &'a Move>) -> u64 {
    moves.map(|planned| planned.size().0).fold(0, u64::saturating_add)
}

fn copied(rebalance: &RebalanceView) -> u64 {
    let part = |view: &MoveView| match view.stage {
        MoveStage::Done => view.planned.size().0,
        _ => view.planned.size().0 / 100 * u64::from(view.percent.unwrap_or_default()),
    };
    rebalance.moves.iter().map(part).fold(0, u64::saturating_add)
}

/// Returns the volume, the part of it that moves, the source and the destination.
fn describe(planned: &Move) -> [String; 4] {
    let (part, from, to) = match &planned.kind {
        MoveKind::Replica { from, to, .. } => ("replica", pool_name(from), pool_name(to)),
        MoveKind::Target { from, to } => ("target", from.to_string(), to.to_string()),
    };
    [with_claims(planned.name.as_str()), part.to_owned(), from, to]
}

fn size(planned: &Move) -> String {
    if planned.size().0 == 0 { String::new() } else { bytes(planned.size().0) }
}

fn pool_name(pool: &Placement) -> String {
    format!("{}/{}", pool.node, pool.pool)
}

/// Returns the word for a move's stage, and the reason why it waits or was skipped.
fn stage(view: &MoveView) -> (&'static str, Option<&String>) {
    let word = match &view.stage {
        MoveStage::Skipped(why) => return ("Skipped", Some(why)),
        MoveStage::Waiting => "Waiting",
        MoveStage::Starting => "Starting",
        MoveStage::Copying => "Copying",
        MoveStage::Done => "Done",
        MoveStage::Cancelled => "Cancelled",
    };
    (word, view.obstacle.as_ref())
}

/// Returns the progress of a move in words.
pub(crate) fn state(view: &MoveView) -> String {
    let (word, why) = stage(view);
    let percent = view.percent.map(|percent| format!(" {percent}%")).unwrap_or_default();
    format!("{word}{percent}{}", why.map(|why| format!(": {why}")).unwrap_or_default())
}

fn move_document(planned: &Move) -> Value {
    let (part, from, to) = match &planned.kind {
        MoveKind::Replica { from, to, .. } => ("replica", json!(from), json!(to)),
        MoveKind::Target { from, to } => ("target", json!({ "node": from }), json!({ "node": to })),
    };
    json!({
        "volume": planned.name, "volumeId": planned.volume, "move": part, "from": from, "to": to,
        "sizeBytes": planned.size(),
    })
}

fn plan_document(plan: &RebalancePlan) -> Value {
    let pools = plan.pools.iter().map(|PoolFill { pool, capacity, before, after }| {
        json!({
            "node": pool.node, "pool": pool.pool, "capacityBytes": capacity, "takenBytes": before,
            "plannedBytes": after,
        })
    });
    let nodes = plan
        .nodes
        .iter()
        .map(|node| json!({ "node": node.node, "targets": node.before, "plannedTargets": node.after }));
    json!({
        "moves": plan.moves.iter().map(move_document).collect::<Value>(),
        "pools": pools.collect::<Value>(),
        "nodes": nodes.collect::<Value>(),
        "cut": plan.is_cut,
    })
}

fn progress_document(rebalance: &RebalanceView) -> Value {
    let progress = |view: &MoveView| {
        let (mut document, (word, why)) = (move_document(&view.planned), stage(view));
        document["state"] = json!(word);
        document["percent"] = json!(view.percent);
        document["message"] = json!(why);
        document
    };
    json!({
        "state": phase(rebalance),
        "startedAtMs": rebalance.started_at,
        "bytesPerSecond": rebalance.bandwidth,
        "copiedBytes": copied(rebalance),
        "totalBytes": total(rebalance.moves.iter().map(|view| &view.planned)),
        "moves": rebalance.moves.iter().map(progress).collect::<Value>(),
    })
}
