//! Write holds, which give the snapshots of a group one moment (docs/internals/group-snapshots.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::{Instant, planted};

use super::limiter::Limiter;

/// Write holds of one node, by token. Times must be read afresh, so that no throttle has seen a later one.
#[derive(Debug, Default)]
pub struct WriteHolds(BTreeMap<String, Hold>);

#[derive(Debug)]
struct Hold {
    nonce: u64,
    until: Instant,
    /// `None` once it has ended. The entry stays until it expires, to answer repeated calls.
    limiters: Option<Vec<Arc<Limiter>>>,
}

impl WriteHolds {
    /// Time after which writes go on in any case: a third of what Linux gives a command.
    pub const DURATION_MAX: Duration = Duration::from_secs(10);

    /// Makes new writes wait, and returns the nonce of the token's first call. Returns `None` if the hold has
    /// ended, or if a volume has another one: overlapping holds could stop it for ever.
    pub fn begin(
        &mut self,
        now: Instant,
        token: &str,
        nonce: u64,
        limiters: Vec<Arc<Limiter>>,
    ) -> Option<u64> {
        self.expire(now);
        if let Some(hold) = self.0.get(token) {
            return hold.limiters.is_some().then_some(hold.nonce);
        }
        if limiters.iter().any(|limiter| limiter.holds_writes(now)) {
            return None;
        }
        let nonce = if planted!("limit-hold-nonce-reused") { 0 } else { nonce };
        let until = now + Self::DURATION_MAX;
        limiters.iter().for_each(|limiter| limiter.hold_writes(until));
        self.0.insert(token.to_owned(), Hold { nonce, until, limiters: Some(limiters) });
        Some(nonce)
    }

    /// Lets the writes go on. Returns the hold's nonce, unless it has expired or is unknown.
    pub fn end(&mut self, now: Instant, token: &str) -> Option<u64> {
        self.expire(now);
        let hold = self.0.get_mut(token)?;
        hold.limiters.take().into_iter().flatten().for_each(|limiter| limiter.resume_writes());
        Some(hold.nonce)
    }

    /// Forgets the holds that have expired. Their writes go on without this call.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, hold| now < hold.until || planted!("limit-hold-expiry-unnoticed"));
    }
}
