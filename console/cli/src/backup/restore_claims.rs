//! `backup restore-claims`: one restore for each claim in a store. A claim that fails stops no other,
//! and a repetition does what is left.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail, ensure};
use basalt_calls::BackupInfo;
use basalt_crds::Volume;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::catalogue::{Catalogue, Listing, document, newest, taken_at, without_ancestors};
use super::objects::{Objects, connect, is_ready, name_of, progress, state, text};
use super::restore::{CLAIM_ANNOTATION, RestoreArguments};
use super::{printable, target};
use crate::kubernetes::{Kubernetes, object_name};
use crate::output::{Format, counted, print_json, print_table, table};
use crate::settings::Settings;
use crate::wait::{Poll, WaitArguments};

/// Failure of a claim whose volume is not that of its newest backup. Each may have writes that the other
/// lacks.
const OTHER_DATA: &str = "the claim exists, and its data may differ from its newest backup: run `backup restore` \
    with another claim name to compare them; back the claim up before you delete it";

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreClaimsArguments {
    /// The namespaces of the claims
    #[arg(value_name = "NAMESPACE", required_unless_present = "all")]
    namespaces: Vec<String>,
    /// Restore the claims of all namespaces
    #[arg(long, conflicts_with = "namespaces")]
    all: bool,
    /// The BackupTarget [default: the only one]
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
    /// StorageClass of all claims [default: as in each backup, else Basalt's default or only class]
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Go on without the volumes whose backups cannot be listed
    #[arg(long)]
    skip_damaged: bool,
    /// Check and show each restore, and create nothing
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArguments,
}

/// Inputs that all claims share.
struct Restorer<'a> {
    asked: &'a RestoreClaimsArguments,
    kubernetes: Kubernetes,
    target: Value,
    /// The catalogue, if a part of it is damaged.
    damaged: Option<Catalogue<'a>>,
    /// The Volumes that came from backups before this command.
    restored: Vec<Value>,
}

/// Result for one claim.
struct Row {
    claim: String,
    /// The backup that this command has chosen.
    backup: Option<BackupInfo>,
    volume: Option<String>,
    state: State,
}

enum State {
    /// The claim still has the volume of its backups.
    Exists,
    Planned,
    Restoring,
    Restored,
    /// The volume has its data, and is not served for this cause.
    Unavailable(String),
    Failed(String),
}

pub(super) async fn run(
    settings: &Settings,
    asked: RestoreClaimsArguments,
    format: Format,
) -> anyhow::Result<()> {
    let kubernetes = connect(settings).await?;
    let target = target::find(settings, asked.target.as_deref()).await?;
    let catalogue = Catalogue::relayed(settings, target::config(settings, &target).await?).await?;
    let Listing { backups, damaged, .. } = catalogue.list(None).await?;
    damaged.iter().for_each(|damage| eprintln!("kubectl-basalt: {}", printable(damage)));
    ensure!(
        damaged.is_empty() || asked.skip_damaged,
        "a part of the store cannot be read, and may have a claim's newest data: repair it, or give --skip-damaged"
    );
    let volumes = Objects::of::<Volume>(&kubernetes);
    let is_restored =
        |it: &Value| it["spec"]["restore"].is_object() && it["metadata"]["deletionTimestamp"].is_null();
    let (damaged, restored) = ((!damaged.is_empty()).then_some(catalogue), volumes.list(&is_restored).await?);
    let (restorer, mut rows) =
        (Restorer { asked: &asked, kubernetes, target, damaged, restored }, Vec::new());
    for (claim, backups) in by_claim(backups, &asked.namespaces)? {
        let mut row = Row { claim, backup: None, volume: None, state: State::Planned };
        row.state = restorer.restore(&mut row, backups).await.unwrap_or_else(|error| State::failed(&error));
        rows.push(row);
    }
    let waited =
        asked.wait.until("the claims have their data", async || Ok(poll(&volumes, &mut rows).await)).await;
    show(&rows, format)?;
    let failed = rows.iter().filter(|row| matches!(row.state, State::Failed(_))).count();
    ensure!(
        failed == 0,
        "{failed} of {} failed: repair the causes, and repeat this",
        counted(rows.len(), "claim")
    );
    waited
}

impl Restorer<'_> {
    /// Starts the restore of a claim, unless it exists. `backups` has the newest of each of its volumes.
    async fn restore(&self, row: &mut Row, backups: Vec<BackupInfo>) -> anyhow::Result<State> {
        let claim = row.claim.as_str();
        let (namespace, name) = claim.split_once('/').context("the backup names no namespace")?;
        object_name(namespace).map_err(|why| anyhow!(why))?;
        let current = without_ancestors(&backups);
        let mut earlier = self.restored.iter().filter(|volume| is_from(volume, &backups));
        let volumes = Objects::of::<Volume>(&self.kubernetes);
        let claims = Objects::of::<PersistentVolumeClaim>(&self.kubernetes).within(namespace);
        if let Some(existing) = claims.get(name).await? {
            ensure!(existing["metadata"]["deletionTimestamp"].is_null(), "the claim is still being deleted");
            let bound = text(&existing["spec"]["volumeName"]);
            row.volume = Some(bound.to_owned());
            return match earlier.find(|volume| name_of(volume) == bound) {
                Some(volume) if is_superseded(volume, &current) => bail!(OTHER_DATA),
                Some(volume) if self.asked.wait.is_asked() => {
                    volumes.retry(volume).await?;
                    Ok(State::Restoring)
                }
                Some(volume) => State::of_restored(volume),
                None if matches!(&current[..], [only] if only.description.volume == bound) => {
                    State::of_original(bound, volumes.get(bound).await?.as_ref())
                }
                None => bail!(OTHER_DATA),
            };
        }
        // A standby of an ancestor has older data, so its promotion is no remedy.
        let is_meant = |it: &&Value| {
            it["metadata"]["annotations"][CLAIM_ANNOTATION] == claim
                || (it["spec"]["restore"]["standby"] == true && is_from(it, &current))
        };
        if let Some(volume) = earlier.find(is_meant).map(name_of) {
            bail!(
                "volume {volume} is from its backups: run `backup promote {volume} --claim {claim}`, or delete it"
            );
        }
        let backup = self.choose(claim, backups).await.map_err(|why| {
            let target = name_of(&self.target);
            anyhow!("{why:#}; run `kubectl basalt backup restore ID --claim {claim} --target {target}`")
        })?;
        let (one, dry_run) =
            (RestoreArguments::of_claim(claim, self.asked.class.clone()), self.asked.dry_run);
        let volume = one.create(&self.kubernetes, &self.target, row.backup.insert(backup), dry_run).await?;
        row.volume = (!dry_run).then_some(volume);
        Ok(if dry_run { State::Planned } else { State::Restoring })
    }

    /// Returns the backup with a claim's newest data, if that is certain.
    async fn choose(&self, claim: &str, mut backups: Vec<BackupInfo>) -> anyhow::Result<BackupInfo> {
        if let Some(catalogue) = &self.damaged {
            // This fails if the damage is in one of the claim's histories, where it may hide a newer backup.
            for backup in &mut backups {
                *backup = catalogue.find(&backup.id.history.to_string()).await?;
            }
        }
        newest(Listing { backups, ..Listing::default() }, claim)
    }
}

impl State {
    fn is_awaited(&self) -> bool {
        matches!(self, Self::Restoring | Self::Unavailable(_))
    }

    fn failed(error: &anyhow::Error) -> Self {
        Self::Failed(format!("{error:#}"))
    }

    /// Returns the state of a claim whose Volume came from a backup.
    fn of_restored(volume: &Value) -> anyhow::Result<Self> {
        Ok(match progress("Volume", volume, is_ready, Timestamp::now())? {
            Poll::Done(()) => Self::Restored,
            Poll::Left(why) if volume["status"]["phase"] == "Unavailable" => Self::Unavailable(why),
            Poll::Left(_) => Self::Restoring,
        })
    }

    /// Returns the state of a claim that is bound to the volume of its backups.
    fn of_original(name: &str, volume: Option<&Value>) -> anyhow::Result<Self> {
        const REMEDY: &str = "`kubectl basalt status` says how its data may come back; only if it cannot, \
            delete the claim";
        let Some(volume) = volume else { bail!("its Volume {name} is gone: {REMEDY}") };
        let status = &volume["status"];
        ensure!(status["phase"] != "Faulted", "its Volume {name} is Faulted ({}): {REMEDY}", state(status));
        Ok(Self::Exists)
    }

    /// Returns its name, and the cause of a failure.
    fn words(&self) -> (&str, &str) {
        match self {
            Self::Exists => ("Exists", ""),
            Self::Planned => ("Planned", ""),
            Self::Restoring => ("Restoring", ""),
            Self::Restored => ("Restored", ""),
            Self::Unavailable(cause) => ("Unavailable", cause),
            Self::Failed(cause) => ("Failed", cause),
        }
    }
}

/// Returns true if a Volume restores from the history of one of these backups.
fn is_from(volume: &Value, backups: &[BackupInfo]) -> bool {
    let source = text(&volume["spec"]["restore"]["backupId"]);
    backups.iter().any(|backup| source.starts_with(&backup.id.history.to_string()))
}

/// Returns true if a restored Volume has neither made one of a claim's current backups, nor come from their
/// histories.
fn is_superseded(volume: &Value, current: &[BackupInfo]) -> bool {
    !is_from(volume, current) && current.iter().all(|backup| backup.description.volume != name_of(volume))
}

/// Returns the newest backup of each volume, by its claim. No namespaces stand for all.
fn by_claim(
    mut backups: Vec<BackupInfo>,
    namespaces: &[String],
) -> anyhow::Result<BTreeMap<String, Vec<BackupInfo>>> {
    backups.dedup_by_key(|backup| backup.id.history);
    let is_in =
        |claim: &str, namespace: &str| claim.split('/').next() == Some(namespace.trim_end_matches('/'));
    let mut claims = BTreeMap::<_, Vec<_>>::new();
    for backup in backups {
        match backup.description.claim.clone() {
            Some(claim) if namespaces.is_empty() || namespaces.iter().any(|it| is_in(&claim, it)) => {
                claims.entry(claim).or_default().push(backup);
            }
            None if namespaces.is_empty() => {
                let volume = printable(&backup.description.volume);
                eprintln!("kubectl-basalt: volume {volume} had no claim, and is left to `backup restore`");
            }
            _ => {}
        }
    }
    if let Some(empty) = namespaces.iter().find(|it| !claims.keys().any(|claim| is_in(claim, it))) {
        bail!("no claim of the namespace {empty} has a backup; `kubectl basalt backup list` shows all");
    }
    ensure!(!claims.is_empty(), "no claim has a backup in this target");
    Ok(claims)
}

/// Notes the restores that have ended.
async fn poll(volumes: &Objects, rows: &mut [Row]) -> Poll<()> {
    let mut left = Vec::new();
    for row in rows.iter_mut().filter(|row| row.state.is_awaited()) {
        let volume = volumes.require(row.volume.as_deref().unwrap_or_default()).await;
        let words = volume.as_ref().map(|it| state(&it["status"])).unwrap_or_default();
        row.state =
            volume.and_then(|it| State::of_restored(&it)).unwrap_or_else(|error| State::failed(&error));
        left.extend(row.state.is_awaited().then(|| format!("{}: {words}", row.claim)));
    }
    left.first().map_or(Poll::Done(()), |first| Poll::Left(format!("{} left; {first}", left.len())))
}

fn show(rows: &[Row], format: Format) -> anyhow::Result<()> {
    let (mut shown, mut documents) = (table(["claim", "taken", "volume", "state", "message"]), Vec::new());
    for Row { claim, backup, volume, state } in rows {
        let ((state, message), taken) = (state.words(), backup.as_ref().map(taken_at).unwrap_or_default());
        shown.add_row(
            [claim.as_str(), &taken, volume.as_deref().unwrap_or_default(), state, message].map(printable),
        );
        documents.push(json!({
            "claim": crate::claims::field(Some(claim)), "backup": backup.as_ref().map(document),
            "volume": volume, "state": state, "message": message,
        }));
    }
    match format {
        Format::Json => print_json(&json!({"claims": documents}))?,
        Format::Table => print_table(&shown, "no claims"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::catalogue::tests::backup;

    #[test]
    fn a_copy_of_an_ancestor_is_superseded_unless_it_made_the_current_backup() {
        let (ancestor, mut current) = (backup(1, 8), [backup(2, 9)]);
        current[0].description.volume = "heir".to_owned();
        for (name, source, expected) in
            [("standby", ancestor.id, true), ("heir", ancestor.id, false), ("copy", current[0].id, false)]
        {
            let volume = json!({"metadata": {"name": name}, "spec": {"restore": {"backupId": source}}});
            assert_eq!(is_superseded(&volume, &current), expected, "{name}");
        }
    }

    #[test]
    fn a_volume_that_is_not_served_is_not_called_restoring() {
        let volume = |phase: &str| json!({"status": {"phase": phase}});
        for (phase, word) in [("Pending", "Restoring"), ("Unavailable", "Unavailable"), ("Faulted", "Failed")]
        {
            let found = State::of_restored(&volume(phase)).unwrap_or_else(|error| State::failed(&error));
            assert_eq!(found.words().0, word);
        }
        assert!(matches!(State::of_original("db", Some(&volume("Online"))), Ok(State::Exists)));
        assert!(State::of_original("db", Some(&volume("Faulted"))).is_err());
        assert!(State::of_original("db", None).is_err());
    }

    #[test]
    fn a_volume_belongs_to_the_claim_of_its_newest_backup() {
        let all = [(1, 9, "shop/db"), (1, 8, "old/db"), (2, 7, "shop/db"), (3, 6, "shop2/db"), (4, 5, "")];
        let all = all.map(|(history, time, claim)| {
            let mut backup = backup(history, time);
            backup.description.claim = (!claim.is_empty()).then(|| claim.to_owned());
            backup
        });
        let chosen = |namespaces: &[String]| by_claim(all.to_vec(), namespaces);
        let shop = [("shop/db".to_owned(), vec![all[0].clone(), all[2].clone()])];
        assert_eq!(chosen(&["shop".into()]).unwrap(), shop.into());
        assert_eq!(Vec::from_iter(chosen(&[]).unwrap().into_keys()), ["shop/db", "shop2/db"]);
        assert!(chosen(&["shop".into(), "old".into()]).unwrap_err().to_string().contains("namespace old"));
        assert!(by_claim(Vec::new(), &[]).is_err());
    }
}
