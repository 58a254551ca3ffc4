//! The custom resources of `basalt.storage/v1alpha1` as typed Rust.
//!
//! Owns: the schema of [`StorageCluster`], [`StorageNode`], [`Volume`], [`Backup`] and the other kinds, what
//! of it the apiserver refuses by itself (CEL rules whose messages name the field and the remedy), and the
//! committed YAML under `crds/yaml`, which [`manifests`] generates. Never: talks to a cluster, or decides
//! anything; that is `operator/plan`.
//!
//! A field is added to the schema only once something acts on it, so that no setting is accepted and ignored.
//! Until then kubectl's strict validation refuses it.
//!
//! Begin with [`volume::VolumeSpec`] and [`storage_node::StorageNodeSpec`].

mod address;
pub mod backup;
pub mod backup_target;
pub mod cache;
mod conditions;
mod defaults;
pub mod firewall;
pub mod group_snapshot;
pub mod integrity;
mod kubernetes;
pub mod limits;
pub mod login;
mod manifests;
pub mod mounts;
pub mod nodes;
pub mod nvme;
mod object_name;
pub mod pages;
pub mod pods;
pub mod quiesce;
pub mod quota;
mod release_0_3;
pub mod replication;
pub mod restore;
mod retention;
pub mod revert;
mod rules;
pub mod schedule;
pub mod share;
mod share_cause;
mod size;
pub mod snapshot;
pub mod storage_cluster;
pub mod storage_node;
mod storage_node_status;
pub mod trim;
pub mod vhost;
pub mod volume;
mod volume_access;
mod volume_states;
mod zone;

pub use address::{ADDRESS_ANNOTATION, INTERFACES_ANNOTATION};
pub use backup::{Backup, BackupSpec, BackupStatus};
pub use backup_target::{BackupTarget, BackupTargetSpec, BackupTargetStatus};
pub use conditions::{Condition, Conditions, Status};
pub use group_snapshot::{GroupSnapshot, GroupSnapshotSpec, GroupSnapshotStatus};
pub use kubernetes::{KUBERNETES_MINOR_MIN, OldKubernetes, check_kubernetes};
pub use manifests::{Manifest, ManifestError, manifests};
pub use object_name::is_object_name;
pub use retention::Retention;
pub use rules::NOT_AS_CREATED;
pub use schedule::{Schedule, ScheduleSpec, ScheduleStatus};
pub use size::{Size, SizeError, format_bytes};
pub use snapshot::{Snapshot, SnapshotSpec, SnapshotStatus};
pub use storage_cluster::{StorageCluster, StorageClusterSpec, StorageClusterStatus};
pub use storage_node::{StorageNode, StorageNodeSpec, StorageNodeStatus};
pub use volume::{Volume, VolumeSpec, VolumeStatus};
pub use zone::ZONE_LABEL;

/// API group of all Basalt resources.
pub const GROUP: &str = "basalt.storage";
/// API version of all Basalt resources.
pub const VERSION: &str = "v1alpha1";
/// The finalizer with which the operator holds an object until the control plane has deleted or released its
/// record.
pub const FINALIZER: &str = "basalt.storage/control-plane";
/// Annotation that makes an object the owner of a record that the control plane holds under another UID. Its
/// value is that UID. Needed after an apiserver was lost and its objects were applied again.
pub const OWNER_UID_ANNOTATION: &str = "basalt.storage/owner-uid";
/// Annotation of a StorageNode that gives up the trash which its deletion, or the removal of a pool, would
/// lose. Its value is the `metadata.generation` that asks for the removal, so it allows no later one.
pub const DISCARD_TRASH_ANNOTATION: &str = "basalt.storage/discard-trash";
/// Annotation with the last claim of a volume, as `NAMESPACE/NAME`. The objects of a schedule have it too.
pub const CLAIM_ANNOTATION: &str = "basalt.storage/claim";
/// Label of the temporary objects of an import, export or migration. Its value names the move.
pub const MOVE_LABEL: &str = "basalt.storage/move";
/// Label, with its value, of the objects that the CSI driver has made.
pub const MANAGED_BY_CSI: (&str, &str) = ("app.kubernetes.io/managed-by", "basalt-csi");
/// Field selector of the Volumes without `status.settled`.
pub const UNSETTLED: &str = "status.settled!=true";
/// Field manager under which the operator applies statuses and finalizers.
pub const FIELD_MANAGER: &str = "basalt-operator";
