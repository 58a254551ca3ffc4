//! `backup create` and `delete`, through Backup objects.

use anyhow::{Context as _, bail, ensure};
use basalt_calls::{BackupId, Failure, FailureKind};
use basalt_crds::backup::READY_WITH_HOLES;
use basalt_crds::{Backup, Snapshot, Volume};
use basalt_model::RunningTime;
use basalt_plan::backup::needs_lookup;
use serde_json::{Value, json};

use super::catalogue::Catalogue;
use super::objects::{Objects, connect, fresh_name, is_ready, name_of, state, text};
use super::{Standbys, report, target};
use crate::output::{Format, print_warning};
use crate::settings::Settings;
use crate::wait::{Poll, WaitArguments, until};

/// Time for the operator to adopt a backup that is to be deleted. After it, the command fails.
const ADOPTION_TIMEOUT: RunningTime = RunningTime(120_000);

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArguments {
    /// The volume, or its claim as NAMESPACE/CLAIM
    #[arg(required_unless_present = "snapshot")]
    volume: Option<String>,
    /// Back up this Snapshot instead
    #[arg(long, value_name = "NAME", conflicts_with = "volume")]
    snapshot: Option<String>,
    /// The BackupTarget [default: the only one]
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
    /// Name of the Backup [default: the source's, with a random end]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    wait: WaitArguments,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArguments {
    /// Name of the Backup object, or id of the backup
    backup: String,
    /// The BackupTarget [default: that of the object, or the only one]
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
    #[command(flatten)]
    wait: WaitArguments,
}

/// Creates a Backup.
pub(super) async fn create(
    settings: &Settings,
    asked: CreateArguments,
    format: Format,
) -> anyhow::Result<()> {
    let kubernetes = connect(settings).await?;
    let target = writable(settings, asked.target.as_deref()).await?;
    let given = asked.volume.as_deref().or(asked.snapshot.as_deref()).unwrap_or_default();
    let (field, source, objects) = match asked.snapshot {
        Some(_) => ("snapshot", given.to_owned(), Objects::of::<Snapshot>(&kubernetes)),
        None => {
            ("volume", crate::claims::resolve(settings, given).await?, Objects::of::<Volume>(&kubernetes))
        }
    };
    Standbys::of(&objects.require(&source).await?).refuse(&source)?;
    let (name, backups) =
        (asked.name.unwrap_or_else(|| fresh_name(given)), Objects::of::<Backup>(&kubernetes));
    let spec = json!({"target": name_of(&target), field: source});
    backups.create(&json!({"metadata": {"name": name}, "spec": spec}), false).await?;
    asked
        .wait
        .until(&format!("backup {name} is ready"), async || backups.poll(&name, is_ready).await)
        .await?;
    let status = backups.require(&name).await?["status"].take();
    if status["conditions"][0]["reason"] == READY_WITH_HOLES {
        print_warning(&format!("backup {name}: {}", state(&status)));
    }
    let words = match is_ready(&status) {
        true => format!("backup {name} is ready: {}", text(&status["backupId"])),
        false => format!("backup {name} is created; `kubectl get bbk {name}` shows its progress"),
    };
    report(format, &json!({"name": name, "target": name_of(&target), "status": status}), &words)
}

/// Deletes a backup with its object, whatever the reclaim policy was.
pub(super) async fn delete(
    settings: &Settings,
    asked: DeleteArguments,
    format: Format,
) -> anyhow::Result<()> {
    let (backups, given) = (Objects::of::<Backup>(&connect(settings).await?), &asked.backup);
    let object = match given.parse::<BackupId>() {
        Ok(id) => adopt(settings, &backups, asked.target.as_deref(), id).await?,
        Err(_) => backups.get(given).await?.with_context(|| {
            format!("there is no Backup {given}; give an id that `kubectl basalt backup list` shows")
        })?,
    };
    let (name, target) = (name_of(&object), text(&object["spec"]["target"]));
    ensure!(asked.target.as_ref().is_none_or(|it| it == target), "backup {name} is in the target {target}");
    check_stored(settings, &writable(settings, Some(target)).await?, &object).await?;
    if let Some(id) = id_of(&object) {
        if let Some(other) = holders(&backups, target, id).await?.iter().find(|it| name_of(it) != name) {
            bail!("Backup {} has the same data: remove it with `kubectl delete bbk` first", name_of(other));
        }
        // An object that the operator has not adopted yet would go without its data.
        let poll = async || backups.poll(name, |status| status["backupId"].is_string()).await;
        until(&format!("Backup {name} is adopted"), ADOPTION_TIMEOUT, poll).await?;
    }
    backups.change(&object, json!({"reclaimPolicy": "Delete"})).await?;
    backups.delete(name).await?;
    let poll =
        async || Ok(backups.get(name).await?.map_or(Poll::Done(()), |it| Poll::Left(state(&it["status"]))));
    asked.wait.until(&format!("backup {given} is deleted"), poll).await?;
    let words = format!("backup {given} is {}deleted", if asked.wait.is_asked() { "" } else { "being " });
    report(format, &json!({"name": name, "target": target, "id": id_of(&object)}), &words)
}

/// Refuses a complete backup that its target says it lacks. If the store cannot be asked now, the operator
/// asks it later.
async fn check_stored(settings: &Settings, target: &Value, object: &Value) -> anyhow::Result<()> {
    let is_complete = serde_json::from_value(object["status"].clone()).is_ok_and(|it| needs_lookup(&it));
    let Some(id) = id_of(object).filter(|_| is_complete) else { return Ok(()) };
    let found =
        async { Catalogue::relayed(settings, target::config(settings, target).await?).await?.find(id).await };
    let is_absent = found.await.is_err_and(|error| {
        matches!(error.downcast_ref(), Some(Failure { kind: FailureKind::NotFound, .. }))
    });
    let (name, url) = (name_of(object), text(&target["spec"]["url"]));
    ensure!(
        !is_absent,
        "nothing was deleted, because {url} does not have backup {name}: correct the target, or remove only the \
         object with `kubectl delete bbk {name}`"
    );
    Ok(())
}

/// Returns the object of a backup, which is created if there is none.
async fn adopt(
    settings: &Settings,
    backups: &Objects,
    target: Option<&str>,
    id: BackupId,
) -> anyhow::Result<Value> {
    let (target, id) = (writable(settings, target).await?, id.to_string());
    if let Some(object) = holders(backups, name_of(&target), &id).await?.pop() {
        return Ok(object);
    }
    let catalogue = Catalogue::relayed(settings, target::config(settings, &target).await?).await?;
    // A damaged backup can still be deleted.
    if let Err(error) = catalogue.find(&id).await
        && !matches!(error.downcast_ref(), Some(Failure { kind: FailureKind::Damaged, .. }))
    {
        return Err(error);
    }
    let spec = json!({"target": name_of(&target), "backupId": id});
    backups.create(&json!({"metadata": {"name": fresh_name("adopted")}, "spec": spec}), false).await
}

async fn holders(backups: &Objects, target: &str, id: &str) -> anyhow::Result<Vec<Value>> {
    backups.list(&|object| object["spec"]["target"] == target && id_of(object) == Some(id)).await
}

fn id_of(object: &Value) -> Option<&str> {
    object["status"]["backupId"].as_str().or(object["spec"]["backupId"].as_str())
}

async fn writable(settings: &Settings, name: Option<&str>) -> anyhow::Result<Value> {
    let target = target::find(settings, name).await?;
    let name = name_of(&target);
    ensure!(
        target["spec"]["readOnly"] != true,
        "BackupTarget {name} is read-only: clear its spec.readOnly first"
    );
    Ok(target)
}
