//! Mover and control plane of one process of the node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use basalt_agent::{AccessError, Agent, ImportWriter, SnapshotAccess, VolumeHealth};
use basalt_clock::Random;
use basalt_lvol::id::VolumeId;
use basalt_reactor::Handle;

use super::image::{Image, SEGMENT_BYTES, range_of};
use crate::data::script::{POOL, Script};
use crate::event;

/// Most sealed snapshots. One is deleted when there are more.
const SEALED_MAX: usize = 3;
/// Segments of an import without a base. One with a base grows, up to twice as many.
const SEGMENTS_MIN: usize = 24;
const POLL: Duration = Duration::from_micros(300);

/// State that outlives processes.
pub(super) struct Ledger {
    pub(super) operations: Cell<u64>,
    script: RefCell<Script>,
    sealed: RefCell<BTreeMap<VolumeId, Image>>,
    pending: RefCell<Option<Import>>,
    /// Last resume point of the pending import that was acknowledged.
    saved: Cell<u64>,
    /// True once the seal of the pending import was requested.
    is_sealing: Cell<bool>,
}

#[derive(Clone)]
struct Import {
    id: VolumeId,
    base: Option<(VolumeId, Image)>,
    source: u64,
    image: Image,
}

impl Ledger {
    pub(super) fn new(script: Script) -> Self {
        let (operations, sealed, pending, saved, is_sealing) = Default::default();
        Self { operations, script: script.into(), sealed, pending, saved, is_sealing }
    }
}

pub(super) struct Mover {
    handle: Handle,
    agent: Agent,
    access: SnapshotAccess,
    ledger: Rc<Ledger>,
}

impl Mover {
    pub(super) fn new(handle: &Handle, agent: Agent, ledger: &Rc<Ledger>) -> Self {
        Self { handle: handle.clone(), access: agent.snapshot_access(), agent, ledger: Rc::clone(ledger) }
    }

    /// Works until the process ends.
    pub(super) async fn work(mut self) {
        loop {
            let import = self.plan();
            self.reconcile().await;
            while self.ledger.sealed.borrow().len() > SEALED_MAX || self.handle.chance(1, 8) {
                self.delete_while_reading().await;
            }
            if self.fill(&import).await {
                self.ledger.pending.take();
                self.ledger.sealed.borrow_mut().insert(import.id, import.image.clone());
                self.audit(import.id, &import.image).await;
            } else if let Some((id, image)) = self.pick() {
                self.audit(id, &image).await;
            }
        }
    }

    /// Returns the pending import, now and then with another source, or a new one.
    fn plan(&mut self) -> Import {
        let import = match self.ledger.pending.take() {
            Some(import) if self.ledger.is_sealing.get() || self.handle.chance(3, 4) => import,
            Some(import) => {
                self.ledger.saved.set(0);
                let image = import.image.changed(import.image.0.len(), &mut self.handle);
                Import { source: import.source + 1, image, ..import }
            }
            None => {
                self.ledger.saved.set(0);
                self.ledger.is_sealing.set(false);
                let base = self.pick().filter(|_| self.handle.chance(4, 5));
                let (base_id, before) = base.clone().unzip();
                let before = before.unwrap_or_default();
                let segments = (before.0.len() + self.below(10)).clamp(SEGMENTS_MIN, 2 * SEGMENTS_MIN);
                let id = self.ledger.script.borrow_mut().import(range_of(segments - 1).end, base_id);
                Import { id, base, source: 0, image: before.changed(segments, &mut self.handle) }
            }
        };
        self.ledger.pending.borrow_mut().insert(import).clone()
    }

    /// Applies the desired state, and waits until all sealed snapshots and all deletions are reported.
    async fn reconcile(&self) {
        let desired = self.ledger.script.borrow().desired.clone();
        let expected = (desired.revision, desired.tombstones.len());
        self.agent.apply(desired).await.expect("revisions ascend");
        let pending = self.ledger.pending.borrow().as_ref().map(|import| import.id);
        let report = loop {
            let report = self.agent.report();
            let mut sealed = report.volumes.iter().filter(|volume| Some(volume.id) != pending);
            let is_online = sealed.all(|volume| volume.health == VolumeHealth::Online);
            if is_online && report.settled && (report.revision, report.deleted.len()) == expected {
                break report;
            }
            self.handle.sleep(POLL).await;
        };
        self.ledger.script.borrow_mut().reported(&report);
        let partial = self.agent.pool(POOL).expect("the pool is open").hidden_volumes();
        assert!(partial.len() <= usize::from(pending.is_some()), "a partial copy is left");
        if let Some(id) = pending.filter(|_| !self.ledger.is_sealing.get()) {
            let health = report.volumes.iter().find(|volume| volume.id == id).map(|volume| &volume.health);
            assert_eq!(health, Some(&VolumeHealth::Creating));
            assert!(self.access.open(id).await.is_err(), "a half-filled import is read");
            let inventory = self.agent.inventory(Default::default()).await;
            let found = inventory.pools.values().flatten().flat_map(|pool| &pool.copies).count();
            assert_eq!(found, self.ledger.sealed.borrow().len(), "a recovery finds other snapshots");
        }
    }

    /// Opens an import, and returns the image that it began as. `None`: it is sealed.
    async fn open(&self, import: &Import) -> Option<(ImportWriter, Image)> {
        let source = import.source.to_string();
        if let Some((base, image)) = &import.base {
            match self.access.import(import.id, &source, true).await {
                Err(AccessError::BaseAbsent) if !self.ledger.sealed.borrow().contains_key(base) => {}
                opened => return Some((opened.expect("the base is there")?, image.clone())),
            }
        }
        Some((self.access.import(import.id, &source, false).await.expect("it is listed")?, Image::default()))
    }

    /// Continues an import. True if it is sealed.
    async fn fill(&mut self, import: &Import) -> bool {
        let Some((writer, before)) = self.open(import).await else {
            assert!(self.ledger.is_sealing.get(), "an import is sealed by itself");
            return true;
        };
        event!("import {} of source {} resumes at {}", import.id, import.source, writer.resume_at());
        assert!(writer.resume_at() >= self.ledger.saved.get(), "a resume point is lost");
        for (segment, byte) in import.image.0.iter().copied().enumerate() {
            let range = range_of(segment);
            if range.start < writer.resume_at() {
                continue;
            }
            let is_there = if writer.is_mixed() {
                let (data, bad) = writer.read(range.start, SEGMENT_BYTES).await.expect("the disk is sound");
                bad.is_empty() && data.iter().all(|found| *found == byte)
            } else {
                byte == before.byte(segment)
            };
            let written = match byte {
                _ if is_there => continue,
                0 => writer.zero(range.clone()).await,
                _ => writer.write(range.start, vec![byte; SEGMENT_BYTES]).await.map(drop),
            };
            written.expect("the disk is sound");
            self.count();
            if self.handle.chance(1, 5) {
                writer.save(range.end).await.expect("the disk is sound");
                self.ledger.saved.set(range.end);
            }
            if self.handle.chance(1, 25) {
                self.interrupt(import, writer).await;
                return false;
            }
        }
        self.ledger.is_sealing.set(true);
        writer.seal().await.expect("the disk is sound");
        event!("import {} is sealed", import.id);
        true
    }

    /// Revokes a writer by a newer one, a failed write, or a deletion while it writes.
    async fn interrupt(&mut self, import: &Import, writer: ImportWriter) {
        match self.below(3) {
            0 => assert!(self.open(import).await.is_some()),
            1 => assert!(writer.write(writer.size(), vec![1; SEGMENT_BYTES]).await.is_err()),
            _ => {
                self.ledger.pending.take();
                let writer = writer.clone();
                self.delete_during(import.id, async move || {
                    writer.write(0, vec![1; SEGMENT_BYTES]).await.map(drop)
                })
                .await;
            }
        }
        assert!(writer.seal().await.is_err(), "a revoked writer seals a half-filled import");
    }

    async fn delete_while_reading(&mut self) {
        let Some((id, image)) = self.pick() else { return };
        let reader = self.access.open(id).await.expect("it is sealed");
        let segment = self.below(image.0.len());
        self.ledger.sealed.borrow_mut().remove(&id);
        let read = async move || {
            reader
                .read(range_of(segment).start, SEGMENT_BYTES)
                .await
                .map(|(data, _)| image.check_read(segment, &data))
        };
        self.delete_during(id, read).await;
    }

    /// Deletes a snapshot while a call on it is repeated.
    async fn delete_during(&self, id: VolumeId, call: impl AsyncFn() -> Result<(), AccessError> + 'static) {
        event!("snapshot {id} is deleted");
        let handle = self.handle.clone();
        let calls = self.handle.spawn(async move {
            loop {
                match call().await {
                    Ok(()) => handle.sleep(POLL).await,
                    Err(error) => return error,
                }
            }
        });
        self.ledger.script.borrow_mut().delete(id);
        self.reconcile().await;
        let error = calls.await;
        assert!(matches!(error, AccessError::NotHere(_)), "a deletion shows as another error: {error}");
    }

    /// Checks the data of a snapshot, its allocated ranges, and its changes since each other one.
    async fn audit(&mut self, id: VolumeId, image: &Image) {
        let reader = self.access.open(id).await.expect("it is sealed");
        for segment in 0..image.0.len() {
            let (data, lost) =
                reader.read(range_of(segment).start, SEGMENT_BYTES).await.expect("it is sealed");
            assert!(lost.is_empty(), "a sound disk has lost {lost:?}");
            image.check_read(segment, &data);
            self.count();
        }
        let bases = self.ledger.sealed.borrow().clone().into_iter().map(|(id, image)| (Some(id), image));
        for (base, before) in bases.chain([(None, Image::default())]) {
            let (mut changes, mut next) = (Vec::new(), Some(0));
            while let Some(from) = next {
                let page = reader.changes(base, from, 1 + self.below(12)).await.expect("both are sealed");
                changes.extend(page.changes);
                next = page.next;
            }
            image.check_changes(&before, &changes);
            assert!(base != Some(id) || changes.is_empty(), "a snapshot differs from itself");
        }
    }

    /// Draws a sealed snapshot.
    fn pick(&mut self) -> Option<(VolumeId, Image)> {
        let sealed = self.ledger.sealed.borrow().clone();
        let nth = self.below(sealed.len().max(1));
        sealed.into_iter().nth(nth)
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.handle.below(bound as u64)).unwrap_or(0)
    }

    fn count(&self) {
        crate::trace::set_now(self.handle.now());
        self.ledger.operations.update(|count| count + 1);
    }
}
