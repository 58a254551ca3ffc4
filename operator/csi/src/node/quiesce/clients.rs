//! The step `SyncClients`, in which a node writes the cache of its NFS mount back to the share's server.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use basalt_crds::quiesce::{Report, Request, State, Step, client_id};
use futures::StreamExt;
use tokio::sync::oneshot;

use super::send;
use crate::node::mounts::{self, Mount};
use crate::node::system::{on_thread, warn};
use crate::node::{Node, Result, nfs};

/// One task for each mounted share. A task whose sender is dropped finishes its answer, and ends.
#[derive(Default)]
pub(in crate::node) struct Watchers(BTreeMap<String, oneshot::Sender<()>>);

impl Watchers {
    /// Starts and ends tasks to match the mount table.
    pub(in crate::node) fn reconcile(&mut self, node: &Arc<Node>, table: &[Mount]) {
        let mounted: BTreeSet<&str> = table.iter().filter_map(nfs::volume_of).collect();
        self.0.retain(|name, task| mounted.contains(name.as_str()) && !task.is_closed());
        for name in mounted {
            self.0.entry(name.to_owned()).or_insert_with(|| {
                let (sender, unmounted) = oneshot::channel();
                tokio::spawn(maintain(node.clone(), name.to_owned(), unmounted));
                sender
            });
        }
    }
}

async fn maintain(node: Arc<Node>, name: String, unmounted: oneshot::Receiver<()>) {
    let mut events = pin!(node.apiserver.watch(&name).take_until(unmounted));
    let mut last: Option<Request> = None;
    while let Some(volume) = events.next().await {
        let Some(request) = volume.as_ref().and_then(Request::of) else { continue };
        if request.step == Step::SyncClients && last.as_ref() != Some(&request) {
            warn("reporting the sync of an NFS mount", answer(&node, &name, &request.id).await);
            last = Some(request);
        }
    }
}

async fn answer(node: &Node, name: &str, id: &str) -> Result<()> {
    let host = client_id(&node.name);
    send(node, name, &host, Report::new(id, State::Syncing)).await?;
    let state = sync(node, name).await.unwrap_or_else(|error| {
        tracing::warn!(reason = error.message(), "syncing the NFS mount of {name} has failed");
        State::Failed { message: error.message().to_owned() }
    });
    send(node, name, &host, Report::new(id, state)).await
}

async fn sync(node: &Node, name: &str) -> Result<State> {
    let table = on_thread(async { mounts::all() }).await?;
    let writable = table.into_iter().find(|it| nfs::volume_of(it) == Some(name) && !it.refuses_writes);
    let Some(mount) = writable else { return Ok(State::Unmounted) };
    node.nfs.sync(&mount).await.map(|()| State::Synced)
}
