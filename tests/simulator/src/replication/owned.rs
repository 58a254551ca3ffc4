//! Blocks that each member holds alone, as far as hosts can tell. Their overwrites need no space.

use crate::data::volume::{Ask, Io};
use std::collections::BTreeSet;
use std::ops::Range;

/// Blocks that were written since the last event that may have shared or freed their space.
#[derive(Debug, Default)]
pub(super) struct Owned {
    blocks: BTreeSet<u64>,
    /// Number of such events. A request that overlaps one proves nothing.
    resets: u64,
    /// Discards and zeroings in flight.
    trims: u32,
}

/// Request in flight.
pub(super) struct Ticket {
    ask: Ask,
    blocks: Range<u64>,
    resets: u64,
    is_overwrite: bool,
}

impl Owned {
    /// Forgets all blocks, because their space may be shared or free now.
    pub(super) fn reset(&mut self) {
        self.blocks.clear();
        self.resets += 1;
    }

    pub(super) fn begin(&mut self, io: &Io) -> Ticket {
        if matches!(io.ask, Ask::Discard | Ask::WriteZeroes) {
            self.trims += 1;
            self.reset();
        }
        let blocks = io.first..io.first + io.count;
        let is_overwrite = blocks.clone().all(|block| self.blocks.contains(&block));
        Ticket { ask: io.ask, blocks, resets: self.resets, is_overwrite }
    }

    /// Ends a request. Returns true if it cannot have needed space.
    pub(super) fn end(&mut self, ticket: Ticket, is_done: bool) -> bool {
        let is_undisturbed = ticket.resets == self.resets && self.trims == 0;
        match ticket.ask {
            Ask::Discard | Ask::WriteZeroes => {
                self.trims -= 1;
                self.reset();
                false
            }
            Ask::Write { .. } => {
                if is_done && is_undisturbed {
                    self.blocks.extend(ticket.blocks);
                } else if !is_done {
                    // The mirror makes the members equal again, which may free the space.
                    self.reset();
                }
                is_undisturbed && ticket.is_overwrite
            }
            Ask::Read | Ask::Compare | Ask::Flush => true,
        }
    }
}
