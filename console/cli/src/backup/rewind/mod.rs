//! `backup restore-claims --before`: takes claims back in time (docs/internals/rewind.md).
//!
//! A rewind plans all claims, restores a new volume for each, and exchanges the volumes only when all are
//! ready. The replaced volumes are kept. Begin with [`run`].

mod exchange;
mod holdings;
mod kept;
mod moment;
mod planner;
mod points;

use anyhow::{Context as _, bail, ensure};
use basalt_crds::Volume;
use basalt_model::RunningTime;
use jiff::{Timestamp, Zoned};

use self::exchange::handle;
use self::holdings::Holdings;
pub(super) use self::kept::{discard, undo};
use self::planner::Planner;
use super::objects::Objects;
use super::restore_claims::RestoreClaimsArguments;
use super::rows::{self, Row, State};
use crate::claims::in_use;
use crate::output::{Format, confirm, print_line};
use crate::settings::Settings;

pub(super) async fn run(
    settings: &Settings,
    asked: &RestoreClaimsArguments,
    format: Format,
) -> anyhow::Result<()> {
    let before =
        moment::parse(asked.before.as_deref().unwrap_or("now"), &Zoned::now()).context("--before")?;
    let spell = |ms: u64| {
        let at = Timestamp::from_millisecond(ms.cast_signed()).unwrap_or_default();
        moment::spell(&at.to_zoned(before.time_zone().clone()))
    };
    let planner = Planner::read(settings, asked).await?;
    let before_ms = u64::try_from(before.timestamp().as_millisecond()).unwrap_or(0);
    let (mut rows, jobs) = planner.plan(before_ms).await;
    let no_data = format!("no claim has a snapshot or backup from before {}", moment::spell(&before));
    ensure!(rows.iter().any(|row| !matches!(row.state, State::Skipped(_))), no_data);
    let heading = heading(&before, &rows);
    if !approve(asked, &rows, format, &spell, &heading, "Restore these claims?")? {
        return Ok(());
    }

    let (kubernetes, volumes) =
        (&planner.destination.kubernetes, Objects::of::<Volume>(&planner.destination.kubernetes));
    for job in &jobs {
        match &job.blueprint {
            Some(blueprint) => blueprint.create_volume(kubernetes, false).await?,
            None => volumes.retry(&volumes.require(handle(&job.exchange.persistent)).await?).await?,
        }
    }
    for row in rows.iter_mut().filter(|row| matches!(row.state, State::Planned)) {
        row.state = State::Restoring;
    }
    let poll = async || Ok(rows::poll(&volumes, &mut rows).await);
    let waited = asked.wait.or(true).until("the new volumes have their data", poll).await;
    if let Err(error) = waited.and_then(|()| rows::check(&rows)) {
        rows::show(&rows, format, &spell)?;
        return Err(error.context("this run has changed no claim, and --discard deletes its new volumes"));
    }
    let exchanges = Vec::from_iter(jobs.into_iter().map(|job| job.exchange));
    let again = format!("repeat this command with --before \"{}\"", moment::spell(&before));
    planner.holdings.exchange(kubernetes, &exchanges, &again).await?;
    rows::show(&rows, format, &spell)?;
    if format == Format::Table && rows.iter().any(|row| row.replaces.is_some()) {
        print_line(
            "The former volumes are kept. In place of --before, --undo brings them back, and --discard deletes them.",
        );
    }
    Ok(())
}

/// Says how the time was understood, and how far apart the chosen points are.
fn heading(before: &Zoned, rows: &[Row]) -> String {
    let zone = before.time_zone().iana_name().map(|name| format!(" ({name})")).unwrap_or_default();
    let mut words =
        format!("Each claim gets its last snapshot or backup before {}{zone}.", moment::spell(before));
    let times = || rows.iter().filter_map(Row::taken_at);
    let spread = times().max().zip(times().min()).map_or(0, |(latest, earliest)| latest - earliest);
    if spread >= 1000 {
        let spread = RunningTime(spread / 1000 * 1000).in_words();
        words += &format!(" They are not of one moment, but up to {spread} apart.");
    }
    words
}

/// Shows a plan, and returns true if it is to be carried out. A plan with a failed claim never is.
fn approve(
    asked: &RestoreClaimsArguments,
    rows: &[Row],
    format: Format,
    spell: &dyn Fn(u64) -> String,
    heading: &str,
    question: &str,
) -> anyhow::Result<bool> {
    let checked = rows::check(rows).context("nothing was changed");
    if !heading.is_empty() {
        eprintln!("{heading}");
    }
    // A program that has confirmed gets one document, with the result.
    if format == Format::Table || asked.dry_run || !asked.yes || checked.is_err() {
        rows::show(rows, format, spell)?;
    }
    checked?;
    confirm(question, asked.yes || asked.dry_run).map(|()| !asked.dry_run)
}

/// Checks that a claim can get another volume, unless it has that volume already.
fn check_replaceable(holdings: &Holdings, claim: &str, volume: &str) -> anyhow::Result<()> {
    let present = holdings.volume_of(claim);
    let Some(object) = holdings.claims.get(claim).filter(|_| present != Some(volume)) else { return Ok(()) };
    if let Some(users) = holdings.users.get(claim) {
        bail!(in_use(users));
    }
    ensure!(
        present.is_some() || object["status"]["phase"] != "Bound",
        "the claim has a volume of another driver now: delete the claim, or give --to-namespace"
    );
    Ok(())
}
