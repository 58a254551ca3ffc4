//! Reservations of hosts, which the control plane persists (docs/reference/reservations.md).
//!
//! A change that a host asks for is sent with every report until it comes back in a desired state. The node
//! stores that state first, so that it has the reservation when it restarts without a control plane. Only
//! then does the change take effect and the host get its answer. A change that is not committed in time
//! fails, and the reservation in force is reported under a higher number in case the change is committed
//! later.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use basalt_clock::{Instant, mark, planted};
use basalt_desired::{DesiredNode, Entries, EntryChange, Reservation};
use basalt_ids::{Epoch, VolumeId};
use basalt_nvmf_target::{ReservationState, ReservationStore, Saved, StoreError};
use futures::task::AtomicWaker;

/// Longest time that a change waits for the control plane. Linux gives up a command after 30 s
/// (`nvme_io_timeout`) and resets the controller, which would interrupt reads and writes too.
const CHANGE_MAX: Duration = Duration::from_secs(10);

/// Maximum size of a state: 128 registrants. The control plane refuses larger ones.
const STATE_BYTES_MAX: usize = 64 + 128 * 32;

/// Reservation store of the volumes that the node serves. Target queues of all reactors save into it.
#[derive(Default)]
pub struct Reservations {
    inner: Mutex<State>,
    waker: AtomicWaker,
}

#[derive(Default)]
struct State {
    /// Committed reservations; `None` while the control plane does not persist any.
    committed: Option<Committed>,
    /// Volumes of the desired state.
    listed: Entries,
    /// The same by the UUID of their namespace.
    volumes: BTreeMap<[u8; 16], (VolumeId, Epoch)>,
    served: BTreeMap<[u8; 16], Served>,
    /// Reservations that are not committed yet: those that unreplicated volumes have handed to their mirrors,
    /// and those from before a recovery.
    inherited: BTreeMap<VolumeId, Reservation>,
    /// True if a change has come since the last tick.
    rung: bool,
    stopped: bool,
}

/// Reservation of a volume that is served.
struct Served {
    volume: VolumeId,
    /// Reservation in force, as far as it is persistent.
    in_force: Reservation,
    change: Option<Change>,
}

/// Change that waits for the control plane.
struct Change {
    wanted: Reservation,
    /// `None` until the agent has seen it.
    deadline: Option<Instant>,
    saved: Saved,
}

/// Answers that are given once the lock is free: the target may save again at once.
type Answers = Vec<(Saved, Result<(), StoreError>)>;

fn answer(answers: Answers) {
    for (saved, result) in answers {
        saved(result);
    }
}

/// Committed reservations, by volume.
type Committed = BTreeMap<VolumeId, Reservation>;

/// Committed reservation of one volume.
fn committed_of(committed: Option<&Committed>, volume: VolumeId) -> &Reservation {
    static NONE: Reservation = Reservation { life: 0, number: 0, state: Vec::new() };
    committed.and_then(|committed| committed.get(&volume)).unwrap_or(&NONE)
}

impl Served {
    /// Reservation that should be committed.
    fn wanted(&self) -> &Reservation {
        self.change.as_ref().map_or(&self.in_force, |change| &change.wanted)
    }

    /// Compares the committed reservation with the wanted one. Returns the callback of a change that is
    /// committed.
    fn compare(&mut self, committed: &Reservation) -> Option<Saved> {
        if committed.life != self.in_force.life {
            return None;
        }
        if let Some(change) = self.change.take_if(|change| change.wanted == *committed) {
            self.in_force = change.wanted;
            return Some(change.saved);
        }
        if self.wanted() != committed && committed.number >= self.wanted().number {
            // A change of an earlier process, or one that timed out, was committed after all. The reservation
            // in force here overrides it.
            mark!("reservation-kept-unasked");
            let wanted = self.change.as_mut().map_or(&mut self.in_force, |change| &mut change.wanted);
            wanted.number = committed.number + 1;
        }
        None
    }
}

impl Reservations {
    fn inner(&self) -> MutexGuard<'_, State> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces committed reservations that never took effect by those in force, so that a restart continues
    /// with these. No mirror starts from a stored state, so replicated volumes are left as they are.
    pub fn correct(&self, desired: &mut DesiredNode) {
        let Some(committed) = &mut desired.reservations else { return };
        let is_replicated = |id| desired.volumes.iter().any(|it| it.id == id && it.replication.is_some());
        for served in self.inner().served.values() {
            let entry = committed_of(Some(committed), served.volume);
            let asked = served.change.as_ref().is_some_and(|change| change.wanted == *entry);
            let differs = entry.life == served.in_force.life && entry.state != served.in_force.state;
            if differs && !asked && !is_replicated(served.volume) {
                committed.insert(served.volume, served.in_force.clone());
            }
        }
    }

    /// Applies the reservations of a desired state that has been stored. Pending changes among them take
    /// effect.
    pub fn commit(&self, committed: Option<BTreeMap<VolumeId, Reservation>>, desired: &DesiredNode) {
        let mut inner = self.inner();
        inner.committed = committed;
        let State { committed, listed, volumes, served, inherited, .. } = &mut *inner;
        let changes = desired.volumes.changes_since(&std::mem::replace(listed, desired.volumes.clone()));
        for before in changes.iter().filter_map(|change| change.before.as_ref()) {
            if volumes.get(&before.uuid).is_some_and(|(id, _)| *id == before.id) {
                volumes.remove(&before.uuid);
            }
        }
        let after = changes.into_iter().filter_map(|EntryChange { after, .. }| after);
        volumes.extend(after.map(|volume| (volume.uuid, (volume.id, volume.epoch))));
        if !desired.former_access.is_empty() {
            for single in desired.volumes.iter().filter(|volume| volume.replication.is_none()) {
                let former = desired.former_access.get(&single.id);
                inherited.extend(former.map(|former| (single.id, former.reservation.clone())));
            }
        }
        inherited.retain(|id, left| {
            let known = committed_of(committed.as_ref(), *id);
            known.life == left.life
                && known.number < left.number
                && desired.volumes.iter().any(|volume| volume.id == *id)
        });
        let compared = served
            .values_mut()
            .filter_map(|served| served.compare(committed_of(committed.as_ref(), served.volume)));
        let answers = compared.map(|saved| (saved, Ok(()))).collect();
        drop(inner);
        answer(answers);
    }

    /// Reservations that wait to be committed.
    pub(crate) fn uncommitted(&self) -> BTreeMap<VolumeId, (Epoch, Reservation)> {
        let inner = self.inner();
        let Some(committed) = &inner.committed else { return BTreeMap::new() };
        let uncommitted = inner.served.iter().filter_map(|(namespace, served)| {
            let (committed, wanted) = (committed_of(Some(committed), served.volume), served.wanted());
            let waits = committed.life == wanted.life && committed != wanted;
            let (_, epoch) = *waits.then(|| inner.volumes.get(namespace))??;
            Some((served.volume, (epoch, wanted.clone())))
        });
        uncommitted.collect()
    }

    /// True if a served volume has been released and adopted again, which ends its reservation.
    pub fn is_obsolete(&self, volume: VolumeId) -> bool {
        let inner = self.inner();
        let life = committed_of(inner.committed.as_ref(), volume).life;
        inner.served.values().any(|served| served.volume == volume && served.in_force.life != life)
    }

    /// Holds the state of an unreplicated volume for its mirror. One without PTPL was never saved.
    pub(crate) fn inherit(&self, namespace: [u8; 16], state: &ReservationState) {
        let mut inner = self.inner();
        let is_unsaved = !state.is_persistent() && *state != ReservationState::default();
        let Some(served) = inner.served.get(&namespace).filter(|_| is_unsaved) else { return };
        let (volume, life) = (served.volume, served.in_force.life);
        let left = Reservation { life, number: served.wanted().number + 1, state: state.encode(namespace) };
        if left.state.len() > STATE_BYTES_MAX {
            tracing::warn!(%volume, "the reservation ends: a replicated volume keeps 128 registrants at most");
        } else if life == committed_of(inner.committed.as_ref(), volume).life {
            inner.inherited.insert(volume, left);
        }
    }

    /// Forgets a volume that is not served any more.
    pub fn forget(&self, volume: VolumeId) {
        let mut inner = self.inner();
        let namespace =
            inner.served.iter().find(|(_, served)| served.volume == volume).map(|(uuid, _)| *uuid);
        let served = namespace.and_then(|namespace| inner.served.remove(&namespace));
        drop(inner);
        let change = served.and_then(|served| served.change);
        answer(change.map(|change| (change.saved, Err(StoreError::Stopped))).into_iter().collect());
    }

    /// Fails the changes that have timed out. Returns the next deadline.
    pub fn tick(&self, now: Instant) -> Option<Instant> {
        let mut inner = self.inner();
        inner.rung = false;
        let (mut next, mut answers) = (None::<Instant>, Answers::new());
        for served in inner.served.values_mut() {
            let Some(change) = &mut served.change else { continue };
            let deadline = *change.deadline.get_or_insert(now + CHANGE_MAX);
            if deadline > now {
                next = Some(next.map_or(deadline, |at| at.min(deadline)));
                continue;
            }
            mark!("reservation-given-up");
            // The change may still be committed. The reservation in force then replaces it.
            served.in_force.number = change.wanted.number + 1;
            tracing::warn!(
                volume = %served.volume,
                "a host's reservation command fails: the control plane has not committed the change within {} s",
                CHANGE_MAX.as_secs()
            );
            answers.extend(served.change.take().map(|change| (change.saved, Err(StoreError::TimedOut))));
        }
        drop(inner);
        answer(answers);
        next
    }

    /// Ready once a change came since [`Reservations::tick`].
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.waker.register(context.waker());
        if self.inner().rung { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Fails all pending and future changes, because the agent sends no more reports.
    pub fn stop(&self) {
        let mut inner = self.inner();
        inner.stopped = true;
        let changes = inner.served.values_mut().filter_map(|served| served.change.take());
        let answers = changes.map(|change| (change.saved, Err(StoreError::Stopped))).collect();
        drop(inner);
        answer(answers);
    }
}

impl ReservationStore for Reservations {
    fn keeps(&self, _: [u8; 16]) -> bool {
        self.inner().committed.is_some()
    }

    fn load(&self, namespace: [u8; 16]) -> Result<Option<ReservationState>, StoreError> {
        let mut inner = self.inner();
        let (volume, _) = *inner.volumes.get(&namespace).ok_or(StoreError::Unknown)?;
        let in_force = inner
            .inherited
            .get(&volume)
            .unwrap_or_else(|| committed_of(inner.committed.as_ref(), volume))
            .clone();
        let state = match in_force.state.is_empty() || planted!("reservation-not-loaded") {
            true => None,
            false => Some(ReservationState::decode(namespace, &in_force.state)?),
        };
        inner.served.insert(namespace, Served { volume, in_force, change: None });
        Ok(state)
    }

    fn save(&self, namespace: [u8; 16], state: Option<&ReservationState>, saved: Saved) {
        let state = state.map(|state| state.encode(namespace)).unwrap_or_default();
        let mut inner = self.inner();
        let refusal = match inner.served.get(&namespace) {
            _ if state.len() > STATE_BYTES_MAX => Some(StoreError::Full),
            Some(served) if served.change.is_none() && !inner.stopped => None,
            _ => Some(StoreError::Stopped),
        };
        if let Some(refusal) = refusal {
            drop(inner);
            return saved(Err(refusal));
        }
        if let Some(served) = inner.served.get_mut(&namespace) {
            let wanted =
                Reservation { life: served.in_force.life, number: served.in_force.number + 1, state };
            served.change = Some(Change { wanted, deadline: None, saved });
        }
        inner.rung = true;
        drop(inner);
        self.waker.wake();
    }
}

impl fmt::Debug for Reservations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservations").field("served", &self.inner().served.len()).finish_non_exhaustive()
    }
}
