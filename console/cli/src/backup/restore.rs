//! `backup restore` and `promote`, through `spec.restore` of a Volume.

use anyhow::{Context as _, ensure};
use basalt_calls::Description;
pub(crate) use basalt_crds::CLAIM_ANNOTATION;
use basalt_crds::{Volume, format_bytes};
use basalt_plan::backup::{CONSENT_ANNOTATION, ORIGIN_ANNOTATION};
use serde_json::{Value, json};

use super::blueprint::{Blueprint, Content, Destination};
use super::catalogue::{Catalogue, document, title};
use super::claim::{ClaimArguments, bind};
use super::objects::{Objects, connect, is_ready, name_of, state, text};
use super::succession::Succession;
use super::{report, target};
use crate::access::{ALLOW_HELP, Admission, Change, Outcome};
use crate::manage::TRANSPORTS;
use crate::output::{Format, parse_bytes, print_warning};
use crate::settings::Settings;
use crate::wait::WaitArguments;

#[derive(Debug, Default, clap::Args)]
pub(crate) struct RestoreArguments {
    /// Id or name of the backup; a volume or NAMESPACE/CLAIM stands for its newest
    backup: String,
    /// The BackupTarget [default: the only one]
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
    /// Name of the new Volume [default: the claim's, with a random end]
    #[arg(long, value_name = "NAME", required_unless_present = "claim")]
    pub(super) volume: Option<String>,
    /// Keep fetching the newest backup of that volume, until `promote`
    #[arg(long, conflicts_with = "claim")]
    standby: bool,
    /// Size of the volume [default: that of the backup]
    #[arg(long, value_parser = parse_bytes)]
    pub(super) size: Option<u64>,
    /// Number of replicas [default: as in the backup, unless --class names a class with a count]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(super) replicas: Option<u8>,
    /// Reserve all space of the volume [default: as in the backup]
    #[arg(long)]
    pub(super) thick: bool,
    /// Reserve no space, also if the backup's volume was thick
    #[arg(long, conflicts_with = "thick")]
    pub(super) thin: bool,
    #[arg(long, value_name = "HOST", conflicts_with = "claim", help = ALLOW_HELP)]
    pub(super) allow_host: Vec<Admission>,
    /// Way to reach it besides NVMe over Fabrics; an iSCSI name among the hosts needs iscsi
    #[arg(long, conflicts_with = "claim", value_parser = TRANSPORTS)]
    pub(super) transport: Option<String>,
    #[command(flatten)]
    pub(super) claim: ClaimArguments,
    #[command(flatten)]
    wait: WaitArguments,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PromoteArguments {
    /// The standby Volume
    volume: String,
    /// Go on with the standby's data if the store fails, although a newer backup may exist
    #[arg(long)]
    accept_older_data: bool,
    #[command(flatten)]
    claim: ClaimArguments,
    #[command(flatten)]
    wait: WaitArguments,
}

/// Creates a Volume from a backup, and its claim.
pub(super) async fn restore(
    settings: &Settings,
    asked: RestoreArguments,
    format: Format,
) -> anyhow::Result<()> {
    let destination = Destination::read(settings).await?;
    let target = target::find(settings, asked.target.as_deref()).await?;
    let catalogue = catalogue(settings, &target).await?;
    let backup = catalogue.find(&asked.backup).await?;
    let (client, change) = (settings.client().await?, Change::new(asked.allow_host.clone(), Vec::new())?);
    if let Some(name) = &asked.volume {
        change.foretell(&client, name, asked.transport.as_deref() == Some("iscsi")).await?;
    }
    let content = Content::of_backup(&target, &backup, asked.standby)?;
    let mut blueprint = Blueprint::new(&asked, &destination, &content).await?;
    if let Some(claim) = &asked.claim.claim {
        let earlier = catalogue.list(Some(claim)).await?.backups;
        Succession::after(earlier.iter(), crate::integrity::now().0).annotate(&mut blueprint.volume);
    }
    blueprint.warn();
    blueprint.create(&destination.kubernetes, false).await?;
    let name = name_of(&blueprint.volume);
    let mut hosts =
        if change.is_empty() { None } else { Some(change.apply(&client, settings, name, false).await?) };
    let volumes = Objects::of::<Volume>(&destination.kubernetes);
    let is_done = if asked.standby { has_data } else { is_ready };
    asked
        .wait
        .until(&format!("volume {name} has its data"), async || volumes.poll(name, is_done).await)
        .await?;
    let subject = subject(name, &asked.claim);
    let words = match (asked.standby, asked.wait.is_asked()) {
        (true, _) => format!("{subject} is a standby, and follows the backups of {}", backup.id.history),
        (false, true) => format!("{subject} is restored from {}", title(&backup)),
        (false, false) => {
            format!("{subject} is being restored from {}; see `kubectl get bv {name}`", title(&backup))
        }
    };
    let mut result = result(&volumes.require(name).await?, &asked.claim);
    (result["backup"], result["differences"]) = (document(&backup), json!(blueprint.differences));
    if let Some(hosts) = &mut hosts {
        if asked.wait.is_asked() && !asked.standby {
            hosts.settle(&client, WaitArguments::default()).await?;
        }
        result["hosts"] = hosts.document();
    }
    report(format, &result, &words)?;
    hosts.iter().filter(|_| format == Format::Table).for_each(Outcome::print);
    Ok(())
}

/// Promotes a standby, and creates its claim. A repetition finishes what is left.
pub(super) async fn promote(
    settings: &Settings,
    asked: PromoteArguments,
    format: Format,
) -> anyhow::Result<()> {
    let kubernetes = connect(settings).await?;
    let name = &crate::claims::resolve(settings, &asked.volume).await?;
    let volumes = Objects::of::<Volume>(&kubernetes);
    let mut volume = volumes.require(name).await?;
    ensure!(volume["spec"]["restore"].is_object(), "volume {name} is no standby");
    if !has_data(&volume["status"]) {
        print_warning(&format!("volume {name} has no data yet: {}", state(&volume["status"])));
    }
    let mut change = json!({"restore": {"standby": false}});
    let about = origin(settings, &volume, &asked.claim).await?;
    let claim = match asked.claim.resolve(&kubernetes, &about).await? {
        None => None,
        Some(claim) => {
            let is_open = volume["spec"]["allowedHosts"][0] == "*";
            ensure!(!is_open, "no pod can use a volume that allows any host: clear its spec.allowedHosts");
            let mut wanted = json!({});
            claim.shape(&mut wanted);
            if let Some(transport) = wanted.get("transport") {
                change["transport"] = transport.clone();
                volume["spec"]["transport"] = transport.clone();
            }
            bind(&kubernetes, &claim.objects(&volume, &about)?, true).await.context("nothing was changed")?;
            Some(claim)
        }
    };
    volumes.retry(&volume).await?;
    if asked.accept_older_data {
        volumes.merge(&volume, json!({"metadata": {"annotations": {CONSENT_ANNOTATION: "true"}}})).await?;
    }
    volumes.change(&volume, change).await?;
    // The last backup may be larger, so the claim has to wait for it.
    let next = if claim.is_some() { ", to create its claim" } else { "" };
    let poll = async || volumes.poll(name, is_ready).await;
    let served = asked.wait.or(claim.is_some()).until(&format!("volume {name} is served{next}"), poll).await;
    match claim {
        Some(_) => served.context("the claim was not created, so repeat this command")?,
        None => served?,
    }
    let (mut volume, subject) = (volumes.require(name).await?, subject(name, &asked.claim));
    if bytes(&volume["spec"]["size"]) < Some(size(&volume)) {
        volume["spec"]["size"] = json!(format_bytes(size(&volume)));
        volumes.change(&volume, json!({"size": volume["spec"]["size"]})).await?;
    }
    if let Some(claim) = claim {
        let binding = claim.objects(&volume, &about)?;
        for difference in claim.differences(&volume, &binding[0], &about) {
            print_warning(&super::printable(&format!("{subject}: {difference}")));
        }
        bind(&kubernetes, &binding, false).await?;
    }
    let words = match is_ready(&volume["status"]) {
        true => format!("{subject} is promoted: {}", text(&volume["status"]["restore"]["message"])),
        false => format!("{subject} is being promoted; see `kubectl get bv {name}`"),
    };
    report(format, &result(&volume, &asked.claim), &words)
}

impl RestoreArguments {
    /// Returns the arguments of `restore --claim`.
    pub(super) fn of_claim(claim: &str, class: Option<String>) -> Self {
        let mut asked = Self::default();
        (asked.claim.claim, asked.claim.class) = (Some(claim.to_owned()), class);
        asked
    }
}

async fn catalogue(settings: &Settings, target: &Value) -> anyhow::Result<Catalogue<'static>> {
    Catalogue::relayed(settings, target::config(settings, target).await?).await
}

/// Returns the description of a standby's backups. Only a standby that was applied by hand needs the store.
async fn origin(settings: &Settings, volume: &Value, flags: &ClaimArguments) -> anyhow::Result<Description> {
    let recorded = serde_json::from_str(text(&volume["metadata"]["annotations"][ORIGIN_ANNOTATION])).ok();
    if recorded.is_some() || flags.claim.is_none() || flags.volume_mode.is_some() {
        return Ok(recorded.unwrap_or_default());
    }
    let restore = &volume["spec"]["restore"];
    let history = text(&restore["backupId"]).split('.').next().unwrap_or_default();
    let backup = async {
        let target = target::find(settings, restore["target"].as_str()).await?;
        catalogue(settings, &target).await?.find(history).await
    };
    Ok(backup
        .await
        .context("give --volume-mode and --fs-type, because the store does not tell them")?
        .description)
}

/// Returns the size of a standby, which grows with its backups.
pub(super) fn size(volume: &Value) -> u64 {
    bytes(&volume["spec"]["size"]).max(bytes(&volume["status"]["restore"]["size"])).unwrap_or_default()
}

fn bytes(size: &Value) -> Option<u64> {
    serde_json::from_value::<basalt_crds::Size>(size.clone()).ok()?.bytes().ok()
}

fn has_data(status: &Value) -> bool {
    status["restore"]["takenAt"].is_string()
}

fn subject(volume: &str, flags: &ClaimArguments) -> String {
    format!(
        "volume {volume}{}",
        flags.claim.as_ref().map(|claim| format!(" (claim {claim})")).unwrap_or_default()
    )
}

fn result(volume: &Value, flags: &ClaimArguments) -> Value {
    let (claim, status) = (crate::claims::field(flags.claim.as_deref()), &volume["status"]);
    json!({"volume": name_of(volume), "claim": claim, "phase": status["phase"], "restore": status["restore"]})
}
