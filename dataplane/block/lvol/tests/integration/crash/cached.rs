//! A cache below the pool of a workload. Its fast disk is the last of the disks.

#[path = "../../../../../node/agent/src/pools/cache/anchor.rs"]
mod anchor;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::BlockDevice;
use basalt_cache::{Cache, FastDisk, Mode, Settings, Setup, SlowDisk, State};
use basalt_clock::Random;
use basalt_lvol::{DiskContent, examine};
use basalt_reactor::Handle;

use crate::support::named;

pub(crate) struct Cached {
    setup: Setup,
    cache: Option<Cache>,
}

impl Cached {
    /// Takes the fast disk out of `disks`, puts the others behind switches, and opens their cache if they
    /// have one.
    pub(crate) async fn open(handle: &Handle, disks: &mut Vec<Arc<dyn BlockDevice>>) -> Result<Self, String> {
        let fast = vec![FastDisk { name: "fast".into(), device: disks.pop().unwrap() }];
        let lead = named("lead", &disks[0]);
        let label = match examine(handle, &lead).await.unwrap() {
            DiskContent::Pool(found) => found.cache.map(anchor::for_cache),
            _ => None,
        };
        let slow: Vec<_> = (0..).zip(disks.drain(..).map(SlowDisk::new)).collect();
        disks.extend(slow.iter().map(|(_, disk)| Arc::new(disk.clone()) as Arc<dyn BlockDevice>));
        let anchor = Rc::new(anchor::LeadAnchor { handle: handle.clone(), lead });
        let setup = Setup { fast, slow, anchor, settings: draw_settings(&mut handle.clone()) };
        let Some(label) = label else { return Ok(Self { setup, cache: None }) };
        let opened =
            Cache::open(handle, setup.clone(), label).await.map_err(|error| format!("cache: {error}"))?;
        let cache = opened.ok_or("a sound cache is given up")?;
        cache.cover(&setup.slow).unwrap();
        Ok(Self { setup, cache: Some(cache) })
    }

    /// Attaches, changes and detaches the cache for ever.
    pub(crate) async fn administer(mut self, mut handle: Handle) {
        loop {
            match self.cache.as_ref().filter(|cache| cache.state() != State::Detached) {
                Some(cache) => cache.configure(handle.chance(4, 5).then(|| draw_settings(&mut handle))),
                None => self.cache = Some(Cache::create(&handle, self.setup.clone(), [1; 16]).await.unwrap()),
            }
            handle.sleep(Duration::from_millis(1)).await;
        }
    }
}

fn draw_settings(random: &mut impl Random) -> Settings {
    let mode = if random.chance(3, 4) { Mode::WriteBack } else { Mode::WriteThrough };
    let dirty_limit_percent = if random.chance(1, 2) { 3 } else { 70 };
    Settings { mode, sequential_cutoff: random.below(2) << 17, dirty_limit_percent }
}
