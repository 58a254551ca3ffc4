//! Edits of a node's `spec.pools`: in its StorageNode if it has one, and else in the control plane.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use basalt_client::Client;
use basalt_crds::StorageNode;
use basalt_model::{Node, NodeName, RunningTime};
use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};

use super::disks_of;
use crate::kubernetes::Kubernetes;
use crate::manage::flags::list;
use crate::manage::{Kind, MANAGED, Options, Request, Work, node, standalone};
use crate::settings::Settings;
use crate::wait::{self, Poll};

/// Longest wait for the operator to pass an edit on. After it, the command fails with the operator's words.
const SYNC_MAX: RunningTime = RunningTime(30_000);

/// Node whose pools are to change.
pub(super) struct Editor<'a> {
    pub(super) client: &'a Client,
    /// Record of the node before the edit.
    pub(super) node: Node,
    /// Connection to Kubernetes, if the node belongs to a StorageNode.
    pub(super) kubernetes: Option<Kubernetes>,
    pub(super) options: Options,
}

/// Disks of one pool before and after an edit. A pool that does not exist has none.
#[derive(Debug, Default)]
pub(super) struct PoolChange {
    pub(super) name: String,
    pub(super) before: Vec<String>,
    pub(super) after: Vec<String>,
}

impl<'a> Editor<'a> {
    pub(super) async fn of(
        client: &'a Client,
        settings: &Settings,
        name: &NodeName,
        options: Options,
    ) -> anyhow::Result<Self> {
        let node = client.get_node(name).await?;
        let node = node.context("there is none of this name; `kubectl basalt nodes` lists them")?;
        let kubernetes = match node.uid {
            Some(_) => Some(settings.kubernetes().await?),
            None => standalone(settings, MANAGED).await.map(|_| None)?,
        };
        Ok(Self { client, node, kubernetes, options })
    }

    /// Returns an editor that only checks its edits.
    pub(super) fn rehearsal(&self) -> Self {
        let (node, kubernetes) = (self.node.clone(), self.kubernetes.clone());
        Self { client: self.client, node, kubernetes, options: Options { dry_run: true, ..self.options } }
    }

    /// Edits the list of pools. Returns once the control plane has accepted the result.
    pub(super) async fn edit(
        &self,
        edit: impl Fn(&mut Vec<Value>) -> anyhow::Result<()> + 'static,
    ) -> anyhow::Result<Vec<PoolChange>> {
        let edit = Box::new(move |spec: &mut Value| {
            let mut pools = list(&spec["pools"]);
            edit(&mut pools)?;
            spec["pools"] = pools.into();
            Ok(())
        });
        let name = self.node.name.to_string();
        let request = Request { kind: Kind::Node, name, exists: Some(true), allows_removal: true, edit };
        if let Some(kubernetes) = &self.kubernetes {
            return self.edit_object(kubernetes, &request).await;
        }
        let step = node::plan(self.client, &request).await?;
        if let (Work::Node(work), false) = (&step.work, self.options.dry_run) {
            work.send(self.client, true, false).await?;
        }
        Ok(PoolChange::between(&step.before, &step.after))
    }

    async fn edit_object(
        &self,
        kubernetes: &Kubernetes,
        request: &Request,
    ) -> anyhow::Result<Vec<PoolChange>> {
        // A typed object would lose the fields that a newer release has added.
        let resource = ApiResource::erase::<StorageNode>(&());
        let api = Api::<DynamicObject>::all_with(kubernetes.client.clone(), &resource);
        let read = async || kubernetes.ask("read its StorageNode", api.get(&request.name)).await;
        let object = read().await?;
        ensure!(
            object.uid() == self.node.uid.as_ref().map(ToString::to_string),
            "it does not belong to the StorageNode in Kubernetes at {}: choose another --context, or see \
             `kubectl basalt adopt`",
            kubernetes.server()
        );
        let (before, mut after) = (&object.data["spec"], object.data["spec"].clone());
        (request.edit)(&mut after)?;
        let changes = PoolChange::between(before, &after);
        if changes.is_empty() {
            return Ok(changes);
        }
        // The status changes often, and the generation only with the spec.
        let patch = Patch::<()>::Json(serde_json::from_value(json!([
            {"op": "test", "path": "/metadata/uid", "value": object.uid()},
            {"op": "test", "path": "/metadata/generation", "value": object.metadata.generation},
            {"op": "add", "path": "/spec/pools", "value": after["pools"]},
        ]))?);
        let parameters = PatchParams { dry_run: self.options.dry_run, ..PatchParams::default() };
        let edited =
            kubernetes.ask("change its StorageNode", api.patch(&request.name, &parameters, &patch)).await?;
        if !self.options.dry_run {
            let poll = async || Ok(synced(&read().await?.data["status"], edited.metadata.generation));
            wait::until("the control plane has accepted its StorageNode", SYNC_MAX, poll).await?;
        }
        Ok(changes)
    }
}

/// Tells from a StorageNode's status whether the control plane has this generation of its spec.
fn synced(status: &Value, generation: Option<i64>) -> Poll<()> {
    let condition = list(&status["conditions"]).into_iter().find(|it| it["type"] == "Synced");
    match condition.filter(|_| status["observedGeneration"].as_i64() >= generation) {
        Some(condition) if condition["status"] == "True" => Poll::Done(()),
        Some(condition) => Poll::Left(condition["message"].as_str().unwrap_or_default().to_owned()),
        None => Poll::Left("the operator has not looked at it".to_owned()),
    }
}

impl PoolChange {
    /// Returns the pools whose disks differ in two specs.
    fn between(before: &Value, after: &Value) -> Vec<Self> {
        let by_name = |spec: &Value| -> BTreeMap<String, Vec<String>> {
            let pools = list(&spec["pools"]);
            pools
                .iter()
                .filter_map(|pool| Some((pool["name"].as_str()?.to_owned(), disks_of(pool))))
                .collect()
        };
        let (before, after) = (by_name(before), by_name(after));
        let names = before.keys().chain(after.keys().filter(|name| !before.contains_key(*name)));
        let change = |name: &String| {
            let [before, after] = [&before, &after].map(|side| side.get(name).cloned().unwrap_or_default());
            Self { name: name.clone(), before, after }
        };
        names.map(change).filter(|change| change.before != change.after).collect()
    }

    /// Returns true if a disk leaves a pool that stays.
    pub(super) fn loses_disk(&self) -> bool {
        !self.after.is_empty() && self.before.iter().any(|disk| !self.after.contains(disk))
    }

    /// Returns the change for people.
    pub(super) fn words(&self) -> String {
        let only_in = |one: &[String], other: &[String]| {
            Vec::from_iter(one.iter().filter(|disk| !other.contains(disk)).cloned()).join(", ")
        };
        let (name, old, new) =
            (&self.name, only_in(&self.before, &self.after), only_in(&self.after, &self.before));
        match () {
            () if self.before.is_empty() => format!("new pool {name} takes {new}"),
            () if self.after.is_empty() => format!("pool {name} is removed with {old}"),
            () if old.is_empty() => format!("pool {name} takes {new}"),
            () if new.is_empty() => format!("pool {name} gives up {old}"),
            () => format!("pool {name} takes {new} in place of {old}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_status_of_the_edited_generation_counts() {
        let at = |generation: i64, status: &str| {
            let conditions = [json!({"type": "Synced", "status": status, "message": "why"})];
            synced(&json!({"observedGeneration": generation, "conditions": conditions}), Some(5))
        };
        assert!(matches!(at(4, "True"), Poll::Left(_)));
        assert!(matches!(at(5, "False"), Poll::Left(why) if why == "why"));
        assert!(matches!(at(6, "True"), Poll::Done(())));
    }

    #[test]
    fn changes_name_only_the_pools_whose_disks_differ() {
        let before =
            json!({"pools": [{"name": "a", "disks": ["5e:00.0"]}, {"name": "b", "disks": ["/x", "/y"]}]});
        let after = json!({"pools": [
            {"name": "a", "disks": ["pci:0000:5e:00.0"]},
            {"name": "b", "disks": ["/x", "/z"]},
            {"name": "c", "disks": ["/w"]},
        ]});
        let words = Vec::from_iter(PoolChange::between(&before, &after).iter().map(PoolChange::words));
        assert_eq!(words, ["pool b takes /z in place of /y", "new pool c takes /w"]);
    }
}
