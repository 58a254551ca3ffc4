//! Link from a mirror to the replica on its own node.

use std::cell::RefCell;
use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_replica_wire::{Call, CallError, Link, LocalFuture, PairRoute, Reply, Responder, Session};

/// Link without a transport. It lives on the reactor of the pool. Closing it does not stop requests to its
/// device; the next session's fence does.
pub struct LocalLink {
    /// `None` once the link is closed.
    responder: RefCell<Option<Rc<dyn Responder>>>,
    session: Session,
}

impl LocalLink {
    /// Returns the link of one session.
    #[must_use]
    pub fn new(responder: Rc<dyn Responder>, session: Session) -> Self {
        Self { responder: RefCell::new(Some(responder)), session }
    }

    fn responder(&self) -> Result<Rc<dyn Responder>, CallError> {
        self.responder.borrow().clone().ok_or_else(|| CallError::Unreachable("the link is closed".into()))
    }
}

impl Link for LocalLink {
    fn call(&self, call: Call) -> LocalFuture<Result<Reply, CallError>> {
        match self.responder() {
            Ok(responder) => responder.call(self.session, call),
            Err(closed) => Box::pin(ready(Err(closed))),
        }
    }

    fn device(&self) -> LocalFuture<Result<Arc<dyn BlockDevice>, CallError>> {
        Box::pin(ready(self.responder().and_then(|responder| responder.device(self.session))))
    }

    fn pair_route(&self) -> Option<PairRoute> {
        Some(PairRoute::Local)
    }

    fn close(&self) {
        self.responder.take();
    }
}
