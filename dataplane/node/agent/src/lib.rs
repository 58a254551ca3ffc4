//! Node agent: reconciles the pools, volumes and exports of a node with its desired state, and reports the
//! actual state.
//!
//! [`Agent::start`] loads the last desired state from the [`StateStore`] and reconciles it, with or without a
//! control plane; [`Agent::apply`] stores a newer one. A task on the reactor compares desired and actual
//! state, runs a job for each difference, retries failed jobs with back-off, and calls the [`Reporter`]
//! whenever the actual state has changed. Nothing is deleted because it is missing from the desired state:
//! only a [`Tombstone`] deletes, and a [`TrashedVolume`] lets its pool do so when it needs the space.
//!
//! Each module owns its state, and uses only modules in the rows below its own:
//!
//! | module | owns |
//! |---|---|
//! | `agent`, `reconciler` | the public interface, and the loop |
//! | `agenda`, `rest` | the entries that a pass visits, and its time |
//! | `access` | the mover's calls, which read and import snapshots |
//! | `plan`, `work`, `report`, `unlisted` | nothing: they find jobs, run them and report on the `node` |
//! | `import_locks` | the writer of each import |
//! | `integrity` | checksums of data, and their scrubs |
//! | `replication` | replicas, paths with their mirrors, and copies of snapshots |
//! | `volumes` | logical volumes, tombstones and the trash |
//! | `pools`, `layers`, `listeners`, `desired` | pools and disks; layers; listeners; the desired state |
//! | `jobs`, `scope`, `listed`, and the crate `basalt-exports` | jobs; marks; entries by id; the protocols |
//!
//! The crate knows neither files nor the control plane's protocol. Disks, exporters and the store are
//! [`Ports`], which the daemon and the simulator provide. Begin reading at [`Agent`].

mod access;
mod agenda;
mod agent;
mod backoff;
mod config;
mod desired;
mod former_access;
mod import_locks;
mod integrity;
mod inventory;
mod jobs;
mod layers;
mod listed;
mod listeners;
mod newer_copies;
mod node;
mod notify;
mod plan;
mod pools;
mod ports;
mod reconciler;
mod replication;
mod report;
mod rest;
mod scope;
mod unlisted;
mod volumes;
mod work;

pub use access::{AccessError, Changes, ImportWriter, SnapshotAccess, SnapshotReader, TRANSFER_BYTES_MAX};
pub use agent::{Agent, Refused};
pub use basalt_desired::{
    AllowedHosts, AttachedHost, AttachedHosts, Content, DeletedVolume, DesiredDisk, DesiredNode, DesiredPool,
    DesiredVolume, DiskHealth, DiskReport, KeyedReport, Listener, NodeReport, PoolHealth, PoolReport,
    Problem, Provision, Reason, Reservation, SpaceReport, Tombstone, Transport, TrashReport, TrashedVolume,
    VolumeHealth, VolumeReport,
};
pub use basalt_exports::{
    Export, ExportError, Exporter, ForwardHandler, Listeners, OpenSocket, PeerPath, ReplicaExport,
    ReplicaPath, SocketServer, Transports, Withdrawal, nvme_tcp,
};
pub use basalt_lvol::{Change, Owner};
pub use basalt_mirror::{MirrorSettings, MirrorStats};
pub use basalt_replica_wire::LocalFuture;
pub use config::{AgentConfig, DataScrubSettings};
pub use layers::{Build, LayerBuilder, LayerRequest, Metering, Place};
pub use pools::{OfflineDisks, OfflineError, PoolCounts, SpaceCounts, cache_settings};
pub use ports::{DiskBinding, DiskOpener, OpenFailure, Ports, Reporter, StateStore, StoreError};
pub use replication::MirrorCounts;
