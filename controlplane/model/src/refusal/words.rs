//! Fields, rules and limits that refusals name.

use serde::{Deserialize, Serialize};

macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident => $text:literal),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $name {
            $($(#[$vdoc])* $variant),*
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(match self { $(Self::$variant => $text),* })
            }
        }
    };
}

words!(
    /// A field of a custom resource.
    Field {
        /// `spec.size`
        Size => "spec.size",
        /// `spec.thin`
        Thin => "spec.thin",
        /// `spec.encrypted`
        Encrypted => "spec.encrypted",
        /// `spec.checksums`
        Checksums => "spec.checksums",
        /// `spec.scrubInterval`
        ScrubInterval => "spec.scrubInterval",
        /// `spec.limits`
        Limits => "spec.limits",
        /// `spec.replicas`
        Replicas => "spec.replicas",
        /// `spec.topology`
        Topology => "spec.topology",
        /// `spec.unschedulable` of a node
        Unschedulable => "spec.unschedulable",
        /// `spec.allowedHosts`
        AllowedHosts => "spec.allowedHosts",
        /// `spec.listeners`
        Listeners => "spec.listeners",
        /// `spec.pools`
        Pools => "spec.pools",
        /// `spec.pools[].disks`
        Disks => "spec.pools[].disks",
        /// `spec.cores`
        Cores => "spec.cores",
        /// `spec.pools[].overProvisioningPercent`
        OverProvisioning => "spec.pools[].overProvisioningPercent",
        /// `spec.pools[].layout`
        Layout => "spec.pools[].layout",
        /// `spec.pools[].allocationUnit`
        AllocationUnit => "spec.pools[].allocationUnit",
        /// The record of a volume's claim.
        ClaimRecord => "the record of the claim",
        /// The address of a member.
        MemberAddress => "the member's address",
    }
);
words!(
    /// Rule that a field must satisfy.
    Rule {
        /// Greater than zero and small enough for arithmetic.
        Positive => "it must be at least 1 byte and at most 2^60",
        /// Size that the extent map of a pool can address.
        Addressable => "a volume has at most 256Ti, and less in a pool with a smaller allocationUnit: 16Ti with 64Ki",
        /// Size that is not less than the present one.
        NotShrink => "a volume never shrinks",
        /// Checksums of a volume that has them.
        StayOn => "checksums cannot be turned off; leave it out, or copy the data to a new volume",
        /// Time between scrubs.
        Interval => "it must be from 1m to 3650d, or never",
        /// Limit of requests per second.
        Iops => "a limit of IOPS must be from 100 to 100M, or 0",
        /// Limit of bytes per second.
        Bandwidth => "a limit of bandwidth must be from 10M to 1Ti, or 0",
        /// Burst of the limits.
        Burst => "the burst must be at most 1h",
        /// List with at least one entry.
        AtLeastOne => "at least one is needed",
        /// Listeners with one for TCP.
        OneOfTcp => "one with transport tcp is needed, for replicas and for hosts without RDMA",
        /// The bounded lists.
        NotTooMany => "there are too many entries",
        /// A percentage of over-provisioning.
        Percentage => "it must be from 100 to 10000",
        /// Extent size of a pool.
        Unit => "it must be 64Ki, 128Ki, 256Ki, 512Ki or 1Mi",
        /// Property that is fixed when a pool is created.
        Kept => "it is fixed when the pool is created: create another pool on other disks",
        /// List without duplicates.
        Distinct => "entries must be distinct",
        /// Text that is too long.
        NotTooLong => "it is too long",
        /// Record of a claim that the control plane can read.
        Record => "it must be a JSON object, and its retentionMs, if any, a whole number of milliseconds",
    }
);
words!(
    /// Kind of objects of which a cluster holds a bounded number.
    Limited {
        /// Nodes.
        Nodes => "nodes",
        /// Volumes.
        Volumes => "volumes",
        /// Snapshots.
        Snapshots => "snapshots",
        /// Members.
        Members => "members",
    }
);
