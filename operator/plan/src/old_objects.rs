//! Stored objects that release 0.1.0 has left behind.
//!
//! Its operator ignored `spec.restore`, and created such a Volume empty. The volume outlasts every upgrade,
//! and must never pass for its backup.

use basalt_crds as crds;
use basalt_crds::restore::NOT_RESTORED;
use basalt_model::Volume;

use crate::backup::wait_reason;
use crate::condition_reason::ConditionReason;

/// Returns the reason for a volume that was created without its backup. A recovered control plane may have
/// forgotten a volume's origin, so the object's own status must lack the restore too.
pub(crate) fn missed_restore(object: &crds::Volume, present: &Volume) -> Option<ConditionReason> {
    let began_empty = present.spec.source.is_none() && present.restored_from.is_none();
    let uid = object.metadata.uid.as_deref();
    let is_own = present.uid.as_ref().is_some_and(|owner| Some(owner.as_str()) == uid);
    let message = "an older operator has created this volume EMPTY, without the backup's data: restore into \
        another Volume, or remove spec.restore to keep this one";
    (began_empty && is_own && wait_reason(object).is_some())
        .then(|| ConditionReason::new(NOT_RESTORED, message))
}
