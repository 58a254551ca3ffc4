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

use basalt_clock::Instant;
use basalt_desired::KeyedReport;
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
    pub(crate) sweep_step: usize,
    pub(crate) reporter: Rc<dyn Reporter>,
    pub(crate) last_report: Rc<RefCell<KeyedReport>>,
}

impl Reconciler {
    /// Runs until the node is stopped and its last job has ended.
    pub(crate) async fn run(self) {
        let node = &*self.node;
        let mut running = FuturesUnordered::new();
        let (mut agenda, mut rest) = (Agenda::default(), Rest::new(self.sweep_step));
        loop {
            node.pools.refresh_views(agenda.is_whole_due(node)).await;
            let began = node.handle.precise_now();
            let mut wake_at = Instant::FAR_FUTURE;
            let scope = agenda.begin(node);
            if let Some(scope) = scope.as_ref().filter(|_| !node.stopped.get()) {
                let now = node.handle.now();
                wake_at = self.reconcile_without_waiting(scope);
                let room = self.parallel.saturating_sub(running.len());
                let due = node.jobs.start_due(plan::runnable(node, scope), now, room);
                wake_at = due.retry_at.map_or(wake_at, |at| at.min(wake_at));
                for job in due.jobs {
                    let desired = Arc::clone(scope.desired());
                    let entry = job.volume().and_then(|id| scope.find(id)).cloned();
                    running.push(async move {
                        work::run(node, &job, &desired, entry).await;
                        job
                    });
                }
            }
            let next_poll = node.pools.poll_disks();
            wake_at =
                node.exports.reservations().tick(node.handle.now()).map_or(wake_at, |at| at.min(wake_at));
            self.publish(&mut agenda, scope);
            rest.resume(wake_at, next_poll);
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
                    node.changed.wake();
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
        let Node { jobs, exports, layers, replication, integrity, .. } = &*self.node;
        let next = exports.reconcile(scope.desired(), scope.volumes()).min(layers.reconcile(scope));
        for id in layers.take_progressed(|id| !jobs.is_busy(id)) {
            jobs.retry_now(&Job::Volume(id));
        }
        let next = next.min(replication.reconcile(scope));
        integrity.reconcile(scope, replication);
        next
    }

    /// Ends a pass, and hands the report on if it has changed.
    fn publish(&self, agenda: &mut Agenda, scope: Option<Scope>) {
        let before = self.last_report.borrow().version();
        agenda.end(&self.node, scope, &mut self.last_report.borrow_mut());
        if self.last_report.borrow().version() != before {
            self.reporter.report(&self.last_report.borrow());
        }
    }
}
