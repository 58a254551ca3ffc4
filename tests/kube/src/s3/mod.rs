//! A real S3 server for tests: SeaweedFS on loopback, behind a proxy that injects faults.

#[cfg(feature = "s3-server")]
mod proxy;
#[cfg(feature = "s3-server")]
mod server;

#[cfg(feature = "s3-server")]
pub use proxy::{Fault, Proxy};
#[cfg(feature = "s3-server")]
pub use server::S3Server;

use crate::CondaEnvironment;

/// The server's package.
pub const SEAWEEDFS: CondaEnvironment = CondaEnvironment(&["seaweedfs=4.18"]);
/// The bucket, which is empty at the start.
pub const BUCKET: &str = "backups";
/// The only access key.
pub const ACCESS_KEY_ID: &str = "basalt-test";
