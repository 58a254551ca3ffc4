//! Expiry of leases, as all reactors read it.
//!
//! The renewal of a [pair](crate::pair) stores one time and touches no mirror. Requests read that time
//! through their queue's [`LeaseCopy`].

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_replica_wire::Call;

/// Interval between requests for a lease.
const RENEWAL: Duration = Duration::from_millis(500);
/// Part of a lease that the mirror does not use. It covers clocks whose rates differ by a tenth.
const DRIFT_MARGIN: Duration = Duration::from_millis(150);

/// Returns the expiry, in nanoseconds, of a lease that was asked for at `sent`.
pub(crate) fn expiry(sent: Instant) -> u64 {
    (sent + Call::LEASE - DRIFT_MARGIN).as_nanos()
}

/// Returns the time of the next renewal. All are aligned to the same instants, so an idle node rarely wakes.
pub(crate) fn next_renewal(after: Instant) -> Instant {
    after + RENEWAL - Duration::from_nanos_u128(u128::from(after.as_nanos()) % RENEWAL.as_nanos())
}

/// Lease of one session.
#[derive(Default)]
pub(crate) struct Lease(Mutex<Expiries>);

/// Expiries in nanoseconds. The later one counts.
#[derive(Clone, Default)]
struct Expiries {
    own: u64,
    pair: Option<Arc<AtomicU64>>,
}

impl Expiries {
    fn latest(&self) -> u64 {
        self.own.max(self.pair.as_ref().map_or(0, |pair| pair.load(SeqCst)))
    }
}

impl Lease {
    /// Notes the grant of a renewal that the session has sent at `sent`.
    pub(crate) fn renew(&self, sent: Instant) {
        let mut expiries = lock(&self.0);
        expiries.own = expiries.own.max(expiry(sent));
    }
}

/// Leases of the required replicas of a mirror.
#[derive(Default)]
pub(crate) struct RequiredLeases {
    leases: Mutex<Vec<Arc<Lease>>>,
    /// Earliest expiry when the leases were last replaced, in nanoseconds.
    end: AtomicU64,
    /// Counter of the changes after which a [`LeaseCopy`] is stale.
    changes: AtomicU64,
}

/// Copy of the required leases that one queue reads without a lock.
#[derive(Default)]
pub(crate) struct LeaseCopy {
    changes: u64,
    expiries: Vec<Expiries>,
}

impl RequiredLeases {
    /// Replaces the leases, and returns the expiry that the former ones had when they were set.
    pub(crate) fn replace(&self, new: Vec<Arc<Lease>>) -> u64 {
        let mut leases = lock(&self.leases);
        *leases = new;
        self.changes.fetch_add(1, SeqCst);
        self.end.swap(earliest(&leases), SeqCst)
    }

    /// Has a lease of this mirror follow the expiry of a pair, or of none. It keeps what the former pair has
    /// given it so far.
    pub(crate) fn follow(&self, lease: &Lease, pair: Option<Arc<AtomicU64>>) {
        let mut expiries = lock(&lease.0);
        *expiries = Expiries { own: expiries.latest(), pair };
        self.changes.fetch_add(1, SeqCst);
    }

    /// True if there are leases, and all are valid at `now`. This may take locks.
    pub(crate) fn are_valid(&self, now: Instant) -> bool {
        now.as_nanos() < self.end.load(SeqCst) || now.as_nanos() < earliest(&lock(&self.leases))
    }

    /// Answers as [`Self::are_valid`] does, but takes locks only if `copy` is stale.
    pub(crate) fn are_valid_by(&self, copy: &mut LeaseCopy, now: Instant) -> bool {
        if now.as_nanos() < self.end.load(SeqCst) {
            return true;
        }
        loop {
            let end = copy.expiries.iter().map(Expiries::latest).min().unwrap_or(0);
            // The counter is read last: it changes before a pair stores an expiry that leaves a session out.
            let changes = self.changes.load(SeqCst);
            if changes == copy.changes {
                return now.as_nanos() < end;
            }
            let expiries = lock(&self.leases).iter().map(|lease| lock(&lease.0).clone()).collect();
            *copy = LeaseCopy { changes, expiries };
        }
    }
}

fn earliest(leases: &[Arc<Lease>]) -> u64 {
    leases.iter().map(|lease| lock(&lease.0).latest()).min().unwrap_or(0)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_has_the_renewals_of_a_pair_only_until_it_leaves() {
        let (lease, pair) = (Arc::<Lease>::default(), Arc::new(AtomicU64::new(10)));
        let required = RequiredLeases::default();
        let mut copy = LeaseCopy::default();
        let mut is_valid = |nanos| {
            let now = Instant::from_nanos(nanos);
            assert_eq!(required.are_valid_by(&mut copy, now), required.are_valid(now));
            required.are_valid(now)
        };
        required.replace(vec![Arc::clone(&lease)]);
        assert!(!is_valid(0));
        required.follow(&lease, Some(Arc::clone(&pair)));
        assert!(is_valid(9) && !is_valid(10));
        pair.store(20, SeqCst);
        required.follow(&lease, None);
        pair.store(30, SeqCst);
        assert!(is_valid(19) && !is_valid(20));
    }

    #[test]
    fn a_copy_sees_the_renewal_of_a_pair_without_a_lock() {
        let (lease, pair) = (Arc::<Lease>::default(), Arc::new(AtomicU64::new(10)));
        let (required, mut copy) = (RequiredLeases::default(), LeaseCopy::default());
        required.replace(vec![Arc::clone(&lease)]);
        required.follow(&lease, Some(Arc::clone(&pair)));
        assert!(required.are_valid_by(&mut copy, Instant::from_nanos(9)));
        // Whoever took the lock would find no lease.
        lock(&required.leases).clear();
        pair.store(20, SeqCst);
        assert!(required.are_valid_by(&mut copy, Instant::from_nanos(19)));
    }
}
