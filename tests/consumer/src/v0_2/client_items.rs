//! Public items of `basalt-client`.

use super::*;

structure! { client::Committed { revision: model::Revision, object: Option<client::Object> } }
implements! { client::Committed: Value, Clone, Eq }
enumeration! { client::Object {
    Node { 0: Box<model::Node> },
    Volume { 0: Box<model::Volume> },
    Snapshot { 0: Box<model::Snapshot> }
} }
implements! { client::Object: Value, Clone, Eq }
send_future! { client::Client::balance, (&client::Client) -> Result<model::BalanceView, client::ClientError> }
send_future! { client::Client::plan_rebalance, (&client::Client,
model::PlanOptions) -> Result<model::RebalancePlan, client::ClientError> }
send_future! { client::Client::call_node, (&client::Client, &model::NodeName,
&calls::Call) -> Result<calls::Answer, client::ClientError> }
send_future! { client::Client::list_changes, (&client::Client, &model::SnapshotName,
Option<&model::SnapshotName>, u64) -> Result<calls::Changes, client::ClientError> }
send_future! { client::Client::change, (&client::Client, &model::RequestId,
&model::Mutation) -> Result<client::Committed, client::ClientError> }
send_future! { client::Client::change_once, (&client::Client,
&model::Mutation) -> Result<client::Committed, client::ClientError> }
function! { client::Client::new, (client::ClientConfig) -> Result<client::Client, client::ClientError> }
function! { client::Client::through, (client::ClientConfig,
identity::Tunnel) -> Result<client::Client, client::ClientError> }
send_future! { client::Client::get_node, (&client::Client,
&model::NodeName) -> Result<Option<model::Node>, client::ClientError> }
function! { client::Client::nodes, (&client::Client) -> client::Pages<model::Node> }
send_future! { client::Client::get_volume, (&client::Client,
&model::VolumeName) -> Result<Option<model::Volume>, client::ClientError> }
send_future! { client::Client::get_volume_by_id, (&client::Client,
model::VolumeId) -> Result<Option<model::Volume>, client::ClientError> }
function! { client::Client::volumes, (&client::Client) -> client::Pages<model::Volume> }
send_future! { client::Client::cluster_status, (
&client::Client) -> Result<client::ClusterStatus, client::ClientError> }
function! { client::Client::watch, (&client::Client, model::Revision) -> client::Watch }
function! { client::Client::cluster, (&client::Client) -> Option<model::ClusterId> }
send_future! { client::Client::cordons, (
&client::Client) -> Result<BTreeMap<model::NodeName, model::Cordon>, client::ClientError> }
function! { client::Client::keys, (&client::Client) -> client::Pages<model::KeyView> }
send_future! { client::Client::get_key, (&client::Client,
model::KeyId) -> Result<Option<model::KeyView>, client::ClientError> }
function! { client::Client::keys_with_work, (&client::Client) -> client::Pages<model::KeyView> }
send_future! { client::Client::supply_keys, (&client::Client,
&[(model::KeyId, Result<model::DataKey, String>)]) -> Result<(), client::ClientError> }
send_future! { client::Client::list_members, (
&client::Client) -> Result<client::MembersInfo, client::ClientError> }
send_future! { client::Client::highest_member_id, (
&client::Client) -> Result<Option<model::MemberId>, client::ClientError> }
send_future! { client::Client::transfer_leadership, (&client::Client,
Option<model::MemberId>) -> Result<model::MemberId, client::ClientError> }
send_future! { client::Client::recover_from_disks, (&client::Client,
&model::recovery::Request) -> Result<Option<model::recovery::Plan>, client::ClientError> }
send_future! { client::Client::get_snapshot, (&client::Client,
&model::SnapshotName) -> Result<Option<model::Snapshot>, client::ClientError> }
send_future! { client::Client::get_snapshot_by_id, (&client::Client,
model::VolumeId) -> Result<Option<model::Snapshot>, client::ClientError> }
function! { client::Client::snapshots, (&client::Client) -> client::Pages<model::Snapshot> }
function! { client::Client::trash, (&client::Client) -> client::Pages<model::TrashItem> }
send_future! { client::Client::trashed, (&client::Client,
model::VolumeId) -> Result<Option<model::TrashItem>, client::ClientError> }
send_future! { client::Client::trash_retention, (
&client::Client) -> Result<model::RunningTime, client::ClientError> }
implements! { client::Client: Value, Clone }
structure! { client::ClientConfig { endpoints: Vec<String>, security: identity::Security, deadline: Duration,
attempt_timeout: Duration, cluster: Option<model::ClusterId> } }
function! { client::ClientConfig::new, (Vec<String>, identity::Security) -> client::ClientConfig }
implements! { client::ClientConfig: Value, Clone }
structure! { client::ClusterStatus { cluster: Option<model::ClusterId>, name: String,
incarnation: model::Incarnation, level: model::FeatureLevel, repair: model::RepairPolicy,
answered_by: Option<model::MemberId>, leader: Option<model::MemberId>, term: u64,
revision: model::Revision, members: u32, nodes: u32, volumes: u32, snapshots: u32, version: String } }
implements! { client::ClusterStatus: Value, Clone, Eq }
enumeration! { client::ClientError {
    NoEndpoints,
    Endpoint { endpoint: String, source: tonic::codegen::http::uri::InvalidUri },
    Refused { reason: client::Reason, field: String, message: String },
    Unavailable { deadline: Duration, last: String },
    OtherCluster { cluster: model::ClusterId, endpoint: String, found: String },
    Answer { 0: wire::WireError },
    Identity { 0: identity::IdentityError }
} }
function! { client::ClientError::reason, (&client::ClientError) -> Option<client::Reason> }
function! { client::ClientError::is_not_found, (&client::ClientError) -> bool }
implements! { client::ClientError: Error, Send, Sync }
function! { client::root_cause, (&dyn std::error::Error) -> String }
function! { client::status_words, (&tonic::Status) -> String }
structure! { client::MemberInfo { id: model::MemberId, role: client::MemberRole, peer_address: String,
api_address: String, disk: Option<model::DiskId>, version: String, supports: model::FeatureLevel,
matched: Option<u64>, lag: Option<u64>, active: Option<bool> } }
implements! { client::MemberInfo: Value, Clone, Eq }
enumeration! { client::MemberRole { Leader, Voter, Learner, Waiting } }
implements! { client::MemberRole: Value, Copy, Eq }
structure! { client::MembersInfo { members: Vec<client::MemberInfo>, leader: Option<model::MemberId>,
term: u64, revision: model::Revision } }
implements! { client::MembersInfo: Value, Clone, Eq }
structure! { client::Listing<model::Volume> { items: Vec<model::Volume>, revision: model::Revision } }
implements! { client::Listing<model::Volume>: Value, Clone, Eq }
send_future! { <client::Pages<model::Volume>>::next_page, (
&mut client::Pages<model::Volume>) -> Result<Option<Vec<model::Volume>>, client::ClientError> }
send_future! { <client::Pages<model::Volume>>::all, (
client::Pages<model::Volume>) -> Result<client::Listing<model::Volume>, client::ClientError> }
implements! { client::Pages<model::Volume>: Value }
enumeration! { client::Event {
    Node { 0: Box<model::Node> },
    NodeDeleted { 0: model::NodeName },
    Volume { 0: Box<model::Volume> },
    VolumeDeleted { id: model::VolumeId, name: model::VolumeName },
    Snapshot { 0: Box<model::Snapshot> },
    SnapshotDeleted { id: model::VolumeId, name: model::SnapshotName },
    Reset,
    Synced { 0: model::Revision }
} }
implements! { client::Event: Value, Clone, PartialEq }
function! { client::Watch::resumes_from, (&client::Watch) -> model::Revision }
send_future! { client::Watch::next, (&mut client::Watch) -> Result<client::Event, client::ClientError> }
implements! { client::Watch: Value }
enumeration! { client::Reason { Unspecified, Invalid, NotFound, Conflict, RequestIdReused, Precondition,
Exhausted, Unsupported, NoLeader, Overloaded, Storage, Forbidden, NoPool, OtherCluster } }
