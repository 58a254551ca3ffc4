//! Faults of the store that last: damage that nobody puts right, and a store that takes no write.

use std::rc::Rc;

use futures::FutureExt;
use futures::future::abortable;

use super::Run;
use super::jobs::{self, Deletion};
use crate::event;

impl Run {
    /// Verifies a damaged history. The next backup must be whole, also if it is interrupted.
    pub(super) fn heal(&mut self) {
        let (world, next) = (Rc::clone(&self.world), self.new_backup());
        self.finish(jobs::verify(self.backups.clone(), Rc::clone(&world)));
        let damaged = world.damaged.take();
        self.with_faults(|run| run.start(Rc::clone(&next).make(Rc::clone(&world)).boxed_local()));
        self.finish(Rc::clone(&next).make(Rc::clone(&world)));
        self.finish(next.restore(None, Rc::clone(&world)));
        world.damaged.replace(damaged);
    }

    /// Damages the head of a publication, a deletion or a beginning. No job may fail for that.
    pub(super) fn damage_head(&mut self) {
        let (world, last) = (Rc::clone(&self.world), self.new_backup());
        self.finish(Rc::clone(&last).make(Rc::clone(&world)));
        let job = match world.below(3) {
            0 => Rc::clone(&last).restore(None, Rc::clone(&world)).boxed_local(),
            1 => self.recent().delete(Rc::clone(&world)).boxed_local(),
            _ => self.new_backup().make(Rc::clone(&world)).boxed_local(),
        };
        let (job, crash) = abortable(job);
        world.after(world.below(120), move |_| crash.abort());
        self.start(job.map(drop).boxed_local());
        self.pass_time(u64::MAX);
        let (key, _) = world.sizes("/head/").pop().expect("a backup was made");
        event!("damage of {key}");
        world.fault("damaged head");
        world.memory.objects.borrow_mut().entry(key).and_modify(|it| it.truncate(world.index(it.len())));
        self.finish(last.restore(None, Rc::clone(&world)));
        self.with_faults(Self::race);
    }

    /// Deletes two backups in a full store, at first while a third lacks its manifest.
    pub(super) fn fill_store(&mut self) {
        let (world, mut live) = (Rc::clone(&self.world), self.backups.clone());
        live.retain(|backup| backup.deletion.get() == Deletion::None);
        if live.len() < 3 {
            return;
        }
        let [lost, victims @ ..] =
            [2, 4, usize::MAX].map(|oldest| live.remove(world.index(oldest.min(live.len()))));
        let ids = Vec::from_iter(victims.iter().map(|victim| victim.id.backup));
        let deletions = || victims.clone().map(|victim| victim.delete_among(ids.clone(), Rc::clone(&world)));
        world.fault("full store");
        world.is_full.set(true);

        let hidden = lost.manifests(&world);
        world.memory.objects.borrow_mut().retain(|key, _| !hidden.contains_key(key));
        let before = world.sizes("");
        deletions().into_iter().for_each(|job| self.finish(job));
        assert!(world.sizes("") == before, "a deletion that can free nothing has removed objects");
        world.memory.objects.borrow_mut().extend(hidden);

        self.with_faults(|run| deletions().into_iter().for_each(|job| run.start(job.boxed_local())));
        deletions().into_iter().for_each(|job| self.finish(job));
        let kept = victims.iter().filter(|victim| !victim.manifests(&world).is_empty()).count();
        assert!(kept <= 1, "a full store keeps a backup that is not the newest");

        // The first commit finds the other backup without its manifest.
        world.is_full.set(false);
        let [first, second] = deletions();
        world.damaged.replace(Some("/manifests/".to_owned()));
        self.finish(first);
        world.damaged.take();
        self.finish(second);
    }

    /// Runs the jobs that `start` begins to their end, with faults of requests and pools.
    pub(super) fn with_faults(&mut self, start: impl FnOnce(&mut Self)) {
        self.world.has_faults.set(true);
        start(self);
        self.pass_time(u64::MAX);
        self.world.has_faults.set(false);
    }
}
