//! Objects that a form acts on.

use std::collections::HashSet;

use basalt_model::{
    Bytes, FormerSpec, Node, ReclaimPolicy, Snapshot, Volume, VolumeId, VolumeName, VolumeState,
};

use super::{ActionError, Removable, transport};
use crate::ScheduleView;
use crate::activity::{Activity, Topic};
use crate::monitor::State;
use crate::web::lists::purpose;
use crate::web::query::{Query, link};
use crate::web::store::Stored;
use crate::web::widgets::{PAGE_ROWS, node_address, volume_address};

/// Actions that take several objects.
const OF_SELECTION: [&str; 7] =
    ["snapshot", "backup", "replicas", "scrub", "delete", "delete-snapshot", "purge"];

/// Object of an action.
pub(in crate::web) enum Subject<'a> {
    /// Subject of the actions that create something from nothing.
    Cluster,
    Volume(&'a Volume),
    /// Object that only Kubernetes knows, by its name; a claim as `NAMESPACE/NAME`.
    Removable(Removable, &'a str),
    Snapshot(&'a Snapshot),
    Node(&'a Node),
    Deleted(Deleted<'a>),
    Schedule(&'a ScheduleView),
    Standby(&'a Activity),
    Backup {
        target: &'a str,
        backup: &'a Stored,
    },
}

/// Volume or snapshot that is in the trash or released.
pub(in crate::web) struct Deleted<'a> {
    pub(in crate::web) id: VolumeId,
    pub(in crate::web) name: &'a str,
    pub(in crate::web) size: Bytes,
    pub(in crate::web) snapshot_of: Option<&'a VolumeName>,
    pub(super) former: Option<FormerSpec>,
    pub(in crate::web) is_in_trash: bool,
}

impl Deleted<'_> {
    /// Returns the reclaim policy that it comes back with, unless the user chooses the other one. Data that
    /// was retained once stays so. Content that a revert keeps has the policy of its volume.
    pub(in crate::web) fn reclaim(&self, state: &State) -> &'static str {
        let keeper = state.records.volumes.items.iter().find(|it| it.kept() == Some(self.id));
        let is_retained = keeper.map_or(!self.is_in_trash, |it| it.spec.reclaim == ReclaimPolicy::Retain);
        if is_retained { "Retain" } else { "Delete" }
    }

    /// Returns the transport of a released volume. The list of the trash names none.
    pub(in crate::web) fn transport(&self, state: &State) -> &'static str {
        state.records.volumes.get(self.id).map_or(transport::DEFAULT, |it| transport::of(state, it))
    }
}

impl<'a> Subject<'a> {
    /// Finds the objects that a query names: at least one.
    pub(in crate::web) fn all(state: &'a State, query: &'a Query) -> Result<Vec<Self>, ActionError> {
        let action = query.get("do");
        if action.starts_with("create") || action == "bundle" {
            return Ok(vec![Self::Cluster]);
        }
        let mut seen = HashSet::new();
        let keys = Vec::from_iter(query.list("on").filter(|key| seen.insert(*key)));
        if !(1..=PAGE_ROWS).contains(&keys.len()) {
            return Err(ActionError::Selection);
        } else if keys.len() > 1 && !OF_SELECTION.contains(&action) {
            return Err(ActionError::NoSuchAction);
        }
        let find = |key| match Self::find(state, action, key).ok_or(ActionError::Gone)? {
            Self::Snapshot(it) => {
                purpose(it).map_or(Ok(Self::Snapshot(it)), |it| Err(ActionError::Internal(it)))
            }
            other => Ok(other),
        };
        keys.into_iter().map(find).collect()
    }

    /// Returns the words that the user types to confirm an action on these objects.
    pub(in crate::web) fn phrase(state: &'a State, all: &[Self]) -> String {
        match all {
            [one] => one.name(state).to_owned(),
            [Self::Volume(_), ..] => format!("{} volumes", all.len()),
            [Self::Snapshot(_), ..] => format!("{} snapshots", all.len()),
            _ => format!("{} entries", all.len()),
        }
    }

    pub(in crate::web) fn name(&self, state: &'a State) -> &'a str {
        match *self {
            Self::Cluster => "",
            Self::Volume(volume) => state.title(volume),
            Self::Removable(_, name) | Self::Deleted(Deleted { name, .. }) => name,
            Self::Snapshot(snapshot) => snapshot.name.as_str(),
            Self::Node(node) => node.name.as_str(),
            Self::Schedule(schedule) => &schedule.name,
            Self::Standby(standby) => &standby.name,
            Self::Backup { backup, .. } => &backup.origin,
        }
    }

    /// Returns the section and the address of the page that shows these objects.
    pub(in crate::web) fn home(all: &[Self], action: &str) -> (&'static str, String) {
        let section = match all {
            [Self::Volume(volume)] => return ("Volumes", volume_address(volume)),
            [Self::Node(node)] => return ("Nodes", node_address(node.name.as_str())),
            [Self::Standby(standby)] => return ("Volumes", link("volume", &[("name", &standby.name)])),
            [Self::Removable(what, _)] => {
                let (section, address) = what.home();
                return (section, address.to_owned());
            }
            _ if action == "bundle" => return ("Overview", "./".to_owned()),
            _ if action.ends_with("schedule") => "Schedules",
            [Self::Snapshot(_), ..] => "Snapshots",
            [Self::Deleted(_), ..] => "Trash",
            [Self::Backup { .. }] => "Backups",
            _ => "Volumes",
        };
        (section, section.to_lowercase())
    }

    fn find(state: &'a State, action: &str, key: &'a str) -> Option<Self> {
        if let Some(what) = Removable::of(action) {
            return what.split(key).map(|_| Self::Removable(what, key));
        }
        match action {
            "drain" | "undrain" | "add-disk" | "add-blank-disks" | "replace-disk" | "retire-disk"
            | "remove-disk" => state.records.node(key).map(Self::Node),
            "edit-schedule" | "delete-schedule" => {
                state.objects.schedules.get(key).next().map(Self::Schedule)
            }
            "promote" => {
                let mut all = state.objects.activities_of(Topic::Restore).get(Topic::Restore.noun());
                all.find(|it| it.name == key).map(Self::Standby)
            }
            "restore-backup" | "delete-backup" => {
                let (target, id) = key.split_once('/')?;
                let backup = state.stores.get(target)?.backups.iter().find(|it| it.id == id)?;
                Some(Self::Backup { target, backup })
            }
            _ => Self::data(state, key.parse().ok()?),
        }
    }

    fn data(state: &'a State, id: VolumeId) -> Option<Self> {
        let records = &state.records;
        let deleted = |name, size, snapshot_of, former, is_in_trash| {
            Self::Deleted(Deleted { id, name, size, snapshot_of, former, is_in_trash })
        };
        Some(match (records.volumes.get(id), records.snapshots.get(id)) {
            (Some(it), _) if it.state == VolumeState::Released => {
                let former = FormerSpec {
                    replicas: it.spec.replicas,
                    thin: it.spec.thin,
                    encrypted: it.spec.encrypted,
                };
                deleted(it.name.as_str(), it.size, None, Some(former), false)
            }
            (_, Some(it)) if it.state == VolumeState::Released => {
                deleted(it.name.as_str(), it.size, Some(&it.volume), None, false)
            }
            (Some(volume), _) => Self::Volume(volume),
            (_, Some(snapshot)) => Self::Snapshot(snapshot),
            (None, None) => {
                let it = state.trash.iter().find(|item| item.id == id && !item.purging)?;
                deleted(&it.name, it.size, it.snapshot_of.as_ref(), it.former, true)
            }
        })
    }
}
