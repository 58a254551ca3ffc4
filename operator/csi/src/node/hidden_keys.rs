//! The choice of an attach method on a node whose pods may get around the firewall.
//!
//! Such a pod has its node's address, so only a key that it cannot read keeps it from a volume. Sysfs shows
//! the secrets of the kernel's NVMe host to everybody (`dhchap_secret` in `drivers/nvme/host/sysfs.c`), and
//! the kernel's keyrings have no namespaces. The initiator's keys are in its memory and its state folder. An
//! iSCSI password needs `CAP_SYS_ADMIN` (`iscsi_session_attr` in `drivers/scsi/scsi_transport_iscsi.c`).

use std::time::Duration;

use basalt_crds::Volume;
use basalt_crds::firewall::{EXPOSE_ANNOTATION, Test};
use basalt_model::Proof;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::methods::{self, Method};
use super::stage::Staging;
use super::{Node, Result};
use crate::context::Attach;
use crate::exposure;

/// Longest wait for the first test of a new node's firewall. Then it counts as failed.
const TEST_TIME_MAX: Duration = Duration::from_secs(30);
const TEST_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the method of the class, or one with a hidden key if the node needs that.
pub(super) async fn choose(node: &Node, staging: &Staging, volume: &Volume) -> Result<(Method, Proof)> {
    let by = async |attach| methods::choose(node, attach, staging.required, volume).await;
    let candidates: &[Attach] = match staging.attach {
        Attach::Ublk | Attach::Fuse => return by(staging.attach).await,
        Attach::Auto | Attach::NvmeTcp => &[Attach::Ublk, Attach::Fuse],
        Attach::Iscsi => &[Attach::Iscsi, Attach::Ublk, Attach::Fuse],
    };
    if exposure::is_accepted(volume) || is_isolated(node).await? {
        return by(staging.attach).await;
    }
    let mut refusal = Status::failed_precondition("basalt-initiator cannot authenticate");
    for attach in candidates {
        match by(*attach).await {
            Ok((_, Proof::None)) => (),
            Ok(chosen) => return Ok(chosen),
            Err(error) => refusal = error,
        }
    }
    let message = format!(
        "the firewall has not kept a test pod out, so the key of Volume {} must be hidden, unless it has the \
         annotation {EXPOSE_ANNOTATION}=true: {}",
        staging.volume,
        refusal.message()
    );
    Err(Status::new(refusal.code(), message))
}

/// Returns true unless pods may get around the firewall. A driver outside of a pod keeps none.
async fn is_isolated(node: &Node) -> Result<bool> {
    let deadline = Instant::now() + TEST_TIME_MAX;
    while node.pod.is_some() {
        match Test::of(&node.apiserver.node().await?) {
            Some(test) => return Ok(test.outcome.failure().is_none()),
            None if Instant::now() >= deadline => return Ok(false),
            None => sleep(TEST_POLL_INTERVAL).await,
        }
    }
    Ok(true)
}
