//! Reports and summaries of integrity.

use basalt_model::{Damage, Integrity, IntegrityReport, IntegrityState, Timestamp};
use basalt_proto::api;

use crate::enums::WireEnum;
use crate::{WireError, at_most, name, optional_name, text};

pub(crate) fn encode(summary: &Integrity) -> api::Integrity {
    let damage = |damage: &Damage| api::Damage {
        snapshot: text(damage.snapshot.as_ref()),
        node: damage.node.to_string(),
        blocks: damage.blocks,
        offsets: damage.offsets.clone(),
        lost_offsets: damage.lost_offsets.clone(),
    };
    api::Integrity {
        state: summary.state.encode().into(),
        since_ms: summary.since.0,
        scrub_percent: summary.scrub_percent.map(u32::from),
        scrub_requested: summary.scrub_requested,
        scrubbed_at_ms: summary.scrubbed_at.map(|at| at.0),
        overdue_at_ms: summary.overdue_at.map(|at| at.0),
        found_blocks: summary.found,
        repaired_blocks: summary.repaired,
        unverified_blocks: summary.unverified,
        conflicting_blocks: summary.conflicts,
        bad_blocks: summary.bad,
        lost_blocks: summary.lost,
        damage: summary.damage.iter().map(damage).collect(),
    }
}

pub(crate) fn decode(summary: api::Integrity) -> Result<Integrity, WireError> {
    let state = IntegrityState::decode("integrity.state", summary.state)?;
    Ok(Integrity {
        state,
        since: Timestamp(summary.since_ms),
        scrub_percent: decode_percent(summary.scrub_percent)?,
        scrub_requested: summary.scrub_requested,
        scrubbed_at: summary.scrubbed_at_ms.map(Timestamp),
        overdue_at: summary.overdue_at_ms.map(Timestamp),
        found: summary.found_blocks,
        repaired: summary.repaired_blocks,
        unverified: summary.unverified_blocks,
        conflicts: summary.conflicting_blocks,
        bad: summary.bad_blocks,
        lost: summary.lost_blocks,
        damage: summary.damage.into_iter().map(decode_damage).collect::<Result<_, _>>()?,
    })
}

pub(crate) fn encode_report(report: &IntegrityReport) -> api::IntegrityReport {
    api::IntegrityReport {
        unverified_blocks: report.unverified,
        bad_blocks: report.bad,
        found_blocks: report.found,
        adopted_blocks: report.adopted,
        repaired_blocks: report.repaired,
        conflicting_blocks: report.conflicts,
        bad_offsets: report.bad_offsets.clone(),
        scrub_percent: report.scrub_percent.map(u32::from),
        scrubbed_at_seconds: report.scrubbed_at,
        scrubbed_request: report.scrubbed_request,
    }
}

/// Decodes a report. Surplus offsets are dropped, which bounds the state.
pub(crate) fn decode_report(report: api::IntegrityReport) -> Result<IntegrityReport, WireError> {
    Ok(IntegrityReport {
        unverified: report.unverified_blocks,
        bad: report.bad_blocks,
        found: report.found_blocks,
        adopted: report.adopted_blocks,
        repaired: report.repaired_blocks,
        conflicts: report.conflicting_blocks,
        bad_offsets: report.bad_offsets.iter().copied().take(IntegrityReport::OFFSETS_MAX).collect(),
        scrub_percent: decode_percent(report.scrub_percent)?,
        scrubbed_at: report.scrubbed_at_seconds,
        scrubbed_request: report.scrubbed_request,
    })
}

fn decode_damage(damage: api::Damage) -> Result<Damage, WireError> {
    Ok(Damage {
        snapshot: optional_name("integrity.damage.snapshot", &damage.snapshot)?,
        node: name("integrity.damage.node", &damage.node)?,
        blocks: damage.blocks,
        offsets: damage.offsets,
        lost_offsets: damage.lost_offsets,
    })
}

fn decode_percent(percent: Option<u32>) -> Result<Option<u8>, WireError> {
    percent.map(|percent| at_most("integrity.scrub_percent", percent, 100)).transpose()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn report() -> IntegrityReport {
        IntegrityReport {
            unverified: Some(0),
            bad: 2,
            bad_offsets: vec![0, 4096],
            found: 3,
            adopted: 4,
            scrub_percent: Some(5),
            scrubbed_at: Some(6),
            scrubbed_request: 7,
            repaired: 8,
            conflicts: 9,
        }
    }

    pub(crate) fn summary() -> Integrity {
        let (snapshot, node) = ("s".parse().ok(), "n".parse().unwrap());
        Integrity {
            state: IntegrityState::Damaged,
            since: Timestamp(1),
            scrub_percent: Some(0),
            scrub_requested: true,
            scrubbed_at: Some(Timestamp(2)),
            overdue_at: Some(Timestamp(3)),
            found: 4,
            repaired: 5,
            unverified: 6,
            conflicts: 7,
            bad: 8,
            lost: 9,
            damage: vec![Damage { snapshot, node, blocks: 2, offsets: vec![0, 4096], lost_offsets: vec![0] }],
        }
    }

    #[test]
    fn a_report_is_bounded() {
        let long = api::IntegrityReport { bad_offsets: vec![0; 1_000], ..Default::default() };
        assert_eq!(decode_report(long).unwrap().bad_offsets.len(), IntegrityReport::OFFSETS_MAX);
        let beyond = api::IntegrityReport { scrub_percent: Some(101), ..Default::default() };
        assert_eq!(decode_report(beyond).unwrap_err().field(), "integrity.scrub_percent");
    }
}
