//! Keys of encrypted volumes. [`Mutation::ChangeKey`](basalt_model::Mutation::ChangeKey) changes them.

use basalt_model::{DataKey, KeyId, KeyView, Revision};
use basalt_proto::api;
use basalt_wire::keys as wire;

use crate::{Client, ClientError, Pages, client::control, pages::Page};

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
        let client = self.clone();
        Pages::new(move |page_token| {
            let client = client.clone();
            async move {
                let list = |channel, request| async move { control(channel).list_keys(request).await };
                let answer = client.call(api::ListKeysRequest { page_token, with_work }, list).await?;
                let items = answer.keys.into_iter().map(wire::decode).collect::<Result<_, _>>()?;
                Ok(Page { items, next_token: answer.next_page_token, revision: Revision(answer.revision) })
            }
        })
    }
}
