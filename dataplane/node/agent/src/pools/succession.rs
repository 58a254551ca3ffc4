//! Replacement of a pool's lead that leaves its members as they are (docs/internals/balance.md, "Replacement
//! of the lead").
//!
//! A lead that works is emptied first. Then the pool is closed as for a reopening, and its next opening
//! begins by writing the closed pool's metadata to the blank disk. A dead lead that has data stays as a
//! missing member, and departs like one.

use basalt_desired::{DesiredNode, DesiredPool, DiskHealth, DiskReport, Problem, Reason, Renewal};
use basalt_lvol::{NewPoolDisk, PoolClient, PoolHealth, ReadOnlyReason, VolumeStatus};

use super::Pools;
use super::entry::{PoolEntry, failing, is_listed};
use super::open::open_disk;
use super::renewal::blank_disks;
use crate::ports::DiskBinding;

/// Result of a step towards a new lead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Succession {
    /// Another step is needed.
    Emptying,
    /// No job finds the pool any more. The caller withdraws its volumes.
    Closing,
}

impl PoolEntry {
    /// True if the lead is no longer listed, and the open pool could go on with another one.
    pub(super) fn may_replace_lead(&self, pool: &PoolClient, wanted: &DesiredPool) -> bool {
        let members = || self.watches.iter().filter(|watch| watch.path() != self.lead);
        let is_damaged = |(_, status): &(_, VolumeStatus)| matches!(status, VolumeStatus::Isolated(..));
        (wanted.may_shrink, wanted.id, wanted.renewal) == (true, Some(pool.id()), Some(Renewal::Proposed))
            && !is_listed(wanted, &self.lead)
            && !self.lacks_disk
            && self.cache.state().is_none()
            && members().any(|watch| is_listed(wanted, watch.path()))
            && members().all(|watch| watch.is_readable() && failing(watch).is_none())
            && matches!(
                pool.health(),
                PoolHealth::Online | PoolHealth::ReadOnly(ReadOnlyReason::MetadataWriteFailed(_))
            )
            && !pool.volumes().iter().any(is_damaged)
    }
}

impl Pools {
    /// Takes the replacement of a pool's lead one step further. `None`: no blank disk can take its place
    /// alone.
    pub(crate) async fn replace_lead(
        &self,
        pool: &PoolClient,
        wanted: &DesiredPool,
        desired: &DesiredNode,
    ) -> Option<Result<Succession, Problem>> {
        let Some((new, report)) = self.find_successor(pool, wanted, desired).await else {
            if self.update(&wanted.name, |entry| entry.succession.take()).is_some() {
                pool.call(async |pool| pool.stop_removal().await).await;
            }
            return None;
        };
        let (lead, path) = (self.update(&wanted.name, |entry| entry.lead.clone()), report.path.clone());
        let step = self.succession_step(pool, &wanted.name, new).await.map_err(|cause| {
            let message = format!("{path} cannot replace the pool's first disk {lead}: {cause}");
            Problem::new(Reason::DiskNotNamed, message)
        });
        let problem = step.clone().err().unwrap_or_else(|| {
            let message =
                format!("disk {lead} is being emptied, and {path} then takes its place: keep it attached");
            Problem::new(Reason::DiskLeaving, message)
        });
        self.update(&wanted.name, |entry| {
            if step == Ok(Succession::Closing) {
                let closed = pool.disks().into_iter().filter_map(|disk| disk.name).collect();
                *entry = PoolEntry { closed, retired: Some(pool.clone()), ..PoolEntry::default() };
                return;
            }
            // With `DiskBlank`, the control plane would empty the pool and have it created anew.
            let waiting = Some(Problem::new(Reason::DiskNotAdded, &problem.message));
            entry.note_disk(None, DiskReport { health: DiskHealth::Offline, problem: waiting, ..report });
            (entry.succession, entry.is_emptying) = (Some(problem), step.is_ok());
        });
        Some(step)
    }

    /// Writes the new lead of a pool that was closed for it. The closed pool is kept for another attempt
    /// while only its memory has the metadata.
    pub(super) async fn hand_over(&self, wanted: &DesiredPool, binding: &DiskBinding) -> Result<(), Problem> {
        let Some(pool) = self.entry(&wanted.name).and_then(|entry| entry.retired.clone()) else {
            return Ok(());
        };
        let names: Vec<_> = pool.disks().into_iter().filter_map(|disk| disk.name).collect();
        let is_saved = || matches!(pool.health(), PoolHealth::ReadOnly(ReadOnlyReason::Exported));
        let is_wanted = wanted.id == Some(pool.id())
            && !(is_saved() && names.first().is_some_and(|it| is_listed(wanted, it)));
        let mut cause = is_wanted.then(|| "no new disk is listed".to_owned());
        for path in wanted.disks.iter().map(|disk| &disk.path).filter(|it| is_wanted && !names.contains(it)) {
            cause = match open_disk(&*self.disks, path, false, binding).await {
                (Some(disk), _) => {
                    let written = pool.hand_over(NewPoolDisk { disk, overwrite_foreign_data: false }).await;
                    written.err().map(|error| format!("{path}: {error}"))
                }
                (None, report) => Some(report.problem.map(|problem| problem.message).unwrap_or_default()),
            };
            if cause.is_none() {
                tracing::info!(disk = path, pool = wanted.name, "replaced the first disk of the pool");
                self.update(&wanted.name, |entry| entry.closed.push(path.clone()));
                break;
            }
        }
        if let Some(cause) = cause {
            let message = format!("the pool's first disk is not replaced ({cause})");
            if !is_saved() {
                let remedy = "name a blank disk that works, by a new path; a restart of the daemon loses \
                              the pool unless the old disk works again";
                return Err(Problem::new(Reason::DiskFailed, format!("{message}: {remedy}")));
            }
            tracing::warn!(pool = wanted.name, "{message}");
        }
        self.keep_stopped(&pool).await;
        self.update(&wanted.name, |entry| entry.retired = None);
        Ok(())
    }

    /// Opens the first blank disk among those that are listed in place of the lead.
    async fn find_successor(
        &self,
        pool: &PoolClient,
        wanted: &DesiredPool,
        desired: &DesiredNode,
    ) -> Option<(NewPoolDisk, DiskReport)> {
        let entry = self.entry(&wanted.name).filter(|entry| entry.may_replace_lead(pool, wanted));
        let (driver, idle) = entry.map(|entry| (entry.driver, entry.idle_disks(wanted)))?;
        for path in idle {
            let (disk, report) =
                open_disk(&*self.disks, &path, true, &DiskBinding::new(desired, driver)).await;
            if !blank_disks(&self.handle, wanted, disk.as_slice()).await.is_empty() {
                return Some((NewPoolDisk { disk: disk?, overwrite_foreign_data: false }, report));
            }
        }
        None
    }

    /// Empties a lead that works. The new disk is checked before any data moves, and before hosts pause.
    async fn succession_step(
        &self,
        pool: &PoolClient,
        name: &str,
        new: NewPoolDisk,
    ) -> Result<Succession, String> {
        let (works, has_begun) = self.update(name, |entry| {
            let lead = entry.watches.iter().find(|watch| watch.path() == entry.lead);
            (lead.is_some_and(|lead| failing(lead).is_none()), entry.is_emptying)
        });
        let check = async || pool.check_successor(new.clone()).await.map_err(|error| error.to_string());
        if works {
            pool.resume().await.map_err(|reason| reason.to_string())?;
            if !has_begun {
                check().await?;
            }
            let remedy = "list the old disk again, or drain the pool";
            if pool.empty_lead().await.map_err(|error| format!("{error}; {remedy}"))? > 0 {
                return Ok(Succession::Emptying);
            }
        }
        check().await.map(|()| Succession::Closing)
    }
}
