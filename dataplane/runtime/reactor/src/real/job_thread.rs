//! Helper thread of a reactor, for computations that are too long for a turn.

use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use crate::Lane;
use crate::thread::start_helper;

/// Jobs that may wait; further ones are refused.
const JOBS_MAX: usize = 1024;
/// Increment of the nice value of the thread for strangers. On a core that it shares with a reactor, it gets
/// about a quarter. Work for known peers has deadlines, so its thread keeps the priority of the reactor.
const NICENESS: libc::c_int = 5;

type Job = Box<dyn FnOnce() + Send>;

/// Queue of the thread, which starts with the first job and ends after the last one once this is dropped.
#[derive(Debug)]
pub(super) struct Helper {
    lane: Lane,
    jobs: Option<SyncSender<Job>>,
}

impl Helper {
    pub(super) fn new(lane: Lane) -> Self {
        Self { lane, jobs: None }
    }

    /// Queues a job; false if it was dropped.
    pub(super) fn give(&mut self, job: Job) -> bool {
        if self.jobs.is_none() {
            self.jobs = start(self.lane);
        }
        match self.jobs.as_ref().map(|jobs| jobs.try_send(job)) {
            Some(Ok(())) => true,
            Some(Err(TrySendError::Full(_))) | None => false,
            // An earlier job has panicked. The next one gets a new thread.
            Some(Err(TrySendError::Disconnected(_))) => {
                self.jobs = None;
                false
            }
        }
    }
}

fn start(lane: Lane) -> Option<SyncSender<Job>> {
    let (jobs, queue) = sync_channel::<Job>(JOBS_MAX);
    let work = move || {
        if lane == Lane::Strangers {
            add_niceness(NICENESS);
        }
        queue.into_iter().for_each(|job| job());
    };
    start_helper("offload", work).ok().map(|_detached| jobs)
}

/// Returns the new nice value of this thread.
fn add_niceness(increment: libc::c_int) -> libc::c_int {
    // SAFETY: the call takes no pointer. On Linux it affects only this thread, and a failure is harmless.
    unsafe { libc::nice(increment) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_for_strangers_runs_at_a_lower_priority() {
        let niceness = |lane| {
            let (tell, told) = sync_channel(1);
            assert!(Helper::new(lane).give(Box::new(move || tell.send(add_niceness(0)).unwrap())));
            told.recv().unwrap()
        };
        let own = add_niceness(0);
        assert_eq!([Lane::Known, Lane::Strangers].map(niceness), [own, (own + NICENESS).min(19)]);
    }

    #[test]
    fn jobs_beyond_the_limit_are_refused_and_the_others_run_on_another_thread() {
        let mut helper = Helper::new(Lane::Known);
        let ((began, running), (release, released)) = (sync_channel(1), sync_channel::<()>(1));
        assert!(helper.give(Box::new(move || {
            began.send(std::thread::current().id()).unwrap();
            released.recv().unwrap();
        })));
        assert_ne!(running.recv().unwrap(), std::thread::current().id());
        let (ran, runs) = sync_channel(JOBS_MAX + 1);
        let taken = (0..=JOBS_MAX).filter(|_| {
            let ran = ran.clone();
            helper.give(Box::new(move || ran.send(()).unwrap()))
        });
        assert_eq!(taken.count(), JOBS_MAX);
        drop(ran);
        release.send(()).unwrap();
        assert_eq!(runs.iter().count(), JOBS_MAX);
    }
}
