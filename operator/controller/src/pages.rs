//! Lists of the apiserver, read in pages.
//!
//! All pages of a list show the same moment ("Retrieving large results sets in chunks" in Kubernetes' API
//! concepts). A list whose moment has left the apiserver's history fails, and its loop tries again.

use std::fmt::Debug;

use kube::api::ListParams;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;

/// Most objects in one answer of the apiserver. Further ones take another request.
const PAGE_SIZE: u32 = 500;

/// Returns all objects, each [`slim`].
pub(crate) async fn all<K: Resource + Clone + Debug + DeserializeOwned>(api: Api<K>) -> kube::Result<Vec<K>> {
    let slimmed = |mut object| {
        slim(&mut object);
        Some(object)
    };
    select(api, ListParams::default(), slimmed).await
}

/// Drops the sets of fields from `managedFields`, which take most of an object's memory. The times of the
/// writes stay.
pub(crate) fn slim<K: Resource>(object: &mut K) {
    object.meta_mut().managed_fields.iter_mut().flatten().for_each(|write| write.fields_v1 = None);
}

/// Returns what `choose` makes of the objects that `params` finds. Only one page of them is in memory at a
/// time.
pub(crate) async fn select<K: Clone + Debug + DeserializeOwned, T>(
    api: Api<K>,
    params: ListParams,
    choose: fn(K) -> Option<T>,
) -> kube::Result<Vec<T>> {
    let (mut chosen, mut params) = (Vec::new(), params.limit(PAGE_SIZE));
    loop {
        let page = api.list(&params).await?;
        chosen.extend(page.items.into_iter().filter_map(choose));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(chosen);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use http::{Request, Response};
    use k8s_openapi::api::core::v1::Node;
    use kube::client::Body;
    use kube::{Client, ResourceExt as _};
    use serde_json::{Value, json};

    use super::*;
    use crate::dead_nodes::DeadNodes;
    use crate::leadership::Leadership;

    const NODES: usize = 1200;

    /// Returns an apiserver with [`NODES`] nodes, and the number of nodes in each of its answers.
    fn apiserver() -> (Client, Arc<Mutex<Vec<usize>>>) {
        let sizes = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&sizes);
        let service = tower::service_fn(move |request: Request<Body>| {
            let query = request.uri().query().unwrap_or_default();
            let number =
                |key: &str| query.split('&').find_map(|pair| pair.strip_prefix(key)?.parse::<usize>().ok());
            let start = number("continue=").unwrap_or(0);
            let end = NODES.min(start + number("limit=").unwrap_or(NODES));
            noted.lock().unwrap().push(end - start);
            let items: Vec<Value> =
                (start..end).map(|index| json!({"metadata": {"name": index.to_string()}})).collect();
            let token = if end < NODES { end.to_string() } else { String::new() };
            let list = json!({
                "apiVersion": "v1", "kind": "NodeList", "metadata": {"continue": token}, "items": items,
            });
            async move { Ok::<_, Infallible>(Response::new(Body::from(list.to_string().into_bytes()))) }
        });
        (Client::new(service, "default"), sizes)
    }

    #[tokio::test]
    async fn the_pages_have_each_object_once() {
        let nodes = all(Api::<Node>::all(apiserver().0)).await.unwrap();
        assert!(nodes.iter().map(|node| node.name_any()).eq((0..NODES).map(|index| index.to_string())));
    }

    #[tokio::test]
    async fn the_search_for_dead_nodes_lists_in_pages() {
        let (kube, sizes) = apiserver();
        let steps = DeadNodes::new(kube, "test".to_owned(), Leadership::new()).pass().await.unwrap();
        assert_eq!(steps, 0);
        assert_eq!(*sizes.lock().unwrap(), [500, 500, 200]);
    }

    #[tokio::test]
    async fn the_search_for_dead_nodes_rests_without_a_control_plane() {
        let (kube, sizes) = apiserver();
        DeadNodes::new(kube, "test".to_owned(), Leadership::new()).pass_if(false).await.unwrap();
        assert!(sizes.lock().unwrap().is_empty());
    }
}
