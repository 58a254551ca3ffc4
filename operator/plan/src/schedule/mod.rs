//! Decisions for one `Schedule`. docs/internals/schedules.md says why they are safe.
//!
//! The wall clock only decides when a run begins. Snapshots are ordered by the numbers of their runs, and age
//! by running time. The caller stores the status first, and takes the actions only if that succeeded.

mod backups;
mod calendar;
mod expression;
mod origin;
pub(crate) mod selection;
mod snapshots;
mod spread;
mod trims;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use basalt_crds::quiesce::{InvalidMode, Mode};
use basalt_crds::schedule::{Failure, Run, Series, Task};
use basalt_crds::{Backup, Conditions, Schedule, ScheduleStatus, Snapshot, Status, Volume};
use basalt_model::{FeatureLevel, InvalidTime, RunningTime};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;

use self::backups::Backups;
use self::calendar::Calendar;
pub use self::calendar::time_zone;
pub use self::expression::is_cron;
pub use self::selection::{BoundClaim, claims};
use self::snapshots::Snapshots;
use crate::{Event, EventKind};

/// Condition that runs begin at their times.
pub const READY: &str = "Ready";
/// Condition that the last finished run had no failure.
pub const SUCCEEDED: &str = "Succeeded";
/// Seconds after a plan within which its actions must end. A snapshot begins to age only then.
pub const ACTION_SECONDS_MAX: u32 = 60;
/// Seconds between two plans of an idle schedule.
const IDLE_SECONDS: i64 = 60;
/// Longest step of the running time. A longer one counts as nothing: the process was frozen or cut off.
const STEP_SECONDS_MAX: i64 = 300;
/// Maximum length of the history; beyond it the oldest series is forgotten.
const SERIES_MAX: usize = 16;
/// Maximum number of failures that a status names; further ones are only counted.
const FAILURES_MAX: usize = 10;
/// Length at which the message of a failure is cut.
const MESSAGE_CHARS_MAX: usize = 400;

/// Objects that schedules depend on. All but `imported` may come from caches that lag.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// All Volumes by name.
    pub volumes: BTreeMap<String, Arc<Volume>>,
    /// All Snapshots by name.
    pub snapshots: BTreeMap<String, Arc<Snapshot>>,
    /// All Backups by name; `None` until they are listed.
    pub backups: Option<BTreeMap<String, Arc<Backup>>>,
    /// Bound claims by the names of their Volumes.
    pub claims: BTreeMap<String, BoundClaim>,
    /// Handles of the snapshots and backups that a VolumeSnapshotContent names.
    pub imported: BTreeSet<String>,
    /// Feature level of the cluster, if it is known.
    pub level: Option<FeatureLevel>,
}

/// Readings of the two clocks.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// Wall clock.
    pub now: Timestamp,
    /// Monotonic time since this process last planned for the schedule; 0 at first.
    pub elapsed_seconds: i64,
}

/// Next steps for a schedule.
#[derive(Debug)]
pub struct Plan {
    /// Status to store, on condition that the object is unchanged.
    pub status: ScheduleStatus,
    /// Independent actions. The next plan repeats those that it does not find done.
    pub actions: Vec<Action>,
    /// Events about the schedule.
    pub events: Vec<Event>,
}

/// Write to the apiserver.
#[derive(Debug)]
pub enum Action {
    /// Creates a Snapshot, unless its name is taken.
    Create(Box<Snapshot>),
    /// Deletes a Snapshot, unless it has changed.
    Delete(Arc<Snapshot>),
    /// Creates a Backup, unless its name is taken.
    CreateBackup(Box<Backup>),
    /// Deletes a Backup, unless it has changed.
    DeleteBackup(Arc<Backup>),
    /// Adds annotations to a Volume, unless it has changed.
    Annotate(Arc<Volume>, BTreeMap<String, String>),
}

impl Action {
    /// Returns true if it deletes a snapshot or a backup.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        matches!(self, Self::Delete(_) | Self::DeleteBackup(_))
    }
}

/// Returns true if a plan is worth its observations now.
#[must_use]
pub fn needs_plan(schedule: &Schedule, clocks: Clocks) -> bool {
    let Some(status) = &schedule.status else { return true };
    let has_just_begun =
        |run: &Run| run.pending > 0 && status.running_seconds - run.start_seconds < IDLE_SECONDS;
    clocks.elapsed_seconds >= IDLE_SECONDS
        || status.observed_generation != schedule.metadata.generation
        || status.next_run_time.as_ref().is_some_and(|next| next.0 <= clocks.now)
        || status.last_run.as_ref().is_some_and(has_just_begun)
}

/// Plans for a schedule. The error in `observed` says why there are no observations.
#[must_use]
pub fn plan(schedule: &Schedule, observed: Result<&Observed, &str>, clocks: Clocks) -> Plan {
    let old = schedule.status.clone().unwrap_or_default();
    let generation = schedule.metadata.generation;
    let mut pass = Pass {
        schedule,
        now: clocks.now,
        conditions: Conditions::new(&old.conditions, generation.unwrap_or_default(), clocks.now),
        status: ScheduleStatus { observed_generation: generation, ..old.clone() },
        actions: Vec::new(),
        events: Vec::new(),
    };
    if clocks.elapsed_seconds <= STEP_SECONDS_MAX {
        pass.status.running_seconds += clocks.elapsed_seconds;
    }
    match (parse(schedule), observed) {
        (Err(error), _) => pass.stop("InvalidSchedule", error.to_string()),
        _ if schedule.spec.suspend => {
            pass.stop("Suspended", "spec.suspend stops runs and deletions".to_owned())
        }
        (_, Err(why)) => pass.not_ready("ScheduleBlocked", why.to_owned()),
        (_, Ok(Observed { backups: None, .. })) if schedule.spec.task == Task::Backup => {
            pass.not_ready("ScheduleBlocked", "the operator has not listed the Backups yet".to_owned());
        }
        (Ok((calendar, age_seconds)), Ok(observed)) => pass.work(&calendar, age_seconds, observed),
    }
    let Pass { mut conditions, status, actions, events, .. } = pass;
    conditions.keep(SUCCEEDED);
    Plan { status: ScheduleStatus { conditions: conditions.finish(), ..status }, actions, events }
}

/// Mistake in a spec that the apiserver's rules cannot find.
#[derive(Debug, thiserror::Error)]
enum InvalidSchedule {
    #[error("spec.cron must be minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-6): {0}")]
    Cron(#[from] croner::CronError),
    #[error("spec.cron names a date that does not exist: correct its day or month")]
    Never,
    #[error("spec.cron has the range {0}, which runs backwards: split it in two, as in 22-23,0-2 for 22-2")]
    Backwards(String),
    #[error("spec.timeZone: {0:?} is unknown: write an IANA name such as Europe/Berlin")]
    Zone(String),
    #[error("spec.retention.age: {0}")]
    Age(#[from] InvalidTime),
    #[error(transparent)]
    Quiesce(#[from] InvalidMode),
}

/// Returns the calendar, and the retention's age in seconds.
fn parse(Schedule { metadata, spec, .. }: &Schedule) -> Result<(Calendar, Option<i64>), InvalidSchedule> {
    Mode::of(metadata)?;
    let age = spec.retention.as_ref().and_then(|retention| retention.age.as_deref());
    let age = age.map(str::parse::<RunningTime>).transpose()?;
    let calendar = Calendar::new(&spec.cron, spec.time_zone.as_deref().unwrap_or("UTC"))?;
    Ok((calendar, age.map(|age| (age.0 / 1000).cast_signed())))
}

/// State of one volume in a run.
enum Step {
    Start(Action),
    /// The message becomes the failure if the run ends first.
    Pending(String),
    Succeeded,
    Skipped(String),
    Failed(String),
}

/// Plan under construction.
struct Pass<'a> {
    schedule: &'a Schedule,
    now: Timestamp,
    conditions: Conditions<'a>,
    status: ScheduleStatus,
    actions: Vec<Action>,
    events: Vec<Event>,
}

impl Pass<'_> {
    fn work(&mut self, calendar: &Calendar, age_seconds: Option<i64>, observed: &Observed) {
        let (schedule, clock) = (self.schedule, self.status.running_seconds);
        let volumes = selection::select(&schedule.spec.selector, observed);
        let mut snapshots = Snapshots::new(schedule, observed, clock);
        let backups = Backups::new(schedule, observed, clock);
        self.status.volumes = count(volumes.len());
        self.status.snapshots = count(snapshots.count() + backups.count());
        self.actions = snapshots.expired(age_seconds);
        self.actions.extend(backups.expired(age_seconds));

        let now = self.now.as_second();
        let mut steps = |run: &Run| {
            let elapsed = clock - run.start_seconds;
            let next = calendar.after(run.scheduled_time.0.as_second());
            let gap = next.map_or(i64::MAX, |next| next - (now - elapsed));
            let window = spread::window_seconds(observed.volumes.len(), gap);
            let steps = volumes.iter().map(|&volume| match schedule.spec.task {
                Task::Snapshot => (name(&volume.metadata), snapshots.step(run, volume)),
                Task::Backup => (name(&volume.metadata), backups.step(run, volume)),
                Task::Trim => (name(&volume.metadata), trims::step(schedule, run, volume)),
            });
            let steps = steps.map(|(volume, step)| match step {
                Step::Start(_) if elapsed < spread::delay_seconds(volume, window) => {
                    (volume, Step::Pending("the run ended before the volume's turn".to_owned()))
                }
                step => (volume, step),
            });
            steps.collect::<Vec<_>>()
        };
        let timeout = match schedule.spec.task {
            Task::Snapshot => snapshots::TIMEOUT_SECONDS,
            Task::Trim => trims::TIMEOUT_SECONDS,
            Task::Backup => backups::TIMEOUT_SECONDS,
        };
        let due = self.due(calendar).filter(|_| !volumes.is_empty());
        if let Some(run) = self.status.last_run.take_if(|run| run.pending > 0) {
            let is_over = due.is_some() || clock - run.start_seconds >= timeout;
            self.advance(steps(&run), run, is_over);
        }
        if let Some(due) = due {
            let run = self.begin(calendar, due);
            self.advance(steps(&run), run, false);
        }
        self.look_ahead(calendar);
    }

    /// Returns the latest time that has come, unless it has run.
    fn due(&self, calendar: &Calendar) -> Option<Time> {
        let awaited = self.status.next_run_time.as_ref()?.0.as_second();
        let due = calendar.last_within(awaited, self.now.as_second())?;
        time(due).filter(|_| self.end_of_series(due).is_none())
    }

    /// Returns the last time of the series that contains `time`.
    fn end_of_series(&self, time: i64) -> Option<i64> {
        let mut ranges =
            self.status.history.iter().map(|series| series.first.0.as_second()..=series.last.0.as_second());
        ranges.find(|range| range.contains(&time)).map(|range| *range.end())
    }

    /// Records `due` in the history, and returns its run.
    fn begin(&mut self, calendar: &Calendar, due: Time) -> Run {
        if let Some(awaited) = self.status.next_run_time.clone().filter(|awaited| awaited.0 < due.0) {
            let note =
                format!("the runs since {} were missed; only that of {} is made up for", awaited.0, due.0);
            self.event(EventKind::Warning, "RunsMissed", note);
        }
        let history = &mut self.status.history;
        let continued =
            history.pop_if(|series| calendar.after(series.last.0.as_second()) == Some(due.0.as_second()));
        history
            .push(Series { first: continued.map_or(due.clone(), |series| series.first), last: due.clone() });
        history.drain(..history.len().saturating_sub(SERIES_MAX));
        Run {
            number: self.status.last_run.as_ref().map_or(1, |run| run.number + 1),
            scheduled_time: due,
            start_seconds: self.status.running_seconds,
            succeeded: 0,
            skipped: 0,
            pending: 0,
            failed: 0,
            failures: Vec::new(),
        }
    }

    /// Counts the steps of a run and starts the missing ones. If the run `is_over`, unfinished steps fail.
    fn advance(&mut self, steps: Vec<(&str, Step)>, run: Run, is_over: bool) {
        let mut run = Run { succeeded: 0, skipped: 0, pending: 0, ..run };
        let (mut failures, mut first_skipped) = (Vec::new(), None);
        for (volume, step) in steps {
            match step {
                Step::Start(_) if is_over => failures
                    .push((volume, "the task was not started in time: see the Schedule's events".to_owned())),
                Step::Pending(why) if is_over => failures.push((volume, why)),
                Step::Failed(why) => failures.push((volume, why)),
                Step::Start(action) => {
                    self.actions.push(action);
                    run.pending += 1;
                }
                Step::Pending(_) => run.pending += 1,
                Step::Succeeded => run.succeeded += 1,
                Step::Skipped(why) => {
                    first_skipped.get_or_insert((volume, why));
                    run.skipped += 1;
                }
            }
        }
        run.failed = count(failures.len());
        let failure = |(volume, why): &(&str, String)| Failure {
            volume: (*volume).to_owned(),
            message: why.chars().take(MESSAGE_CHARS_MAX).collect(),
        };
        run.failures = failures.iter().take(FAILURES_MAX).map(failure).collect();
        if run.pending == 0 {
            self.finish(&run, failures.first().or(first_skipped.as_ref()).map(failure));
        }
        self.status.last_run = Some(run);
    }

    /// Reports the outcome of a run, with one failed or skipped volume as an example.
    fn finish(&mut self, run: &Run, example: Option<Failure>) {
        let Run { scheduled_time: Time(due), succeeded, skipped, failed, .. } = run;
        let example =
            example.map(|Failure { volume, message }| format!("; {volume}: {message}")).unwrap_or_default();
        let message =
            format!("run of {due}: {succeeded} succeeded, {skipped} skipped, {failed} failed{example}");
        let (kind, reason) = if *failed == 0 {
            self.status.last_success_time = time(self.now.as_second());
            (EventKind::Normal, "RunSucceeded")
        } else {
            (EventKind::Warning, "RunFailed")
        };
        self.conditions.set(SUCCEEDED, (*failed == 0).into(), reason, message.clone());
        self.event(kind, reason, message);
    }

    /// Sets the next time from the present clock, so that a wrong clock has no effect once it is corrected.
    fn look_ahead(&mut self, calendar: &Calendar) {
        let regular = calendar.after(self.now.as_second());
        let mut next = regular;
        for _ in &self.status.history {
            next = next.and_then(|next| self.end_of_series(next)).map_or(next, |end| calendar.after(end));
        }
        self.status.next_run_time = next.and_then(time);
        if next != regular {
            let message = "the operator's clock was set back, and the coming times have run already: correct the clock, or wait for status.nextRunTime";
            self.not_ready("ClockSetBack", message.to_owned());
        } else if self.status.volumes == 0 {
            let message =
                "spec.selector matches no volume: label a claim or a Volume, or correct the selector";
            self.not_ready("NoVolumesSelected", message.to_owned());
        } else {
            self.conditions.set(READY, Status::True, "OnSchedule", "runs begin at their times");
        }
    }

    /// Cancels the next run, and ends the current one without an outcome.
    fn stop(&mut self, reason: &str, message: String) {
        self.status.next_run_time = None;
        if let Some(run) = &mut self.status.last_run {
            run.skipped += std::mem::take(&mut run.pending);
        }
        self.not_ready(reason, message);
    }

    fn not_ready(&mut self, reason: &str, message: String) {
        self.conditions.set(READY, Status::False, reason, message.clone());
        if self.status.conditions.iter().all(|old| old.reason != reason) {
            let kind = if self.schedule.spec.suspend { EventKind::Normal } else { EventKind::Warning };
            self.event(kind, reason, message);
        }
    }

    fn event(&mut self, kind: EventKind, reason: &str, note: String) {
        self.events.push(Event { kind, reason: reason.to_owned(), note });
    }
}

fn time(seconds: i64) -> Option<Time> {
    Timestamp::from_second(seconds).ok().map(Time)
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
