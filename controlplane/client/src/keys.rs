//! Keys of encrypted volumes. [`Mutation::ChangeKey`](basalt_model::Mutation::ChangeKey) changes them.

use basalt_model::{DataKey, KeyId, KeyView};
use basalt_proto::api;
use basalt_wire::keys as wire;

use crate::{
    Client, ClientError, Pages,
    client::{call, control},
    pages::Page,
};

impl Client {
    /// All keys with their families, page by page.
    pub fn keys(&self) -> Pages<KeyView> {
        self.list_keys(false)
    }

    /// Returns one key; `None` if there is none.
    pub async fn get_key(&self, id: KeyId) -> Result<Option<KeyView>, ClientError> {
        // A page begins after its token, which need not be a key.
        let before = id.0.as_u128().checked_sub(1).map(|bits| uuid::Uuid::from_u128(bits).to_string());
        let request = api::ListKeysRequest { page_token: before.unwrap_or_default(), with_work: false };
        let list = |channel, request| async move { control(channel).list_keys(request).await };
        let first = self.call(request, list).await?.keys.into_iter().next();
        Ok(first.map(wire::decode).transpose()?.filter(|view| view.id == id))
    }

    /// The keys for which the key service has something to do, page by page.
    pub fn keys_with_work(&self) -> Pages<KeyView> {
        self.list_keys(true)
    }

    /// Gives the leader data keys for the nodes, or the reasons why they are missing. Only the operator may.
    pub async fn supply_keys(&self, keys: &[(KeyId, Result<DataKey, String>)]) -> Result<(), ClientError> {
        let request = api::SupplyKeysRequest { keys: keys.iter().map(wire::encode_supplied).collect() };
        let supply = |channel, request| async move { control(channel).supply_keys(request).await };
        self.call(request, supply).await.map(drop)
    }

    fn list_keys(&self, with_work: bool) -> Pages<KeyView> {
        Pages::new(self, move |client, page_token| async move {
            let answer = call!(client, control.list_keys, api::ListKeysRequest { page_token, with_work });
            Page::decode(answer.keys, wire::decode, answer.next_page_token, answer.revision)
        })
    }
}
