//! Names that both ends of a link use.

use basalt_ids::{ReplicaId, VolumeId};
use basalt_nvmf_tcp::LINK_HOST_PREFIX;
use basalt_nvmf_transport::{HostId, Nqn};

/// Namespace that holds a replica's data.
pub(crate) const NSID: u32 = 1;

/// NQN of a replica's subsystem.
#[must_use]
pub fn replica_nqn(volume: VolumeId, replica: ReplicaId) -> Nqn {
    nqn(&format!("nqn.2026-01.storage.basalt:replica:{volume}:{replica}"))
}

/// Host NQN of a mirror whose identifier is derived from its key.
pub(crate) fn host_nqn(id: HostId) -> Nqn {
    nqn(&format!("{LINK_HOST_PREFIX}{:032x}", u128::from_be_bytes(id.0)))
}

fn nqn(name: &str) -> Nqn {
    Nqn::new(name).unwrap_or_else(|error| unreachable!("identifiers make a valid name: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_have_the_names_that_other_versions_admit() {
        let keyed = format!("nqn.2026-01.storage.basalt:mirror:{}", "0a".repeat(16));
        assert_eq!(host_nqn(HostId([10; 16])).as_str(), keyed);
    }
}
