//! Bounded map whose entries expire.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of entries. At the limit the expired ones are dropped, or all if that frees less than half.
const ENTRIES_MAX: usize = 4096;

/// Map that forgets an entry one lifetime after its insertion. An access sweeps it once per lifetime, so the
/// cost of sweeping is constant per entry.
#[derive(Debug)]
pub(crate) struct ExpiringMap<K, V> {
    lifetime: Duration,
    /// Values, each with the time of its expiry.
    entries: BTreeMap<K, (V, Instant)>,
    next_sweep: Option<Instant>,
}

impl<K: Ord, V> ExpiringMap<K, V> {
    pub(crate) fn new(lifetime: Duration) -> Self {
        Self { lifetime, entries: BTreeMap::new(), next_sweep: None }
    }

    pub(crate) fn insert(&mut self, key: K, value: V, now: Instant) {
        self.sweep_if_due(now);
        self.entries.insert(key, (value, now + self.lifetime));
    }

    pub(crate) fn get(&mut self, key: &K, now: Instant) -> Option<&V> {
        self.sweep_if_due(now);
        let (value, expiry) = self.entries.get(key)?;
        (now < *expiry).then_some(value)
    }

    fn sweep_if_due(&mut self, now: Instant) {
        let is_full = self.entries.len() >= ENTRIES_MAX;
        if is_full || self.next_sweep.is_none_or(|due| due <= now) {
            self.entries.retain(|_, (_, expiry)| now < *expiry);
            self.next_sweep = Some(now + self.lifetime);
        }
        if is_full && self.entries.len() > ENTRIES_MAX / 2 {
            self.entries.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_entry_is_hidden_at_once_and_dropped_by_the_next_sweep() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut map = ExpiringMap::new(Duration::from_secs(5));
        map.insert('a', 1, start);
        map.insert('b', 2, after(3));
        assert_eq!(map.get(&'b', after(5)), Some(&2));
        assert_eq!(map.entries.len(), 1);
        assert_eq!(map.get(&'b', after(8)), None);
        map.insert('c', 3, after(10));
        assert_eq!(map.entries.len(), 1);
    }

    #[test]
    fn a_burst_stays_within_the_limit() {
        let (mut map, now) = (ExpiringMap::new(Duration::from_secs(5)), Instant::now());
        for key in 0..=ENTRIES_MAX {
            map.insert(key, (), now);
        }
        assert!(map.entries.len() <= ENTRIES_MAX);
        assert!(map.get(&ENTRIES_MAX, now).is_some());
    }
}
