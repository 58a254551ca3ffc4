//! Identities of a cluster's processes: roles, certificates, and the table of which role may call which
//! method.
//!
//! The crate owns the form of an identity (a URI in the certificate's subject alternative names), the
//! certificate authority, TLS configurations that follow their files without a restart, and the access table,
//! which denies every method that it does not list. The crate holds no sockets of a service and depends on no
//! other crate of ours.
//!
//! Begin with [`Identity`], then [`access`].

pub mod access;
mod authority;
mod connect;
mod credentials;
mod error;
mod role;
pub mod sealing;
mod signer;
mod tunnel;

pub use authority::{CertificateAuthority, CertificateFiles};
pub use connect::{Connector, MaybeTls, Security};
pub use credentials::{Credentials, install_provider};
pub use error::IdentityError;
pub use role::{Identity, Role};
pub use signer::{PemPair, Signer, SubjectName};
pub use tunnel::{Tunnel, TunnelStream};

/// Metadata key by which a plaintext caller on loopback states its identity. Ignored under TLS.
pub const ASSERTED_IDENTITY_HEADER: &str = "basalt-identity";
/// Metadata key by which a member that forwards a call names the original caller. Trusted only from a member.
pub const FORWARDED_IDENTITY_HEADER: &str = "basalt-forwarded-identity";
