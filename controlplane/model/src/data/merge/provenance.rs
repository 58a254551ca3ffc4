//! Facts about a volume or snapshot that its nodes store with the data, so that they outlive the control
//! plane (docs/internals/newer-disks.md).

use crate::data::{AllowedHosts, Data, Lifecycle, Reverts, Snapshot, Volume};
use crate::ids::{ObjectUid, Timestamp, VolumeId, VolumeName};
use basalt_ids::Provenance;
use serde::{Deserialize, Serialize};

/// Most earlier ids in a record. With them, the longest names and the longest UID fit its text.
const EARLIER_MAX: usize = 24;

/// Text of a [`Provenance`]. Fields are only ever added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Facts {
    pub(crate) role: Role,
    /// Owner of the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) uid: Option<ObjectUid>,
    /// Allowed hosts of an adopted volume, if they fit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hosts: Option<AllowedHosts>,
    /// Reverts of a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reverts: Option<Reverts>,
    /// Volume of a snapshot, and the time at which it was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) taken: Option<(VolumeId, Timestamp)>,
    /// Block size of an import in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) block_size: Option<u32>,
    /// Name of the volume that an import is for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) volume: Option<VolumeName>,
}

/// Use of the data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Role {
    Active,
    #[default]
    Released,
    /// Released by a revert, which gave its name to other content.
    Former,
}

impl Facts {
    /// Reads a record; `None` if there is none, or its text is not of this release.
    pub(super) fn of(provenance: Option<&Provenance>) -> Option<Self> {
        serde_json::from_str(&provenance?.text).ok()
    }

    fn encode(&self, adopted: u64) -> Option<Provenance> {
        let reverts = self.reverts.as_ref().map_or(0, |reverts| reverts.last.number);
        Some(Provenance::new(adopted, reverts, serde_json::to_string(self).ok()?))
    }
}

impl Snapshot {
    /// Record of a snapshot that was taken, or of an import.
    pub(crate) fn provenance(&self) -> Option<Provenance> {
        if self.taken_at.is_none() && self.import.is_none() {
            return None;
        }
        let role = if self.lifecycle == Lifecycle::Active { Role::Active } else { Role::Released };
        Facts {
            role,
            uid: self.uid.clone(),
            hosts: None,
            reverts: None,
            taken: self.taken_at.map(|time| (self.source, time)),
            block_size: self.imported_block_size(),
            volume: self.import.is_some().then(|| self.volume.clone()),
        }
        .encode(0)
    }
}

impl Data {
    /// Record of a volume. One that has never changed needs none, which spares its creation a write.
    pub(crate) fn provenance_of_volume(&self, volume: &Volume) -> Option<Provenance> {
        if volume.generation == 1 && volume.reverts.is_none() {
            return None;
        }
        let role = match volume.lifecycle {
            Lifecycle::Active => Role::Active,
            _ if volume.name == volume.former_name() => Role::Former,
            _ => Role::Released,
        };
        let mut reverts = volume.reverts.clone();
        if let Some(Reverts { earlier, .. }) = &mut reverts {
            earlier.drain(..earlier.len().saturating_sub(EARLIER_MAX));
        }
        let adopted = self.reservation(volume.id).life;
        let hosts = (adopted > 0).then(|| volume.spec.allowed_hosts.clone());
        let facts = Facts { role, uid: volume.uid.clone(), hosts, reverts, ..Facts::default() };
        let whole = facts.encode(adopted).filter(|it| it.text.len() <= Provenance::TEXT_BYTES_MAX);
        whole.or_else(|| Facts { hosts: None, ..facts }.encode(adopted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{RevertAction, RevertRequest};

    fn facts(snapshot: &str, uid: &str, earlier: usize) -> Facts {
        let id = VolumeId::from_bytes([1; 16]);
        let last = RevertRequest {
            volume: id,
            number: u32::MAX,
            action: RevertAction::To(snapshot.parse().unwrap()),
        };
        let reverts = Some(Reverts { last, kept: Some(id), history: id, earlier: vec![id; earlier] });
        let (uid, taken) = (Some(uid.parse().unwrap()), Some((id, Timestamp(5))));
        Facts { role: Role::Released, uid, reverts, taken, ..Facts::default() }
    }

    #[test]
    fn the_stored_text_stays_readable() {
        let text = r#"{"role":"released","uid":"u","reverts":{"last":{"volume":"ID","number":4294967295,"action":{"to":"s"}},"kept":"ID","history":"ID","earlier":["ID"]},"taken":["ID",5]}"#;
        let stored = Provenance::new(0, u32::MAX, text.replace("ID", "01010101-0101-0101-0101-010101010101"));
        assert_eq!(Facts::of(Some(&stored)), Some(facts("s", "u", 1)));
        assert_eq!(facts("s", "u", 1).encode(0), Some(stored));
    }

    #[test]
    fn the_longest_record_fits() {
        let longest = |parses: fn(&str) -> bool| {
            (1..).map(|length| "a".repeat(length)).take_while(|it| parses(it)).last()
        };
        let name = longest(|text| text.parse::<crate::ids::SnapshotName>().is_ok()).unwrap();
        let uid = longest(|text| text.parse::<ObjectUid>().is_ok()).unwrap();
        assert!(facts(&name, &uid, EARLIER_MAX).encode(0).unwrap().text.len() <= Provenance::TEXT_BYTES_MAX);
    }
}
