//! `apply`, `create`, `change` and `delete`: nodes, volumes and snapshots of a cluster without an operator
//! (docs/guide/standalone.md).
//!
//! Every change takes one way. The record in the control plane is written as the `spec` of its custom
//! resource, a [`Request`] edits that, the resource's own rules check the result, and the operator's
//! conversion turns it back. The difference is a [`Step`]. All steps are planned before the first is sent.

mod disks;
mod files;
mod flags;
mod hosts;
mod lookup;
mod manifest;
mod node;
mod rules;
mod setting_flags;
mod snapshot;
#[cfg(test)]
mod tests;
mod volume;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use basalt_client::Client;
use basalt_model::{Node, ObjectUid};
use serde_json::{Value, json};

pub(crate) use self::disks::{DiskCommand, run_disks};
pub(crate) use self::flags::{Command, TRANSPORTS};
use self::lookup::Lookup;
pub(crate) use self::volume::naming;
use crate::access::Change;
use crate::document;
use crate::output::{Format, print_json, print_line};
use crate::settings::Settings;
use crate::wait::WaitArguments;

// Flags of every command that changes an object.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Options {
    /// Show what would change, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) wait: WaitArguments,
}

/// Kind of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Node,
    Volume,
    Snapshot,
}

impl Kind {
    fn noun(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Volume => "volume",
            Self::Snapshot => "snapshot",
        }
    }
}

/// Edit of a `spec`, which is empty for a new object.
type Edit = Box<dyn Fn(&mut Value) -> anyhow::Result<()>>;

/// Wish for one object.
struct Request {
    kind: Kind,
    name: String,
    /// True if the object must exist, false if it must not; `None` allows both.
    exists: Option<bool>,
    /// Permission to remove pools, disks or replicas.
    allows_removal: bool,
    edit: Edit,
}

impl Request {
    /// Checks the record that has the request's name, if there is one, by its owner.
    fn check(&self, owner: Option<Option<&ObjectUid>>) -> anyhow::Result<()> {
        let noun = self.kind.noun();
        match (owner, self.exists) {
            (Some(_), Some(false)) => bail!("it exists already: choose another name"),
            (None, Some(true)) => bail!("there is none of this name; `kubectl basalt {noun}s` lists them"),
            (owner, _) => check_unowned(owner.flatten()),
        }
    }
}

/// Effect of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Created,
    Changed,
    Unchanged,
    Deleted,
    Released,
}

impl Action {
    fn word(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Changed => "changed",
            Self::Unchanged => "unchanged",
            Self::Deleted => "deleted",
            Self::Released => "released",
        }
    }
}

/// Planned change of one object.
#[derive(Debug)]
struct Step {
    kind: Kind,
    name: String,
    /// The `spec` before and after the step; null where there is no object.
    before: Value,
    after: Value,
    work: Work,
}

/// Requests and waits of a step.
#[derive(Debug)]
enum Work {
    Nothing,
    Node(node::Work),
    Volume(Box<volume::Work>),
    Snapshot(snapshot::Work),
}

impl Step {
    fn action(&self) -> Action {
        match (&self.before, &self.after) {
            (before, after) if before == after => Action::Unchanged,
            (Value::Null, _) => Action::Created,
            (before, Value::Null) if before["reclaimPolicy"] == "Retain" => Action::Released,
            (_, Value::Null) => Action::Deleted,
            _ => Action::Changed,
        }
    }

    /// Returns the object that this step makes a new one from.
    fn source(&self) -> Option<(Kind, &str)> {
        match (self.action(), self.kind) {
            (Action::Created, Kind::Volume) => {
                Some((Kind::Snapshot, self.after["source"]["snapshot"].as_str()?))
            }
            (Action::Created, Kind::Snapshot) => Some((Kind::Volume, self.after["volume"].as_str()?)),
            _ => None,
        }
    }

    /// Returns the step for people: one line, and one more for each field that changes.
    fn words(&self, dry_run: bool) -> String {
        let (noun, action) = (self.kind.noun(), self.action());
        let mut text = format!("{noun} {} {}", self.name, action.word());
        if dry_run {
            text.push_str(" (dry run)");
        }
        if let (Action::Changed, Some(before), Some(after)) =
            (action, self.before.as_object(), self.after.as_object())
        {
            for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
                if self.before[key] != self.after[key] {
                    text.push_str(&format!("\n  {key}: {} -> {}", self.before[key], self.after[key]));
                }
            }
        }
        text
    }
}

/// Carries out one of the commands.
pub(crate) async fn run(settings: &Settings, command: Command, format: Format) -> anyhow::Result<()> {
    let (discards_trash, (allowed, denied)) = (command.discards_trash(), command.hosts());
    let (wish, options) = command.into_wish()?;
    let (client, _) = standalone(settings, MANAGED).await?;
    let change = Change::new(allowed, denied)?;
    let mut hosts = hosts::Hosts { client: &client, settings, options, format, change, outcome: None };
    if let flags::Wish::Put(requests) = &wish {
        hosts.before_planning(requests).await?;
    }
    let mut turn = match &wish {
        flags::Wish::Put(requests) if matches!(requests[..], [Request { kind: Kind::Volume, .. }]) => {
            settings.take_turn()?
        }
        _ => None,
    };
    let steps = match wish {
        flags::Wish::Put(requests) => plan(&client, requests).await?,
        flags::Wish::Delete(deletion) => vec![plan_deletion(&client, &deletion).await?],
    };
    for step in &steps {
        if let (Work::Node(work), false) = (&step.work, discards_trash) {
            work.check_trash(&client).await.with_context(|| format!("node {}", step.name))?;
        }
    }
    hosts.check(&steps).await?;
    let sources = BTreeSet::from_iter(steps.iter().filter_map(Step::source));
    for step in &steps {
        if !options.dry_run {
            let is_source = sources.contains(&(step.kind, step.name.as_str()));
            let wait = options.wait.or(is_source && step.action() == Action::Created);
            let done = match &step.work {
                Work::Nothing => Ok(()),
                Work::Node(work) => work.run(&client, wait, discards_trash).await,
                Work::Volume(work) => work.run(&client, wait, turn.take()).await,
                Work::Snapshot(work) => work.run(&client, wait).await,
            };
            done.with_context(|| format!("{} {}", step.kind.noun(), step.name))?;
        }
        if format == Format::Table && (hosts.change.is_empty() || step.action() != Action::Unchanged) {
            print_line(&step.words(options.dry_run));
        }
    }
    drop(turn);
    hosts.after(&steps).await?;
    if format == Format::Json {
        let mut results = results(&client, &steps).await?;
        results.iter_mut().for_each(|result| hosts.add_to(result));
        let changed = results.iter().any(|result| result["action"] != Action::Unchanged.word());
        print_json(&json!({ "changed": changed, "dryRun": options.dry_run, "results": results }))?;
    }
    Ok(())
}

/// Remedy in a cluster with an operator.
const MANAGED: &str = "use `kubectl apply`, `edit` or `delete` on the StorageNode, Volume or Snapshot";

/// Returns a client of a cluster that no operator manages, and the cluster's nodes. An operator would undo
/// the change, or would not know of the data.
pub(crate) async fn standalone(settings: &Settings, remedy: &str) -> anyhow::Result<(Client, Vec<Node>)> {
    ensure!(
        settings.names_members()?,
        "this command is for a cluster without Kubernetes: give --control, or write /etc/basalt/cli.toml; with \
         Kubernetes, {remedy}"
    );
    let client = settings.client().await?;
    let nodes = client.nodes().all().await?.items;
    if let Some(node) = nodes.iter().find(|node| node.uid.is_some()) {
        bail!("an operator manages this cluster (node {} belongs to a StorageNode): {remedy}", node.name);
    }
    Ok((client, nodes))
}

fn check_unowned(owner: Option<&ObjectUid>) -> anyhow::Result<()> {
    ensure!(owner.is_none(), "it belongs to an object in Kubernetes: {MANAGED}");
    Ok(())
}

/// Plans the requests. Nodes come first.
async fn plan(client: &Client, mut requests: Vec<Request>) -> anyhow::Result<Vec<Step>> {
    requests.sort_by_key(|request| request.kind != Kind::Node);
    let lookup = Lookup::new();
    let (mut steps, mut seen) = (Vec::new(), BTreeSet::new());
    for request in &requests {
        let (noun, name) = (request.kind.noun(), &request.name);
        ensure!(seen.insert((request.kind, name)), "{noun} {name} is listed twice: remove one");
        let step = async {
            match request.kind {
                Kind::Node => node::plan(client, request).await,
                Kind::Volume => volume::plan(client, &lookup, request).await,
                Kind::Snapshot => snapshot::plan(client, &lookup, request).await,
            }
        };
        steps.push(step.await.with_context(|| format!("{noun} {name}"))?);
    }
    let steps = sources_first(steps);
    let exists = async |kind: Kind, name: String| -> anyhow::Result<bool> {
        Ok(match kind {
            Kind::Snapshot => lookup.snapshot(client, &name).await?.is_some_and(|it| !it.is_going()),
            _ => lookup.volume(client, &name).await?.is_some_and(|it| !it.is_going()),
        })
    };
    check_sources(&steps, exists).await?;
    Ok(steps)
}

/// Refuses a step whose source is neither an earlier step nor in the cluster. The control plane does so too,
/// but not in a dry run, and only after the earlier steps.
async fn check_sources(
    steps: &[Step],
    exists: impl AsyncFn(Kind, String) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut known = BTreeSet::new();
    for step in steps {
        // A snapshot that comes back by its id needs no volume.
        let is_adoption = matches!(&step.work, Work::Snapshot(work) if work.is_adoption());
        if let Some((kind, source)) = step.source().filter(|_| !is_adoption)
            && known.insert((kind, source))
        {
            let noun = kind.noun();
            ensure!(
                exists(kind, source.to_owned()).await?,
                "{} {}: there is no {noun} {source}: create it first, or choose one that `kubectl basalt \
                 {noun}s` lists",
                step.kind.noun(),
                step.name
            );
        }
        known.insert((step.kind, step.name.as_str()));
    }
    Ok(())
}

/// Moves the creation of a volume or snapshot before those that are made from it, since the files of a folder
/// come by name. Other steps keep their order, and so does a cycle: it may bring a deleted snapshot back.
fn sources_first(steps: Vec<Step>) -> Vec<Step> {
    let created = steps.iter().zip(0..).filter(|(step, _)| step.action() == Action::Created);
    let created: BTreeMap<_, usize> =
        created.map(|(step, at)| ((step.kind, step.name.as_str()), at)).collect();
    let sources = Vec::from_iter(steps.iter().map(|step| created.get(&step.source()?).copied()));
    let (mut waiting, mut ordered) = (Vec::from_iter(steps.into_iter().map(Some)), Vec::new());
    for first in 0..waiting.len() {
        let chain = std::iter::successors(Some(first), |at| sources[*at].filter(|at| waiting[*at].is_some()));
        let mut chain = Vec::from_iter(chain.take(sources.len() + 1));
        if chain.len() > sources.len() {
            chain.truncate(1);
        }
        ordered.extend(chain.into_iter().rev().filter_map(|at| waiting[at].take()));
    }
    ordered
}

async fn plan_deletion(client: &Client, deletion: &flags::Deletion) -> anyhow::Result<Step> {
    let flags::Deletion { kind, name, ignore_not_found, retention } = deletion;
    let found = match kind {
        Kind::Node => node::plan_deletion(client, name).await,
        Kind::Volume => volume::plan_deletion(client, name, *retention).await,
        Kind::Snapshot => snapshot::plan_deletion(client, name).await,
    };
    let noun = kind.noun();
    let (before, work) = match found.with_context(|| format!("{noun} {name}"))? {
        Some(found) => found,
        None if *ignore_not_found => (Value::Null, Work::Nothing),
        None => bail!("there is no {noun} {name}; `kubectl basalt {noun}s` lists them"),
    };
    Ok(Step { kind: *kind, name: name.clone(), before, after: Value::Null, work })
}

/// Returns the steps for programs, each with its object as it is at the end.
async fn results(client: &Client, steps: &[Step]) -> anyhow::Result<Vec<Value>> {
    let (volumes, snapshots) = match steps.iter().any(|step| step.kind == Kind::Node) {
        true => (client.volumes().all().await?.items, client.snapshots().all().await?.items),
        false => Default::default(),
    };
    let lookup = Lookup::new();
    let mut results = Vec::new();
    for step in steps {
        let name = &step.name;
        let object = match step.kind {
            Kind::Node => {
                client.get_node(&name.parse()?).await?.map(|node| document::node(&node, &volumes, &snapshots))
            }
            Kind::Volume => lookup.volume(client, name).await?.as_ref().map(document::volume),
            Kind::Snapshot => lookup.snapshot(client, name).await?.as_ref().map(document::snapshot),
        };
        results.push(json!({
            "kind": step.kind.noun(), "name": name, "action": step.action().word(),
            "before": step.before, "after": step.after, "object": object,
        }));
    }
    Ok(results)
}
