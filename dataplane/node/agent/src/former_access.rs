//! Reservations and attachments that a recovered control plane has forgotten. Its older ones would let a
//! preempted or detached host write again.

use basalt_clock::planted;
use basalt_desired::{DesiredNode, DesiredVolume, HostAccess, former_indexes};
use basalt_ids::VolumeId;

/// Carries the reservations and attachments of `current` into the next desired state, until the control plane
/// has them too.
pub(crate) fn carry(current: &DesiredNode, desired: &mut DesiredNode, is_deleted: impl Fn(VolumeId) -> bool) {
    let mut notes = current.former_access.clone();
    if desired.revision.incarnation > current.revision.incarnation && !planted!("failover-access-rolled-back")
    {
        for volume in &current.volumes {
            notes.entry(volume.id).or_default().merge(&access_in(current, volume));
        }
    }
    notes.retain(|id, note| *note != HostAccess::default() && !is_deleted(*id));
    for volume in &desired.volumes {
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
    let former =
        former_indexes(current.volumes.iter().map(|it| it.id), desired.volumes.iter().map(|it| it.id));
    let was_recovered = desired.revision.incarnation > 1;
    for (volume, at) in desired.volumes.iter_mut().zip(former) {
        match at.map(|at| &current.volumes[at].attached) {
            Some(newer) if newer.revision > volume.attached.revision => volume.attached.take_newer(newer),
            // The operator may send the list again before a node has announced its login again.
            Some(before) if was_recovered => volume.attached.keep_newer_logins(before),
            _ => (),
        }
    }
}

fn access_in(desired: &DesiredNode, volume: &DesiredVolume) -> HostAccess {
    let reservation = desired.reservations.as_ref().and_then(|all| all.get(&volume.id));
    HostAccess { reservation: reservation.cloned().unwrap_or_default(), attached: volume.attached.clone() }
}
