//! Lists of the apiserver, read in pages.
//!
//! All pages of a list show the same moment ("Retrieving large results sets in chunks" in Kubernetes' API
//! concepts). A list whose moment has left the apiserver's history fails.

use std::fmt::Debug;

use kube::api::ListParams;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;

/// Most objects in one answer of the apiserver. Further ones take another request.
pub const PAGE_SIZE: u32 = 500;

/// Returns all objects, each [`slim`].
///
/// # Errors
/// The first failed request.
pub async fn all<K: Resource + Clone + Debug + DeserializeOwned>(api: Api<K>) -> kube::Result<Vec<K>> {
    let slimmed = |mut object| {
        slim(&mut object);
        Some(object)
    };
    select(api, ListParams::default(), slimmed).await
}

/// Drops the sets of fields from `managedFields`, which take most of an object's memory. The times of the
/// writes stay.
pub fn slim<K: Resource>(object: &mut K) {
    object.meta_mut().managed_fields.iter_mut().flatten().for_each(|write| write.fields_v1 = None);
}

/// Returns what `choose` makes of the objects that `params` finds. Only one page of them is in memory at a
/// time.
///
/// # Errors
/// The first failed request.
pub async fn select<K: Clone + Debug + DeserializeOwned, T>(
    api: Api<K>,
    params: ListParams,
    choose: impl Fn(K) -> Option<T>,
) -> kube::Result<Vec<T>> {
    let (mut chosen, mut params) = (Vec::new(), params.limit(PAGE_SIZE));
    loop {
        let page = api.list(&params).await?;
        chosen.extend(page.items.into_iter().filter_map(&choose));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(chosen);
        }
    }
}
