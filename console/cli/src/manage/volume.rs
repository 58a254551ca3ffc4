//! Steps for volumes.

use std::collections::BTreeSet;
use std::fs::File;

use anyhow::{Context as _, bail, ensure};
use basalt_client::{Client, ClientError};
use basalt_crds::{self as crds, format_bytes};
use basalt_model::{
    Attachment, AttachmentChange, Mutation, Need, ReclaimPolicy, RunningTime, Volume, VolumeChange, VolumeId,
    VolumeName, VolumeSpec, VolumeState,
};
use serde_json::{Value, json};

use super::lookup::Lookup;
use super::manifest::{checked, present};
use super::{Kind, Request, Step, check_unowned};
use crate::document::why;
use crate::output::print_warning;
use crate::wait::{self, Poll, WaitArguments};

/// Fields that mean something only with an operator, and their remedies.
const KUBERNETES_ONLY: [(&str, &str); 7] = [
    ("restore", "write an image with `kubectl basalt backup export`"),
    ("revert", "use `kubectl basalt revert`"),
    ("attachments", "use `kubectl basalt volume hosts`"),
    ("logins", "leave it out"),
    ("hostSecrets", "use `kubectl basalt volume hosts`"),
    ("initialized", "leave it out"),
    ("trashRetention", "give --retention to `kubectl basalt delete volume`"),
];
/// Longest wait for the sockets of a volume to be cut off before its deletion.
const DETACH_MAX: RunningTime = RunningTime(60_000);

/// Change of a volume.
#[derive(Debug)]
pub(super) struct Work {
    name: VolumeName,
    mutation: Option<Mutation>,
    /// The volume as it is wanted; `None` for a deletion.
    wanted: Option<crds::Volume>,
}

pub(super) async fn plan(client: &Client, lookup: &Lookup, request: &Request) -> anyhow::Result<Step> {
    let volume = lookup.volume(client, &request.name).await?;
    request.check(volume.as_ref().map(|volume| volume.uid.as_ref()))?;
    match volume {
        Some(volume) => change(request, &volume),
        None => creation(request, inherited(client, request).await?),
    }
}

/// Returns the fields that a new volume takes from the one that it brings back, or from its snapshot.
async fn inherited(client: &Client, request: &Request) -> anyhow::Result<Value> {
    let mut asked = json!({});
    (request.edit)(&mut asked)?;
    if let Some(Ok(name)) = asked["source"]["snapshot"].as_str().map(str::parse) {
        // The snapshot may be a later step of the same file.
        let size = client.get_snapshot(&name).await?.map(|snapshot| format_bytes(snapshot.size.0));
        ensure!(
            size.is_some() || asked.get("size").is_some(),
            "there is no snapshot {name}: create it first, or give spec.size if the same files create it"
        );
        return Ok(present(json!({ "size": size })));
    }
    let Some(Ok(id)) = asked["volumeId"].as_str().map(str::parse::<VolumeId>) else { return Ok(json!({})) };
    if let Some(released) = client.get_volume_by_id(id).await? {
        return Ok(document(&VolumeSpec { source: None, ..released.spec }, &BTreeSet::new()));
    }
    if let Some(Volume { spec, size, .. }) = client.trashed_volume(id).await? {
        let spec = VolumeSpec { size, source: None, allowed_hosts: Default::default(), ..spec };
        return Ok(document(&spec, &BTreeSet::new()));
    }
    let item = client.trashed(id).await?;
    let item =
        item.with_context(|| format!("no volume has the id {id}; `kubectl basalt trash` lists ids"))?;
    let thin = item.former.map(|former| former.thin);
    let (size, encrypted) = (format_bytes(item.size.0), item.former.map(|former| former.encrypted));
    Ok(present(json!({ "size": size, "thin": thin, "encrypted": encrypted })))
}

pub(super) fn creation(request: &Request, mut spec: Value) -> anyhow::Result<Step> {
    (request.edit)(&mut spec)?;
    let (wanted, spec) = converted(request, &spec)?;
    ensure!(
        !spec.encrypted,
        "spec.encrypted needs the operator, which keeps the keys: apply a Volume object in Kubernetes"
    );
    let name: VolumeName = request.name.parse()?;
    let adopt = wanted.spec.volume_id.as_deref().map(str::parse).transpose()?;
    let mut after = document(&spec, &basalt_plan::socket_attachments(&wanted, None).into_iter().collect());
    if wanted.spec.transport.has_sockets() {
        // Without `vhost.nodes`, the socket's node is known only after the placement.
        after["transport"] = json!(wanted.spec.transport);
    }
    let mutation = Some(Mutation::CreateVolume { name: name.clone(), uid: None, adopt, spec });
    Ok(step(request, Value::Null, after, Work { name, mutation, wanted: Some(wanted) }))
}

pub(super) fn change(request: &Request, volume: &Volume) -> anyhow::Result<Step> {
    ensure!(!volume.is_going(), "it is being deleted: wait for that, or choose another name");
    let before = document(&volume.spec, &sockets(volume));
    let mut spec = before.clone();
    (request.edit)(&mut spec)?;
    let has_sockets =
        serde_json::from_value(spec["transport"].clone()).is_ok_and(crds::volume::Transport::has_sockets);
    let has_former_sockets = !has_sockets && spec["vhost"] == before["vhost"];
    let fields = spec.as_object_mut().context("spec has no fields")?;
    if has_former_sockets {
        fields.remove("vhost");
    }
    let id = fields
        .remove("volumeId")
        .filter(|id| !id.as_str().is_some_and(|id| id.parse().is_ok_and(|id| volume.is_or_was(id))));
    ensure!(id.is_none(), "this name belongs to volume {}, not to spec.volumeId: choose another", volume.id);
    let (wanted, spec) = converted(request, &spec)?;
    if let Some(sentence) = basalt_plan::contradiction(volume, &spec, None, false) {
        bail!("{sentence}");
    }
    let (has, asked) = (format_bytes(volume.spec.size.0), format_bytes(spec.size.0));
    ensure!(
        spec.size >= volume.spec.size,
        "a volume never shrinks: it has {has}, and {asked} is less; create a smaller one and copy into it"
    );
    let (has, asked) = (volume.spec.replicas, spec.stated_replicas().unwrap_or(volume.spec.replicas));
    ensure!(asked >= has || request.allows_removal, "it has {has} replicas; {asked} needs --allow-removal");
    let change = volume.spec.change_to(&spec);
    ensure!(
        change.settings.checksums != Some(false),
        "spec.checksums cannot be turned off: create a volume without them and copy into it"
    );
    let sockets = basalt_plan::socket_attachments(&wanted, Some(volume)).into_iter().collect();
    let after = document(&volume.spec.clone().merged(change.clone()), &sockets);
    let name = volume.name.clone();
    let mutation = (change != VolumeChange::default()).then(|| Mutation::UpdateVolume {
        name: name.clone(),
        uid: None,
        change,
    });
    Ok(step(request, before, after, Work { name, mutation, wanted: Some(wanted) }))
}

/// Returns the change of a volume's `spec.allowedHosts`, checked by the rules of the resource.
pub(crate) fn naming(volume: &Volume, names: Vec<String>) -> anyhow::Result<Option<Mutation>> {
    let edit = Box::new(move |spec: &mut Value| {
        spec["allowedHosts"] = json!(names);
        Ok(())
    });
    let name = volume.name.to_string();
    let request = Request { kind: Kind::Volume, name, exists: Some(true), allows_removal: false, edit };
    Ok(match change(&request, volume)?.work {
        super::Work::Volume(work) => work.mutation,
        _ => None,
    })
}

fn step(request: &Request, before: Value, after: Value, work: Work) -> Step {
    let work = super::Work::Volume(Box::new(work));
    Step { kind: request.kind, name: request.name.clone(), before, after, work }
}

fn converted(request: &Request, spec: &Value) -> anyhow::Result<(crds::Volume, VolumeSpec)> {
    for (field, remedy) in KUBERNETES_ONLY {
        ensure!(spec.get(field).is_none(), "spec.{field} needs Kubernetes: {remedy}");
    }
    let object: crds::Volume = checked(&request.name, spec)?;
    let spec = basalt_plan::volume_spec(&object.spec)?;
    if let Some(warning) = missing_unit(&object.spec.size) {
        print_warning(&format!("volume {}: {warning}", request.name));
    }
    Ok((object, spec))
}

/// Returns a warning for a plain number below the smallest volume. The chart's `size-policy.yaml` gives the
/// same one in Kubernetes.
pub(super) fn missing_unit(size: &crds::Size) -> Option<String> {
    let is_plain = size.to_string().chars().all(|character| character.is_ascii_digit() || character == '.');
    (is_plain && size.exact_bytes()? < Volume::SIZE_UNIT.0).then(|| {
        format!(
            "spec.size {size} has no unit, so it counts bytes and the volume gets 1Mi: for gibibytes, write \
             {size}Gi"
        )
    })
}

pub(super) async fn plan_deletion(
    client: &Client,
    name: &str,
    retention: Option<RunningTime>,
) -> anyhow::Result<Option<(Value, super::Work)>> {
    let name: VolumeName = name.parse()?;
    let Some(volume) = client.get_volume(&name).await? else { return Ok(None) };
    check_unowned(volume.uid.as_ref())?;
    if let Some((node, _)) = volume.sockets.iter().find(|(_, socket)| socket.connected) {
        bail!("a virtual machine on node {node} uses it: stop that first");
    }
    let mutation = match volume.spec.reclaim {
        _ if volume.is_going() => None,
        ReclaimPolicy::Delete => Some(Mutation::DeleteVolume { name: name.clone(), uid: None, retention }),
        ReclaimPolicy::Retain => Some(Mutation::ReleaseVolume { name: name.clone(), uid: None }),
    };
    let before = mutation.as_ref().map_or(Value::Null, |_| document(&volume.spec, &sockets(&volume)));
    Ok(Some((before, super::Work::Volume(Box::new(Work { name, mutation, wanted: None })))))
}

fn sockets(volume: &Volume) -> BTreeSet<Attachment> {
    volume.attachments.sockets().cloned().collect()
}

/// Returns a specification and its sockets as the `spec` of a Volume.
pub(super) fn document(spec: &VolumeSpec, sockets: &BTreeSet<Attachment>) -> Value {
    let mut document = json!({
        "size": format_bytes(spec.size.0),
        "replicas": spec.stated_replicas(),
        "thin": spec.thin,
        "encrypted": spec.encrypted.then_some(true),
        "allowedHosts": spec.allowed_hosts,
        "reclaimPolicy": match spec.reclaim {
            ReclaimPolicy::Delete => "Delete",
            ReclaimPolicy::Retain => "Retain",
        },
        "source": spec.source.as_ref().map(|snapshot| json!({ "snapshot": snapshot })),
    });
    for (field, value) in basalt_plan::settings::fields(spec) {
        document[field] = value;
    }
    if !sockets.is_empty() {
        document["transport"] = spec.policy().socket_protocol.transport().into();
        document["vhost"] = json!({ "nodes": Vec::from_iter(sockets.iter().map(|socket| &socket.node)) });
    }
    present(document)
}

impl Work {
    /// Sends the change, ends the `turn`, and waits.
    pub(super) async fn run(
        &self,
        client: &Client,
        wait: WaitArguments,
        turn: Option<File>,
    ) -> anyhow::Result<()> {
        let Some(wanted) = &self.wanted else { return self.delete(client, wait).await };
        // Replicas that this command did not ask for may be away for long, as during a reboot.
        let counts_replicas = match &self.mutation {
            Some(Mutation::UpdateVolume { change, .. }) => {
                self.update(client, change).await?;
                change.replicas.is_some()
            }
            Some(creation) => client.change_once(creation).await.map(|_| true)?,
            None => false,
        };
        let volume = self.read(client).await?;
        let sockets = basalt_plan::socket_attachments(wanted, Some(&volume));
        set_sockets(client, &volume, sockets.into_iter().collect()).await?;
        drop(turn);
        let is_new = matches!(self.mutation, Some(Mutation::CreateVolume { .. }));
        let poll = async || {
            let left = unready(&self.read(client).await?, counts_replicas, is_new)?;
            Ok(left.map_or(Poll::Done(()), Poll::Left))
        };
        wait.until(&format!("volume {} is served as specified", self.name), poll).await
    }

    async fn read(&self, client: &Client) -> anyhow::Result<Volume> {
        client.get_volume(&self.name).await?.context("it was deleted meanwhile")
    }

    /// Sends all fields together, since one may depend on another. After a refusal each goes alone, so that
    /// a lack of room never keeps a host's access.
    async fn update(&self, client: &Client, whole: &VolumeChange) -> anyhow::Result<()> {
        let send = async |change| {
            client.change_once(&Mutation::UpdateVolume { name: self.name.clone(), uid: None, change }).await
        };
        let fields: Vec<_> = whole.clone().split().collect();
        match send(whole.clone()).await {
            Err(ClientError::Refused { .. }) if fields.len() > 1 => {}
            other => return Ok(other.map(drop)?),
        }
        let (count, mut refusals) = (fields.len(), Vec::new());
        for field in fields {
            refusals.extend(send(field).await.err().map(|error| error.to_string()));
        }
        let others = if refusals.len() < count { "; the other fields were changed" } else { "" };
        ensure!(refusals.is_empty(), "{}{others}", refusals.join("; "));
        Ok(())
    }

    async fn delete(&self, client: &Client, wait: WaitArguments) -> anyhow::Result<()> {
        if let Some(mutation) = &self.mutation {
            set_sockets(client, &self.read(client).await?, BTreeSet::new()).await?;
            let poll = async || {
                let volume = self.read(client).await?;
                let left = volume.attachments.all().next().map(|it| format!("node {} has one", it.node));
                Ok(left.map_or(Poll::Done(()), Poll::Left))
            };
            wait::until("its sockets are closed", DETACH_MAX, poll).await?;
            client.change_once(mutation).await?;
        }
        let poll = async || {
            let left = client.get_volume(&self.name).await?.filter(Volume::is_going);
            Ok(left
                .map_or(Poll::Done(()), |it| Poll::Left(format!("node {} has its data", it.placement.node))))
        };
        wait.until(&format!("volume {} is gone", self.name), poll).await
    }
}

async fn set_sockets(
    client: &Client,
    volume: &Volume,
    attachments: BTreeSet<Attachment>,
) -> anyhow::Result<()> {
    if attachments != volume.attachments.wanted() {
        let replaces = volume.attachments.version;
        let change = AttachmentChange::next(replaces, attachments);
        client
            .change_once(&Mutation::SetAttachments { name: volume.name.clone(), uid: None, change })
            .await?;
    }
    Ok(())
}

/// Returns why a volume is not served as specified yet; an error if it never will be.
pub(super) fn unready(
    volume: &Volume,
    counts_replicas: bool,
    is_new: bool,
) -> anyhow::Result<Option<String>> {
    let message = why(&volume.state).1.cloned();
    if let VolumeState::Faulted { reason, message } = &volume.state {
        bail!("{reason}: {message}");
    }
    let Some(observed) = volume.observed.as_ref().filter(|_| volume.state.is_served()) else {
        return Ok(message.or_else(|| Some("its nodes are creating it".to_owned())));
    };
    if observed.generation < volume.generation || volume.replicas().served_size() < Some(volume.size) {
        let why = volume.shortfall().map_or("it has not applied the change yet", |problem| &problem.message);
        return Ok(Some(format!("node {}: {why}", volume.placement.node)));
    }
    let (in_sync, wanted) = (volume.in_sync_count(), usize::from(volume.spec.replicas));
    let paths: BTreeSet<_> = observed.paths.iter().map(|path| &path.node).collect();
    // A new volume, and one with the default count, does not wait for a node that is away.
    let is_short = (is_new || volume.spec.replicas_rise)
        && volume.replication.as_ref().is_some_and(|set| set.misplaced.is_some());
    let wanted = if is_short { wanted.min(volume.placements().count()) } else { wanted };
    let is_redundant = volume.replicas().suffices(Need::Redundancy(wanted), |_| true);
    if counts_replicas && (!is_redundant || volume.placements().count() != wanted || paths.len() < wanted) {
        let why = message.map_or_else(String::new, |message| format!(": {message}"));
        return Ok(Some(format!("{in_sync} replicas are in sync, and {wanted} are wanted{why}")));
    }
    let is_open = |socket: &&Attachment| {
        volume.attachments.attached.contains(socket)
            && volume
                .sockets
                .get(&socket.node)
                .is_some_and(|seen| seen.listens_by(volume.spec.policy().socket_protocol))
    };
    Ok(volume.attachments.all().find(|socket| !is_open(socket)).map(|Attachment { node, .. }| {
        let problem = volume.sockets.get(node).and_then(|seen| seen.problem.as_ref());
        format!("socket on node {node}: {}", problem.map_or("it is changing", |problem| &problem.message))
    }))
}
