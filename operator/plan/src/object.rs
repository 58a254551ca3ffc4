//! Metadata and status fields that all kinds of objects have.

use basalt_crds::{FINALIZER, OWNER_UID_ANNOTATION};
use basalt_model::{ClusterId, ObjectUid};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;

/// The part of an object's metadata that matters to a plan.
#[derive(Debug)]
pub(crate) struct Facts<'a> {
    pub(crate) name: &'a str,
    /// The UID under which the control plane knows the object: its own, or the one that a user wrote into the
    /// annotation.
    pub(crate) owner: ObjectUid,
    pub(crate) generation: i64,
    pub(crate) created: Option<Timestamp>,
    /// Time at which the deletion was asked for, by whomever.
    pub(crate) deleted: Option<Timestamp>,
    pub(crate) has_finalizer: bool,
    /// Number of intents that were accepted for the object just now.
    pub(crate) accepted: u32,
}

impl<'a> Facts<'a> {
    /// `None` for an object that no apiserver has stored. An annotation that is no UID counts as none.
    pub(crate) fn of(metadata: &'a ObjectMeta, accepted: u32) -> Option<Self> {
        let uid = |text: &String| ObjectUid::new(text.as_str()).ok();
        let annotated = metadata.annotations.as_ref().and_then(|all| all.get(OWNER_UID_ANNOTATION));
        let own = metadata.uid.as_ref().and_then(uid);
        Some(Self {
            name: metadata.name.as_deref()?,
            owner: annotated.and_then(uid).or(own)?,
            generation: metadata.generation.unwrap_or_default(),
            created: metadata.creation_timestamp.as_ref().map(|time| time.0),
            deleted: metadata.deletion_timestamp.as_ref().map(|time| time.0),
            has_finalizer: metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER),
            accepted,
        })
    }
}

/// Identity of the data that the object stood for, as its status says.
#[derive(Debug)]
pub(crate) struct Recorded<'a> {
    pub(crate) id: Option<&'a str>,
    /// The owner of the data when the status was written.
    pub(crate) owner: Option<&'a str>,
    pub(crate) cluster: Option<&'a str>,
    /// Number of the last revert, or 0.
    pub(crate) last_revert: i64,
}

impl<'a> Recorded<'a> {
    /// The cluster that the object belongs to, if another one answers.
    pub(crate) fn other_cluster(&self, answering: ClusterId) -> Option<&'a str> {
        self.cluster.filter(|recorded| *recorded != answering.to_string())
    }
}
