//! The controller service: CSI calls as changes of `Volume` and `Snapshot` objects.
//!
//! No change depends on state or a lock in this process. A call reads an object, writes it with its
//! resourceVersion as the precondition, and waits for the operator's status. So any call can be cut short and
//! repeated, also by another process.

mod attributes;
mod backups;
mod capacity;
mod create;
mod group_backups;
mod groups;
mod locality;
mod objects;
mod old_objects;
mod orphans;
mod parameters;
mod publish;
mod shares;
mod size;
mod snapshots;
mod volumes;

use std::time::Duration;

use basalt_crds::{Backup, GroupSnapshot, Snapshot, Volume};
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

pub use self::groups::group_service;
use self::objects::Objects;
pub use self::old_objects::label_old_objects;
pub use self::orphans::collect_groups;
use crate::v1;
use crate::v1::controller_server::{Controller, ControllerServer};
use crate::v1::controller_service_capability::{Rpc, Type, rpc};

/// Timeout of a call. It then fails with `DEADLINE_EXCEEDED`, and a retry continues where it stopped.
const CALL_TIME_MAX: Duration = Duration::from_secs(60);

/// Values for the parameters that a class leaves out.
#[derive(Clone, Copy, Debug)]
pub struct Defaults {
    /// Thin provisioning.
    pub thin: bool,
    /// Number of replicas; `None` leaves it to the control plane.
    pub replicas: Option<u8>,
}

/// Numbers of replicas that a volume can have.
pub const REPLICAS: std::ops::RangeInclusive<u8> = 1..=3;

/// Returns the controller service.
pub fn service(kube: kube::Client, defaults: Defaults) -> ControllerServer<impl Controller> {
    ControllerServer::new(Service::new(kube, defaults))
}

struct Service {
    kube: kube::Client,
    defaults: Defaults,
    nodes: capacity::NodeCache,
}

/// Context of one call.
struct Call {
    kube: kube::Client,
    defaults: Defaults,
    volumes: Objects<Volume>,
    snapshots: Objects<Snapshot>,
    backups: Objects<Backup>,
    groups: Objects<GroupSnapshot>,
}

type Answer<T> = Result<Response<T>, Status>;

impl Service {
    fn new(kube: kube::Client, defaults: Defaults) -> Self {
        Self { kube, defaults, nodes: capacity::NodeCache::default() }
    }

    async fn answer<In, Out, F>(
        &self,
        request: Request<In>,
        handler: impl FnOnce(Call, In) -> F,
    ) -> Answer<Out>
    where
        F: Future<Output = Result<Out, Status>>,
    {
        let limit = client_timeout(&request).map_or(CALL_TIME_MAX, |limit| limit.min(CALL_TIME_MAX));
        // Waits end before the client gives up, so that the user's event names the cause.
        let deadline = Instant::now() + limit * 9 / 10;
        let call = Call {
            kube: self.kube.clone(),
            defaults: self.defaults,
            volumes: Objects::new(self.kube.clone(), deadline),
            snapshots: Objects::new(self.kube.clone(), deadline),
            backups: Objects::new(self.kube.clone(), deadline),
            groups: Objects::new(self.kube.clone(), deadline),
        };
        let answer = timeout(limit * 19 / 20, handler(call, request.into_inner())).await;
        answer.map_err(|_| Status::deadline_exceeded("the apiserver does not answer"))?.map(Response::new)
    }
}

/// Reads the header `grpc-timeout` ("Requests" in gRPC's PROTOCOL-HTTP2.md). Minutes and hours are beyond our
/// own limit.
fn client_timeout<T>(request: &Request<T>) -> Option<Duration> {
    let text = request.metadata().get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at(text.len().checked_sub(1)?);
    let duration = match unit {
        "S" => Duration::from_secs,
        "m" => Duration::from_millis,
        "u" => Duration::from_micros,
        "n" => Duration::from_nanos,
        _ => return None,
    };
    number.parse().ok().map(duration)
}

#[tonic::async_trait]
impl Controller for Service {
    async fn controller_get_capabilities(
        &self,
        _: Request<v1::ControllerGetCapabilitiesRequest>,
    ) -> Answer<v1::ControllerGetCapabilitiesResponse> {
        let offered = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::PublishUnpublishVolume,
            rpc::Type::PublishReadonly,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::ExpandVolume,
            rpc::Type::ModifyVolume,
            rpc::Type::CloneVolume,
            rpc::Type::GetVolume,
            rpc::Type::ListVolumes,
            rpc::Type::ListVolumesPublishedNodes,
            rpc::Type::VolumeCondition,
            rpc::Type::GetCapacity,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
        ];
        let capabilities = offered.map(|kind| v1::ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })),
        });
        Ok(Response::new(v1::ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn create_volume(
        &self,
        request: Request<v1::CreateVolumeRequest>,
    ) -> Answer<v1::CreateVolumeResponse> {
        self.answer(request, create::create).await
    }

    async fn delete_volume(
        &self,
        request: Request<v1::DeleteVolumeRequest>,
    ) -> Answer<v1::DeleteVolumeResponse> {
        self.answer(request, volumes::delete).await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<v1::ControllerExpandVolumeRequest>,
    ) -> Answer<v1::ControllerExpandVolumeResponse> {
        self.answer(request, volumes::expand).await
    }

    async fn controller_modify_volume(
        &self,
        request: Request<v1::ControllerModifyVolumeRequest>,
    ) -> Answer<v1::ControllerModifyVolumeResponse> {
        self.answer(request, attributes::modify).await
    }

    async fn controller_publish_volume(
        &self,
        request: Request<v1::ControllerPublishVolumeRequest>,
    ) -> Answer<v1::ControllerPublishVolumeResponse> {
        self.answer(request, publish::publish).await
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<v1::ControllerUnpublishVolumeRequest>,
    ) -> Answer<v1::ControllerUnpublishVolumeResponse> {
        self.answer(request, publish::unpublish).await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<v1::ValidateVolumeCapabilitiesRequest>,
    ) -> Answer<v1::ValidateVolumeCapabilitiesResponse> {
        self.answer(request, volumes::validate).await
    }

    async fn controller_get_volume(
        &self,
        request: Request<v1::ControllerGetVolumeRequest>,
    ) -> Answer<v1::ControllerGetVolumeResponse> {
        self.answer(request, volumes::get).await
    }

    async fn list_volumes(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Answer<v1::ListVolumesResponse> {
        self.answer(request, volumes::list).await
    }

    async fn get_capacity(
        &self,
        request: Request<v1::GetCapacityRequest>,
    ) -> Answer<v1::GetCapacityResponse> {
        self.answer(request, |call, request| capacity::get(call, &self.nodes, request)).await
    }

    async fn create_snapshot(
        &self,
        request: Request<v1::CreateSnapshotRequest>,
    ) -> Answer<v1::CreateSnapshotResponse> {
        self.answer(request, snapshots::create).await
    }

    async fn delete_snapshot(
        &self,
        request: Request<v1::DeleteSnapshotRequest>,
    ) -> Answer<v1::DeleteSnapshotResponse> {
        self.answer(request, snapshots::delete).await
    }

    async fn list_snapshots(
        &self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Answer<v1::ListSnapshotsResponse> {
        self.answer(request, snapshots::list).await
    }
}
