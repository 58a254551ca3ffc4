//! Checksums and scrubs of a volume: their state in words, and the wait for a scrub.

use anyhow::{Context as _, bail};
use basalt_client::Client;
use basalt_model::{Integrity, Mutation, RunningTime, Timestamp, Volume, VolumeState};

use crate::wait::{Poll, WaitArguments};
use crate::{cluster, document};

/// Asks for a scrub, and returns the volume; with `--wait`, once the scrub has ended.
pub(crate) async fn scrub(client: &Client, name: &str, wait: WaitArguments) -> anyhow::Result<Volume> {
    client.change_once(&Mutation::ScrubVolume { name: name.parse()? }).await?;
    let poll =
        async || Ok(work_left(&cluster::volume(client, name).await?)?.map_or(Poll::Done(()), Poll::Left));
    wait.until(&format!("volume {name} is scrubbed"), poll).await?;
    cluster::volume(client, name).await
}

/// Fails if the volume has damage that no scrub can repair.
pub(crate) fn check(volume: &Volume) -> anyhow::Result<()> {
    let damaged = volume.integrity.as_ref().filter(|it| it.lost > 0 || it.conflicts > 0);
    match damaged.and_then(Integrity::problem) {
        Some(problem) => bail!("volume {}: {}: {}", volume.name, problem.reason, problem.message),
        None => Ok(()),
    }
}

/// Returns a phase for a list, followed by the state of data with bad, lost or conflicting blocks.
pub(crate) fn with_damage(phase: &str, integrity: Option<&Integrity>) -> String {
    let damaged = integrity.filter(|it| it.problem().is_some());
    damaged.map_or_else(|| phase.to_owned(), |it| format!("{phase},{}", it.state.as_str()))
}

/// Returns the lines of `volume show`; none for a volume without checksums.
pub(crate) fn lines(volume: &Volume, now: Timestamp) -> Vec<String> {
    let Some(integrity) = &volume.integrity else { return Vec::new() };
    let Integrity { found, repaired, unverified, bad, lost, conflicts, .. } = integrity;
    let last = integrity.scrubbed_at.map_or("none has ended yet".to_owned(), |at| {
        format!("the last ended {} ago", RunningTime(now.0.saturating_sub(at.0).max(1)).in_words())
    });
    let schedule = basalt_problems::scrub_schedule(&volume.spec);
    let next = match integrity.scrub_percent {
        Some(percent) => format!("; one is at {percent}%"),
        None if integrity.scrub_requested => "; one is requested".to_owned(),
        None if integrity.is_overdue(now) => "; one is overdue".to_owned(),
        None => String::new(),
    };
    let mut lines = vec![
        format!("\nchecksums: {}", basalt_problems::checksum_state(integrity)),
        format!("├─ scrubs  {schedule}; {last}{next}"),
        format!(
            "└─ blocks  {found} found corrupt, {repaired} repaired by the last scrub, {bad} bad, \
             {lost} lost, {conflicts} in conflict, {unverified} unverified"
        ),
    ];
    lines.extend(integrity.problem().map(|problem| format!("{}: {}", problem.reason, problem.message)));
    lines
}

/// Returns the time of this machine.
pub(crate) fn now() -> Timestamp {
    Timestamp(u64::try_from(k8s_openapi::jiff::Timestamp::now().as_millisecond()).unwrap_or(0))
}

/// Describes the rest of a requested scrub; `None` once it has ended.
fn work_left(volume: &Volume) -> anyhow::Result<Option<String>> {
    let integrity = volume.integrity.as_ref().filter(|_| !volume.is_going());
    let integrity = integrity.with_context(|| format!("volume {} was deleted meanwhile", volume.name))?;
    if let VolumeState::Faulted { reason, message } = &volume.state {
        bail!("volume {} cannot be scrubbed: {reason}: {message}", volume.name);
    }
    Ok(integrity.scrub_requested.then(|| match (integrity.scrub_percent, document::why(&volume.state).1) {
        (_, Some(why)) if !volume.state.is_served() => format!("it is not served: {why}"),
        (Some(percent), _) => format!("{percent}% done"),
        (None, _) => "a node has yet to begin with the volume or one of its snapshots".to_owned(),
    }))
}

#[cfg(test)]
pub(crate) mod tests {
    use basalt_model::{Damage, IntegrityState};

    use super::*;
    use crate::document::tests::a_volume;

    pub(crate) fn volume_with(integrity: Integrity) -> Volume {
        let mut volume = Volume { integrity: Some(integrity), state: VolumeState::Online, ..a_volume() };
        volume.spec.settings.checksums = Some(true);
        volume
    }

    pub(crate) fn one_lost_block() -> Integrity {
        let node = a_volume().placement.node;
        let damage =
            Damage { snapshot: None, node, blocks: 1, offsets: vec![8192], lost_offsets: vec![8192] };
        Integrity {
            state: IntegrityState::Damaged,
            bad: 1,
            lost: 1,
            damage: vec![damage],
            ..Integrity::default()
        }
    }

    #[test]
    fn a_wait_follows_the_request_and_not_a_scheduled_scrub() {
        let running = Integrity { scrub_percent: Some(40), ..Integrity::default() };
        assert_eq!(work_left(&volume_with(running.clone())).unwrap(), None);
        let mut volume = volume_with(Integrity { scrub_requested: true, ..running });
        assert_eq!(work_left(&volume).unwrap().unwrap(), "40% done");
        volume.state = a_volume().state;
        assert!(work_left(&volume).unwrap_err().to_string().contains("DiskGone"));
        volume.state =
            VolumeState::Unavailable { reason: "DiskMissing".into(), message: "it is gone".into() };
        assert_eq!(work_left(&volume).unwrap().unwrap(), "it is not served: it is gone");
        assert!(work_left(&a_volume()).is_err());
    }

    #[test]
    fn only_lasting_damage_fails_the_command() {
        check(&volume_with(Integrity { found: 3, repaired: 3, ..Integrity::default() })).unwrap();
        let said = check(&volume_with(one_lost_block())).unwrap_err().to_string();
        assert!(said.starts_with("volume data: BlocksLost: ") && said.contains("8192"), "{said}");
    }

    #[test]
    fn a_volume_shows_its_last_scrub_and_its_findings() {
        assert!(lines(&a_volume(), Timestamp(0)).is_empty());
        assert!(document::volume(&a_volume())["integrity"].is_null());
        let volume = volume_with(Integrity { scrubbed_at: Some(Timestamp(1_000)), ..one_lost_block() });
        let shown = lines(&volume, Timestamp(7_201_000)).join("\n");
        for words in ["checksums: Damaged", "every 7d; the last ended 2h ago", "1 lost", "BlocksLost: "] {
            assert!(shown.contains(words), "{shown}");
        }
        assert_eq!(document::volume(&volume)["integrity"]["lostBlocks"], 1);
    }

    #[test]
    fn a_list_marks_only_damaged_data() {
        assert_eq!(with_damage("Ready", Some(&one_lost_block())), "Ready,Damaged");
        assert_eq!(with_damage("Ready", Some(&Integrity::default())), "Ready");
    }
}
