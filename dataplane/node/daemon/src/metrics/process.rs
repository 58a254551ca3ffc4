//! Metrics of the reactors and targets, in every mode of the daemon.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use basalt_nvmf_rdma::{RdmaMeter, RdmaTargetStats};
use basalt_nvmf_target::Target;
use basalt_nvmf_tcp::{TcpTargetControl, TcpTargetStats};
use basalt_reactor::{Remote, StatsSnapshot};
use basalt_telemetry::Exposition;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::clones::CloneLog;
use super::values::{count, metric_value};

const INTERVAL: Duration = Duration::from_secs(1);

/// Ticks at which numbers are gathered: once a second, on a management thread.
pub(crate) fn ticks() -> Interval {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Sources of the numbers.
pub(crate) struct Sources {
    /// The reactors, the first one first.
    pub(crate) reactors: Vec<Remote>,
    /// The target on each of them.
    pub(crate) controls: Vec<TcpTargetControl>,
    /// Numbers of the RDMA target; zero without one.
    pub(crate) rdma: RdmaMeter,
    /// Target of all reactors.
    pub(crate) target: Arc<Target>,
    /// iSCSI targets, if the daemon serves that protocol.
    pub(crate) iscsi: Option<Arc<basalt_iscsi::Targets>>,
    /// Log of cloned hosts.
    pub(crate) clones: CloneLog,
}

impl Sources {
    /// Reads the numbers once.
    pub(crate) async fn gather(&self) {
        for (index, reactor) in self.reactors.iter().enumerate() {
            reactor_metrics(index, &reactor.stats());
        }
        gauge!("basalt_target_subsystems").set(count(self.target.subsystem_count()));
        counter!("basalt_target_authentication_failures_total")
            .absolute(self.target.failed_authentications());
        counter!("basalt_target_tls_handshake_failures_total").absolute(self.target.failed_handshakes());
        self.iscsi.iter().for_each(|targets| iscsi_metrics(&targets.stats()));
        self.clones.update(&self.target);
        let controls = self.controls.clone();
        // Waits for the reactors' answers, so not on a thread that others need.
        let asked = tokio::task::spawn_blocking(move || {
            controls.iter().map(TcpTargetControl::stats).collect::<Result<Vec<_>, _>>()
        });
        match asked.await {
            Ok(Ok(mut stats)) => {
                let RdmaTargetStats { connections, running, refused, hosts_refused, violations } =
                    self.rdma.stats();
                stats.push(TcpTargetStats { connections, running, refused, hosts_refused, violations });
                target_metrics(&stats);
            }
            // The reactor ended or the process stops: the last values stay.
            Ok(Err(error)) => tracing::debug!(%error, "cannot read the statistics of the target"),
            Err(error) => tracing::debug!(%error, "cannot read the statistics of the target"),
        }
    }
}

/// Busy and idle time of reactors, read when Prometheus asks: in fractions of seconds, which the recorder's
/// counters have not.
#[derive(Debug, Default)]
pub(crate) struct ReactorTimes(OnceLock<Vec<Remote>>);

impl ReactorTimes {
    /// The reactors have started.
    pub(crate) fn set(&self, reactors: Vec<Remote>) {
        // Once in a process.
        let _: Result<(), Vec<Remote>> = self.0.set(reactors);
    }

    pub(crate) fn expose(&self, exposition: &mut Exposition) {
        let stats: Vec<(String, StatsSnapshot)> = (0..)
            .zip(self.0.get().into_iter().flatten())
            .map(|(index, reactor): (usize, &Remote)| (index.to_string(), reactor.stats()))
            .collect();
        let mut family = |name, help, nanoseconds: fn(&StatsSnapshot) -> u64| {
            let mut family = exposition.counter(name, help);
            for (index, stats) in &stats {
                let seconds = Duration::from_nanos(nanoseconds(stats)).as_secs_f64();
                family.sample(&[("reactor", index)], seconds);
            }
        };
        family("basalt_reactor_busy_seconds_total", "Time in turns that did work", |stats| stats.busy_ns);
        family(
            "basalt_reactor_idle_seconds_total",
            "Time in turns that found nothing to do, and asleep",
            |stats| stats.idle_ns,
        );
    }
}

/// Registers the help texts.
pub(crate) fn describe() {
    describe_counter!("basalt_reactor_turns_total", "Turns of the reactor");
    describe_counter!("basalt_reactor_sleeps_total", "Times the reactor went to sleep in the kernel");
    describe_counter!("basalt_reactor_wakeups_total", "Times another thread had to wake the reactor");
    describe_gauge!("basalt_reactor_ring_depth", "Messages from other threads that wait now");
    describe_gauge!("basalt_target_connections", "NVMe-oF connections now");
    describe_gauge!("basalt_target_requests_running", "Requests in flight on devices");
    describe_counter!("basalt_target_connections_refused_total", "Connections closed because of a limit");
    describe_counter!(
        "basalt_target_hosts_refused_total",
        "Connect commands that were refused; the log names host, volume and reason"
    );
    describe_counter!(
        "basalt_target_violations_total",
        "Connections that ended because their hosts violated the protocol"
    );
    describe_counter!(
        "basalt_target_authentication_failures_total",
        "Queues that failed to authenticate; the log names host, volume and reason once"
    );
    describe_counter!(
        "basalt_target_tls_handshake_failures_total",
        "TLS handshakes of hosts that failed; the log names the reason"
    );
    describe_gauge!("basalt_target_subsystems", "Subsystems that are served");
    describe_gauge!("basalt_iscsi_targets", "iSCSI targets that are served");
    describe_gauge!("basalt_iscsi_connections", "iSCSI connections now");
    describe_gauge!("basalt_iscsi_sessions", "iSCSI sessions with targets now");
    describe_counter!(
        "basalt_iscsi_connections_refused_total",
        "iSCSI connections closed at once because of a limit"
    );
    describe_counter!(
        "basalt_iscsi_logins_refused_total",
        "Logins that were refused; the log names initiator, volume and reason"
    );
    describe_counter!(
        "basalt_iscsi_violations_total",
        "Connections that ended for a wrong digest or another fault of their initiators"
    );
    describe_counter!(
        "basalt_iscsi_timeouts_total",
        "Connections that ended because their initiators timed out"
    );
    describe_counter!(
        "basalt_iscsi_task_management_requests_total",
        "Aborts and resets that initiators asked for"
    );
}

fn reactor_metrics(index: usize, stats: &StatsSnapshot) {
    let reactor = index.to_string();
    counter!("basalt_reactor_turns_total", "reactor" => reactor.clone()).absolute(stats.turns);
    counter!("basalt_reactor_sleeps_total", "reactor" => reactor.clone()).absolute(stats.sleeps);
    counter!("basalt_reactor_wakeups_total", "reactor" => reactor.clone()).absolute(stats.wakeups);
    gauge!("basalt_reactor_ring_depth", "reactor" => reactor.clone()).set(metric_value(stats.ring_depth));
}

fn target_metrics(stats: &[TcpTargetStats]) {
    let sum = |value: fn(&TcpTargetStats) -> usize| count(stats.iter().map(value).sum());
    gauge!("basalt_target_connections").set(sum(|stats| stats.connections));
    gauge!("basalt_target_requests_running").set(sum(|stats| stats.running));
    let refused = stats.iter().map(|stats| stats.refused).sum();
    counter!("basalt_target_connections_refused_total").absolute(refused);
    let hosts_refused = stats.iter().map(|stats| stats.hosts_refused).sum();
    counter!("basalt_target_hosts_refused_total").absolute(hosts_refused);
    let violations = stats.iter().map(|stats| stats.violations).sum();
    counter!("basalt_target_violations_total").absolute(violations);
}

fn iscsi_metrics(stats: &basalt_iscsi::Stats) {
    gauge!("basalt_iscsi_targets").set(metric_value(stats.targets));
    gauge!("basalt_iscsi_connections").set(metric_value(stats.connections));
    gauge!("basalt_iscsi_sessions").set(metric_value(stats.sessions));
    counter!("basalt_iscsi_connections_refused_total").absolute(stats.refused);
    counter!("basalt_iscsi_logins_refused_total").absolute(stats.logins_refused);
    counter!("basalt_iscsi_violations_total").absolute(stats.violations);
    counter!("basalt_iscsi_timeouts_total").absolute(stats.timeouts);
    counter!("basalt_iscsi_task_management_requests_total").absolute(stats.management_requests);
}
