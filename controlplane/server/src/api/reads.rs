//! Methods that only read the state. Every member answers them itself.

use basalt_core::{Read, ReadResult};
use basalt_proto::api::{self, get_snapshot_request, get_volume_request};
use basalt_wire as wire;
use tonic::{Request, Response, Status};

use super::fields::{field, node_name, page, snapshot_name, volume_name};
use super::not_found;
use crate::edge::{self, Edge};
use crate::errors;

pub(super) async fn get_node(
    edge: &Edge,
    request: Request<api::GetNodeRequest>,
) -> Result<Response<api::GetNodeResponse>, Status> {
    let (_, message) = edge::open(request)?;
    match edge.read(Read::Node(node_name(&message.name)?)).await? {
        (revision, ReadResult::Node(Some(node))) => Ok(Response::new(api::GetNodeResponse {
            node: Some(wire::node::encode(&node)),
            revision: revision.0,
        })),
        (_, ReadResult::Node(None)) => Err(not_found(format!("there is no node {}", message.name))),
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn list_nodes(
    edge: &Edge,
    request: Request<api::ListNodesRequest>,
) -> Result<Response<api::ListNodesResponse>, Status> {
    let (_, message) = edge::open(request)?;
    match edge.read(Read::Nodes(page(message.page_size, message.page_token))).await? {
        (revision, ReadResult::Nodes { items, next }) => Ok(Response::new(api::ListNodesResponse {
            nodes: items.iter().map(|node| wire::node::encode(node)).collect(),
            next_page_token: next.unwrap_or_default(),
            revision: revision.0,
        })),
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn get_volume(
    edge: &Edge,
    request: Request<api::GetVolumeRequest>,
) -> Result<Response<api::GetVolumeResponse>, Status> {
    let (_, message) = edge::open(request)?;
    let (read, missing) = match field("key", message.key)? {
        get_volume_request::Key::Name(name) => {
            (Read::Volume(volume_name(&name)?), format!("there is no volume {name}"))
        }
        get_volume_request::Key::VolumeId(id) => {
            let parsed = wire::uuid("volume_id", &id).map_err(|error| errors::invalid(&error))?;
            (Read::VolumeById(parsed), format!("there is no volume with id {id}"))
        }
    };
    match edge.read(read).await? {
        (revision, ReadResult::Volume(Some(volume))) => Ok(Response::new(api::GetVolumeResponse {
            volume: Some(wire::volume::encode(&volume)),
            revision: revision.0,
        })),
        (_, ReadResult::Volume(None)) => Err(not_found(missing)),
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn list_volumes(
    edge: &Edge,
    request: Request<api::ListVolumesRequest>,
) -> Result<Response<api::ListVolumesResponse>, Status> {
    let (_, message) = edge::open(request)?;
    match edge.read(Read::Volumes(page(message.page_size, message.page_token))).await? {
        (revision, ReadResult::Volumes { items, next }) => Ok(Response::new(api::ListVolumesResponse {
            volumes: items.iter().map(|volume| wire::volume::encode(volume)).collect(),
            next_page_token: next.unwrap_or_default(),
            revision: revision.0,
        })),
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn get_snapshot(
    edge: &Edge,
    request: Request<api::GetSnapshotRequest>,
) -> Result<Response<api::GetSnapshotResponse>, Status> {
    let (_, message) = edge::open(request)?;
    let (read, missing) = match field("key", message.key)? {
        get_snapshot_request::Key::Name(name) => {
            (Read::Snapshot(snapshot_name(&name)?), format!("there is no snapshot {name}"))
        }
        get_snapshot_request::Key::SnapshotId(id) => {
            let parsed = wire::uuid("snapshot_id", &id).map_err(|error| errors::invalid(&error))?;
            (Read::SnapshotById(parsed), format!("there is no snapshot with id {id}"))
        }
    };
    match edge.read(read).await? {
        (revision, ReadResult::Snapshot(Some(snapshot))) => Ok(Response::new(api::GetSnapshotResponse {
            snapshot: Some(wire::snapshot::encode(&snapshot)),
            revision: revision.0,
        })),
        (_, ReadResult::Snapshot(None)) => Err(not_found(missing)),
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn list_snapshots(
    edge: &Edge,
    request: Request<api::ListSnapshotsRequest>,
) -> Result<Response<api::ListSnapshotsResponse>, Status> {
    let (_, message) = edge::open(request)?;
    match edge.read(Read::Snapshots(page(message.page_size, message.page_token))).await? {
        (revision, ReadResult::Snapshots { items, next }) => Ok(Response::new(api::ListSnapshotsResponse {
            snapshots: items.iter().map(|snapshot| wire::snapshot::encode(snapshot)).collect(),
            next_page_token: next.unwrap_or_default(),
            revision: revision.0,
        })),
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn list_trash(
    edge: &Edge,
    request: Request<api::ListTrashRequest>,
) -> Result<Response<api::ListTrashResponse>, Status> {
    let (_, message) = edge::open(request)?;
    let id = wire::optional_uuid("id", &message.id).map_err(|error| errors::invalid(&error))?;
    let all = || Read::Trash(page(message.page_size, message.page_token));
    match edge.read(id.map_or_else(all, Read::TrashById)).await? {
        (revision, ReadResult::Trash { items, next, volume, retention }) => {
            Ok(Response::new(api::ListTrashResponse {
                trash: items.iter().map(wire::trash::encode).collect(),
                next_page_token: next.unwrap_or_default(),
                revision: revision.0,
                retention_ms: retention.0,
                volume: volume.as_deref().map(wire::volume::encode),
            }))
        }
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn list_space(
    edge: &Edge,
    request: Request<api::ListSpaceRequest>,
) -> Result<Response<api::ListSpaceResponse>, Status> {
    let (_, message) = edge::open(request)?;
    let id = wire::optional_uuid("id", &message.id).map_err(|error| errors::invalid(&error))?;
    let all = || Read::Space(page(message.page_size, message.page_token));
    match edge.read(id.map_or_else(all, Read::SpaceById)).await? {
        (revision, ReadResult::Space { items, next }) => Ok(Response::new(api::ListSpaceResponse {
            space: items.iter().map(wire::space::encode).collect(),
            next_page_token: next.unwrap_or_default(),
            revision: revision.0,
        })),
        _ => Err(edge::mismatch()),
    }
}

pub(super) async fn list_cordons(
    edge: &Edge,
    request: Request<api::ListCordonsRequest>,
) -> Result<Response<api::ListCordonsResponse>, Status> {
    edge::open(request)?;
    let (revision, ReadResult::Cluster(view)) = edge.read(Read::Cluster).await? else {
        return Err(edge::mismatch());
    };
    let cordons = view.cordons.iter().map(|(node, cordon)| wire::cordon::encode(node, cordon)).collect();
    Ok(Response::new(api::ListCordonsResponse { cordons, revision: revision.0 }))
}

pub(super) async fn get_cluster_status(
    edge: &Edge,
    request: Request<api::GetClusterStatusRequest>,
) -> Result<Response<api::GetClusterStatusResponse>, Status> {
    edge::open(request)?;
    let (revision, ReadResult::Cluster(view)) = edge.read(Read::Cluster).await? else {
        return Err(edge::mismatch());
    };
    let total = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    Ok(Response::new(api::GetClusterStatusResponse {
        cluster_id: view.cluster.map(|cluster| cluster.to_string()).unwrap_or_default(),
        cluster_name: edge.cluster_name.to_string(),
        incarnation: view.incarnation.0,
        feature_level: view.level.0,
        repair_policy: Some(wire::replicas::encode_repair(view.repair)),
        answered_by: edge.driver.status().borrow().id.get(),
        leader_id: view.leader.map_or(0, basalt_model::MemberId::get),
        term: view.term,
        revision: revision.0,
        members_total: total(view.members.len()),
        nodes_total: total(view.nodes),
        volumes_total: total(view.volumes),
        snapshots_total: total(view.snapshots),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }))
}
