//! Watch streams: first a full list or the missed events, then live events.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use basalt_core::{ClientRequest, Event, EventKind, Read, ReadResult, Reply, RequestError};
use basalt_model::{Node, Revision, Snapshot, State, Volume};
use basalt_proto::api::{self, watch_response};
use basalt_wire as wire;
use tokio::{
    sync::{Semaphore, broadcast, mpsc},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::{
    driver::{About, EventBatch},
    edge::{self, Edge},
    errors,
};

/// Watches at the same time; more are told that the member is overloaded.
const WATCHES_MAX: usize = 1_024;
/// Messages that wait for a slow watcher, besides those that wait in the driver.
const QUEUE_MAX: usize = 256;
/// Most events that wait for the end of a watcher's list. At the limit the watcher lists again, which also
/// frees its view of the state.
const PINNED_EVENTS_MAX: usize = 65_536;
/// Longest silence of a stream.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The watches of a member.
#[derive(Debug, Clone)]
pub(crate) struct Watches {
    permits: Arc<Semaphore>,
}

/// Reason why a watch was interrupted.
enum End {
    /// The watcher has disconnected.
    Gone,
    /// The watcher must list again: its revision is too old, or from another cluster or incarnation.
    Relist,
    /// The watcher has lagged behind the live events: resume from its last revision.
    Behind,
    /// The watch cannot be served here and now.
    Failed(Box<Status>),
}

impl From<Status> for End {
    fn from(status: Status) -> Self {
        End::Failed(Box::new(status))
    }
}

impl Watches {
    pub(crate) fn new() -> Self {
        Self { permits: Arc::new(Semaphore::new(WATCHES_MAX)) }
    }

    /// Starts a stream.
    pub(crate) fn start(
        &self,
        edge: Edge,
        request: api::WatchRequest,
    ) -> Result<ReceiverStream<Result<api::WatchResponse, Status>>, Status> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            errors::status(
                Code::ResourceExhausted,
                api::Reason::Overloaded,
                "the member has too many watches",
            )
        })?;
        let (out, stream) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(async move {
            let gauge = metrics::gauge!("basalt_control_watches");
            gauge.increment(1);
            let (seen, origin) = (Revision(request.from_revision), Origin::of(&request));
            let mut watch = Watch { edge, out, seen, origin, stream_origin: api::WatchProgress::default() };
            watch.run().await;
            gauge.decrement(1);
            drop(permit);
        });
        Ok(ReceiverStream::new(stream))
    }
}

struct Watch {
    edge: Edge,
    out: mpsc::Sender<Result<api::WatchResponse, Status>>,
    /// Everything up to this revision was sent. 0: nothing.
    seen: Revision,
    /// Origin of `seen`, until that was checked.
    origin: Option<Origin>,
    /// Origin of the revisions of this stream.
    stream_origin: api::WatchProgress,
}

/// Origin of the revision that a watcher comes with: the cluster and its incarnation.
#[derive(Debug)]
struct Origin {
    cluster_id: String,
    incarnation: u64,
}

impl Origin {
    /// Origin that the watcher names; `None` if it does not know, or has no revision.
    fn of(request: &api::WatchRequest) -> Option<Self> {
        let known = request.from_revision != 0 && request.incarnation != 0;
        known.then(|| Self { cluster_id: request.cluster_id.clone(), incarnation: request.incarnation })
    }
}

/// Events that follow a view of the state. A list may outlast the member's history, so it keeps them itself.
struct PinnedEvents<'a> {
    live: &'a mut broadcast::Receiver<EventBatch>,
    /// Revision of the view.
    after: Revision,
    queue: VecDeque<Event>,
}

impl PinnedEvents<'_> {
    /// Runs `work`, and queues the events that arrive meanwhile.
    async fn collect_during(&mut self, work: impl Future<Output = Result<(), End>>) -> Result<(), End> {
        let mut work = std::pin::pin!(work);
        loop {
            let turn = tokio::select! {
                biased;
                turn = self.live.recv() => turn,
                done = &mut work => return done,
            };
            match turn {
                Ok(turn) => self.keep(&turn)?,
                Err(broadcast::error::RecvError::Lagged(_)) => return Err(End::Relist),
                Err(broadcast::error::RecvError::Closed) => return Err(Watch::stopped()),
            }
        }
    }

    fn keep(&mut self, turn: &[Event]) -> Result<(), End> {
        let after = self.after;
        self.queue.extend(turn.iter().filter(|event| event.revision > after).cloned());
        if self.queue.len() > PINNED_EVENTS_MAX { Err(End::Relist) } else { Ok(()) }
    }
}

impl Watch {
    async fn run(&mut self) {
        loop {
            match self.follow().await {
                End::Gone => return,
                End::Relist => self.seen = Revision(0),
                End::Behind => {}
                End::Failed(status) => {
                    // Best effort: the watcher may be gone.
                    drop(self.out.send(Err(*status)).await);
                    return;
                }
            }
        }
    }

    async fn follow(&mut self) -> End {
        match self.try_follow().await {
            Ok(never) => match never {},
            Err(end) => end,
        }
    }

    async fn try_follow(&mut self) -> Result<std::convert::Infallible, End> {
        // Subscribe before reading, so that no event is missed in between.
        let mut events = self.edge.driver.events();
        self.check_origin().await?;
        if self.seen == Revision(0) {
            self.list(&mut events).await?;
        }
        self.catch_up().await?;
        self.read_origin().await?;
        self.progress().await?;
        let mut quiet_until = Instant::now() + PROGRESS_INTERVAL;
        loop {
            tokio::select! {
                turn = events.recv() => match turn {
                    Ok(turn) => {
                        let seen = self.seen;
                        for event in turn.iter().filter(|event| event.revision > seen) {
                            self.send_event(event.clone()).await?;
                            self.seen = event.revision;
                        }
                        // Send one progress message per burst.
                        if events.is_empty() && self.seen > seen {
                            self.progress().await?;
                            quiet_until = Instant::now() + PROGRESS_INTERVAL;
                        }
                    }
                    Err(broadcast::error::RecvError::Lagged(_)) => return Err(End::Behind),
                    Err(broadcast::error::RecvError::Closed) => return Err(Self::stopped()),
                },
                () = sleep_until(quiet_until) => {
                    if self.edge.driver.status().borrow().leader.is_none() {
                        let status = errors::no_leader("this member has no leader, so its state may be stale", None);
                        return Err(status.into());
                    }
                    self.progress().await?;
                    quiet_until = Instant::now() + PROGRESS_INTERVAL;
                }
                () = self.out.closed() => return Err(End::Gone),
            }
        }
    }

    /// Restarts with a full list if the watcher comes from another cluster or incarnation.
    async fn check_origin(&mut self) -> Result<(), End> {
        let Some(origin) = self.origin.take() else { return Ok(()) };
        let (_, ReadResult::Cluster(view)) = self.edge.read(Read::Cluster).await? else {
            return Err(edge::mismatch().into());
        };
        let cluster_id = view.cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
        if (origin.cluster_id, origin.incarnation) != (cluster_id, view.incarnation.0) {
            return Err(End::Relist);
        }
        Ok(())
    }

    /// Reads the cluster id and incarnation for progress messages. They change only with a raft snapshot,
    /// which restarts the watch.
    async fn read_origin(&mut self) -> Result<(), End> {
        let read = |state: &State, _: &basalt_core::Status| api::WatchProgress {
            cluster_id: state.cluster().map(|cluster| cluster.to_string()).unwrap_or_default(),
            incarnation: state.incarnation().0,
        };
        self.stream_origin = self.edge.driver.inspect(read).await.map_err(errors::refused)?;
        Ok(())
    }

    /// Sends every object of one view of the state, then the events that came meanwhile.
    async fn list(&mut self, live: &mut broadcast::Receiver<EventBatch>) -> Result<(), End> {
        self.send(Revision(0), watch_response::Event::Reset(api::WatchReset {})).await?;
        // The view will cover all that the receiver holds, or has lost, by now.
        *live = live.resubscribe();
        let (revision, ReadResult::State(view)) = self.edge.read(Read::State).await? else {
            return Err(edge::mismatch().into());
        };
        let mut pinned = PinnedEvents { live, after: revision, queue: VecDeque::new() };
        pinned.collect_during(self.send_view(view)).await?;
        self.seen = revision;
        while let Some(event) = pinned.queue.pop_front() {
            let revision = event.revision;
            pinned.collect_during(self.send_event(event)).await?;
            self.seen = revision;
        }
        Ok(())
    }

    /// Sends the objects of a view, in the order of the paged lists.
    async fn send_view(&self, view: Arc<State>) -> Result<(), End> {
        for node in view.nodes().values() {
            self.send(Revision(0), node_put(node)).await?;
        }
        let volumes: Vec<&Volume> = view.named_volumes(None).chain(view.released_volumes(None)).collect();
        for volume in volumes {
            self.send(Revision(0), volume_put(volume)).await?;
        }
        let snapshots: Vec<&Snapshot> =
            view.named_snapshots(None).chain(view.released_snapshots(None)).collect();
        for snapshot in snapshots {
            self.send(Revision(0), snapshot_put(snapshot)).await?;
        }
        Ok(())
    }

    /// Sends the events since `seen`.
    async fn catch_up(&mut self) -> Result<(), End> {
        let watch = ClientRequest::Watch { from: Some(self.seen) };
        let answer = self.edge.driver.ask(watch, About::Nothing).await.map_err(errors::refused)?;
        match answer.reply {
            Reply::Watching { revision, backlog } => {
                for event in backlog {
                    self.send_event(event).await?;
                }
                self.seen = self.seen.max(revision);
                Ok(())
            }
            Reply::Failed(RequestError::TooOld { .. } | RequestError::Ahead { .. }) => Err(End::Relist),
            Reply::Failed(error) => Err(errors::failed(&error, None).into()),
            Reply::Done { .. } | Reply::Read { .. } | Reply::Transferring { .. } => {
                Err(edge::mismatch().into())
            }
        }
    }

    async fn send_event(&self, event: Event) -> Result<(), End> {
        let message = match event.kind {
            EventKind::Node(node) => node_put(&node),
            EventKind::NodeRemoved(name) => watch_response::Event::NodeDeleted(name.to_string()),
            EventKind::Volume(volume) => volume_put(&volume),
            EventKind::VolumeRemoved { id, name } => {
                watch_response::Event::VolumeDeleted(api::VolumeDeleted {
                    id: id.to_string(),
                    name: name.to_string(),
                })
            }
            EventKind::Snapshot(snapshot) => snapshot_put(&snapshot),
            EventKind::SnapshotRemoved { id, name } => {
                watch_response::Event::SnapshotDeleted(api::SnapshotDeleted {
                    id: id.to_string(),
                    name: name.to_string(),
                })
            }
            EventKind::Cluster => return Ok(()),
            EventKind::Resync => return Err(End::Relist),
        };
        self.send(event.revision, message).await
    }

    async fn progress(&self) -> Result<(), End> {
        self.send(self.seen, watch_response::Event::Progress(self.stream_origin.clone())).await
    }

    async fn send(&self, revision: Revision, event: watch_response::Event) -> Result<(), End> {
        let message = api::WatchResponse { revision: revision.0, event: Some(event) };
        self.out.send(Ok(message)).await.map_err(|_| End::Gone)
    }

    fn stopped() -> End {
        errors::refused(crate::driver::Refused::Stopped).into()
    }
}

/// Returns the watch event for a node.
fn node_put(node: &Node) -> watch_response::Event {
    watch_response::Event::NodePut(wire::node::encode(node))
}

/// Returns the watch event for a snapshot.
fn snapshot_put(snapshot: &Snapshot) -> watch_response::Event {
    watch_response::Event::SnapshotPut(wire::snapshot::encode(snapshot))
}

/// Returns the watch event for a volume.
fn volume_put(volume: &Volume) -> watch_response::Event {
    watch_response::Event::VolumePut(wire::volume::encode(volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pins the events after revision 1 while a list lasts for `turns` turns, with one event in each.
    async fn pinned_during(turns: usize) -> Result<Vec<u64>, End> {
        let (sender, mut live) = broadcast::channel::<EventBatch>(4);
        let mut pinned = PinnedEvents { live: &mut live, after: Revision(1), queue: VecDeque::new() };
        let list = async {
            for revision in 1..=turns as u64 {
                let event = Event { revision: Revision(revision), kind: EventKind::Cluster };
                sender.send(vec![event].into()).unwrap();
                while !sender.is_empty() {
                    tokio::task::yield_now().await;
                }
            }
            Ok(())
        };
        pinned.collect_during(list).await?;
        Ok(pinned.queue.iter().map(|event| event.revision.0).collect())
    }

    #[tokio::test]
    async fn a_slow_list_keeps_the_events_after_its_view_up_to_a_bound() {
        let turns = PINNED_EVENTS_MAX + 1;
        assert!(pinned_during(turns).await.is_ok_and(|pinned| pinned.into_iter().eq(2..=turns as u64)));
        assert!(matches!(pinned_during(turns + 1).await, Err(End::Relist)));
    }
}
