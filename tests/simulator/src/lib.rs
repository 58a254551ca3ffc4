//! Deterministic simulation of the production code of the control plane and the data plane.
//!
//! One seed decides everything: the order of events, the network, the disks, the clocks, the clients'
//! requests and the injected faults. The same seed gives the same trace. A scenario typically runs a workload
//! under faults, stops the faults, waits for recovery, and verifies the data. Only the scenarios `vhost` and
//! `vhost-scsi` use the operating system: a memory file and a socket pair.
//!
//! An *oracle* is a model that says which results are legal. A *mark* is a coverage point in production code
//! that a full run must reach. A *planted bug* is a deliberate defect, switched on to test the oracles.
//!
//! Begin reading at [`scenario`]. [`run`] executes one seed, [`batch`] many, and [`planted`] tests the
//! oracles.

pub mod attach;
pub mod backup;
pub mod batch;
pub mod blocks;
pub mod cache;
pub mod catalogue;
pub mod cluster;
pub mod control;
pub mod data;
pub mod findings;
pub mod history;
pub mod holding;
pub mod iscsi;
pub mod limits;
pub mod linearize;
pub mod network;
pub mod nvme;
pub mod pattern;
pub mod planted;
pub mod rdma;
pub mod replication;
pub mod run;
pub mod scenario;
pub mod scheduler;
pub mod trace;
pub mod vhost;
