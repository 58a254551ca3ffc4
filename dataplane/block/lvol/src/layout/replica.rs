//! Replication state in the page of a volume (docs/internals/disk-format.md, "Volume").

use basalt_ids::ReplicaId;
use basalt_replica_wire::Session;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::page::RawPointer;
use super::{DamageReason, PagePointer, RecordPointer};
use crate::id::Epoch;

/// Most entries of a replica's history. Older ones are dropped.
pub const HISTORY_MAX: usize = 16;

/// Version of the replication state of a volume that is not a replica.
const PLAIN_VERSION: u32 = 0;
/// Version of the replication state of a replica. A program without replication isolates such a volume.
const REPLICA_VERSION: u32 = 1;

/// Entry of a replica's history: the version of the in-sync set at an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryEntry {
    /// Epoch of the entry.
    pub epoch: Epoch,
    /// Version of the in-sync set.
    pub set_version: u64,
}

/// Role of a logical volume as a replica of a replicated volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Number of the replica.
    pub replica: ReplicaId,
    /// Block size in bytes that hosts see: 512 or 4096, whatever the pool has.
    pub block_bytes: u32,
    /// Last session that began.
    pub session: Option<Session>,
}

/// Replication state of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaRecord {
    /// True if in sync at the time of writing. For a replica, the member record supersedes this.
    pub in_sync: bool,
    /// Boot id of the daemon that wrote it last. For a replica, the member record supersedes this.
    pub boot: [u8; 16],
    /// Epochs and set versions, the latest last. At most [`HISTORY_MAX`].
    pub history: Vec<HistoryEntry>,
    /// Role in a replicated volume. `None` if the volume is not a replica.
    pub membership: Option<Membership>,
    /// Pages of the member record. A replica without them has lost its record.
    pub pages: Option<RecordPointer>,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct RawReplica {
    version: U32,
    in_sync: U32,
    boot: [u8; 16],
    entries: U32,
    reserved: [u8; 4],
    history: [RawEntry; HISTORY_MAX],
    pages: [RawRecordPage; 2],
    membership: RawMembership,
}

const _: () = assert!(size_of::<RawReplica>() == 656);

#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawEntry {
    incarnation: U64,
    counter: U64,
    set_version: U64,
    reserved: [u8; 8],
}

#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawRecordPage {
    /// Its checksum field holds the salt.
    page: RawPointer,
    reserved: [u8; 16],
}

#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct RawMembership {
    replica: U32,
    block_bytes: U32,
    has_session: U64,
    /// Incarnation and counter of the epoch, mirror, number.
    session: [U64; 4],
}

impl RawReplica {
    pub(super) fn of(replica: &ReplicaRecord) -> Self {
        assert!(replica.history.len() <= HISTORY_MAX, "older entries are forgotten before");
        let mut history = [RawEntry::default(); HISTORY_MAX];
        for (raw, entry) in history.iter_mut().zip(&replica.history) {
            raw.incarnation = entry.epoch.incarnation.into();
            raw.counter = entry.epoch.counter.into();
            raw.set_version = entry.set_version.into();
        }
        Self {
            version: replica.membership.map_or(PLAIN_VERSION, |_| REPLICA_VERSION).into(),
            in_sync: U32::new(u32::from(replica.in_sync)),
            boot: replica.boot,
            entries: U32::new(u32::try_from(replica.history.len()).expect("bounded above")),
            reserved: [0; 4],
            history,
            pages: [0, 1].map(|copy| {
                let page = replica
                    .pages
                    .map(|pages| PagePointer { number: pages.numbers[copy], checksum: pages.salt });
                RawRecordPage { page: RawPointer::of(page), reserved: [0; 16] }
            }),
            membership: replica.membership.map(RawMembership::of).unwrap_or_default(),
        }
    }

    pub(super) fn record(&self) -> Result<ReplicaRecord, DamageReason> {
        let membership = match self.version.get() {
            PLAIN_VERSION => None,
            REPLICA_VERSION => Some(self.membership.membership()?),
            _ => return Err(DamageReason::Field("version of the replication state")),
        };
        let entries = self.entries.get() as usize;
        if entries > HISTORY_MAX {
            return Err(DamageReason::Field("history"));
        }
        let history = self.history[..entries].iter().map(|raw| HistoryEntry {
            epoch: Epoch { incarnation: raw.incarnation.get(), counter: raw.counter.get() },
            set_version: raw.set_version.get(),
        });
        let pages = self.pages[0].page.pointer()?.zip(self.pages[1].page.pointer()?);
        let pages = pages
            .map(|(even, odd)| RecordPointer { numbers: [even.number, odd.number], salt: even.checksum });
        Ok(ReplicaRecord {
            in_sync: self.in_sync.get() != 0,
            boot: self.boot,
            history: history.collect(),
            membership,
            pages,
        })
    }
}

impl RawMembership {
    fn of(membership: Membership) -> Self {
        let words = |Session { epoch, mirror, number }| [epoch.incarnation, epoch.counter, mirror, number];
        Self {
            replica: membership.replica.0.into(),
            block_bytes: membership.block_bytes.into(),
            has_session: U64::new(membership.session.is_some().into()),
            session: membership.session.map(words).unwrap_or_default().map(U64::new),
        }
    }

    fn membership(&self) -> Result<Membership, DamageReason> {
        let block_bytes @ (512 | 4096) = self.block_bytes.get() else {
            return Err(DamageReason::Field("block size of the replica"));
        };
        let [incarnation, counter, mirror, number] = self.session.map(U64::get);
        let session = Session { epoch: Epoch { incarnation, counter }, mirror, number };
        let session = (self.has_session.get() != 0).then_some(session);
        Ok(Membership { replica: ReplicaId(self.replica.get()), block_bytes, session })
    }
}
