//! Queue of calls from any thread to one task. A call and its answer allocate no memory, once the queue has
//! held as many at a time. Each caller waits for its answer, which bounds their number.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use slab::Slab;

struct Queue<Call, Answer>(Mutex<State<Call, Answer>>);

struct State<Call, Answer> {
    /// Each with its key in `answers`.
    calls: VecDeque<(Call, usize)>,
    answers: Slab<Stage<Answer>>,
    receiver: Option<Waker>,
    /// True once the sender or the receiver is gone.
    is_closed: bool,
}

enum Stage<Answer> {
    Awaited(Option<Waker>),
    /// `None` if the call was dropped.
    Given(Option<Answer>),
    /// The caller has gone.
    Unwanted,
}

pub(crate) struct Sender<Call, Answer>(Arc<Queue<Call, Answer>>);

pub(crate) struct Receiver<Call, Answer>(Arc<Queue<Call, Answer>>);

/// Right to answer one call. The caller learns of it when this is dropped.
pub(crate) struct Reply<Call, Answer> {
    queue: Arc<Queue<Call, Answer>>,
    key: usize,
    answer: Option<Answer>,
}

/// Guard of a call whose answer was not taken yet.
struct Waiting<'a, Call, Answer>(&'a Queue<Call, Answer>, Option<usize>);

pub(crate) fn call_queue<Call, Answer>() -> (Sender<Call, Answer>, Receiver<Call, Answer>) {
    let state = State { calls: VecDeque::new(), answers: Slab::new(), receiver: None, is_closed: false };
    let queue = Arc::new(Queue(Mutex::new(state)));
    (Sender(Arc::clone(&queue)), Receiver(queue))
}

impl<Call, Answer> Queue<Call, Answer> {
    fn state(&self) -> MutexGuard<'_, State<Call, Answer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends one side's part in a call. The side that comes last frees its place.
    fn leave(&self, key: usize, stage: Stage<Answer>) {
        let mut state = self.state();
        match std::mem::replace(&mut state.answers[key], stage) {
            Stage::Awaited(waker) => {
                drop(state);
                waker.into_iter().for_each(Waker::wake);
            }
            Stage::Given(_) | Stage::Unwanted => drop(state.answers.remove(key)),
        }
    }
}

impl<Call, Answer> Sender<Call, Answer> {
    pub(crate) fn is_closed(&self) -> bool {
        self.0.state().is_closed
    }

    /// Sends a call and waits for its answer. `None` if there will be none.
    pub(crate) async fn call(&self, call: Call) -> Option<Answer> {
        let (key, receiver) = {
            let mut state = Some(self.0.state()).filter(|state| !state.is_closed)?;
            let key = state.answers.insert(Stage::Awaited(None));
            state.calls.push_back((call, key));
            (key, state.receiver.take())
        };
        let mut waiting = Waiting(&self.0, Some(key));
        receiver.into_iter().for_each(Waker::wake);
        poll_fn(|context| {
            let mut state = waiting.0.state();
            if let Stage::Awaited(waker) = &mut state.answers[key] {
                *waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            waiting.1 = None;
            Poll::Ready(if let Stage::Given(answer) = state.answers.remove(key) { answer } else { None })
        })
        .await
    }
}

impl<Call, Answer> Receiver<Call, Answer> {
    /// Waits for the next call. `None` once the sender is gone.
    pub(crate) async fn next(&mut self) -> Option<(Call, Reply<Call, Answer>)> {
        poll_fn(|context| {
            let mut state = self.0.state();
            if state.calls.is_empty() && !state.is_closed {
                state.receiver = Some(context.waker().clone());
                return Poll::Pending;
            }
            let reply = |key| Reply { queue: Arc::clone(&self.0), key, answer: None };
            Poll::Ready(state.calls.pop_front().map(|(call, key)| (call, reply(key))))
        })
        .await
    }
}

impl<Call, Answer> Reply<Call, Answer> {
    pub(crate) fn send(mut self, answer: Answer) {
        self.answer = Some(answer);
    }
}

impl<Call, Answer> Drop for Reply<Call, Answer> {
    fn drop(&mut self) {
        self.queue.leave(self.key, Stage::Given(self.answer.take()));
    }
}

impl<Call, Answer> Drop for Waiting<'_, Call, Answer> {
    fn drop(&mut self) {
        self.1.into_iter().for_each(|key| self.0.leave(key, Stage::Unwanted));
    }
}

impl<Call, Answer> Drop for Sender<Call, Answer> {
    fn drop(&mut self) {
        let receiver = {
            let mut state = self.0.state();
            state.is_closed = true;
            state.receiver.take()
        };
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl<Call, Answer> Drop for Receiver<Call, Answer> {
    fn drop(&mut self) {
        let calls = {
            let mut state = self.0.state();
            (state.is_closed, state.receiver) = (true, None);
            std::mem::take(&mut state.calls)
        };
        calls.into_iter().for_each(|(_, key)| self.0.leave(key, Stage::Given(None)));
    }
}

impl<Call, Answer> fmt::Debug for Sender<Call, Answer> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl<Call, Answer> fmt::Debug for Reply<Call, Answer> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reply").field(&self.key).finish()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn each_call_ends_and_frees_its_place_whichever_side_leaves() {
        let (sender, mut receiver) = call_queue::<u8, u8>();
        let mut calls = [0, 1, 2, 3, 4].map(|number| Some(Box::pin(sender.call(number))));
        calls.iter_mut().flatten().for_each(|call| assert!(call.now_or_never().is_none()));
        calls[0] = None;
        for number in 0..4 {
            let (call, reply) = receiver.next().now_or_never().flatten().unwrap();
            assert_eq!(call, number);
            if number < 3 {
                reply.send(10 + number);
            }
        }
        calls[1] = None;
        drop(receiver);
        let answers = Vec::from_iter(calls.into_iter().flatten().map(|call| call.now_or_never().unwrap()));
        assert_eq!(answers, [Some(12), None, None]);
        assert!(sender.is_closed() && sender.0.state().answers.is_empty());
        assert_eq!(sender.call(5).now_or_never(), Some(None));
    }

    #[test]
    fn calls_of_other_threads_are_answered_until_the_sender_is_gone() {
        let (sender, mut receiver) = call_queue::<u32, u32>();
        let callers = std::thread::spawn(move || {
            let sum = || (0..1000).filter_map(|it| futures::executor::block_on(sender.call(it))).sum::<u32>();
            std::thread::scope(|scope| [scope.spawn(sum), scope.spawn(sum)].map(|it| it.join().unwrap()))
        });
        while let Some((call, reply)) = futures::executor::block_on(receiver.next()) {
            reply.send(2 * call);
        }
        assert_eq!(callers.join().unwrap(), [999_000; 2]);
    }
}
