//! Reads of the trash.

use basalt_model::{RunningTime, TrashItem, Volume, VolumeId};
use basalt_proto::api;
use basalt_wire as wire;

use crate::{
    Client, ClientError, Pages,
    client::{PAGE_SIZE, call, control},
    pages::Page,
};

impl Client {
    /// Deleted volumes and snapshots whose data is retained or being purged, page by page.
    pub fn trash(&self) -> Pages<TrashItem> {
        Pages::new(self, |client, page_token| async move {
            let request = api::ListTrashRequest { page_size: PAGE_SIZE, page_token, id: String::new() };
            let answer = call!(client, control.list_trash, request);
            Page::decode(answer.trash, wire::trash::decode, answer.next_page_token, answer.revision)
        })
    }

    /// The volume or snapshot of this id; `None` if it is not in the trash.
    pub async fn trashed(&self, id: VolumeId) -> Result<Option<TrashItem>, ClientError> {
        let request = api::ListTrashRequest { id: id.to_string(), ..api::ListTrashRequest::default() };
        Ok(call!(self, control.list_trash, request).trash.pop().map(wire::trash::decode).transpose()?)
    }

    /// The volume of this id as it was before its deletion; `None` if it is not in the trash.
    pub async fn trashed_volume(&self, id: VolumeId) -> Result<Option<Volume>, ClientError> {
        let request = api::ListTrashRequest { id: id.to_string(), ..api::ListTrashRequest::default() };
        Ok(call!(self, control.list_trash, request).volume.map(wire::volume::decode).transpose()?)
    }

    /// Returns the time for which newly deleted data is kept.
    pub async fn trash_retention(&self) -> Result<RunningTime, ClientError> {
        let request = api::ListTrashRequest { page_size: 1, ..api::ListTrashRequest::default() };
        Ok(RunningTime(call!(self, control.list_trash, request).retention_ms))
    }
}
