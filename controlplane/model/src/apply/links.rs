//! Commands about the keys of links (docs/internals/links.md).

use super::Applier;
use crate::command::Receipt;
use crate::data::{LinkKey, Links};
use crate::ids::{VolumeId, VolumeName};
use crate::nodes::{Problem, ProblemReason};
use crate::refusal::Refusal;
use crate::state::Change;
use basalt_clock::{mark, planted};

impl Applier<'_> {
    /// Marks keys for the scheduler, which replaces each when that is safe.
    pub(super) fn expire_link_keys(&mut self, name: Option<&VolumeName>) -> Result<Receipt, Refusal> {
        let mut ids: Vec<VolumeId> = match name {
            Some(name) => {
                let id = self
                    .state
                    .volume_named(name)
                    .ok_or_else(|| Refusal::NoSuchVolume { volume: name.clone() })?
                    .id;
                self.state.data.snapshots_of(id).map(|snapshot| snapshot.id).chain([id]).collect()
            }
            None => {
                self.state.trash.expire_link_keys();
                self.state.trash.entries().keys().for_each(|id| self.changes.push(Change::Trash(*id)));
                self.state.volumes().keys().chain(self.state.snapshots().keys()).copied().collect()
            }
        };
        ids.retain(|id| self.state.data.replication(*id).is_some_and(|known| !known.link_key_expired));
        for id in ids {
            self.annotate(id, |known| known.link_key_expired = true);
        }
        Ok(Receipt::Done)
    }

    /// Replaces a key. The new epoch voids the requests of the mirror that is about to lose its links.
    pub(super) fn rekey(&mut self, id: VolumeId, key: LinkKey) {
        let Some(known) = self.state.data.replication(id).filter(|known| known.needs_link_key()) else {
            return;
        };
        if known.is_target_stale() {
            return;
        }
        mark!("link-key-replaced");
        let key = if planted!("link-rekey-keeps-key") { known.internal.links.key } else { key };
        let target = known.target.filter(|_| !planted!("link-rekey-keeps-epoch"));
        self.touch_replicas(id, |known| {
            (known.internal.links, known.link_key_expired) = (Links::fresh(key), false);
        });
        if let Some(target) = target {
            let cause = Problem::new(ProblemReason::Rekeyed, "the links between the replicas got a new key");
            self.name_target(id, target, Some(cause));
        }
    }
}
