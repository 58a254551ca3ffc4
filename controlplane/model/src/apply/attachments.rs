//! Commands about attachments.

use super::Applier;
use crate::command::Receipt;
use crate::data::{AllowedHosts, Attachment, AttachmentChange, AttachmentRefusal, Attachments, Volume};
use crate::ids::{NodeName, ObjectUid, VolumeName};
use crate::refusal::Refusal;
use basalt_desired::{HostSecret, Login};
use std::collections::BTreeSet;

impl Applier<'_> {
    pub(super) fn set_attachments(
        &mut self,
        name: &VolumeName,
        uid: Option<&ObjectUid>,
        change: &AttachmentChange,
    ) -> Result<Receipt, Refusal> {
        let volume = self.state.active(name, uid)?;
        if volume.attachments.version != change.replaces {
            return Err(AttachmentRefusal::Overtaken.into());
        }
        check_distinct(&change.attachments)?;
        let attachments = volume.attachments.after(change, self.revision);
        if attachments.all().count() > Attachments::MAX {
            return Err(AttachmentRefusal::TooMany.into());
        }
        check_not_allowed(&attachments, &volume.spec.allowed_hosts)?;
        check_proofs(&attachments)?;
        let (id, node) = (volume.id, volume.placement.node.clone());
        // The generation is not raised: a node refuses a lower one, so a recovery from a backup would stop
        // every volume whose pod has moved since.
        self.touch_volume(id, |volume| {
            volume.attachments = attachments;
            // Virtual machines and the hosts of Secrets write without marking the volume as initialized.
            volume.blank &= !change.initialized && !change.has_sockets() && change.secrets.is_empty();
        });
        self.mark_desired_changed(id);
        self.detach_from_lost(&node);
        Ok(Receipt::Volume { id })
    }

    /// Completes the detaches that wait for disks which were declared lost: no data is left to protect.
    pub(super) fn detach_from_lost(&mut self, name: &NodeName) {
        let Some(node) = self.state.nodes.get(name) else { return };
        let waits = |volume: &&Volume| {
            volume.replicas().is_abandoned(node) && !volume.attachments.detaching.is_empty()
        };
        let ids: Vec<_> = self.state.volumes_on(name).filter(waits).map(|volume| volume.id).collect();
        for id in ids {
            self.touch_volume(id, |volume| volume.attachments.detaching.clear());
        }
    }
}

/// Refuses attachments whose hosts are also allowed hosts, because a detach could not cut them off.
pub(super) fn check_not_allowed(
    attachments: &Attachments,
    allowed: &AllowedHosts,
) -> Result<(), AttachmentRefusal> {
    match attachments.all().find(|attachment| allowed.allows(&attachment.host_nqn)).cloned() {
        Some(Attachment { node, host_nqn: host, .. }) => Err(AttachmentRefusal::AllowedAnyway { node, host }),
        None => Ok(()),
    }
}

/// Refuses to delete or release a volume that a node may still use.
pub(super) fn check_detached(volume: &Volume) -> Result<(), AttachmentRefusal> {
    let nodes: Vec<_> = volume.attachments.all().map(|attachment| attachment.node.to_string()).collect();
    if nodes.is_empty() {
        Ok(())
    } else {
        Err(AttachmentRefusal::Attached { volume: volume.name.clone(), nodes })
    }
}

/// Refuses nodes that the target could not tell apart.
fn check_distinct(attachments: &BTreeSet<Attachment>) -> Result<(), AttachmentRefusal> {
    let (mut nodes, mut nqns, mut ids) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for Attachment { node, host_nqn, host_id, .. } in attachments {
        let distinct = nodes.insert(node) && nqns.insert(host_nqn) && ids.insert(host_id);
        if !distinct || !host_nqn.as_str().starts_with("nqn.") {
            return Err(AttachmentRefusal::Ambiguous { node: node.clone() });
        }
    }
    Ok(())
}

/// Refuses Secrets and logins beyond their limits, and two Secrets of one host.
fn check_proofs(Attachments { secrets, logins, .. }: &Attachments) -> Result<(), AttachmentRefusal> {
    let mut hosts = BTreeSet::new();
    let is_valid = |(name, secret): (&String, &HostSecret)| {
        name.len() <= HostSecret::NAME_BYTES_MAX && secret.is_valid()
    };
    let fits = secrets.len() <= HostSecret::PER_VOLUME_MAX
        && secrets.iter().all(is_valid)
        && secrets.values().all(|secret| hosts.insert(&secret.host))
        && logins.values().all(Login::is_valid);
    if fits { Ok(()) } else { Err(AttachmentRefusal::InvalidProofs) }
}
