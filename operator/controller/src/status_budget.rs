//! Budget for the writes of statuses that nobody waits for.
//!
//! An object that must wait gets a turn, and is reconciled again at that time. It takes no slot of its loop
//! meanwhile, so attachments and deletions go first. A prompt write includes the waiting change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use basalt_plan::Urgency;

/// Time for which a step within a creation is held back.
const PASSING_HOLD: Duration = Duration::from_secs(10);
/// Interval between two writes of usage, for each kind of object.
const USAGE_INTERVAL: Duration = Duration::from_millis(100);
/// Share of the budget that may be spent at once, so that a small cluster never waits.
const USAGE_BURST: Duration = Duration::from_secs(10);
/// Longest wait for a turn, which bounds the queue. At the limit an object gets no turn, and asks again. The
/// queue must hold all objects of a kind: otherwise those that ask first would take each free turn.
const WAIT_MAX: Duration = Duration::from_secs(8 * 3600);
/// Time after which an unused turn is dropped.
const TURN_KEPT: Duration = Duration::from_secs(60);

/// Token bucket for each kind of object, with the turns that were handed out.
#[derive(Debug, Default)]
pub(crate) struct StatusBudget {
    /// Time at which the bucket is full again, by kind.
    full_at: BTreeMap<&'static str, Instant>,
    /// Time of each turn, by the object's UID.
    turns: BTreeMap<(String, Urgency), Instant>,
    next_sweep: Option<Instant>,
}

impl StatusBudget {
    /// Returns the time that a status must still wait; `None` if it may be written now.
    pub(crate) fn wait(
        &mut self,
        kind: &'static str,
        uid: &str,
        urgency: Urgency,
        now: Instant,
    ) -> Option<Duration> {
        if self.next_sweep.is_none_or(|due| due <= now) {
            self.turns.retain(|_, turn| now < *turn + TURN_KEPT);
            self.next_sweep = Some(now + TURN_KEPT);
        }
        let key = (uid.to_owned(), urgency);
        let wait = match (self.turns.remove(&key), urgency) {
            (_, Urgency::Prompt) => return None,
            (Some(turn), _) => turn.saturating_duration_since(now),
            (None, Urgency::Passing) => PASSING_HOLD,
            (None, Urgency::Usage) => {
                let full_at = self.full_at.entry(kind).or_insert(now);
                let debt = full_at.saturating_duration_since(now) + USAGE_INTERVAL;
                if debt > USAGE_BURST + WAIT_MAX {
                    return Some(WAIT_MAX);
                }
                *full_at = now + debt;
                debt.saturating_sub(USAGE_BURST)
            }
        };
        if wait.is_zero() {
            return None;
        }
        self.turns.insert(key, now + wait);
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_written_in_turns_and_holds_nothing_else_back() {
        let (mut budget, start) = (StatusBudget::default(), Instant::now());
        let mut writes = |uids: std::ops::Range<u32>, seconds| {
            let now = start + Duration::from_secs(seconds);
            uids.filter(|uid| budget.wait("volume", &uid.to_string(), Urgency::Usage, now).is_none()).count()
        };
        assert_eq!(writes(0..20_000, 0), 100);
        assert_eq!(writes(100..20_000, 0), 0);
        assert_eq!(writes(100..20_000, 5), 50);
        assert_eq!(budget.turns.len(), 19_850, "each waiting object has its turn");
        assert_eq!(budget.wait("volume", "200", Urgency::Prompt, start), None);
        assert_eq!(budget.wait("storage_node", "n", Urgency::Usage, start), None);
    }

    #[test]
    fn a_creation_that_lasts_shows_its_steps() {
        let (mut budget, start) = (StatusBudget::default(), Instant::now());
        let mut wait = |after| budget.wait("volume", "v", Urgency::Passing, start + after);
        assert_eq!(wait(Duration::ZERO), Some(PASSING_HOLD));
        assert_eq!(wait(PASSING_HOLD / 2), Some(PASSING_HOLD / 2));
        assert_eq!(wait(PASSING_HOLD), None);
    }
}
