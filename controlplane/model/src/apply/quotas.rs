//! The command that sets quotas, and the upkeep of the namespaces of volumes and snapshots.

use super::Applier;
use crate::command::{FeatureLevel, Receipt};
use crate::data::{Account, Snapshot, Volume};
use crate::ids::{NamespaceName, VolumeId};
use crate::quota::{QuotaRefusal, Quotas};
use crate::refusal::Refusal;
use crate::state::Change;

impl Applier<'_> {
    /// Replaces all quotas. A namespace that is then over its quota keeps its data.
    pub(super) fn set_quotas(&mut self, quotas: &Quotas) -> Result<Receipt, Refusal> {
        if quotas.namespaces.len() > Quotas::NAMESPACES_MAX {
            return Err(QuotaRefusal::TooMany.into());
        }
        if self.state.quotas != *quotas {
            self.state.quotas = quotas.clone();
            self.changes.push(Change::Cluster);
        }
        Ok(Receipt::Done)
    }

    /// Moves a volume to the namespace of its recorded claim, with what its reverts have left. No quota
    /// refuses that: the data exists, and only an administrator binds it to another claim.
    pub(super) fn follow_claim(&mut self, id: VolumeId) {
        let volume = self.state.volumes().get(&id).filter(|_| self.state.level >= FeatureLevel::QUOTAS);
        let Some((volume, namespace)) = volume.and_then(|volume| Some((volume, claimed_in(volume)?))) else {
            return;
        };
        if volume.spec.namespace.as_ref() == Some(&namespace) {
            return;
        }
        let earlier = volume.reverts.iter().flat_map(|reverts| &reverts.earlier);
        let discarded = earlier.filter(|id| !self.state.volumes().contains_key(id));
        let left = discarded.flat_map(|id| self.state.data.snapshots_of(*id));
        let left = Vec::from_iter(left.filter(|it| it.counts_with_volume()).map(|it| it.id));
        for id in [id].into_iter().chain(self.state.data.kept_by(volume).map(|kept| kept.id)) {
            self.touch_volume(id, |volume| volume.spec.namespace = Some(namespace.clone()));
        }
        for id in left {
            self.touch_snapshot(id, |snapshot| {
                let (replicas, data) =
                    snapshot.account.as_ref().map_or((1, None), |it| (it.replicas, it.data));
                snapshot.account = Some(Account { namespace: namespace.clone(), replicas, data });
            });
        }
    }

    /// Gives the volumes of older levels their namespaces.
    pub(super) fn follow_all_claims(&mut self) {
        let claimed = self.state.volumes().values().filter(|volume| volume.last_claim().is_some());
        Vec::from_iter(claimed.map(|volume| volume.id)).into_iter().for_each(|id| self.follow_claim(id));
    }

    /// Brings the accounts of a volume's snapshots up to date.
    pub(super) fn share_account(&mut self, volume: VolumeId) {
        let due = |snapshot: &Snapshot| {
            let account = self.state.account_of(snapshot);
            (account != snapshot.account).then_some((snapshot.id, account))
        };
        for (id, account) in Vec::from_iter(self.state.data.snapshots_of(volume).filter_map(due)) {
            self.touch_snapshot(id, |snapshot| snapshot.account = account);
        }
    }

    /// Records the measured data of a snapshot in its account. Does nothing to a volume.
    pub(super) fn record_data(&mut self, id: VolumeId) {
        if let Some(data) = self.state.snapshots().get(&id).and_then(Snapshot::unrecorded_data) {
            let record = |account: &mut Account| account.data = Some(data);
            self.state.data.edit_snapshot(id, |snapshot| snapshot.account.iter_mut().for_each(record));
        }
    }
}

fn claimed_in(volume: &Volume) -> Option<NamespaceName> {
    NamespaceName::of_claim(volume.last_claim()?)
}
