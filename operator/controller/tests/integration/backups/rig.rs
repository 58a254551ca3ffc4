//! The planner of backups against the real model, with objects, movers and a store in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use basalt_calls::{
    BackupId, BackupInfo, BackupPage, Failure, FailureKind, JobState, Outcome, Task, Verdict,
};
use basalt_controller::control_plane::{ControlPlane as _, ControlPlaneError};
use basalt_crds::{Backup, BackupTarget, FINALIZER, Volume};
use basalt_model::{Mutation, RequestId, VolumeId, VolumeState};
use basalt_plan::backup::{Action, Change, Object, Planner, Problem, Records, Reply, View};
use basalt_plan::{Definition, Intent, ObservedVolume, Progress, Seen, node_spec, plan_volume};
use futures::FutureExt as _;
use k8s_openapi::jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::world::{Control, Faults};

pub(super) struct Rig {
    pub(super) control: Control,
    /// By name, of all kinds.
    pub(super) objects: BTreeMap<String, Value>,
    /// In the order of publication.
    pub(super) store: Vec<BackupInfo>,
    /// Backup and base of each sealed import.
    pub(super) sealed: BTreeMap<VolumeId, (BackupId, Option<BackupId>)>,
    /// Lost blocks of snapshots and imports.
    pub(super) lost: BTreeMap<VolumeId, u64>,
    pub(super) events: Vec<String>,
    pub(super) definition: Definition,
    pub(super) is_store_down: bool,
    /// False if the planner sees no node.
    pub(super) has_nodes: bool,
    /// State that the planner sees of each snapshot, in place of the true one.
    pub(super) snapshot_state: Option<VolumeState>,
    /// Failure of each verification, and of each restore whose backup exists.
    pub(super) fetch_failure: Option<FailureKind>,
    pub(super) list_failure: Option<FailureKind>,
    /// Number of the probes that were allowed to write.
    pub(super) writing_probes: usize,
    pub(super) verifications: usize,
    pub(super) damaged: Option<BackupId>,
    /// True if a deletion succeeds only together with another.
    pub(super) is_store_full: bool,
    /// Names of the backups that their mover keeps queued.
    pub(super) large: Vec<&'static str>,
    /// Number of restores of the control plane that the snapshots show.
    pub(super) restores: u64,
    pub(super) now: Timestamp,
    pub(super) actions: usize,
    /// Number of the action after which the operator dies, without its answer.
    pub(super) crash_at: usize,
    planner: Planner,
    uptime: Duration,
    serial: u128,
}

impl Rig {
    /// Returns a cluster with the volume `data` and the target `t`.
    pub(super) fn new() -> Self {
        let mut rig = Self {
            control: Control::new(Arc::new(Faults::new(None)), None),
            objects: BTreeMap::new(),
            store: Vec::new(),
            sealed: BTreeMap::new(),
            lost: BTreeMap::new(),
            events: Vec::new(),
            definition: Definition::default(),
            is_store_down: false,
            has_nodes: true,
            snapshot_state: None,
            fetch_failure: None,
            list_failure: None,
            writing_probes: 0,
            verifications: 0,
            damaged: None,
            is_store_full: false,
            large: Vec::new(),
            restores: 0,
            now: Timestamp::UNIX_EPOCH,
            actions: 0,
            crash_at: 0,
            planner: Planner::default(),
            uptime: Duration::ZERO,
            serial: 0,
        };
        let spec = parse(&json!({
            "address": "127.0.0.1",
            "listeners": [{"name": "tcp", "bind": "127.0.0.1:4420"}],
            "pools": [{"name": "pool", "disks": ["/disks/a"]}],
        }));
        rig.mutate(Mutation::PutNode {
            name: "n".parse().unwrap(),
            uid: None,
            spec: node_spec(&spec).unwrap(),
        })
        .unwrap();
        rig.create("BackupTarget", "t", json!({"url": "s3://bucket"}));
        rig.create("Volume", "data", json!({"size": "1Gi", "thin": true}));
        rig.until(|rig| rig.status("data")["phase"] == "Online");
        rig
    }

    pub(super) fn create(&mut self, kind: &str, name: &str, spec: Value) -> &mut Value {
        self.serial += 1;
        let (uid, finalizers) =
            (Uuid::from_u128(self.serial).to_string(), (kind == "Volume").then_some([FINALIZER]));
        let metadata = json!({"name": name, "uid": uid, "generation": 1, "finalizers": finalizers});
        self.objects
            .entry(name.to_owned())
            .or_insert(json!({"kind": kind, "metadata": metadata, "spec": spec}))
    }

    /// Returns an object's spec for a change.
    pub(super) fn edit(&mut self, name: &str) -> &mut Value {
        let object = self.objects.get_mut(name).unwrap();
        object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_u64().unwrap() + 1);
        &mut object["spec"]
    }

    /// Deletes a Backup, and waits until it is gone.
    pub(super) fn delete(&mut self, name: &str) {
        self.objects.get_mut(name).unwrap()["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
        self.until(|rig| !rig.objects.contains_key(name));
    }

    pub(super) fn status(&self, name: &str) -> &Value {
        &self.objects[name]["status"]
    }

    pub(super) fn snapshots(&self) -> Vec<VolumeId> {
        self.control.state().snapshots().keys().copied().collect()
    }

    #[track_caller]
    pub(super) fn until(&mut self, holds: impl Fn(&Self) -> bool) {
        for _ in 0..100 {
            if holds(self) {
                return;
            }
            self.round();
        }
        panic!("the goal is not reached: {:#}", json!(self.objects));
    }

    /// Gives the daemon, the plans of the volumes and the planner one turn each.
    pub(super) fn round(&mut self) {
        self.uptime += Duration::from_secs(3);
        let state = self.control.state();
        // The daemon of the model would report an empty import as complete.
        if state
            .snapshots()
            .values()
            .all(|it| it.import.is_none() || it.is_going() || self.sealed.contains_key(&it.id))
        {
            self.control.daemons_work();
        }
        self.list::<Volume>("Volume").iter().for_each(|volume| self.reconcile(volume));
        let state = self.control.state();
        let (targets, backups) = (self.list::<BackupTarget>("BackupTarget"), self.list::<Backup>("Backup"));
        let (objects, mut snapshots) = (self.list("Volume"), state.snapshots().to_map());
        for (id, snapshot) in &mut snapshots {
            let snapshot = Arc::make_mut(snapshot);
            snapshot.epoch.incarnation += self.restores;
            if let Some(state) = &self.snapshot_state {
                snapshot.state = state.clone();
            }
            snapshot.integrity.get_or_insert_default().lost = self.lost.get(id).copied().unwrap_or(0);
        }
        let none = BTreeMap::new();
        let nodes = if self.has_nodes { state.nodes() } else { &none };
        let actions = self.planner.plan(View {
            targets: &targets,
            backups: &backups,
            objects: &objects,
            records: Records { nodes, volumes: &state.volumes().to_map(), snapshots: &snapshots },
            level: state.level(),
            now: self.now,
            uptime: self.uptime,
        });
        for (subject, action) in actions {
            let result = self.take(action);
            self.actions += 1;
            if self.actions == self.crash_at {
                self.planner = Planner::default();
                return;
            }
            self.planner.record(&subject, result, self.uptime);
        }
    }

    fn list<K: DeserializeOwned>(&self, kind: &str) -> Vec<Arc<K>> {
        self.objects
            .values()
            .filter(|object| object["kind"] == kind)
            .map(|object| Arc::new(parse(object)))
            .collect()
    }

    fn reconcile(&mut self, volume: &Volume) {
        let (state, name) = (self.control.state(), volume.metadata.name.as_ref().unwrap());
        let by_name = state.volume_named(&name.parse().unwrap()).cloned();
        let found = ObservedVolume {
            by_id: by_name.clone(),
            by_name,
            released: None,
            trashed: None,
            node: None,
            proofs: Default::default(),
            space: None,
        };
        let seen = Seen::Answered { cluster: state.cluster().unwrap(), found };
        let plan = plan_volume(volume, &self.definition, &seen, &Progress::default(), Timestamp::UNIX_EPOCH);
        if let Some(status) = plan.status {
            self.objects.get_mut(name).unwrap()["status"] = json!(status);
        }
        if let Some(intent) = plan.intent {
            self.mutate(intent.mutation).unwrap();
        }
    }

    pub(super) fn mutate(&mut self, mutation: Mutation) -> Result<Reply, Problem> {
        self.serial += 1;
        let intent = Intent { request: RequestId::new(format!("test-{}", self.serial)).unwrap(), mutation };
        match self.control.carry_out(&intent).now_or_never().unwrap() {
            Err(ControlPlaneError::Rejected(rejection)) => Err(rejection.into()),
            answer => answer.map(|()| Reply::Done).map_err(Problem::no_mover),
        }
    }

    fn take(&mut self, action: Action) -> Result<Reply, Problem> {
        match action {
            Action::Write(object, change, events) => {
                let name = match &object {
                    Object::Target(it) => &it.metadata.name,
                    Object::Backup(it) => &it.metadata.name,
                    Object::Volume(it) => &it.metadata.name,
                };
                let stored = self.objects.get_mut(name.as_ref().unwrap()).unwrap();
                match change {
                    Change::Status(status) => stored["status"] = status,
                    Change::Metadata(patch) => {
                        stored["metadata"].as_object_mut().unwrap().extend(patch.as_object().unwrap().clone())
                    }
                }
                self.objects.retain(|_, object| object["metadata"]["finalizers"] != json!([]));
                self.events.extend(events.into_iter().map(|event| event.reason));
                Ok(Reply::Done)
            }
            Action::Mutate(mutation) => self.mutate(*mutation),
            Action::MarkExpendable(id) => {
                self.control.apply(basalt_model::Body::MarkExpendable { id });
                Ok(Reply::Marked)
            }
            Action::Run(work) => {
                if let Task::Backup { description, .. } = &work.task
                    && self.large.contains(&description.name.as_str())
                {
                    return Ok(Reply::Job(Box::new(JobState::Queued)));
                }
                self.writing_probes += usize::from(work.task == Task::Probe && !work.target.spec.read_only);
                let failed = |kind| JobState::Failed(Failure::new(kind, "the job failed"));
                Ok(Reply::Job(Box::new(self.run(work.task).map_or_else(failed, JobState::Done))))
            }
            Action::ReadDefinition => Ok(Reply::Definition(self.definition.clone())),
            Action::WrapKey(..) | Action::SupplyKey(..) => panic!("no target has a key"),
        }
    }

    fn run(&mut self, task: Task) -> Result<Outcome, FailureKind> {
        if self.is_store_down {
            return Err(FailureKind::Unavailable);
        }
        Ok(match task {
            Task::Probe => Outcome::Probed { folder_id: None },
            Task::Backup { id, snapshot, taken_at_ms, description, key } => {
                if self.find(id).is_err() {
                    let size = self.control.state().snapshots()[&snapshot].size.0;
                    let info = BackupInfo {
                        id,
                        taken_at_ms,
                        size,
                        block_size: 512,
                        snapshot,
                        stored_bytes: 1,
                        sent_bytes: 1,
                        description,
                        key,
                        key_id: None,
                    };
                    self.store.push(info.with_lost_blocks(self.lost.get(&snapshot).copied().unwrap_or(0)));
                }
                self.find(id)?
            }
            Task::Describe { id } => self.find(id)?,
            Task::Restore { id, snapshot, base } => {
                self.find(id)?;
                self.fetch_failure.map_or(Ok(()), Err)?;
                let begins_as = self.control.state().snapshots()[&snapshot].import.as_ref().unwrap().base;
                assert!(
                    self.sealed.contains_key(&snapshot) || base == begins_as.map(|it| self.sealed[&it].0)
                );
                assert_eq!(self.sealed.entry(snapshot).or_insert((id, base)).0, id);
                Outcome::Restored
            }
            Task::Verify { history, form } => {
                assert_eq!(form, basalt_calls::VerdictForm::Typed, "the rig is at the newest level");
                self.fetch_failure.map_or(Ok(()), Err)?;
                self.verifications += 1;
                let mut verdict = Verdict::default();
                for id in self.store.iter().map(|info| info.id).filter(|id| id.history == history) {
                    verdict.add(
                        id.backup,
                        if self.damaged == Some(id) { Err("rot".to_owned()) } else { Ok(()) },
                    );
                }
                form.outcome(verdict)
            }
            Task::Delete { others, .. } if self.is_store_full && others.is_empty() => {
                return Err(FailureKind::NoSpace);
            }
            Task::Delete { id, .. } => {
                self.is_store_full = false;
                self.store.retain(|info| info.id != id);
                Outcome::Deleted
            }
            Task::List { .. } => {
                self.list_failure.map_or(Ok(()), Err)?;
                Outcome::Page(BackupPage {
                    backups: self.store.iter().rev().cloned().collect(),
                    ..BackupPage::default()
                })
            }
            task => panic!("{task:?} is unknown"),
        })
    }

    fn find(&self, id: BackupId) -> Result<Outcome, FailureKind> {
        let found = self.store.iter().find(|info| info.id == id).ok_or(FailureKind::NotFound)?;
        Ok(Outcome::Backup(Box::new(found.clone())))
    }
}

fn parse<T: DeserializeOwned>(value: &Value) -> T {
    serde_json::from_value(value.clone()).unwrap()
}
