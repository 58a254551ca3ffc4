//! Mirror: the block device that writes all replicas of a volume (docs/internals/replication-protocol.md).
//!
//! A [`MirrorDevice`] is exported for as long as its node has a replica. It serves I/O only while a
//! [`Mirror`] runs on it. A mirror lasts for one epoch, and the control plane issues a higher epoch whenever
//! the target moves or restarts. The crate knows neither pools nor transports.
//!
//! # Terms
//!
//! - The *in-sync set* is the set of replicas that hold every acknowledged write. The control plane commits
//!   each change of it under a new *set version*. Stored and transmitted names call an in-sync replica a
//!   *member*.
//! - A *session* is the mirror's use of one replica, from the fence to the first failure. It is never
//!   resumed.
//! - The *required* replicas are those that a successor might take for in sync: the in-sync set, a rebuilt
//!   replica that is about to join it, and a failed replica whose removal is not yet stored.
//! - The *member record* is the metadata that the mirror stores on each required replica: the in-sync set,
//!   the dirty log, and the regions that each out-of-sync replica has missed.
//! - The *desired state* is the control plane's description of the volume, and the *report* is the mirror's
//!   reply. The mirror asks for a change of the in-sync set through its report.
//!
//! # A write
//!
//! 1. It takes the range lock, so overlapping writes reach all replicas in the same order.
//! 2. It waits until its regions are marked dirty on every required replica, and notes its chunks in memory.
//! 3. It checks that the mirror has *authority*: every required replica has a session and has granted a lease
//!    that is still valid.
//! 4. It goes to all replicas in parallel.
//! 5. It checks the authority again, and only then completes.
//!
//! A read goes to one in-sync replica, with the same two checks. It shares the lock with other reads.
//!
//! # Phases
//!
//! A mirror starts in `Fencing`, where it takes the volume over from its predecessor. It is then `Serving`.
//! An orderly stop passes through `Draining`. The last phase is `Ended`, which the mirror also enters when it
//! meets a higher epoch or loses its last in-sync replica.
//!
//! # Why it is safe
//!
//! - When a required replica fails, the mirror has no authority, so I/O stalls. It resumes once the control
//!   plane has committed a set without that replica and the others have stored it. No acknowledged write is
//!   therefore missing from a replica that a successor could choose.
//! - A replica answers a successor's fence only after the lease that it granted has expired or was released.
//!   Two mirrors therefore never serve at the same time.
//! - A region is marked dirty before it is written. After a crash, the successor therefore knows every region
//!   in which the replicas may differ.
//!
//! # Where to begin reading
//!
//! Requests run on their hosts' reactors, each of which has its own channels to the replicas: begin at
//! `job.rs`. Takeover, set changes, rebuilds and snapshots are tasks on one reactor: begin at
//! `coordinator.rs`. The two sides meet in `shared.rs`.

mod chunk_log;
mod chunk_map;
mod coordinator;
mod device;
mod doubts;
mod hot_regions;
mod integrity;
mod job;
mod latency_guard;
mod lease;
mod limiter;
mod mirror;
#[cfg(all(test, loom))]
mod models;
mod pair;
mod queue;
mod range_lock;
mod region_log;
mod settings;
mod shared;
mod shortage;
mod slots;
mod span;
mod uncopied;
mod witnesses;

pub use coordinator::scrub::Scrubber;
pub use device::MirrorDevice;
pub use limiter::RebuildLimiter;
pub use mirror::{Mirror, MirrorSetup, MirrorStats};
pub use settings::MirrorSettings;
pub use slots::{Priority, Slot, Slots};
