//! Members and holders on pools in memory, under simulated time.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod blocks;
mod checksums;
mod pairs;
mod records;
mod repair;
mod sessions;
mod snapshots;
#[path = "../../../../block/lvol/tests/integration/support/mod.rs"]
mod support;

use std::sync::Arc;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_ids::{Epoch, ReplicaId, SetVersion};
use basalt_lvol::Pool;
use basalt_reactor::Handle;
use basalt_replica::Member;
use basalt_replica_wire::{Call, CallError, MemberRecord, Raised, Reply, Responder, Session};
use support::{Bytes, CLUSTER, MIB, create, named_all, thin, volume_id};

/// Counter of the last epoch that members are told of.
const ISSUED: u64 = 50;
const SIZE: u64 = 600 * MIB;
const DONE: Result<Reply, CallError> = Ok(Reply::Done);

/// Pool of one disk, with the member of volume 1.
struct Node {
    handle: Handle,
    pool: Pool,
    member: Member,
}

impl Node {
    async fn create(handle: &Handle, disk: Arc<dyn BlockDevice>) -> Self {
        let pool = create(handle, &[disk]).await.unwrap();
        pool.create_volume(thin(1, SIZE)).await.unwrap();
        Self::open(handle, pool, BlockSize::B512).await
    }

    async fn import(handle: &Handle, disk: Arc<dyn BlockDevice>) -> Self {
        let pool = Pool::import(handle, CLUSTER, named_all(&[disk])).await.unwrap();
        Self::open(handle, pool, BlockSize::B512).await
    }

    async fn open(handle: &Handle, pool: Pool, block: BlockSize) -> Self {
        let member = Member::open(handle, &pool.client(), volume_id(1), ReplicaId(2), block).await.unwrap();
        member.note_issued(session(ISSUED, 0).epoch);
        Self { handle: handle.clone(), pool, member }
    }

    async fn raise(&self, session: Session) -> Raised {
        match self.member.call(session, Call::RaiseEpoch).await {
            Ok(Reply::Raised(raised)) => raised,
            other => panic!("{other:?}"),
        }
    }

    async fn store(&self, session: Session, version: u64) {
        assert_eq!(self.member.call(session, Call::Store(record(version))).await, DONE);
    }

    fn bytes(&self, session: Session) -> Bytes {
        Bytes::open(&self.handle, &*self.member.device(session).unwrap())
    }
}

fn session(counter: u64, number: u64) -> Session {
    Session { epoch: Epoch { incarnation: 1, counter }, mirror: 100 + counter, number }
}

/// Record that spans several sectors.
fn record(version: u64) -> MemberRecord {
    MemberRecord {
        set_version: SetVersion(version),
        members: [1, 2].map(ReplicaId).into(),
        region_shift: 22,
        dirty: [3, 4095].into_iter().collect(),
        missed: [(ReplicaId(3), [4000 + usize::try_from(version).unwrap()].into_iter().collect())].into(),
        written_through: false,
        missed_has_writes: false,
    }
}
