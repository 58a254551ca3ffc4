//! `revert`: returns a volume to one of its snapshots, or takes that back (docs/internals/revert.md).
//!
//! A volume with an owner is changed through its object, because only the apiserver can keep a pod from
//! attaching meanwhile.

use anyhow::{Context as _, bail, ensure};
use basalt_client::Client;
use basalt_crds as crds;
use basalt_model::{
    Mutation, RevertAction, RevertRefusal, RevertRequest, RunningTime, SnapshotName, Volume, VolumeState,
};
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use crate::backup::Standbys;
use crate::output::{Format, print_json, print_line};
use crate::settings::Settings;
use crate::wait::{self, Poll, WaitArguments};
use crate::{claims, document, same_cluster};

/// Time for a node to confirm that its hosts are cut off, and for the operator to answer.
const STEP_TIMEOUT: RunningTime = RunningTime(60_000);

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("action").required(true))]
pub(crate) struct RevertArguments {
    /// The volume, or NAMESPACE/CLAIM
    volume: String,
    /// Serve the content of this snapshot, and keep the present content; `snapshots` lists the names
    #[arg(long, group = "action", value_name = "SNAPSHOT")]
    to: Option<SnapshotName>,
    /// Exchange the present and the kept content
    #[arg(long, group = "action")]
    undo: bool,
    /// Delete the kept content
    #[arg(long, group = "action")]
    discard: bool,
    #[command(flatten)]
    wait: WaitArguments,
}

/// Carries out one action, and prints the volume's new id.
pub(crate) async fn run(
    client: &Client,
    settings: &Settings,
    arguments: RevertArguments,
    format: Format,
) -> anyhow::Result<()> {
    let RevertArguments { volume, to, undo, discard, wait } = arguments;
    let name: basalt_model::VolumeName = claims::resolve(settings, &volume).await?.parse()?;
    let absent = || format!("there is no volume {name}");
    let read = async || client.get_volume(&name).await?.with_context(absent);
    let volume = client.get_volume(&name).await?;
    if volume.is_none() {
        Standbys::if_known(settings).await.refuse(name.as_str())?;
    }
    let volume = volume.with_context(absent)?;
    let other = if undo { RevertAction::Undo } else { RevertAction::Discard };
    let request = volume.next_revert(to.map_or(other, RevertAction::To));
    if !discard {
        let closed = async || match read().await?.check_closed() {
            Err(why @ RevertRefusal::Unconfirmed) => Ok(Poll::Left(why.to_string())),
            checked => Ok(Poll::Done(checked?)),
        };
        wait::until("no host can use the volume", STEP_TIMEOUT, closed).await?;
    }
    if volume.uid.is_some() {
        same_cluster::check(client, settings).await?;
        ask_operator(settings, &volume, &request).await?;
    } else {
        let mutation = Mutation::RevertVolume { name: name.clone(), uid: None, request: request.clone() };
        client.change_once(&mutation).await?;
    }
    wait.until(&format!("volume {name} is online"), async || online(&read().await?)).await?;

    let volume = read().await?;
    if format == Format::Json {
        return print_json(&json!({ "volume": document::volume(&volume), "kept": volume.kept() }));
    }
    print_line(&format!("volume {name}: {}", request.action));
    if let Some(kept) = volume.kept() {
        print_line(&format!("its NQN is now {}", volume.identity.nqn));
        print_line(&format!(
            "the replaced content is kept as {kept}: --undo brings it back, --discard frees it"
        ));
    }
    Ok(())
}

/// Writes `spec.revert` and waits for the outcome. A request that has failed is withdrawn, so that it neither
/// keeps pods out nor takes effect much later.
async fn ask_operator(settings: &Settings, volume: &Volume, request: &RevertRequest) -> anyhow::Result<()> {
    let (kubernetes, name) = (settings.kubernetes().await?, volume.name.as_str());
    let api = Api::<crds::Volume>::all(kubernetes.client.clone());
    let write = async |revert: serde_json::Value| {
        let (patch, parameters) = (Patch::Merge(json!({"spec": {"revert": revert}})), PatchParams::default());
        kubernetes.ask(&format!("change Volume {name}"), api.patch(name, &parameters, &patch)).await
    };
    let asked = basalt_plan::revert_resource(request);
    let mut field = json!(asked);
    // A merge patch removes the snapshot of an earlier request only by a null.
    field["snapshot"] = json!(asked.snapshot);
    let stored = write(field).await?.spec.revert;
    ensure!(stored.is_some(), "the definition of Volume knows no reverts: upgrade Basalt's CRDs");

    let answered = async || {
        let object = kubernetes.ask(&format!("read Volume {name}"), api.get(name)).await?;
        let Some(status) = object.status.as_ref().filter(|_| object.is_observed()) else {
            return Ok(Poll::Left("basalt-operator has not answered".to_owned()));
        };
        let done = status.revert.as_ref().map(|done| (done.number, done.action, &done.snapshot));
        match status.conditions.iter().find(|condition| condition.type_ == "Synced") {
            _ if done == Some((asked.number, asked.action, &asked.snapshot)) => Ok(Poll::Done(None)),
            Some(synced) if synced.status == "Unknown" => Ok(Poll::Left(synced.message.clone())),
            Some(synced) if synced.status == "False" => Ok(Poll::Done(Some(synced.message.clone()))),
            _ => bail!(RevertRefusal::Outdated),
        }
    };
    if let Some(refusal) = wait::until("spec.revert takes effect", STEP_TIMEOUT, answered).await? {
        write(json!(null)).await.with_context(|| format!("{refusal}; remove spec.revert"))?;
        bail!(refusal);
    }
    Ok(())
}

fn online(volume: &Volume) -> anyhow::Result<Poll<()>> {
    let is_current = volume.observed.as_ref().is_some_and(|seen| seen.generation >= volume.generation);
    match &volume.state {
        VolumeState::Faulted { message, .. } => bail!("{message}; --undo brings the replaced content back"),
        state if state.is_served() && is_current => Ok(Poll::Done(())),
        state => {
            Ok(Poll::Left(document::why(state).1.map_or("it is being restored", String::as_str).to_owned()))
        }
    }
}
