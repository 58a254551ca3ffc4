//! Choice of a schedule's volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_crds::schedule::{Operator, Requirement, Selector};
use basalt_crds::{MOVE_LABEL, Volume};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::{Observed, name};
use crate::claim_record::Binding;

/// PersistentVolumeClaim that is bound to a Volume.
#[derive(Clone, Debug)]
pub struct BoundClaim {
    /// Namespace of the claim.
    pub namespace: String,
    /// Name of the claim.
    pub name: String,
    /// Labels of the claim.
    pub labels: BTreeMap<String, String>,
}

/// Returns the bound claims by the names of their Volumes. The PersistentVolume decides, because a claim can
/// name anybody's volume.
#[must_use]
pub fn claims(
    persistent: &[PersistentVolume],
    claims: &[PersistentVolumeClaim],
) -> BTreeMap<String, BoundClaim> {
    let labels: BTreeMap<_, _> = claims
        .iter()
        .map(|claim| ((claim.metadata.namespace.as_deref(), name(&claim.metadata)), &claim.metadata.labels))
        .collect();
    let bound = persistent.iter().filter_map(Binding::of).filter_map(|(volume, binding)| {
        let Binding { namespace, claim: name, .. } = binding?;
        let labels = (*labels.get(&(Some(namespace.as_str()), name.as_str()))?).clone().unwrap_or_default();
        Some((volume, BoundClaim { namespace, name, labels }))
    });
    bound.collect()
}

/// Returns the selected volumes that are not being deleted. The companions of shares hold no data of users.
pub(crate) fn select<'a>(selector: &Selector, observed: &'a Observed) -> Vec<&'a Arc<Volume>> {
    let live = observed.volumes.values().filter(|volume| volume.metadata.deletion_timestamp.is_none());
    let live = live.filter(|volume| !basalt_crds::share::is_companion(name(&volume.metadata)));
    let is_selected = |volume: &&Arc<Volume>| {
        let claim = observed.claims.get(name(&volume.metadata));
        !is_temporary(volume, claim) && matches(selector, volume, claim)
    };
    live.filter(is_selected).collect()
}

/// Returns true for a volume on which an import, export or migration works. A bound claim decides, so that a
/// label which is left on the Volume never keeps a user's claim from its backups.
fn is_temporary(volume: &Volume, claim: Option<&BoundClaim>) -> bool {
    let labels = claim.map(|claim| &claim.labels).or(volume.metadata.labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(MOVE_LABEL))
}

fn matches(selector: &Selector, volume: &Volume, claim: Option<&BoundClaim>) -> bool {
    // The claim's value wins: the driver labels each Volume with keys that claims use too.
    let label = |key: &str| {
        claim.and_then(|claim| claim.labels.get(key)).or_else(|| volume.metadata.labels.as_ref()?.get(key))
    };
    let holds = |Requirement { key, operator, values }: &Requirement| match operator {
        Operator::In => label(key).is_some_and(|value| values.contains(value)),
        Operator::NotIn => label(key).is_none_or(|value| !values.contains(value)),
        Operator::Exists => label(key).is_some(),
        Operator::DoesNotExist => label(key).is_none(),
    };
    let Selector { match_labels, match_expressions, namespaces } = selector;
    (namespaces.is_empty() || claim.is_some_and(|claim| namespaces.contains(&claim.namespace)))
        && match_labels.iter().all(|(key, value)| label(key) == Some(value))
        && match_expressions.iter().all(holds)
}
