//! The election against an apiserver that is slow to answer, and beside loops that are busy.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use basalt_controller::election::{Election, ElectionConfig};
use basalt_controller::leadership::Leadership;
use basalt_wait::{eventually, pause, until_async};
use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::json;

const LEASE: Duration = Duration::from_secs(4);

/// The holder renews for the last time while a candidate's read is under way, and acts on that renewal.
#[tokio::test]
async fn the_time_of_a_slow_read_does_not_count_against_the_holder() {
    let renewed = Arc::new(OnceLock::new());
    let renewal = Arc::clone(&renewed);
    let apiserver = tower::service_fn(move |_: Request<Body>| {
        renewal.get_or_init(|| {
            pause("the first read waits in the apiserver", LEASE / 2);
            Instant::now()
        });
        let lease = json!({
            "metadata": {"name": "lease", "resourceVersion": "1"},
            "spec": {"holderIdentity": "holder", "leaseDurationSeconds": LEASE.as_secs()},
        });
        async move { Ok::<_, Infallible>(Response::new(Body::from(lease.to_string().into_bytes()))) }
    });
    let config = ElectionConfig {
        namespace: "default".to_owned(),
        name: "lease".to_owned(),
        identity: "candidate".to_owned(),
        duration: LEASE,
    };
    let mut candidate = Election::new(Client::new(apiserver, "default"), config, Leadership::new());

    until_async("the candidate leads", Duration::from_secs(60), tokio::time::sleep, async || {
        candidate.try_acquire().await.unwrap().then_some(()).ok_or("the lease is held")
    })
    .await
    .unwrap();

    let waited = renewed.get().unwrap().elapsed();
    assert!(waited >= LEASE, "both may act: the lease was taken {waited:?} after its renewal");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_loop_that_never_yields_delays_no_renewal() {
    let writes = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&writes);
    let apiserver = tower::service_fn(move |request: Request<Body>| {
        counter.fetch_add(usize::from(*request.method() == Method::PUT), Ordering::SeqCst);
        let lease = json!({
            "metadata": {"name": "lease", "resourceVersion": "1"},
            "spec": {"holderIdentity": "holder", "leaseDurationSeconds": LEASE.as_secs()},
        });
        async move { Ok::<_, Infallible>(Response::new(Body::from(lease.to_string().into_bytes()))) }
    });
    let config = ElectionConfig {
        namespace: "default".to_owned(),
        name: "lease".to_owned(),
        identity: "holder".to_owned(),
        duration: LEASE,
    };
    let leadership = Leadership::new();
    let mut holder = Election::new(Client::new(apiserver, "default"), config, leadership.clone());
    assert!(holder.try_acquire().await.unwrap());
    // The lease must not expire because the machine is slow.
    leadership.extend(tokio::time::Instant::now() + Duration::from_secs(3600));

    let busy = async {
        eventually("the lease is renewed", Duration::from_secs(60), || {
            assert!(writes.load(Ordering::SeqCst) > 1);
        });
    };
    tokio::select! {
        biased;
        lost = holder.keep() => panic!("the lease was lost: {lost:?}"),
        () = busy => (),
    }
}
