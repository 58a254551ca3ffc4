//! The spread group of a `Volume`, from its field and its claim (docs/guide/statefulsets.md).
//!
//! The operator derives the group, and not the CSI driver. So restored, migrated and older volumes get it
//! too.

use basalt_crds::{self as crds, CLAIM_ANNOTATION};
use basalt_model::{FeatureLevel, GroupName, VolumeSpec};

use crate::InvalidSpec;
use crate::spec::named;

/// Annotation of a Volume and its PersistentVolume whose claim has another volume now. No pod uses such a
/// volume, so it leaves its group.
pub const KEPT_ANNOTATION: &str = "basalt.storage/kept";
/// Value of the field for a volume that is in no group.
const NONE: &str = "none";

/// Returns the group for the field's value and a claim, which is given as `NAMESPACE/NAME`.
///
/// # Errors
/// [`InvalidSpec`] if the value is no name.
pub fn of(stated: Option<&str>, claim: Option<&str>) -> Result<Option<GroupName>, InvalidSpec> {
    let claim = claim.and_then(|claim| claim.split_once('/'));
    match (stated, claim) {
        (Some(NONE), _) | (None, None) => Ok(None),
        // An annotation is free text, and no reason to refuse the volume.
        (None, Some((namespace, name))) => {
            Ok(without_ordinal(name).and_then(|name| format!("{namespace}/{name}").parse().ok()))
        }
        (Some(name), claim) => {
            let scoped = claim.and_then(|(namespace, _)| format!("{namespace}/{name}").parse().ok());
            named("spec.replication.spreadGroup", scoped.map_or_else(|| name.parse(), Ok)).map(Some)
        }
    }
}

/// Gives a specification the group of its object. Below the level of groups, and while the level is unknown,
/// the volume keeps the group of its `present` specification, so that no claim is refused during an upgrade.
pub(crate) fn join(
    mut spec: VolumeSpec,
    object: &crds::Volume,
    level: Option<FeatureLevel>,
    present: Option<&VolumeSpec>,
) -> Result<VolumeSpec, InvalidSpec> {
    let annotation = |key| crate::backup::annotation(&object.metadata, key);
    spec.replica_policy.group = match level >= Some(FeatureLevel::SPREAD_GROUPS) {
        true if annotation(KEPT_ANNOTATION).is_some() => None,
        true => of(stated(object), annotation(CLAIM_ANNOTATION))?,
        false => present.and_then(|present| present.replica_policy.group.clone()),
    };
    Ok(spec)
}

/// Returns the value of an object's field.
pub(crate) fn stated(object: &crds::Volume) -> Option<&str> {
    object.spec.replication.as_ref()?.spread_group.as_deref()
}

/// Returns `TEMPLATE-SET` for a claim with the name `TEMPLATE-SET-ORDINAL`, which a StatefulSet gives its
/// claims. The provisioner recognises them by name too (`getPVCNameHashAndIndexOffset` in
/// external-provisioner, `pkg/controller/topology.go`).
fn without_ordinal(claim: &str) -> Option<&str> {
    let (stem, ordinal) = claim.rsplit_once('-')?;
    let is_ordinal = ordinal.parse::<u32>().is_ok_and(|number| number.to_string() == ordinal);
    (is_ordinal && stem.contains('-')).then_some(stem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_of_one_template_are_a_group_unless_the_field_says_otherwise() {
        for (stated, claim, group) in [
            (None, Some("shop/data-kafka-0"), Some("shop/data-kafka")),
            (None, Some("shop/data-0-my-kafka-12"), Some("shop/data-0-my-kafka")),
            (None, Some("shop/data-1"), None),
            (None, Some("shop/report-2026-01"), None),
            (None, Some("shop/data-kafka-a"), None),
            (None, Some("no claim/a-b-1"), None),
            (None, None, None),
            (Some("none"), Some("shop/data-kafka-0"), None),
            (Some("pg"), Some("shop/pg-1"), Some("shop/pg")),
            (Some("pg"), None, Some("pg")),
        ] {
            assert_eq!(of(stated, claim).unwrap().as_ref().map(GroupName::as_str), group, "{claim:?}");
        }
        assert!(of(Some("two words"), Some("shop/db")).is_err());
    }

    #[test]
    fn a_kept_volume_leaves_its_group() {
        let mut object = serde_json::json!({
            "metadata": {"annotations": {CLAIM_ANNOTATION: "shop/data-kafka-0"}}, "spec": {"size": "1Gi"},
        });
        for is_member in [true, false] {
            let parsed = serde_json::from_value(object.clone()).unwrap();
            let spec = join(VolumeSpec::default(), &parsed, Some(FeatureLevel::SPREAD_GROUPS), None).unwrap();
            assert_eq!(spec.replica_policy.group.is_some(), is_member);
            object["metadata"]["annotations"][KEPT_ANNOTATION] = "true".into();
        }
    }
}
