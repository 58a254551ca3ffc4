//! `restore-claims --undo` and `--discard`: the two ends of a volume that a rewind has replaced.

use anyhow::{Context as _, ensure};
use basalt_crds::Volume;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use super::exchange::{Exchange, Kept, POLICY, handle, key};
use super::holdings::{Holdings, Incoming, claim_of};
use super::{approve, check_replaceable};
use crate::backup::objects::{Objects, connect, is_live, name_of, text};
use crate::backup::restore_claims::RestoreClaimsArguments;
use crate::backup::rows::{self, Row, State};
use crate::output::{Format, time};
use crate::settings::Settings;

const NOTHING_KEPT: &str =
    "no volume of these claims is kept; `kubectl basalt trash` lists any that was discarded";

/// Gives the claims of the last rewind their former volumes back, and keeps the present ones.
pub(in crate::backup) async fn undo(
    settings: &Settings,
    asked: &RestoreClaimsArguments,
    format: Format,
) -> anyhow::Result<()> {
    let kubernetes = connect(settings).await?;
    let holdings = Holdings::read(&kubernetes, &asked.namespaces).await?;
    let mut kept = Vec::from_iter(holdings.kept().filter(|(_, kept)| asked.chooses(&key(&kept.claim))));
    // An undo that was interrupted goes on.
    let last = kept.iter().map(|(_, kept)| (kept.returning, kept.run)).max();
    let (returning, undone) = last.context(NOTHING_KEPT)?;
    let run = returning.unwrap_or_else(|| holdings.next_run());
    kept.retain(|(_, kept)| kept.run == undone);
    // A repeated run may have replaced a claim's volume twice, and the older is the one from before it.
    kept.sort_by_key(|(it, kept)| (key(&kept.claim), text(&it["metadata"]["creationTimestamp"])));
    kept.dedup_by_key(|(_, kept)| key(&kept.claim));
    let (mut rows, mut exchanges) = (Vec::new(), Vec::new());
    for (persistent, kept) in &kept {
        let (mut row, volume) = (Row::new(key(&kept.claim)), handle(persistent));
        row.replaces = holdings.volume_of(&row.claim).filter(|it| *it != volume).map(str::to_owned);
        if !holdings.volumes.get(volume).is_some_and(is_live) {
            row.state = State::Failed(format!("Volume {volume} was deleted: restore it from the trash"));
        } else if let Err(error) = check_replaceable(&holdings, &row.claim, volume) {
            row.state = State::failed(&error);
        }
        let (mut persistent, mut claim) = ((*persistent).clone(), kept.claim.clone());
        persistent["spec"][POLICY] = json!(kept.reclaim_policy);
        // An owner of that time may be gone, and Kubernetes would then delete the claim.
        let present = holdings.claims.get(&row.claim).unwrap_or(&Value::Null);
        claim["metadata"]["ownerReferences"] = present["metadata"]["ownerReferences"].clone();
        exchanges.push(Exchange { persistent, claim, run });
        rows.push(Row { volume: Some(volume.to_owned()), ..row });
    }
    if !approve(asked, &rows, format, &time, "", "Give these claims their former volumes back?")? {
        return Ok(());
    }
    for (persistent, kept) in kept {
        let patch = Kept { returning: Some(run), ..kept }.patch();
        Objects::of::<PersistentVolume>(&kubernetes).merge(persistent, patch).await?;
    }
    holdings.exchange(&kubernetes, &exchanges, "repeat this command").await?;
    rows.iter_mut().for_each(|row| row.state = State::Restored);
    rows::show(&rows, format, &time)
}

/// Deletes the volumes that an unfinished rewind has left unused. If there are none, it deletes those that
/// rewinds have replaced. So whoever cleans up after a failure does not lose the undo of an earlier rewind.
pub(in crate::backup) async fn discard(
    settings: &Settings,
    asked: &RestoreClaimsArguments,
    format: Format,
) -> anyhow::Result<()> {
    let kubernetes = connect(settings).await?;
    let holdings = Holdings::read(&kubernetes, &asked.namespaces).await?;
    let row = |claim: String, volume: &str, note| Row {
        volume: Some(volume.to_owned()),
        note: Some(note),
        ..Row::new(claim)
    };
    let unused = holdings.unused().filter(|volume| asked.chooses(claim_of(volume)));
    let note = "a restore that has not ended made it, and no claim has had it";
    let mut rows =
        Vec::from_iter(unused.map(|volume| row(claim_of(volume).to_owned(), name_of(volume), note)));
    if rows.is_empty() {
        for (persistent, kept) in holdings.kept().filter(|(_, kept)| asked.chooses(&key(&kept.claim))) {
            let state = obstacle(&holdings, persistent, &kept).map_or(State::Planned, State::Skipped);
            rows.push(Row { state, ..row(key(&kept.claim), handle(persistent), "the claim had it before") });
        }
    }
    ensure!(!rows.is_empty(), NOTHING_KEPT);
    if !approve(asked, &rows, format, &time, "", "Delete the volumes that are Planned?")? {
        return Ok(());
    }
    for row in rows.iter_mut().filter(|row| matches!(row.state, State::Planned)) {
        let volume = row.volume.as_deref().unwrap_or_default();
        // The PersistentVolume goes last, because a repetition finds a kept volume by it.
        if let Some(object) = holdings.volumes.get(volume) {
            Objects::of::<Volume>(&kubernetes).delete_exactly(object).await?;
        }
        for persistent in holdings.persistent.values().filter(|it| handle(it) == volume) {
            Objects::of::<PersistentVolume>(&kubernetes).delete_exactly(persistent).await?;
        }
        row.state = State::Discarded;
    }
    rows::show(&rows, format, &time)
}

/// Returns the reason why a kept volume is not discarded.
fn obstacle(holdings: &Holdings, persistent: &Value, kept: &Kept) -> Option<String> {
    let Some(present) = holdings.volume_of(&key(&kept.claim)) else {
        return Some(format!(
            "its claim is gone, so it may have the only data: --undo brings it back, and `kubectl delete bv/{} \
             pv/{}` deletes it",
            handle(persistent),
            name_of(persistent)
        ));
    };
    let is_marked = holdings.volumes.get(present).is_some_and(|volume| Incoming::of(volume).is_some());
    let is_returning = holdings.kept().any(|(_, other)| other.returning == Some(kept.run));
    if is_marked || is_returning || kept.returning.is_some() || present == handle(persistent) {
        return Some("its exchange has not ended: repeat the interrupted command".to_owned());
    }
    (persistent["status"]["phase"] == "Bound").then(|| "another claim has it now".to_owned())
}
