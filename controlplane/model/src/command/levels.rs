//! Feature levels: the one table of what each level brings, and of the node protocol that it needs.
//!
//! A release adds one row, which all its features share. A test holds `docs/reference/feature-levels.md` to
//! the table. Levels below the first row occur only in stored logs, which `old_levels.rs` replays.

use crate::nodes::NodeSpec;
use crate::refusal::Refusal;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Feature level of a cluster: the behaviour that all its members and daemons understand. New behaviour is
/// only used behind a committed level that all members support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

/// Row of the table.
struct Row {
    level: FeatureLevel,
    node_protocol: u32,
    features: &'static [&'static str],
}

/// Defines `TABLE`, and a constant of [`FeatureLevel`] for each feature.
macro_rules! levels {
    ($(level $level:literal, protocol $protocol:literal { $($name:ident: $text:literal),+ $(,)? })+) => {
        impl FeatureLevel {
            $($(
                #[doc = concat!("Level that brings ", $text, ".")]
                pub const $name: FeatureLevel = FeatureLevel($level);
            )+)+
        }

        const TABLE: &[Row] =
            &[$(Row { level: FeatureLevel($level), node_protocol: $protocol, features: &[$($text),+] }),+];
    };
}

levels! {
    level 20, protocol 17 { RELEASE_0_3: "the guarantee that all members and daemons run 0.3.0 or later" }
    level 21, protocol 18 {
        RELEASE_0_4: "the guarantee that all members and daemons run 0.4.0 or later",
        CHECKSUM_LOG: "the checksum log of lone replicas",
        DISK_REMOVAL: "the removal and replacement of one disk of a pool",
        DEFAULT_REPLICAS: "a default replica count that rises, and that drains protect",
        WRITE_CACHE: "`writeCache: Unsafe`",
        ENCRYPTED_BACKUPS: "encryption of all backups of a target with a key",
        BOUND_HOSTS: "hosts that are bound to their addresses",
        PROTECTED_PODS: "CHAP and the kernel's TLS for attached nodes",
        POOL_OWNERS: "a pool opens only on its own node",
        RENAME: "`rename-node`",
        MORE_POOLS: "more than 32 pools on a node",
        QUOTAS: "quotas of namespaces",
        MORE_SNAPSHOTS: "more than 65,536 snapshots",
        SPREAD_GROUPS: "spread groups and strict locality",
        MIN_IN_SYNC: "`minInSync`",
    }
}

impl FeatureLevel {
    /// The lowest level at which a cluster runs. A cluster with an older state raises itself to this level.
    pub const FLOOR: FeatureLevel = TABLE[0].level;
    /// The highest level that this program supports.
    pub const SUPPORTED: FeatureLevel = TABLE[TABLE.len() - 1].level;

    /// Returns the lowest version of the node protocol that a daemon must speak at this level. An unknown
    /// level counts as the nearest known one.
    pub const fn node_protocol(self) -> u32 {
        let mut index = TABLE.len() - 1;
        while index > 0 && TABLE[index].level.0 > self.0 {
            index -= 1;
        }
        TABLE[index].node_protocol
    }

    /// Returns the features that this level adds, in the manual's words; none for an unknown level.
    pub fn features(self) -> &'static [&'static str] {
        TABLE.iter().find(|row| row.level == self).map(|row| row.features).unwrap_or_default()
    }

    /// Refuses a feature of a higher level, which a member may not understand.
    pub(crate) fn allows(self, needed: FeatureLevel) -> Result<(), Refusal> {
        if self >= needed { Ok(()) } else { Err(Refusal::FeatureLevel { needed, level: self }) }
    }
}

impl NodeSpec {
    /// Maximum number of pools below [`FeatureLevel::MORE_POOLS`].
    const POOLS_MAX_AT_LEVEL_20: usize = 32;

    /// Returns the lowest feature level that accepts this specification.
    pub(crate) fn level(&self) -> FeatureLevel {
        let is_large = self.pools.len() > Self::POOLS_MAX_AT_LEVEL_20;
        if is_large { FeatureLevel::MORE_POOLS } else { crate::old_levels::FIRST }
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
