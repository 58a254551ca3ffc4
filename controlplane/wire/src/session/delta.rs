//! Desired states of one session, each as a delta against the one before.

pub use basalt_desired::DesiredNode;
use basalt_desired::{Delta, Run};
use basalt_proto::node::{DesiredState, VolumeRun};

use super::{decode_desired, encode_desired};
use crate::WireError;

/// Feature in the hello of a daemon that takes deltas.
pub const FEATURE: &str = Delta::FEATURE;

/// Encodes a delta.
#[must_use]
pub fn encode(Delta { state, unchanged }: &Delta) -> DesiredState {
    let run =
        |&Run { from, to, count }: &Run| VolumeRun { from: from as u64, to: to as u64, count: count as u64 };
    DesiredState { unchanged: unchanged.iter().map(run).collect(), ..encode_desired(state) }
}

/// Decodes a whole state or a delta. `index` is the revision in the message's envelope.
///
/// # Errors
/// [`WireError`] names the first field that makes no sense.
pub fn decode(base: Option<&DesiredNode>, state: DesiredState, index: u64) -> Result<DesiredNode, WireError> {
    let size = |number| usize::try_from(number).unwrap_or(usize::MAX);
    let run = |run: &VolumeRun| Run { from: size(run.from), to: size(run.to), count: size(run.count) };
    let unchanged = state.unchanged.iter().map(run).collect();
    let delta = Delta { state: decode_desired(state, index)?, unchanged };
    delta.apply(base).ok_or(WireError::Missing { field: "the base of unchanged" })
}
