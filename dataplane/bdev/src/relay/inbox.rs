//! One channel's side of a relay: its queue depth, and the requests that have come back.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use crate::provider::DEFAULT_QUEUE_DEPTH;
use crate::{Completion, IoError, Rejected, Request};

/// Completion queue of one channel. Dropping it abandons its calls.
#[derive(Debug, Default)]
pub struct Inbox {
    outcomes: Rc<RefCell<Outcomes>>,
    /// Requests that were admitted and not taken out again.
    admitted: usize,
}

#[derive(Debug, Default)]
struct Outcomes {
    completions: Vec<Completion>,
    unserved: Vec<Request>,
}

/// Admitted request. It must be sent, completed or handed back.
#[derive(Debug)]
#[must_use]
pub struct Call {
    /// The request.
    pub request: Request,
    outcomes: Weak<RefCell<Outcomes>>,
}

impl Inbox {
    /// Counts a request against the queue depth.
    ///
    /// # Errors
    /// Hands the request back if [`DEFAULT_QUEUE_DEPTH`] others have not been taken out.
    #[inline]
    pub fn admit(&mut self, request: Request) -> Result<Call, Rejected> {
        if self.admitted == DEFAULT_QUEUE_DEPTH {
            return Err(Rejected(request));
        }
        self.admitted += 1;
        Ok(Call { request, outcomes: Rc::downgrade(&self.outcomes) })
    }

    /// True if every admitted request has been taken out.
    #[must_use]
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.admitted == 0
    }

    /// Appends the completions that are ready.
    #[inline]
    pub fn poll(&mut self, completions: &mut Vec<Completion>) {
        let ready = &mut self.outcomes.borrow_mut().completions;
        self.admitted -= ready.len();
        completions.append(ready);
    }

    /// Takes the requests that came back without a result.
    #[inline]
    pub fn take_unserved(&mut self) -> Vec<Request> {
        let unserved = std::mem::take(&mut self.outcomes.borrow_mut().unserved);
        self.admitted -= unserved.len();
        unserved
    }
}

impl Call {
    /// Puts the completion into the inbox.
    #[inline]
    pub fn complete(self, result: Result<(), IoError>) {
        if let Some(outcomes) = self.outcomes.upgrade() {
            outcomes.borrow_mut().completions.push(self.request.complete(result));
        }
    }

    /// Puts the request into the inbox as unserved.
    pub fn hand_back(self) {
        if let Some(outcomes) = self.outcomes.upgrade() {
            outcomes.borrow_mut().unserved.push(self.request);
        }
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.outcomes.strong_count() == 0
    }
}
