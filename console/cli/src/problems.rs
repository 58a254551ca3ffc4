//! Reads the objects that [`basalt_problems`] needs, and prints its findings.

use basalt_crds::{GROUP, UNSETTLED, VERSION, is_object_name};
use basalt_problems::{Finding, LEASE_LABEL, Lease, Severity, plain, printable};
use k8s_openapi::api::coordination::v1 as coordination;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, VersionMatch};
use serde_json::{Value, json};

use crate::backup::CLAIM_ANNOTATION;
use crate::kubernetes::{KubeError, Kubernetes};
use crate::output::print_line;
use crate::wording;

/// Lines of effects of an entry that are printed for people. JSON has all.
const EFFECTS_MAX: usize = 10;
/// Most volumes whose objects are all read. The apiserver needs about a second for them.
const WHOLE_READ_MAX: usize = 500;

/// Objects of a kind that a command reads.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Scope<'a> {
    All,
    /// At least the Volumes without `status.settled`, from the apiserver's cache. All objects of other kinds.
    Unsettled,
    /// At least the object of this name.
    Named(&'a str),
}

impl Scope<'_> {
    /// Returns the scope that finds the problems of a cluster with so many volumes. A small cluster is read
    /// whole, which also finds a change that the operator has not answered yet.
    pub(crate) fn for_volumes(count: usize) -> Self {
        if count > WHOLE_READ_MAX { Self::Unsettled } else { Self::All }
    }

    fn parameters(self, kind: &str) -> ListParams {
        let all = ListParams::default();
        match self {
            // The cache answers `NotOlderThan` with any etcd (k8s.io/apiserver, `ShouldDelegateList` in
            // `pkg/storage/cacher/delegator`). kube would drop the version 0 from a list in pages.
            Self::Unsettled if kind == "Volume" => {
                all.fields(UNSETTLED).at("1").matching(VersionMatch::NotOlderThan)
            }
            Self::Named(name) if is_object_name(name) => all.fields(&format!("metadata.name={name}")),
            _ => all,
        }
    }
}

/// Visits the objects of one of Basalt's kinds. A cluster without the CRD has none.
pub(crate) async fn visit(
    kubernetes: &Kubernetes,
    (kind, plural): (&str, &str),
    scope: Scope<'_>,
    visit: &mut (dyn FnMut(DynamicObject) + Send),
) -> Result<(), KubeError> {
    let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, VERSION, kind), plural);
    let api = Api::all_with(kubernetes.client.clone(), &resource);
    let mut visit = |object: DynamicObject| {
        if kind == "Volume" {
            remember_pending_claim(&object);
        }
        visit(object);
    };
    let mut listed = kubernetes.visit(&api, plural, scope.parameters(kind), &mut visit).await;
    // The definition of an earlier release refuses the selector.
    if scope == Scope::Unsettled && matches!(listed, Err(KubeError::BadRequest { .. })) {
        listed = kubernetes.visit(&api, plural, ListParams::default(), visit).await;
    }
    match listed {
        Err(KubeError::NotFound { .. }) => Ok(()),
        listed => listed,
    }
}

/// Lets messages name the claim of a Volume that is not created yet, and so has no PersistentVolume.
fn remember_pending_claim(object: &DynamicObject) {
    let is_pending = object.data["status"]["phase"].as_str().is_none_or(|phase| phase == "Pending");
    if let Some(claim) = object.annotations().get(CLAIM_ANNOTATION).filter(|_| is_pending) {
        wording::remember(&object.name_any(), format!("claim {}", printable(claim)));
    }
}

/// Returns the operator's lease if it has lapsed. The clocks may differ, so one that looks old is read again.
pub(crate) async fn lapsed_lease(
    kubernetes: &Kubernetes,
    namespace: Option<&str>,
) -> Result<Option<Lease>, KubeError> {
    let api: Api<coordination::Lease> = match namespace {
        Some(namespace) => Api::namespaced(kubernetes.client.clone(), namespace),
        None => Api::all(kubernetes.client.clone()),
    };
    let newest = |all: Vec<coordination::Lease>| all.iter().filter_map(|it| Lease::of(&json!(it))).max();
    let first = newest(kubernetes.list(&api, LEASE_LABEL).await?);
    let Some(first) = first.filter(|lease| lease.has_lapsed(Timestamp::now())) else { return Ok(None) };
    tokio::time::sleep(first.renewal_timeout()).await;
    Ok(newest(kubernetes.list(&api, LEASE_LABEL).await?).filter(|second| *second == first))
}

/// Prints the entries with their effects. Neighbours share a remedy.
pub(crate) fn print(findings: &[Finding]) {
    let mut last = "";
    for group in findings.chunk_by(|left, right| left.advice == right.advice) {
        let is_problem = group[0].severity != Severity::Progress;
        let title = if is_problem { "\nproblems:" } else { "\nin progress:" };
        if std::mem::replace(&mut last, title) != title {
            print_line(title);
        }
        lines(group).iter().for_each(|line| print_line(line));
        if is_problem && !group[0].advice.remedy.is_empty() {
            print_line(&format!("    remedy: {}", plain(group[0].advice.remedy)));
        }
    }
}

/// Returns one line for each cause among entries that share a remedy, and one for each kind of effect.
fn lines(group: &[Finding]) -> Vec<String> {
    let (alone, causes): (Vec<_>, Vec<_>) = group.iter().partition(|finding| finding.affects.is_empty());
    let mut lines = Vec::new();
    for cause in causes {
        lines.push(format!("  {}", cause.line()));
        let effects = Finding::lines(&Vec::from_iter(&cause.affects));
        lines.extend(effects.iter().take(EFFECTS_MAX).map(|effect| format!("    affects {effect}")));
        if effects.len() > EFFECTS_MAX {
            lines.push("    and more, which `status -o json` lists".to_owned());
        }
    }
    lines.extend(Finding::lines(&alone).iter().map(|line| format!("  {line}")));
    lines
}

/// Returns an entry for programs.
pub(crate) fn document(finding: &Finding) -> Value {
    let brief = |it: &Finding| json!({ "severity": it.severity.as_str(), "subject": it.subject.to_string(), "reason": it.reason, "message": it.message });
    let mut document = brief(finding);
    document["remedy"] = plain(finding.advice.remedy).into();
    document["affects"] = finding.affects.iter().map(brief).collect();
    document
}

#[cfg(test)]
mod tests {
    use basalt_problems::Subject;

    use super::*;

    #[test]
    fn volumes_with_one_cause_share_a_line() {
        let [a, b] = ["a", "b"].map(|name| Finding::new(&Subject::new("volume", name), "NoRoom", "full"));
        let mut pool = Finding::new(&Subject::pool("n", "p"), "Full", "99%");
        pool.affects = vec![a.clone(), b.clone()];
        assert_eq!(lines(&[a, b]), ["  volume a, volume b: NoRoom: full"]);
        let expected = ["  node n, pool p: Full: 99%", "    affects volume a, volume b: NoRoom: full"];
        assert_eq!(lines(&[pool]), expected);
    }

    #[test]
    fn only_the_volumes_of_a_large_cluster_are_selected() {
        let selector = |count, kind| Scope::for_volumes(count).parameters(kind).field_selector;
        assert_eq!(selector(WHOLE_READ_MAX + 1, "Volume").as_deref(), Some(UNSETTLED));
        assert_eq!(selector(WHOLE_READ_MAX + 1, "Snapshot"), None);
        assert_eq!(selector(WHOLE_READ_MAX, "Volume"), None);
    }

    #[test]
    fn a_volume_that_waits_for_a_pool_names_its_claim() {
        for (name, phase) in [("pvc-1", "Pending"), ("pvc-2", "Online")] {
            let metadata = json!({"name": name, "annotations": {CLAIM_ANNOTATION: "shop/db"}});
            let object = json!({"metadata": metadata, "status": {"phase": phase}});
            remember_pending_claim(&serde_json::from_value(object).unwrap());
        }
        assert_eq!(wording::with_claims("pvc-2, pvc-1"), "pvc-2, pvc-1 (claim shop/db)");
    }
}
