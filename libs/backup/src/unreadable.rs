//! Unreadable objects, as on a bad disk: they count as damaged, so that a job goes on without them.
//!
//! An error alone does not tell them from an outage. So a failed read is repeated, and after each failure the
//! store must serve a head of the history. A wrong guess frees no object, because damage never does.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use basalt_calls::{Failure, Keyring};
use basalt_ids::VolumeId;

use crate::failure::{is_damage, unreadable};
use crate::history::History;
use crate::{Reply, Result, Store};

/// Failures of one read after which its object counts as damaged.
const FAILURES_MAX: usize = 4;
/// Most cached failures. Further reads are tried anew each time.
const CACHED_MAX: usize = 1024;

/// Key, start and end of a read.
type Request = (String, Option<(u64, u64)>);

/// Store of one job that reports unreadable objects as `Damaged`.
pub(crate) struct Triage<'a> {
    inner: History<'a>,
    /// Cache of failed reads. Each may take minutes, and many backups share an item.
    failed: RefCell<BTreeMap<Request, Failure>>,
}

impl<'a> Triage<'a> {
    pub(crate) fn new(store: &'a dyn Store, id: VolumeId) -> Self {
        Self { inner: History { store, id }, failed: RefCell::default() }
    }

    pub(crate) fn history(&self) -> History<'_> {
        History { store: self, id: self.inner.id }
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        let request = (key.to_owned(), range.as_ref().map(|it| (it.start, it.end)));
        let known = self.failed.borrow().get(&request).cloned();
        known.map_or(Ok(()), Err)?;
        let mut cause = String::new();
        for _ in 0..FAILURES_MAX {
            let failure = match self.inner.store.get(key, range.clone()).await {
                Err(failure) if !is_damage(&failure) => failure,
                answer => return answer,
            };
            if !self.serves_other_head(key).await? {
                return Err(failure);
            }
            cause = failure.message;
        }
        let (damage, mut failed) = (unreadable(key, &cause), self.failed.borrow_mut());
        if failed.len() < CACHED_MAX {
            failed.insert(request, damage.clone());
        }
        Err(damage)
    }

    /// Returns true if the store serves a head other than `key`. Two are tried, as one may be unreadable too.
    async fn serves_other_head(&self, key: &str) -> Result<bool> {
        let heads = self.inner.numbers("head").await?.into_iter().rev().map(|it| self.inner.key("head", it));
        for head in heads.filter(|head| head != key).take(2) {
            if self.inner.store.get(&head, None).await.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Store for Triage<'_> {
    fn keyring(&self) -> Keyring {
        self.inner.store.keyring()
    }

    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> Reply<'a, Option<Vec<u8>>> {
        Box::pin(self.read(key, range))
    }

    fn put<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, ()> {
        self.inner.store.put(key, bytes)
    }

    fn create<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, bool> {
        self.inner.store.create(key, bytes)
    }

    fn delete<'a>(&'a self, key: &'a str) -> Reply<'a, ()> {
        self.inner.store.delete(key)
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<String>> {
        self.inner.store.list(folder)
    }

    fn compute(&self, work: Box<dyn FnOnce() + Send>) {
        self.inner.store.compute(work);
    }

    fn warn(&self, message: &str) {
        self.inner.store.warn(message);
    }
}
