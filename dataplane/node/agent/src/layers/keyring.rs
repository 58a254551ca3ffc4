//! Data keys of this node, and the builder of the encryption layer (docs/internals/encryption.md).
//!
//! Keys are only ever in memory. They are looked up by their check value, so a wrong key unlocks nothing.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use basalt_bdev::AnyLayer;
use basalt_clock::{mark, planted};
use basalt_crypt::Encryption;
use basalt_desired::{DesiredNode, Reason};
use basalt_ids::{DataKey, KeyCheck};
use futures::channel::oneshot;

use super::builder::{Build, LayerBuilder, LayerRequest, Place};

/// Data keys that the node has.
#[derive(Default)]
pub(crate) struct Keyring {
    keys: RefCell<BTreeMap<KeyCheck, DataKey>>,
    /// Keys of the leader's last message. Their volumes may come with a later desired state.
    last_sent: RefCell<BTreeSet<KeyCheck>>,
    /// Stacks that wait for a key.
    waiting: RefCell<Vec<(KeyCheck, oneshot::Sender<DataKey>)>>,
}

impl Keyring {
    /// Adds the keys that the leader has sent, and unlocks their volumes.
    pub(crate) fn add(&self, sent: &[DataKey]) {
        let mut keys = self.keys.borrow_mut();
        keys.extend(sent.iter().map(|key| (key.check(), key.clone())));
        self.last_sent.replace(sent.iter().map(DataKey::check).collect());
        for (check, waiter) in self.waiting.borrow_mut().extract_if(.., |(check, _)| keys.contains_key(check))
        {
            mark!("key-unlocks-volume");
            // The volume may have been withdrawn.
            waiter.send(keys[&check].clone()).ok();
        }
    }

    /// Forgets the keys that are not needed. A key of a served volume stays even if the leader omits it: a
    /// new leader has no keys at first.
    pub(crate) fn forget_unused(&self, desired: &DesiredNode) {
        let served = desired.volumes.iter().filter(|volume| volume.serve);
        let served: BTreeSet<_> = served.filter_map(|volume| Some(volume.key.as_ref()?.check)).collect();
        let last_sent = self.last_sent.borrow();
        self.keys.borrow_mut().retain(|check, _| served.contains(check) || last_sent.contains(check));
        self.waiting.borrow_mut().retain(|(_, waiter)| !waiter.is_canceled());
    }
}

impl LayerBuilder for Keyring {
    fn name(&self) -> &'static str {
        "encryption"
    }

    fn build(&self, request: &LayerRequest<'_>) -> Build {
        let Some(check) = request.key.filter(|_| request.place == Place::Volume) else {
            return Build::Unused;
        };
        if let Some(key) = self.keys.borrow().get(&check) {
            return Build::Ready(layer(key.clone()));
        }
        if planted!("key-not-awaited") {
            return Build::Unused;
        }
        let (waiter, key) = oneshot::channel();
        self.waiting.borrow_mut().push((check, waiter));
        Build::Waiting {
            cause: "its data key; `kubectl basalt keys list` says why".to_owned(),
            layer: Box::pin(async { Ok(layer(key.await.map_err(|_| "the daemon is shutting down")?)) }),
        }
    }

    fn is_fixed(&self) -> bool {
        true
    }

    fn waiting_reason(&self) -> Reason {
        Reason::Locked
    }
}

fn layer(key: DataKey) -> Arc<dyn AnyLayer> {
    Arc::new(Encryption::new(key))
}
