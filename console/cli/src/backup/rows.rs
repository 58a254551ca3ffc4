//! Results of `backup restore-claims`, with a row for each claim.

use anyhow::ensure;
use basalt_calls::BackupInfo;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::catalogue::document;
use super::objects::{Objects, is_ready, progress, state};
use super::printable;
use crate::output::{Format, counted, print_json, print_table, table, time};
use crate::wait::Poll;

/// Result for one claim.
#[derive(Default)]
pub(super) struct Row {
    pub(super) claim: String,
    /// The backup that this command has chosen.
    pub(super) backup: Option<BackupInfo>,
    /// Or else the snapshot, with its time in Unix milliseconds.
    pub(super) snapshot: Option<(String, u64)>,
    pub(super) volume: Option<String>,
    /// The volume that the claim had before.
    pub(super) replaces: Option<String>,
    pub(super) differences: Vec<String>,
    /// Words for its message.
    pub(super) note: Option<&'static str>,
    pub(super) state: State,
}

#[derive(Default)]
pub(super) enum State {
    /// The claim still has the volume of its backups.
    Exists,
    #[default]
    Planned,
    Restoring,
    Restored,
    Discarded,
    /// The claim is left as it is for this cause.
    Skipped(String),
    /// The volume has its data, and is not served for this cause.
    Unavailable(String),
    Failed(String),
}

impl Row {
    pub(super) fn new(claim: String) -> Self {
        Self { claim, ..Self::default() }
    }

    /// Returns the time of its data in Unix milliseconds.
    pub(super) fn taken_at(&self) -> Option<u64> {
        self.backup.as_ref().map(|backup| backup.taken_at_ms).or(self.snapshot.as_ref().map(|(_, at)| *at))
    }

    /// Returns the cause of its state, or else what a replacement takes and keeps.
    fn message(&self) -> String {
        let source = self.snapshot.as_ref().map(|(name, _)| format!("from snapshot {name}"));
        let kept = self.replaces.as_ref().map(|volume| format!("volume {volume} is kept"));
        match self.state.words().1 {
            "" => {
                Vec::from_iter(source.into_iter().chain(kept).chain(self.note.map(str::to_owned))).join("; ")
            }
            cause => cause.to_owned(),
        }
    }
}

impl State {
    fn is_awaited(&self) -> bool {
        matches!(self, Self::Restoring | Self::Unavailable(_))
    }

    pub(super) fn failed(error: &anyhow::Error) -> Self {
        Self::Failed(format!("{error:#}"))
    }

    /// Returns the state of a claim whose Volume came from a backup or a snapshot.
    pub(super) fn of_restored(volume: &Value) -> anyhow::Result<Self> {
        Ok(match progress("Volume", volume, is_ready, Timestamp::now())? {
            Poll::Done(()) => Self::Restored,
            Poll::Left(why) if volume["status"]["phase"] == "Unavailable" => Self::Unavailable(why),
            Poll::Left(_) => Self::Restoring,
        })
    }

    /// Returns the state of a claim that is bound to the volume of its backups.
    pub(super) fn of_original(name: &str, volume: Option<&Value>) -> anyhow::Result<Self> {
        const REMEDY: &str = "`kubectl basalt status` says how its data may come back; only if it cannot, \
            delete the claim";
        let Some(volume) = volume else { anyhow::bail!("its Volume {name} is gone: {REMEDY}") };
        let status = &volume["status"];
        ensure!(status["phase"] != "Faulted", "its Volume {name} is Faulted ({}): {REMEDY}", state(status));
        Ok(Self::Exists)
    }

    /// Returns its name, and its cause if it has one.
    fn words(&self) -> (&str, &str) {
        match self {
            Self::Exists => ("Exists", ""),
            Self::Planned => ("Planned", ""),
            Self::Restoring => ("Restoring", ""),
            Self::Restored => ("Restored", ""),
            Self::Discarded => ("Discarded", ""),
            Self::Skipped(cause) => ("Skipped", cause),
            Self::Unavailable(cause) => ("Unavailable", cause),
            Self::Failed(cause) => ("Failed", cause),
        }
    }
}

/// Notes the restores that have ended.
pub(super) async fn poll(volumes: &Objects, rows: &mut [Row]) -> Poll<()> {
    let mut left = Vec::new();
    for row in rows.iter_mut().filter(|row| row.state.is_awaited()) {
        let volume = volumes.require(row.volume.as_deref().unwrap_or_default()).await;
        let words = volume.as_ref().map(|it| state(&it["status"])).unwrap_or_default();
        row.state =
            volume.and_then(|it| State::of_restored(&it)).unwrap_or_else(|error| State::failed(&error));
        left.extend(row.state.is_awaited().then(|| format!("{}: {words}", row.claim)));
    }
    summary(&left)
}

/// Sums up the work that is left for each claim.
pub(super) fn summary(left: &[String]) -> Poll<()> {
    left.first().map_or(Poll::Done(()), |first| Poll::Left(format!("{} left; {first}", left.len())))
}

/// Fails if a claim has failed.
pub(super) fn check(rows: &[Row]) -> anyhow::Result<()> {
    let failed = rows.iter().filter(|row| matches!(row.state, State::Failed(_))).count();
    let all = counted(rows.len(), "claim");
    ensure!(failed == 0, "{failed} of {all} failed: repair the causes, and repeat this");
    Ok(())
}

/// Prints the rows. `taken` spells the times of the table.
pub(super) fn show(rows: &[Row], format: Format, taken: &dyn Fn(u64) -> String) -> anyhow::Result<()> {
    let (mut shown, mut documents) = (table(["claim", "taken", "volume", "state", "message"]), Vec::new());
    for row @ Row { claim, backup, snapshot, volume, replaces, differences, state, .. } in rows {
        let (state, message, at) = (state.words().0, row.message(), row.taken_at().map(taken));
        let cells = [Some(claim.as_str()), at.as_deref(), volume.as_deref(), Some(state), Some(&message)];
        shown.add_row(cells.map(|cell| printable(cell.unwrap_or_default())));
        documents.push(json!({
            "claim": crate::claims::field(Some(claim)), "backup": backup.as_ref().map(document),
            "snapshot": snapshot.as_ref().map(|(name, _)| name), "takenAt": row.taken_at().map(time),
            "volume": volume, "replaces": replaces, "differences": differences, "state": state,
            "message": message,
        }));
    }
    match format {
        Format::Json => print_json(&json!({"claims": documents}))?,
        Format::Table => print_table(&shown, "no claims"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_is_not_served_is_not_called_restoring() {
        let volume = |phase: &str| json!({"status": {"phase": phase}});
        for (phase, word) in [("Pending", "Restoring"), ("Unavailable", "Unavailable"), ("Faulted", "Failed")]
        {
            let found = State::of_restored(&volume(phase)).unwrap_or_else(|error| State::failed(&error));
            assert_eq!(found.words().0, word);
        }
        assert!(matches!(State::of_original("db", Some(&volume("Online"))), Ok(State::Exists)));
        assert!(State::of_original("db", Some(&volume("Faulted"))).is_err());
        assert!(State::of_original("db", None).is_err());
    }
}
