//! Path of hosts to a replicated volume through this node, and the mirror behind it on the target.
//!
//! A path is closed, open or ended. An open path is exported as a standby, and its device fails all requests.
//! When the desired state names this node as the target at an epoch that it has not used yet, a mirror starts
//! behind the device and fences all earlier targets. Only when the mirror serves are hosts told to use the
//! path. When the mirror stops, the path becomes a standby first. An epoch is never used for a second mirror,
//! not even after a restart.
//!
//! Nothing here waits. Stops and drains run as tasks, and no new export or mirror starts before they end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_desired::{DesiredVolume, MirrorPhase, MirrorReport, Problem};
use basalt_exports::Withdrawal;
use basalt_ids::{Epoch, Generation, ReplicaId, SetVersion, VolumeId};
use basalt_mirror::{Mirror, MirrorDevice, MirrorSettings, MirrorSetup, RebuildLimiter};
use basalt_reactor::Task;
use futures::future::{OptionFuture, join};
use uuid::Uuid;

use super::dependencies::Dependencies;
use super::dialer::NodeDialer;
use super::peers;
use super::replicas::Replicas;
use super::spec::ReplicaSpec;
use super::verdicts::Verdicts;
use crate::layers::Site;
use crate::volumes::export_of;

/// Surroundings that all paths of a node share.
pub(super) struct PathContext {
    pub(super) node: Dependencies,
    pub(super) replicas: Rc<Replicas>,
    pub(super) settings: MirrorSettings,
    pub(super) limiter: Rc<RebuildLimiter>,
    pub(super) verdicts: Rc<Verdicts>,
    /// True once the control plane has sent a desired state since the start. No path is exported before that,
    /// because Linux would take an outdated size for the whole disk (drivers/nvme/host/multipath.c,
    /// `nvme_mpath_revalidate_paths`).
    pub(super) is_current: Cell<bool>,
}

/// Path of one volume.
pub(super) struct Path {
    id: VolumeId,
    /// Newest desired state, shared with the dialer. It stays in force if the volume is not listed any more.
    spec: Rc<RefCell<Arc<DesiredVolume>>>,
    stage: Stage,
    /// Highest epoch at which a mirror may have started here.
    used: Option<Epoch>,
    /// Failures that the mirror of that epoch reported last. They say why it ended.
    failures: BTreeMap<ReplicaId, String>,
    /// Stop of a mirror, or withdrawal of the export. No other one begins meanwhile.
    closing: Option<Task<()>>,
    /// Reason why the desired state is not in effect. It is retried in every pass.
    pub(super) problem: Option<Problem>,
}

enum Stage {
    /// No export.
    Closed,
    Open(Open),
    /// End of the replica: the path is forgotten once it is withdrawn.
    Ended,
}

/// Path that hosts can connect to, unless the volume is released.
struct Open {
    device: Arc<MirrorDevice>,
    /// True while the exporters have the newest desired state.
    in_effect: bool,
    /// True if they were told that a later epoch exists.
    is_outdated: bool,
    is_cut_off: bool,
    target: Option<Target>,
}

/// Mirror that runs here.
struct Target {
    mirror: Mirror,
    /// Newest set version that the mirror knows. It may be ahead of the stored desired state.
    version: SetVersion,
    optimized: bool,
    /// True if hosts were probed for the drop that the mirror waits for.
    probed: bool,
    /// Revision of the attached hosts that is in effect.
    attached_revision: Option<u64>,
    /// Wait for the I/O of hosts that have lost their access.
    drain: Option<Task<()>>,
}

impl Path {
    pub(super) fn new(volume: &Arc<DesiredVolume>, used: Option<Epoch>) -> Self {
        let (id, spec) = (volume.id, Rc::new(RefCell::new(Arc::clone(volume))));
        Self { id, spec, stage: Stage::Closed, used, failures: BTreeMap::new(), closing: None, problem: None }
    }

    /// Applies a desired state that has been stored.
    pub(super) fn set_spec(&mut self, context: &PathContext, volume: &Arc<DesiredVolume>) {
        let Some(spec) = ReplicaSpec::of(volume).filter(|_| !self.has_spec(volume)) else { return };
        let before = self.spec.replace(Arc::clone(volume));
        let Stage::Open(open) = &mut self.stage else { return };
        open.in_effect = false;
        let same_slot = ReplicaSpec::of(&before).is_some_and(|before| before.local.slot == spec.local.slot);
        let same_block = spec.block_size().is_none_or(|block| block == open.device.info().block_size());
        let same_use = spec.needs_path() && spec.volume.serve == before.serve;
        if !(same_use && same_slot && same_block) {
            return self.withdraw(context, Withdrawal::ForNow);
        }
        open.describe(spec);
        if let Some(target) = &mut open.target {
            target.update(spec);
        }
    }

    /// True if the path has been given this desired state.
    pub(super) fn has_spec(&self, volume: &Arc<DesiredVolume>) -> bool {
        *self.spec.borrow() == *volume
    }

    /// Reads the desired state that the path was given last.
    pub(super) fn with_spec<T>(&self, read: impl FnOnce(ReplicaSpec<'_>) -> Option<T>) -> Option<T> {
        let volume = self.spec.borrow();
        ReplicaSpec::of(&volume).and_then(read)
    }

    /// Passes a newer in-sync set on to the mirror.
    pub(super) fn forward_set_change(&mut self, spec: ReplicaSpec<'_>) {
        if let Stage::Open(Open { target: Some(target), .. }) = &mut self.stage
            && spec.replication.set_version > target.version
        {
            target.update(spec);
        }
    }

    /// Takes all steps towards the desired state that need no waiting.
    pub(super) fn reconcile(&mut self, context: &PathContext) {
        let volume = Rc::clone(&self.spec);
        let volume = volume.borrow();
        let Some(spec) = ReplicaSpec::of(&volume) else { return };
        if self.target().is_some_and(|target| target.must_stop(spec)) {
            self.stop_mirror(context);
        }
        self.problem = self.advance(context, spec).err();
    }

    fn advance(&mut self, context: &PathContext, spec: ReplicaSpec<'_>) -> Result<(), Problem> {
        let idle = !self.is_busy();
        if matches!(self.stage, Stage::Closed)
            && idle
            && let Some(block) = block_to_export(context, spec)
        {
            self.stage = Stage::Open(Open::new(spec, block));
        }
        let Stage::Open(open) = &mut self.stage else { return Ok(()) };
        let incomplete_stack = open.export(context, spec)?;
        // A mirror without links would ask to drop all other replicas.
        if idle && spec.volume.is_target() && spec.secret().is_some() && self.used < Some(spec.volume.epoch) {
            self.used = Some(spec.volume.epoch);
            let dialer = NodeDialer {
                handle: context.node.handle.clone(),
                exports: Rc::downgrade(&context.node.exports),
                replicas: Rc::downgrade(&context.replicas),
                spec: Rc::clone(&self.spec),
                links: Rc::default(),
                verdicts: Rc::clone(&context.verdicts),
            };
            open.target = Some(Target::start(context, spec, &open.device, dialer));
        }
        // The mirror does not wait for the layers above it, so fencing and rebuilds go on without them.
        if let Some(target) = &mut open.target {
            target.serve(context, spec, incomplete_stack.is_none())?;
        }
        incomplete_stack.map_or(Ok(()), Err)
    }

    /// Stops the mirror, if one runs. The next one needs a new epoch.
    pub(super) fn stop_mirror(&mut self, context: &PathContext) {
        if let Some(mirror) = self.depose(context) {
            self.closing = Some(context.node.spawn(self.id, mirror.stop()));
        }
    }

    /// Makes the path inaccessible. Returns the mirror, for the caller to stop.
    pub(super) fn depose(&mut self, context: &PathContext) -> Option<Mirror> {
        let Stage::Open(open) = &mut self.stage else { return None };
        let Target { mirror, .. } = open.target.take()?;
        tracing::info!(volume = %self.id, epoch = %mirror.epoch(), "stopping the mirror");
        context.node.exports.stand_by(self.id);
        self.failures = mirror.report().failures;
        Some(mirror)
    }

    /// Withdraws the path permanently. The pool refuses a deletion of an outdated `generation`, so hosts are
    /// not told of that.
    pub(super) fn end(&mut self, context: &PathContext, generation: Generation, reason: Withdrawal) {
        if !matches!(self.stage, Stage::Ended) {
            let outdated = self.spec.borrow().generation > generation;
            self.withdraw(context, if outdated { Withdrawal::ForNow } else { reason });
            self.stage = Stage::Ended;
        }
    }

    fn withdraw(&mut self, context: &PathContext, reason: Withdrawal) {
        let stop = OptionFuture::from(self.depose(context).map(Mirror::stop));
        let earlier = OptionFuture::from(self.closing.take());
        let (volume, withdrawal) = (self.id, context.node.exports.withdraw(self.id, reason));
        context.node.layers.release(volume, Site::Mirror);
        self.stage = Stage::Closed;
        self.closing = Some(context.node.spawn(volume, async move {
            join(earlier, stop).await;
            if let Err(problem) = withdrawal.await {
                tracing::warn!(%volume, "cannot withdraw a path: {}", problem.message);
            }
        }));
    }

    /// True while a mirror stops or an export drains.
    pub(super) fn is_busy(&self) -> bool {
        self.closing.as_ref().is_some_and(|task| !task.is_done())
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Ended) && !self.is_busy()
    }

    pub(super) fn is_exported(&self) -> bool {
        matches!(self.stage, Stage::Open(Open { in_effect: true, .. }))
    }

    pub(super) fn mirror(&self) -> Option<&Mirror> {
        self.target().map(|target| &target.mirror)
    }

    pub(super) fn attached_revision(&self) -> Option<u64> {
        self.target()?.attached_revision
    }

    /// Report of the mirror that is desired at `epoch`, whether it runs or not.
    pub(super) fn report(&self, epoch: Epoch) -> MirrorReport {
        let Some(target) = self.target() else {
            if self.used < Some(epoch) {
                return MirrorReport::idle(epoch, MirrorPhase::Fencing);
            }
            return MirrorReport {
                failures: self.failures.clone(),
                ..MirrorReport::idle(epoch, MirrorPhase::NeedsEpoch)
            };
        };
        let mut report = target.mirror.report();
        if report.phase == MirrorPhase::Serving && !target.optimized {
            report.phase = MirrorPhase::Fencing;
        }
        report
    }

    fn target(&self) -> Option<&Target> {
        match &self.stage {
            Stage::Open(open) => open.target.as_ref(),
            Stage::Closed | Stage::Ended => None,
        }
    }
}

/// Block size of a path that may be exported now.
fn block_to_export(context: &PathContext, spec: ReplicaSpec<'_>) -> Option<BlockSize> {
    if !spec.needs_path() || !context.is_current.get() || spec.replication.served_size == 0 {
        return None;
    }
    let own = context.replicas.member(spec.volume.id).filter(|_| spec.volume.is_target());
    spec.block_size().or(own.map(|own| own.block))
}

impl Open {
    fn new(spec: ReplicaSpec<'_>, block: BlockSize) -> Self {
        let uuid = Uuid::from_bytes(spec.volume.uuid);
        let device = MirrorDevice::new(&spec.volume.name, uuid, block, spec.replication.served_size);
        let open = Self {
            device: Arc::new(device),
            in_effect: false,
            is_outdated: false,
            is_cut_off: false,
            target: None,
        };
        open.describe(spec);
        open
    }

    /// Sets the size, which never shrinks, and the write protection that hosts see.
    fn describe(&self, spec: ReplicaSpec<'_>) {
        let info = self.device.info();
        info.set_blocks(info.block_size().blocks_in(spec.replication.served_size).max(info.blocks()));
        info.set_read_only(spec.volume.policy.read_only);
    }

    /// Gives the exporters the newest desired state. Returns the problem of a layer stack that is not
    /// complete yet; the path is not exported then.
    fn export(&mut self, context: &PathContext, spec: ReplicaSpec<'_>) -> Result<Option<Problem>, Problem> {
        let (Dependencies { exports, layers, .. }, id) = (&context.node, spec.volume.id);
        let is_outdated = spec.volume.policy.iscsi && peers::is_outdated(&context.replicas, spec);
        self.in_effect &= std::mem::replace(&mut self.is_outdated, is_outdated) == is_outdated;
        let has_lost_replicas = match &self.target {
            Some(target) => target.mirror.awaits_drop(),
            None => spec.volume.is_target(),
        };
        // A target that asks for no lease may have a successor of which this node has not heard.
        let is_cut_off =
            spec.volume.policy.iscsi && (has_lost_replicas || context.replicas.silent_target(id).is_some());
        self.in_effect &= std::mem::replace(&mut self.is_cut_off, is_cut_off) == is_cut_off;
        if self.in_effect || !spec.volume.serve {
            return Ok(None);
        }
        let stack = match layers.stack(spec.volume, Site::Mirror) {
            Ok(stack) => stack,
            Err(problem) => return Ok(Some(problem)),
        };
        let path = peers::path_of(exports, spec, &self.device, is_outdated, is_cut_off);
        let refusal =
            exports.export(&export_of(spec.volume, stack.on(Arc::clone(&self.device) as _), Some(path)));
        // A standby must not defend the reservation that it has loaded against the target's changes.
        if !self.target.as_ref().is_some_and(|target| target.optimized) {
            exports.reservations().forget(id);
        }
        refusal?.map_or(Ok(()), Err)?;
        self.in_effect = true;
        Ok(None)
    }
}

impl Target {
    fn start(
        context: &PathContext,
        spec: ReplicaSpec<'_>,
        device: &Arc<MirrorDevice>,
        dialer: NodeDialer,
    ) -> Self {
        let (id, epoch, changed) = (spec.volume.id, spec.volume.epoch, Rc::clone(&context.node.changed));
        tracing::info!(volume = %spec.volume.id, %epoch, "starting the mirror");
        let setup = MirrorSetup {
            device: Arc::clone(device),
            dialer: Rc::new(dialer),
            epoch,
            settings: context.settings.for_volume(spec.volume.thin),
            limiter: Rc::clone(&context.limiter),
            changed: Box::new(move || changed.ring_for(id)),
        };
        let mirror = Mirror::start(&context.node.handle, setup, spec.replication);
        mirror.apply_policy(&spec.volume.policy);
        let version = spec.replication.set_version;
        Self { mirror, version, optimized: false, probed: false, attached_revision: None, drain: None }
    }

    fn is_desired(&self, spec: ReplicaSpec<'_>) -> bool {
        spec.volume.is_target() && spec.volume.epoch == self.mirror.epoch()
    }

    fn must_stop(&self, spec: ReplicaSpec<'_>) -> bool {
        !self.is_desired(spec) || spec.secret().is_none() || self.mirror.phase() == MirrorPhase::NeedsEpoch
    }

    fn update(&mut self, spec: ReplicaSpec<'_>) {
        self.mirror.apply_policy(&spec.volume.policy);
        if self.is_desired(spec) && spec.replication.set_version >= self.version {
            self.version = spec.replication.set_version;
            self.mirror.update(spec.replication);
        }
    }

    /// Lets hosts in once all earlier targets are fenced, and confirms their list. The exporters have that
    /// list by now. Unless the path `is_exported`, they serve no host at all.
    fn serve(
        &mut self,
        context: &PathContext,
        spec: ReplicaSpec<'_>,
        is_exported: bool,
    ) -> Result<(), Problem> {
        let (exports, id) = (&context.node.exports, spec.volume.id);
        // The fault may be this node's own link. The control plane recognises that from the silent hosts.
        if !std::mem::replace(&mut self.probed, self.mirror.awaits_drop()) && self.probed {
            exports.probe_hosts(id);
        }
        if !self.optimized {
            if self.mirror.phase() != MirrorPhase::Serving {
                return Ok(());
            }
            if is_exported {
                exports.take_over(id)?;
                self.optimized = true;
            }
        }
        let revision = spec.volume.attached.revision;
        if self.attached_revision == revision || !exports.is_draining(id) {
            self.attached_revision = revision;
        } else if self.drain.as_ref().is_none_or(Task::is_done) {
            let exports = Rc::clone(exports);
            self.drain = Some(context.node.spawn(id, async move { exports.drain(id).await }));
        }
        Ok(())
    }
}
