//! Grace periods: a freed extent is reused only after every request that may still touch it has ended.
//!
//! A channel looks an extent up in the cache and then sends a request there, without a lock. If the owner
//! unmaps the extent in between, the request still reaches the old location. So the owner starts a new
//! *period* after each such change. Every channel publishes the period of its oldest request. Once no channel
//! is in an older period, the grace period is over. This is the scheme of RCU and of epoch-based reclamation.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use basalt_reactor::sync::{AtomicBool, AtomicU64, Mutex, MutexGuard};

/// Published by a channel without requests in flight.
const IDLE: u64 = u64::MAX;

/// Periods of all channels to the volumes of one pool.
#[derive(Debug, Default)]
pub(crate) struct GracePeriods {
    current: AtomicU64,
    /// Locked when a channel opens and when the owner checks a grace period, never by a request.
    channels: Mutex<Vec<Arc<ChannelPeriod>>>,
}

/// State that one channel publishes to the owner.
#[derive(Debug)]
struct ChannelPeriod {
    /// Period of the oldest request in flight, or [`IDLE`].
    oldest: AtomicU64,
    closed: AtomicBool,
}

/// Requests in flight of one channel, counted by the period in which they began.
#[derive(Debug)]
pub(crate) struct InFlight {
    periods: Arc<GracePeriods>,
    published: Arc<ChannelPeriod>,
    /// Period and number of requests, the oldest first. No number is zero.
    counts: VecDeque<(u64, u32)>,
}

impl ChannelPeriod {
    fn is_live(&self) -> bool {
        !self.closed.load(Ordering::SeqCst) || self.oldest.load(Ordering::SeqCst) != IDLE
    }
}

impl GracePeriods {
    fn channels(&self) -> MutexGuard<'_, Vec<Arc<ChannelPeriod>>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a new channel.
    pub(crate) fn register(self: &Arc<Self>) -> InFlight {
        let published =
            Arc::new(ChannelPeriod { oldest: AtomicU64::new(IDLE), closed: AtomicBool::new(false) });
        let mut channels = self.channels();
        if channels.len() == channels.capacity() {
            channels.retain(|channel| channel.is_live());
        }
        channels.push(Arc::clone(&published));
        InFlight { periods: Arc::clone(self), published, counts: VecDeque::new() }
    }

    /// Starts a period. Its requests see every change that was made before.
    pub(crate) fn start(&self) -> u64 {
        self.current.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// True once every request that began before `period` has ended.
    pub(crate) fn is_over(&self, period: u64) -> bool {
        let mut channels = self.channels();
        channels.retain(|channel| channel.is_live());
        channels.iter().all(|channel| channel.oldest.load(Ordering::SeqCst) >= period)
    }
}

impl InFlight {
    /// Begins a request. An extent that it looks up afterwards is not reused before [`Self::end`] with the
    /// returned period.
    pub(crate) fn begin(&mut self) -> u64 {
        if let Some((newest, count)) = self.counts.back_mut() {
            let period = self.periods.current.load(Ordering::Acquire);
            if *newest == period {
                *count += 1;
            } else {
                self.counts.push_back((period, 1));
            }
            return period;
        }
        loop {
            let period = self.periods.current.load(Ordering::SeqCst);
            self.published.oldest.store(period, Ordering::SeqCst);
            // The owner may have started a period and checked this channel before the store: publish again.
            if self.periods.current.load(Ordering::SeqCst) == period {
                self.counts.push_back((period, 1));
                return period;
            }
        }
    }

    /// Ends a request that began in `period`.
    pub(crate) fn end(&mut self, period: u64) {
        let at = self.counts.iter().position(|(other, _)| *other == period);
        let at = at.expect("a request that ends has begun");
        self.counts[at].1 -= 1;
        if self.counts[at].1 == 0 {
            self.counts.remove(at);
            if at == 0 {
                let oldest = self.counts.front().map_or(IDLE, |(period, _)| *period);
                self.published.oldest.store(oldest, Ordering::SeqCst);
            }
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        // A channel that closes with requests in flight blocks later grace periods permanently, since their
        // completions are never seen.
        self.published.closed.store(true, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grace_period_is_over_when_older_requests_have_ended() {
        let periods = Arc::new(GracePeriods::default());
        let (mut a, mut b) = (periods.register(), periods.register());
        let first = a.begin();
        let period = periods.start();
        assert!(!periods.is_over(period));
        let later = a.begin();
        let other = b.begin();
        assert!(later == period && other == period);
        a.end(first);
        assert!(periods.is_over(period));
        let next = periods.start();
        assert!(!periods.is_over(next));
        b.end(other);
        a.end(later);
        assert!(periods.is_over(next));
    }

    #[test]
    fn a_closed_channel_is_forgotten_unless_it_has_requests_in_flight() {
        let periods = Arc::new(GracePeriods::default());
        let quiet = periods.register();
        drop(quiet);
        let mut busy = periods.register();
        busy.begin();
        drop(busy);
        assert!(!periods.is_over(periods.start()));
        assert_eq!(periods.channels().len(), 1);
    }
}
