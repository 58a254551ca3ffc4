//! Reads of snapshots.

use basalt_model::{Snapshot, SnapshotName, VolumeId};
use basalt_proto::api::{self, get_snapshot_request};
use basalt_wire as wire;

use crate::{
    Client, ClientError, Pages,
    client::{PAGE_SIZE, call, control, found},
    pages::Page,
};

impl Client {
    /// Returns a snapshot by name; `None` if there is none.
    pub async fn get_snapshot(&self, name: &SnapshotName) -> Result<Option<Snapshot>, ClientError> {
        self.get_snapshot_by(get_snapshot_request::Key::Name(name.to_string())).await
    }

    /// Returns a snapshot by id; `None` if there is none.
    pub async fn get_snapshot_by_id(&self, id: VolumeId) -> Result<Option<Snapshot>, ClientError> {
        self.get_snapshot_by(get_snapshot_request::Key::SnapshotId(id.to_string())).await
    }

    async fn get_snapshot_by(&self, key: get_snapshot_request::Key) -> Result<Option<Snapshot>, ClientError> {
        let request = api::GetSnapshotRequest { key: Some(key) };
        let answer = self
            .call(request, |channel, request| async move { control(channel).get_snapshot(request).await })
            .await;
        let snapshot = found(answer)?.and_then(|answer| answer.snapshot);
        snapshot.map(wire::snapshot::decode).transpose().map_err(Into::into)
    }

    /// Lists snapshots, page by page, including those that are released or being deleted.
    pub fn snapshots(&self) -> Pages<Snapshot> {
        Pages::new(self, |client, page_token| async move {
            let request = api::ListSnapshotsRequest { page_size: PAGE_SIZE, page_token };
            let answer = call!(client, control.list_snapshots, request);
            Page::decode(answer.snapshots, wire::snapshot::decode, answer.next_page_token, answer.revision)
        })
    }
}
