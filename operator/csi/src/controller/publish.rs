//! Controller publish and unpublish: granting a node access to a volume, and revoking it.
//! `docs/internals/csi.md` has the rules.

use basalt_crds::Volume;
use basalt_crds::login::LOGINS_LABEL;
use basalt_crds::share::Request as ShareRequest;
use basalt_crds::volume::{Attachment, AttachmentState};
use basalt_model::Proof;
use k8s_openapi::api::core::v1::Node;
use kube::api::ObjectMeta;
use kube::{Api, ResourceExt};
use serde_json::{Map, Value, json};
use tonic::Status;

use super::objects::{Object, title};
use super::{Call, old_objects, shares};
use crate::capability::{Capability, Mode};
use crate::context::{CONNECTED_PREFIX, HOST_ID, HOST_NQN, READ_ONLY, required_proof};
use crate::errors::{apiserver, is_object_name, required};
use crate::v1;

/// Annotation of a `Volume` with the access mode under which its nodes were attached.
pub(super) const MODE_ANNOTATION: &str = "basalt.storage/access-mode";
/// Annotation of a `Volume` with its resourceVersion at the last unpublish. Writing it fails the precondition
/// of a publish whose patch is still on its way to the apiserver.
const UNPUBLISHED_ANNOTATION: &str = "basalt.storage/unpublished-at-version";

pub(super) async fn publish(
    call: Call,
    request: v1::ControllerPublishVolumeRequest,
) -> Result<v1::ControllerPublishVolumeResponse, Status> {
    let name = required("volume_id", &request.volume_id)?;
    let node = required("node_id", &request.node_id)?;
    let capability = Capability::parse(request.volume_capability.as_ref())?;
    if capability.is_share() {
        return shares::publish(&call, &request, &capability).await;
    }
    let host_id = node_metadata(&call, node).await?.uid.unwrap_or_default();
    let wanted = Attachment {
        node: node.to_owned(),
        host_nqn: format!("nqn.2014-08.org.nvmexpress:uuid:{host_id}"),
        host_id,
        read_only: request.readonly || capability.is_read_only(),
    };
    let needs_login = required_proof(&request.volume_context)? != Proof::None;
    let volume = admit(&call, name, &wanted, capability.mode, needs_login).await?;
    let is_withdrawn = |volume: &Volume| !volume.spec.attachments.contains(&wanted);
    let decided =
        |volume: &Volume| is_withdrawn(volume) || is_attached(volume, &wanted) || outage(volume).is_some();
    let volume = call.volumes.wait(volume, &format!("attached to node {node}"), decided).await?;
    if is_withdrawn(&volume) {
        return Err(Status::aborted(format!("{} was unpublished meanwhile", title(&volume))));
    }
    if let Some(outage) = outage(&volume).filter(|_| !is_attached(&volume, &wanted)) {
        return Err(outage);
    }
    let read_only = wanted.read_only || volume.spec.read_only;
    let context =
        [(HOST_NQN, wanted.host_nqn), (HOST_ID, wanted.host_id), (READ_ONLY, read_only.to_string())];
    Ok(v1::ControllerPublishVolumeResponse {
        publish_context: context.map(|(key, value)| (key.to_owned(), value)).into(),
    })
}

/// Revokes a node's access. This needs neither the node nor its Node object, so a dead node's volumes are
/// detached too.
pub(super) async fn unpublish(
    call: Call,
    request: v1::ControllerUnpublishVolumeRequest,
) -> Result<v1::ControllerUnpublishVolumeResponse, Status> {
    let name = required("volume_id", &request.volume_id)?;
    let node = Some(request.node_id.as_str()).filter(|node| !node.is_empty());
    while let Some(volume) = call.volumes.get(name).await? {
        let is_done = match volume.is_shared() {
            true => shares::unpublish(&call, &volume, node).await?,
            false => cut_off(&call, &volume, node).await?,
        };
        if is_done {
            break;
        }
    }
    Ok(v1::ControllerUnpublishVolumeResponse {})
}

pub(super) async fn node_metadata(call: &Call, name: &str) -> Result<ObjectMeta, Status> {
    let nodes = Api::<Node>::all(call.kube.clone());
    let node =
        if is_object_name(name) { nodes.get_metadata_opt(name).await.map_err(apiserver)? } else { None };
    node.map(|node| node.metadata).ok_or_else(|| Status::not_found(format!("there is no Node {name:?}")))
}

/// Adds the attachment to the volume's spec.
async fn admit(
    call: &Call,
    name: &str,
    wanted: &Attachment,
    mode: Mode,
    needs_login: bool,
) -> Result<Volume, Status> {
    loop {
        let volume = await_release(call, call.volumes.require(name).await?).await?;
        match next_step(&volume, wanted, mode)? {
            Step::Done => return Ok(volume),
            Step::AwaitStatus => {
                call.volumes.wait(volume, "known to be free", Volume::is_observed).await?;
            }
            Step::CutOffPredecessor => {
                cut_off(call, &volume, Some(&wanted.node)).await?;
            }
            Step::Add => {
                let node = node_metadata(call, &wanted.node).await?;
                check_disconnected(name, &wanted.node, &node)?;
                let login = first_login(&volume, &node);
                if needs_login && login.is_none() {
                    return Err(no_login(name, &wanted.node));
                }
                let attachments: Vec<_> = volume.spec.attachments.iter().chain([wanted]).collect();
                // A node that has died may have left a report. One that still has failed mounts repeats it.
                let report = basalt_crds::mounts::annotation(&wanted.node);
                let patch = json!({
                    "metadata": {"annotations": {MODE_ANNOTATION: mode.as_str_name(), report: null}},
                    "spec": {"attachments": attachments, "logins": {&wanted.node: login}},
                });
                if let Some(volume) = call.volumes.patch(&volume, patch).await? {
                    return Ok(volume);
                }
            }
        }
    }
}

/// Waits while a volume is on its way to being free: its last user was unpublished, and is not cut off yet.
pub(super) async fn await_release(call: &Call, volume: Volume) -> Result<Volume, Status> {
    let volume = call.volumes.wait(volume, "detached", |it| !is_draining(it) || outage(it).is_some()).await?;
    outage(&volume).filter(|_| is_draining(&volume)).map_or(Ok(volume), Err)
}

fn is_draining(volume: &Volume) -> bool {
    match volume.is_shared() {
        true => ShareRequest::of(volume).is_none_or(|request| request.clients.is_empty()),
        false => volume.spec.attachments.is_empty() && !volume.attached_nodes().is_empty(),
    }
}

/// Refuses a node that still has the device of an earlier attachment: its queued writes would land on newer
/// data. The Node must be read after the Volume, which shows that the node cannot reconnect.
fn check_disconnected(volume: &str, node: &str, metadata: &ObjectMeta) -> Result<(), Status> {
    let key = format!("{CONNECTED_PREFIX}{volume}");
    if metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(&key)) {
        return Err(Status::unavailable(format!(
            "node {node} still holds its old connection to Volume {volume}: check the basalt-csi pod on that node"
        )));
    }
    Ok(())
}

/// Returns the patch of a node's entry in `spec.logins`. An empty entry keeps everybody out until the node
/// has announced its login, so a node that announces none gets no entry.
fn first_login(volume: &Volume, node: &ObjectMeta) -> Option<Value> {
    let announces = node.labels.as_ref().is_some_and(|labels| labels.contains_key(LOGINS_LABEL))
        && volume.status.as_ref().is_some_and(|status| status.sealing_key.is_some());
    announces.then(|| json!({"version": null, "sealingKey": null, "sealed": null}))
}

fn no_login(volume: &str, node: &str) -> Status {
    Status::failed_precondition(format!(
        "the class of Volume {volume} requires authentication, and node {node} cannot log in yet: check that \
         basalt-operator runs, and the basalt-csi pod on that node"
    ))
}

/// Revokes the access of a node, or of all with `None`, and waits until their I/O has drained. Returns false
/// if the volume has changed since it was read.
async fn cut_off(call: &Call, volume: &Volume, node: Option<&str>) -> Result<bool, Status> {
    let stays = |attachment: &&Attachment| node.is_some_and(|node| node != attachment.node);
    let kept: Vec<_> = volume.spec.attachments.iter().filter(stays).collect();
    let logins = volume.spec.logins.keys().filter(|name| kept.iter().all(|kept| kept.node != **name));
    let logins: Map<_, _> = logins.map(|name| (name.clone(), Value::Null)).collect();
    let logins = (logins.len() < volume.spec.logins.len()).then_some(logins);
    let patch = json!({
        "metadata": {"annotations": {UNPUBLISHED_ANNOTATION: volume.resource_version()}},
        "spec": {"attachments": (!kept.is_empty()).then_some(kept), "logins": logins},
    });
    let Some(volume) = call.volumes.patch(volume, patch).await? else { return Ok(false) };
    let drained = |volume: &Volume| match node {
        Some(node) => volume.has_cut_off(node),
        None => volume.is_observed() && volume.attached_nodes().is_empty(),
    };
    let goal = format!("detached from {}", node.unwrap_or("its nodes"));
    let volume =
        call.volumes.watch(volume, &goal, |volume| drained(volume) || outage(volume).is_some()).await?;
    volume.filter(|volume| !drained(volume)).as_ref().and_then(outage).map_or(Ok(true), Err)
}

/// Returns the error for a volume whose target is unavailable. Calls fail instead of waiting: each would
/// occupy one of the attacher's few workers, and healthy volumes would queue behind it.
pub(super) fn outage(volume: &Volume) -> Option<Status> {
    let waiting = volume.condition("AttachmentsSynced")?;
    (volume.is_observed() && waiting.reason == "TargetUnavailable")
        .then(|| Status::unavailable(format!("{} is {}", title(volume), waiting.message)))
}

/// Next step towards an attachment.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The specification has the attachment.
    Done,
    /// The status is stale, and may omit a node that still writes.
    AwaitStatus,
    /// The node's name has an earlier attachment: one that still drains, or one of a Node object with another
    /// UID.
    CutOffPredecessor,
    /// The attachment may be added.
    Add,
}

fn next_step(volume: &Volume, wanted: &Attachment, mode: Mode) -> Result<Step, Status> {
    let (title, node) = (title(volume), wanted.node.as_str());
    check_usable(volume, node, Some(&wanted.host_nqn))?;
    if volume.is_shared() {
        return Err(Status::failed_precondition(format!(
            "{title} is shared by NFS: stop the pods that use it as ReadWriteMany"
        )));
    }
    match volume
        .spec
        .attachments
        .iter()
        .find(|present| present.node == node && present.host_id == wanted.host_id)
    {
        Some(present) if present == wanted => return Ok(Step::Done),
        Some(present) => {
            let access = if present.read_only { "read-only" } else { "for writing" };
            return Err(Status::already_exists(format!(
                "{title} is attached to node {node} {access}: detach it first"
            )));
        }
        None if volume.is_deleted() => {
            return Err(Status::failed_precondition(format!("{title} is being deleted")));
        }
        None => (),
    }
    // The attached nodes' mode must allow sharing too: a reader is not attached beside a mounted writer.
    let is_shared = matches!(mode, Mode::MultiNodeReaderOnly | Mode::MultiNodeMultiWriter)
        && volume.annotation(MODE_ANNOTATION) == Some(mode.as_str_name());
    let attached = volume.attached_nodes();
    match attached.iter().find(|other| **other != node) {
        Some(other) if !is_shared => Err(Status::failed_precondition(format!(
            "{title} is attached to node {other}, and the access mode allows no second node: stop the pod there; \
             if that node is dead, give it the taint node.kubernetes.io/out-of-service"
        ))),
        _ if attached.contains(node) => Ok(Step::CutOffPredecessor),
        _ if !volume.is_observed() => Ok(Step::AwaitStatus),
        _ => Ok(Step::Add),
    }
}

/// Refuses a volume that the node cannot have under any access mode.
pub(super) fn check_usable(volume: &Volume, node: &str, host_nqn: Option<&String>) -> Result<(), Status> {
    let title = title(volume);
    check_restored(volume)?;
    if volume.awaits_revert() {
        return Err(Status::unavailable(format!(
            "{title} waits for its spec.revert: {}",
            volume.unmet_conditions()
        )));
    }
    if volume.spec.transport.has_sockets() {
        return Err(Status::failed_precondition(format!(
            "{title} is for virtual machines: stop them, then set its spec.transport to tcp"
        )));
    }
    if let Some(host) = volume.spec.allowed_hosts.iter().find(|host| *host == "*" || Some(*host) == host_nqn)
    {
        return Err(Status::failed_precondition(format!(
            "node {node} could never be cut off from {title}: remove {host:?} from its spec.allowedHosts"
        )));
    }
    Ok(())
}

/// Refuses a volume that lacks the data of its backup. Until the volume exists its status has no sealing key,
/// so a node would also be attached without a login.
fn check_restored(volume: &Volume) -> Result<(), Status> {
    let Some(restore) = &volume.spec.restore else { return Ok(()) };
    let title = title(volume);
    old_objects::check_not_created_empty(volume)?;
    if restore.standby {
        Err(Status::failed_precondition(format!(
            "{title} is a standby: promote it by setting spec.restore.standby to false"
        )))
    } else if volume.status.as_ref().is_none_or(|status| status.volume_id.is_none()) {
        Err(Status::unavailable(format!("{title} is being restored: {}", volume.unmet_conditions())))
    } else {
        Ok(())
    }
}

fn is_attached(volume: &Volume, wanted: &Attachment) -> bool {
    let mut observed = volume.status.iter().flat_map(|status| &status.attachments);
    volume.is_observed()
        && observed.any(|entry| entry.host_nqn == wanted.host_nqn && entry.state == AttachmentState::Attached)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    const ONCE: Mode = Mode::SingleNodeWriter;

    fn attachment(node: &str) -> Attachment {
        Attachment {
            node: node.into(),
            host_nqn: format!("nqn.{node}"),
            host_id: node.into(),
            read_only: false,
        }
    }

    /// Returns a volume that was published with `mode`.
    fn volume(mode: Mode, asked: &[Attachment], detaching: Option<&str>) -> Volume {
        let observed =
            Vec::from_iter(detaching.map(|node| json!({"node": node, "hostNqn": "", "state": "Detaching"})));
        let volume = json!({
            "metadata": {"name": "data", "generation": 2, "annotations": {MODE_ANNOTATION: mode.as_str_name()}},
            "spec": {"size": "1Gi", "attachments": asked},
            "status": {"observedGeneration": 2, "attachments": observed},
        });
        serde_json::from_value(volume).unwrap()
    }

    fn step_for_a(volume: &Volume, mode: Mode) -> Result<Step, Code> {
        next_step(volume, &attachment("a"), mode).map_err(|refusal| refusal.code())
    }

    #[test]
    fn a_restore_is_attached_only_with_its_data() {
        let mut volume = volume(ONCE, &[], None);
        volume.spec.restore = Some(basalt_crds::restore::Restore::default());
        assert_eq!(step_for_a(&volume, ONCE), Err(Code::Unavailable));
        volume.status.as_mut().unwrap().volume_id = Some("id".to_owned());
        assert_eq!(step_for_a(&volume, ONCE), Ok(Step::Add));
        let ready = json!({
            "type": "Ready", "status": "False", "reason": "NotRestored", "message": "",
            "lastTransitionTime": "1970-01-01T00:00:00Z",
        });
        volume.status.as_mut().unwrap().conditions.push(serde_json::from_value(ready).unwrap());
        assert_eq!(step_for_a(&volume, ONCE), Err(Code::FailedPrecondition));
    }

    #[test]
    fn a_second_node_needs_the_same_shared_mode_as_the_first() {
        let shared = [Mode::MultiNodeReaderOnly, Mode::MultiNodeMultiWriter];
        let modes = || (1..=7).map(|number| Mode::try_from(number).unwrap());
        for (first, second) in modes().flat_map(|first| modes().map(move |second| (first, second))) {
            let allowed = first == second && shared.contains(&first);
            let expected = if allowed { Ok(Step::Add) } else { Err(Code::FailedPrecondition) };
            assert_eq!(step_for_a(&volume(first, &[attachment("b")], None), second), expected);
            assert_eq!(step_for_a(&volume(first, &[], Some("b")), second), expected, "b still drains");
            assert_eq!(step_for_a(&volume(first, &[], None), second), Ok(Step::Add));
        }
    }

    #[test]
    fn a_volume_of_virtual_machines_is_refused() {
        let mut disk = volume(ONCE, &[], None);
        disk.spec.transport = basalt_crds::volume::Transport::Vhost;
        assert_eq!(step_for_a(&disk, ONCE), Err(Code::FailedPrecondition));
    }

    #[test]
    fn the_attachment_of_a_shares_server_is_not_given_to_a_pod() {
        let mut shared = volume(ONCE, &[attachment("a")], None);
        shared.annotations_mut().insert(basalt_crds::share::STATE_ANNOTATION.into(), "{}".into());
        assert_eq!(step_for_a(&shared, ONCE), Err(Code::FailedPrecondition));
    }

    #[test]
    fn only_a_volume_that_nobody_wants_is_waited_for() {
        assert!(is_draining(&volume(ONCE, &[], Some("b"))));
        assert!(!is_draining(&volume(ONCE, &[attachment("b")], Some("b"))));
        assert!(!is_draining(&volume(ONCE, &[], None)));
        let mut share = volume(ONCE, &[attachment("server")], None);
        share.annotations_mut().insert(basalt_crds::share::STATE_ANNOTATION.into(), "{}".into());
        assert!(is_draining(&share), "its server is being stopped");
    }

    #[test]
    fn a_stale_status_proves_nothing() {
        let mut stale = volume(ONCE, &[], None);
        stale.metadata.generation = Some(3);
        assert_eq!(step_for_a(&stale, ONCE), Ok(Step::AwaitStatus));
        assert!(!stale.has_cut_off("b"));
    }

    #[test]
    fn an_earlier_attachment_of_the_node_is_kept_refused_or_cut_off() {
        let step = |present| step_for_a(&volume(ONCE, &[present], None), ONCE);
        assert_eq!(step(attachment("a")), Ok(Step::Done));
        assert_eq!(step(Attachment { read_only: true, ..attachment("a") }), Err(Code::AlreadyExists));
        assert_eq!(step(Attachment { node: "a".into(), ..attachment("old") }), Ok(Step::CutOffPredecessor));
        assert_eq!(step_for_a(&volume(ONCE, &[], Some("a")), ONCE), Ok(Step::CutOffPredecessor));
    }

    #[test]
    fn a_node_that_could_not_be_cut_off_is_refused() {
        for (host, expected) in [
            ("*", Err(Code::FailedPrecondition)),
            ("nqn.a", Err(Code::FailedPrecondition)),
            ("nqn.b", Ok(Step::Add)),
        ] {
            let mut open = volume(ONCE, &[], None);
            open.spec.allowed_hosts = vec![host.to_owned()];
            assert_eq!(step_for_a(&open, ONCE), expected);
        }
    }
}
