//! Flow control of the submission queue.

use basalt_nvme_wire::opcode::Admin;
use basalt_nvme_wire::{Sqe, fabrics};

/// Submission queue head in the completion of a Connect that turned flow control off (oF 3.3, response).
const HEAD_NO_FLOW_CONTROL: u16 = 0xffff;

/// Head of the submission queue, as reported in completions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubmissionHead {
    at: u32,
    entries: u32,
    pub(crate) flow_control: bool,
}

impl SubmissionHead {
    pub(crate) fn new(entries: u32, flow_control: bool) -> Self {
        Self { at: 0, entries, flow_control }
    }

    /// Counts one entry as taken.
    #[inline]
    pub(crate) fn advance(&mut self) {
        self.at = (self.at + 1) % self.entries;
    }

    /// Applies the parameters that Connect negotiated.
    pub(crate) fn agree(&mut self, entries: u32, flow_control: bool) {
        (self.entries, self.flow_control) = (entries, flow_control);
    }

    /// Field of the completion of `sqe`.
    #[inline]
    pub(crate) fn field(self, sqe: &Sqe) -> u16 {
        match self.flow_control {
            true => u16::try_from(self.at).unwrap_or(0),
            false if is_connect(sqe) => HEAD_NO_FLOW_CONTROL,
            false => 0,
        }
    }
}

fn is_connect(sqe: &Sqe) -> bool {
    sqe.opcode == Admin::Fabrics.code()
        && matches!(fabrics::Command::parse(sqe), fabrics::Command::Connect(_))
}
