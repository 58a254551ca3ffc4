//! Keep-alive of a session: pings by NOP-In (RFC 7143 11.19), and the deadlines of a silent initiator.

use std::time::Duration;

use basalt_clock::Instant;

use crate::sender::Sender;
use crate::session::Session;

/// Silence after which an initiator is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// Time after which an unanswered ping makes its initiator count as silent.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// Time that an initiator has to answer a ping, to send data that is due, or to use its discovery session.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Silence after which arriving bytes may belong to commands that their initiator has already timed out.
const PAUSE: Duration = Duration::from_secs(1);

/// Signs of life of one initiator. Any byte is one.
#[derive(Debug)]
pub(super) struct Liveness {
    heard: Instant,
    /// Time of the ping that nothing has followed.
    pinged: Option<Instant>,
}

impl Liveness {
    pub(super) fn new(now: Instant) -> Self {
        Self { heard: now, pinged: None }
    }

    /// Notes that bytes have come; true if they end a pause.
    #[inline]
    pub(super) fn hear(&mut self, now: Instant) -> bool {
        self.pinged = None;
        now.since(std::mem::replace(&mut self.heard, now)) >= PAUSE
    }

    /// Sends a ping if one is due. Returns what the initiator has timed out on, if anything.
    pub(super) fn tick(
        &mut self,
        now: Instant,
        session: Option<&Session>,
        sender: &mut Sender,
    ) -> Option<&'static str> {
        let silence = now.since(self.heard);
        let Some(session) = session else {
            return (silence >= ANSWER_TIMEOUT).then_some("a request of a discovery session");
        };
        let is_probed = session.presence().take_probe();
        if self.pinged.is_none() && (is_probed || silence >= PING_INTERVAL) {
            self.pinged = Some(now);
            sender.ping(0);
        }
        let unanswered = self.pinged.map_or(Duration::ZERO, |pinged| now.since(pinged));
        session.presence().set_silent(unanswered >= SILENT_AFTER);
        if session.data_owed_since().is_some_and(|since| now.since(since) >= ANSWER_TIMEOUT) {
            return Some("the data of a write");
        }
        (unanswered >= ANSWER_TIMEOUT).then_some("the answer to a ping")
    }
}
