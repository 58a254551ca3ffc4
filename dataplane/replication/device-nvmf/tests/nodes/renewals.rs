//! Lease renewals of many links to one node.

use std::rc::Rc;
use std::sync::{Arc, Mutex};

use basalt_device_nvmf::{LinkSecret, RemoteReplica, dial, is_slow, replica_nqn};
use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_nvmf_target::{Answer, Answered, CallHandler};
use basalt_reactor::Lane;
use basalt_replica_wire::{Call, CallError, Link, Renewal, Reply, Session, decode_call, encode_answer};
use futures::future::{join, join_all};

use crate::keys::export_member;
use crate::scene::{SECOND, Scene, address, play};

#[derive(Default)]
struct Node(Mutex<State>);

/// Links are known by the id of their mirror.
#[derive(Default)]
struct State {
    fenced: Option<u64>,
    stalled: Option<u64>,
    /// True if all calls are held.
    is_slow: bool,
    /// Number of leases in each call so far.
    calls: Vec<usize>,
    held: Vec<Answered>,
}

impl CallHandler for Node {
    fn call(&self, _: Epoch, call: Vec<u8>, answered: Answered) {
        let state = &mut *self.0.lock().unwrap();
        let mirrors = match Renewal::decode(&call) {
            Ok(renewals) => renewals.iter().map(|renewal| Some(renewal.session.mirror)).collect(),
            Err(_) => vec![Some(decode_call(&call).unwrap().0.mirror)],
        };
        state.calls.push(mirrors.len());
        let answer = if state.is_slow || mirrors[0] == state.stalled {
            return state.held.push(answered);
        } else if mirrors.contains(&state.fenced) {
            Err(CallError::NoSession)
        } else {
            Ok(Reply::Done)
        };
        answered(Answer { bytes: encode_answer(&answer), device: None });
    }
}

struct Rig {
    scene: Scene,
    node: Arc<Node>,
    links: Vec<Rc<dyn Link>>,
}

impl Rig {
    async fn new(scene: Scene, count: u8, state: State) -> Self {
        let (node, mut links) = (Arc::new(Node(Mutex::new(state))), Vec::new());
        for number in 0..count {
            let (volume, replica) = (VolumeId::from_bytes([number; 16]), ReplicaId(1));
            let (secret, addresses) = (LinkSecret([number; 16]), vec![address(0)]);
            let remote = RemoteReplica { volume, replica, secret, addresses, faster: Vec::new() };
            export_member(&scene.targets[0], &remote, node.clone());
            let session =
                Session { epoch: Epoch { incarnation: 1, counter: 1 }, mirror: number.into(), number: 1 };
            links.push(dial(&scene.handle, remote, session).await.unwrap());
        }
        Self { scene, node, links }
    }

    /// Renews all leases. Returns the links that have none in time, and the sizes of the calls.
    async fn round(&self) -> (Vec<usize>, Vec<usize>) {
        let calls = self.links.iter().map(|link| self.scene.handle.timeout(SECOND, link.call(Call::Lease)));
        let answers = join_all(calls).await;
        let without = (0..answers.len()).filter(|link| answers[*link] != Some(Ok(Reply::Done)));
        let mut sizes = std::mem::take(&mut self.node.0.lock().unwrap().calls);
        sizes.sort_unstable();
        (without.collect(), sizes)
    }
}

#[test]
fn renewals_of_one_instant_share_calls_and_a_link_that_has_ended_gets_none() {
    play(async |scene| {
        let rig = Rig::new(scene, 70, State::default()).await;
        assert_eq!(rig.round().await, (vec![], vec![6, 64]));
        rig.scene.targets[0]
            .remove_subsystem(&replica_nqn(VolumeId::from_bytes([5; 16]), ReplicaId(1)))
            .unwrap();
        rig.scene.handle.sleep(SECOND / 2).await;
        assert_eq!(rig.round().await, (vec![5], vec![5, 64]));
    });
}

#[test]
fn a_fenced_volume_costs_no_other_its_lease() {
    play(async |scene| {
        let mut rig = Rig::new(scene, 3, State { fenced: Some(1), ..State::default() }).await;
        assert_eq!(rig.round().await, (vec![1], vec![1, 1, 1, 3]));
        rig.links.remove(1);
        assert_eq!(rig.round().await, (vec![], vec![2]));
    });
}

#[test]
fn a_stalled_link_costs_no_other_its_lease() {
    play(async |scene| {
        let rig = Rig::new(scene, 3, State { stalled: Some(0), ..State::default() }).await;
        assert_eq!(rig.round().await, (vec![0], vec![2, 3]));
        rig.node.0.lock().unwrap().stalled = None;
        assert_eq!(rig.round().await, (vec![], vec![3]));
    });
}

#[test]
fn a_slow_node_gets_no_call_for_each_volume() {
    play(async |scene| {
        let rig = Rig::new(scene, 10, State { is_slow: true, ..State::default() }).await;
        let answer_first_call = async {
            rig.scene.handle.sleep(SECOND * 9 / 10).await;
            let state = &mut *rig.node.0.lock().unwrap();
            state.is_slow = false;
            state.held.remove(0)(Answer { bytes: encode_answer(&Ok(Reply::Done)), device: None });
        };
        assert_eq!(join(rig.round(), answer_first_call).await.0, (vec![], vec![8, 9, 10]));
        assert_eq!([0, 1].map(|node| is_slow(&rig.scene.handle, address(node))), [true, false]);
        rig.scene.handle.sleep(3 * SECOND).await;
        assert_eq!(rig.round().await, (vec![], vec![10]));
        assert!(!is_slow(&rig.scene.handle, address(0)));
    });
}

#[test]
fn a_peer_with_a_link_needs_no_helper_thread_for_further_links() {
    play(async |scene| {
        let Rig { scene, .. } = Rig::new(scene, 10, State::default()).await;
        let [known, strangers] =
            [Lane::Known, Lane::Strangers].map(|lane| scene.world.offloaded(scene.nodes[0], lane));
        assert!(known == 0 && (2..=5).contains(&strangers), "{known} and {strangers} steps");
    });
}
