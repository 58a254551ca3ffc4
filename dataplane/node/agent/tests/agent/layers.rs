//! Layer stacks: waiting, failing, live changes, and both places.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use basalt_agent::{Build, LayerBuilder, LayerRequest, Metering, Place};
use basalt_bdev::{
    AnyLayer, BlockDevice, Completion, DeviceInfo, Filter, IoStats, Layer, LimitedDevice, MeteredKind,
    Request,
};
use basalt_desired::{
    AttachedHosts, DesiredNode, DesiredVolume, MirrorPhase, Reason, ReplicaRole, VolumeHealth, VolumePolicy,
};
use basalt_ids::ReplicaId;
use basalt_lvol::VolumeStatus;
use basalt_nvme_wire::log::AnaState;
use basalt_reactor::Handle;
use futures::channel::oneshot;

use crate::cluster::{Cluster, HOST, replication};
use crate::node::{Node, desired, health_of, problem_of, settled, wanted};
use crate::support::{Bytes, MIB, run, volume_id};

/// Layer that counts completed writes. Its setting follows the policy in place.
#[derive(Debug, Default)]
struct Counter {
    writes: Arc<AtomicU64>,
    read_only: AtomicBool,
}

struct CounterFilter(Arc<AtomicU64>);

impl Layer for Counter {
    type Filter = CounterFilter;

    fn filter(&self, _: &Handle, _: &DeviceInfo) -> CounterFilter {
        CounterFilter(Arc::clone(&self.writes))
    }
}

impl Filter for CounterFilter {
    type State = bool;

    fn submit(&mut self, request: &mut Request) -> bool {
        request.operation.modifies()
    }

    fn complete(&mut self, modifies: bool, _: &mut Completion) {
        self.0.fetch_add(modifies.into(), Relaxed);
    }

    fn rejected(&mut self, _: bool, _: &mut Request) {}
}

/// Builder of a [`Counter`] at one place. The policy's `iscsi`, which nothing else on these nodes acts on,
/// stands in for a setting that asks for the layer.
struct Builder {
    place: Place,
    layer: Arc<Counter>,
    /// True while the layer has to wait for [`Builder::answer`].
    waits: Cell<bool>,
    pending: RefCell<Option<oneshot::Sender<Result<(), String>>>>,
    fails: Cell<bool>,
    attempts: Cell<u32>,
}

impl Builder {
    fn on(node: &Node, place: Place) -> Rc<Self> {
        let (layer, waits, pending, fails, attempts) = Default::default();
        let builder = Rc::new(Self { place, layer, waits, pending, fails, attempts });
        node.layers.borrow_mut().push(Rc::clone(&builder) as _);
        builder
    }

    fn answer(&self, result: Result<(), &str>) {
        self.pending.take().unwrap().send(result.map_err(str::to_owned)).unwrap();
    }

    fn writes(&self) -> u64 {
        self.layer.writes.load(Relaxed)
    }
}

impl LayerBuilder for Builder {
    fn name(&self) -> &'static str {
        "test"
    }

    fn build(&self, request: &LayerRequest<'_>) -> Build {
        if request.place != self.place || !request.policy.iscsi {
            return Build::Unused;
        }
        if let Some(current) = request.current {
            let counter: &Counter = (&**current as &dyn Any).downcast_ref().unwrap();
            counter.read_only.store(request.policy.read_only, Relaxed);
            return Build::Ready(Arc::clone(current));
        }
        self.attempts.set(self.attempts.get() + 1);
        let layer: Arc<dyn AnyLayer> = self.layer.clone();
        if self.fails.get() {
            return Build::Failed("the key is wrong".into());
        }
        if !self.waits.get() {
            return Build::Ready(layer);
        }
        let (sender, answer) = oneshot::channel();
        self.pending.replace(Some(sender));
        Build::Waiting {
            cause: "its key".into(),
            layer: Box::pin(async { answer.await.unwrap().map(|()| layer) }),
        }
    }
}

fn policy(layered: bool) -> VolumePolicy {
    VolumePolicy { iscsi: layered, ..VolumePolicy::default() }
}

/// Desired state with volume 1, which may ask for the layer, and volume 2, which does not.
fn state(revision: u64, policy: VolumePolicy) -> DesiredNode {
    let attached = AttachedHosts { revision: Some(revision), ..Default::default() };
    let volumes = vec![DesiredVolume { policy, attached, ..wanted(1, MIB) }, wanted(2, MIB)];
    DesiredNode { volumes: volumes.into(), ..desired(revision) }
}

/// Meters a node's volumes, and returns a function that counts the writes at a place.
fn metered(node: &Node) -> impl Fn(Place) -> Option<u64> + use<> {
    let stats = Rc::<RefCell<BTreeMap<bool, Arc<IoStats>>>>::default();
    let shared = Rc::clone(&stats);
    let meter = move |_, place| Arc::clone(shared.borrow_mut().entry(place == Place::Volume).or_default());
    node.layers.borrow_mut().push(Rc::new(Metering(meter)));
    move |place| {
        Some(stats.borrow().get(&(place == Place::Volume))?.snapshot(MeteredKind::Write).operations())
    }
}

#[test]
fn a_volume_waits_for_its_layer_and_holds_up_nothing_else() {
    run(300, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let builder = Builder::on(&node, Place::Volume);
        builder.waits.set(true);
        let agent = node.start(&handle).await;
        agent.apply(state(1, policy(true))).await.unwrap();
        settled(&handle, &agent).await;
        agent.apply(state(2, policy(true))).await.unwrap();
        handle.sleep(Duration::from_secs(60)).await;
        let report = settled(&handle, &agent).await;
        let waiting = problem_of(&report.volumes[0].health);
        assert_eq!(
            (waiting.reason, &*waiting.message),
            (Reason::LayerWaiting, "the test layer is waiting for its key")
        );
        assert!(!node.exports.borrow().contains_key(&volume_id(1)));
        assert_eq!(report.volumes[0].attached_revision, Some(2), "a detach does not wait");
        assert_eq!((health_of(&report, 2), builder.attempts.get()), (VolumeHealth::Online, 1));

        builder.answer(Ok(()));
        handle.sleep(Duration::from_millis(10)).await;
        assert_eq!(health_of(&agent.report(), 1), VolumeHealth::Online, "no back-off is waited out");
        for number in [1, 2] {
            Bytes::open(&handle, &*node.device(volume_id(number))).write(0, &[7; 4096]).await.unwrap();
        }
        assert_eq!(builder.writes(), 1, "only volume 1 has the layer");
    });
}

#[test]
fn a_layer_that_fails_is_reported_and_retried_with_back_off() {
    run(301, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let builder = Builder::on(&node, Place::Replica);
        builder.waits.set(true);
        let agent = node.start(&handle).await;
        agent.apply(state(1, policy(true))).await.unwrap();
        settled(&handle, &agent).await;
        builder.answer(Err("the key service is down"));
        handle.sleep(Duration::from_secs(1)).await;
        let failure = || problem_of(&health_of(&agent.report(), 1)).clone();
        assert_eq!((failure().reason, builder.attempts.get()), (Reason::LayerFailed, 2));
        assert!(failure().message.contains("the key service is down"), "it stays while the retry waits");

        builder.fails.set(true);
        builder.answer(Err("the key service is down"));
        handle.sleep(Duration::from_secs(60)).await;
        assert!(failure().message.contains("the key is wrong"), "{}", failure().message);
        assert!((8..16).contains(&builder.attempts.get()), "{} attempts", builder.attempts.get());
        assert!(!node.exports.borrow().contains_key(&volume_id(1)));

        builder.fails.set(false);
        builder.waits.set(false);
        handle.sleep(Duration::from_secs(11)).await;
        assert_eq!(health_of(&agent.report(), 1), VolumeHealth::Online);
        Bytes::open(&handle, &*node.device(volume_id(1))).write(0, &[7; 4096]).await.unwrap();
        assert_eq!(builder.writes(), 1, "a volume without a mirror has the layers of a replica too");
    });
}

#[test]
fn a_layer_comes_changes_and_goes_under_an_open_channel() {
    run(302, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let (meter, builder) = (metered(&node), Builder::on(&node, Place::Volume));
        let agent = node.start(&handle).await;
        let apply = async |revision, policy| {
            agent.apply(state(revision, policy)).await.unwrap();
            settled(&handle, &agent).await.volumes.remove(0)
        };
        apply(1, policy(false)).await;
        let host = Bytes::open(&handle, &*node.device(volume_id(1)));
        let write = async || {
            host.write(0, &[7; 4096]).await.unwrap();
            builder.writes()
        };
        assert_eq!(write().await, 0);

        builder.waits.set(true);
        let waiting = apply(2, policy(true)).await;
        assert_eq!(
            (waiting.health, waiting.shortfall.unwrap().reason),
            (VolumeHealth::Online, Reason::LayerWaiting)
        );
        assert_eq!(write().await, 0, "the volume is served while the change waits");
        builder.answer(Ok(()));
        assert_eq!(settled(&handle, &agent).await.volumes[0].shortfall, None);
        assert_eq!(write().await, 1);

        apply(3, VolumePolicy { read_only: true, ..policy(true) }).await;
        assert!(builder.layer.read_only.load(Relaxed));
        apply(4, policy(false)).await;
        assert_eq!(write().await, 1);
        assert_eq!(Arc::strong_count(&builder.layer.writes), 1, "no channel has the filter any more");
        assert_eq!((meter(Place::Volume), meter(Place::Replica)), (Some(4), None));
    });
}

#[test]
fn a_wait_is_cancelled_when_the_policy_changes_or_the_volume_is_deleted() {
    run(303, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let builder = Builder::on(&node, Place::Volume);
        builder.waits.set(true);
        let agent = node.start(&handle).await;
        let is_cancelled_by = async |state| {
            agent.apply(state).await.unwrap();
            settled(&handle, &agent).await;
            builder.pending.borrow().as_ref().unwrap().is_canceled()
        };
        assert!(!is_cancelled_by(state(1, policy(true))).await);
        assert!(is_cancelled_by(state(2, policy(false))).await);
        assert_eq!(health_of(&agent.report(), 1), VolumeHealth::Online);
        assert!(!is_cancelled_by(state(3, policy(true))).await);
        assert!(
            is_cancelled_by(DesiredNode { tombstones: vec![crate::node::tombstone(1, 1)], ..desired(4) })
                .await
        );
    });
}

#[test]
fn without_layers_the_logical_volume_itself_is_exported() {
    run(304, |handle| async move {
        let (node, agent, _) = crate::node::with_one_volume(&handle).await;
        let Some(VolumeStatus::Ready(_, volume)) = agent.pool("pool").unwrap().volume(volume_id(1)) else {
            panic!("no volume");
        };
        // Every export has a limiter, which adds no channel. A layer would show in the debug output.
        let exported = node.device(volume_id(1));
        let bare = LimitedDevice::new(volume, Arc::clone(exported.limiter().unwrap()));
        assert!(std::ptr::eq(exported.info(), bare.info()));
        assert_eq!(format!("{exported:?}"), format!("{bare:?}"));
    });
}

/// Cluster whose nodes start with the builders that `add` gives them.
fn cluster_with<T>(add: impl Fn(&Node) -> T) -> (Cluster, Vec<T>) {
    let mut cluster = Cluster::new();
    let added = cluster.nodes.iter().map(|node| add(node)).collect();
    for node in 0..HOST {
        cluster.kill(node);
        cluster.start(node);
    }
    (cluster, added)
}

#[test]
fn a_write_passes_the_layers_above_the_mirror_once_and_those_of_every_replica() {
    let add =
        |node: &Node| (metered(node), Builder::on(node, Place::Volume), Builder::on(node, Place::Replica));
    let (cluster, nodes) = cluster_with(add);
    let mut cluster = cluster.serve(2);
    cluster.write(0, 1).unwrap();
    cluster.volumes[0].policy = policy(true);
    cluster.send();
    cluster.pass(1);
    cluster.write(0, 2).unwrap();
    assert_eq!(cluster.read(0), 2);
    let counted: Vec<_> = nodes.iter().map(|(_, above, at)| (above.writes(), at.writes())).collect();
    assert_eq!(counted, [(1, 1), (0, 1), (0, 0)], "the layers came between the two writes");
    let metered: Vec<_> =
        nodes.iter().map(|(meter, ..)| (meter(Place::Volume), meter(Place::Replica))).collect();
    assert_eq!(metered, [(Some(2), Some(2)), (Some(0), Some(2)), (None, None)]);
}

#[test]
fn a_mirror_runs_while_its_path_waits_and_hosts_come_only_afterwards() {
    let (mut cluster, builders) = cluster_with(|node| Builder::on(node, Place::Volume));
    builders[0].waits.set(true);
    cluster.volumes[0].policy = policy(true);
    cluster.volumes[0].attached.revision = Some(5);
    cluster.volumes[0].replication = Some(replication(&[ReplicaRole::InSync; 2]));
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1) && cluster.is_online(1, 1));
    (cluster.order().block_size, cluster.order().target) = (Some(512), Some(ReplicaId(1)));
    cluster.volumes[0].epoch.counter += 1;
    cluster.send();
    cluster.until(|cluster| cluster.report(0, 1).unwrap().attached_revision == Some(5));
    assert_eq!(problem_of(&cluster.report(0, 1).unwrap().health).reason, Reason::LayerWaiting);
    assert_eq!((cluster.path(0), cluster.phase(0)), (None, Some(MirrorPhase::Fencing)));

    builders[0].answer(Ok(()));
    cluster.until(|cluster| cluster.phase(0) == Some(MirrorPhase::Serving));
    assert_eq!(cluster.path(0), Some((AnaState::Optimized, MIB)));
    cluster.connect();
    cluster.write(0, 1).unwrap();
    assert_eq!(builders[0].writes(), 1);
}

#[test]
fn a_path_keeps_its_wait_when_the_volume_is_not_listed_any_more() {
    let (mut cluster, builders) = cluster_with(|node| Builder::on(node, Place::Volume));
    builders[0].waits.set(true);
    cluster.volumes[0].policy = policy(true);
    cluster.volumes[0].replication = Some(replication(&[ReplicaRole::InSync; 2]));
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1) && cluster.is_online(1, 1));
    (cluster.order().block_size, cluster.order().target) = (Some(512), Some(ReplicaId(1)));
    cluster.volumes[0].epoch.counter += 1;
    cluster.send();
    cluster.until(|_| builders[0].attempts.get() == 1);
    cluster.volumes.clear();
    cluster.send();
    cluster.pass(30);
    assert_eq!(builders[0].attempts.get(), 1);
}

#[test]
fn a_replica_is_not_exported_while_its_layer_waits() {
    let (mut cluster, builders) = cluster_with(|node| Builder::on(node, Place::Replica));
    builders[1].waits.set(true);
    cluster.volumes[0].policy = policy(true);
    cluster.volumes[0].replication = Some(replication(&[ReplicaRole::InSync; 2]));
    cluster.order().block_size = Some(512);
    cluster.send();
    cluster.pass(30);
    assert_eq!(problem_of(&cluster.report(1, 1).unwrap().health).reason, Reason::LayerWaiting);
    assert_eq!((cluster.is_online(0, 1), builders[1].attempts.get()), (true, 1));

    builders[1].answer(Ok(()));
    cluster.until(|cluster| cluster.is_online(1, 1));
    cluster.move_to(0);
    cluster.connect();
    cluster.write(0, 1).unwrap();
    assert_eq!((builders[0].writes(), builders[1].writes()), (1, 1));
}
