//! The service `basalt.api.v1.ControlPlane`.

mod fields;
mod reads;

use std::pin::Pin;

use basalt_model::{Mutation, RunningTime};
use basalt_proto::api::{
    self, control_plane_client::ControlPlaneClient, control_plane_server::ControlPlane, purge_trash_request,
};
use basalt_wire::{self as wire, WireError};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use self::fields::{field, node_name, snapshot_name, volume_name};
use crate::{
    driver::About,
    edge::{self, Changed, Edge},
    errors, watch,
};

/// The service.
#[derive(Debug, Clone)]
pub(crate) struct ControlPlaneService {
    edge: Edge,
    watches: watch::Watches,
}

impl ControlPlaneService {
    pub(crate) fn new(edge: Edge) -> Self {
        Self { edge, watches: watch::Watches::new() }
    }
}

/// Executes a mutation here, or forwards the original message to the leader and returns its answer.
macro_rules! change_or_forward {
    ($service:ident, $caller:ident, $id:ident, $mutation:expr, $about:expr, $message:ident, $method:ident) => {
        match $service.edge.change(&$caller, $id, $mutation, $about).await? {
            Changed::Here(done) => done,
            Changed::AtLeader(channel) => {
                let request = $service.edge.forwarded(&$caller, $message)?;
                return ControlPlaneClient::new(channel).$method(request).await;
            }
        }
    };
}

/// Defines a method of the service. `async_trait` does not look into macros, so this writes the signature
/// that it gives to an `async fn`.
macro_rules! method {
    ($method:ident, $asked:ident, $answer:ident, |$service:ident, $request:ident| $body:expr) => {
        fn $method<'service, 'future>(
            &'service self,
            $request: Request<api::$asked>,
        ) -> Pin<Box<dyn Future<Output = Result<Response<api::$answer>, Status>> + Send + 'future>>
        where
            'service: 'future,
            Self: 'future,
        {
            let $service = self;
            Box::pin(async move { $body })
        }
    };
}

/// Defines a method that a function of another module answers.
macro_rules! delegate {
    ($method:ident, $asked:ident, $answer:ident, $function:path) => {
        method!($method, $asked, $answer, |service, request| $function(&service.edge, request).await);
    };
}

/// Defines a method that makes a mutation of the message and its owner's UID, and answers with the revision.
macro_rules! change {
    ($method:ident, $asked:ident, $answer:ident, |$message:ident, $uid:pat_param| $mutation:expr) => {
        method!($method, $asked, $answer, |service, request| {
            let (caller, $message) = edge::open(request)?;
            let (id, $uid) = edge::context($message.context.as_ref())?;
            let mutation = $mutation;
            let done = change_or_forward!(service, caller, id, mutation, About::Nothing, $message, $method);
            Ok(Response::new(api::$answer { revision: done.revision.0 }))
        });
    };
}

#[tonic::async_trait]
impl ControlPlane for ControlPlaneService {
    delegate!(get_node, GetNodeRequest, GetNodeResponse, reads::get_node);
    delegate!(list_nodes, ListNodesRequest, ListNodesResponse, reads::list_nodes);
    delegate!(get_volume, GetVolumeRequest, GetVolumeResponse, reads::get_volume);
    delegate!(list_volumes, ListVolumesRequest, ListVolumesResponse, reads::list_volumes);
    delegate!(list_cordons, ListCordonsRequest, ListCordonsResponse, reads::list_cordons);
    delegate!(plan_rebalance, PlanRebalanceRequest, PlanRebalanceResponse, crate::balance::plan);
    delegate!(get_balance, GetBalanceRequest, GetBalanceResponse, crate::balance::get);
    delegate!(get_quotas, GetQuotasRequest, GetQuotasResponse, crate::quotas::get);
    delegate!(list_namespaces, ListNamespacesRequest, ListNamespacesResponse, crate::quotas::list);
    delegate!(list_keys, ListKeysRequest, ListKeysResponse, crate::keys::list);
    delegate!(supply_keys, SupplyKeysRequest, SupplyKeysResponse, crate::keys::supply);
    delegate!(list_changes, ListChangesRequest, ListChangesResponse, crate::calls::list_changes);
    delegate!(call_node, CallNodeRequest, CallNodeResponse, crate::calls::call_node);
    delegate!(get_snapshot, GetSnapshotRequest, GetSnapshotResponse, reads::get_snapshot);
    delegate!(list_snapshots, ListSnapshotsRequest, ListSnapshotsResponse, reads::list_snapshots);
    delegate!(list_space, ListSpaceRequest, ListSpaceResponse, reads::list_space);
    delegate!(list_trash, ListTrashRequest, ListTrashResponse, reads::list_trash);
    delegate!(
        get_cluster_status,
        GetClusterStatusRequest,
        GetClusterStatusResponse,
        reads::get_cluster_status
    );

    async fn put_node(
        &self,
        request: Request<api::PutNodeRequest>,
    ) -> Result<Response<api::PutNodeResponse>, Status> {
        let (caller, message) = edge::open(request)?;
        let (id, uid) = edge::context(message.context.as_ref())?;
        let name = node_name(&message.name)?;
        let spec = field("spec", message.spec.clone())?;
        let spec = wire::node::decode_spec(spec).map_err(|error| errors::invalid(&error))?;
        let mutation = Mutation::PutNode { name: name.clone(), uid, spec };
        let done = change_or_forward!(self, caller, id, mutation, About::Node(name), message, put_node);
        let node = shown(done.node.as_ref().map(wire::node::encode), "the node")?;
        Ok(Response::new(api::PutNodeResponse { node: Some(node), revision: done.revision.0 }))
    }

    change!(delete_node, DeleteNodeRequest, DeleteNodeResponse, |message, uid| {
        Mutation::DeleteNode { name: node_name(&message.name)?, uid }
    });

    change!(unbind_node, UnbindNodeRequest, UnbindNodeResponse, |message, _| {
        Mutation::UnbindNode { name: node_name(&message.name)? }
    });

    change!(rename_node, RenameNodeRequest, RenameNodeResponse, |message, _| {
        Mutation::RenameNode { from: node_name(&message.from)?, to: node_name(&message.to)? }
    });

    change!(abandon_node, AbandonNodeRequest, AbandonNodeResponse, |message, _| {
        Mutation::AbandonNode { name: node_name(&message.name)? }
    });

    change!(abandon_pool, AbandonPoolRequest, AbandonPoolResponse, |message, _| {
        let pool = wire::name("pool", &message.pool).map_err(|error| errors::invalid(&error))?;
        Mutation::AbandonPool { node: node_name(&message.node)?, pool }
    });

    async fn create_volume(
        &self,
        request: Request<api::CreateVolumeRequest>,
    ) -> Result<Response<api::CreateVolumeResponse>, Status> {
        let (caller, message) = edge::open(request)?;
        let (id, uid) = edge::context(message.context.as_ref())?;
        let spec = field("spec", message.spec.clone())?;
        let mutation = Mutation::CreateVolume {
            name: volume_name(&message.name)?,
            uid,
            adopt: wire::optional_uuid("adopt_volume_id", &message.adopt_volume_id)
                .map_err(|error| errors::invalid(&error))?,
            spec: wire::volume::decode_spec(spec).map_err(|error| errors::invalid(&error))?,
        };
        let done = change_or_forward!(self, caller, id, mutation, About::Volume, message, create_volume);
        let volume = shown(done.volume.as_ref().map(wire::volume::encode), "the volume")?;
        Ok(Response::new(api::CreateVolumeResponse { volume: Some(volume), revision: done.revision.0 }))
    }

    async fn update_volume(
        &self,
        request: Request<api::UpdateVolumeRequest>,
    ) -> Result<Response<api::UpdateVolumeResponse>, Status> {
        let (caller, message) = edge::open(request)?;
        let (id, uid) = edge::context(message.context.as_ref())?;
        let change = wire::volume::decode_change(message.clone()).map_err(|error| errors::invalid(&error))?;
        let mutation = Mutation::UpdateVolume { name: volume_name(&message.name)?, uid, change };
        let done = change_or_forward!(self, caller, id, mutation, About::Volume, message, update_volume);
        let volume = shown(done.volume.as_ref().map(wire::volume::encode), "the volume")?;
        Ok(Response::new(api::UpdateVolumeResponse { volume: Some(volume), revision: done.revision.0 }))
    }

    change!(set_attachments, SetAttachmentsRequest, SetAttachmentsResponse, |message, uid| {
        let change = wire::attachment::decode_change(&message).map_err(|error| errors::invalid(&error))?;
        Mutation::SetAttachments { name: volume_name(&message.name)?, uid, change }
    });

    change!(revert_volume, RevertVolumeRequest, RevertVolumeResponse, |message, uid| {
        let request =
            wire::revert::decode_request(message.revert.as_ref()).map_err(|error| errors::invalid(&error))?;
        Mutation::RevertVolume { name: volume_name(&message.name)?, uid, request }
    });

    change!(set_claim_record, SetClaimRecordRequest, SetClaimRecordResponse, |message, uid| {
        let (name, record) = (volume_name(&message.name)?, message.record.clone());
        Mutation::SetClaimRecord { name, uid, record }
    });

    change!(delete_volume, DeleteVolumeRequest, DeleteVolumeResponse, |message, uid| {
        let retention = message.retention_ms.map(RunningTime);
        Mutation::DeleteVolume { name: volume_name(&message.name)?, uid, retention }
    });

    change!(release_volume, ReleaseVolumeRequest, ReleaseVolumeResponse, |message, uid| {
        Mutation::ReleaseVolume { name: volume_name(&message.name)?, uid }
    });

    change!(move_target, MoveTargetRequest, MoveTargetResponse, |message, _| {
        let to = wire::optional_name("to_node", &message.to_node).map_err(|error| errors::invalid(&error))?;
        Mutation::MoveTarget { name: volume_name(&message.name)?, to }
    });

    change!(scrub_volume, ScrubVolumeRequest, ScrubVolumeResponse, |message, _| {
        Mutation::ScrubVolume { name: volume_name(&message.name)? }
    });

    change!(rotate_link_keys, RotateLinkKeysRequest, RotateLinkKeysResponse, |message, _| {
        let name = wire::optional_name("name", &message.name).map_err(|error| errors::invalid(&error))?;
        Mutation::RotateLinkKeys { name }
    });

    change!(accept_loss, AcceptLossRequest, AcceptLossResponse, |message, _| {
        Mutation::AcceptLoss { name: volume_name(&message.name)?, node: node_name(&message.node)? }
    });

    change!(set_cordon, SetCordonRequest, SetCordonResponse, |message, _| {
        let cordon = message.cordon.as_ref().map(wire::cordon::decode_request).transpose();
        let cordon = cordon.map_err(|error| errors::invalid(&error))?;
        Mutation::SetCordon { node: node_name(&message.node)?, cordon }
    });

    change!(set_drain, SetDrainRequest, SetDrainResponse, |message, _| {
        let drain = wire::replicas::decode_drain(field("drain", message.drain.as_ref())?)
            .map_err(|error| errors::invalid(&error))?;
        Mutation::SetDrain { node: node_name(&message.node)?, drain, active: message.active }
    });

    change!(set_repair_policy, SetRepairPolicyRequest, SetRepairPolicyResponse, |message, _| {
        Mutation::SetRepairPolicy { policy: wire::replicas::decode_repair(field("policy", message.policy)?) }
    });

    change!(change_balance, ChangeBalanceRequest, ChangeBalanceResponse, |message, _| {
        let change = wire::balance::decode_request(message.change.clone());
        Mutation::Balance(change.map_err(|error| errors::invalid(&error))?)
    });

    change!(change_key, ChangeKeyRequest, ChangeKeyResponse, |message, _| {
        let key = wire::uuid("id", &message.id).map_err(|error| errors::invalid(&error))?;
        let change = wire::keys::decode_change(message.change.clone());
        Mutation::ChangeKey { id: key, change: change.map_err(|error| errors::invalid(&error))? }
    });

    async fn create_snapshot(
        &self,
        request: Request<api::CreateSnapshotRequest>,
    ) -> Result<Response<api::CreateSnapshotResponse>, Status> {
        let (caller, message) = edge::open(request)?;
        let (id, uid) = edge::context(message.context.as_ref())?;
        let mutation = Mutation::CreateSnapshot {
            name: snapshot_name(&message.name)?,
            uid,
            volume: wire::name("volume", &message.volume).map_err(|error| errors::invalid(&error))?,
            adopt: wire::optional_uuid("adopt_snapshot_id", &message.adopt_snapshot_id)
                .map_err(|error| errors::invalid(&error))?,
        };
        let done = change_or_forward!(self, caller, id, mutation, About::Snapshot, message, create_snapshot);
        let snapshot = shown(done.snapshot.as_ref().map(wire::snapshot::encode), "the snapshot")?;
        Ok(Response::new(api::CreateSnapshotResponse { snapshot: Some(snapshot), revision: done.revision.0 }))
    }

    async fn import_snapshot(
        &self,
        request: Request<api::ImportSnapshotRequest>,
    ) -> Result<Response<api::ImportSnapshotResponse>, Status> {
        let (caller, message) = edge::open(request)?;
        let (id, uid) = edge::context(message.context.as_ref())?;
        let request = wire::import::decode_request(&message).map_err(|error| errors::invalid(&error))?;
        let mutation = Mutation::ImportSnapshot { name: snapshot_name(&message.name)?, uid, request };
        let done = change_or_forward!(self, caller, id, mutation, About::Snapshot, message, import_snapshot);
        let snapshot = shown(done.snapshot.as_ref().map(wire::snapshot::encode), "the snapshot")?;
        Ok(Response::new(api::ImportSnapshotResponse { snapshot: Some(snapshot), revision: done.revision.0 }))
    }

    change!(delete_snapshot, DeleteSnapshotRequest, DeleteSnapshotResponse, |message, uid| {
        Mutation::DeleteSnapshot { name: snapshot_name(&message.name)?, uid }
    });

    change!(release_snapshot, ReleaseSnapshotRequest, ReleaseSnapshotResponse, |message, uid| {
        Mutation::ReleaseSnapshot { name: snapshot_name(&message.name)?, uid }
    });

    async fn mark_expendable(
        &self,
        request: Request<api::MarkExpendableRequest>,
    ) -> Result<Response<api::MarkExpendableResponse>, Status> {
        let (caller, message) = edge::open(request)?;
        let (id, _) = edge::context(message.context.as_ref())?;
        let snapshot =
            wire::uuid("snapshot_id", &message.snapshot_id).map_err(|error| errors::invalid(&error))?;
        match self.edge.mark_expendable(&caller, id, snapshot).await? {
            Changed::Here(done) => {
                Ok(Response::new(api::MarkExpendableResponse { revision: done.revision.0 }))
            }
            Changed::AtLeader(channel) => {
                ControlPlaneClient::new(channel).mark_expendable(self.edge.forwarded(&caller, message)?).await
            }
        }
    }

    change!(purge_trash, PurgeTrashRequest, PurgeTrashResponse, |message, _| {
        let which = match field("which", message.which.clone())? {
            purge_trash_request::Which::All(true) => None,
            purge_trash_request::Which::All(false) => {
                return Err(errors::invalid(&WireError::Missing { field: "which" }));
            }
            purge_trash_request::Which::Id(id) => {
                Some(wire::uuid("id", &id).map_err(|error| errors::invalid(&error))?)
            }
        };
        Mutation::PurgeTrash { id: which }
    });

    change!(set_trash_retention, SetTrashRetentionRequest, SetTrashRetentionResponse, |message, _| {
        Mutation::SetRetention { retention: RunningTime(message.retention_ms) }
    });

    change!(set_quotas, SetQuotasRequest, SetQuotasResponse, |message, _| {
        let quotas = wire::quota::decode(field("quotas", message.quotas.as_ref())?);
        Mutation::SetQuotas { quotas: quotas.map_err(|error| errors::invalid(&error))? }
    });

    type WatchStream = ReceiverStream<Result<api::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<api::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (_, message) = edge::open(request)?;
        self.watches.start(self.edge.clone(), message).map(Response::new)
    }
}

fn not_found(message: String) -> Status {
    errors::status(Code::NotFound, api::Reason::NotFound, message)
}

/// Returns the object that a mutation produced. It is missing if the request is a retry and the object has
/// been deleted since.
fn shown<T>(object: Option<T>, what: &str) -> Result<T, Status> {
    object.ok_or_else(|| not_found(format!("{what} of this request has been deleted since")))
}
