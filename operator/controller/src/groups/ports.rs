//! Effects of an attempt on the apiserver and the control plane.

use std::collections::BTreeSet;
use std::time::Duration;

use basalt_calls::{Answer, Call, HoldCall, HoldState};
use basalt_client::Reason;
use basalt_crds::quiesce::Mode;
use basalt_crds::{GroupSnapshot, GroupSnapshotStatus};
use basalt_model::{Mutation, NodeName, SnapshotName, VolumeId, VolumeState};
use basalt_plan::group::attempt::{AttemptError, Ports, Target, deletions, snapshot_names};
use basalt_plan::quiesce::Outcome;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::{GroupError, Groups};

/// Interval of the checks whether a snapshot is taken. Hosts wait meanwhile.
const TAKEN_POLL: Duration = Duration::from_millis(25);

impl Ports for Groups<'_> {
    type Error = GroupError;

    fn lacks_room(error: &GroupError) -> bool {
        matches!(error, GroupError::Control(error) if error.reason() == Some(Reason::Exhausted))
    }

    async fn quiesced<T>(
        &self,
        group: &GroupSnapshot,
        volumes: &BTreeSet<String>,
        capture: impl Future<Output = Result<T, GroupError>>,
    ) -> Result<(T, Option<Outcome>), GroupError> {
        let mut session = self.quiescer.session(Mode::of(&group.metadata)?, volumes).await?;
        session.begin().await;
        let captured = capture.await;
        session.thaw(captured.is_ok()).await;
        let outcome = session.outcome();
        session.end().await;
        Ok((captured?, outcome))
    }

    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn save(&self, group: &mut GroupSnapshot, status: GroupSnapshotStatus) -> Result<(), GroupError> {
        let metadata = json!({"uid": group.uid(), "resourceVersion": group.resource_version()});
        let patch = Patch::Merge(json!({"metadata": metadata, "status": status}));
        let (api, name, params) = (self.api(), group.name_any(), PatchParams::default());
        *group = self.leadership.within(api.patch_status(&name, &params, &patch)).await??;
        for ready in &status.conditions {
            tracing::info!(group = name, reason = ready.reason, "{}", ready.message);
        }
        Ok(())
    }

    async fn target(&self, name: &str) -> Result<Target, GroupError> {
        Ok(Target::of(name, self.control.get_volume(&name.parse()?).await?.as_ref())?)
    }

    async fn hold(&self, node: &NodeName, call: HoldCall) -> Result<HoldState, GroupError> {
        match self.control.relay(node, &Call::Hold(call)).await? {
            Answer::Hold(state) => Ok(state),
            _ => Ok(HoldState::Broken),
        }
    }

    async fn snapshot(&self, name: &str, token: &str, volume: &str) -> Result<VolumeId, GroupError> {
        let (name, uid) = (name.parse::<SnapshotName>()?, Some(token.parse()?));
        let create =
            Mutation::CreateSnapshot { name: name.clone(), uid, volume: volume.parse()?, adopt: None };
        self.leadership.within(self.control.change_once(&create)).await??;
        // The attempt's timeout bounds this loop.
        loop {
            let snapshot = self.control.get_snapshot(&name).await?.ok_or(AttemptError::Interrupted)?;
            if let VolumeState::Faulted { message, .. } = snapshot.state {
                return Err(GroupError::Faulted { volume: volume.to_owned(), message });
            }
            if snapshot.is_usable() {
                return Ok(snapshot.id);
            }
            tokio::time::sleep(TAKEN_POLL).await;
        }
    }

    async fn discard(&self, group: &GroupSnapshot, last: u32) -> Result<(), GroupError> {
        if last == 0 {
            return Ok(());
        }
        // No cache is read: a snapshot that it lacks would stay permanently, without an object.
        let mut snapshots = Vec::new();
        match snapshot_names(group, last) {
            Some(names) => {
                for name in names {
                    let Ok(name) = name.parse::<SnapshotName>() else { continue };
                    snapshots.extend(self.control.get_snapshot(&name).await?);
                }
            }
            None => snapshots = self.control.snapshots().all().await?.items,
        }
        for deletion in deletions(group, last, snapshots.iter()) {
            self.leadership.within(self.control.change_once(&deletion)).await??;
        }
        Ok(())
    }
}
