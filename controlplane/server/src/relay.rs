//! Relay of node calls over the sessions of the daemons (docs/internals/node-calls.md).
//!
//! Calls bypass the member's thread. Each session has a [`Route`], which is listed under its node from the
//! welcome until the session ends.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use basalt_proto::node::{NodeAnswer, NodeCall};
use tokio::sync::{mpsc, oneshot};

/// Most unanswered calls of one node. Further ones fail at once.
const PENDING_MAX: usize = 256;
/// Largest call or answer. A larger one fails the call.
const BYTES_MAX: usize = 1 << 20;
/// Time that a daemon has for its answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Reason why a call has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RelayError {
    #[error("its daemon is not connected to the control plane")]
    Absent,
    #[error("its daemon has {PENDING_MAX} unanswered calls: try again later")]
    Busy,
    #[error("its daemon did not answer within {} s", TIMEOUT.as_secs())]
    Silent,
    #[error("the call or its answer is larger than 1 MiB")]
    TooLarge,
}

/// Route of each welcomed session, by node.
type Routes = BTreeMap<String, Weak<Route>>;

/// The relay. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Relay {
    routes: Arc<Mutex<Routes>>,
}

/// Calls of one session. The session owns the route, so its end fails all of them.
#[derive(Debug)]
pub(crate) struct Route {
    calls: mpsc::Sender<NodeCall>,
    next_id: AtomicU64,
    pending: Mutex<BTreeMap<u64, oneshot::Sender<Vec<u8>>>>,
}

impl Relay {
    /// Lists a session that the member has welcomed.
    pub(crate) fn open(&self, node: &str, route: &Arc<Route>) {
        let mut routes = lock(&self.routes);
        routes.retain(|_, route| route.strong_count() > 0);
        routes.insert(node.to_owned(), Arc::downgrade(route));
    }

    /// Sends a call to a daemon, and waits for its answer.
    pub(crate) async fn call(&self, node: &str, call: &[u8]) -> Result<Vec<u8>, RelayError> {
        match tokio::time::timeout(TIMEOUT, self.send(node, call)?).await {
            Ok(Ok(answer)) if answer.len() > BYTES_MAX => Err(RelayError::TooLarge),
            Ok(answer) => answer.map_err(|_| RelayError::Absent),
            Err(_) => Err(RelayError::Silent),
        }
    }

    fn send(&self, node: &str, call: &[u8]) -> Result<oneshot::Receiver<Vec<u8>>, RelayError> {
        if call.len() > BYTES_MAX {
            return Err(RelayError::TooLarge);
        }
        let route = lock(&self.routes).get(node).and_then(Weak::upgrade).ok_or(RelayError::Absent)?;
        let mut pending = lock(&route.pending);
        pending.retain(|_, caller| !caller.is_closed());
        let id = route.next_id.fetch_add(1, Ordering::Relaxed);
        if pending.len() >= PENDING_MAX || route.calls.try_send(NodeCall { id, call: call.to_vec() }).is_err()
        {
            return Err(RelayError::Busy);
        }
        let (caller, answer) = oneshot::channel();
        pending.insert(id, caller);
        Ok(answer)
    }
}

impl Route {
    /// Returns a route, and the calls that its session is to send.
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<NodeCall>) {
        let (calls, outgoing) = mpsc::channel(PENDING_MAX);
        (Arc::new(Self { calls, next_id: AtomicU64::new(1), pending: Mutex::default() }), outgoing)
    }

    /// Hands an answer to its caller, unless that has given up.
    pub(crate) fn answer(&self, NodeAnswer { id, answer }: NodeAnswer) {
        if let Some(caller) = lock(&self.pending).remove(&id) {
            drop(caller.send(answer));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_find_their_callers_and_the_end_of_a_session_fails_the_rest() {
        let (relay, (route, mut calls)) = (Relay::default(), Route::new());
        relay.open("a", &route);
        let mut callers = [b"1", b"2"].map(|call| relay.send("a", call).unwrap());
        let [_, NodeCall { id, call }] = [(); 2].map(|()| calls.try_recv().unwrap());
        route.answer(NodeAnswer { id: 99, answer: Vec::new() });
        route.answer(NodeAnswer { id, answer: call });
        drop(route);
        assert_eq!(callers[1].try_recv().unwrap(), b"2");
        assert_eq!(callers[0].try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(relay.send("a", b"").unwrap_err(), RelayError::Absent);
    }

    #[test]
    fn calls_are_bounded() {
        let (relay, (route, mut calls)) = (Relay::default(), Route::new());
        relay.open("a", &route);
        assert_eq!(relay.send("a", &vec![0; BYTES_MAX + 1]).unwrap_err(), RelayError::TooLarge);
        assert!(calls.is_empty());
        let mut callers: Vec<_> = (0..PENDING_MAX).map(|_| relay.send("a", b"").unwrap()).collect();
        while calls.try_recv().is_ok() {}
        assert_eq!(relay.send("a", b"").unwrap_err(), RelayError::Busy);
        callers.pop();
        assert!(relay.send("a", b"").is_ok(), "a caller that has given up frees its slot");
    }
}
