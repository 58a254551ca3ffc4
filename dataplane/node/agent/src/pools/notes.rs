//! Notes on pools that the node adds to its desired state, so that they are stored with it.

use basalt_desired::{DesiredNode, DesiredPool};

use super::Pools;

/// Limit of the former disk paths that are remembered for a pool; older ones are forgotten.
const FORMER_MAX: usize = 64;

impl Pools {
    /// Copies the node's own notes on pools into the next desired state: the last checkpoint that was seen,
    /// the paths that are no longer listed but may still hold the pool or its cache, a pool that a restored
    /// control plane has forgotten, and a refused renewal.
    pub(crate) fn carry_notes(&self, current: &DesiredNode, desired: &mut DesiredNode) {
        let is_recovered = desired.revision.incarnation > current.revision.incarnation;
        for wanted in &mut desired.pools {
            let Some(before) = current.pools.iter().find(|pool| pool.name == wanted.name) else { continue };
            wanted.refuses_renewal = before.refuses_renewal && wanted.renewal.is_some();
            let held = self.get(&wanted.name).map(|open| open.id()).or(before.newer).or(before.id);
            let is_behind = (is_recovered || before.newer.is_some()) && wanted.id.is_some();
            wanted.newer = held.filter(|_| is_behind && held != wanted.id);
            if wanted.id.is_none() || (before.id.is_some() && before.id != wanted.id) {
                continue;
            }
            wanted.checkpoint = before.checkpoint;
            let listed = |path: &str, pool: &DesiredPool| pool.disks.iter().any(|disk| disk.path == path);
            let open = self.entry(&wanted.name).filter(|entry| entry.pool.is_some());
            let cache_disks = |pool: &DesiredPool| pool.cache.clone().map_or(Vec::new(), |cache| cache.disks);
            let in_use = |path: &&String| open.as_ref().is_none_or(|entry| entry.cache.runs_on(path));
            let former = before.former_cache.iter().filter(in_use).cloned().chain(cache_disks(before));
            wanted.former_cache =
                former.filter(|path| !cache_disks(wanted).contains(path)).take(FORMER_MAX).collect();
            let found =
                open.is_some_and(|entry| entry.watches.iter().all(|watch| listed(watch.path(), before)));
            let older = before.former.iter().filter(|_| !found);
            let former = before.disks.iter().map(|disk| &disk.path).chain(older);
            wanted.former = former.filter(|path| !listed(path, wanted)).take(FORMER_MAX).cloned().collect();
        }
    }

    /// Records the last checkpoint of each open pool in a desired state, so that an older copy of its disks
    /// is recognised after a restart. Records the refusals of renewals too.
    pub(crate) fn note_checkpoints(&self, desired: &mut DesiredNode) {
        let refusals: Vec<_> =
            desired.pools.iter().map(|wanted| self.refuses_renewal(wanted, desired)).collect();
        for (wanted, refuses) in desired.pools.iter_mut().zip(refusals) {
            wanted.refuses_renewal = refuses;
            let open = self.get(&wanted.name).filter(|open| wanted.id == Some(open.id()));
            wanted.checkpoint = open.map_or(wanted.checkpoint, |open| open.last_checkpoint());
        }
    }
}
