//! Reads of the control plane that fail for one object, or for all.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use basalt_controller::reconcile::reconcile;
use basalt_crds::{StorageNode, Volume};
use tokio::time::Instant;

use crate::crash::{node_spec, volume_spec, work};
use crate::world::World;

#[tokio::test]
async fn a_lasting_failure_of_one_volume_is_shown_once_and_an_outage_is_not() {
    let mut world = World::new(None);
    world.apiserver.create::<StorageNode>("n-1", node_spec("n-1"));
    world.apiserver.create::<Volume>("a", volume_spec("Delete", "n-1"));
    work(&mut world).await;
    let context = world.context();
    let volume = || world.apiserver.get::<Volume>("a").unwrap();
    // Returns two flags: the reconciliation has written, and the status shows the failure.
    let step = async |is_down: bool, is_hidden: bool| {
        world.control.is_down.store(is_down, Ordering::Relaxed);
        world.control.hides_volumes.store(is_hidden, Ordering::Relaxed);
        let before = world.apiserver.version();
        reconcile(Arc::new(volume()), Arc::clone(&context)).await.unwrap();
        let conditions = volume().status.unwrap().conditions;
        let is_shown = conditions.iter().any(|condition| condition.reason == "ControlPlaneUnreachable");
        (world.apiserver.version() != before, is_shown)
    };
    let long_ago = Instant::now().checked_sub(Duration::from_secs(30)).unwrap();

    context.unreadable.note("volume/a", "no answer", long_ago);
    assert_eq!(step(true, true).await, (false, false), "an outage of the whole control plane");
    assert_eq!(step(false, true).await, (false, false), "a single failure");
    assert_eq!(step(false, false).await, (false, false));

    context.unreadable.note("volume/a", "no answer", long_ago);
    assert_eq!(step(false, true).await, (true, true));
    assert_eq!(step(false, true).await, (false, true));
    assert_eq!(step(false, false).await, (true, false));
}
