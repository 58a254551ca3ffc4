//! Commands about the keys of links (docs/internals/links.md).

use super::Context;
use crate::command::{Receipt, ReportNode};
use crate::ids::{VolumeId, VolumeName};
use crate::node::Problem;
use crate::refusal::Refusal;
use crate::replication::{LinkKey, Links, Replication};
use crate::state::State;
use basalt_clock::{mark, planted};

impl State {
    /// Returns the part of a daemon's report that the leader proposes: its [news](Self::news), without the
    /// requests of mirrors that have no key. Their links are closed, so they would drop healthy replicas.
    pub fn report_to_propose(&self, mut report: ReportNode) -> Option<ReportNode> {
        for (id, seen) in &mut report.volumes {
            let mirror = seen.replica.as_mut().and_then(|replica| replica.mirror.as_mut());
            if let Some(mirror) = mirror
                && self.replication(*id).is_some_and(Replication::is_keyless)
            {
                mirror.request = None;
            }
        }
        self.news(&report)
    }

    /// Marks keys for the scheduler, which replaces each when that is safe.
    pub(super) fn expire_link_keys(
        &mut self,
        context: &mut Context<'_>,
        name: Option<&VolumeName>,
    ) -> Result<Receipt, Refusal> {
        let mut ids: Vec<VolumeId> = match name {
            Some(name) => {
                let id =
                    self.volume_named(name).ok_or_else(|| Refusal::NoSuchVolume { volume: name.clone() })?.id;
                self.snapshots_of(id).map(|snapshot| snapshot.id).chain([id]).collect()
            }
            None => {
                self.trash.expire_link_keys();
                self.volumes.keys().chain(self.snapshots.keys()).copied().collect()
            }
        };
        ids.retain(|id| self.replication(*id).is_some_and(|known| !known.link_key_expired));
        for id in ids {
            self.annotate(context, id, |known| known.link_key_expired = true);
        }
        Ok(Receipt::Done)
    }

    /// Replaces a key. The new epoch voids the requests of the mirror that is about to lose its links.
    pub(super) fn rekey(&mut self, context: &mut Context<'_>, id: VolumeId, key: LinkKey) {
        let Some(known) = self.replication(id).filter(|known| known.needs_link_key()) else { return };
        if known.is_target_stale() {
            return;
        }
        mark!("link-key-replaced");
        let key = if planted!("link-rekey-keeps-key") { known.internal.links.key } else { key };
        let target = known.target.filter(|_| !planted!("link-rekey-keeps-epoch"));
        self.touch_replicas(context, id, |known| {
            (known.internal.links, known.link_key_expired) = (Links::fresh(key), false);
        });
        if let Some(target) = target {
            let cause = Problem::new("Rekeyed", "the links between the replicas got a new key");
            self.name_target(context, id, target, Some(cause));
        }
    }
}
