//! Actions that run or have ended. Each is a task of its own, so a closed tab never stops one halfway.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use axum::body::Bytes;
use maud::{Markup, html};

use super::actions::{ActionError, Done, Plan};
use super::query::link;
use super::{BUNDLE, Clients};

/// Jobs that are remembered; the oldest that has ended is dropped.
const JOBS_MAX: usize = 64;
/// Jobs that run at once; a further one is refused.
const RUNNING_MAX: usize = 16;
/// Commands that a notice shows at once; more are folded.
const UNFOLDED_MAX: usize = 3;

/// Jobs by number. A page names one in its query, so no link can put words there.
#[derive(Default)]
pub(super) struct Jobs(Mutex<BTreeMap<u64, Job>>);

#[derive(Default)]
struct Job {
    done: Vec<Done>,
    /// Commands that have not succeeded yet, beginning with the current one.
    left: Vec<String>,
    /// Outcome, once it has ended.
    end: Option<Result<(), ActionError>>,
}

impl Jobs {
    /// Returns the number of a new job.
    pub(super) fn add(&self) -> Result<u64, ActionError> {
        let mut jobs = self.lock();
        if jobs.values().filter(|job| job.end.is_none()).count() >= RUNNING_MAX {
            return Err(ActionError::Busy);
        }
        let number = jobs.last_key_value().map_or(1, |(last, _)| last + 1);
        let oldest = jobs.iter().find(|(_, job)| job.end.is_some()).map(|(number, _)| *number);
        if let Some(oldest) = oldest.filter(|_| jobs.len() >= JOBS_MAX) {
            jobs.remove(&oldest);
        }
        jobs.insert(number, Job::default());
        Ok(number)
    }

    /// Checks all changes of a plan, and then sends them until one fails.
    pub(super) async fn run(&self, number: u64, plan: Plan, clients: &Clients) {
        let work = async {
            let requests = plan.requests(clients).await?;
            self.lock().entry(number).or_default().left =
                requests.iter().map(|it| it.command(clients)).collect();
            for request in requests {
                self.record(number, request.send(clients).await?);
            }
            Ok(())
        };
        let end = work.await;
        self.lock().entry(number).or_default().end = Some(end);
    }

    /// Removes a job that has failed before any success, and returns its error.
    pub(super) fn take_refusal(&self, number: u64) -> Option<ActionError> {
        let mut jobs = self.lock();
        jobs.get(&number).filter(|job| job.done.is_empty() && matches!(job.end, Some(Err(_))))?;
        jobs.remove(&number)?.end?.err()
    }

    pub(super) fn archive(&self, number: u64) -> Option<Bytes> {
        self.lock().get(&number)?.done.first()?.archive.clone()
    }

    /// Returns the banners of a job.
    pub(super) fn notice(&self, number: u64) -> Option<Markup> {
        let jobs = self.lock();
        let Job { done, left, end } = jobs.get(&number)?;
        let results = html! {
            @for Done { command, words, archive } in done {
                p.output { (words) }
                pre.command { (command) }
                @if archive.is_some() {
                    a.button.primary href=(link(BUNDLE, &[("done", &number.to_string())])) download {
                        "Download"
                    }
                }
            }
        };
        Some(html! {
            @if done.len() > UNFOLDED_MAX {
                details.banner.good { summary { (done.len()) " commands have succeeded." } (results) }
            } @else if !done.is_empty() { div.banner.good role="status" { (results) } }
            @match end {
                None => div.banner.busy role="status" {
                    "This is still running. It goes on if you leave the page."
                    @if let Some(command) = left.first() { pre.command { (command) } }
                },
                Some(Err(error)) => div.banner.bad role="alert" {
                    p { (error) }
                    @if !left.is_empty() { p { "Left to do:" } pre.command { (left.join("\n")) } }
                },
                Some(Ok(())) => {},
            }
        })
    }

    fn record(&self, number: u64, done: Done) {
        let mut jobs = self.lock();
        if done.archive.is_some() {
            // Only the newest archive stays in memory.
            jobs.values_mut().flat_map(|job| &mut job.done).for_each(|earlier| earlier.archive = None);
        }
        let job = jobs.entry(number).or_default();
        job.left.remove(0);
        job.done.push(done);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Job>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
