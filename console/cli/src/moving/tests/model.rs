//! Model of Kubernetes: objects with finalizers, the binder, the provisioner and the reclaimer.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::backup::objects::is_live;
use crate::backup::objects::{name_of, text};
use crate::moving::driver::Cluster;
use crate::moving::steps::Kind::{self, PersistentVolume, PersistentVolumeClaim, Volume};
use crate::moving::steps::POLICY;

#[derive(Default)]
pub(super) struct Model {
    objects: RefCell<BTreeMap<(Kind, String), Value>>,
    /// Content of each volume that is not destroyed, by its id.
    pub(super) data: RefCell<BTreeMap<String, &'static str>>,
    pub(super) users: RefCell<Vec<String>>,
    /// Claim that a StatefulSet creates as soon as it is missing.
    pub(super) template: RefCell<Option<Value>>,
    /// Points until the plugin is killed. Each write has one before and one after it.
    pub(super) kill_in: Cell<Option<usize>>,
    /// True if the controllers act after each write, and not only while the plugin waits.
    pub(super) is_eager: Cell<bool>,
    uids: Cell<u32>,
}

impl Model {
    pub(super) fn object(&self, kind: Kind, name: &str) -> Value {
        self.objects.borrow().get(&(kind, name.to_owned())).cloned().unwrap_or_default()
    }

    pub(super) fn kinds(&self) -> Vec<Kind> {
        self.objects.borrow().keys().map(|key| key.0).collect()
    }

    /// Returns the content that a pod would get from a claim.
    pub(super) fn mount(&self, claim: &str) -> Option<&'static str> {
        let claim = self.object(PersistentVolumeClaim, claim);
        let volume = claim["spec"]["volumeName"].as_str()?;
        let is_bound =
            self.object(PersistentVolume, volume)["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"];
        self.data.borrow().get(volume).copied().filter(|_| is_bound)
    }

    pub(super) fn add(&self, kind: Kind, mut object: Value) {
        object["metadata"]["uid"] = json!(format!("u{}", self.uids.replace(self.uids.get() + 1)));
        let id = object["spec"]["volumeId"].as_str().unwrap_or(name_of(&object));
        object["status"] = json!({"volumeId": id, "conditions": [{"type": "Ready", "status": "True"}]});
        assert_eq!(self.objects.borrow_mut().insert((kind, name_of(&object).to_owned()), object), None);
    }

    pub(super) fn change(&self, kind: Kind, name: &str, change: &Value) {
        merge(self.objects.borrow_mut().get_mut(&(kind, name.to_owned())).unwrap(), change);
    }

    /// Lets each controller act once.
    pub(super) fn reconcile(&self) {
        for volume in
            self.all(Volume).iter().filter(|it| !is_live(it) && it["spec"]["reclaimPolicy"] != "Retain")
        {
            self.data.borrow_mut().remove(name_of(volume));
        }
        for persistent in self.all(PersistentVolume).iter().filter(|it| it["spec"][POLICY] == "Delete") {
            let holder = &persistent["spec"]["claimRef"];
            let claim = self.object(PersistentVolumeClaim, text(&holder["name"]));
            let is_held = is_live(&claim) && claim["metadata"]["uid"] == holder["uid"];
            if !is_live(persistent) || (holder["uid"].is_string() && !is_held) {
                self.data.borrow_mut().remove(name_of(persistent));
                self.objects.borrow_mut().retain(|key, _| key.1 != name_of(persistent));
            }
        }
        self.objects.borrow_mut().retain(|_, object| is_live(object));
        if let Some(claim) = &*self.template.borrow()
            && self.object(PersistentVolumeClaim, name_of(claim)).is_null()
        {
            self.add(PersistentVolumeClaim, claim.clone());
        }
        self.all(PersistentVolumeClaim).iter().for_each(|claim| self.bind(claim));
    }

    fn bind(&self, claim: &Value) {
        let (name, uid, wanted) =
            (name_of(claim), &claim["metadata"]["uid"], text(&claim["spec"]["volumeName"]));
        let reserved = self.all(PersistentVolume).into_iter().find(|it| {
            let holder = &it["spec"]["claimRef"];
            let fits = ["", name_of(it)].contains(&wanted)
                && it["spec"]["volumeMode"] == claim["spec"]["volumeMode"];
            fits && holder["name"] == name && (holder["uid"].is_null() || holder["uid"] == *uid)
        });
        let volume = match reserved {
            Some(persistent) => name_of(&persistent).to_owned(),
            None if wanted.is_empty() => self.provision(claim),
            None => return self.change(PersistentVolumeClaim, name, &json!({"status": {"phase": "Lost"}})),
        };
        self.change(PersistentVolume, &volume, &json!({"spec": {"claimRef": {"name": name, "uid": uid}}}));
        let bound = json!({"spec": {"volumeName": volume}, "status": {"phase": "Bound"}});
        self.change(PersistentVolumeClaim, name, &bound);
    }

    fn provision(&self, claim: &Value) -> String {
        let (name, spec) = (format!("pvc-{}", text(&claim["metadata"]["uid"])), &claim["spec"]);
        let size = &spec["resources"]["requests"];
        let spec = json!({POLICY: "Delete", "volumeMode": spec["volumeMode"], "capacity": size});
        self.add(PersistentVolume, json!({"metadata": {"name": name}, "spec": spec}));
        self.add(Volume, json!({"metadata": {"name": name}}));
        self.data.borrow_mut().insert(name.clone(), "zeroes");
        name
    }

    fn all(&self, kind: Kind) -> Vec<Value> {
        self.objects.borrow().iter().filter(|(key, _)| key.0 == kind).map(|(_, it)| it.clone()).collect()
    }

    pub(super) fn write(&self, change: impl FnOnce()) -> Result<()> {
        let survives =
            || self.kill_in.replace(self.kill_in.get().and_then(|it| it.checked_sub(1))) != Some(0);
        ensure!(survives(), "killed");
        change();
        if self.is_eager.get() {
            self.reconcile();
        }
        ensure!(survives(), "killed");
        Ok(())
    }
}

impl Cluster for Model {
    async fn get(&self, kind: Kind, name: &str) -> Result<Value> {
        Ok(self.object(kind, name))
    }

    async fn users(&self, _: &str) -> Result<Vec<String>> {
        Ok(self.users.borrow().clone())
    }

    async fn create(&self, kind: Kind, manifest: &Value) -> Result<()> {
        self.write(|| self.add(kind, manifest.clone()))
    }

    async fn patch(&self, kind: Kind, seen: &Value, change: Value) -> Result<bool> {
        self.write(|| self.change(kind, name_of(seen), &change)).map(|()| true)
    }

    async fn delete(&self, kind: Kind, seen: &Value) -> Result<()> {
        self.patch(kind, seen, json!({"metadata": {"deletionTimestamp": "now"}})).await.map(drop)
    }
}

fn merge(object: &mut Value, change: &Value) {
    match change.as_object() {
        Some(fields) => fields.iter().for_each(|(key, value)| merge(&mut object[key], value)),
        None => *object = change.clone(),
    }
}
