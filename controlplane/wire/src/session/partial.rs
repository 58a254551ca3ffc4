//! Reports of one session, each without the entries that the leader has already.

use std::collections::BTreeSet;

use basalt_desired::{KeyedReport, NodeReport, PartialReport};
use basalt_ids::VolumeId;
use basalt_proto::node as proto;

use super::encode_report;

/// Feature in the welcome of a leader that merges partial reports. Any other would take them for whole ones.
pub const FEATURE: &str = "partial-reports";
/// Heartbeats after a partial report until unchanged entries are sent again. The leader drops the entries of
/// volumes that it does not place on the node, and may place one there again.
pub const REPEAT_AFTER_HEARTBEATS: u32 = 60;
/// Most entries that are sent again at a time. A larger node takes its entries in turn: the whole reports of
/// 500 such nodes would keep a leader busy.
pub const REPEATED_MAX: usize = 64;

/// Memory of the reports that a daemon has sent in one session.
#[derive(Debug)]
pub struct SentReports {
    leader_merges: bool,
    /// Version of the report that was sent last; `None` if the next one must be whole.
    version: Option<u64>,
    /// Heartbeats since the first partial report that no repetition has followed.
    heartbeats: Option<u32>,
    /// Id of the entry that was repeated last.
    repeated: Option<VolumeId>,
}

/// Report that is about to be sent.
#[derive(Debug)]
pub struct Outgoing {
    /// Content. The caller may add facts about the node itself, which are always sent whole.
    pub report: NodeReport,
    /// Ids that the leader is to forget; `None` for a whole report.
    gone: Option<BTreeSet<VolumeId>>,
}

impl SentReports {
    /// Begins a session with a leader whose welcome has these features.
    #[must_use]
    pub fn new(features: &[String]) -> Self {
        let leader_merges = features.iter().any(|feature| feature == FEATURE);
        Self { leader_merges, version: None, heartbeats: None, repeated: None }
    }

    /// Returns the part of a report that the leader needs. The caller must send it, or end the session.
    #[must_use]
    pub fn prepare(&mut self, report: &KeyedReport) -> Outgoing {
        let is_due = self.heartbeats.take_if(|count| *count >= REPEAT_AFTER_HEARTBEATS).is_some();
        let is_partial = self.leader_merges && !(is_due && report.volume_count() <= REPEATED_MAX);
        let sent = self.version.replace(report.version()).filter(|_| is_partial);
        if let Some(PartialReport { report: mut partial, gone }) = sent.and_then(|it| report.since(it)) {
            if is_due {
                self.repeated = report.repeat(&mut partial, self.repeated, REPEATED_MAX);
            }
            self.heartbeats = self.heartbeats.or(Some(0));
            return Outgoing { report: partial, gone: Some(gone) };
        }
        self.heartbeats = None;
        Outgoing { report: report.whole(), gone: None }
    }

    /// Counts a heartbeat. Returns true if a report is due although nothing has changed.
    #[must_use]
    pub fn count_heartbeat(&mut self) -> bool {
        self.heartbeats = self.heartbeats.map(|count| count + 1);
        self.heartbeats == Some(REPEAT_AFTER_HEARTBEATS)
    }
}

impl Outgoing {
    /// Encodes the report for the node of this name.
    #[must_use]
    pub fn encode(&self, node: &str) -> proto::NodeReport {
        let gone = self.gone.iter().flatten().map(VolumeId::to_string).collect();
        proto::NodeReport { partial: self.gone.is_some(), gone, ..encode_report(node, &self.report) }
    }
}

#[cfg(test)]
mod tests {
    use basalt_desired::{SpaceReport, VolumeHealth, VolumeReport};
    use basalt_ids::Generation;
    use basalt_model::BootId;

    use super::*;
    use crate::session::decode_report;

    fn volume(number: u8) -> VolumeReport {
        VolumeReport {
            id: VolumeId::from_bytes([number; 16]),
            generation: Generation(1),
            health: VolumeHealth::Online,
            size: 1 << 20,
            allocated: 0,
            shortfall: None,
            refused_host: None,
            attached_revision: None,
            paths: Vec::new(),
            portals: Vec::new(),
            replica: None,
            integrity: None,
        }
    }

    fn report(numbers: std::ops::Range<u8>) -> KeyedReport {
        let mut report = KeyedReport::default();
        numbers.for_each(|number| report.set_volume(volume(number), Some(SpaceReport::default())));
        report
    }

    fn session() -> SentReports {
        SentReports::new(&[FEATURE.to_owned()])
    }

    /// Returns whether the report arrives as a whole one, and its numbers of volumes, measurements and ids
    /// that are gone.
    fn send(sent: &mut SentReports, report: &KeyedReport) -> (bool, usize, usize, usize) {
        let arrived = decode_report(sent.prepare(report).encode("n"), "1", BootId::from_random(1)).unwrap();
        (arrived.full, arrived.volumes.len(), arrived.space.len(), arrived.gone.len())
    }

    #[test]
    fn only_changed_entries_are_sent() {
        let (mut sent, mut report) = (session(), report(2..100));
        assert_eq!(send(&mut sent, &report), (true, 98, 98, 0));
        report.set_volume(volume(1), Some(SpaceReport::default()));
        assert_eq!(send(&mut sent, &report), (false, 1, 1, 0));
        report.set_volume(volume(50), Some(SpaceReport { charged: 1, ..SpaceReport::default() }));
        assert_eq!(send(&mut sent, &report), (false, 1, 1, 0));
        report.remove_volume(volume(7).id);
        assert_eq!(send(&mut sent, &report), (false, 0, 0, 1));
        assert_eq!(send(&mut sent, &report), (false, 0, 0, 0));
    }

    #[test]
    fn a_volume_that_is_restored_before_its_deletion_arrives_is_sent_with_its_space() {
        let (mut sent, mut report) = (session(), report(1..10));
        assert!(send(&mut sent, &report).0);
        report.set_volume(
            VolumeReport { generation: Generation(3), ..volume(3) },
            Some(SpaceReport::default()),
        );
        assert_eq!(send(&mut sent, &report), (false, 1, 1, 0));
    }

    #[test]
    fn the_first_report_about_a_new_incarnation_is_whole() {
        let (mut sent, mut report) = (session(), report(1..10));
        assert!(send(&mut sent, &report).0);
        let mut node = NodeReport::default();
        node.revision.incarnation += 1;
        report.set_node(node);
        assert_eq!(send(&mut sent, &report), (true, 9, 9, 0));
        assert_eq!(send(&mut sent, &report), (false, 0, 0, 0));
    }

    #[test]
    fn a_leader_without_the_feature_gets_whole_reports() {
        let mut sent = SentReports::new(&[]);
        for _ in 0..2 {
            assert_eq!(send(&mut sent, &report(1..10)), (true, 9, 9, 0));
        }
    }

    #[test]
    fn a_large_node_repeats_its_entries_in_turn() {
        let (mut sent, report) = (session(), report(0..150));
        assert!(send(&mut sent, &report).0);
        assert_eq!(send(&mut sent, &report), (false, 0, 0, 0));
        for count in [64, 64, 22, 64] {
            assert_eq!((0..REPEAT_AFTER_HEARTBEATS).filter(|_| sent.count_heartbeat()).count(), 1);
            assert_eq!(send(&mut sent, &report), (false, count, count, 0));
        }
    }

    #[test]
    fn one_whole_report_follows_partial_ones() {
        let (mut sent, report) = (session(), report(1..10));
        let due = |sent: &mut SentReports| (0..200).filter(|_| sent.count_heartbeat()).count();
        assert!(send(&mut sent, &report).0);
        assert_eq!(due(&mut sent), 0);
        assert!(!send(&mut sent, &report).0);
        assert_eq!(due(&mut sent), 1);
        assert!(send(&mut sent, &report).0);
    }
}
