//! Execution of the planner's actions. Only this file and `tokens` see credentials and keys.

use std::collections::BTreeMap;

use basalt_calls::{Answer, Call, Identity, Job, JobState, Task};
use basalt_client::ClientError;
use basalt_crds::{Backup, BackupTarget, FIELD_MANAGER, Volume};
use basalt_model::{FeatureLevel, Mutation};
use basalt_plan::backup::{Action, BackupKeys, Change, Object, Problem, Reply, Work, audience, store_config};
use basalt_plan::{Event, RejectionKind};
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Api, Resource as _};
use kube_runtime::reflector::Store as Cache;
use serde_json::json;
use zeroize::Zeroizing;

use super::Backups;
use crate::control_plane::{ControlPlane as _, ControlPlaneError};
use crate::{grpc, keys, meters};

impl Backups<'_> {
    /// Takes an action within this process's lease, which is also its deadline.
    pub(super) async fn take(
        &self,
        subject: &str,
        action: Action,
        backups: &Cache<Backup>,
    ) -> Result<Reply, Problem> {
        if let Action::Mutate(mutation) = &action
            && matches!(**mutation, Mutation::CreateSnapshot { .. })
            && let Some(backup) = backups.find(|backup| backup.metadata.uid.as_deref() == Some(subject))
        {
            return Box::pin(self.take_snapshot(Backup::clone(&backup), mutation)).await;
        }
        let result = self.context.leadership.within(Box::pin(self.dispatch(action))).await;
        result.unwrap_or_else(|_| Err(Problem::no_mover("the operator's request was not answered in time")))
    }

    /// Takes the snapshot of a backup. Quiescing its volume may outlast a lease, and has its own deadlines.
    async fn take_snapshot(&self, mut backup: Backup, create: &Mutation) -> Result<Reply, Problem> {
        let request =
            Box::pin(async { self.client.change_once(create).await.map(drop).map_err(grpc::translate) });
        let answer = self.context.quiescer.around(&*self.context.control, &mut backup, create, request).await;
        counted(create.verb(), answer.map_err(Problem::no_mover)?.err(), Reply::Done)
    }

    async fn dispatch(&self, action: Action) -> Result<Reply, Problem> {
        match action {
            Action::Write(object, change, events) => self.write(&object, change, &events).await,
            Action::Mutate(mutation) => {
                answered(mutation.verb(), self.client.change_once(&mutation).await.err(), Reply::Done)
            }
            Action::MarkExpendable(id) => {
                answered("mark_expendable", self.client.mark_expendable(id).await.err(), Reply::Marked)
            }
            Action::Run(work) => self.poll(*work).await,
            Action::WrapKey(target, id) => {
                let backup_key = self.backup_keys(&target).await?.current()?.clone();
                let key = keys::data_key(self.client, self.key_stores, id).await.map_err(Problem::no_key)?;
                Ok(Reply::Wrapped(backup_key.wrap(&key)))
            }
            Action::SupplyKey(target, wrap, id) => {
                let key = self.backup_keys(&target).await?.unwrap(&wrap)?;
                keys::supply_import_key(self.client, self.key_stores, id, &key)
                    .await
                    .map_err(Problem::no_key)?;
                Ok(Reply::Supplied(id))
            }
            Action::ReadDefinition => Ok(Reply::Definition(self.context.store.definition::<Backup>().await)),
        }
    }

    async fn write(&self, object: &Object, change: Change, events: &[Event]) -> Result<Reply, Problem> {
        let (resource, metadata) = match object {
            Object::Target(it) => (ApiResource::erase::<BackupTarget>(&()), it.meta()),
            Object::Backup(it) => (ApiResource::erase::<Backup>(&()), it.meta()),
            Object::Volume(it) => (ApiResource::erase::<Volume>(&()), it.meta()),
        };
        let api = Api::<DynamicObject>::all_with(self.kube.clone(), &resource);
        let (kind, name) = (&resource.kind, metadata.name.as_deref().unwrap_or_default());
        let written = match change {
            Change::Status(status) => {
                let metadata =
                    json!({"name": name, "uid": metadata.uid, "resourceVersion": metadata.resource_version});
                let patch = json!({"apiVersion": resource.api_version, "kind": kind, "metadata": metadata, "status": status});
                api.patch_status(name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(&patch))
                    .await
            }
            Change::Metadata(mut patch) => {
                patch["resourceVersion"] = json!(metadata.resource_version);
                api.patch(name, &PatchParams::default(), &Patch::Merge(&json!({"metadata": patch}))).await
            }
        };
        match written {
            Ok(_) => (),
            // The cache was behind.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => return Ok(Reply::Done),
            Err(error) => {
                tracing::warn!(kind, name, %error, "a write failed; will try again");
                return Err(Problem::no_mover(error));
            }
        }
        for event in events {
            tracing::info!(kind, name, reason = event.reason, "{}", event.note);
            let published = match object {
                Object::Target(it) => self.recorder.publish::<BackupTarget>(it, event).await,
                Object::Backup(it) => self.recorder.publish::<Backup>(it, event).await,
                Object::Volume(it) => self.recorder.publish::<Volume>(it, event).await,
            };
            if published.is_err() {
                meters::event_lost();
            }
        }
        Ok(Reply::Done)
    }

    /// Starts or polls a job, with the credentials as they are now.
    async fn poll(&self, Work { node, name, target, task }: Work) -> Result<Reply, Problem> {
        let mut entries = self.secret(target.spec.credentials_secret.as_deref()).await?;
        if let Some(audience) = audience(&target) {
            entries.insert(Identity::TOKEN_ENTRY.to_owned(), self.tokens.get(audience).await?);
        }
        let store = store_config(&target, &|entry| entries.get(entry).map(|bytes| bytes.to_vec()));
        let mut store = store.map_err(Problem::invalid_target)?;
        if target.spec.key_secret.is_some() {
            let control = &self.context.control;
            if matches!(task, Task::Backup { .. }) && control.level() < FeatureLevel::ENCRYPTED_BACKUPS {
                // A level that is out of date would leave the backup in clear.
                control.cluster().await.map_err(Problem::no_mover)?;
            }
            store.keys = self.backup_keys(&target).await?.for_task(&task, control.level())?;
        }
        let call = Call::from(Job::new(name, store, task));
        let mut state = match self.context.control.call_node(&node, &call).await {
            Ok(Answer::Job(state)) => state,
            Ok(Answer::Failed(failure)) => Box::new(JobState::Failed(failure)),
            Ok(_) => return Err(Problem::no_mover(format!("node {node} did not answer with a job's state"))),
            Err(ControlPlaneError::Rejected(old)) if old.kind == RejectionKind::Unsupported => {
                return Err(old.into());
            }
            Err(error) => return Err(Problem::no_mover(error)),
        };
        if let JobState::Failed(failure) = &mut *state {
            failure.message = format!("node {node}: {}", failure.message);
        }
        Ok(Reply::Job(state))
    }

    async fn backup_keys(&self, target: &BackupTarget) -> Result<BackupKeys, Problem> {
        Ok(BackupKeys::new(&self.secret(target.spec.key_secret.as_deref()).await?))
    }

    /// Returns the entries of a Secret; none without a name.
    async fn secret(&self, name: Option<&str>) -> Result<BTreeMap<String, Zeroizing<Vec<u8>>>, Problem> {
        let Some(name) = name else { return Ok(BTreeMap::new()) };
        let unreadable = |cause: &str| format!("cannot read the Secret {}/{name}: {cause}", self.namespace);
        match self.secrets.get(name).await {
            Ok(secret) => Ok(secret
                .data
                .into_iter()
                .flatten()
                .map(|(key, value)| (key, Zeroizing::new(value.0)))
                .collect()),
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => {
                Err(Problem::invalid_target(unreadable(&status.message)))
            }
            Err(error) => Err(Problem::no_mover(unreadable(&basalt_client::root_cause(&error)))),
        }
    }
}

/// Counts a request to the control plane, and returns `reply` unless it has failed.
fn answered(verb: &'static str, error: Option<ClientError>, reply: Reply) -> Result<Reply, Problem> {
    counted(verb, error.map(grpc::translate), reply)
}

fn counted(verb: &'static str, error: Option<ControlPlaneError>, reply: Reply) -> Result<Reply, Problem> {
    meters::asked(verb, error.as_ref());
    match error {
        None => Ok(reply),
        Some(ControlPlaneError::Rejected(rejection)) => Err(rejection.into()),
        Some(error) => Err(Problem::no_mover(error)),
    }
}
