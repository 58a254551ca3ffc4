//! Jobs on one backup, and the oracle of their outcomes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use basalt_backup::memory::MemoryImage;
use basalt_backup::{Reply, Sink, Source};
use basalt_calls::{BackupId, BackupInfo, Changes, Failure, FailureKind};
use basalt_ids::VolumeId;
use uuid::Uuid;

use super::store::{World, timeout};
use crate::event;

/// Tries of a restore, each from where the one before stopped.
const RESTORE_TRIES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deletion {
    None,
    Begun,
    Done,
}

pub(super) struct Backup {
    pub(super) deletion: Cell<Deletion>,
    id: BackupId,
    taken_at_ms: u64,
    /// The snapshot, and one that is taken in its place.
    snapshots: [(VolumeId, MemoryImage); 2],
    bases: BTreeMap<VolumeId, MemoryImage>,
    /// The backup as a job has seen it published.
    published: RefCell<Option<BackupInfo>>,
}

impl Backup {
    pub(super) fn new(
        number: u64,
        taken_at_ms: u64,
        [first, second]: [MemoryImage; 2],
        bases: BTreeMap<VolumeId, MemoryImage>,
    ) -> Self {
        let id = BackupId { history: VolumeId::from_random(0), backup: Uuid::from_u128(number.into()) };
        let snapshots = [(2 * number, first), (2 * number + 1, second)];
        let snapshots = snapshots.map(|(id, image)| (VolumeId(Uuid::from_u128(id.into())), image));
        Self { deletion: Deletion::None.into(), id, taken_at_ms, snapshots, bases, published: None.into() }
    }

    pub(super) fn snapshots(&self) -> [(VolumeId, MemoryImage); 2] {
        self.snapshots.clone()
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.published.borrow().as_ref().map_or(0, |info| info.stored_bytes)
    }

    pub(super) async fn make(self: Rc<Self>, world: Rc<World>) {
        let (snapshot, mut image) = self.snapshots[usize::from(world.strikes("other snapshot", 6))].clone();
        image.bases = self.bases.clone();
        let (info, before) = (image.info(self.id, snapshot, self.taken_at_ms), self.deletion.get());
        let (nonce, pack_bytes) = (world.below(u64::MAX).into(), *world.choose(&[1, 100_000, 400_000]));
        let holder = Holder { world: &world, image, reached: 0.into() };
        match basalt_backup::backup_in_packs(&*world, &holder, info, nonce, &|_, _| (), pack_bytes).await {
            Ok(info) => self.observe(info, before),
            Err(failure) => self.judge(&failure, self.deletion.get() != Deletion::None, &world),
        }
    }

    pub(super) async fn delete(self: Rc<Self>, world: Rc<World>) {
        event!("deletion of {}", self.id);
        if self.deletion.get() == Deletion::None {
            self.deletion.set(Deletion::Begun);
        }
        match basalt_backup::delete(&*world, self.id).await {
            Ok(()) => self.deletion.set(Deletion::Done),
            Err(failure) => self.judge(&failure, false, &world),
        }
    }

    pub(super) async fn restore(self: Rc<Self>, base: Option<Rc<Self>>, world: Rc<World>) {
        let (was_published, before) = (self.published.borrow().is_some(), self.deletion.get());
        match basalt_backup::describe(&*world, self.id).await {
            Ok(info) => self.observe(info, before),
            Err(failure) => {
                return self.judge(&failure, !was_published || self.deletion.get() != Deletion::None, &world);
            }
        }
        let expected = self.image().expect("a backup is of one of its snapshots");
        let (base, image) = base.and_then(|base| Some((base.id, base.image()?))).unzip();
        let mut holder = Holder { world: &world, image: image.unwrap_or_default(), reached: 0.into() };
        holder.image.size = expected.size;
        for _ in 0..RESTORE_TRIES {
            let from = holder.reached.get() * world.below(2);
            let Err(failure) =
                basalt_backup::restore(&*world, &holder, self.id, base, from, &|_, _| ()).await
            else {
                let wrong = expected.differences(&holder.image);
                return assert!(wrong.is_empty(), "{} over {base:?} has wrong bytes at {wrong:?}", self.id);
            };
            self.judge(&failure, self.deletion.get() != Deletion::None, &world);
        }
    }

    fn image(&self) -> Option<MemoryImage> {
        let snapshot = self.published.borrow().as_ref()?.snapshot;
        self.snapshots().into_iter().find(|it| it.0 == snapshot).map(|it| it.1)
    }

    fn observe(&self, info: BackupInfo, before: Deletion) {
        event!("{} is published", self.id);
        assert_ne!(before, Deletion::Done, "the deleted backup {} is back", self.id);
        let known = self.published.replace(Some(info.clone()));
        assert!(known.is_none_or(|known| known == info), "the published backup {} has changed", self.id);
    }

    fn judge(&self, failure: &Failure, may_be_absent: bool, world: &World) {
        event!("a job on {} fails: {failure}", self.id);
        let is_legal = match failure.kind {
            FailureKind::Unavailable => world.has_faults.get(),
            FailureKind::NotFound | FailureKind::Invalid => may_be_absent,
            FailureKind::Damaged => {
                world.damaged.borrow().as_ref().is_some_and(|key| failure.message.contains(key))
            }
            _ => false,
        };
        assert!(is_legal, "a job fails without a cause: {failure}");
    }
}

/// Node with a snapshot or an import. Its pool fails now and then, and may lose a base at any time.
struct Holder<'a> {
    world: &'a World,
    image: MemoryImage,
    /// Offset of the last write.
    reached: Cell<u64>,
}

impl Source for Holder<'_> {
    fn changes(&self, base: Option<VolumeId>, from: u64) -> Reply<'_, Option<Changes>> {
        if base.is_some() && self.world.strikes("lost base", 5) {
            return Box::pin(async { Ok(None) });
        }
        self.image.changes(base, from)
    }

    fn read(&self, range: Range<u64>) -> Reply<'_, Vec<u8>> {
        if self.world.strikes("pool fault", 40) {
            return Box::pin(async { Err(timeout()) });
        }
        self.image.read(range)
    }
}

impl Sink for Holder<'_> {
    fn write(&self, offset: u64, bytes: Vec<u8>) -> Reply<'_, ()> {
        self.reached.set(offset);
        if self.world.strikes("pool fault", 10) {
            self.image.fill(offset, b"torn");
            return Box::pin(async { Err(timeout()) });
        }
        self.image.write(offset, bytes)
    }

    fn zero(&self, range: Range<u64>) -> Reply<'_, ()> {
        self.image.zero(range)
    }
}
