//! The election against an apiserver that is slow to answer, and beside loops that are busy.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use basalt_controller::election::{Election, ElectionConfig, Lost};
use basalt_controller::leadership::Leadership;
use basalt_wait::{eventually, pause, until_async};
use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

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
        lost = holder.keep(|_| ()) => panic!("the lease was lost: {lost:?}"),
        () = busy => (),
    }
}

/// Behaviour of an apiserver that holds one lease.
#[derive(Clone, Copy, PartialEq)]
enum Answers {
    All,
    /// Writes are stored, and not answered.
    OnlyReads,
}

/// Lets the lease lapse while its writes are stored without an answer, edits it, and then answers again.
/// Returns the reason of the loss, or `None` if the holder has resumed.
async fn after_a_lapse(edit: fn(&mut Value)) -> Option<Lost> {
    let lease = json!({"metadata": {"name": "lease", "resourceVersion": "1"}, "spec": {}});
    let stored = Arc::new(Mutex::new((lease, 1, Answers::All)));
    let shared = Arc::clone(&stored);
    let apiserver = tower::service_fn(move |request: Request<Body>| {
        let stored = Arc::clone(&shared);
        async move {
            let body = request.into_body().collect_bytes().await.unwrap();
            let answer = {
                let (lease, version, answers) = &mut *stored.lock().unwrap();
                if !body.is_empty() {
                    (*lease, *version) = (serde_json::from_slice(&body).unwrap(), *version + 1);
                    lease["metadata"]["resourceVersion"] = json!(version.to_string());
                }
                (body.is_empty() || *answers == Answers::All).then(|| lease.to_string())
            };
            let Some(answer) = answer else { return std::future::pending().await };
            Ok::<_, Infallible>(Response::new(Body::from(answer.into_bytes())))
        }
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
    stored.lock().unwrap().2 = Answers::OnlyReads;
    let lapse = async {
        leadership.ended().await;
        {
            let (lease, _, answers) = &mut *stored.lock().unwrap();
            edit(lease);
            *answers = Answers::All;
        }
        leadership.begun().await;
    };
    tokio::select! {
        lost = holder.keep(|_| ()) => Some(lost),
        () = lapse => None,
    }
}

#[tokio::test]
async fn a_holder_resumes_after_a_lapse_only_if_the_lease_is_as_it_has_written_it() {
    let outcomes = tokio::join!(
        after_a_lapse(|_| ()),
        after_a_lapse(|lease| lease["spec"]["holderIdentity"] = json!("other")),
        after_a_lapse(|lease| lease["spec"]["holderIdentity"] = json!("")),
        after_a_lapse(|lease| {
            lease["metadata"]["resourceVersion"] = json!("1");
            lease["spec"]["renewTime"] = json!("2020-01-01T00:00:00.000000Z");
        }),
    );
    assert_eq!(outcomes, (None, Some(Lost::Taken), Some(Lost::Taken), Some(Lost::Forgotten)));
}
