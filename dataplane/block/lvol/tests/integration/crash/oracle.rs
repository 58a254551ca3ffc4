//! Oracle: the promises about each volume, and the contents that a crash at some moment may leave.

use std::collections::BTreeMap;

use basalt_lvol::id::{Epoch, Generation, VolumeId};

pub(crate) const SECTOR: usize = 512;

/// Moment of a run: the number of events that each disk has seen.
pub(crate) type Moment = Vec<usize>;

pub(crate) fn reached(moment: &Moment, point: &Moment) -> bool {
    moment.iter().zip(point).all(|(moment, point)| moment <= point)
}

/// Returns whether an event has happened since the moment. Only then can an operation that began there have
/// an effect.
pub(crate) fn passed(moment: &Moment, point: &Moment) -> bool {
    reached(moment, point) && moment != point
}

/// Kind of crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cut {
    /// Power failure: unflushed writes may be lost.
    Power,
    /// End of the process: acknowledged writes stay.
    Process,
}

/// Write of a stamp to a range of sectors. Stamp 0 is a discard.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) first: u64,
    pub(crate) sectors: u64,
    pub(crate) stamp: u64,
    pub(crate) began: Moment,
    pub(crate) acknowledged: Option<Moment>,
    pub(crate) durable: Option<Moment>,
    /// Failed write. Its remains were noted as writes of their own.
    pub(crate) failed: bool,
}

impl Write {
    pub(crate) fn new(first: u64, sectors: u64, stamp: u64, began: Moment) -> Self {
        Self { first, sectors, stamp, began, acknowledged: None, durable: None, failed: false }
    }
}

/// Stay of a volume in the trash.
#[derive(Clone, Debug)]
pub(crate) struct Trashing {
    /// Moment at which the deletion was requested.
    pub(crate) began: Moment,
    /// Moment at which it was acknowledged.
    pub(crate) ended: Option<Moment>,
    /// Moments at which the restore was requested and acknowledged.
    pub(crate) back: Option<(Moment, Option<Moment>)>,
    /// Position in the trash with which the workload began. All these deletions have the same moment.
    pub(crate) inherited: Option<usize>,
}

/// Operations on one volume, with the moments at which they began and were acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct History {
    /// First size in bytes.
    pub(crate) size: u64,
    /// Each growth: new size, moments at which it began and was acknowledged.
    pub(crate) growths: Vec<(u64, Moment, Option<Moment>)>,
    /// Stamps of the sectors at the creation. Further sectors are zero.
    pub(crate) base: Vec<u64>,
    pub(crate) generation: Generation,
    pub(crate) creation: (Moment, Option<Moment>),
    pub(crate) deletion: Option<(Moment, Option<Moment>)>,
    pub(crate) trashings: Vec<Trashing>,
    pub(crate) raised: Vec<(Generation, Moment, Option<Moment>)>,
    pub(crate) epochs: Vec<(Epoch, Moment)>,
    /// Moment at which the enabling of checksums was acknowledged.
    pub(crate) checksummed: Option<Moment>,
    pub(crate) writes: Vec<Write>,
    /// Present stamps of the sectors.
    pub(crate) live: Vec<u64>,
}

pub(crate) type Histories = BTreeMap<VolumeId, History>;

impl History {
    pub(crate) fn new(size: u64, base: Vec<u64>, began: Moment) -> Self {
        let sectors = usize::try_from(size).unwrap() / SECTOR;
        let mut live = base.clone();
        live.resize(sectors, 0);
        Self {
            size,
            growths: Vec::new(),
            base,
            generation: Generation(10),
            creation: (began, None),
            deletion: None,
            trashings: Vec::new(),
            raised: Vec::new(),
            epochs: Vec::new(),
            checksummed: None,
            writes: Vec::new(),
            live,
        }
    }

    /// Notes the remains of a failed write, which `live` has, as one write for each sector.
    pub(crate) fn settle_failed(&mut self) {
        let Some(failed) = self.writes.last_mut() else { return };
        failed.failed = true;
        let (first, sectors, began) = (failed.first, failed.sectors, failed.began.clone());
        for sector in first..first + sectors {
            let stamp = self.live[usize::try_from(sector).unwrap()];
            self.writes.push(Write::new(sector, 1, stamp, began.clone()));
        }
    }

    /// Returns for each sector whether it may hold its stamp after a crash.
    fn allowed(&self, point: &Moment, cut: Cut, stamps: &[u64]) -> Vec<bool> {
        let base = self.base.iter().chain(std::iter::repeat(&0));
        let mut allowed: Vec<bool> = stamps.iter().zip(base).map(|(found, base)| found == base).collect();
        for write in self.writes.iter().filter(|write| passed(&write.began, point)) {
            let kept = if cut == Cut::Power { &write.durable } else { &write.acknowledged };
            let durable = kept.as_ref().is_some_and(|durable| reached(durable, point));
            let [start, end] = [write.first, write.first + write.sectors]
                .map(|sector| usize::try_from(sector).unwrap().min(stamps.len()));
            for (allowed, found) in allowed[start..end].iter_mut().zip(&stamps[start..end]) {
                // The last durable write may be there, and each later one.
                *allowed = *found == write.stamp || (*allowed && !durable);
            }
        }
        allowed
    }

    /// Checks the content of a volume after a crash.
    pub(crate) fn judge_content(&self, point: &Moment, cut: Cut, stamps: &[u64]) -> Result<(), String> {
        for ((sector, stamp), is_allowed) in stamps.iter().enumerate().zip(self.allowed(point, cut, stamps)) {
            if !is_allowed {
                let covers =
                    |write: &&Write| (write.first..write.first + write.sectors).contains(&(sector as u64));
                let writes: Vec<&Write> = self.writes.iter().filter(covers).collect();
                return Err(format!(
                    "sector {sector} holds {stamp:#x}, and began as {:x?} at {:?}; writes there: {writes:x?}",
                    self.base.get(sector),
                    self.creation
                ));
            }
        }
        Ok(())
    }

    /// Checks the size of a volume after a crash.
    pub(crate) fn judge_size(&self, point: &Moment, size: u64) -> Result<(), String> {
        let grown = |(_, _, ended): &&(u64, Moment, Option<Moment>)| {
            ended.as_ref().is_some_and(|ended| reached(ended, point))
        };
        let least = self.growths.iter().filter(grown).map(|(size, ..)| *size).max().unwrap_or(self.size);
        let begun = self.growths.iter().filter(|(_, began, _)| passed(began, point));
        let most = begun.map(|(size, ..)| *size).max().unwrap_or(least).max(least);
        match (least..=most).contains(&size) {
            true => Ok(()),
            false => Err(format!("it has {size} bytes, not {least} to {most}")),
        }
    }

    /// Returns whether the volume must exist after a crash.
    pub(crate) fn presence(&self, point: &Moment) -> Presence {
        let by = |moment: &Option<Moment>| moment.as_ref().is_some_and(|moment| reached(moment, point));
        let created = by(&self.creation.1);
        let deletion_began = self.deletion.as_ref().is_some_and(|(began, _)| passed(began, point));
        // A purge is possible while a volume is in the trash, until its restore begins.
        let purgeable = self.trashing(point).is_some_and(|stay| !stay.returns(point));
        match self.deletion.as_ref().is_some_and(|(_, ended)| by(ended)) {
            true => Presence::Gone,
            false if created && !deletion_began && !purgeable => Presence::There,
            false => Presence::Either,
        }
    }

    /// Last stay in the trash that had begun.
    fn trashing(&self, point: &Moment) -> Option<&Trashing> {
        self.trashings.iter().rfind(|stay| reached(&stay.began, point))
    }

    /// Checks whether a volume may be in the trash, or out of it.
    pub(crate) fn judge_trash(&self, point: &Moment, in_trash: bool) -> Result<(), String> {
        let by = |moment: &Option<Moment>| moment.as_ref().is_some_and(|moment| reached(moment, point));
        let stay = self.trashing(point);
        let back = stay.and_then(|stay| stay.back.as_ref()).is_some_and(|(_, ended)| by(ended));
        let must = stay.is_some_and(|stay| by(&stay.ended) && !stay.returns(point));
        match in_trash {
            true if stay.is_none() || back => Err("it is in the trash, and nobody deleted it".into()),
            false if must => Err("it is back from the trash without having been asked for".into()),
            _ => Ok(()),
        }
    }

    /// Lowest epoch that the volume may have seen.
    pub(crate) fn least_epoch(&self, point: &Moment) -> Option<Epoch> {
        let given = self.epochs.iter().filter(|(_, ended)| reached(ended, point));
        given.map(|(epoch, _)| *epoch).max()
    }

    /// Lowest generation that the volume may have seen.
    pub(crate) fn least_generation(&self, point: &Moment) -> Generation {
        let raised = self
            .raised
            .iter()
            .filter(|(_, _, ended)| ended.as_ref().is_some_and(|ended| reached(ended, point)));
        raised.map(|(generation, ..)| *generation).max().unwrap_or(self.generation)
    }
}

impl Trashing {
    /// Returns whether the restore had begun.
    fn returns(&self, point: &Moment) -> bool {
        self.back.as_ref().is_some_and(|(began, _)| reached(began, point))
    }
}

/// Checks the order of purges: no volume is purged while an older one is in the trash.
pub(crate) fn judge_purges(
    histories: &Histories,
    point: &Moment,
    found: &[VolumeId],
    there: impl Fn(VolumeId) -> bool,
) -> Result<(), String> {
    let stays = |id: &VolumeId| histories[id].trashing(point).filter(|stay| !stay.returns(point));
    let deleted =
        |history: &History| history.deletion.as_ref().is_some_and(|(began, _)| passed(began, point));
    let purged = histories.iter().filter(|(id, history)| !there(**id) && !deleted(history));
    for (id, purged) in purged.filter_map(|(id, _)| Some((id, stays(id)?))) {
        let before = |stay: &Trashing| match stay.inherited.zip(purged.inherited) {
            Some((kept, gone)) => kept < gone,
            None => stay.ended.as_ref().is_some_and(|ended| reached(ended, &purged.began)),
        };
        if let Some(older) = found.iter().find(|older| stays(older).is_some_and(before)) {
            return Err(format!("volume {id} was purged before {older}, which was deleted earlier"));
        }
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    There,
    Either,
    Gone,
}
