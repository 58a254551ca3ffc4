//! The ways to attach a volume, and the probe for them.

use std::time::Duration;

use basalt_crds::Volume;
use basalt_initiator::protocol::VERSION_WITH_KEYS;
use basalt_model::{FeatureLevel, Proof};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{Node, Result, fabrics, iscsi, kernel_tls, system};
use crate::context::Attach;

/// Longest wait for the initiator's start. Then the node counts as one without an initiator.
const INITIATOR_START_TIME_MAX: Duration = Duration::from_secs(30);
const INITIATOR_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Kernel interface behind a volume's device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Method {
    NvmeTcp,
    Ublk,
    Fuse,
    Iscsi,
}

impl Method {
    pub(super) const ALL: [Self; 4] = [Self::NvmeTcp, Self::Ublk, Self::Fuse, Self::Iscsi];

    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::NvmeTcp => Attach::NvmeTcp.as_str(),
            Self::Ublk => Attach::Ublk.as_str(),
            Self::Fuse => Attach::Fuse.as_str(),
            Self::Iscsi => Attach::Iscsi.as_str(),
        }
    }

    /// Returns the initiator's name of the method, or `None` if the kernel connects by itself.
    pub(super) const fn of_initiator(self) -> Option<basalt_initiator::Method> {
        match self {
            Self::NvmeTcp | Self::Iscsi => None,
            Self::Ublk => Some(basalt_initiator::Method::Ublk),
            Self::Fuse => Some(basalt_initiator::Method::Fuse),
        }
    }

    /// Returns the strongest proof that the method can give on this node, and the remedy if that is too weak.
    async fn strongest_proof(self, node: &Node, volume: &Volume) -> (Proof, &'static str) {
        // After a rollback, release 0.3.0 would know neither CHAP nor the kernel's TLS.
        let level = volume.status.as_ref().and_then(|status| status.feature_level);
        let has_level = level >= Some(FeatureLevel::PROTECTED_PODS.0.into());
        match self {
            Self::Iscsi if has_level => (Proof::Chap, "it has no TLS"),
            Self::Iscsi => (Proof::None, "CHAP needs feature level 21: see `kubectl get bsc`"),
            Self::NvmeTcp if has_level && kernel_tls::is_usable() => (Proof::Tls, ""),
            Self::NvmeTcp if fabrics::can_authenticate() => (
                Proof::DhChap,
                "TLS needs feature level 21, Linux 6.12 with CONFIG_NVME_TCP_TLS, and tlshd on the node",
            ),
            Self::NvmeTcp => (Proof::None, "the kernel cannot authenticate: it needs CONFIG_NVME_HOST_AUTH"),
            // An initiator that does not answer fails the attachment, which must not go on without a key.
            Self::Ublk | Self::Fuse => match node.initiator.offer().await {
                Ok(offer) if offer.version < VERSION_WITH_KEYS => (
                    Proof::None,
                    "basalt-initiator is too old to authenticate: drain the node, then delete its pod",
                ),
                _ => (Proof::Tls, ""),
            },
        }
    }

    /// Returns true if the method would use an RDMA device, and could prove a key there.
    fn authenticates_by_rdma(self) -> bool {
        match self {
            Self::NvmeTcp => fabrics::tries_rdma() && fabrics::can_authenticate(),
            Self::Ublk | Self::Fuse => true,
            Self::Iscsi => false,
        }
    }

    /// Returns the reason why the method does not work on this node now, if there is one.
    pub(super) async fn why_unusable(self, node: &Node) -> Option<String> {
        let Some(method) = self.of_initiator() else {
            return if self == Self::Iscsi { iscsi::why_unusable() } else { fabrics::why_unusable() }
                .map(str::to_owned);
        };
        match node.initiator.offer().await {
            Ok(offer) if offer.methods.contains(&method) => None,
            Ok(mut offer) => {
                Some(offer.missing.remove(&method).unwrap_or_else(|| "basalt-initiator lacks it".to_owned()))
            }
            Err(error) => Some(error.to_string()),
        }
    }
}

/// Loads the kernel modules of all methods. Failures are only logged, since each method is probed later.
pub(super) fn load_modules() {
    if let Err(error) =
        system::run("modprobe", &["--all", "nvme-tcp", "nvme-rdma", "ublk_drv", "fuse"], "loop", &[])
    {
        tracing::debug!(reason = error.message(), "not all modules are loaded");
    }
}

/// Returns the best method that the class allows and the node has, and the proof that it is to give.
///
/// A method gives its strongest proof, except that RDMA, which has no TLS, is not given up for it. For an
/// encrypted volume, TLS outranks both RDMA and the order of the methods, and FUSE is its last resort.
pub(super) async fn choose(
    node: &Node,
    choice: Attach,
    required: Proof,
    volume: &Volume,
) -> Result<(Method, Proof)> {
    let is_single_path = fabrics::is_single_path();
    let spec = &volume.spec;
    let allowed: &[Method] = match choice {
        // A ublk device follows a target that moves.
        Attach::Auto if is_single_path => &[Method::Ublk, Method::NvmeTcp],
        Attach::Auto => &[Method::NvmeTcp, Method::Ublk],
        Attach::NvmeTcp => &[Method::NvmeTcp],
        Attach::Ublk => &[Method::Ublk],
        Attach::Fuse => &[Method::Fuse],
        Attach::Iscsi => &[Method::Iscsi],
    };
    let for_tls = (choice == Attach::Auto && spec.encrypted).then_some(&Method::Fuse);
    let has_rdma = volume.status.iter().any(|status| !status.rdma_paths.is_empty()) && fabrics::has_rdma()?;
    let keeps_rdma = has_rdma && !spec.encrypted && required < Proof::Tls;
    let (mut reasons, mut without_tls) = (Vec::new(), None);
    for method in allowed.iter().chain(for_tls) {
        if spec.encrypted && choice == Attach::Auto && *method == Method::Ublk {
            await_initiator(node).await;
        }
        let cannot_fail_over = (*method == Method::NvmeTcp
            && is_single_path
            && volume.desired_replicas() > Some(1))
        .then(|| {
            "replicas need native NVMe multipath: boot with nvme_core.multipath=Y, or use one replica"
                .to_owned()
        });
        let reason = match method.why_unusable(node).await.or(cannot_fail_over) {
            Some(reason) => reason,
            None => match method.strongest_proof(node, volume).await {
                (strongest, remedy) if strongest < required => remedy.to_owned(),
                (Proof::Tls, _) if keeps_rdma && method.authenticates_by_rdma() => {
                    return Ok((*method, Proof::DhChap));
                }
                (strongest, _) if strongest < Proof::Tls && spec.encrypted => {
                    without_tls.get_or_insert((*method, strongest));
                    continue;
                }
                (strongest, _) => return Ok((*method, strongest)),
            },
        };
        reasons.push(format!("{}: {reason}", method.as_str()));
    }
    if let Some(chosen) = without_tls {
        return Ok(chosen);
    }
    if choice != Attach::Fuse {
        reasons.push("a StorageClass with the parameter `attach: fuse` works on every kernel".to_owned());
    }
    let message = format!("node {} cannot attach the volume; {}", node.name, reasons.join("; "));
    // The initiator may still be starting, as after a reboot.
    let may_pass =
        allowed.iter().any(|it| it.of_initiator().is_some()) && node.initiator.offer().await.is_err();
    Err(if may_pass { Status::unavailable(message) } else { Status::failed_precondition(message) })
}

/// Waits for an initiator that is still starting, as after a reboot. An encrypted volume would otherwise get
/// the kernel's host, and send clear text until it is unstaged.
async fn await_initiator(node: &Node) {
    let deadline = Instant::now() + INITIATOR_START_TIME_MAX;
    while node.initiator.offer().await.is_err() && Instant::now() < deadline {
        sleep(INITIATOR_POLL_INTERVAL).await;
    }
}
