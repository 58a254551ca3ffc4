//! The operator's metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use basalt_crds::{Schedule, ScheduleStatus, Status};
use basalt_plan::Intent;
use basalt_plan::schedule::{READY, SUCCEEDED};
use basalt_problems::Share;
use basalt_telemetry::{Collector, Exposition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use crate::backups::gauges;
use crate::control_plane::ControlPlaneError;

/// Registers every metric with its description, and counters with 0, so that they exist from the first
/// scrape.
pub fn describe() {
    describe_counter!("basalt_operator_reconciles_total", "Reconciliations by kind and result");
    describe_histogram!("basalt_operator_reconcile_duration_seconds", "Time that one reconciliation took");
    describe_counter!(
        "basalt_operator_intents_total",
        "Mutations asked of the control plane by verb and result"
    );
    describe_counter!("basalt_operator_events_lost_total", "Events that the apiserver did not take");
    describe_gauge!("basalt_operator_keys_unavailable", "Data keys that cannot be unwrapped");
    describe_gauge!("basalt_operator_leader", "1 while this process holds the lease");
    describe_gauge!("basalt_operator_control_plane_connected", "1 while the control plane answers");
    describe_gauge!("basalt_operator_apiserver_connected", "1 while the apiserver answers");
    for kind in ["volume", "storage_node", "snapshot"] {
        for result in ["ok", "error"] {
            counter!("basalt_operator_reconciles_total", "kind" => kind, "result" => result).increment(0);
        }
    }
    for verb in Intent::VERBS {
        for result in ["ok", "rejected", "unavailable"] {
            counter!("basalt_operator_intents_total", "verb" => verb, "result" => result).increment(0);
        }
    }
    counter!("basalt_operator_events_lost_total").increment(0);
    leader(false);
}

pub(crate) fn reconciled(kind: &'static str, ok: bool, took: Duration) {
    let result = if ok { "ok" } else { "error" };
    counter!("basalt_operator_reconciles_total", "kind" => kind, "result" => result).increment(1);
    histogram!("basalt_operator_reconcile_duration_seconds", "kind" => kind).record(took.as_secs_f64());
}

pub(crate) fn asked(verb: &'static str, error: Option<&ControlPlaneError>) {
    let result = match error {
        None => "ok",
        Some(ControlPlaneError::Rejected(_)) => "rejected",
        Some(ControlPlaneError::Unavailable { .. }) => "unavailable",
    };
    counter!("basalt_operator_intents_total", "verb" => verb, "result" => result).increment(1);
}

pub(crate) fn event_lost() {
    counter!("basalt_operator_events_lost_total").increment(1);
}

pub(crate) fn leader(holds: bool) {
    gauge!("basalt_operator_leader").set(f64::from(u8::from(holds)));
    if !holds {
        keys_unavailable(0);
    }
}

pub(crate) fn keys_unavailable(count: usize) {
    gauge!("basalt_operator_keys_unavailable").set(count as f64);
}

pub(crate) fn control_plane_connected(connected: bool) {
    gauge!("basalt_operator_control_plane_connected").set(f64::from(u8::from(connected)));
}

pub(crate) fn apiserver_connected(connected: bool) {
    gauge!("basalt_operator_apiserver_connected").set(f64::from(u8::from(connected)));
}

/// Gauges that only the leader sets. They are cleared when the value is dropped, because another process may
/// lead after it: sums over all operators stay right.
#[derive(Debug)]
pub(crate) struct LeaderCounts(());

/// The numbers of [`LeaderCounts`].
#[derive(Debug)]
struct Counts {
    /// By kind and phase.
    objects: BTreeMap<(&'static str, &'static str), u32>,
    waiting: u32,
    schedules: Vec<Schedule>,
    backups: Option<gauges::Objects>,
    problems: Option<basalt_problems::Counts>,
    shares: Vec<Share>,
}

const NO_COUNTS: Counts = Counts {
    objects: BTreeMap::new(),
    waiting: 0,
    schedules: Vec::new(),
    backups: None,
    problems: None,
    shares: Vec::new(),
};

/// Locked for a moment when objects are counted and at scrapes.
static COUNTS: Mutex<Counts> = Mutex::new(NO_COUNTS);

impl LeaderCounts {
    /// Gauges of a process that begins to lead.
    pub(crate) fn new() -> Self {
        Self(())
    }

    /// Objects of a kind in a phase.
    pub(crate) fn objects(&self, kind: &'static str, phase: &'static str, count: u32) {
        counts().objects.insert((kind, phase), count);
    }

    /// Objects that wait.
    pub(crate) fn waiting(&self, count: u32) {
        counts().waiting = count;
    }
}

impl Drop for LeaderCounts {
    fn drop(&mut self) {
        *counts() = NO_COUNTS;
    }
}

/// Replaces the schedules that are shown. They are cleared with the [`LeaderCounts`].
pub(crate) fn schedules(all: Vec<Schedule>) {
    counts().schedules = all;
}

/// Replaces the targets, backups and restores that are shown, likewise.
pub(crate) fn backups(all: gauges::Objects) {
    counts().backups = Some(all);
}

/// Replaces the numbers of problems, likewise.
pub(crate) fn problems(all: basalt_problems::Counts) {
    counts().problems = Some(all);
}

/// Replaces the shares that are shown, likewise.
pub(crate) fn shares(all: Vec<Share>) {
    counts().shares = all;
}

fn counts() -> MutexGuard<'static, Counts> {
    COUNTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Shows what the leader counts.
pub fn collector() -> Collector {
    Arc::new(|_| Box::pin(std::future::ready(exposition())))
}

fn exposition() -> Exposition {
    let (counts, mut exposition) = (counts(), Exposition::default());
    let mut objects = exposition.family("basalt_operator_objects", "Objects by kind and phase");
    for ((kind, phase), count) in &counts.objects {
        objects.sample(&[("kind", kind), ("phase", phase)], (*count).into());
    }
    exposition
        .family("basalt_operator_waiting_objects", "Objects whose reconciliation waits to be tried again")
        .sample(&[], counts.waiting.into());
    if let Some(problems) = &counts.problems {
        problems.expose(&mut exposition);
    }
    Share::expose(&counts.shares, &mut exposition);
    expose_schedules(&counts.schedules, &mut exposition);
    counts.backups.as_ref().unwrap_or(&gauges::Objects::default()).expose(&mut exposition);
    exposition
}

fn expose_schedules(schedules: &[Schedule], exposition: &mut Exposition) {
    let mut gauge = |name, help, value: &dyn Fn(&Schedule, &ScheduleStatus) -> Option<f64>| {
        let mut family = exposition.family(name, help);
        for schedule in schedules {
            if let Some(value) =
                value(schedule, schedule.status.as_ref().unwrap_or(&ScheduleStatus::default()))
            {
                family.sample(
                    &[("schedule", &schedule.name_any()), ("task", schedule.spec.task.as_str())],
                    value,
                );
            }
        }
    };
    let has = |status: &ScheduleStatus, type_: &str, value: Status| {
        Some(f64::from(
            status.conditions.iter().any(|one| one.type_ == type_ && one.status == value.as_str()),
        ))
    };
    let seconds = |time: &Time| time.0.as_duration().as_secs_f64();
    gauge("basalt_schedule_ready", "1 while runs begin at their times", &|_, status| {
        has(status, READY, Status::True)
    });
    gauge("basalt_schedule_suspended", "1 while suspended", &|schedule, _| {
        Some(schedule.spec.suspend.into())
    });
    gauge("basalt_schedule_volumes", "Selected volumes", &|_, status| Some(status.volumes.into()));
    gauge("basalt_schedule_snapshots", "Retained snapshots", &|_, status| Some(status.snapshots.into()));
    gauge("basalt_schedule_last_run_failed", "1 if the last finished run failed", &|_, status| {
        has(status, SUCCEEDED, Status::False)
    });
    gauge("basalt_schedule_next_run_timestamp_seconds", "Time of the next run", &|_, status| {
        status.next_run_time.as_ref().map(seconds)
    });
    gauge("basalt_schedule_last_success_timestamp_seconds", "End of the last good run", &|_, status| {
        status.last_success_time.as_ref().map(seconds)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_not_lead_any_more_shows_no_objects() {
        let leading = LeaderCounts::new();
        leading.objects("volume", "Online", 3);
        leading.waiting(2);
        let shown = exposition();
        let sample = "basalt_operator_objects{kind=\"volume\",phase=\"Online\"} 3\n";
        assert!(shown.as_str().contains(sample), "{shown:?}");
        drop(leading);
        let shown = exposition();
        assert!(!shown.as_str().contains("phase="), "{shown:?}");
        assert!(shown.as_str().contains("basalt_operator_waiting_objects 0\n"), "{shown:?}");
    }
}
