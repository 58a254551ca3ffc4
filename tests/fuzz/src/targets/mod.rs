//! Targets of fuzzing.

pub(crate) mod auth;
pub(crate) mod backup;
mod controller;
mod host;
pub(crate) mod iscsi;
pub(crate) mod scsi;
mod spdk_rpc;
pub(crate) mod tls;
pub(crate) mod vfio_user;
pub(crate) mod vhost;
mod wire;

use crate::sessions;

/// Function that must stand any bytes.
#[derive(Clone, Copy)]
pub struct Target {
    /// Name of the target and of its corpus.
    pub name: &'static str,
    /// Code that it covers.
    pub what: &'static str,
    /// Mutated inputs in a run of some seconds.
    pub cases: u64,
    /// The function.
    pub run: fn(&[u8]),
}

impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target").field("name", &self.name).finish_non_exhaustive()
    }
}

/// All targets.
pub const ALL: &[Target] = &[
    Target { name: "pdu", what: "NVMe/TCP PDUs, both receivers", cases: 1_000_000, run: wire::pdu },
    Target { name: "command", what: "submission entries and their data", cases: 500_000, run: wire::command },
    Target {
        name: "page",
        what: "identify data, log pages and reports, as a host reads them",
        cases: 300_000,
        run: wire::page,
    },
    Target { name: "reservation", what: "saved reservations", cases: 500_000, run: wire::reservation },
    Target {
        name: "replica-call",
        what: "calls to a member, and its answers",
        cases: 100_000,
        run: wire::replica_call,
    },
    Target {
        name: "controller",
        what: "the target's core: any commands on admin and I/O queues",
        cases: 60_000,
        run: controller::run,
    },
    Target {
        name: "bringup",
        what: "the host's core: any answers while a controller is brought up or discovered",
        cases: 200_000,
        run: host::run,
    },
    Target { name: "auth-message", what: "DH-HMAC-CHAP messages", cases: 500_000, run: auth::message },
    Target { name: "auth-file", what: "a host's file with its secrets", cases: 200_000, run: auth::file },
    Target {
        name: "auth-exchange",
        what: "both ends of DH-HMAC-CHAP: any messages in any order",
        cases: 4_000,
        run: auth::exchange,
    },
    Target { name: "tls-file", what: "a host's file with its TLS keys", cases: 200_000, run: tls::file },
    Target { name: "tls-identity", what: "identities of TLS keys", cases: 100_000, run: tls::identity },
    Target {
        name: "spdk-rpc",
        what: "JSON-RPC and saved configurations",
        cases: 100_000,
        run: spdk_rpc::run,
    },
    Target { name: "backup-object", what: "objects in a backup target", cases: 2_000, run: backup::object },
    Target {
        name: "vfio-user-queue",
        what: "a guest's NVMe commands and page lists",
        cases: 1_000,
        run: vfio_user::queue,
    },
    Target {
        name: "vfio-user-message",
        what: "a vfio-user client's messages",
        cases: 1_000,
        run: vfio_user::messages,
    },
    Target { name: "vhost-ring", what: "a guest's rings and requests", cases: 2_000, run: vhost::ring },
    Target {
        name: "vhost-message",
        what: "a vhost-user front end's messages",
        cases: 4_000,
        run: vhost::message,
    },
    Target {
        name: "scsi-command",
        what: "CDBs of two initiators, with their data",
        cases: 4_000,
        run: scsi::commands,
    },
    Target {
        name: "vhost-scsi",
        what: "a guest's virtio-scsi requests on all queues",
        cases: 500,
        run: scsi::requests,
    },
    Target {
        name: "iscsi-session",
        what: "an iSCSI session of valid and damaged PDUs, from its login on",
        cases: 2_000,
        run: iscsi::session,
    },
    Target {
        name: "hostile-host",
        what: "a session of valid and damaged PDUs beside a legitimate host",
        cases: 240,
        run: sessions::hostile_host,
    },
    Target {
        name: "hostile-stream",
        what: "a host's byte stream, damaged, beside a legitimate host",
        cases: 160,
        run: sessions::hostile_stream,
    },
    Target {
        name: "hostile-controller",
        what: "a controller's byte stream, damaged, against our host",
        cases: 2_000,
        run: sessions::hostile_controller,
    },
    Target {
        name: "hostile-wire",
        what: "a wire that damages what a host and the target say",
        cases: 240,
        run: sessions::hostile_wire,
    },
];

/// Returns the target with this name.
#[must_use]
pub fn named(name: &str) -> Option<&'static Target> {
    ALL.iter().find(|target| target.name == name)
}
