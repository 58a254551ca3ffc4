//! Reconcile loop.
//!
//! Each pass first does everything that needs no waiting: listeners, sockets, layers, paths and mirrors. So a
//! failover never queues behind a slow disk. It then starts the jobs that are due, a bounded number at a
//! time, and publishes the report if it has changed. The next pass begins when a job ends, the [`Rest`] is
//! over, or a part of the node rings the doorbell. The [`Agenda`] chooses the entries that a pass visits.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, NodeReport};
use futures::stream::{self, FuturesUnordered, StreamExt};

use crate::agenda::Agenda;
use crate::jobs::Job;
use crate::node::Node;
use crate::ports::Reporter;
use crate::rest::Rest;
use crate::scope::Scope;
use crate::{plan, work};

/// Task that reconciles a node.
pub(crate) struct Reconciler {
    pub(crate) node: Rc<Node>,
    /// Limit of the jobs that run at a time.
    pub(crate) parallel: usize,
    pub(crate) rest_per_volume: Duration,
    pub(crate) reporter: Rc<dyn Reporter>,
    pub(crate) last_report: Rc<RefCell<NodeReport>>,
}

impl Reconciler {
    /// Runs until the node is stopped and its last job has ended.
    pub(crate) async fn run(self) {
        let node = &*self.node;
        let mut running = FuturesUnordered::new();
        let (mut agenda, mut last_rest) = (Agenda::default(), None::<Rest>);
        loop {
            node.pools.refresh_views().await;
            let began = node.handle.precise_now();
            let mut wake_at = Instant::FAR_FUTURE;
            let scope = agenda.begin(node);
            let is_whole = scope.as_ref().is_none_or(|scope| scope.ids().is_none());
            if let Some(scope) = scope.as_ref().filter(|_| !node.stopped.get()) {
                let now = node.handle.now();
                wake_at = self.reconcile_without_waiting(scope);
                let room = self.parallel.saturating_sub(running.len());
                let due = node.jobs.start_due(plan::runnable(node, scope), now, room);
                wake_at = due.retry_at.map_or(wake_at, |at| at.min(wake_at));
                for job in due.jobs {
                    let desired = Arc::clone(scope.desired());
                    running.push(async move {
                        work::run(node, &job, &desired).await;
                        job
                    });
                }
            }
            node.pools.poll_disks();
            wake_at =
                node.exports.reservations().tick(node.handle.now()).map_or(wake_at, |at| at.min(wake_at));
            let is_idle = !self.publish(&mut agenda, scope) && self.last_report.borrow().settled;
            let ended_rest = last_rest.take_if(|_| is_whole);
            let rest = last_rest.get_or_insert_with(|| self.begin_rest(ended_rest.as_ref()));
            rest.resume(wake_at, is_idle);
            if node.stopped.get() && running.is_empty() {
                return;
            }
            let pause = node.replication.leave_time_for_leases(began);
            let ended = running.by_ref().chain(stream::pending()).take_until(pause);
            ended.for_each(async |job| self.finish(&job)).await;
            let mut timer = pin!(node.handle.sleep_until(Instant::ORIGIN));
            poll_fn(|context| {
                while let Poll::Ready(Some(job)) = running.poll_next_unpin(context) {
                    self.finish(&job);
                }
                if node.exports.poll_changed(context).is_ready() {
                    node.changed.ring();
                }
                if node.changed.poll(context).is_ready() {
                    // A stream of keyed passes must not starve the timers.
                    rest.check(node, &self.last_report.borrow());
                    return Poll::Ready(());
                }
                while timer.as_mut().poll(context).is_ready() {
                    let Some(next) = rest.check(node, &self.last_report.borrow()) else {
                        return Poll::Ready(());
                    };
                    timer.set(node.handle.sleep_until(next));
                }
                Poll::Pending
            })
            .await;
        }
    }

    fn finish(&self, job: &Job) {
        self.node.jobs.finish(job);
        self.node.pools.invalidate_usage();
        match job.volume() {
            Some(id) => self.node.changed.ring_for(id),
            None => self.node.changed.ring(),
        }
    }

    /// Reconciles the parts that need no job. Returns the latest time for the next pass.
    fn reconcile_without_waiting(&self, scope: &Scope) -> Instant {
        let desired: &DesiredNode = scope.desired();
        let Node { jobs, exports, layers, replication, integrity, .. } = &*self.node;
        let next = exports.reconcile(desired).min(layers.reconcile(desired));
        for id in layers.take_progressed(|id| !jobs.is_busy(id)) {
            jobs.retry_now(&Job::Volume(id));
        }
        let next = next.min(replication.reconcile(scope));
        integrity.reconcile(scope, replication);
        next
    }

    /// Begins the rest that follows a whole pass.
    fn begin_rest(&self, last: Option<&Rest>) -> Rest {
        let report = self.last_report.borrow();
        let volumes = u32::try_from(report.volumes.len()).unwrap_or(u32::MAX);
        Rest::begin(&self.node, &report, self.rest_per_volume.saturating_mul(volumes), last)
    }

    /// Ends a pass. Returns true if the report has changed.
    fn publish(&self, agenda: &mut Agenda, scope: Option<Scope>) -> bool {
        let has_changed = agenda.end(&self.node, scope, &mut self.last_report.borrow_mut());
        if has_changed {
            self.reporter.report(&self.last_report.borrow());
        }
        has_changed
    }
}
