//! Handover that a replica keeps in memory between two mirrors.
//!
//! A handover is true until the volume is written again. Every mirror stores a member record before it
//! writes, so a store voids the handover, and only the session of the last store may add to it.

use basalt_clock::planted;
use basalt_replica_wire::{CallError, HandoverPart, Reply, Session};

#[derive(Default)]
pub(crate) struct Handover {
    last_store: Option<Session>,
    parts: Vec<HandoverPart>,
}

impl Handover {
    pub(crate) fn note_store(&mut self, session: Session) {
        self.last_store = Some(session);
        if !planted!("member-keeps-old-handover") {
            self.parts = Vec::new();
        }
    }

    pub(crate) fn add(&mut self, session: Session, part: HandoverPart) -> Result<(), CallError> {
        if self.last_store != Some(session) {
            return Err(CallError::NoSession);
        }
        if self.parts.len() < HandoverPart::MAX.into() {
            self.parts.push(part);
        }
        Ok(())
    }

    pub(crate) fn get(&self, index: u16) -> Reply {
        self.parts.get(usize::from(index)).cloned().map_or(Reply::Done, Reply::Inherited)
    }
}
