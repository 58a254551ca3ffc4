//! Hosts of a volume: `volume hosts`, each `--allow-host`, and the logins of `perf` and `verify`
//! (docs/guide/hosts.md).
//!
//! A host gets a Secret with a key, or with its addresses. Only a host that the user admits from anywhere
//! goes into `spec.allowedHosts`. A [`Change`] is planned against the [`Store`] and written. Its [`Outcome`]
//! waits for the target, and tells each host how to connect.

mod admission;
mod connect;
mod plan;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use basalt_client::Client;
use basalt_model::{FeatureLevel, RunningTime, Volume, VolumeName, is_iscsi_name};
use serde_json::{Value, json};

pub(crate) use self::admission::Admission;
use self::admission::{ANY, Way};
use self::plan::{Listed, Plan};
use self::store::Store;
use crate::manage::Options;
use crate::output::{Format, print_json, print_table, print_verbatim, print_warning, table};
use crate::settings::Settings;
use crate::wait::{self, Poll, WaitArguments};
use crate::wording::with_claims;

/// Attempts at a volume that others change meanwhile. After the last, the conflict is the error.
const ATTEMPTS_MAX: usize = 16;
/// Longest wait for the paths of a connect command, without `--wait`. After it, the known ones are shown.
const PATHS_WAIT_MAX: RunningTime = RunningTime(15_000);
/// Most bytes of `--key-file`.
const KEY_BYTES_MAX: u64 = 1024;

/// Help of each flag that allows a host.
pub(crate) const ALLOW_HELP: &str = "Give a host a key, by its NQN or iSCSI name, and print its connect command. \
    HOST@IP admits it from that address instead, and HOST@anywhere by its name alone; can be repeated";

#[derive(Debug, clap::Args)]
pub(crate) struct HostsArguments {
    /// The volume, or its claim as NAMESPACE/CLAIM
    pub(crate) name: Option<String>,
    #[arg(long, value_name = "HOST", requires = "name", help = ALLOW_HELP)]
    allow: Vec<Admission>,
    /// Take a host's access away; with --allow for the same host, replace its key
    #[arg(long, value_name = "HOST", requires = "name")]
    deny: Vec<String>,
    /// File with a key that the host has already, in place of a new one
    #[arg(long, value_name = "FILE", requires = "allow")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    options: Options,
}

/// Hosts that a volume is to gain and to lose.
pub(crate) struct Change {
    allow: Vec<Admission>,
    deny: Vec<String>,
    /// Key that the user has given.
    key: Option<String>,
    /// Source of new keys. It outlasts an attempt, whose Secret may have been stored.
    seed: [u8; 32],
}

/// Change that was written, or only planned.
pub(crate) struct Outcome {
    name: VolumeName,
    plan: Plan,
    /// Hosts that were asked for.
    asked: BTreeSet<String>,
    is_dry_run: bool,
    /// The volume before the change, and as it was last read.
    earlier: Option<Volume>,
    latest: Option<Volume>,
}

/// Runs `volume hosts`.
pub(crate) async fn run(
    client: &Client,
    settings: &Settings,
    name: &str,
    asked: HostsArguments,
    format: Format,
) -> anyhow::Result<()> {
    let HostsArguments { allow, deny, key_file, options, .. } = asked;
    let mut change = Change::new(allow, deny)?;
    if let Some(path) = key_file {
        ensure!(
            matches!(change.allow[..], [Admission { way: Way::Key, .. }]),
            "--key-file is for one --allow HOST"
        );
        change.key = Some(read_key(&path)?);
    }
    let mut outcome = change.apply(client, settings, name, options.dry_run).await?;
    let settled = outcome.settle(client, options.wait).await;
    if format == Format::Json {
        let (before, changed) = (outcome.plan.before.hosts(), outcome.is_change());
        let hosts = outcome.document();
        print_json(
            &json!({"changed": changed, "dryRun": options.dry_run, "before": before, "hosts": hosts}),
        )?;
    } else if change.is_empty() {
        let mut shown = table(["host", "admitted by"]);
        for host in outcome.plan.after.hosts() {
            let secret = outcome.plan.after.secrets.get(host).map(|it| format!("Secret {}", it.name));
            shown.add_row([host.clone(), secret.unwrap_or_else(|| "its name alone".to_owned())]);
        }
        print_table(&shown, &format!("volume {name} allows no host"));
    } else {
        outcome.print();
    }
    settled
}

fn read_key(path: &Path) -> anyhow::Result<String> {
    // The message would show a key that was given in place of its file.
    ensure!(!path.to_string_lossy().contains("DHHC-1:"), "--key-file takes the name of a file, not a key");
    let text = basalt_input::read_text(path, KEY_BYTES_MAX);
    Ok(text.with_context(|| format!("cannot use --key-file {}", path.display()))?.trim().to_owned())
}

impl Change {
    pub(crate) fn new(allow: Vec<Admission>, deny: Vec<String>) -> anyhow::Result<Self> {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(|error| anyhow!("cannot make a key: {error}"))?;
        Ok(Self { allow, deny, key: None, seed })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.allow.is_empty() && self.deny.is_empty()
    }

    pub(crate) fn denies(&self) -> bool {
        !self.deny.is_empty()
    }

    /// Plans the change for a volume that does not exist yet, and so finds its mistakes beforehand.
    pub(crate) async fn foretell(
        &self,
        client: &Client,
        name: &str,
        has_iscsi: bool,
    ) -> anyhow::Result<Outcome> {
        let plan = self.plan(client, Listed::default(), has_iscsi, |_| String::new()).await?;
        Ok(self.outcome(name.parse()?, plan, None, true))
    }

    /// Plans the change, and writes it.
    pub(crate) async fn apply(
        &self,
        client: &Client,
        settings: &Settings,
        name: &str,
        is_dry_run: bool,
    ) -> anyhow::Result<Outcome> {
        let (name, _turn): (VolumeName, _) = (name.parse()?, settings.take_turn()?);
        let mut failed: Option<(String, anyhow::Error)> = None;
        let mut attempts = 0;
        loop {
            let record = client.get_volume(&name).await?;
            let store = Store::read(settings, name.as_str(), record.as_ref()).await?;
            // A failure was a conflict only if somebody has changed the volume.
            if let Some((_, error)) = failed.filter(|it| it.0 == store.version() || attempts == ATTEMPTS_MAX)
            {
                return Err(error.context(format!("volume {name}")));
            }
            let listed = store.listed(settings, record.as_ref()).await?;
            let plan = self.plan(client, listed, store.has_iscsi(), |host| store.secret_name(host)).await;
            let plan = plan.with_context(|| format!("volume {name}"))?;
            let is_due = plan.is_change() && !is_dry_run;
            match if is_due { store.write(settings, client, &plan).await } else { Ok(()) } {
                Ok(()) => return Ok(self.outcome(name, plan, record, is_dry_run)),
                Err(error) => (failed, attempts) = (Some((store.version(), error)), attempts + 1),
            }
        }
    }

    async fn plan(
        &self,
        client: &Client,
        listed: Listed,
        has_iscsi: bool,
        secret_name: impl Fn(&String) -> String,
    ) -> anyhow::Result<Plan> {
        for Admission { host, .. } in &self.allow {
            ensure!(
                has_iscsi || !is_iscsi_name(host),
                "{host} is an iSCSI name, which needs spec.transport: iscsi"
            );
        }
        if self.allow.iter().any(|admission| matches!(admission.way, Way::Address(_))) {
            let needed = FeatureLevel::BOUND_HOSTS;
            ensure!(
                client.cluster_status().await?.level >= needed,
                "admitting a host in this way needs feature level {needed}: finish the upgrade, and raise the level"
            );
        }
        Plan::new(listed, self, secret_name)
    }

    fn outcome(&self, name: VolumeName, plan: Plan, record: Option<Volume>, is_dry_run: bool) -> Outcome {
        let asked = self.allow.iter().map(|it| it.host.clone()).filter(|host| host != ANY).collect();
        Outcome { name, plan, asked, is_dry_run, earlier: record.clone(), latest: record }
    }
}

impl Outcome {
    pub(crate) fn is_change(&self) -> bool {
        self.plan.is_change()
    }

    /// Returns `spec.allowedHosts` before and after the change.
    pub(crate) fn names(&self) -> [&[String]; 2] {
        [&self.plan.before.names, &self.plan.after.names]
    }

    /// Returns the key of a host, if it is known.
    pub(crate) fn key(&self, host: &str) -> Option<&str> {
        self.plan.after.secrets.get(host)?.key.as_deref().filter(|_| !self.is_dry_run)
    }

    /// Waits until the target has the change: with `--wait`, and else briefly for the paths of new hosts.
    pub(crate) async fn settle(&mut self, client: &Client, wait: WaitArguments) -> anyhow::Result<()> {
        if self.is_dry_run || !self.is_change() {
            return Ok(());
        }
        let goal = format!("volume {} has its hosts", self.name);
        if !self.asked.is_empty() {
            let waited = wait::until(&goal, PATHS_WAIT_MAX, async || self.poll(client, true).await).await;
            if waited.is_err() {
                let name = &self.name;
                print_warning(&format!(
                    "paths may be missing: connect all that `kubectl basalt volume show {name}` lists"
                ));
            }
        }
        wait.until(&goal, async || self.poll(client, false).await).await
    }

    /// Reads the volume, and tells whether its target has the change.
    pub(crate) async fn poll(&mut self, client: &Client, needs_all_paths: bool) -> anyhow::Result<Poll<()>> {
        self.latest = client.get_volume(&self.name).await?;
        let left = |words: &str| Ok(Poll::Left(words.to_owned()));
        let Some(volume) = self.latest.as_ref().filter(|volume| self.is_stored_in(volume)) else {
            return left("the operator has not passed the change on");
        };
        let Some(observed) = volume.observed.as_ref().filter(|seen| {
            seen.generation >= volume.generation && seen.attached_revision >= volume.attachments.revision
        }) else {
            return left("its target has not confirmed the change");
        };
        let nodes = BTreeSet::from_iter(observed.paths.iter().map(|path| &path.node));
        if needs_all_paths && nodes.len() < usize::from(volume.spec.replicas) {
            return left("not all of its replicas have a path");
        }
        Ok(Poll::Done(()))
    }

    fn is_stored_in(&self, volume: &Volume) -> bool {
        let version = |volume: &Volume, name: &String| {
            volume.attachments.secrets.get(name).map(|it| it.version.clone())
        };
        let is_new = |name| {
            version(volume, name)
                .is_some_and(|now| self.earlier.as_ref().and_then(|it| version(it, name)) != Some(now))
        };
        let names =
            BTreeSet::from_iter(volume.spec.allowed_hosts.0.iter().map(|it| it.as_str().to_lowercase()));
        let (before, after) = (&self.plan.before.names, &self.plan.after.names);
        let is_named = |name: &String| names.contains(&name.to_lowercase());
        self.plan.written.keys().all(|host| is_new(&self.plan.after.secrets[host].name))
            && self.plan.removed().iter().all(|name| version(volume, name).is_none())
            && after.iter().all(|name| before.contains(name) || is_named(name))
            && before.iter().all(|name| after.contains(name) || !is_named(name))
    }

    /// Returns the volume's hosts for programs. Only those that were asked for have a key and commands.
    pub(crate) fn document(&self) -> Value {
        let entry = |host: &String| {
            let is_asked = self.asked.contains(host);
            json!({
                "host": host,
                "secret": self.plan.after.secrets.get(host).map(|stored| &stored.name),
                "key": self.key(host).filter(|_| is_asked),
                "commands": if is_asked { self.commands(host) } else { Vec::new() },
            })
        };
        self.plan.after.hosts().into_iter().map(entry).collect()
    }

    /// Tells what has become of each host that the change names.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let (Plan { before, after, written }, name) = (&self.plan, &self.name);
        let volume = with_claims(&format!("volume {name}"));
        let dry = if self.is_dry_run { " (dry run)" } else { "" };
        for host in &before.hosts() - &after.hosts() {
            lines.push(format!("host {host} loses {volume}{dry}"));
        }
        if after.names.iter().any(|it| it == ANY) && !before.names.iter().any(|it| it == ANY) {
            lines.push(format!("any host may use {volume}, without a key{dry}"));
        }
        for host in &self.asked {
            let way = match after.secrets.get(host) {
                Some(stored) if stored.key.is_some() => "with its key",
                Some(_) if written.contains_key(host) => "from its addresses",
                Some(_) => "as before; for a new key, deny the host and allow it again",
                None => "by its name alone; for a key, deny the host and allow it again",
            };
            lines.push(format!("host {host} may use {volume} {way}{dry}"));
            match (&self.commands(host)[..], self.key(host)) {
                ([], None) => {}
                ([], Some(key)) => {
                    lines.push(format!("The volume has no path yet. Connect with the key {key}"))
                }
                (commands, _) => lines.push(format!("On that host, run as root:\n{}", commands.join("\n"))),
            }
        }
        lines
    }

    pub(crate) fn print(&self) {
        self.lines().iter().for_each(|line| print_verbatim(line));
    }

    fn commands(&self, host: &str) -> Vec<String> {
        // The commands of an earlier Secret may need a key that is not known here.
        let is_unknown = self.plan.after.secrets.get(host).is_some_and(|stored| stored.key.is_none())
            && !self.plan.written.contains_key(host);
        let volume = self.latest.as_ref().filter(|_| !is_unknown && !self.is_dry_run);
        volume.map(|volume| connect::commands(volume, host, self.key(host))).unwrap_or_default()
    }
}
