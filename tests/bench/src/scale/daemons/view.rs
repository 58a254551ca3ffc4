//! The volumes of a cluster, from a watch. Polled lists would blur short times, and load the member.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use basalt_client::{Event, Watch};
use basalt_model::{NodeName, Replication, Revision, Volume, VolumeName};
use tokio::runtime::Handle;

use crate::volume::cluster::{Cluster, WAIT_LIMIT};

/// Last known state of each volume. The rig deletes none.
pub(super) struct View {
    pub(super) upsets: Upsets,
    volumes: BTreeMap<VolumeName, Volume>,
    /// Number of volumes that a wait needs.
    expected: usize,
    watch: Watch,
    runtime: Handle,
}

/// Changes that a cluster without faults does not make, counted since the view was opened.
#[derive(Default)]
pub(super) struct Upsets {
    /// Epochs after a volume's first target.
    pub(super) epochs: u64,
    pub(super) dropped_replicas: u64,
}

impl View {
    /// Reads all volumes.
    pub(super) fn open(cluster: &Cluster) -> Result<Self> {
        let (watch, runtime) = (cluster.client.watch(Revision(0)), cluster.runtime.handle().clone());
        let mut view =
            Self { upsets: Upsets::default(), volumes: BTreeMap::new(), expected: 0, watch, runtime };
        let deadline = Instant::now() + WAIT_LIMIT;
        while !matches!(view.next(deadline)?.context("the watch lists no volumes")?, Event::Synced(_)) {}
        Ok(view)
    }

    /// Makes later waits last until this many volumes exist.
    pub(super) fn expect(&mut self, volumes: usize) {
        self.expected = volumes;
    }

    pub(super) fn describe_targets(&self, node: &NodeName) -> String {
        let targets = self.volumes.values().filter(|volume| volume.placement.node == *node).count();
        format!("{node} had {targets} of {} targets", self.volumes.len())
    }

    /// Waits until all volumes have reached a goal. Returns the last one, or `None` if there was no wait.
    pub(super) fn until(&mut self, goal: impl Fn(&Volume) -> bool) -> Result<Option<Volume>> {
        let (deadline, mut last) = (Instant::now() + WAIT_LIMIT, None);
        while self.volumes.len() < self.expected || !self.volumes.values().all(&goal) {
            match self.next(deadline)? {
                Some(Event::Volume(volume)) => last = Some(*volume),
                Some(_) => {}
                None => {
                    let late = self.volumes.values().find(|volume| !goal(volume));
                    bail!("a volume is not ready after {WAIT_LIMIT:?}: {late:?}");
                }
            }
        }
        Ok(last)
    }

    /// Applies all changes until a moment.
    pub(super) fn follow(&mut self, end: Instant) -> Result<()> {
        while self.next(end)?.is_some() {}
        Ok(())
    }

    /// Applies the next event, and returns it. Returns `None` at the deadline.
    fn next(&mut self, deadline: Instant) -> Result<Option<Event>> {
        let watch = &mut self.watch;
        let next = async { tokio::time::timeout_at(deadline.into(), watch.next()).await };
        let event = self.runtime.block_on(next).ok().transpose()?;
        if let Some(Event::Volume(volume)) = &event
            && let Some(before) = self.volumes.insert(volume.name.clone(), Volume::clone(volume))
        {
            self.upsets.count(&before, volume);
        }
        Ok(event)
    }
}

impl Upsets {
    fn count(&mut self, before: &Volume, after: &Volume) {
        let (Some(old), Some(new)) = (&before.replication, &after.replication) else { return };
        self.epochs += u64::from(after.epoch != before.epoch && new.last_move.is_some());
        self.dropped_replicas += dropped(old, new) as u64;
    }
}

fn dropped(old: &Replication, new: &Replication) -> usize {
    old.members().filter(|member| new.members().all(|kept| kept.id != member.id)).count()
}
