//! Limits and replicas by VolumeAttributesClass, through the real provisioner and resizer.

use anyhow::{Result, ensure};
use basalt_e2e::pods::{Pods, TESTS, TestClaim, wait_until};
use serde_json::json;

/// A claim is created with one class, and changed to another.
pub(super) fn follow_the_attributes_class(pods: &Pods) -> Result<()> {
    let classes = [("bronze", "150", 1), ("silver", "750", 2)];
    // The classes come first, as the guide demands. The resizer never returns to a claim whose class it did
    // not know yet (`updatePVC` in external-resizer 2.1, `pkg/modifycontroller`).
    pods.apply(&classes.map(|(name, iops, replicas)| {
        json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "VolumeAttributesClass",
            "metadata": {"name": name},
            "driverName": "basalt.storage",
            "parameters": {"iopsLimit": iops, "replicas": replicas.to_string()},
        })
    }))?;
    let claim = TestClaim { class: "anywhere", size_mib: 16, ..TestClaim::new("limited") };
    for (name, iops, replicas) in classes {
        let mut manifest = claim.manifest();
        manifest["spec"]["volumeAttributesClassName"] = name.into();
        pods.apply(&[manifest])?;
        wait_until(&format!("the claim and its volume have the class {name}"), || {
            let status = &pods.get(&format!("{TESTS}/persistentvolumeclaims"), &claim.name)?["status"];
            ensure!(status["currentVolumeAttributesClassName"] == name, "{status}");
            let volume = claim.volume(pods)?;
            let (spec, status) = (&volume["spec"], &volume["status"]);
            // A quantity is a number or a string.
            ensure!(spec["limits"]["iops"].to_string().trim_matches('"') == iops, "{spec}");
            ensure!(status["observedGeneration"] == volume["metadata"]["generation"], "{volume}");
            ensure!(
                status["phase"] == "Online" && status["replicas"].as_array().map(Vec::len) == Some(replicas),
                "{status}"
            );
            Ok(())
        })?;
    }
    pods.kubectl(&["delete", "volumeattributesclasses", "bronze", "silver", "--wait=false"]).map(drop)
}
