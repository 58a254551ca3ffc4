//! State machine of a move: a pure function from the record and the observed objects to the next step.
//!
//! Each phase is a list of conditions. The first that does not hold yields the step that makes it true, so a
//! run may end anywhere. docs/internals/moving.md says why the order is safe.

use std::ops::ControlFlow::{self, Break, Continue};

use basalt_crds::GROUP;
use serde_json::{Value, json};

use super::record::{Goal, LABEL, Phase, Record, Source, Staged};
use crate::backup::CLAIM_ANNOTATION;
use crate::backup::objects::{is_live, is_ready, name_of, state, text};
use crate::claims::{in_use, is_share};

pub(super) const POLICY: &str = "persistentVolumeReclaimPolicy";
/// Annotation of a source's PersistentVolume, with the claim that it had.
const FORMER_CLAIM: &str = "basalt.storage/former-claim";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    ConfigMap,
    Pod,
    PersistentVolumeClaim,
    PersistentVolume,
    Volume,
    Snapshot,
}

/// Objects of a move. An absent one is null.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) worker: Value,
    /// Staging claim, with its PersistentVolume and its Volume.
    pub(super) staging: Value,
    pub(super) persistent: Value,
    pub(super) volume: Value,
    /// Snapshot of an export.
    pub(super) snapshot: Value,
    /// PersistentVolume of a migration's source, and the claim that holds it meanwhile.
    pub(super) source: Value,
    pub(super) private: Value,
    /// Claim or Volume that has the final name. It is read after both PersistentVolumes.
    pub(super) named: Value,
    /// Scheduled pods that name the migrated claim. They are read after the source.
    pub(super) users: Vec<String>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Create(Kind, Value),
    /// Merge patch, after the object as it was observed.
    Patch(Kind, Value, Value),
    Delete(Kind, Value),
    Enter(Phase),
    Wait(String),
    /// Problem that only the user can solve.
    Refuse(String),
    /// End of the phase's steps. `Copying` is then ready for the worker; any other move is complete.
    Done,
}

type Flow = ControlFlow<Step>;

pub(super) fn next(record: &Record, seen: &Observed) -> Step {
    let flow = match (&record.phase, &record.goal) {
        (Phase::Copying, _) => prepare(record, seen),
        (_, Goal::Image { .. }) => remove_clone(seen),
        (Phase::Cancelled, _) => cancel(record, seen),
        (Phase::Verified(staged), _) => commit(record, staged, seen),
        (Phase::Committed(staged), Goal::Claim { manifest, .. }) => {
            name_claim(record, manifest, staged, seen)
        }
        (Phase::Committed(staged), Goal::Volume { name, hosts }) => name_volume(name, hosts, staged, seen),
    };
    flow.break_value().unwrap_or(Step::Done)
}

impl Observed {
    /// Returns true if the staging claim's volume was provisioned for it, and so began as zeroes. The
    /// provisioner names a volume after the claim's UID.
    pub(super) fn is_new(&self) -> bool {
        !self.staging.is_null() && name_of(&self.persistent).ends_with(text(&self.staging["metadata"]["uid"]))
    }

    /// Describes the data of the staging claim.
    pub(super) fn staged(&self, fs_type: Option<String>) -> Staged {
        let mut adoption = self.volume["spec"].as_object().cloned().unwrap_or_default();
        adoption.retain(|field, _| !["attachments", "logins", "preferredNode"].contains(&field.as_str()));
        adoption.insert("volumeId".to_owned(), self.volume["status"]["volumeId"].clone());
        let metadata = &self.persistent["metadata"];
        let metadata = json!({"name": metadata["name"], "annotations": metadata["annotations"]});
        let persistent = json!({"metadata": metadata, "spec": self.persistent["spec"]});
        Staged { persistent, adoption: adoption.into(), fs_type }
    }
}

/// Returns the way back to a source that a finished cancellation had no claim to give back to.
pub(super) fn way_back(record: &Record, seen: &Observed) -> Option<String> {
    let (name, change) = (name_of(&seen.source), json!({"spec": {"claimRef": null}}));
    is_fenced(record, seen).then(|| {
        format!(
            "The claim was deleted meanwhile, and its data is only in PersistentVolume {name}.\n\
             Stop the workload, delete any new claim of that name, create it with `volumeName: {name}`, \
             and run:\n  kubectl patch pv {name} -p '{change}'"
        )
    })
}

fn prepare(record: &Record, seen: &Observed) -> Flow {
    remove(Kind::Pod, &seen.worker)?;
    let (mut staging, name) = (record.staging.clone(), &record.name);
    if let Goal::Image { volume, encrypted, attributes } = &record.goal {
        create(Kind::Snapshot, &seen.snapshot, record.temporary(name, &json!({"volume": volume})))?;
        ready(Kind::Snapshot, &seen.snapshot)?;
        let size = &seen.snapshot["status"]["size"];
        let clone = json!({
            "size": size, "source": {"snapshot": name}, "thin": true, "encrypted": encrypted,
            "trashRetention": 0, "transport": if attributes["attach"] == "iscsi" { "iscsi" } else { "tcp" },
        });
        create(Kind::Volume, &seen.volume, record.temporary(name, &clone))?;
        ready(Kind::Volume, &seen.volume)?;
        let persistent = json!({
            "accessModes": staging["accessModes"], "volumeMode": "Block", "capacity": {"storage": size},
            "claimRef": reference(record, name, None), POLICY: "Retain",
            "csi": {"driver": GROUP, "volumeHandle": name, "volumeAttributes": attributes},
        });
        create(Kind::PersistentVolume, &seen.persistent, record.temporary(name, &persistent))?;
        staging["volumeName"] = json!(name);
    }
    create(Kind::PersistentVolumeClaim, &seen.staging, record.temporary(name, &staging))?;
    let Some(source) = record.source() else { return Continue(()) };
    require(seen.users.is_empty(), in_use(&seen.users))?;
    let holder = &seen.source["spec"]["claimRef"];
    if holder["uid"] == source.claim_uid {
        let former = format!("{}/{}", record.namespace, text(&holder["name"]));
        let spec = json!({POLICY: "Retain", "claimRef": reference(record, &record.private_claim(), None)});
        let fence = json!({"metadata": {"annotations": {FORMER_CLAIM: former}}, "spec": spec});
        patch(Kind::PersistentVolume, &seen.source, fence)?;
    }
    fenced(record, seen)?;
    create(
        Kind::PersistentVolumeClaim,
        &seen.private,
        record.temporary(&record.private_claim(), &source.spec),
    )
}

fn commit(record: &Record, staged: &Staged, seen: &Observed) -> Flow {
    require(is_live(&seen.staging) && is_live(&seen.persistent), "the copy was deleted".to_owned())?;
    set_policy(&seen.persistent, "Retain")?;
    remove(Kind::Pod, &seen.worker)?;
    detached(&seen.volume)?;
    if record.source().is_some() {
        fenced(record, seen)?;
    }
    require(seen.named.is_null() || has_old_claim(record, seen), taken(&seen.named))?;
    Break(Step::Enter(Phase::Committed(staged.clone())))
}

fn name_claim(record: &Record, manifest: &Value, staged: &Staged, seen: &Observed) -> Flow {
    let (name, volume) = (name_of(manifest), name_of(&staged.persistent));
    remove(Kind::PersistentVolumeClaim, &seen.staging)?;
    reserve(record, manifest, staged, seen)?;
    if has_old_claim(record, seen) {
        require(seen.users.is_empty(), in_use(&seen.users))?;
        remove(Kind::PersistentVolumeClaim, &seen.named)?;
    }
    let mut claim = manifest.clone();
    claim["spec"]["volumeName"] = json!(volume);
    create(Kind::PersistentVolumeClaim, &seen.named, claim)?;
    require(["", volume].contains(&text(&seen.named["spec"]["volumeName"])), taken(&seen.named))?;
    bound(&seen.named)?;
    set_policy(&seen.persistent, text(&staged.persistent["spec"][POLICY]))?;
    let claim = format!("{}/{name}", record.namespace);
    if seen.volume["metadata"]["annotations"][CLAIM_ANNOTATION] != claim {
        patch(Kind::Volume, &seen.volume, json!({"metadata": {"annotations": {CLAIM_ANNOTATION: claim}}}))?;
    }
    release_source(record, seen)
}

/// Gives the new PersistentVolume the claim's mode, which is immutable, and reserves it for the claim's name.
fn reserve(record: &Record, manifest: &Value, staged: &Staged, seen: &Observed) -> Flow {
    let (name, mode) = (name_of(manifest), &manifest["spec"]["volumeMode"]);
    let volume = name_of(&staged.persistent);
    require(is_live(&seen.volume), format!("Volume {volume} was deleted: restore it from the trash"))?;
    if seen.persistent["spec"]["volumeMode"] != *mode || !is_live(&seen.persistent) {
        remove(Kind::PersistentVolume, &seen.persistent)?;
        let mut persistent = staged.persistent.clone();
        let spec = &mut persistent["spec"];
        (spec["volumeMode"], spec[POLICY]) = (mode.clone(), json!("Retain"));
        spec["claimRef"] = reference(record, name, None);
        if let Some(fs_type) = &staged.fs_type {
            spec["csi"]["fsType"] = json!(fs_type);
        }
        return Break(Step::Create(Kind::PersistentVolume, persistent));
    }
    let holder = &seen.persistent["spec"]["claimRef"];
    let is_ours = [name, &record.name].contains(&text(&holder["name"]));
    require(is_ours, format!("PersistentVolume {volume} was given to another claim"))?;
    if is_share(&manifest["spec"]) && !is_share(&seen.persistent["spec"]) {
        let change = json!({"spec": {"accessModes": manifest["spec"]["accessModes"]}});
        patch(Kind::PersistentVolume, &seen.persistent, change)?;
    }
    if holder["uid"].is_null() || holder["uid"] == seen.named["metadata"]["uid"] {
        return Continue(());
    }
    patch(
        Kind::PersistentVolume,
        &seen.persistent,
        json!({"spec": {"claimRef": reference(record, name, None)}}),
    )
}

fn name_volume(name: &str, hosts: &[String], staged: &Staged, seen: &Observed) -> Flow {
    remove(Kind::PersistentVolumeClaim, &seen.staging)?;
    remove(Kind::PersistentVolume, &seen.persistent)?;
    if !seen.volume.is_null() && seen.volume["spec"]["reclaimPolicy"] != "Retain" {
        patch(Kind::Volume, &seen.volume, json!({"spec": {"reclaimPolicy": "Retain"}}))?;
    }
    remove(Kind::Volume, &seen.volume)?;
    let mut spec = staged.adoption.clone();
    spec["allowedHosts"] = json!(hosts);
    create(Kind::Volume, &seen.named, json!({"metadata": {"name": name}, "spec": spec}))?;
    require(seen.named["spec"]["volumeId"] == spec["volumeId"], taken(&seen.named))?;
    ready(Kind::Volume, &seen.named)?;
    // The adoption has brought back the labels of the staging claim and of the CSI driver.
    for label in [LABEL, "velero.io/exclude-from-backup"] {
        if seen.named["metadata"]["labels"][label].is_string() {
            patch(Kind::Volume, &seen.named, json!({"metadata": {"labels": {label: null}}}))?;
        }
    }
    Continue(())
}

fn cancel(record: &Record, seen: &Observed) -> Flow {
    remove(Kind::Pod, &seen.worker)?;
    if let Some(source) = record.source().filter(|_| has_old_claim(record, seen) && is_live(&seen.named)) {
        give_back(record, source, seen)?;
    }
    release_source(record, seen)?;
    set_policy(&seen.persistent, if seen.is_new() { "Delete" } else { "Retain" })?;
    remove(Kind::PersistentVolumeClaim, &seen.staging)
}

/// Lifts the fence. A `Lost` claim is bound again once its volume names its UID (`syncBoundClaim` in
/// Kubernetes' pkg/controller/volume/persistentvolume).
fn give_back(record: &Record, source: &Source, seen: &Observed) -> Flow {
    if is_fenced(record, seen) {
        let spec = json!({"claimRef": reference(record, name_of(&seen.named), Some(&source.claim_uid))});
        let change = json!({"metadata": {"annotations": {FORMER_CLAIM: null}}, "spec": spec});
        patch(Kind::PersistentVolume, &seen.source, change)?;
    }
    if seen.source["spec"]["claimRef"]["uid"] == source.claim_uid {
        bound(&seen.named)?;
        set_policy(&seen.source, &source.reclaim_policy)?;
    }
    Continue(())
}

/// Deletes the private claim. A tool that manages the source's PersistentVolume may have reset its policy.
fn release_source(record: &Record, seen: &Observed) -> Flow {
    if is_fenced(record, seen) {
        set_policy(&seen.source, "Retain")?;
    }
    remove(Kind::PersistentVolumeClaim, &seen.private)
}

fn remove_clone(seen: &Observed) -> Flow {
    remove(Kind::Pod, &seen.worker)?;
    remove(Kind::PersistentVolumeClaim, &seen.staging)?;
    detached(&seen.volume)?;
    remove(Kind::PersistentVolume, &seen.persistent)?;
    remove(Kind::Volume, &seen.volume)?;
    remove(Kind::Snapshot, &seen.snapshot)
}

fn has_old_claim(record: &Record, seen: &Observed) -> bool {
    record.source().is_some_and(|source| seen.named["metadata"]["uid"] == source.claim_uid)
}

fn is_fenced(record: &Record, seen: &Observed) -> bool {
    seen.source["spec"]["claimRef"]["name"] == record.private_claim()
}

fn fenced(record: &Record, seen: &Observed) -> Flow {
    let why = "the source's PersistentVolume was deleted, or given to another claim";
    require(is_fenced(record, seen) && is_live(&seen.source), why.to_owned())
}

fn taken(object: &Value) -> String {
    format!(
        "{} {} was created meanwhile, and does not have the copied data: stop what creates it, and delete it",
        text(&object["kind"]),
        name_of(object)
    )
}

/// Returns a `claimRef`. In a merge patch, its nulls remove the fields of the former claim.
fn reference(record: &Record, name: &str, uid: Option<&str>) -> Value {
    json!({"namespace": record.namespace, "name": name, "uid": uid, "resourceVersion": null})
}

fn require(holds: bool, why: String) -> Flow {
    if holds { Continue(()) } else { Break(Step::Refuse(why)) }
}

fn wait(holds: bool, left: String) -> Flow {
    if holds { Continue(()) } else { Break(Step::Wait(left)) }
}

fn bound(claim: &Value) -> Flow {
    wait(claim["status"]["phase"] == "Bound", format!("claim {} is not bound yet", name_of(claim)))
}

fn ready(kind: Kind, object: &Value) -> Flow {
    wait(is_ready(&object["status"]), format!("{kind:?} {}: {}", name_of(object), state(&object["status"])))
}

fn detached(volume: &Value) -> Flow {
    let is_detached = ["spec", "status"].iter().all(|part| volume[part]["attachments"][0].is_null());
    wait(is_detached, format!("Volume {} is still attached", name_of(volume)))
}

fn create(kind: Kind, seen: &Value, manifest: Value) -> Flow {
    if seen.is_null() {
        return Break(Step::Create(kind, manifest));
    }
    wait(is_live(seen), format!("{kind:?} {} is being deleted", name_of(seen)))
}

fn patch(kind: Kind, seen: &Value, change: Value) -> Flow {
    Break(Step::Patch(kind, seen.clone(), change))
}

fn set_policy(persistent: &Value, policy: &str) -> Flow {
    if persistent.is_null() || persistent["spec"][POLICY] == policy {
        return Continue(());
    }
    patch(Kind::PersistentVolume, persistent, json!({"spec": {POLICY: policy}}))
}

fn remove(kind: Kind, seen: &Value) -> Flow {
    if is_live(seen) {
        return Break(Step::Delete(kind, seen.clone()));
    }
    wait(seen.is_null(), format!("{kind:?} {} is being deleted", name_of(seen)))
}
