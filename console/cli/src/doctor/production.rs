//! Notes on what an installation lacks of docs/guide/production.md. They are no findings, because a trial
//! lacks these things on purpose.

use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde_json::Value;

use super::Facts;
use crate::kubernetes::{KubeError, Kubernetes};

const REPLICAS: u64 = basalt_model::VolumeSpec::REPLICAS_DEFAULT as u64;
/// Kinds and plurals of the objects in the chart's `monitoring.yaml`.
const MONITORING: [(&str, &str); 2] =
    [("ServiceMonitor", "servicemonitors"), ("PrometheusRule", "prometheusrules")];

#[derive(Debug)]
pub(super) struct Note {
    pub(super) message: String,
    pub(super) remedy: &'static str,
}

/// Returns the kinds for monitoring of which a namespace has no object. One that cannot be read is left out.
pub(super) async fn absent_monitoring(kubernetes: &Kubernetes, namespace: &str) -> Vec<&'static str> {
    let mut absent = Vec::new();
    for (kind, plural) in MONITORING {
        let versioned = GroupVersionKind::gvk("monitoring.coreos.com", "v1", kind);
        let resource = ApiResource::from_gvk_with_plural(&versioned, plural);
        let api = Api::<DynamicObject>::namespaced_with(kubernetes.client.clone(), namespace, &resource);
        let mut is_found = false;
        let listed = kubernetes.visit(&api, plural, ListParams::default(), |_| is_found = true).await;
        if !is_found && matches!(listed, Ok(()) | Err(KubeError::NotFound { .. })) {
            absent.push(kind);
        }
    }
    absent
}

/// Returns the notes. Only an installation by the chart has any.
pub(super) fn notes(facts: &Facts) -> Vec<Note> {
    let Some(cluster) = facts.cluster().filter(|_| !facts.is_before_install) else { return Vec::new() };
    [classes(facts, cluster), volumes(facts), monitoring(facts), backups(facts)]
        .into_iter()
        .flatten()
        .collect()
}

fn classes(facts: &Facts, cluster: &Value) -> Option<Note> {
    let default = cluster["spec"]["volumeDefaults"]["replicas"].as_u64().unwrap_or(REPLICAS);
    let mut names = Vec::new();
    for class in facts.classes.as_ref()? {
        let given = class.parameters.as_ref().and_then(|all| all.get("replicas")?.parse::<u64>().ok());
        if given.unwrap_or(default) < REPLICAS {
            names.push(class.name_any());
        }
    }
    (!names.is_empty()).then(|| Note {
        message: format!("these classes give fewer than {REPLICAS} replicas: {}", names.join(", ")),
        remedy: "remove the value volumeDefaults.replicas, or use a class without the parameter replicas",
    })
}

fn volumes(facts: &Facts) -> Option<Note> {
    let all = &facts.control.as_ref()?.volumes;
    let few = all.iter().filter(|volume| u64::from(volume.spec.replicas) < REPLICAS).count();
    (few > 0).then(|| Note {
        message: format!("volumes with fewer than {REPLICAS} replicas: {few} of {}", all.len()),
        remedy: "find them with `kubectl basalt volumes`, and add storage nodes or raise spec.replicas",
    })
}

fn monitoring(facts: &Facts) -> Option<Note> {
    (!facts.absent_monitoring.is_empty()).then(|| Note {
        message: format!("Basalt's namespace has no {}", facts.absent_monitoring.join(" and no ")),
        remedy: "turn on the chart's monitoring, unless Prometheus gets the metrics and rules in another way",
    })
}

fn backups(facts: &Facts) -> Option<Note> {
    let objects = facts.objects.as_ref().filter(|_| facts.has_targets)?;
    let targets: Vec<String> = objects
        .iter()
        .filter(|(kind, object)| kind == "BackupTarget" && object.data["spec"]["readOnly"] != true)
        .map(|(_, object)| object.name_any())
        .collect();
    if targets.is_empty() {
        return Some(Note {
            message: "no BackupTarget takes backups".to_owned(),
            remedy: "create one, and a Schedule with the task Backup",
        });
    }
    let is_scheduled = objects.iter().any(|(kind, object)| {
        let spec = &object.data["spec"];
        let has_target = targets.iter().any(|name| spec["target"].as_str() == Some(name.as_str()));
        kind == "Schedule" && spec["task"] == "Backup" && spec["suspend"] != true && has_target
    });
    (facts.has_schedules && !is_scheduled).then(|| Note {
        message: "no Schedule makes backups".to_owned(),
        remedy: "create or resume one with the task Backup, unless a program such as Velero makes them",
    })
}
