//! `backup restore-claims`: one restore for each claim in a store. A claim that fails stops no other,
//! and a repetition does what is left.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail, ensure};
use basalt_calls::BackupInfo;
use basalt_crds::Volume;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::Value;

use super::blueprint::{Blueprint, Content, Destination};
use super::catalogue::{Catalogue, Listing, newest};
use super::objects::{Objects, name_of, text};
use super::restore::{CLAIM_ANNOTATION, RestoreArguments};
use super::rows::{self, Row, State};
use super::succession::without_ancestors;
use super::{printable, rewind, target};
use crate::kubernetes::object_name;
use crate::output::{Format, time};
use crate::settings::Settings;
use crate::wait::WaitArguments;

/// Failure of a claim whose volume is not that of its newest backup. Each may have writes that the other
/// lacks.
const OTHER_DATA: &str = "the claim exists, and its data may differ from its newest backup: run `backup restore` \
    with another claim name to compare them, or give --before now to replace it and keep its volume";

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("exchange").multiple(true))]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct RestoreClaimsArguments {
    /// The namespaces of the claims
    #[arg(value_name = "NAMESPACE", required_unless_present = "all", value_parser = name)]
    pub(super) namespaces: Vec<String>,
    /// Restore the claims of all namespaces
    #[arg(long, conflicts_with = "namespaces")]
    all: bool,
    /// Take only the claims with these names; can be repeated
    #[arg(long, value_name = "CLAIM", value_delimiter = ',', value_parser = name)]
    only: Vec<String>,
    /// Replace each claim's data by its last snapshot or backup before this time, such as "yesterday 14:30"
    #[arg(long, value_name = "TIME", group = "exchange")]
    pub(super) before: Option<String>,
    /// Create the claims in this namespace, and leave the original ones as they are
    #[arg(long, value_name = "NAMESPACE", group = "exchange", conflicts_with = "all", value_parser = name)]
    pub(super) to_namespace: Option<String>,
    /// Give the claims the volumes back that the last --before has replaced
    #[arg(long, group = "exchange", conflicts_with_all = ["before", "to_namespace", "class", "replicas"])]
    undo: bool,
    /// Delete the volumes that --before and --undo have replaced
    #[arg(long, group = "exchange", conflicts_with_all = ["before", "to_namespace", "class", "replicas", "undo"])]
    discard: bool,
    /// Carry the plan out without asking
    #[arg(long, requires = "exchange")]
    pub(super) yes: bool,
    /// The BackupTarget [default: the only one]
    #[arg(long, value_name = "NAME")]
    pub(super) target: Option<String>,
    /// StorageClass of all claims [default: as in each backup, else Basalt's default or only class]
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Number of replicas of all volumes [default: as in each backup]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=3))]
    replicas: Option<u8>,
    /// Reserve no space, also for the volumes that were thick
    #[arg(long, conflicts_with_all = ["undo", "discard"])]
    thin: bool,
    /// Go on without the volumes whose backups cannot be listed
    #[arg(long)]
    skip_damaged: bool,
    /// Check and show each restore, and create nothing
    #[arg(long, conflicts_with = "wait")]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) wait: WaitArguments,
}

/// Backups of a target.
pub(super) struct Stored {
    pub(super) target: Value,
    pub(super) backups: Vec<BackupInfo>,
    /// The catalogue, if a part of it is damaged.
    damaged: Option<Catalogue<'static>>,
}

/// Inputs that all claims share.
struct Restorer<'a> {
    asked: &'a RestoreClaimsArguments,
    destination: Destination,
    target: Value,
    damaged: Option<Catalogue<'a>>,
    /// The Volumes that came from backups before this command.
    restored: Vec<Value>,
}

/// Parses the name of a namespace or a claim. Other commands write a namespace as `NAME/`.
fn name(text: &str) -> Result<String, String> {
    object_name(text.trim().trim_end_matches('/'))
}

pub(super) async fn run(
    settings: &Settings,
    asked: RestoreClaimsArguments,
    format: Format,
) -> anyhow::Result<()> {
    ensure!(
        asked.to_namespace.is_none() || asked.namespaces.len() == 1,
        "--to-namespace takes the claims of one namespace: run the command for each"
    );
    if asked.undo {
        rewind::undo(settings, &asked, format).await
    } else if asked.discard {
        rewind::discard(settings, &asked, format).await
    } else if asked.before.is_some() || asked.to_namespace.is_some() {
        Box::pin(rewind::run(settings, &asked, format)).await
    } else {
        Box::pin(restore_missing(settings, &asked, format)).await
    }
}

/// Restores the claims that do not exist from their newest backups.
async fn restore_missing(
    settings: &Settings,
    asked: &RestoreClaimsArguments,
    format: Format,
) -> anyhow::Result<()> {
    let destination = Destination::read(settings).await?;
    let Stored { target, backups, damaged } = Stored::read(settings, asked).await?;
    let mut claims = by_claim(backups, &asked.namespaces)?;
    claims.retain(|claim, _| asked.chooses(claim));
    if let Some(absent) = asked.unmet(claims.keys()).first() {
        bail!("{absent} has no backup; `kubectl basalt backup list` shows all");
    }
    let volumes = Objects::of::<Volume>(&destination.kubernetes);
    let is_restored =
        |it: &Value| it["spec"]["restore"].is_object() && it["metadata"]["deletionTimestamp"].is_null();
    let restored = volumes.list(&is_restored).await?;
    let (restorer, mut rows) = (Restorer { asked, destination, target, damaged, restored }, Vec::new());
    for (claim, backups) in claims {
        let mut row = Row::new(claim);
        row.state = restorer.restore(&mut row, backups).await.unwrap_or_else(|error| State::failed(&error));
        rows.push(row);
    }
    let poll = async || Ok(rows::poll(&volumes, &mut rows).await);
    let waited = asked.wait.until("the claims have their data", poll).await;
    rows::show(&rows, format, &time)?;
    rows::check(&rows).and(waited)
}

impl RestoreClaimsArguments {
    /// Returns true if the command is about a claim, which is given as `NAMESPACE/NAME`.
    pub(super) fn chooses(&self, claim: &str) -> bool {
        let is_among = |names: &[String], name: &str| names.is_empty() || names.iter().any(|it| it == name);
        let parts = claim.split_once('/');
        parts.is_some_and(|(namespace, name)| {
            is_among(&self.namespaces, namespace) && is_among(&self.only, name)
        })
    }

    /// Returns the namespaces and names that the user has given, and that none of these claims has.
    pub(super) fn unmet<'a>(&self, claims: impl Iterator<Item = &'a String> + Clone) -> Vec<String> {
        let namespaces = self.namespaces.iter().map(|namespace| format!("{namespace}/"));
        let namespaces = namespaces.filter(|start| !claims.clone().any(|claim| claim.starts_with(start)));
        let is_unmet =
            |name: &&String| !claims.clone().any(|claim| claim.split('/').nth(1) == Some(name.as_str()));
        self.only.iter().filter(is_unmet).cloned().chain(namespaces).collect()
    }

    /// Returns the name under which a claim is restored.
    pub(super) fn new_name(&self, claim: &str) -> String {
        match (&self.to_namespace, claim.split_once('/')) {
            (Some(namespace), Some((_, name))) => format!("{namespace}/{name}"),
            _ => claim.to_owned(),
        }
    }

    /// Returns the arguments of `restore` for one claim.
    pub(super) fn of_claim(&self, claim: &str) -> RestoreArguments {
        let mut one = RestoreArguments::of_claim(claim, self.class.clone());
        (one.replicas, one.thin) = (self.replicas, self.thin);
        one
    }
}

impl Stored {
    /// Lists the target. Damage fails that, unless the user goes on without it.
    pub(super) async fn read(settings: &Settings, asked: &RestoreClaimsArguments) -> anyhow::Result<Self> {
        let target = target::find(settings, asked.target.as_deref()).await?;
        let catalogue = Catalogue::relayed(settings, target::config(settings, &target).await?).await?;
        let Listing { backups, damaged, .. } = catalogue.list(None).await?;
        damaged.iter().for_each(|damage| eprintln!("kubectl-basalt: {}", printable(damage)));
        ensure!(
            damaged.is_empty() || asked.skip_damaged,
            "a part of the store cannot be read, and may have a claim's newest data: repair it, or give --skip-damaged"
        );
        Ok(Self { target, backups, damaged: (!damaged.is_empty()).then_some(catalogue) })
    }
}

impl Restorer<'_> {
    /// Starts the restore of a claim, unless it exists. `backups` has the newest of each of its volumes.
    async fn restore(&self, row: &mut Row, backups: Vec<BackupInfo>) -> anyhow::Result<State> {
        let claim = row.claim.as_str();
        let (namespace, name) = claim.split_once('/').context("the backup names no namespace")?;
        object_name(namespace).map_err(|why| anyhow!(why))?;
        let current = without_ancestors(&backups);
        let mut earlier = self.restored.iter().filter(|volume| is_from(volume, &backups));
        let volumes = Objects::of::<Volume>(&self.destination.kubernetes);
        let claims = Objects::of::<PersistentVolumeClaim>(&self.destination.kubernetes).within(namespace);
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
        let (one, dry_run) = (self.asked.of_claim(claim), self.asked.dry_run);
        let content = Content::of_backup(&self.target, row.backup.insert(backup), false)?;
        let blueprint = Blueprint::new(&one, &self.destination, &content).await?;
        blueprint.warn();
        blueprint.create(&self.destination.kubernetes, dry_run).await?;
        row.volume = (!dry_run).then(|| name_of(&blueprint.volume).to_owned());
        row.differences = blueprint.differences;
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
    let is_in = |claim: &str, namespace: &str| claim.split('/').next() == Some(namespace);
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

#[cfg(test)]
mod tests {
    use serde_json::json;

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
