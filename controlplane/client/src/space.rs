//! Space of volumes and snapshots, and the snapshots that give way when it is short.

use basalt_model::{SpaceUse, VolumeId};
use basalt_proto::api;
use basalt_wire as wire;

use crate::{
    Client, ClientError, Pages,
    client::{PAGE_SIZE, call, control},
    pages::Page,
};

impl Client {
    /// The space of all volumes and snapshots by id, page by page, with the entries of [`Self::space_of`].
    pub fn space(&self) -> Pages<SpaceUse> {
        Pages::new(self, |client, page_token| async move {
            let request = api::ListSpaceRequest { page_size: PAGE_SIZE, page_token, id: String::new() };
            client.list_space(request).await
        })
    }

    /// The space of a volume or snapshot in each pool that has measured it, that of its `placement` first.
    pub async fn space_of(&self, id: VolumeId) -> Result<Vec<SpaceUse>, ClientError> {
        let request = api::ListSpaceRequest { id: id.to_string(), ..api::ListSpaceRequest::default() };
        Ok(self.list_space(request).await?.items)
    }

    /// Lets the snapshot of a complete backup be deleted whenever its space is needed. Only the operator may
    /// call this. A snapshot that is marked or gone already is no error.
    pub async fn mark_expendable(&self, snapshot: VolumeId) -> Result<(), ClientError> {
        let request_id = uuid::Uuid::new_v4().to_string();
        let context = Some(api::MutationContext { request_id, owner_uid: String::new() });
        let request = api::MarkExpendableRequest { context, snapshot_id: snapshot.to_string() };
        self.call(request, |channel, request| async move { control(channel).mark_expendable(request).await })
            .await
            .map(drop)
    }

    async fn list_space(&self, request: api::ListSpaceRequest) -> Result<Page<SpaceUse>, ClientError> {
        let answer = call!(self, control.list_space, request);
        Page::decode(answer.space, wire::space::decode, answer.next_page_token, answer.revision)
    }
}
