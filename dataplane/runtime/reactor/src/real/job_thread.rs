//! Helper thread of a reactor, for computations that are too long for a turn.

use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use crate::thread::start_helper;

/// Jobs that may wait; further ones are refused.
const JOBS_MAX: usize = 1024;
/// Increment of the thread's nice value. On a core that it shares with a reactor, it gets about a quarter.
const NICENESS: libc::c_int = 5;

type Job = Box<dyn FnOnce() + Send>;

/// Queue of the thread, which starts with the first job and ends after the last one once this is dropped.
#[derive(Debug, Default)]
pub(super) struct Helper {
    jobs: Option<SyncSender<Job>>,
}

impl Helper {
    /// Queues a job; false if it was dropped.
    pub(super) fn give(&mut self, job: Job) -> bool {
        if self.jobs.is_none() {
            self.jobs = start();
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

fn start() -> Option<SyncSender<Job>> {
    let (jobs, queue) = sync_channel::<Job>(JOBS_MAX);
    let work = move || {
        // SAFETY: the call takes no pointer. On Linux it affects only this thread, and a failure is harmless.
        let _: libc::c_int = unsafe { libc::nice(NICENESS) };
        queue.into_iter().for_each(|job| job());
    };
    start_helper("offload", work).ok().map(|_detached| jobs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_beyond_the_limit_are_refused_and_the_others_run_on_another_thread() {
        let mut helper = Helper::default();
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
