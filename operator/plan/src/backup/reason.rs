//! Reasons that the conditions of backups, restores and targets show.

use crate::RejectionKind;

macro_rules! reasons {
    ($($name:ident,)*) => {
        /// Kind of a problem. docs/reference/reasons.md explains each.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum BackupReason {
            $($name,)*
            /// Refusal by the control plane.
            Rejected(RejectionKind),
        }

        impl BackupReason {
            /// Returns the word that stands in a condition.
            pub(super) const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                    Self::Rejected(kind) => kind.reason(),
                }
            }
        }
    };
}

reasons! {
    BackupDamaged,
    BackupInUse,
    BackupKeyNeeded,
    BackupMismatch,
    BackupNotFound,
    Creating,
    DefinitionUnknown,
    Deleting,
    Expended,
    Invalid,
    MoverUnreachable,
    NewerBackupUnavailable,
    NoSpaceLeft,
    Pending,
    Promoting,
    Queued,
    Ready,
    ReadyWithHoles,
    Restored,
    Restoring,
    Sending,
    SnapshotLost,
    SnapshotUnavailable,
    SourceNotFound,
    Standby,
    StoreDenied,
    StoreUnavailable,
    TargetInvalid,
    TargetNotFound,
    TargetReadOnly,
    Unsupported,
}
