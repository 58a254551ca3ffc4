//! Expiry of leases, as all reactors read it.
//!
//! The renewal of a [pair](crate::pair) stores one time and touches no mirror. Requests read the mirror's own
//! copy of the expiry. The first request that finds the copy run out renews it, about once a second.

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
#[derive(Default)]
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

    /// Has the lease follow the expiry of a pair, or of none. It keeps what the former pair has given it so
    /// far.
    pub(crate) fn follow(&self, pair: Option<Arc<AtomicU64>>) {
        let mut expiries = lock(&self.0);
        *expiries = Expiries { own: expiries.latest(), pair };
    }
}

/// Leases of the required replicas of a mirror.
#[derive(Default)]
pub(crate) struct RequiredLeases {
    leases: Mutex<Vec<Arc<Lease>>>,
    /// Earliest expiry when it was last computed, in nanoseconds. It is written under the lock of `leases`,
    /// and never too late, because no lease gets shorter.
    end: AtomicU64,
}

impl RequiredLeases {
    /// Replaces the leases.
    pub(crate) fn replace(&self, new: Vec<Arc<Lease>>) {
        let mut leases = lock(&self.leases);
        *leases = new;
        self.end.store(earliest(&leases), SeqCst);
    }

    /// True if there are leases, and all are valid at `now`.
    pub(crate) fn are_valid(&self, now: Instant) -> bool {
        now.as_nanos() < self.end.load(SeqCst) || now.as_nanos() < self.compute_end()
    }

    #[cold]
    fn compute_end(&self) -> u64 {
        let leases = lock(&self.leases);
        let end = earliest(&leases);
        self.end.store(end, SeqCst);
        end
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
        let is_valid = |nanos| required.are_valid(Instant::from_nanos(nanos));
        required.replace(vec![Arc::clone(&lease)]);
        assert!(!is_valid(0));
        lease.follow(Some(Arc::clone(&pair)));
        assert!(is_valid(9) && !is_valid(10));
        pair.store(20, SeqCst);
        lease.follow(None);
        pair.store(30, SeqCst);
        assert!(is_valid(19) && !is_valid(20));
    }

    #[test]
    fn only_the_first_request_after_the_known_expiry_takes_a_lock() {
        let (lease, pair) = (Arc::<Lease>::default(), Arc::new(AtomicU64::new(10)));
        let required = RequiredLeases::default();
        lease.follow(Some(Arc::clone(&pair)));
        required.replace(vec![Arc::clone(&lease)]);
        pair.store(20, SeqCst);
        assert!(required.are_valid(Instant::from_nanos(10)));
        // A request that took the lock would find no lease.
        lock(&required.leases).clear();
        assert!(required.are_valid(Instant::from_nanos(19)));
    }
}
