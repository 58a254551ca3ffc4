//! Quotas of the StorageCluster, and the namespace that a `Volume` counts in.

use basalt_crds::{self as crds, CLAIM_ANNOTATION, Size};
use basalt_model::{Bytes, NamespaceName, Quotas, VolumeSpec};

use crate::spec::{InvalidSpec, named, volume_spec};

/// Converts the quotas of a `StorageCluster` for the control plane.
///
/// # Errors
/// [`InvalidSpec`] names the field.
pub fn quotas(asked: &crds::quota::Quotas) -> Result<Quotas, InvalidSpec> {
    let bytes = |size: &Size| {
        let invalid = || InvalidSpec::Setting("quotas", size.to_string(), "a size such as 500Gi");
        size.exact_bytes().map(Bytes).ok_or_else(invalid)
    };
    let entry =
        |(name, size): (&String, &Size)| Ok((named("spec.quotas.namespaces", name.parse())?, bytes(size)?));
    Ok(Quotas {
        default: asked.default.as_ref().map(bytes).transpose()?,
        namespaces: asked.namespaces.iter().map(entry).collect::<Result<_, InvalidSpec>>()?,
    })
}

/// Converts the specification of a `Volume`, with the namespace of its claim. The CSI driver names the claim
/// when it creates the object, long before the claim is bound and recorded.
pub(crate) fn claimed_spec(object: &crds::Volume) -> Result<VolumeSpec, InvalidSpec> {
    let claim = object.metadata.annotations.as_ref().and_then(|all| all.get(CLAIM_ANNOTATION));
    let namespace = claim.and_then(|claim| NamespaceName::of_claim(claim));
    Ok(VolumeSpec { namespace, ..volume_spec(&object.spec)? })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sizes_are_read_exactly_and_mistakes_name_their_field() {
        let convert = |asked| quotas(&serde_json::from_value(asked).unwrap());
        let read =
            convert(json!({"default": 0, "namespaces": {"a": "1.5Gi", "b": "0", "c": "9999Pi"}})).unwrap();
        assert_eq!(read.default, Some(Bytes(0)));
        assert!(read.namespaces.into_values().eq([3 << 29, 0, 9_999 << 50].map(Bytes)));
        assert!(convert(json!({})).unwrap().is_empty());
        for wrong in [json!({"default": "lots"}), json!({"namespaces": {"Shop": "1Gi"}})] {
            assert!(convert(wrong).unwrap_err().to_string().starts_with("spec.quotas"));
        }
    }
}
