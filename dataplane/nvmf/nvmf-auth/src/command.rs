//! Authentication Send and Authentication Receive, the fabrics commands that carry messages.

use basalt_nvme_wire::opcode::{Admin, Fabrics};
use basalt_nvme_wire::{Sqe, fabrics};

/// Bit ATR in dword 0 of a Connect's completion: the host must authenticate (include/linux/nvme.h,
/// `NVME_CONNECT_AUTHREQ_ATR`).
pub const AUTHENTICATION_REQUESTED: u32 = 1 << 17;

/// Room for any message, and the allocation length that Linux and SPDK give.
pub const MESSAGE_BYTES_MAX: u32 = 4096;

/// Upper three bytes of dword 10: SPSP0 and SPSP1 are 1, and SECP is E9h for NVMe.
const PROTOCOL: u32 = 0xe901_0100;

/// Command of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthCommand {
    /// Message to the controller.
    Send {
        /// Transfer length in bytes.
        length: u32,
    },
    /// Request for the controller's message.
    Receive {
        /// Allocation length in bytes.
        length: u32,
    },
}

impl AuthCommand {
    /// True for an Authentication Send or Receive of any security protocol.
    pub fn matches(sqe: &Sqe) -> bool {
        sqe.opcode == Admin::Fabrics.code()
            && matches!(
                Fabrics::from_code(fabrics::command_type(sqe)),
                Some(Fabrics::AuthenticationSend | Fabrics::AuthenticationReceive)
            )
    }

    /// Reads a command; `None` if it is another one, or of another security protocol.
    pub fn parse(sqe: &Sqe) -> Option<Self> {
        if !Self::matches(sqe) || sqe.cdw10.get() & !0xff != PROTOCOL {
            return None;
        }
        let (is_send, length) =
            (fabrics::command_type(sqe) == Fabrics::AuthenticationSend.code(), sqe.cdw11.get());
        Some(if is_send { Self::Send { length } } else { Self::Receive { length } })
    }

    /// Returns the submission entry, without command identifier and data pointer.
    pub fn emit(self) -> Sqe {
        let (kind, length) = match self {
            Self::Send { length } => (Fabrics::AuthenticationSend, length),
            Self::Receive { length } => (Fabrics::AuthenticationReceive, length),
        };
        let mut sqe = Sqe::new(Admin::Fabrics.code(), 0);
        sqe.nsid.set(u32::from(kind.code()));
        sqe.cdw10.set(PROTOCOL);
        sqe.cdw11.set(length);
        sqe
    }
}
