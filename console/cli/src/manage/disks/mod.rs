//! `disk`: changes of a node's disks, with or without Kubernetes (docs/guide/disks.md).
//!
//! Each command checks the node's last report, edits `spec.pools`, and waits for the pools that it has
//! changed. The control plane and the daemon do the work, and have the last word on what is safe.

mod addition;
mod departure;
mod edit;

use anyhow::{Context as _, bail};
use basalt_client::Client;
use basalt_model::{NodeName, NvmeName, PoolName};
use serde_json::{Value, json};

pub(super) use self::addition::add_disks;
use self::edit::{Editor, PoolChange};
use super::Options;
use super::flags::list;
use super::node::{REFUSED_FOR, unready};
use crate::output::{Format, print_json, print_line};
use crate::settings::Settings;
use crate::wait::Poll;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DiskCommand {
    /// Give a node blank disks. Each becomes a pool of its own, unless --pool names one
    Add(addition::Arguments),
    /// Put a blank disk in the place of a dead or working one
    Replace(departure::Replacement),
    /// Move the data off a disk, and take it out of its pool; a pool's only disk takes the pool with it
    Remove(departure::Target),
}

/// Carries out one of the commands.
pub(crate) async fn run_disks(
    client: &Client,
    settings: &Settings,
    command: DiskCommand,
    format: Format,
) -> anyhow::Result<()> {
    let (name, options) = match &command {
        DiskCommand::Add(asked) => (asked.node.clone(), asked.options),
        DiskCommand::Replace(departure::Replacement { target, .. }) | DiskCommand::Remove(target) => {
            (target.node.clone(), target.options)
        }
    };
    let is_addition = matches!(command, DiskCommand::Add(_));
    let work = async {
        let editor = Editor::of(client, settings, &name, options).await?;
        let changes = match command {
            DiskCommand::Add(asked) => addition::add(&editor, asked).await?,
            DiskCommand::Replace(asked) => departure::replace(&editor, asked).await?,
            DiskCommand::Remove(asked) => departure::remove(&editor, asked).await?,
        };
        if !(options.dry_run || (is_addition && changes.is_empty())) {
            until_online(client, &name, &changes, options).await?;
        }
        anyhow::Ok(changes)
    };
    let changes = work.await.with_context(|| format!("node {name}"))?;
    let (changed, dry_run) = (!changes.is_empty(), options.dry_run);
    if format == Format::Json {
        let pools =
            changes.iter().map(|it| json!({ "name": it.name, "before": it.before, "after": it.after }));
        let pools = Vec::from_iter(pools);
        return print_json(&json!({ "node": name, "changed": changed, "dryRun": dry_run, "pools": pools }));
    }
    if !changed {
        print_line(&format!("node {name} is unchanged"));
    }
    let is_under_way = !dry_run && !options.wait.is_asked() && changes.iter().any(PoolChange::loses_disk);
    for change in changes {
        print_line(&format!("node {name}: {}{}", change.words(), if dry_run { " (dry run)" } else { "" }));
    }
    if is_under_way {
        print_line(
            "keep a disk that works attached until it has left; to wait, repeat the command with --wait",
        );
    }
    Ok(())
}

/// With `--wait`, waits until the changed pools run on exactly their disks. Other pools may have faults of
/// their own. Without a change, the wait is for the work of an earlier command.
async fn until_online(
    client: &Client,
    name: &NodeName,
    changes: &[PoolChange],
    options: Options,
) -> anyhow::Result<()> {
    let began = std::time::Instant::now();
    let poll = async || {
        let mut node = client.get_node(name).await?.context("it was deleted meanwhile")?;
        let is_awaited = |pool: &PoolName| match changes {
            [] => departure::obstacle(&node, pool).is_some() || node.replacements.contains_key(pool),
            _ => changes.iter().any(|change| change.name == pool.as_str()),
        };
        let awaited = Vec::from_iter(node.spec.pools.keys().filter(|pool| is_awaited(pool)).cloned());
        node.spec.pools.retain(|pool, _| awaited.contains(pool));
        let leaving = awaited.iter().find_map(|pool| departure::obstacle(&node, pool));
        match unready(&node) {
            Some((why, true)) if began.elapsed() > REFUSED_FOR => bail!("{why}"),
            left => Ok(leaving.or(left.map(|(why, _)| why)).map_or(Poll::Done(()), Poll::Left)),
        }
    };
    options.wait.until("its pools run on their disks", poll).await
}

/// Returns true if an entry of `spec.pools` names the disk.
pub(super) fn has_disk(pool: &Value, disk: &str) -> bool {
    disks_of(pool).contains(&spelled_out(disk))
}

/// Returns the disks of an entry of `spec.pools`, as the control plane names them.
fn disks_of(pool: &Value) -> Vec<String> {
    list(&pool["disks"]).iter().filter_map(Value::as_str).map(spelled_out).collect()
}

/// Returns the control plane's name of a disk. A PCI address has several spellings.
fn spelled_out(disk: &str) -> String {
    disk.parse::<NvmeName>().map_or_else(|_| disk.to_owned(), |name| name.to_string())
}
