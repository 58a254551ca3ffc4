//! Reason why a controller refused a Connect, in words, and the remedy.

use std::fmt;

use basalt_nvme_wire::{ConnectField, Cqe, Status};
use basalt_nvmf_transport::{Nqn, QueueId};

use crate::options::HostOptions;

/// A Connect that was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectRefusal {
    /// The controller's answer.
    pub status: Status,
    /// The field that was invalid, where the controller names one.
    pub field: Option<ConnectField>,
    /// Queue that was to be connected.
    pub queue: QueueId,
    /// Subsystem that was asked for.
    pub subsystem: Nqn,
    /// Name that the host gave.
    pub host: Nqn,
}

impl ConnectRefusal {
    /// Reads `cqe`, the answer to the Connect of `queue` that `options` made.
    pub fn new(options: &HostOptions, queue: QueueId, cqe: &Cqe) -> Self {
        let status = cqe.status();
        let names = status.bare() == Status::CONNECT_INVALID_PARAMETERS;
        Self {
            status,
            field: ConnectField::from_code(cqe.dw0.get()).filter(|_| names),
            queue,
            subsystem: options.subsystem.clone(),
            host: options.host.clone(),
        }
    }

    fn write_invalid(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, subsystem, host, .. } = self;
        match self.field {
            Some(ConnectField::SubsystemNqn) if self.status.do_not_retry() => {
                write!(f, "{subsystem} was deleted: it will not be served again unless it is restored")
            }
            Some(ConnectField::SubsystemNqn) => write!(
                f,
                "there is no subsystem {subsystem} here: check the name and the address; if it is about to be served here, \
                 try again"
            ),
            Some(ConnectField::HostNqn) => {
                write!(f, "the controller does not accept the host name {host}: check the host NQN")
            }
            Some(ConnectField::HostId) if queue.is_admin() => {
                f.write_str("the controller does not accept this host identifier: use a UUID that is unique to this host")
            }
            Some(ConnectField::HostId) => {
                f.write_str("the host name or identifier differs from that of the controller's admin queue: use the same for all queues")
            }
            Some(ConnectField::ControllerId) if queue.is_admin() => {
                f.write_str("a specific controller identifier cannot be requested: ask for any (FFFFh)")
            }
            Some(ConnectField::ControllerId) => {
                f.write_str("the controller is gone: connect its admin queue again")
            }
            Some(ConnectField::QueueId) => {
                write!(f, "queue {} is beyond those that the controller granted: ask for fewer queues", queue.0)
            }
            Some(ConnectField::QueueSize) => {
                f.write_str("the controller does not support queues of this size: ask for a lower queue depth")
            }
            Some(ConnectField::Epoch) if self.status.do_not_retry() => {
                f.write_str("the volume has seen a higher epoch: another node is its target")
            }
            Some(ConnectField::Epoch) => {
                f.write_str("the volume was not raised to this epoch: raise it there before connecting")
            }
            None => f.write_str(
                "a parameter is invalid, and the controller does not say which: it may not be ready, or not serve this subsystem yet",
            ),
        }
    }
}

impl fmt::Display for ConnectRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { status, queue, subsystem, host, .. } = self;
        match status.bare() {
            Status::CONNECT_INVALID_PARAMETERS => self.write_invalid(f),
            Status::CONNECT_INVALID_HOST => write!(
                f,
                "{subsystem} does not allow host {host}: add it to the allowed hosts (spec.hostSecrets or \
                 spec.allowedHosts of a Volume, --allow-host of basaltd serve), or connect as an allowed host"
            ),
            Status::CONNECT_CONTROLLER_BUSY => write!(
                f,
                "{subsystem} has no controller left for host {host}: end connections that are not needed, or try again later"
            ),
            Status::CONNECT_INCOMPATIBLE_FORMAT => f.write_str(
                "the controller does not know this format of Connect: it is older or newer than this host",
            ),
            Status::CONNECT_RESTART_DISCOVERY => f.write_str(
                "the subsystem has moved: read the discovery log again, and connect to the address that it lists",
            ),
            Status::AUTHENTICATION_REQUIRED => {
                write!(
                    f,
                    "{subsystem} requires authentication by TLS, or another address: a host must connect over TCP \
                     with its TLS key, and an attached node from an address in status.attachments of the Volume"
                )
            }
            Status::COMMAND_SEQUENCE_ERROR => write!(
                f,
                "queue {} of this controller is already connected, or its connection is used for another queue",
                queue.0
            ),
            _ => write!(f, "{status}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use basalt_nvmf_transport::HostId;
    use zerocopy::little_endian::U32;

    use super::*;

    fn told(status: Status, dw0: u32, queue: u16) -> String {
        let nqn = |name: &str| Nqn::new(&format!("nqn.2026-01.io.basalt:{name}")).unwrap();
        let options = HostOptions::new(nqn("volume"), nqn("host"), HostId([5; 16]));
        let mut cqe = Cqe::new(1, 0, status);
        cqe.dw0 = U32::new(dw0);
        ConnectRefusal::new(&options, QueueId(queue), &cqe).to_string()
    }

    #[test]
    fn users_read_which_field_is_wrong_and_what_to_do() {
        let host = told(Status::CONNECT_INVALID_HOST, 0, 0);
        assert!(host.contains("nqn.2026-01.io.basalt:host") && host.contains("allowedHosts"), "{host}");
        let invalid = Status::CONNECT_INVALID_PARAMETERS;
        let unknown = told(invalid, ConnectField::SubsystemNqn.code(), 0);
        assert!(unknown.contains("no subsystem nqn.2026-01.io.basalt:volume"), "{unknown}");
        let deleted = told(invalid.dnr(), ConnectField::SubsystemNqn.code(), 0);
        assert!(deleted.starts_with("nqn.2026-01.io.basalt:volume was deleted"), "{deleted}");
        let queue = told(invalid, ConnectField::QueueId.code(), 7);
        assert!(queue.starts_with("queue 7 is beyond"), "{queue}");
        let mut all: Vec<String> =
            ConnectField::ALL.iter().map(|field| told(invalid, field.code(), 0)).collect();
        all.extend(
            [ConnectField::HostId, ConnectField::ControllerId].map(|field| told(invalid, field.code(), 1)),
        );
        all.extend([told(invalid, 0, 0), told(Status::CONNECT_CONTROLLER_BUSY, 0, 0)]);
        for text in &all {
            assert!(text.len() > 40 && !text.contains("CONNECT") && !text.contains('_'), "{text}");
        }
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 11, "each says something else");
        assert_eq!(told(Status::INTERNAL_ERROR, 0, 0), "Internal Error");
    }
}
