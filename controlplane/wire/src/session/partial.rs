//! Reports of one session, each without the entries that the leader has already.

use basalt_desired::NodeReport;
use basalt_proto::node as proto;

use super::encode_report;

/// Feature in the welcome of a leader that merges partial reports. Any other would take them for whole ones.
pub const FEATURE: &str = "partial-reports";
/// Heartbeats after a partial report until a whole one is due. The leader drops the entries of volumes that
/// it does not place on the node, and may place one there again.
pub const WHOLE_AFTER_HEARTBEATS: u32 = 60;

/// Memory of the reports that a daemon has sent in one session.
#[derive(Debug)]
pub struct SentReports {
    leader_merges: bool,
    /// Merge of the sent reports; `None` if the next one must be whole.
    merged: Option<NodeReport>,
    /// Heartbeats since the first partial report that no whole one has followed.
    heartbeats: Option<u32>,
}

/// Report that is about to be sent.
#[derive(Debug)]
pub struct Outgoing {
    /// Content. The caller may add facts about the node itself, which are always sent whole.
    pub report: NodeReport,
    is_partial: bool,
}

impl SentReports {
    /// Begins a session.
    #[must_use]
    pub fn new(welcome: &proto::Welcome) -> Self {
        let leader_merges = welcome.features.iter().any(|feature| feature == FEATURE);
        Self { leader_merges, merged: None, heartbeats: None }
    }

    /// Returns the part of a report that the leader needs. The caller must send it, or end the session.
    #[must_use]
    pub fn prepare(&mut self, report: &NodeReport) -> Outgoing {
        if let Some(partial) = self.merged.as_mut().and_then(|merged| merged.catch_up(report)) {
            self.heartbeats = self.heartbeats.or(Some(0));
            return Outgoing { report: partial, is_partial: true };
        }
        if self.leader_merges && self.merged.is_none() {
            self.merged = Some(report.clone());
        }
        self.heartbeats = None;
        Outgoing { report: report.clone(), is_partial: false }
    }

    /// Counts a heartbeat. Returns true if a report is due although nothing has changed; it will be whole.
    #[must_use]
    pub fn count_heartbeat(&mut self) -> bool {
        self.heartbeats = self.heartbeats.map(|count| count + 1);
        let is_due = self.heartbeats == Some(WHOLE_AFTER_HEARTBEATS);
        if is_due {
            (self.merged, self.heartbeats) = (None, None);
        }
        is_due
    }
}

impl Outgoing {
    /// Encodes the report for the node of this name.
    #[must_use]
    pub fn encode(&self, node: &str) -> proto::NodeReport {
        proto::NodeReport { partial: self.is_partial, ..encode_report(node, &self.report) }
    }
}

#[cfg(test)]
mod tests {
    use basalt_desired::{DeletedVolume, SpaceReport, VolumeHealth, VolumeReport};
    use basalt_ids::{Generation, VolumeId};
    use basalt_model::BootId;

    use super::*;
    use crate::session::decode_report;

    fn report(numbers: std::ops::Range<u8>) -> NodeReport {
        let volume = |number: u8| VolumeReport {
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
        };
        let volumes: Vec<_> = numbers.map(volume).collect();
        let space = volumes.iter().map(|it| (it.id, SpaceReport::default())).collect();
        NodeReport { volumes, space, ..NodeReport::default() }
    }

    fn session() -> SentReports {
        SentReports::new(&proto::Welcome { features: vec![FEATURE.to_owned()], ..proto::Welcome::default() })
    }

    /// Returns whether the report arrives as a whole one, and its numbers of volumes and of measurements.
    fn send(sent: &mut SentReports, report: &NodeReport) -> (bool, usize, usize) {
        let arrived = decode_report(sent.prepare(report).encode("n"), "1", BootId::from_random(1)).unwrap();
        (arrived.full, arrived.volumes.len(), arrived.space.len())
    }

    #[test]
    fn only_changed_entries_are_sent() {
        let mut sent = session();
        assert_eq!(send(&mut sent, &report(2..100)), (true, 98, 98));
        let mut grown = report(1..100);
        assert_eq!(send(&mut sent, &grown), (false, 1, 1));
        grown.space.insert(grown.volumes[50].id, SpaceReport { charged: 1, ..SpaceReport::default() });
        assert_eq!(send(&mut sent, &grown), (false, 0, 1));
        assert_eq!(send(&mut sent, &grown), (false, 0, 0));
    }

    #[test]
    fn a_volume_that_is_restored_before_its_deletion_arrives_is_sent_with_its_space() {
        let (mut sent, mut report) = (session(), report(1..10));
        assert!(send(&mut sent, &report).0);
        report.volumes[3].generation = Generation(3);
        assert_eq!(send(&mut sent, &report), (false, 1, 1));
    }

    #[test]
    fn the_first_report_about_a_new_incarnation_is_whole() {
        let (mut sent, mut report) = (session(), report(1..10));
        assert!(send(&mut sent, &report).0);
        report.revision.incarnation += 1;
        assert_eq!(send(&mut sent, &report), (true, 9, 9));
        assert_eq!(send(&mut sent, &report), (false, 0, 0));
    }

    #[test]
    fn a_report_that_lacks_a_former_entry_is_whole() {
        let mut before = report(1..10);
        before.deleted.push(DeletedVolume { id: VolumeId::from_bytes([20; 16]), generation: Generation(1) });
        let removals: [fn(&mut NodeReport); 3] =
            [|it| it.volumes.truncate(8), |it| it.space.clear(), |it| it.deleted.clear()];
        for remove in removals {
            let (mut sent, mut after) = (session(), before.clone());
            remove(&mut after);
            let wholes = [&before, &after, &after].map(|report| send(&mut sent, report).0);
            assert_eq!(wholes, [true, true, false]);
        }
    }

    #[test]
    fn a_leader_without_the_feature_gets_whole_reports() {
        let mut sent = SentReports::new(&proto::Welcome::default());
        for _ in 0..2 {
            assert_eq!(send(&mut sent, &report(1..10)), (true, 9, 9));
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
