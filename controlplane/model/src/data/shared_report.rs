//! Reports about replicas, as copy-on-write values.
//!
//! A [`ReplicaReport`] takes 400 bytes, and a cluster has several for each snapshot. That of a snapshot's
//! copy usually says no more than its id and block size, so all such reports that are equal share one value.

use basalt_desired::ReplicaReport;
use basalt_ids::ReplicaId;
use serde::{Deserialize, Serialize, Serializer};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LazyLock};

/// Number of replica ids for which plain reports are shared. A replica with a higher id has its own.
const PLAIN_IDS: u32 = 64;

/// Reports that say nothing but an id and a block size, ascending by id.
static PLAIN: LazyLock<Vec<Arc<ReplicaReport>>> = LazyLock::new(|| {
    let plain = |id, block_size| ReplicaReport {
        id: ReplicaId(id),
        block_size: Some(block_size),
        silent_target: None,
        stored: None,
        hosts: Default::default(),
        mirror: None,
        copied_percent: None,
        write_through: false,
        silent_hosts: Default::default(),
    };
    (0..PLAIN_IDS).flat_map(|id| [512, 4096].map(|size| Arc::new(plain(id, size)))).collect()
});

/// A [`ReplicaReport`] that is cheap to hold and to clone. A change copies it if it is shared.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "basalt_desired::ReplicaReport")]
pub struct SharedReport(Arc<ReplicaReport>);

impl From<ReplicaReport> for SharedReport {
    fn from(report: ReplicaReport) -> Self {
        let from_id = &PLAIN[PLAIN.partition_point(|plain| plain.id < report.id)..];
        let same = from_id.iter().take_while(|plain| plain.id == report.id).find(|plain| ***plain == report);
        Self(same.cloned().unwrap_or_else(|| Arc::new(report)))
    }
}

impl Deref for SharedReport {
    type Target = ReplicaReport;

    fn deref(&self) -> &ReplicaReport {
        &self.0
    }
}

impl DerefMut for SharedReport {
    fn deref_mut(&mut self) -> &mut ReplicaReport {
        Arc::make_mut(&mut self.0)
    }
}

impl Serialize for SharedReport {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_reports_share_one_value_until_one_is_changed() {
        let text = serde_json::to_string(&*PLAIN[3]).unwrap();
        let [mut one, other] = [(); 2].map(|()| serde_json::from_str::<SharedReport>(&text).unwrap());
        assert!(Arc::ptr_eq(&one.0, &other.0));
        one.copied_percent = Some(10);
        assert_eq!(serde_json::to_string(&other).unwrap(), text);
        assert_eq!(SharedReport::from(ReplicaReport::clone(&one)).copied_percent, Some(10));
    }
}
