//! Reconcile loop.
//!
//! Each pass first does everything that needs no waiting: listeners, sockets, layers, paths and mirrors. So a
//! failover never queues behind a slow disk. It then starts the jobs that are due, a bounded number at a
//! time, and publishes the report if it has changed. The next pass begins when a job ends, a timer fires, or
//! a part of the node rings the doorbell.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, NodeReport};
use futures::stream::{self, FuturesUnordered, StreamExt};

use crate::jobs::Job;
use crate::node::Node;
use crate::ports::Reporter;
use crate::{plan, report, work};

/// Task that reconciles a node.
pub(crate) struct Reconciler {
    pub(crate) node: Rc<Node>,
    /// Limit of the jobs that run at a time.
    pub(crate) parallel: usize,
    pub(crate) reporter: Rc<dyn Reporter>,
    pub(crate) last_report: Rc<RefCell<NodeReport>>,
}

impl Reconciler {
    /// Runs until the node is stopped and its last job has ended.
    pub(crate) async fn run(self) {
        let node = &*self.node;
        let mut running = FuturesUnordered::new();
        loop {
            let began = node.handle.precise_now();
            let mut wake_at = Instant::FAR_FUTURE;
            if let Some(desired) = node.desired.current().filter(|_| !node.stopped.get()) {
                let now = node.handle.now();
                wake_at = self.reconcile_without_waiting(&desired);
                let room = self.parallel.saturating_sub(running.len());
                let due = node.jobs.start_due(plan::runnable(node, &desired), now, room);
                wake_at = due.retry_at.map_or(wake_at, |at| at.min(wake_at));
                for job in due.jobs {
                    let desired = Rc::clone(&desired);
                    running.push(async move {
                        work::run(node, &job, &desired).await;
                        job
                    });
                }
            }
            wake_at = wake_at.min(node.pools.poll_disks());
            wake_at =
                node.exports.reservations().tick(node.handle.now()).map_or(wake_at, |at| at.min(wake_at));
            self.publish();
            if node.stopped.get() && running.is_empty() {
                return;
            }
            let pause = node.replication.leave_time_for_leases(began);
            let ended = running.by_ref().chain(stream::pending()).take_until(pause);
            ended.for_each(async |job| self.finish(&job)).await;
            let mut timer = pin!(node.handle.sleep_until(wake_at));
            poll_fn(|context| {
                while let Poll::Ready(Some(job)) = running.poll_next_unpin(context) {
                    self.finish(&job);
                }
                let rung =
                    node.changed.poll(context).is_ready() | node.exports.poll_changed(context).is_ready();
                if rung { Poll::Ready(()) } else { timer.as_mut().poll(context) }
            })
            .await;
        }
    }

    fn finish(&self, job: &Job) {
        self.node.jobs.finish(job);
        self.node.pools.invalidate_usage();
        self.node.changed.ring();
    }

    /// Reconciles the parts that need no job. Returns the latest time for the next pass.
    fn reconcile_without_waiting(&self, desired: &DesiredNode) -> Instant {
        let Node { jobs, exports, layers, replication, integrity, .. } = &*self.node;
        let next = exports.reconcile(desired).min(layers.reconcile(desired));
        for id in layers.take_progressed(|id| !jobs.is_busy(id)) {
            jobs.retry_now(&Job::Volume(id));
        }
        let next = next.min(replication.reconcile(desired));
        integrity.reconcile(desired, replication);
        next
    }

    fn publish(&self) {
        let report = report::observe(&self.node);
        if *self.last_report.borrow() != report {
            self.reporter.report(&report);
            *self.last_report.borrow_mut() = report;
        }
    }
}
