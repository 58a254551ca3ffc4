//! Data keys of encrypted volumes, on their way from the key service to the nodes
//! (docs/internals/encryption.md). Only the leader has some, and only in memory.

use crate::api::{KeysRequest, ReadResult, RequestError};
use crate::member::Member;
use basalt_clock::mark;
use basalt_model::{DataKey, KeyId, KeyStage, KeyView, Lifecycle, NodeName, State};
use basalt_raft::Disk;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// Most keys that are examined for one page.
const PAGE_KEYS: usize = 2_048;
/// Keys and members of their families after which a page ends.
const PAGE_ENTRIES: usize = 1_024;
/// Longest problem of the key service in bytes; the rest is cut off.
const PROBLEM_BYTES_MAX: usize = 1_024;

/// Results of the key service.
#[derive(Debug, Default)]
pub(crate) struct DataKeys {
    keys: BTreeMap<KeyId, DataKey>,
    problems: BTreeMap<KeyId, String>,
}

impl DataKeys {
    /// Data key that belongs to the committed wrap.
    fn get(&self, state: &State, id: KeyId) -> Option<&DataKey> {
        self.keys
            .get(&id)
            .filter(|key| state.wrapped_key(Some(id)).is_some_and(|wrapped| wrapped.check == key.check()))
    }

    fn is_missing(&self, state: &State, id: KeyId) -> bool {
        self.get(state, id).is_none() && state.is_key_served(id)
    }

    /// Keys of the volumes that a node serves, or may have to after a failover.
    pub(crate) fn of_node(&self, state: &State, node: &NodeName) -> Vec<DataKey> {
        if self.keys.is_empty() {
            return Vec::new();
        }
        let served = state.encrypted_on(node).filter(|volume| volume.lifecycle == Lifecycle::Active);
        let keys: BTreeMap<_, _> =
            served.filter_map(|volume| Some((volume.key?, self.get(state, volume.key?)?))).collect();
        keys.into_values().cloned().collect()
    }

    /// Takes a result of the key service. A new key comes before its wrap is committed, so that nodes get
    /// both together.
    fn take(&mut self, state: &State, id: KeyId, outcome: Result<DataKey, String>) {
        match outcome {
            _ if !state.keys().contains_key(&id) => {}
            Ok(key) => {
                self.problems.remove(&id);
                if self.get(state, id).is_none() {
                    mark!("key-supplied");
                    self.keys.insert(id, key);
                }
            }
            Err(mut problem) => {
                problem.truncate(problem.floor_char_boundary(PROBLEM_BYTES_MAX));
                self.problems.insert(id, problem);
            }
        }
    }

    /// Lists the keys that follow `after`. The work for one page is bounded, so a page may be empty.
    fn page(&mut self, state: &State, after: Option<KeyId>, with_work: bool) -> ReadResult {
        let ids: Vec<_> = state.keys_after(after).map(|(id, _)| *id).take(PAGE_KEYS).collect();
        let end = ids.last().copied().filter(|_| ids.len() == PAGE_KEYS);
        let range = (after.map_or(Unbounded, Excluded), end.map_or(Unbounded, Included));
        self.keys.extract_if(range, |id, _| !state.is_key_served(*id)).for_each(drop);
        self.problems.extract_if(range, |id, _| !state.keys().contains_key(id)).for_each(drop);
        let is_chosen = |id: &KeyId| {
            !with_work || state.keys()[id].stage != KeyStage::Ready || self.is_missing(state, *id)
        };
        let (mut items, mut entries) = (Vec::new(), 0);
        for view in state.key_views(ids.into_iter().filter(is_chosen)) {
            let mut view = KeyView { is_missing: self.is_missing(state, view.id), ..view };
            // The operator does not check an unused key, so its last problem may be out of date.
            let is_checked = view.has_work() || !view.family.is_empty();
            view.problem = self.problems.get(&view.id).filter(|_| is_checked).cloned();
            let id = view.id;
            entries += 1 + view.family.len();
            items.extend((view.has_work() || !with_work).then_some(view));
            if entries >= PAGE_ENTRIES {
                return ReadResult::Keys { items, next: Some(id) };
            }
        }
        ReadResult::Keys { items, next: end }
    }
}

impl<D: Disk> Member<D> {
    /// Answers a request about keys. The state of a deposed leader is good enough: each step that follows
    /// from it is harmless later, or refused.
    ///
    /// # Errors
    /// This member does not lead.
    pub fn keys(&mut self, request: KeysRequest) -> Result<ReadResult, RequestError> {
        if !self.ready_to_lead() {
            let leader = self.group.status().leader.filter(|leader| *leader != self.config.member.id);
            return Err(RequestError::NotLeader { leader });
        }
        Ok(match request {
            KeysRequest::List { after, with_work } => self.data_keys.page(&self.state, after, with_work),
            KeysRequest::Supply(supplied) => {
                if supplied.iter().any(|(_, outcome)| outcome.is_ok()) {
                    self.recheck_sessions();
                }
                supplied.into_iter().for_each(|(id, outcome)| self.data_keys.take(&self.state, id, outcome));
                ReadResult::Keys { items: Vec::new(), next: None }
            }
        })
    }
}
