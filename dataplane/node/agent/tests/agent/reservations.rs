//! Reservations between the target, the agent and the control plane.

use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use basalt_agent::{Agent, DesiredNode, NodeReport, Reservation};
use basalt_lvol::id::Generation;
use basalt_nvmf_target::{ReservationState, ReservationStore, StoreError as ReservationError};
use basalt_reactor::Handle;

use crate::node::{Node, desired, eventually, settled, wanted};
use crate::support::{MIB, run, volume_id};

/// Saved state of the namespace whose UUID is sevens.
const IMAGE: &[u8] = include_bytes!("../../../../protocol/reservation/tests/golden/reservation-v1.bin");
const NAMESPACE: [u8; 16] = [7; 16];

type Answer = Arc<Mutex<Option<Result<(), ReservationError>>>>;

/// A control plane that keeps this of volume 7.
fn keeping(index: u64, kept: Option<Reservation>) -> DesiredNode {
    let reservations = Some(kept.into_iter().map(|kept| (volume_id(7), kept)).collect());
    DesiredNode { volumes: vec![wanted(7, MIB)].into(), reservations, ..desired(index) }
}

impl Node {
    fn store(&self) -> Arc<dyn ReservationStore> {
        self.reservations.borrow().clone().unwrap()
    }

    /// A host's change, as the target saves it.
    fn reserve(&self, state: Option<&ReservationState>) -> Answer {
        let answer = Answer::default();
        let told = Arc::clone(&answer);
        self.store().save(NAMESPACE, state, Box::new(move |result| *told.lock().unwrap() = Some(result)));
        answer
    }
}

fn state() -> ReservationState {
    ReservationState::decode(NAMESPACE, IMAGE).unwrap()
}

/// An agent that serves volume 7, as the target begins to: with what the store has.
async fn serving(handle: &Handle) -> (Rc<Node>, Agent) {
    let node = Node::with_disk("/disk", 64 * MIB);
    let agent = node.start(handle).await;
    agent.apply(keeping(1, None)).await.unwrap();
    settled(handle, &agent).await;
    assert_eq!(node.store().load(NAMESPACE), Ok(None));
    (node, agent)
}

/// Reservation of volume 7 that the agent wants the control plane to keep.
async fn wish(handle: &Handle, agent: &Agent, is: impl Fn(&Reservation) -> bool) -> Reservation {
    let wish = |report: &NodeReport| Some(report.reservations.get(&volume_id(7))?.1.clone());
    let report = eventually(handle, agent, |report| wish(report).is_some_and(|wish| is(&wish))).await;
    wish(&report).unwrap()
}

#[test]
fn a_change_is_in_force_once_the_control_plane_and_the_node_have_it() {
    run(1, |handle| async move {
        let (node, agent) = serving(&handle).await;
        let answer = node.reserve(Some(&state()));
        let wish = wish(&handle, &agent, |_| true).await;
        assert_eq!((wish.number, wish.state.as_slice()), (1, IMAGE));
        node.store_full.set(true);
        assert!(agent.apply(keeping(2, Some(wish.clone()))).await.is_err());
        assert_eq!(*answer.lock().unwrap(), None, "a restart would not know of it");
        node.store_full.set(false);
        agent.apply(keeping(2, Some(wish))).await.unwrap();
        assert_eq!(*answer.lock().unwrap(), Some(Ok(())));
        eventually(&handle, &agent, |report| report.reservations.is_empty()).await;
        // It is there again before the first host is, without a control plane.
        let _agent = node.start(&handle).await;
        assert_eq!(node.store().load(NAMESPACE), Ok(Some(state())));
    });
}

#[test]
fn a_daemon_that_ends_between_save_and_answer_takes_the_change_back() {
    run(2, |handle| async move {
        let (node, agent) = serving(&handle).await;
        node.reserve(Some(&state()));
        let kept = wish(&handle, &agent, |_| true).await;
        agent.stop();
        let agent = node.start(&handle).await;
        settled(&handle, &agent).await;
        assert_eq!(node.store().load(NAMESPACE), Ok(None), "no host was told of it");
        // The control plane had kept it, and says so.
        agent.apply(keeping(2, Some(kept))).await.unwrap();
        let wish = wish(&handle, &agent, |wish| wish.state.is_empty()).await;
        assert_eq!(wish.number, 2);
        let on_disk = node.kept.borrow().clone().unwrap().reservations.unwrap();
        assert_eq!(on_disk[&volume_id(7)].state, b"", "the next start goes on with what was in force");
        agent.apply(keeping(3, Some(wish))).await.unwrap();
        eventually(&handle, &agent, |report| report.reservations.is_empty()).await;
    });
}

#[test]
fn a_recovered_control_plane_does_not_roll_a_reservation_back() {
    run(2, |handle| async move {
        let (node, agent) = serving(&handle).await;
        node.reserve(Some(&state()));
        let kept = wish(&handle, &agent, |_| true).await;
        agent.apply(keeping(2, Some(kept.clone()))).await.unwrap();
        agent.stop();
        // The order from the past comes before the volume is served again.
        let agent = node.start(&handle).await;
        let mut recovered = keeping(3, None);
        recovered.revision.incarnation += 1;
        agent.apply(recovered.clone()).await.unwrap();
        settled(&handle, &agent).await;
        assert_eq!(node.store().load(NAMESPACE), Ok(Some(state())));
        assert_eq!(wish(&handle, &agent, |_| true).await, kept);
        recovered.reservations = keeping(4, Some(kept)).reservations;
        agent.apply(recovered).await.unwrap();
        assert!(agent.desired().unwrap().former_access.is_empty());
    });
}

#[test]
fn a_change_does_not_wait_for_ever() {
    run(3, |handle| async move {
        let (node, agent) = serving(&handle).await;
        let answer = node.reserve(Some(&state()));
        let kept = wish(&handle, &agent, |_| true).await;
        handle.sleep(Duration::from_secs(9)).await;
        assert_eq!(*answer.lock().unwrap(), None);
        handle.sleep(Duration::from_secs(2)).await;
        assert_eq!(*answer.lock().unwrap(), Some(Err(ReservationError::TimedOut)));
        // It may be kept after all: what is in force takes its place.
        agent.apply(keeping(2, Some(kept))).await.unwrap();
        let back = wish(&handle, &agent, |wish| wish.state.is_empty()).await;
        assert_eq!(back.number, 2);
        let answer = node.reserve(Some(&state()));
        let again = wish(&handle, &agent, |wish| wish.number == 3).await;
        agent.apply(keeping(3, Some(back))).await.unwrap();
        assert_eq!(*answer.lock().unwrap(), None, "a late answer is not this one's");
        agent.apply(keeping(4, Some(again))).await.unwrap();
        assert_eq!(*answer.lock().unwrap(), Some(Ok(())));
    });
}

#[test]
fn a_volume_that_was_put_aside_and_adopted_begins_without_reservation() {
    run(4, |handle| async move {
        let (node, agent) = serving(&handle).await;
        node.reserve(Some(&state()));
        let kept = wish(&handle, &agent, |_| true).await;
        agent.apply(keeping(2, Some(kept))).await.unwrap();
        // The node was away while the volume was put aside: it learns of the adoption only.
        let mut adopted = keeping(3, Some(Reservation { life: 3, ..Reservation::default() }));
        adopted.volumes[0].epoch.counter = 2;
        adopted.volumes[0].generation = Generation(3);
        agent.apply(adopted).await.unwrap();
        settled(&handle, &agent).await;
        let answer = node.reserve(Some(&state()));
        assert_eq!(*answer.lock().unwrap(), Some(Err(ReservationError::Stopped)), "it was withdrawn first");
        assert_eq!(node.store().load(NAMESPACE), Ok(None));
    });
}

#[test]
fn a_control_plane_that_keeps_no_reservations_is_asked_for_nothing() {
    run(5, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { reservations: None, ..keeping(1, None) }).await.unwrap();
        settled(&handle, &agent).await;
        assert_eq!(node.store().load(NAMESPACE), Ok(None));
        assert!(!node.store().keeps(NAMESPACE));
        agent.apply(keeping(2, None)).await.unwrap();
        assert!(node.store().keeps(NAMESPACE), "volumes that are served learn of it");
    });
}

#[test]
fn what_cannot_be_read_or_is_unknown_keeps_hosts_out() {
    run(6, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let damaged = Reservation { number: 9, state: IMAGE[..100].to_vec(), life: 0 };
        agent.apply(keeping(1, Some(damaged))).await.unwrap();
        let refused = node.store().load(NAMESPACE);
        assert!(matches!(refused, Err(ReservationError::Image(_))), "{refused:?}");
        assert_eq!(node.store().load([9; 16]), Err(ReservationError::Unknown));
    });
}
