//! A volume on a machine, with the calls that kubelet and the controller would make.

use std::collections::BTreeMap;

use basalt_csi::v1;
use basalt_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode};
use serde_json::{Value, json};
use tonic::Status;

use super::machine::Machine;
use super::{DEADLINE, kubectl};
use crate::csi::controller::{self, Controller, MIB, ONCE};

#[derive(Clone)]
pub(super) struct MachineClaim<'a> {
    pub(super) machine: &'a Machine<'a>,
    pub(super) name: String,
    pub(super) method: &'a str,
    /// `ext4`, `xfs` or `block`.
    pub(super) form: &'a str,
    pub(super) options: &'a str,
    pub(super) read_only: bool,
    /// Volume context.
    pub(super) context: BTreeMap<String, String>,
    /// Publish context.
    pub(super) published: BTreeMap<String, String>,
    /// The target path.
    pub(super) pod: String,
}

impl<'a> MachineClaim<'a> {
    /// Creates a thin volume of 320 MiB and lets the machine in.
    pub(super) fn new(machine: &'a Machine<'a>, method: &'a str, form: &'a str) -> Self {
        Self::create(machine, method, form, json!({"size": "320Mi"}))
    }

    /// The same with one replica, and so one path.
    pub(super) fn unreplicated(machine: &'a Machine<'a>, method: &'a str, form: &'a str) -> Self {
        Self::create(machine, method, form, json!({"size": "320Mi", "replicas": 1}))
    }

    /// The same with two replicas, made and published by the controller service for a class with this
    /// `transport`.
    pub(super) fn replicated(machine: &'a Machine<'a>, transport: &'a str, form: &'a str) -> Self {
        let claim = Self::of_class(machine, transport, form, &[("transport", transport)]);
        assert_eq!(claim.context["attach"], transport);
        claim
    }

    /// The same for a class with these parameters.
    pub(super) fn of_class(
        machine: &'a Machine<'a>,
        method: &'a str,
        form: &'a str,
        class: &[(&str, &str)],
    ) -> Self {
        let class = [class, &[("replicas", "2"), ("thin", "true"), ("trashRetention", "0")]].concat();
        let (csi, mut claim) = (Controller::start(machine.cluster), Self::named(machine, method, form));
        claim.context = csi.create(controller::claim(&claim.name, 320 * MIB, &class)).unwrap().volume_context;
        csi.publish(&claim.name, &machine.name, ONCE).unwrap();
        claim.wait("served by both nodes", |status| status["paths"][1].is_object());
        claim
    }

    /// Restores a snapshot of this volume into one of 512 MiB, and lets the machine in read-only.
    pub(super) fn copy(&self) -> Self {
        let Self { machine, name, .. } = self;
        machine.cluster.apply(&manifest("Snapshot", name, &json!({"volume": name}))).unwrap();
        machine
            .cluster
            .wait("snapshots", name, DEADLINE, "ready", |object| crate::phase(object) == "Ready")
            .unwrap();
        let copy = Self::create(
            machine,
            self.method,
            self.form,
            json!({"size": "512Mi", "source": {"snapshot": name}}),
        );
        kubectl(machine.cluster, &["delete", "bsnap", name]);
        copy
    }

    pub(super) fn create(machine: &'a Machine<'a>, method: &'a str, form: &'a str, mut spec: Value) -> Self {
        let claim = Self::named(machine, method, form);
        (spec["thin"], spec["trashRetention"]) = (json!(true), json!("0"));
        if method == "iscsi" {
            spec["transport"] = json!("iscsi");
        }
        machine.cluster.apply(&manifest("Volume", &claim.name, &spec)).unwrap();
        claim.admit(spec.get("source").is_some());
        claim
    }

    fn named(machine: &'a Machine<'a>, method: &'a str, form: &'a str) -> Self {
        let name = format!("{form}-{:x}", uuid::Uuid::new_v4().as_fields().0);
        let pod = format!("{}/{name}.pod", machine.folder);
        let context = [("attach".to_owned(), method.to_owned())].into();
        Self {
            machine,
            name,
            method,
            form,
            options: "",
            read_only: false,
            context,
            published: BTreeMap::new(),
            pod,
        }
    }

    pub(super) fn admit(&self, read_only: bool) {
        let uid = self.machine.metadata()["uid"].as_str().unwrap().to_owned();
        let nqn = format!("nqn.2014-08.org.nvmexpress:uuid:{uid}");
        self.patch(&json!({"attachments": [{"node": self.machine.name, "hostNqn": nqn, "hostId": uid, "readOnly": read_only}]}));
        self.wait("attached", |status| {
            status["phase"] == "Online" && status["attachments"][0]["state"] == "Attached"
        });
    }

    pub(super) fn cut_off(&self) {
        self.patch(&json!({"attachments": null}));
        self.wait("detached", |status| status["attachments"][0].is_null());
    }

    /// Waits for a status, and returns it.
    pub(super) fn wait(&self, goal: &str, holds: impl Fn(&Value) -> bool) -> Value {
        self.machine
            .cluster
            .wait("volumes", &self.name, DEADLINE, goal, |object| holds(&object["status"]))
            .unwrap()["status"]
            .take()
    }

    /// Runs commands with the target path in `$pod`, and the path of the pod's data in `$data`.
    #[track_caller]
    pub(super) fn sh(&self, commands: &str) -> String {
        let file = if self.form == "block" { "" } else { "/data" };
        self.machine.sh(&format!("pod={}; data=$pod{file}; {commands}", self.pod))
    }

    pub(super) fn write(&self) {
        self.sh("dd if=pattern of=$data bs=256K conv=notrunc,fsync");
    }

    #[track_caller]
    pub(super) fn verify(&self) {
        self.sh("cmp -n 256K pattern $data");
    }

    #[track_caller]
    pub(super) fn mount(&self) {
        self.stage().and_then(|()| self.publish()).unwrap();
    }

    #[track_caller]
    pub(super) fn unmount(&self) {
        self.unpublish().and_then(|()| self.unstage()).unwrap();
    }

    pub(super) fn delete(self) {
        self.unmount();
        self.patch(&json!({"attachments": null}));
        crate::delete(self.machine.cluster, &self.name);
    }

    pub(super) fn stage(&self) -> Result<(), Status> {
        let request = v1::NodeStageVolumeRequest {
            volume_id: self.name.clone(),
            staging_target_path: self.staging(),
            volume_capability: Some(self.capability()),
            volume_context: self.context.clone(),
            publish_context: self.published.clone(),
        };
        self.machine.call(async |node| node.node_stage_volume(request).await).map(drop)
    }

    pub(super) fn publish(&self) -> Result<(), Status> {
        let request = v1::NodePublishVolumeRequest {
            volume_id: self.name.clone(),
            staging_target_path: self.staging(),
            target_path: self.pod.clone(),
            volume_capability: Some(self.capability()),
            volume_context: self.context.clone(),
            publish_context: self.published.clone(),
            readonly: self.read_only,
        };
        self.machine.call(async |node| node.node_publish_volume(request).await).map(drop)
    }

    pub(super) fn unpublish(&self) -> Result<(), Status> {
        let request =
            v1::NodeUnpublishVolumeRequest { volume_id: self.name.clone(), target_path: self.pod.clone() };
        self.machine.call(async |node| node.node_unpublish_volume(request).await).map(drop)
    }

    pub(super) fn unstage(&self) -> Result<(), Status> {
        let request = v1::NodeUnstageVolumeRequest {
            volume_id: self.name.clone(),
            staging_target_path: self.staging(),
        };
        self.machine.call(async |node| node.node_unstage_volume(request).await).map(drop)
    }

    /// Grows the volume to 512 MiB while it is mounted.
    pub(super) fn grow(&self) {
        assert!(!self.is_grown());
        self.patch(&json!({"size": "512Mi"}));
        self.wait("grown", |status| status["size"] == "512Mi");
        let request = v1::NodeExpandVolumeRequest {
            volume_id: self.name.clone(),
            volume_path: self.pod.clone(),
            capacity_range: Some(v1::CapacityRange { required_bytes: 512 << 20, limit_bytes: 0 }),
            ..Default::default()
        };
        let grown = self.machine.call(async |node| node.node_expand_volume(request).await).unwrap();
        assert_eq!(grown.capacity_bytes, 512 << 20);
        assert!(self.is_grown());
    }

    pub(super) fn is_grown(&self) -> bool {
        self.statistics().usage[0].total > 400 << 20
    }

    pub(super) fn is_abnormal(&self) -> bool {
        self.statistics().volume_condition.unwrap().abnormal
    }

    fn statistics(&self) -> v1::NodeGetVolumeStatsResponse {
        let request = v1::NodeGetVolumeStatsRequest {
            volume_id: self.name.clone(),
            volume_path: self.pod.clone(),
            ..Default::default()
        };
        self.machine.call(async |node| node.node_get_volume_stats(request).await).unwrap()
    }

    pub(super) fn patch(&self, spec: &Value) {
        kubectl(
            self.machine.cluster,
            &["patch", "bv", &self.name, "--type=merge", "--patch", &json!({"spec": spec}).to_string()],
        );
    }

    pub(super) fn staging(&self) -> String {
        format!("{}/{}.staging", self.machine.folder, self.name)
    }

    fn capability(&self) -> v1::VolumeCapability {
        let mount = MountVolume {
            fs_type: self.form.to_owned(),
            mount_flags: vec![self.options.to_owned()],
            ..Default::default()
        };
        v1::VolumeCapability {
            access_type: Some(if self.form == "block" {
                AccessType::Block(BlockVolume {})
            } else {
                AccessType::Mount(mount)
            }),
            access_mode: Some(AccessMode { mode: access_mode::Mode::SingleNodeMultiWriter.into() }),
        }
    }
}

fn manifest(kind: &str, name: &str, spec: &Value) -> String {
    json!({"apiVersion": "basalt.storage/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        .to_string()
}
