//! Progress of the intents of open grants, and the data that those without a confirmation have hashed.
//! [`crate::pool::intents`] explains them.

use std::collections::VecDeque;
use std::ops::Range;

use crate::id::VolumeId;
use crate::layout::HashedData;
use crate::metadata_client::MetadataCall;

#[derive(Debug, Default)]
pub(crate) struct Intents {
    /// At most one for each request in flight.
    open: Vec<Intent>,
    /// Grant and data of the intents that wait for a commit.
    queued: Vec<(u64, HashedData)>,
    /// In the order of their changes.
    unconfirmed: VecDeque<Unconfirmed>,
    /// True while a task writes the queued intents.
    pub(crate) has_writer: bool,
    /// True while a task waits to confirm those that were acknowledged.
    pub(crate) has_confirmer: bool,
}

/// Intent that was taken into a commit.
#[derive(Debug)]
struct Intent {
    grant: u64,
    /// First group of the journal that has it.
    journal: u64,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Its commit is under way. The call is the end of its grant, if that has come.
    Writing(Option<MetadataCall>),
    Durable,
    /// Its commit has failed, and it may be on the disk.
    Failed,
}

#[derive(Debug)]
struct Unconfirmed {
    extent: (VolumeId, u64),
    units: Range<usize>,
    /// Map change whose record confirms it.
    change: u64,
}

/// Use of an intent at the end of its grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// No intent was written.
    Nowhere,
    /// The intent may be on the disk, and an import may miss it.
    Uncertain,
    /// An import finds the intent, once its commit has succeeded.
    Journal,
}

impl Intents {
    pub(crate) fn queue(&mut self, grant: u64, data: HashedData) {
        self.queued.push((grant, data));
    }

    pub(crate) fn any_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Offers the queued intents to a commit, and drops those that `take` refuses. `journal` is the first
    /// group of its journal.
    pub(crate) fn take_queued(&mut self, journal: u64, mut take: impl FnMut(u64, HashedData) -> bool) {
        let taken = self.queued.drain(..).filter(|(grant, data)| take(*grant, *data));
        self.open.extend(taken.map(|(grant, _)| Intent { grant, journal, stage: Stage::Writing(None) }));
    }

    /// Notes the result of a commit for its intents, up to the next one whose grant has ended. Returns the
    /// call that waits for that one.
    pub(crate) fn finish_next(&mut self, is_durable: bool) -> Option<MetadataCall> {
        for (index, intent) in self.open.iter_mut().enumerate() {
            let Stage::Writing(call) = &mut intent.stage else { continue };
            if let Some(call) = call.take() {
                self.open.swap_remove(index);
                return Some(call);
            }
            intent.stage = if is_durable { Stage::Durable } else { Stage::Failed };
        }
        None
    }

    /// Returns how far the intent of a grant has come. `journal` is the first group of the current journal.
    pub(crate) fn reach(&self, grant: u64, journal: u64) -> Reach {
        match self.open.iter().find(|intent| intent.grant == grant) {
            None => Reach::Nowhere,
            Some(intent) if intent.journal != journal || matches!(intent.stage, Stage::Failed) => {
                Reach::Uncertain
            }
            Some(_) => Reach::Journal,
        }
    }

    /// Forgets the intent of a grant that ends without relying on it.
    pub(crate) fn forget(&mut self, grant: u64) {
        self.queued.retain(|(of, _)| *of != grant);
        self.open.retain(|intent| intent.grant != grant);
    }

    /// Keeps the end of a grant until its intent is durable. Gives it back if that is so already.
    pub(crate) fn await_durable(&mut self, grant: u64, call: MetadataCall) -> Option<MetadataCall> {
        let intent = self.open.iter_mut().find(|intent| intent.grant == grant);
        if let Some(Intent { stage: Stage::Writing(waiting), .. }) = intent {
            *waiting = Some(call);
            return None;
        }
        self.forget(grant);
        Some(call)
    }

    pub(crate) fn note_unconfirmed(&mut self, extent: (VolumeId, u64), units: Range<usize>, change: u64) {
        self.unconfirmed.push_back(Unconfirmed { extent, units, change });
    }

    /// Notes that all map changes up to this one are durable.
    pub(crate) fn note_durable(&mut self, change: u64) {
        while self.unconfirmed.pop_front_if(|intent| intent.change <= change).is_some() {}
    }

    /// Map change of the first intent that has no confirmation.
    pub(crate) fn oldest_unconfirmed(&self) -> Option<u64> {
        self.unconfirmed.front().map(|intent| intent.change)
    }

    /// True if the next group has intents or confirmations, and so must be durable.
    pub(crate) fn need_durable_group(&self) -> bool {
        self.any_queued() || !self.unconfirmed.is_empty()
    }

    /// True if an unconfirmed intent has hashed one of these units of an extent.
    pub(crate) fn protect(&self, extent: (VolumeId, u64), units: &Range<usize>) -> bool {
        let overlaps = |other: &Range<usize>| other.start < units.end && units.start < other.end;
        self.unconfirmed.iter().any(|intent| intent.extent == extent && overlaps(&intent.units))
    }
}
