//! Changes to the cluster.

use basalt_model::{
    Mutation, Node, NodeName, NodeSpec, RequestId, Revision, Snapshot, SnapshotName, Volume, VolumeChange,
    VolumeId, VolumeName, VolumeSpec,
};
use basalt_proto::{
    api::{self, MutationContext, purge_trash_request::Which},
    membership as proto,
};
use basalt_wire::{self as wire, WireError, attachment::encode_change};

use crate::{
    Client, ClientError,
    client::{call, control, membership},
};

/// Effect of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// Revision at which the change took effect.
    pub revision: Revision,
    /// Object that was created or changed, as it was right after the change, or later; `None` for other
    /// changes.
    pub object: Option<Object>,
}

/// Object of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Object {
    /// Node.
    Node(Box<Node>),
    /// Volume.
    Volume(Box<Volume>),
    /// Snapshot.
    Snapshot(Box<Snapshot>),
}

/// Carries out a change that needs nothing but a name, and returns its revision.
macro_rules! by_name {
    ($client:ident.$method:ident, $message:ident, $context:ident, $name:ident) => {
        call!($client, control.$method, api::$message { context: $context, name: $name.to_string() }).revision
    };
}

impl Client {
    /// Carries out a change. However often it is sent under one `request`, it has one effect.
    ///
    /// # Errors
    /// [`ClientError`] if the cluster refuses the change. If no member answers in time, the change may still
    /// take effect.
    #[allow(clippy::too_many_lines, reason = "a table with one short arm for each mutation")]
    pub async fn change(&self, request: &RequestId, mutation: &Mutation) -> Result<Committed, ClientError> {
        let request_id = request.to_string();
        let owner_uid = mutation.owner().map(ToString::to_string).unwrap_or_default();
        let context = Some(MutationContext { request_id: request_id.clone(), owner_uid });
        let revision = match mutation {
            Mutation::PutNode { name, spec, .. } => return self.put_node(context, name, spec).await,
            Mutation::CreateVolume { name, adopt, spec, .. } => {
                return self.create_volume(context, name, *adopt, spec).await;
            }
            Mutation::UpdateVolume { name, change, .. } => {
                return self.update_volume(context, name, change).await;
            }
            Mutation::CreateSnapshot { name, volume, adopt, .. } => {
                return self.create_snapshot(context, name, volume, *adopt).await;
            }
            Mutation::ImportSnapshot { name, request, .. } => {
                let message = wire::import::encode_request(context, name, request);
                let answer = call!(self, control.import_snapshot, message);
                let snapshot = wire::snapshot::decode(answer.snapshot.ok_or(MISSING)?)?;
                return Ok(committed(answer.revision, Object::Snapshot(Box::new(snapshot))));
            }
            Mutation::DeleteNode { name, .. } => by_name!(self.delete_node, DeleteNodeRequest, context, name),
            Mutation::UnbindNode { name } => by_name!(self.unbind_node, UnbindNodeRequest, context, name),
            Mutation::RenameNode { from, to } => {
                let (from, to) = (from.to_string(), to.to_string());
                call!(self, control.rename_node, api::RenameNodeRequest { context, from, to }).revision
            }
            Mutation::AbandonNode { name } => by_name!(self.abandon_node, AbandonNodeRequest, context, name),
            Mutation::AbandonPool { node, pool } => {
                let (node, pool) = (node.to_string(), pool.to_string());
                call!(self, control.abandon_pool, api::AbandonPoolRequest { context, node, pool }).revision
            }
            Mutation::SetAttachments { name, change, .. } => {
                call!(self, control.set_attachments, encode_change(context, name, change)).revision
            }
            Mutation::RevertVolume { name, request, .. } => {
                let (name, revert) = (name.to_string(), Some(wire::revert::encode_request(request)));
                call!(self, control.revert_volume, api::RevertVolumeRequest { context, name, revert })
                    .revision
            }
            Mutation::SetClaimRecord { name, record, .. } => {
                let (name, record) = (name.to_string(), record.clone());
                call!(self, control.set_claim_record, api::SetClaimRecordRequest { context, name, record })
                    .revision
            }
            Mutation::DeleteVolume { name, retention, .. } => {
                let (name, retention_ms) = (name.to_string(), retention.map(|retention| retention.0));
                let message = api::DeleteVolumeRequest { context, name, retention_ms };
                call!(self, control.delete_volume, message).revision
            }
            Mutation::ReleaseVolume { name, .. } => {
                by_name!(self.release_volume, ReleaseVolumeRequest, context, name)
            }
            Mutation::MoveTarget { name, to } => {
                let (name, to_node) =
                    (name.to_string(), to.as_ref().map(ToString::to_string).unwrap_or_default());
                call!(self, control.move_target, api::MoveTargetRequest { context, name, to_node }).revision
            }
            Mutation::ScrubVolume { name } => by_name!(self.scrub_volume, ScrubVolumeRequest, context, name),
            Mutation::RotateLinkKeys { name } => {
                let name = name.as_ref().map(ToString::to_string).unwrap_or_default();
                call!(self, control.rotate_link_keys, api::RotateLinkKeysRequest { context, name }).revision
            }
            Mutation::AcceptLoss { name, node } => {
                let (name, node) = (name.to_string(), node.to_string());
                call!(self, control.accept_loss, api::AcceptLossRequest { context, name, node }).revision
            }
            Mutation::SetCordon { node, cordon } => {
                let (node, cordon) = (node.to_string(), cordon.as_ref().map(wire::cordon::encode_request));
                call!(self, control.set_cordon, api::SetCordonRequest { context, node, cordon }).revision
            }
            Mutation::SetDrain { node, drain, active } => {
                let drain = Some(wire::replicas::encode_drain(drain));
                let message =
                    api::SetDrainRequest { context, node: node.to_string(), drain, active: *active };
                call!(self, control.set_drain, message).revision
            }
            Mutation::SetRepairPolicy { policy } => {
                let policy = Some(wire::replicas::encode_repair(*policy));
                call!(self, control.set_repair_policy, api::SetRepairPolicyRequest { context, policy })
                    .revision
            }
            Mutation::Balance(request) => {
                let change = Some(wire::balance::encode_request(request));
                call!(self, control.change_balance, api::ChangeBalanceRequest { context, change }).revision
            }
            Mutation::ChangeKey { id, change } => {
                let (id, change) = (id.to_string(), Some(wire::keys::encode_change(change)));
                call!(self, control.change_key, api::ChangeKeyRequest { context, id, change }).revision
            }
            Mutation::DeleteSnapshot { name, .. } => {
                by_name!(self.delete_snapshot, DeleteSnapshotRequest, context, name)
            }
            Mutation::ReleaseSnapshot { name, .. } => {
                by_name!(self.release_snapshot, ReleaseSnapshotRequest, context, name)
            }
            Mutation::PurgeTrash { id } => {
                let which = Some(id.map_or(Which::All(true), |id| Which::Id(id.to_string())));
                call!(self, control.purge_trash, api::PurgeTrashRequest { context, which }).revision
            }
            Mutation::SetRetention { retention } => {
                let message = api::SetTrashRetentionRequest { context, retention_ms: retention.0 };
                call!(self, control.set_trash_retention, message).revision
            }
            Mutation::SetQuotas { quotas } => {
                let quotas = Some(wire::quota::encode(quotas));
                call!(self, control.set_quotas, api::SetQuotasRequest { context, quotas }).revision
            }
            Mutation::AddMember { id, peer_address, api_address } => {
                let (id, peer_address, api_address) = (id.get(), peer_address.clone(), api_address.clone());
                let message = proto::AddMemberRequest { request_id, id, peer_address, api_address };
                call!(self, membership.add_member, message).revision
            }
            Mutation::RemoveMember { id } => {
                let message = proto::RemoveMemberRequest { request_id, id: id.get() };
                call!(self, membership.remove_member, message).revision
            }
            Mutation::ReplaceMember { old, new, peer_address, api_address } => {
                let (peer_address, api_address) = (peer_address.clone(), api_address.clone());
                let (old_id, new_id) = (old.get(), new.get());
                let message =
                    proto::ReplaceMemberRequest { request_id, old_id, new_id, peer_address, api_address };
                call!(self, membership.replace_member, message).revision
            }
            Mutation::SetFeatureLevel { level } => {
                let message = proto::SetFeatureLevelRequest { request_id, level: level.0 };
                call!(self, membership.set_feature_level, message).revision
            }
        };
        Ok(Committed { revision: Revision(revision), object: None })
    }

    /// Carries out a change under a new random request id, for callers that do not repeat it themselves.
    ///
    /// # Errors
    /// Errors of [`Client::change`].
    pub async fn change_once(&self, mutation: &Mutation) -> Result<Committed, ClientError> {
        let request = RequestId::new(uuid::Uuid::new_v4().to_string());
        let request = request.unwrap_or_else(|error| unreachable!("a UUID is a request id: {error}"));
        self.change(&request, mutation).await
    }

    async fn put_node(
        &self,
        context: Option<MutationContext>,
        name: &NodeName,
        spec: &NodeSpec,
    ) -> Result<Committed, ClientError> {
        let spec = Some(wire::node::encode_spec(spec));
        let message = api::PutNodeRequest { context, name: name.to_string(), spec };
        let answer = call!(self, control.put_node, message);
        let node = wire::node::decode(answer.node.ok_or(MISSING)?)?;
        Ok(committed(answer.revision, Object::Node(Box::new(node))))
    }

    async fn create_volume(
        &self,
        context: Option<MutationContext>,
        name: &VolumeName,
        adopt: Option<VolumeId>,
        spec: &VolumeSpec,
    ) -> Result<Committed, ClientError> {
        let message = api::CreateVolumeRequest {
            context,
            name: name.to_string(),
            spec: Some(wire::volume::encode_spec(spec)),
            adopt_volume_id: adopt.map(|id| id.to_string()).unwrap_or_default(),
        };
        let answer = call!(self, control.create_volume, message);
        let volume = wire::volume::decode(answer.volume.ok_or(MISSING)?)?;
        Ok(committed(answer.revision, Object::Volume(Box::new(volume))))
    }

    async fn update_volume(
        &self,
        context: Option<MutationContext>,
        name: &VolumeName,
        change: &VolumeChange,
    ) -> Result<Committed, ClientError> {
        let message = wire::volume::encode_change(context, name, change);
        let answer = call!(self, control.update_volume, message);
        let volume = wire::volume::decode(answer.volume.ok_or(MISSING)?)?;
        Ok(committed(answer.revision, Object::Volume(Box::new(volume))))
    }

    async fn create_snapshot(
        &self,
        context: Option<MutationContext>,
        name: &SnapshotName,
        volume: &VolumeName,
        adopt: Option<VolumeId>,
    ) -> Result<Committed, ClientError> {
        let message = api::CreateSnapshotRequest {
            context,
            name: name.to_string(),
            volume: volume.to_string(),
            adopt_snapshot_id: adopt.map(|id| id.to_string()).unwrap_or_default(),
        };
        let answer = call!(self, control.create_snapshot, message);
        let snapshot = wire::snapshot::decode(answer.snapshot.ok_or(MISSING)?)?;
        Ok(committed(answer.revision, Object::Snapshot(Box::new(snapshot))))
    }
}

const MISSING: WireError = WireError::Missing { field: "the object" };

fn committed(revision: u64, object: Object) -> Committed {
    Committed { revision: Revision(revision), object: Some(object) }
}
