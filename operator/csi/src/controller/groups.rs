//! The group controller service: CSI's volume group snapshots as `GroupSnapshot` objects.
//!
//! The error codes are those of "Group Controller Service RPCs" in CSI's spec.md.

use std::collections::BTreeSet;

use basalt_crds::group_snapshot::{GroupMember, GroupPhase, VOLUMES_MAX};
use basalt_crds::quiesce::MODE_ANNOTATION;
use basalt_crds::{Condition, GroupSnapshot, GroupSnapshotSpec};
use kube::ResourceExt;
use tonic::{Code, Request, Response, Status};

use super::group_backups::{self, TARGET_ANNOTATION};
use super::objects::{Object, metadata, object_name, title};
use super::snapshots::Class;
use super::{Answer, Call, Defaults, Service, snapshots};
use crate::errors::required;
use crate::v1;
use crate::v1::group_controller_server::{GroupController, GroupControllerServer};
use crate::v1::group_controller_service_capability::{Rpc, Type, rpc};

/// Returns the group controller service.
pub fn group_service(kube: kube::Client, defaults: Defaults) -> GroupControllerServer<impl GroupController> {
    GroupControllerServer::new(Service::new(kube, defaults))
}

#[tonic::async_trait]
impl GroupController for Service {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<v1::GroupControllerGetCapabilitiesRequest>,
    ) -> Answer<v1::GroupControllerGetCapabilitiesResponse> {
        let offered = Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() };
        let capabilities = vec![v1::GroupControllerServiceCapability { r#type: Some(Type::Rpc(offered)) }];
        Ok(Response::new(v1::GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<v1::CreateVolumeGroupSnapshotRequest>,
    ) -> Answer<v1::CreateVolumeGroupSnapshotResponse> {
        self.answer(request, create).await
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<v1::DeleteVolumeGroupSnapshotRequest>,
    ) -> Answer<v1::DeleteVolumeGroupSnapshotResponse> {
        self.answer(request, delete).await
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<v1::GetVolumeGroupSnapshotRequest>,
    ) -> Answer<v1::GetVolumeGroupSnapshotResponse> {
        self.answer(request, get).await
    }
}

impl Object for GroupSnapshot {
    fn conditions(&self) -> &[Condition] {
        self.status.as_ref().map_or(&[], |status| &status.conditions)
    }
}

/// Checked request for a group.
pub(super) struct Wanted<'a> {
    pub(super) name: &'a str,
    /// Names of the Volumes, sorted.
    pub(super) volumes: &'a [String],
    class: Class<'a>,
}

async fn create(
    call: Call,
    request: v1::CreateVolumeGroupSnapshotRequest,
) -> Result<v1::CreateVolumeGroupSnapshotResponse, Status> {
    let name = object_name(required("name", &request.name)?);
    let volumes = Vec::from_iter(BTreeSet::from_iter(request.source_volume_ids));
    required("source_volume_ids", volumes.first().map_or("", String::as_str))?;
    if volumes.len() > VOLUMES_MAX {
        let message = format!("a group has at most {VOLUMES_MAX} volumes: select fewer claims");
        return Err(Status::failed_precondition(message));
    }
    let wanted = Wanted { name: &name, volumes: &volumes, class: Class::parse(&request.parameters)? };
    let group = match wanted.class.target {
        Some(target) => Box::pin(group_backups::create(&call, &wanted, target)).await?,
        None => describe(&call, &take(&call, &wanted).await?).await?,
    };
    Ok(v1::CreateVolumeGroupSnapshotResponse { group_snapshot: Some(group) })
}

/// Takes a group, and returns once it is ready.
pub(super) async fn take(call: &Call, wanted: &Wanted<'_>) -> Result<GroupSnapshot, Status> {
    let Class { target, quiesce } = wanted.class;
    let spec = GroupSnapshotSpec { volumes: wanted.volumes.to_vec(), selector: None };
    let is_same = |group: &GroupSnapshot| group.spec == spec && group.annotation(TARGET_ANNOTATION) == target;
    let group = match call.groups.earlier(wanted.name).await? {
        Some(group) if group.is_made_by_driver() && is_same(&group) => group,
        Some(group) => return Err(Status::already_exists(format!("another request made {}", title(&group)))),
        None => {
            for volume in &spec.volumes {
                call.volumes.require(volume).await?;
            }
            let metadata = metadata(wanted.name, &[(TARGET_ANNOTATION, target), (MODE_ANNOTATION, quiesce)]);
            call.groups.create(&GroupSnapshot { metadata, spec, status: None }).await?
        }
    };
    call.groups.finish(group, GroupSnapshot::is_ready, failure).await
}

async fn delete(
    call: Call,
    request: v1::DeleteVolumeGroupSnapshotRequest,
) -> Result<v1::DeleteVolumeGroupSnapshotResponse, Status> {
    let name = required("group_snapshot_id", &request.group_snapshot_id)?;
    match in_pools(&call, name).await? {
        Some(group) => check_members(&group, &request.snapshot_ids)?,
        None => group_backups::delete(&call, name, &request.snapshot_ids).await?,
    }
    while let Some(group) = call.groups.get(name).await? {
        if call.groups.delete(group).await? {
            break;
        }
    }
    Ok(v1::DeleteVolumeGroupSnapshotResponse {})
}

async fn get(
    call: Call,
    request: v1::GetVolumeGroupSnapshotRequest,
) -> Result<v1::GetVolumeGroupSnapshotResponse, Status> {
    let name = required("group_snapshot_id", &request.group_snapshot_id)?;
    let group = if let Some(group) = in_pools(&call, name).await? {
        check_members(&group, &request.snapshot_ids)?;
        describe(&call, &group).await?
    } else {
        let found = group_backups::get(&call, name, &request.snapshot_ids).await?;
        found.ok_or_else(|| Status::not_found(format!("there is no GroupSnapshot {name:?}")))?
    };
    Ok(v1::GetVolumeGroupSnapshotResponse { group_snapshot: Some(group) })
}

/// Returns a group whose handles name Snapshots, and not backups.
async fn in_pools(call: &Call, name: &str) -> Result<Option<GroupSnapshot>, Status> {
    Ok(call.groups.get(name).await?.filter(|group| group.annotation(TARGET_ANNOTATION).is_none()))
}

pub(super) fn members(group: &GroupSnapshot) -> &[GroupMember] {
    group.status.as_ref().map_or(&[], |status| &status.members)
}

/// Compares the caller's list of the snapshots, if it gives one.
fn check_members(group: &GroupSnapshot, given: &[String]) -> Result<(), Status> {
    let own: BTreeSet<_> = members(group).iter().map(|member| &member.snapshot).collect();
    if given.is_empty() || own == BTreeSet::from_iter(given) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("snapshot_ids must be those of {}: {own:?}", title(group))))
}

/// Returns the reason why a group cannot be taken.
fn failure(group: &GroupSnapshot) -> Option<Status> {
    let ready = group.condition("Ready")?;
    let code = if ready.reason == "NoRoom" { Code::ResourceExhausted } else { Code::Internal };
    (group.status.as_ref()?.phase? == GroupPhase::Failed).then(|| Status::new(code, &ready.message))
}

async fn describe(call: &Call, group: &GroupSnapshot) -> Result<v1::VolumeGroupSnapshot, Status> {
    let mut described = Vec::new();
    for member in members(group) {
        described.extend(call.snapshots.get(&member.snapshot).await?.as_ref().map(snapshots::describe));
    }
    Ok(v1::VolumeGroupSnapshot {
        group_snapshot_id: group.name_any(),
        creation_time: group.status.as_ref().and_then(|status| status.taken_at.as_ref()?.parse().ok()),
        ready_to_use: group.is_ready() && described.len() == members(group).len(),
        snapshots: described,
    })
}
