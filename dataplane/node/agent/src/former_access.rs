//! Reservations and attachments that a recovered control plane has forgotten. Its older ones would let a
//! preempted or detached host write again.

use basalt_clock::planted;
use basalt_desired::{DesiredNode, DesiredVolume, EntryChange, HostAccess};
use basalt_ids::VolumeId;

/// Carries the reservations and attachments of `current` into the next desired state, until the control plane
/// has them too. `changes` are those of its entries.
pub(crate) fn carry(
    current: &DesiredNode,
    desired: &mut DesiredNode,
    changes: &[EntryChange],
    is_deleted: impl Fn(VolumeId) -> bool,
) {
    let mut notes = current.former_access.clone();
    if desired.revision.incarnation > current.revision.incarnation && !planted!("failover-access-rolled-back")
    {
        for volume in &current.volumes {
            notes.entry(volume.id).or_default().merge(&access_in(current, volume));
        }
    }
    notes.retain(|id, note| *note != HostAccess::default() && !is_deleted(*id));
    for volume in &desired.volumes {
        if notes.is_empty() {
            break;
        }
        let Some(note) = notes.get(&volume.id) else { continue };
        let is_known = match &volume.replication {
            // A target is named only after all replicas have reported their notes.
            Some(replication) => replication.target.is_some(),
            None => !note.reservation.is_newer_than(&access_in(desired, volume).reservation),
        };
        if is_known {
            notes.remove(&volume.id);
        }
    }
    desired.former_access = notes;
    let was_recovered = desired.revision.incarnation > 1;
    for (before, after) in changes.iter().filter_map(|it| it.before.as_ref().zip(it.after.as_ref())) {
        let mut attached = after.attached.clone();
        if before.attached.revision > attached.revision {
            attached.take_newer(&before.attached);
        } else if was_recovered {
            // The operator may send the list again before a node has announced its login again.
            attached.keep_newer_logins(&before.attached);
        }
        if attached != after.attached
            && let Some(at) = desired.volumes.iter().position(|volume| volume.id == after.id)
        {
            desired.volumes[at].attached = attached;
        }
    }
}

fn access_in(desired: &DesiredNode, volume: &DesiredVolume) -> HostAccess {
    let reservation = desired.reservations.as_ref().and_then(|all| all.get(&volume.id));
    HostAccess { reservation: reservation.cloned().unwrap_or_default(), attached: volume.attached.clone() }
}
