//! The chart's refusal of clusters and settings below feature level 20.

use basalt_kube::Fixture;
use serde_json::json;

use super::chart::{CHART, helm, render, storage_cluster, until_printed};
use crate::real_apiserver::{apply, kubectl};

#[test]
fn a_setting_that_holds_the_level_below_20_is_refused() {
    for flag in ["--set=featureLevel=19", "--set=featureLevel=0"] {
        let said = helm(None, &["template", "basalt", CHART, flag]).unwrap_err();
        assert!(said.contains("set featureLevel to 20 or to null"), "{said}");
    }
    assert_eq!(storage_cluster(&render(&["--set=featureLevel=20"])).spec.feature_level, Some(20));
}

#[test]
fn a_cluster_below_level_20_is_not_upgraded() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    helm(Some(&fixture), &["install", "basalt", CHART, "--create-namespace"]).unwrap();
    until_printed(&fixture, "get bsc", |said| said.contains("No resources"));
    apply(&fixture, &json!(storage_cluster(&render(&[]))).to_string());
    let upgrade_at = |level: u32| {
        let patch = format!("--patch={}", json!({"status": {"featureLevel": level}}));
        kubectl(&fixture, &["patch", "bsc/basalt", "--subresource=status", "--type=merge", &patch]);
        helm(Some(&fixture), &["upgrade", "basalt", CHART, "--set=image.tag=next"])
    };
    let operator = || kubectl(&fixture, &["get", "deployment/basalt-operator", "-n=basalt", "-o=yaml"]);

    let said = upgrade_at(19).unwrap_err();
    assert!(said.contains("feature level 19") && said.contains("docs/operate/upgrade.md"), "{said}");
    assert!(!operator().contains("basalt-operator:next"));
    upgrade_at(20).unwrap();
    assert!(operator().contains("basalt-operator:next"));
}
