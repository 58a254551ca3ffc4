//! Simulated time, and an object store whose requests are slow, lost or repeated. A request outlives its
//! sender.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use basalt_backup::memory::MemoryStore;
use basalt_backup::{Reply, Store};
use basalt_calls::{Failure, FailureKind, Keyring};
use basalt_clock::{Random, SeededRandom};
use futures::FutureExt;
use futures::channel::oneshot;

use crate::event;
use crate::run::Tally;

type Action = Box<dyn FnOnce(&World)>;
type Request<T> = Rc<dyn for<'a> Fn(&'a MemoryStore, &'a str) -> Reply<'a, T>>;

pub(super) struct World {
    pub(super) memory: MemoryStore,
    pub(super) has_faults: Cell<bool>,
    /// True while the store refuses all writes.
    pub(super) is_full: Cell<bool>,
    /// Key of the object that is damaged now.
    pub(super) damaged: RefCell<Option<String>>,
    /// Kind of request whose next one is held back, and for how many milliseconds.
    pub(super) stall: Cell<Option<(&'static str, u64)>>,
    pub(super) now_ms: Cell<u64>,
    pub(super) tally: RefCell<Tally>,
    random: RefCell<SeededRandom>,
    /// Actions by their time and a random rank.
    agenda: RefCell<BTreeMap<(u64, u64), Action>>,
}

impl World {
    pub(super) fn new(random: SeededRandom) -> Self {
        let (memory, has_faults, is_full, damaged, stall, now_ms, tally, agenda) = Default::default();
        Self { memory, has_faults, is_full, damaged, stall, now_ms, tally, random: random.into(), agenda }
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    pub(super) fn index(&self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("it is below a length")
    }

    pub(super) fn choose<'a, T>(&self, among: &'a [T]) -> &'a T {
        &among[self.index(among.len())]
    }

    pub(super) fn fault(&self, kind: &'static str) {
        self.tally.borrow_mut().fault(kind, 1);
    }

    /// Decides whether a fault happens, and counts it.
    pub(super) fn strikes(&self, kind: &'static str, one_in: u64) -> bool {
        let strikes = self.has_faults.get() && self.below(one_in) == 0;
        self.tally.borrow_mut().fault(kind, strikes.into());
        strikes
    }

    pub(super) fn after(&self, delay_ms: u64, action: impl FnOnce(&Self) + 'static) {
        self.agenda
            .borrow_mut()
            .insert((self.now_ms.get() + delay_ms, self.below(u64::MAX)), Box::new(action));
    }

    /// Runs the next action, if it is due by `until_ms`.
    pub(super) fn step(&self, until_ms: u64) -> bool {
        let Some((at, action)) = self.agenda.borrow_mut().pop_first() else { return false };
        self.now_ms.set(at.0.min(until_ms));
        if at.0 <= until_ms {
            action(self);
        } else {
            self.agenda.borrow_mut().insert(at, action);
        }
        at.0 <= until_ms
    }

    /// Lists the objects whose key contains `part`, with their sizes.
    pub(super) fn sizes(&self, part: &str) -> Vec<(String, u64)> {
        let objects = self.memory.objects.borrow();
        objects.iter().filter(|it| it.0.contains(part)).map(|it| (it.0.clone(), it.1.len() as u64)).collect()
    }

    fn delay_ms(&self, one_in: u64) -> u64 {
        1 + self.below(if self.strikes("late message", one_in) { *self.choose(&[300, 3000]) } else { 4 })
    }

    /// Sends a request. Each kind of fault hits about one in `one_in`.
    fn send<T: 'static>(
        &self,
        verb: &'static str,
        key: &str,
        one_in: u64,
        request: Request<T>,
    ) -> Reply<'_, T> {
        self.tally.borrow_mut().operations += 1;
        if self.is_full.get() && ["put", "create"].contains(&verb) {
            return Box::pin(async { Err(Failure::new(FailureKind::NoSpace, "full")) });
        }
        let key = key.to_owned();
        let apply = move |world: &Self| {
            event!("{} ms: {verb} {key}", world.now_ms.get());
            request(&world.memory, &key).now_or_never().expect("memory answers at once")
        };
        if self.strikes("repeated request", one_in) {
            let apply = apply.clone();
            self.after(self.delay_ms(2), move |world| drop(apply(world)));
        }
        let (answer, answered) = oneshot::channel();
        if self.strikes("lost answer", 4 * one_in) {
            self.after(self.delay_ms(2), move |world| drop(apply(world)));
        } else if !self.strikes("lost request", 4 * one_in) {
            let stall = self.stall.get().filter(|stall| stall.0 == verb).and_then(|_| self.stall.take());
            self.after(stall.map_or_else(|| self.delay_ms(one_in), |stall| stall.1), move |world| {
                let result = apply(world);
                // The sender may have crashed.
                world.after(world.delay_ms(2 * one_in), move |_| drop(answer.send(result)));
            });
        }
        answered.map(|result| result.unwrap_or_else(|_| Err(timeout()))).boxed_local()
    }
}

impl Store for World {
    fn keyring(&self) -> Keyring {
        self.memory.keyring()
    }

    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> Reply<'a, Option<Vec<u8>>> {
        let one_in = if key.contains("/head/") { 20 } else { 200 };
        self.send("get", key, one_in, Rc::new(move |store, key| store.get(key, range.clone())))
    }

    fn put<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, ()> {
        self.send("put", key, 15, Rc::new(move |store, key| store.put(key, bytes.clone())))
    }

    fn create<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, bool> {
        self.send("create", key, 6, Rc::new(move |store, key| store.create(key, bytes.clone())))
    }

    fn delete<'a>(&'a self, key: &'a str) -> Reply<'a, ()> {
        self.send("delete", key, 40, Rc::new(|store, key| store.delete(key)))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<String>> {
        self.send("list", folder, 100, Rc::new(|store, folder| store.list(folder)))
    }
}

pub(super) fn timeout() -> Failure {
    Failure::new(FailureKind::Unavailable, "timed out")
}
