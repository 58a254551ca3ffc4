//! Desired state from a message of the leader.

use basalt_desired::{Cores, DesiredNode};
use basalt_proto::node;
use basalt_wire::{WireError, session};

use crate::reactors::cores::{CoreList, CoreListError, WantedCores};

/// Reason why a desired state is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    /// Malformed field.
    #[error(transparent)]
    Field(#[from] WireError),
    /// Impossible cores.
    #[error("cores: {0}")]
    Cores(#[from] CoreListError),
}

/// The desired state, and the cores that it asks for, if any. `base` is the state that came before it.
///
/// # Errors
/// [`ConvertError`] names the first field that is invalid.
pub(crate) fn desired(
    base: Option<&DesiredNode>,
    state: node::DesiredState,
    index: u64,
) -> Result<(DesiredNode, Option<WantedCores>), ConvertError> {
    let desired = session::delta::decode(base, state, index)?;
    let cores = desired.cores.as_ref().map(wanted).transpose()?;
    Ok((desired, cores))
}

fn wanted(cores: &Cores) -> Result<WantedCores, CoreListError> {
    let size = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
    match cores {
        Cores::Count(count) => WantedCores::count(size(*count)),
        Cores::List(list) => {
            let cores: Vec<usize> = list.iter().copied().map(size).collect();
            Ok(WantedCores::List(CoreList::try_from(cores)?))
        }
    }
}
