//! Marks and planted bugs of the production code, as the build script found them.

include!(concat!(env!("OUT_DIR"), "/catalogue.rs"));

/// Marks that no run of the simulator can reach, each with the reason.
pub const UNREACHABLE: &[(&str, &str)] = &[
    (
        "agent-old-copy-refused",
        "no disk of the simulation is exchanged for a copy; the tests of dataplane/node/agent reach it",
    ),
    (
        "agent-volume-protected",
        "hosts of the simulation always write; the tests of dataplane/node/agent reach it",
    ),
    (
        "failover-unlisted-replica-trashed",
        "the administrator decides only when all nodes have reported; the tests of controlplane/model reach it",
    ),
    (
        "joint-consensus-ended-by-another-leader",
        "too rare for a full run; the tests of controlplane/core reach it",
    ),
    ("lvol-brought-together", "hosts do not compare and write; the tests of dataplane/block/lvol reach it"),
    ("lvol-discarded", "hosts discard less than a piece; the tests of dataplane/block/lvol reach it"),
    ("lvol-disk-added", MEMBERS),
    (
        "lvol-disk-grown",
        "disks of the simulation keep their size; the tests of dataplane/block/lvol reach it",
    ),
    ("lvol-disk-removed", MEMBERS),
    ("lvol-epoch-raised", "only replicas do it; the scenario replication reaches it"),
    (
        "lvol-expendable-dropped",
        "no backup of the simulation fills a pool; the tests of dataplane/block/lvol reach it",
    ),
    (
        "lvol-journal-damaged",
        "disks of the simulation do not rot; the tests of dataplane/block/lvol reach it",
    ),
    ("lvol-journal-full", "pools come to a checkpoint before; the tests of dataplane/block/lvol reach it"),
    ("lvol-member-suspended", MEMBERS),
    ("lvol-metadata-borrowed", "maps are too small for it; the tests of dataplane/block/lvol reach it"),
    ("lvol-metadata-full", "pools are too small for it; the tests of dataplane/block/lvol reach it"),
    ("lvol-old-copy-left-out", COPIES),
    ("lvol-old-lead-refused", COPIES),
    (
        "reservation-given-up",
        "leaders are seldom away for so long; the tests of dataplane/node/agent reach it",
    ),
    (
        "lvol-reclaim-later",
        "too rare for a full run: a request outlasts all looks; the tests of dataplane/block/lvol reach it",
    ),
    ("proposal-lost", "a second line of defence: the loss of the leadership answers proposals first"),
    (
        "request-repeated",
        "a second line of defence: the leader knows a repeated request before it proposes it",
    ),
];

const MEMBERS: &str = "few runs change the members of a pool; the scenario everything reaches it";

const COPIES: &str =
    "no disk of the simulation is exchanged for a copy; the tests of dataplane/block/lvol reach it";

/// Planted bugs that no run of the simulator can find, each with the reason.
pub const FOUND_ELSEWHERE: &[(&str, &str)] = &[
    ("lvol-cached-data-taken-for-durable", FOUND_BY_SYNCS),
    ("lvol-checksum-log-not-durable", FOUND_BY_CHECKSUMS),
    ("lvol-checksum-records-not-voided", FOUND_BY_CHECKSUMS),
    ("lvol-chunks-reused-beside-damage", FOUND_BY_CHUNKS),
    ("lvol-closed-before-merge", FOUND_BY_CHECKSUMS),
    ("lvol-compaction-before-commit", FOUND_BY_MOVES),
    ("lvol-compaction-beside-damage", FOUND_BY_MOVES),
    ("lvol-compaction-blesses-rot", FOUND_BY_MOVES),
    ("lvol-compaction-drops-checksums", FOUND_BY_MOVES),
    ("lvol-compaction-forgets-trash", FOUND_BY_MOVES),
    ("lvol-compaction-frees-early", FOUND_BY_MOVES),
    ("lvol-compaction-under-writers", FOUND_BY_MOVES),
    ("lvol-compaction-without-grace", FOUND_BY_MOVES),
    ("lvol-confirmation-cached", FOUND_BY_INTENTS),
    ("lvol-deferred-over-bad-unit", FOUND_BY_CHECKSUMS),
    ("lvol-discard-not-journalled", FOUND_BY_CRASHES),
    ("lvol-dropped-intent-trusted", FOUND_BY_INTENTS),
    ("lvol-endless-frees-awaited", FOUND_BY_CHUNKS),
    ("lvol-epoch-not-committed", FOUND_BY_CRASHES),
    ("lvol-extent-freed-before-commit", FOUND_BY_CRASHES),
    ("lvol-fold-over-inherited", FOUND_BY_CHUNKS),
    ("lvol-fold-over-trash", FOUND_BY_CHUNKS),
    ("lvol-fua-ignores-pending-change", FOUND_BY_SYNCS),
    ("lvol-group-overtakes-cached-group", FOUND_BY_SYNCS),
    ("lvol-hot-region-without-peers", FOUND_BY_CHECKSUMS),
    ("lvol-inherited-taken-for-zero", FOUND_BY_CHUNKS),
    ("lvol-intent-believed", FOUND_BY_INTENTS),
    ("lvol-intent-in-closed-region", FOUND_BY_INTENTS),
    ("lvol-intent-not-cancelled", FOUND_BY_INTENTS),
    ("lvol-intent-outlives-journal", FOUND_BY_INTENTS),
    ("lvol-intent-overwritten", FOUND_BY_INTENTS),
    ("lvol-loose-group-believed", "no seed has met it; the tests of dataplane/block/lvol find it"),
    (
        "lvol-old-copy-believed",
        "no disk of the simulation is exchanged for a copy; the tests of dataplane/block/lvol find it",
    ),
    ("lvol-merge-drops-newer-entry", FOUND_BY_CHECKSUMS),
    ("lvol-overwritten-before-log", FOUND_BY_CHECKSUMS),
    ("lvol-purge-not-committed", FOUND_BY_CRASHES),
    ("lvol-raise-not-committed", FOUND_BY_CRASHES),
    ("lvol-region-closed-before-flush", FOUND_BY_CRASHES),
    ("lvol-region-not-marked", FOUND_BY_CRASHES),
    ("lvol-replay-lacks-pages", FOUND_BY_CHUNKS),
    ("lvol-replica-not-covered", FOUND_BY_CHECKSUMS),
    ("lvol-reservation-ignored", FOUND_BY_CHUNKS),
    ("lvol-return-not-committed", FOUND_BY_CRASHES),
    ("lvol-running-flush-counts", FOUND_BY_SYNCS),
    ("lvol-shared-space-reclaimable", FOUND_BY_CRASHES),
    ("lvol-stale-page-loaded", FOUND_BY_CHECKSUMS),
    ("lvol-undone-write-acknowledged", FOUND_BY_CRASHES),
    ("lvol-unflushed-change-kept", FOUND_BY_CRASHES),
    ("lvol-unshared-before-commit", FOUND_BY_CRASHES),
    ("lvol-zeroes-over-data", FOUND_BY_SYNCS),
    ("member-pair-hides-failed-pool", FOUND_BY_PAIRS),
    ("member-pair-hides-silent-mirror", FOUND_BY_PAIRS),
    ("member-pair-omits-ended", FOUND_BY_PAIRS),
    ("mirror-pair-covers-before-join", FOUND_BY_PAIRS),
    ("mirror-pair-ignores-run", FOUND_BY_PAIRS),
    ("mirror-pair-keeps-ended", FOUND_BY_PAIRS),
];

const FOUND_BY_MOVES: &str = "seeds move too few chunks; the tests of dataplane/block/lvol find it";
const FOUND_BY_CHUNKS: &str = "seeds meet it too seldom; the tests of chunks in dataplane/block/lvol find it";
const FOUND_BY_INTENTS: &str = "no seed aims at it; the tests of intents in dataplane/block/lvol find it";
const FOUND_BY_PAIRS: &str = "no seed aims at it; the tests of pairs in dataplane/replication find it";
const FOUND_BY_SYNCS: &str = "no seed aims at it; the tests of syncs in dataplane/block/lvol find it";
const FOUND_BY_CHECKSUMS: &str = "its disks are too small; the tests of dataplane/block/lvol find it";
const FOUND_BY_CRASHES: &str = "seeds meet it too seldom; the crash states of dataplane/block/lvol find it";

/// Planted bugs that some seed must find.
pub fn bugs() -> impl Iterator<Item = (&'static str, &'static str)> {
    let elsewhere = |name: &str| FOUND_ELSEWHERE.iter().any(|(exempt, _)| *exempt == name);
    BUGS.iter().copied().filter(move |(name, _)| !elsewhere(name))
}

/// Scenarios that must reach a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// Scenarios that take turns.
    Turns,
    /// Scenario `replication`.
    Replication,
    /// Scenario `rot`.
    Rot,
    /// Scenario `limits`.
    Limits,
    /// Scenario `backup`.
    Backup,
}

impl Group {
    fn of(mark: &str) -> Self {
        if crate::replication::rot::owns(mark) {
            Self::Rot
        } else if crate::replication::owns(mark) {
            Self::Replication
        } else if crate::limits::owns(mark) {
            Self::Limits
        } else if crate::backup::owns(mark) {
            Self::Backup
        } else {
            Self::Turns
        }
    }
}

/// Marks that a full run of a group must reach.
pub fn required(group: Group) -> impl Iterator<Item = (&'static str, &'static str)> {
    let reachable = |name: &str| UNREACHABLE.iter().all(|(exempt, _)| *exempt != name);
    MARKS
        .iter()
        .copied()
        // Only the scenario `iscsi` has initiators.
        .filter(|(_, folder)| *folder != crate::iscsi::FOLDER)
        .filter(move |(name, _)| reachable(name) && Group::of(name) == group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exemptions_name_what_exists() {
        for (name, reason) in UNREACHABLE {
            assert!(MARKS.iter().any(|(mark, _)| mark == name), "{name} is no mark");
            assert!(!reason.is_empty());
        }
        for (name, reason) in FOUND_ELSEWHERE {
            assert!(BUGS.iter().any(|(bug, _)| bug == name), "{name} is no planted bug");
            assert!(!reason.is_empty());
        }
    }
}
