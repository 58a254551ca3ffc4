//! `import`, `export` and `migrate`: moves of data into and out of volumes (docs/internals/moving.md).
//!
//! Each command plans a record, and says how its data is copied. [`steps`] decides every other change in
//! Kubernetes. Begin with [`MoveArguments::carry_out`].

mod apiserver;
mod content;
mod copy;
mod driver;
mod export;
mod foreign;
mod image;
mod import;
mod migrate;
mod qcow2;
mod record;
mod shell;
mod spread;
mod steps;
mod superblocks;
#[cfg(test)]
mod tests;
mod unfinished;
mod worker;

use anyhow::{Context as _, anyhow, bail, ensure};
use basalt_model::RunningTime;
use serde_json::{Value, json};

use self::apiserver::Apiserver;
pub(crate) use self::image::warn_of_raw_image;
use self::record::{Goal, Phase, Record};
use self::shell::Shell;
use self::steps::Kind;
pub(crate) use self::unfinished::Unfinished;
use self::worker::Worker;
use crate::backup::objects::name_of;
use crate::kubernetes::object_name;
use crate::output::{Format, parse_bytes};
use crate::settings::Settings;
use crate::wait;

const ACCESS_MODES: [&str; 3] = ["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany"];

type Move<'a> = driver::Move<'a, Apiserver>;
/// Result of a command, as a document and in words.
type Report = (Value, String);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Fill a new claim or volume from a raw or qcow2 image, or from a device
    Import(import::ImportArguments),
    /// Write a snapshot of a claim or volume to a raw or qcow2 image
    Export(export::ExportArguments),
    /// Move a claim of any class to one of Basalt's, under its own name
    Migrate(migrate::MigrateArguments),
}

// Flags of all moves. A later run may give others.
#[derive(Debug, clap::Args)]
struct MoveArguments {
    /// Give up an interrupted run, and delete its partial copy
    #[arg(long)]
    cancel: bool,
    /// Node of the worker pod [default: any]
    #[arg(long, value_name = "NAME", value_parser = object_name)]
    node: Option<String>,
    /// Send the data past the API server; this machine must be the node that --node names
    #[arg(long, requires = "node")]
    direct: bool,
    /// Image of the worker pod [default: basalt-transfer, from the installed repository]
    #[arg(long, value_name = "NAME")]
    image: Option<String>,
    /// Memory limit of the worker pod
    #[arg(long, value_name = "SIZE", default_value = "256Mi", value_parser = parse_bytes)]
    memory: u64,
    /// Longest wait for Kubernetes; the copy itself has no limit
    #[arg(long, value_name = "TIME", default_value = "10m")]
    timeout: RunningTime,
    /// Print each change in Kubernetes
    #[arg(long)]
    verbose: bool,
    /// Copy files without the capability SYS_ADMIN, and so without their attributes trusted.*
    #[arg(long, hide = true)]
    skip_trusted_xattrs: bool,
}

/// Carries out one of the commands.
pub(crate) async fn run(settings: &Settings, command: Command, format: Format) -> anyhow::Result<()> {
    let (document, words) = match command {
        Command::Import(asked) => import::run(settings, &asked).await?,
        Command::Export(asked) => export::run(settings, &asked).await?,
        Command::Migrate(asked) => migrate::run(settings, &asked).await?,
    };
    match format {
        Format::Json => crate::output::print_json(&document)?,
        Format::Table => crate::output::print_line(&words),
    }
    Ok(())
}

impl MoveArguments {
    /// Returns the unfinished move that produces `subject`, or begins the one that `plan` returns.
    async fn open<'a>(
        &self,
        cluster: &'a Apiserver,
        subject: &str,
        command: String,
        plan: impl AsyncFnOnce() -> anyhow::Result<(Value, Goal)>,
    ) -> anyhow::Result<Move<'a>> {
        shell::tool(std::process::Command::new("kubectl").args(["version", "--client"]))?;
        match Move::find(cluster, subject).await? {
            Some(found) if found.record().phase == Phase::Cancelled => drop(self.undo(Some(found)).await?),
            Some(found) => {
                let begun = &found.record().command;
                ensure!(*begun == command, "`{begun}` is unfinished: repeat it, or end it with --cancel");
                match found.record().phase {
                    Phase::Copying => eprintln!("resuming an earlier run"),
                    _ => eprintln!("resuming an earlier run, which has copied the source as it was then"),
                }
                return Ok(found);
            }
            None => {}
        }
        let (staging, goal) = plan().await?;
        let record = Record::new(command, &cluster.namespace, staging, goal);
        let staging = record.temporary(&record.name, &record.staging);
        cluster.objects(Kind::PersistentVolumeClaim).create(&staging, true).await?;
        Worker::new(cluster, &record, self).await?.check().await?;
        Move::begin(cluster, subject, record).await
    }

    /// Takes a move through its remaining phases. `copy` copies and compares the data.
    async fn carry_out<'a>(
        &self,
        current: &mut Move<'a>,
        fs_type: Option<&str>,
        copy: impl AsyncFnOnce(&Shell, &mut Move<'a>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let phases = async {
            if current.record().phase == Phase::Copying {
                self.settle(current, "the copy can begin").await?;
                let worker = Worker::new(current.cluster, current.record(), self).await?;
                let shell = worker.start().await?;
                let seen = current.observe().await?;
                ensure!(
                    seen.is_new() || matches!(current.record().goal, Goal::Image { .. }),
                    "the class has bound the existing PersistentVolume {}, which is never overwritten",
                    name_of(&seen.persistent)
                );
                tokio::select! {
                    copied = copy(&shell, current) => copied?,
                    error = worker.stopped() => return Err(error),
                }
                let staged = seen.staged(fs_type.map(str::to_owned));
                current.save(|record| record.phase = Phase::Verified(staged)).await?;
            }
            self.settle(current, "the copy has its name").await
        };
        let outcome = phases.await;
        let advice = match (&current.record().phase, current.record().source()) {
            (Phase::Committed(_), _) => "Repeat the command to finish",
            (_, Some(_)) => "No pod can use the claim until you repeat the command, or end it with --cancel",
            (_, None) => "Repeat the command to resume, or end it with --cancel",
        };
        outcome.map_err(|error| anyhow!("{error:#}\nThe source's data is unchanged. {advice}."))
    }

    /// Cancels a move, and removes its objects.
    async fn undo(&self, found: Option<Move<'_>>) -> anyhow::Result<Report> {
        let mut found = found.context("there is no such unfinished run, and so nothing to cancel")?;
        found.cancel().await?;
        self.settle(&mut found, "the run is undone").await?;
        let way_back = steps::way_back(found.record(), &found.observe().await?);
        let command = found.end().await?.command;
        if let Some(way_back) = way_back {
            bail!("`{command}` is cancelled, but could not give the source back.\n{way_back}");
        }
        Ok((json!({"cancelled": command}), format!("`{command}` is cancelled")))
    }

    async fn settle(&self, current: &mut Move<'_>, goal: &str) -> anyhow::Result<()> {
        wait::until(goal, self.timeout, async || current.advance().await).await
    }
}

/// Splits and checks NAMESPACE/CLAIM.
fn claim_name(text: &str) -> Result<(String, String), String> {
    let (namespace, name) = text.split_once('/').ok_or("write NAMESPACE/CLAIM, for example default/data")?;
    Ok((object_name(namespace)?, object_name(name)?))
}

/// Parses a quantity of Kubernetes, and rounds it up as for a volume.
fn quantity(text: &str) -> Result<u64, basalt_crds::SizeError> {
    basalt_crds::Size::Text(text.to_owned()).bytes()
}

fn claim_spec(class: &str, mode: &str, access: &Value, size: &str) -> Value {
    let resources = json!({"requests": {"storage": size}});
    json!({"storageClassName": class, "volumeMode": mode, "accessModes": access, "resources": resources})
}

/// Returns a command line with those flags that have a value.
fn command_line(start: String, flags: &[(&str, Option<String>)]) -> String {
    let given = flags.iter().filter_map(|(flag, value)| Some(format!(" --{flag} {}", value.as_ref()?)));
    start + &String::from_iter(given)
}
