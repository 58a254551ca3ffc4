//! Reasons of problems, as the control plane stores and reports them (docs/reference/reasons.md).

use basalt_desired::Reason;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::fmt;

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Kind of a problem. Its CamelCase word stands for it in the log, in the API, in traces and when
        /// problems are sorted.
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(from = "String", into = "String")]
        pub enum ProblemReason {
            /// Reason that daemons report.
            Daemon(Reason),
            $($(#[$doc])* $name,)*
            /// Word of another release, which is passed on unchanged.
            Unknown(UnknownReason),
        }

        impl ProblemReason {
            /// Returns the word for it.
            pub fn as_str(&self) -> &str {
                match self {
                    Self::Daemon(reason) => reason.as_str(),
                    $(Self::$name => stringify!($name),)*
                    Self::Unknown(word) => &word.0,
                }
            }
        }

        impl From<&str> for ProblemReason {
            fn from(word: &str) -> Self {
                match word {
                    $(stringify!($name) => Self::$name,)*
                    _ => match Reason::ALL.iter().find(|reason| reason.as_str() == word) {
                        Some(reason) => Self::Daemon(*reason),
                        None => Self::Unknown(UnknownReason(word.to_owned())),
                    },
                }
            }
        }
    };
}

reasons! {
    /// Data on disks that a person declared lost.
    Abandoned,
    /// Copy of a snapshot that is not replaced, as it may have the only good copy of a block.
    AwaitingRepair,
    /// Takeover that waits for a replica which may have newer data.
    AwaitingReplica,
    /// Blocks that wait for repair from another replica.
    BadBlocks,
    /// Volume whose writes wait, because fewer replicas are in sync than its owner requires.
    BelowMinInSync,
    /// Blocks of which no replica has a good copy.
    BlocksLost,
    /// Node for which the leader refuses a daemon that claims to be it.
    DaemonRefused,
    /// Cordon that has no verdict yet.
    Deciding,
    /// Target that moved because its node was drained or cordoned.
    Drained,
    /// Pool with a failing disk that is empty.
    Evacuated,
    /// Pool with a failing disk that is being emptied.
    Evacuating,
    /// Pool with a failing disk whose replicas cannot move.
    EvacuationBlocked,
    /// Pool with a failing disk that is not being emptied yet.
    EvacuationHeld,
    /// Cordoned node whose replicas are moving away.
    Evicting,
    /// Cordoned node whose replicas cannot move away.
    EvictionBlocked,
    /// Volume whose target is changing.
    FailingOver,
    /// Target that moved to the node to which its volume is attached.
    FollowsPod,
    /// Cordoned node that serves virtual machines.
    GuestsRunning,
    /// Host that reaches a standby, but not the target.
    HostCutOff,
    /// Move that waits for a host to connect to another replica.
    HostLacksPath,
    /// Volume whose in-sync replicas are all lost.
    InSyncReplicasLost,
    /// Cordoned node with the last in-sync replica of a volume.
    LastReplica,
    /// Target that a person chose, at the price of newer data.
    LossAccepted,
    /// Cordoned node whose member the control plane needs for its majority.
    MajorityNeeded,
    /// Cordoned node whose targets are moving away.
    MovingTargets,
    /// Volume without an in-sync replica in service.
    NoInSyncReplica,
    /// Replica for which no pool is suitable.
    NoPoolFits,
    /// Target that moved because its node had no iSCSI portal.
    NoPortal,
    /// Socket on a node that does not exist.
    NoSuchNode,
    /// Target that moved because its node was not connected.
    NodeLost,
    /// Node whose daemon has no session with the control plane.
    NodeNotConnected,
    /// Cordoned node that may stop.
    NodeReleased,
    /// Uncordoned node that has not caught up yet.
    NodeReturning,
    /// Volume that is served by the same node as another one of its spread group.
    NodeShared,
    /// Volume that is not served by its pinned node.
    NotLocal,
    /// Data that its node's report leaves out.
    NotReported,
    /// Cordoned node with the only replica of a volume that has not asked for one.
    OnlyReplica,
    /// Replica that should leave a pool which is filling up, and cannot.
    PoolNearFull,
    /// Data that was purged before it could be restored from the trash.
    Purged,
    /// Target that a rebalance moved.
    Rebalanced,
    /// Replica that waits for its rebuild.
    RebuildQueued,
    /// Replica that is being rebuilt.
    Rebuilding,
    /// Epoch that began because the links between the replicas got a new key.
    Rekeyed,
    /// Released node that is needed again.
    ReleasedNodeNeeded,
    /// Replacement of a disk that cannot go on.
    ReplacementBlocked,
    /// Replica that is not replaced yet, because many nodes were lost at once.
    ReplacementDelayed,
    /// Pool of which a disk is being replaced.
    ReplacingDisk,
    /// Target that moved because its replica failed.
    ReplicaFailed,
    /// Target that moved because its replica was being removed.
    ReplicaLeaving,
    /// Takeover that went on because the replicas that it waited for were lost.
    ReplicaLost,
    /// Volume with fewer replicas than are asked for.
    ReplicaMissing,
    /// Replica that is out of service.
    ReplicaUnavailable,
    /// Blocks in which the replicas differ.
    ReplicasDiffer,
    /// Epoch that began because the volume got a mirror.
    Replicated,
    /// Target that moved on request.
    Requested,
    /// Epoch that began because the volume is served again.
    Resumed,
    /// Data that is being restored from the trash and was not reported since.
    Returning,
    /// Target that moved away from another volume of its spread group.
    Separated,
    /// Volume whose in-sync set is in doubt.
    SetUnverified,
    /// Cordoned node that takes the only copy of some data with it.
    SingleCopy,
    /// Target that did not finish its takeover.
    TakeoverStuck,
    /// Target whose daemon has ended.
    TargetDown,
    /// Target that asked for no lease.
    TargetHung,
    /// Target that reached no other replica.
    TargetIsolated,
    /// Target that asked for a new epoch.
    TargetRestarted,
    /// Cordoned node without which a volume has too few in-sync replicas.
    TooFewReplicas,
    /// Replicas that share a zone.
    ZoneShared,
}

/// Word that this release does not know. Only parsing makes one, so it is never the word of a variant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownReason(String);

impl ProblemReason {
    /// Returns true if it is one of these reasons of daemons.
    pub fn is_among(&self, reasons: &[Reason]) -> bool {
        matches!(self, Self::Daemon(reason) if reasons.contains(reason))
    }
}

impl PartialEq<Reason> for ProblemReason {
    fn eq(&self, other: &Reason) -> bool {
        self.is_among(&[*other])
    }
}

impl Ord for ProblemReason {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl PartialOrd for ProblemReason {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl From<Reason> for ProblemReason {
    fn from(reason: Reason) -> Self {
        Self::Daemon(reason)
    }
}

impl From<String> for ProblemReason {
    fn from(word: String) -> Self {
        word.as_str().into()
    }
}

impl From<ProblemReason> for String {
    fn from(reason: ProblemReason) -> Self {
        reason.as_str().to_owned()
    }
}

impl fmt::Display for ProblemReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for ProblemReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_stored_as_its_word_even_if_it_is_unknown() {
        let unknown = |word: &str| ProblemReason::Unknown(UnknownReason(word.to_owned()));
        for (json, reason) in [
            (r#""NoPoolFits""#, ProblemReason::NoPoolFits),
            (r#""DiskMissing""#, Reason::DiskMissing.into()),
            (r#""DiskOnFire""#, unknown("DiskOnFire")),
            (r#""diskMissing""#, unknown("diskMissing")),
            (r#""""#, unknown("")),
        ] {
            assert_eq!(serde_json::from_str::<ProblemReason>(json).unwrap(), reason);
            assert_eq!(serde_json::to_string(&reason).unwrap(), json);
        }
    }

    #[test]
    fn no_word_of_the_control_plane_hides_one_of_the_daemons() {
        for &reason in Reason::ALL {
            assert_eq!(ProblemReason::from(reason.as_str()), reason);
        }
    }

    #[test]
    fn reasons_are_sorted_by_their_words() {
        let words = ["Abandoned", "CacheLost", "DiskMissing", "DiskOnFire", "NoPoolFits", "PoolFull"];
        assert!(words.map(ProblemReason::from).is_sorted());
    }
}
