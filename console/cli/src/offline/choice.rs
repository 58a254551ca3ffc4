//! Choice of the member from which the control plane is recovered. No I/O.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use basalt_install::repair::Repair;
use serde::{Deserialize, Serialize};

/// Content of each member's directory, by id.
pub(super) type Survey = BTreeMap<i64, Directory>;

/// Content of a member's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Directory {
    Log(Log),
    Empty,
    /// Directory that cannot be used, with the reason.
    Unusable(String),
}

/// End of a log, as `basalt-control inspect` reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Log {
    pub(super) cluster: Option<String>,
    pub(super) incarnation: u64,
    pub(super) term: u64,
    pub(super) index: u64,
    pub(super) members: Vec<i64>,
    pub(super) highest_member_id: Option<i64>,
}

/// Wishes of the user.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Wishes {
    pub(super) member: Option<i64>,
    pub(super) from_disks: bool,
    pub(super) force: bool,
}

/// Member that is to survive, and the work that its directory needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) member: i64,
    pub(super) work: Work,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// A new incarnation from its log, which is of this one.
    FromLog(u64),
    /// A new incarnation from the disks of the nodes.
    FromDisks,
    /// No work: an interrupted run has created the incarnation.
    None,
}

impl Directory {
    /// Reads a report. `cluster` is the id that Kubernetes remembers.
    pub(super) fn parse(report: &str, cluster: Option<&str>) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Report {
            log: Option<Log>,
            damage: Option<String>,
        }
        Ok(match serde_json::from_str(report)? {
            Report { damage: Some(damage), .. } => Self::Unusable(damage),
            Report { log: None, .. } => Self::Empty,
            Report { log: Some(log), .. } if cluster.is_some() && log.cluster.as_deref() != cluster => {
                Self::Unusable(format!("it belongs to cluster {}", log.cluster.unwrap_or_default()))
            }
            Report { log: Some(log), .. } => Self::Log(log),
        })
    }

    pub(super) fn log(&self) -> Option<&Log> {
        if let Self::Log(log) = self { Some(log) } else { None }
    }
}

impl Log {
    /// Returns the key by which raft compares logs. The longest one may be that of a deposed leader.
    fn rank(&self) -> (u64, u64, u64) {
        (self.incarnation, self.term, self.index)
    }
}

/// Returns the member with the most advanced log; of equal ones, that with the lowest id.
pub(super) fn most_advanced(survey: &Survey) -> Option<(i64, &Log)> {
    survey
        .iter()
        .rev()
        .filter_map(|(id, directory)| Some((*id, directory.log()?)))
        .max_by_key(|(_, log)| log.rank())
}

/// Chooses the survivor. `repair` is the stage that an earlier run has reached.
pub(super) fn choose(survey: &Survey, wishes: Wishes, repair: Option<&Repair>) -> anyhow::Result<Choice> {
    let log_of = |member: i64| survey.get(&member).and_then(Directory::log);
    if let Some(&Repair::Recovering { member, before }) = repair
        && log_of(member).map(|log| log.incarnation) > before
    {
        ensure!(
            wishes.member.is_none_or(|asked| asked == member),
            "member {member} has the new incarnation already: leave --member out to finish with it"
        );
        return Ok(Choice { member, work: Work::None });
    }
    let Some((best, best_log)) = most_advanced(survey) else {
        ensure!(wishes.from_disks, "no member has a usable log: rebuild the state with --from-disks");
        let is_fit =
            |id: &i64| survey[id] == Directory::Empty && wishes.member.is_none_or(|asked| asked == *id);
        let member = survey.keys().copied().find(is_fit).context(
            "the recovery needs a member with an empty directory: on its node, move /var/lib/basalt/control-ID away",
        )?;
        return Ok(Choice { member, work: Work::FromDisks });
    };
    ensure!(
        !wishes.from_disks,
        "member {best} has a log, which knows more than the disks: leave --from-disks out"
    );
    let intact = best_log.members.iter().filter(|id| log_of(**id).is_some()).count();
    if intact > best_log.members.len() / 2
        && !wishes.force
        && !matches!(repair, Some(Repair::Recovering { .. }))
    {
        bail!(
            "{intact} of {} members have their logs, which is a majority: let them run and reach each other. If the \
             directories were restored from a backup, give --force",
            best_log.members.len()
        );
    }
    let member = wishes.member.unwrap_or(best);
    let log = log_of(member)
        .with_context(|| format!("member {member} has no usable log; member {best} has the best"))?;
    ensure!(
        log.incarnation == best_log.incarnation,
        "member {member} is from before an earlier recovery, whose epochs it would issue again: use member {best}"
    );
    Ok(Choice { member, work: Work::FromLog(log.incarnation) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: Wishes = Wishes { member: None, from_disks: false, force: false };

    fn log(incarnation: u64, term: u64, index: u64) -> Directory {
        let members = vec![1, 2, 3, 4, 5];
        Directory::Log(Log { cluster: None, incarnation, term, index, members, highest_member_id: Some(5) })
    }

    fn chosen(
        directories: &[Directory],
        wishes: Wishes,
        repair: Option<&Repair>,
    ) -> Result<(i64, Work), String> {
        let choice = choose(&(1..).zip(directories.iter().cloned()).collect(), wishes, repair);
        choice.map(|choice| (choice.member, choice.work)).map_err(|error| error.to_string())
    }

    #[test]
    fn the_later_term_beats_the_longer_log_unless_the_user_insists() {
        let found = [log(1, 4, 90), log(1, 5, 70), Directory::Empty];
        assert_eq!(chosen(&found, ANY, None), Ok((2, Work::FromLog(1))));
        assert_eq!(chosen(&found, Wishes { member: Some(1), ..ANY }, None), Ok((1, Work::FromLog(1))));
        assert!(
            chosen(&found, Wishes { member: Some(3), ..ANY }, None).unwrap_err().contains("no usable log")
        );
        let stale =
            chosen(&[log(1, 9, 90), log(2, 5, 70)], Wishes { member: Some(1), force: true, ..ANY }, None);
        assert!(stale.unwrap_err().contains("earlier recovery"));
    }

    #[test]
    fn a_majority_is_not_recovered_without_force() {
        let found = [log(1, 4, 9), log(1, 4, 9), log(1, 4, 9)];
        assert!(chosen(&found, ANY, Some(&Repair::Stopping)).unwrap_err().contains("3 of 5"));
        assert_eq!(chosen(&found, Wishes { force: true, ..ANY }, None), Ok((1, Work::FromLog(1))));
    }

    #[test]
    fn the_disks_are_the_last_resort() {
        let (disks, damaged) = (Wishes { from_disks: true, ..ANY }, Directory::Unusable(String::new()));
        let lost = [damaged, Directory::Empty];
        assert!(chosen(&lost, ANY, None).unwrap_err().contains("--from-disks"));
        assert_eq!(chosen(&lost, disks, None), Ok((2, Work::FromDisks)));
        assert!(chosen(&lost[..1], disks, None).unwrap_err().contains("empty directory"));
        assert!(chosen(&[log(1, 1, 1), Directory::Empty], disks, None).unwrap_err().contains("has a log"));
    }

    #[test]
    fn a_repeated_run_begins_no_second_incarnation() {
        let begun = Repair::Recovering { member: 2, before: Some(1) };
        assert_eq!(chosen(&[log(1, 4, 8), log(1, 4, 9)], ANY, Some(&begun)), Ok((2, Work::FromLog(1))));
        let done = [log(2, 7, 99), log(2, 5, 20)];
        assert_eq!(chosen(&done, ANY, Some(&begun)), Ok((2, Work::None)));
        assert!(chosen(&done, Wishes { member: Some(1), ..ANY }, Some(&begun)).is_err());
        let from_disks = Repair::Recovering { member: 1, before: None };
        assert_eq!(chosen(&[log(0, 1, 1)], ANY, Some(&from_disks)), Ok((1, Work::None)));
    }

    #[test]
    fn a_log_of_another_cluster_is_unusable() {
        let report = r#"{"log": {"cluster": "b", "incarnation": 1, "term": 1, "index": 1, "members": []}}"#;
        assert!(Directory::parse(report, Some("a")).unwrap().log().is_none());
        assert!(Directory::parse(report, Some("b")).unwrap().log().is_some());
    }
}
