//! Backup objects, and an operator that carries out the production planner's actions for them and for
//! standbys. The nodes do its jobs with the production mover, on one store in memory.

use crate::control::Event;
use crate::control::world::Caller;
use crate::event;
use crate::replication::encryption::{origin, wrap};
use crate::replication::volume::node_number;
use crate::replication::world::World;
use basalt_backup::memory::MemoryStore;
use basalt_calls::{BackupKey, BackupWrap, Failure, JobState, Keyring, Outcome, Progress, Task};
use basalt_clock::Random;
use basalt_crds::{Backup, BackupTarget};
use basalt_model::{KeyChange, KeyId, Mutation};
use basalt_mover::Attempt;
use basalt_plan::backup::{Action, Change, Object, Planner, Problem, Records, Reply, View, Work};
use basalt_plan::{Definition, Rejection, RejectionKind};
use k8s_openapi::serde::Serialize;
use k8s_openapi::serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// Passes after which the operator restarts, on average.
const PASSES_PER_LIFE: u64 = 150;

/// Objects of backups, their store, and the memory of the operator and of the movers.
#[derive(Default)]
pub(super) struct BackupObjects {
    pub(super) targets: Vec<Arc<BackupTarget>>,
    pub(super) backups: Vec<Arc<Backup>>,
    store: Rc<MemoryStore>,
    planner: Planner,
    /// Actions that wait for the control plane, with their subjects.
    waiting: VecDeque<(String, Request)>,
    /// Action that the control plane has.
    sent: Option<(String, Request)>,
    /// Jobs by node and name.
    jobs: BTreeMap<(usize, String), Job>,
}

enum Request {
    Mutate(Box<Mutation>, Reply),
    Mark(basalt_model::VolumeId),
}

struct Job {
    task: Task,
    run: basalt_reactor::Task<Result<Outcome, Failure>>,
    /// Shared with the job until it ends, or its daemon does.
    life: Rc<()>,
}

impl BackupObjects {
    /// Gives the planner the control plane's answer to the action that was sent.
    pub(super) fn take_answer(&mut self, refusals: &[(Mutation, String)], uptime: Duration) {
        let Some((subject, request)) = self.sent.take() else { return };
        let result = match request {
            Request::Mark(_) => Ok(Reply::Marked),
            Request::Mutate(mutation, reply) => {
                match refusals.iter().find(|(refused, _)| *refused == *mutation) {
                    Some((_, message)) => {
                        Err(Rejection { kind: RejectionKind::Precondition, message: message.clone() }.into())
                    }
                    None => Ok(reply),
                }
            }
        };
        self.planner.record(&subject, result, uptime);
    }
}

impl World {
    /// Plans backups and standbys once. The administrator must be idle. Returns true if another pass may have
    /// work at once.
    pub(super) fn run_backups(&mut self) -> bool {
        let (now, uptime) = (self.wall_time(), self.uptime());
        let objects = self.objects.as_mut().expect("the operator runs");
        let volumes = Vec::from_iter(objects.volumes.values().cloned().map(Arc::new));
        let BackupObjects { targets, backups, planner, waiting, .. } = &mut objects.backups;
        if self.random.chance(1, PASSES_PER_LIFE) {
            event!("the operator of backups restarts");
            (*planner, *waiting) = Default::default();
        }
        let state = &self.state;
        let (recorded, snapshots) = (state.volumes().to_map(), state.snapshots().to_map());
        let records = Records { nodes: state.nodes(), volumes: &recorded, snapshots: &snapshots };
        let view = View { targets, backups, objects: &volumes, records, level: state.level(), now, uptime };
        let actions = planner.plan(view);
        let has_acted = !actions.is_empty();
        for (subject, action) in actions {
            if let Some(result) = self.take(&subject, action) {
                self.backup_objects().planner.record(&subject, result, uptime);
            }
        }
        let Some((subject, request)) = self.backup_objects().waiting.pop_front() else { return has_acted };
        match &request {
            Request::Mutate(mutation, _) => self.ask((**mutation).clone()),
            Request::Mark(id) => {
                self.control.admin.mark = Some(*id);
                self.control.scheduler.after(Duration::ZERO, Event::Wake(Caller::Admin, 0));
            }
        }
        self.backup_objects().sent = Some((subject, request));
        true
    }

    pub(super) fn backup_objects(&mut self) -> &mut BackupObjects {
        &mut self.objects_mut().backups
    }

    /// Returns the result of an action, or queues it for the control plane.
    fn take(&mut self, subject: &str, action: Action) -> Option<Result<Reply, Problem>> {
        let wrapped = |id: &KeyId| self.state.keys().get(id).and_then(|key| key.wrapped.as_ref());
        let request = match action {
            Action::Write(object, change, _) => {
                self.write_object(&object, change);
                return Some(Ok(Reply::Done));
            }
            Action::Run(work) => return Some(self.poll_job(*work).map(|state| Reply::Job(Box::new(state)))),
            Action::ReadDefinition => return Some(Ok(Reply::Definition(Definition::default()))),
            Action::WrapKey(_, id) => {
                let wrap =
                    wrapped(&id).map(|key| BackupWrap { check: key.check, wrap: origin(key).0.into() });
                return Some(wrap.map(Reply::Wrapped).ok_or_else(|| Problem::no_key("the key is unknown")));
            }
            Action::SupplyKey(_, _, id) if wrapped(&id).is_some() => return Some(Ok(Reply::Supplied(id))),
            Action::SupplyKey(_, stored, id) => {
                let origin = KeyId(Uuid::from_slice(&stored.wrap).expect("the store keeps wraps"));
                let change = Mutation::ChangeKey { id, change: KeyChange::Wrapped(wrap(id, origin, 1)) };
                Request::Mutate(Box::new(change), Reply::Supplied(id))
            }
            Action::Mutate(mutation) => Request::Mutate(mutation, Reply::Done),
            Action::MarkExpendable(id) => Request::Mark(id),
        };
        self.backup_objects().waiting.push_back((subject.to_owned(), request));
        None
    }

    fn write_object(&mut self, object: &Object, change: Change) {
        event!("the operator of backups writes {change:?}");
        let objects = self.objects.as_mut().expect("the operator runs");
        match object {
            Object::Target(target) => objects.backups.targets = vec![Arc::new(changed(&**target, change))],
            Object::Volume(volume) => {
                let name = volume.metadata.name.clone().unwrap_or_default();
                objects.volumes.insert(name, changed(&**volume, change));
            }
            Object::Backup(backup) => {
                let (backups, new) = (&mut objects.backups.backups, changed(&**backup, change));
                backups.retain(|other| other.metadata.name != new.metadata.name);
                let is_gone = new.metadata.finalizers.as_ref().is_some_and(Vec::is_empty);
                backups.extend((!is_gone).then(|| Arc::new(new)));
            }
        }
    }

    /// Starts a job, or asks for its state, as a node call does.
    fn poll_job(&mut self, Work { node, name, task, .. }: Work) -> Result<JobState, Problem> {
        let (node, nonce) = (node_number(&node), self.random.next_u64().into());
        let running = self.nodes[node].agent().zip(self.nodes[node].handle()).filter(|_| self.is_heard(node));
        let (agent, handle) = running.ok_or_else(|| Problem::no_mover("the node does not answer"))?;
        let (key, objects) = ((node, name), &mut self.objects.as_mut().expect("the operator runs").backups);
        if let Some(mut job) = objects.jobs.remove(&key).filter(|job| job.task == task) {
            if let Some(result) = job.run.take_output() {
                event!("job {key:?} ends with {result:?}");
                return Ok(result.map_or_else(JobState::Failed, JobState::Done));
            }
            if Rc::strong_count(&job.life) > 1 {
                objects.jobs.insert(key, job);
                return Ok(JobState::Running { progress: Progress::default() });
            }
        }
        let (store, life, asked) = (Rc::clone(&objects.store), Rc::new(()), task.clone());
        let backup_key = BackupKey::parse(&[1; 32]).expect("the key has 32 bytes");
        store.keyring.replace(Keyring::default().encrypting(&backup_key));
        let held = Rc::clone(&life);
        let run = handle.spawn(async move {
            let (_held, snapshots) = (held, &agent.snapshot_access());
            drop(agent);
            let (store, progress) = (&*store, &|_, _| ());
            Attempt { store, snapshots, nonce, progress, count_read: drop, count_written: drop }
                .run(asked)
                .await
        });
        objects.jobs.insert(key, Job { task, run, life });
        self.fleet.poke(self.nodes[node].machine);
        Ok(JobState::Queued)
    }
}

/// Makes an object from its JSON.
pub(super) fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid object")
}

fn changed<T: Serialize + DeserializeOwned>(object: &T, change: Change) -> T {
    let mut object = json!(object);
    match change {
        Change::Status(status) => object["status"] = status,
        Change::Metadata(patch) => {
            patch
                .as_object()
                .into_iter()
                .flatten()
                .for_each(|(key, value)| object["metadata"][key] = value.clone());
        }
    }
    parse(object)
}
