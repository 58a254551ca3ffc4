//! Ownership: which data in the control plane belongs to an object. The same for volumes and snapshots.

use basalt_model::{
    ClusterId, Lifecycle, Mutation, ObjectUid, Placement, Revision, Snapshot, TrashItem, Volume, VolumeId,
};

use crate::definition::{Cause, Definition};
use crate::intent::Intent;
use crate::kind::Next;
use crate::object::{Facts, Recorded};
use crate::{ObservedData, Seen};

/// Data in the control plane that an object owns.
pub(crate) trait Owned {
    /// The kind of the object.
    const KIND: &'static str;
    /// Noun for the data in a sentence.
    const NOUN: &'static str;
    /// The field with which an object names data that exists.
    const FIELD: &'static str;

    fn id(&self) -> VolumeId;
    fn name(&self) -> &str;
    fn uid(&self) -> Option<&ObjectUid>;
    fn lifecycle(&self) -> &Lifecycle;
    fn placement(&self) -> &Placement;
    fn created(&self) -> Revision;
    fn modified(&self) -> Revision;

    /// Returns true for the id of the data, or one that it had before a revert.
    fn has_had(&self, id: &str) -> bool {
        id == self.id().to_string()
    }

    /// Number of its last revert, or 0.
    fn last_revert(&self) -> u32 {
        0
    }
}

impl Owned for Volume {
    const KIND: &'static str = "Volume";
    const NOUN: &'static str = "volume";
    const FIELD: &'static str = "spec.volumeId";

    fn has_had(&self, id: &str) -> bool {
        id.parse().is_ok_and(|id| self.is_or_was(id))
    }

    fn last_revert(&self) -> u32 {
        Self::last_revert(self)
    }

    fn id(&self) -> VolumeId {
        self.id
    }

    fn name(&self) -> &str {
        self.name.as_str()
    }

    fn uid(&self) -> Option<&ObjectUid> {
        self.uid.as_ref()
    }

    fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    fn placement(&self) -> &Placement {
        &self.placement
    }

    fn created(&self) -> Revision {
        self.created
    }

    fn modified(&self) -> Revision {
        self.modified
    }
}

impl Owned for Snapshot {
    const KIND: &'static str = "Snapshot";
    const NOUN: &'static str = "snapshot";
    const FIELD: &'static str = "spec.snapshotId";

    fn id(&self) -> VolumeId {
        self.id
    }

    fn name(&self) -> &str {
        self.name.as_str()
    }

    fn uid(&self) -> Option<&ObjectUid> {
        self.uid.as_ref()
    }

    fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    fn placement(&self) -> &Placement {
        &self.placement
    }

    fn created(&self) -> Revision {
        self.created
    }

    fn modified(&self) -> Revision {
        self.modified
    }
}

/// Reason why an object cannot be matched with its data.
#[derive(Debug)]
pub(crate) enum OwnershipError<'a, T> {
    /// The data belongs to another cluster than the one that answers.
    OtherCluster { recorded: &'a str, answering: ClusterId },
    /// The status says that the data existed, and the control plane has no record of it.
    NoRecord { id: &'a str },
    /// The data was released by somebody else.
    Released(&'a T),
    /// The data was deleted by somebody else, and can be brought back.
    InTrash(&'a TrashItem),
    /// Another object, or none, owns what has this name.
    NameTaken(&'a T),
    /// The object owns the data of its name, but its status recorded other data.
    Replaced { recorded: &'a str, present: &'a T },
    /// The status recorded other data, by a revert that a restored control plane does not know.
    RevertUnknown { recorded: &'a str, present: &'a T },
}

/// Progress of the deletion of an object and of its data.
#[derive(Debug)]
pub(crate) enum Deletion<'a, T> {
    /// The control plane cannot be asked.
    Unreachable(&'a str),
    /// The data is in another cluster: removing the finalizer would lose the only handle on it.
    OtherCluster { recorded: &'a str, answering: ClusterId },
    /// The data is there and has to be deleted or released.
    Requested { present: &'a T, intent: Box<Intent> },
    /// The data is being deleted.
    InProgress(&'a T),
    /// The data is released, and the object can go.
    Released(&'a T),
    /// The data can still be brought back, and the object can go.
    InTrash(&'a TrashItem),
    /// The control plane has nothing of this object, or nothing any more.
    Done,
    /// The object goes with its definition. The data stays as it is; `None` when it cannot be looked at.
    DefinitionRemoved(Option<&'a T>),
    /// The apiserver does not say whether the object was deleted, or its definition.
    DefinitionUnknown(&'a str),
}

/// The data of the object's name, if it is this object's; `None` where there is nothing of that name and
/// there never was.
pub(crate) fn find<'a, T: Owned>(
    facts: &Facts<'_>,
    recorded: &Recorded<'a>,
    cluster: ClusterId,
    found: &'a ObservedData<T>,
) -> Result<Option<&'a T>, OwnershipError<'a, T>> {
    if let Some(other) = recorded.other_cluster(cluster) {
        return Err(OwnershipError::OtherCluster { recorded: other, answering: cluster });
    }
    let Some(present) = &found.by_name else {
        return match (recorded.id, &found.by_id) {
            (None, _) => Ok(None),
            (Some(_), Some(released)) if *released.lifecycle() == Lifecycle::Released => {
                Err(OwnershipError::Released(released))
            }
            (Some(id), _) => {
                Err(found.trashed.as_ref().map_or(OwnershipError::NoRecord { id }, OwnershipError::InTrash))
            }
        };
    };
    if present.uid() != Some(&facts.owner) {
        return Err(OwnershipError::NameTaken(present));
    }
    let is_ahead = recorded.last_revert > present.last_revert().into();
    if let Some(recorded) = recorded.id.filter(|id| is_ahead && *id != present.id().to_string()) {
        return Err(OwnershipError::RevertUnknown { recorded, present });
    }
    match recorded.id.filter(|id| !present.has_had(id)) {
        Some(recorded) => Err(OwnershipError::Replaced { recorded, present }),
        None => Ok(Some(present)),
    }
}

/// Makes an object the owner of the data that has its name, although another UID owns that, if somebody has
/// said so:
///
/// * its specification names the id of the data (`named`). That does not count for an object that is being
///   deleted: nobody has seen yet what it would do;
/// * its status says that it took the data over from this owner. Another owner means that somebody else took
///   the data over since then, such as the user of an apiserver that was later restored from a backup.
pub(crate) fn take_over<T: Owned>(
    facts: &mut Facts<'_>,
    named: Option<&str>,
    recorded: &Recorded<'_>,
    seen: &Seen<ObservedData<T>>,
) {
    let Seen::Answered { found: ObservedData { by_name: Some(present), .. }, .. } = seen else { return };
    let Some(owner) = present.uid() else { return };
    let is_its = |id: Option<&str>| id.is_some_and(|id| present.has_had(id));
    let is_named = facts.deleted.is_none() && is_its(named);
    if is_named || (is_its(recorded.id) && recorded.owner == Some(owner.as_str())) {
        facts.owner = owner.clone();
    }
}

/// Next step in the deletion of an object. `deletion_request` is asked of the control plane for data that is
/// there.
pub(crate) fn deletion<'a, T: Owned>(
    facts: &Facts<'_>,
    recorded: &Recorded<'a>,
    definition: &'a Definition,
    seen: &'a Seen<ObservedData<T>>,
    deletion_request: impl FnOnce(&T) -> Mutation,
) -> Deletion<'a, T> {
    match definition.cause(facts) {
        Cause::Deleted => {}
        Cause::DefinitionUnknown(message) => return Deletion::DefinitionUnknown(message),
        Cause::DefinitionRemoved => {
            let present = match seen {
                Seen::Unreachable { .. } => None,
                Seen::Answered { cluster, found } => find(facts, recorded, *cluster, found).ok().flatten(),
            };
            return Deletion::DefinitionRemoved(present);
        }
    }
    let (cluster, found) = match seen {
        Seen::Unreachable { message } => return Deletion::Unreachable(message),
        Seen::Answered { cluster, found } => (*cluster, found),
    };
    let present = match find(facts, recorded, cluster, found) {
        Ok(Some(present)) => present,
        Err(OwnershipError::OtherCluster { recorded, answering }) => {
            return Deletion::OtherCluster { recorded, answering };
        }
        Err(OwnershipError::Released(present)) => return Deletion::Released(present),
        Err(OwnershipError::InTrash(item)) => return Deletion::InTrash(item),
        Err(OwnershipError::RevertUnknown { .. }) => {
            return Deletion::Unreachable(
                "it has yet to learn a revert from the disks (docs/operate/control-plane.md)",
            );
        }
        // Nothing of ours.
        Ok(None) | Err(_) => return Deletion::Done,
    };
    match present.lifecycle() {
        Lifecycle::Released => Deletion::Released(present),
        Lifecycle::Deleting(_) => Deletion::InProgress(present),
        Lifecycle::Active => {
            let intent = Intent::new(facts, present.created().0, deletion_request(present));
            Deletion::Requested { present, intent: Box::new(intent) }
        }
    }
}

impl<T> Deletion<'_, T> {
    /// Returns the work that is left.
    pub(crate) fn next(&self) -> Next {
        match self {
            Self::Requested { intent, .. } => Next::request(intent),
            Self::InProgress(_) => Next::Settled,
            Self::Released(_) | Self::InTrash(_) | Self::Done | Self::DefinitionRemoved(_) => {
                Next::RemoveFinalizer
            }
            Self::Unreachable(_) | Self::OtherCluster { .. } | Self::DefinitionUnknown(_) => Next::Retry,
        }
    }
}
