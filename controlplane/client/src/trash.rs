//! Reads of the trash.

use basalt_model::{Revision, RunningTime, TrashItem, Volume, VolumeId};
use basalt_proto::api;
use basalt_wire as wire;

use crate::{
    Client, ClientError, Pages,
    client::{PAGE_SIZE, control},
    pages::Page,
};

impl Client {
    /// Deleted volumes and snapshots whose data is retained or being purged, page by page.
    pub fn trash(&self) -> Pages<TrashItem> {
        let client = self.clone();
        Pages::new(move |page_token| {
            let client = client.clone();
            async move {
                let request = api::ListTrashRequest { page_size: PAGE_SIZE, page_token, id: String::new() };
                let answer = client.list_trash(request).await?;
                let revision = Revision(answer.revision);
                Ok(Page { items: items(answer.trash)?, next_token: answer.next_page_token, revision })
            }
        })
    }

    /// The volume or snapshot of this id; `None` if it is not in the trash.
    pub async fn trashed(&self, id: VolumeId) -> Result<Option<TrashItem>, ClientError> {
        let request = api::ListTrashRequest { id: id.to_string(), ..api::ListTrashRequest::default() };
        Ok(items(self.list_trash(request).await?.trash)?.pop())
    }

    /// The volume of this id as it was before its deletion; `None` if it is not in the trash.
    pub async fn trashed_volume(&self, id: VolumeId) -> Result<Option<Volume>, ClientError> {
        let request = api::ListTrashRequest { id: id.to_string(), ..api::ListTrashRequest::default() };
        Ok(self.list_trash(request).await?.volume.map(wire::volume::decode).transpose()?)
    }

    /// Returns the time for which newly deleted data is kept.
    pub async fn trash_retention(&self) -> Result<RunningTime, ClientError> {
        let request = api::ListTrashRequest { page_size: 1, ..api::ListTrashRequest::default() };
        Ok(RunningTime(self.list_trash(request).await?.retention_ms))
    }

    async fn list_trash(
        &self,
        request: api::ListTrashRequest,
    ) -> Result<api::ListTrashResponse, ClientError> {
        self.call(request, |channel, request| async move { control(channel).list_trash(request).await }).await
    }
}

fn items(trash: Vec<api::Trash>) -> Result<Vec<TrashItem>, wire::WireError> {
    trash.into_iter().map(wire::trash::decode).collect()
}
