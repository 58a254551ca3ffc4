//! Calls on existing volumes: deletion, expansion, validation and listing.

use std::collections::BTreeMap;

use basalt_crds::share::{Request, is_companion};
use basalt_crds::{Volume, format_bytes};
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::json;
use tonic::Status;

use super::backups::Handle;
use super::objects::{Object, title};
use super::parameters::{ATTACH_ANNOTATION, AUTHENTICATION_ANNOTATION, Parameters};
use super::publish::await_release;
use super::size::{Range, bytes};
use super::{Call, locality, shares, snapshots};
use crate::capability::Capability;
use crate::context::{ATTACH, AUTHENTICATION, required_proof};
use crate::errors::{apiserver, required};
use crate::signed;
use crate::v1::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use crate::v1::{
    self, controller_get_volume_response, list_volumes_response, validate_volume_capabilities_response,
};

/// Annotation of a clone with the name of its original.
pub(super) const CLONED_FROM_ANNOTATION: &str = "basalt.storage/cloned-from";

pub(super) async fn delete(
    call: Call,
    request: v1::DeleteVolumeRequest,
) -> Result<v1::DeleteVolumeResponse, Status> {
    let name = required("volume_id", &request.volume_id)?;
    while let Some(volume) = call.volumes.get(name).await? {
        // Somebody else's deletion ends with the object, and that is this call's success.
        let volume = match await_release(&call, volume).await {
            Err(error) if error.code() == tonic::Code::Aborted => continue,
            volume => volume?,
        };
        let clients = Request::of(&volume).unwrap_or_default().clients;
        if let Some(node) = clients.keys().map(String::as_str).chain(volume.attached_nodes()).next() {
            let message = format!(
                "{} is attached to node {node}: it can be deleted once it is detached",
                title(&volume)
            );
            return Err(Status::failed_precondition(message));
        }
        if call.volumes.delete(volume).await? {
            break;
        }
    }
    snapshots::delete_temporary(&call, name).await?;
    Ok(v1::DeleteVolumeResponse {})
}

pub(super) async fn expand(
    call: Call,
    request: v1::ControllerExpandVolumeRequest,
) -> Result<v1::ControllerExpandVolumeResponse, Status> {
    let name = required("volume_id", &request.volume_id)?;
    if request.capacity_range.is_none() {
        return Err(Status::invalid_argument("capacity_range is required"));
    }
    let wanted = Range::parse(request.capacity_range)?.fit(0)?;
    let volume = loop {
        let volume = call.volumes.require(name).await?;
        let is_asked = volume.spec.size.bytes().is_ok_and(|asked| asked >= wanted);
        // A refused size may be replaced by a smaller one: a user may lower a claim whose expansion has
        // failed.
        if served_size(&volume) >= wanted || (is_asked && volume.refusal().is_none()) {
            break volume;
        }
        if let Some(volume) =
            call.volumes.patch(&volume, json!({"spec": {"size": format_bytes(wanted)}})).await?
        {
            break volume;
        }
    };
    let decided = |volume: &Volume| served_size(volume) >= wanted || volume.refusal().is_some();
    let volume = call.volumes.wait(volume, "grown", decided).await?;
    let (bytes, is_shared) = (served_size(&volume), volume.is_shared());
    if let Some(refusal) = volume.refusal().filter(|_| bytes < wanted) {
        return Err(refusal);
    }
    shares::await_growth(&call, volume, wanted).await?;
    // A raw device needs the node too: ublk and loop devices do not grow by themselves.
    Ok(v1::ControllerExpandVolumeResponse {
        capacity_bytes: signed(bytes),
        node_expansion_required: !is_shared,
    })
}

pub(super) async fn validate(
    call: Call,
    request: v1::ValidateVolumeCapabilitiesRequest,
) -> Result<v1::ValidateVolumeCapabilitiesResponse, Status> {
    let v1::ValidateVolumeCapabilitiesRequest {
        volume_id,
        volume_context,
        volume_capabilities,
        parameters,
        mutable_parameters,
    } = request;
    if volume_capabilities.is_empty() {
        return Err(Status::invalid_argument("volume_capabilities is required"));
    }
    let volume = call.volumes.require(required("volume_id", &volume_id)?).await?;
    let checked = capabilities(&volume_capabilities, &volume_context)
        .and(required_proof(&volume_context))
        .and(Parameters::parse_with(&parameters, &mutable_parameters));
    let message = match checked {
        Ok(checked) if parameters.is_empty() && checked.attributes.describe(&volume) => String::new(),
        Ok(checked) if checked.describe(&volume) => String::new(),
        Ok(_) => format!("{} has other parameters", title(&volume)),
        Err(refusal) => refusal.message().to_owned(),
    };
    let confirmed = validate_volume_capabilities_response::Confirmed {
        volume_context,
        volume_capabilities,
        parameters,
        mutable_parameters,
    };
    Ok(v1::ValidateVolumeCapabilitiesResponse { confirmed: message.is_empty().then_some(confirmed), message })
}

pub(super) async fn get(
    call: Call,
    request: v1::ControllerGetVolumeRequest,
) -> Result<v1::ControllerGetVolumeResponse, Status> {
    let volume = call.volumes.require(required("volume_id", &request.volume_id)?).await?;
    let status = controller_get_volume_response::VolumeStatus {
        published_node_ids: published_nodes(&volume, &node_uids(&call).await?),
        volume_condition: Some(condition(&volume)),
    };
    Ok(v1::ControllerGetVolumeResponse { volume: Some(describe(&volume)), status: Some(status) })
}

/// Lists all volumes, including those that the driver did not create: a PersistentVolume may name one, and
/// the attacher compares this list with its own.
pub(super) async fn list(
    call: Call,
    request: v1::ListVolumesRequest,
) -> Result<v1::ListVolumesResponse, Status> {
    let (mut volumes, next_token) = call.volumes.page(request.max_entries, &request.starting_token).await?;
    volumes.retain(|volume| !is_companion(&volume.name_any()));
    let uids = node_uids(&call).await?;
    let entries = volumes.iter().map(|volume| list_volumes_response::Entry {
        volume: Some(describe(volume)),
        status: Some(list_volumes_response::VolumeStatus {
            published_node_ids: published_nodes(volume, &uids),
            volume_condition: Some(condition(volume)),
        }),
    });
    Ok(v1::ListVolumesResponse { entries: entries.collect(), next_token })
}

/// Checks capabilities against a class's parameters or a volume context.
pub(super) fn capabilities(
    given: &[v1::VolumeCapability],
    values: &BTreeMap<String, String>,
) -> Result<Vec<Capability>, Status> {
    let parse = |one| Capability::parse(Some(one)).and_then(|it| shares::check(&it, values).map(|()| it));
    given.iter().map(parse).collect()
}

/// Converts a volume to its CSI message.
pub(super) fn describe(volume: &Volume) -> v1::Volume {
    let context = [(ATTACH, ATTACH_ANNOTATION), (AUTHENTICATION, AUTHENTICATION_ANNOTATION)]
        .map(|(key, annotation)| Some((key.to_owned(), volume.annotation(annotation)?.to_owned())));
    v1::Volume {
        capacity_bytes: signed(size(volume)),
        volume_id: volume.name_any(),
        volume_context: context.into_iter().flatten().collect(),
        accessible_topology: locality::topology(volume),
        content_source: source(volume).map(|source| v1::VolumeContentSource { r#type: Some(source) }),
    }
}

pub(super) fn source(volume: &Volume) -> Option<Source> {
    let snapshot_id = match &volume.spec.restore {
        Some(restore) => Handle { target: &restore.target, id: &restore.backup_id }.to_string(),
        None => volume.spec.source.as_ref()?.snapshot.clone(),
    };
    Some(match volume.annotation(CLONED_FROM_ANNOTATION) {
        Some(original) => Source::Volume(VolumeSource { volume_id: original.to_owned() }),
        None => Source::Snapshot(SnapshotSource { snapshot_id }),
    })
}

/// Returns the size that hosts see, or will see once the volume exists.
pub(super) fn size(volume: &Volume) -> u64 {
    match served_size(volume) {
        0 => volume.spec.size.bytes().unwrap_or(0),
        served => served,
    }
}

fn served_size(volume: &Volume) -> u64 {
    bytes(volume.status.as_ref().and_then(|status| status.size.as_ref()))
}

/// Returns the UID of each Node by its name.
async fn node_uids(call: &Call) -> Result<BTreeMap<String, String>, Status> {
    let nodes =
        Api::<Node>::all(call.kube.clone()).list_metadata(&ListParams::default()).await.map_err(apiserver)?;
    Ok(nodes.into_iter().filter_map(|node| node.metadata.name.zip(node.metadata.uid)).collect())
}

/// Returns the attached nodes, except one whose attachment belongs to an earlier Node object of its name. The
/// attacher then publishes again, which revokes the earlier machine's access (`ReconcileVA` in
/// external-attacher, `pkg/controller/csi_handler.go`).
fn published_nodes(volume: &Volume, uids: &BTreeMap<String, String>) -> Vec<String> {
    if shares::was_last_mode(volume) {
        return Request::of(volume).unwrap_or_default().clients.into_keys().collect();
    }
    let mut nodes = volume.attached_nodes();
    for attachment in &volume.spec.attachments {
        if uids.get(&attachment.node).is_some_and(|uid| *uid != attachment.host_id) {
            nodes.remove(attachment.node.as_str());
        }
    }
    nodes.into_iter().map(str::to_owned).collect()
}

fn condition(volume: &Volume) -> v1::VolumeCondition {
    if let Some(message) = shares::trouble(volume) {
        return v1::VolumeCondition { abnormal: true, message };
    }
    // The reason says more than the status: a volume in a read-only pool is ready too.
    let (abnormal, message) = match volume.condition("Ready") {
        Some(ready) if ready.reason == "Online" => (false, ready.reason.as_str()),
        Some(ready) => (true, ready.message.as_str()),
        None => (true, "the operator has not seen the volume yet"),
    };
    v1::VolumeCondition { abnormal, message: message.to_owned() }
}
