//! Tests of extent maps: sharing, references, and a comparison with plain maps.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::layout::ExtentAddress;

/// References of all leaves, and of those that only trashed maps have.
#[derive(Default, Debug, PartialEq, Clone)]
struct Counted(BTreeMap<ExtentAddress, u32>, BTreeMap<ExtentAddress, u32>);

fn lower(refcounts: &mut BTreeMap<ExtentAddress, u32>, address: ExtentAddress) {
    let count = refcounts.get_mut(&address).expect("counted before");
    *count -= 1;
    if *count == 0 {
        refcounts.remove(&address);
    }
}

impl ReferenceCounter for Counted {
    fn replace(&mut self, before: &Chunks, after: &Chunks, is_trashed: bool) {
        after.extents().for_each(|address| *self.0.entry(address).or_default() += 1);
        before.extents().for_each(|address| lower(&mut self.0, address));
        if is_trashed {
            self.set_trashed(after, true);
            self.set_trashed(before, false);
        }
    }

    fn set_trashed(&mut self, chunks: &Chunks, is_trashed: bool) {
        for address in chunks.extents() {
            if is_trashed { *self.1.entry(address).or_default() += 1 } else { lower(&mut self.1, address) }
        }
    }
}

fn pages() -> Rc<PageAllocator> {
    let pages = Rc::new(PageAllocator::default());
    pages.add_area(10_000);
    pages
}

fn chunks(extent: u64) -> Chunks {
    Chunks::whole(ExtentAddress::new(0, extent).unwrap())
}

#[test]
fn a_snapshot_keeps_what_its_origin_changes() {
    let (pages, mut refcounts) = (pages(), Counted::default());
    let mut origin = ExtentMap::new(&pages);
    for extent in [0, 5, 300, 20_000, 2_000_000] {
        origin.set(extent, &chunks(extent), &mut refcounts);
    }
    assert!(origin.get(5).1);
    let snapshot = origin.share();
    assert_eq!(origin.get(5), (chunks(5), false));
    origin.set(5, &chunks(77), &mut refcounts);
    assert_eq!(origin.get(5), (chunks(77), true));
    assert_eq!(snapshot.get(5).0, chunks(5));
    // The change copied the leaf, so two leaves refer to its other extents.
    assert_eq!(refcounts.0[&ExtentAddress::new(0, 0).unwrap()], 2);
    let mut changed = Vec::new();
    origin.each_difference(&snapshot, |extent| changed.push(extent));
    assert_eq!(changed, [5]);
    assert_eq!((origin.mapped_chunks(), snapshot.mapped_chunks()), (5 * 16, 5 * 16));
    origin.set(300, &Chunks::UNMAPPED, &mut refcounts);
    assert_eq!((origin.mapped_chunks(), snapshot.mapped_chunks()), (4 * 16, 5 * 16));
    origin.release(&mut refcounts);
    let mut seen = Vec::new();
    snapshot.each(|extent, _| seen.push(extent));
    assert_eq!(seen, [0, 5, 300, 20_000, 2_000_000]);
    snapshot.release(&mut refcounts);
    assert_eq!(refcounts, Counted::default());
    assert_eq!(pages.dirty_count(), 0);
}

#[test]
fn a_frozen_map_does_not_change_and_shares_no_data() {
    let (pages, mut refcounts) = (pages(), Counted::default());
    let mut map = ExtentMap::new(&pages);
    map.set(1, &chunks(1), &mut refcounts);
    let frozen = map.freeze();
    map.set(1, &chunks(2), &mut refcounts);
    assert!(map.get(1).1, "the state on disk shares no data");
    assert_eq!(refcounts.0.keys().copied().collect::<Vec<_>>(), [ExtentAddress::new(0, 2).unwrap()]);
    let Body::Leaf(leaf) = &frozen.root.as_ref().unwrap().body else { panic!("a leaf") };
    assert_eq!(leaf.get(1), chunks(1));
    map.release(&mut refcounts);
}

#[test]
fn leaves_are_found_one_after_the_other() {
    let (pages, mut refcounts) = (pages(), Counted::default());
    let mut map = ExtentMap::new(&pages);
    assert!(map.leaf_from(0).is_none());
    for extent in [300, 20_000, 2_000_000] {
        map.set(extent, &chunks(extent), &mut refcounts);
    }
    let firsts = |from| map.leaf_from(from).map(|(first, _)| first);
    assert_eq!([0, 511, 512, 19_968, 20_223].map(firsts), [256, 256, 19_968, 19_968, 19_968].map(Some));
    assert_eq!(
        [20_224, 1_999_872 + 255, 2_000_128, u64::MAX >> 1].map(firsts),
        [Some(1_999_872), Some(1_999_872), None, None]
    );
    map.release(&mut refcounts);
}

#[test]
fn a_node_that_is_rewritten_gets_another_page_and_keeps_its_content() {
    let (pages, mut refcounts) = (pages(), Counted::default());
    let mut origin = ExtentMap::new(&pages);
    for extent in [5, 300, 20_000] {
        origin.set(extent, &chunks(extent), &mut refcounts);
    }
    // A checkpoint writes all nodes.
    let mut dirty = Vec::new();
    let frozen = origin.freeze();
    frozen.root.as_ref().unwrap().dirty(&mut dirty);
    let pointer = |checksum| PagePointer { number: crate::layout::PageNumber::new(0, 1).unwrap(), checksum };
    for (checksum, node) in (0..).zip(&dirty) {
        node.set_stored(pointer(checksum), Vec::new());
    }
    assert_eq!(pages.dirty_count(), 0);
    let mut snapshot = origin.share();
    let leaf = dirty.iter().position(|node| node.level() == 0 && node.first == 256).unwrap();
    let named = pointer(u64::try_from(leaf).unwrap());
    let before = refcounts.clone();
    assert!(!origin.rewrite(0, 0, named, &mut refcounts), "another leaf's page");
    assert!(!origin.rewrite(1, 256, named, &mut refcounts));
    assert!(!origin.rewrite(0, 256, pointer(77), &mut refcounts));
    assert_eq!((pages.dirty_count(), &before), (0, &refcounts));
    assert!(origin.rewrite(0, 256, named, &mut refcounts));
    assert!(snapshot.rewrite(0, 256, named, &mut refcounts));
    let depth = usize::from(origin.freeze().levels) + 1;
    assert_eq!(pages.dirty_count(), 2 * depth, "a leaf and the nodes above it, in two maps");
    assert!(!origin.rewrite(0, 256, named, &mut refcounts), "the node is dirty already");
    let mut changed = Vec::new();
    origin.each_difference(&snapshot, |extent| changed.push(extent));
    assert_eq!(changed, []);
    origin.release(&mut refcounts);
    snapshot.release(&mut refcounts);
    assert_eq!(refcounts, Counted::default());
    drop((frozen, dirty));
    assert_eq!(pages.dirty_count(), 0);
}

#[derive(Clone, Debug)]
enum Step {
    Set(usize, u64, u64),
    Clear(usize, u64),
    Share(usize),
    Release(usize),
    Freeze(usize),
    Trash(usize),
    BringBack(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let extent = prop_oneof![0_u64..20, 250_u64..262, 16_380_u64..16_390, Just(1_100_000)];
    let step = prop_oneof![
        6 => (0_usize..6, extent.clone(), 0_u64..40).prop_map(|(t, e, p)| Step::Set(t, e, p)),
        2 => (0_usize..6, extent).prop_map(|(t, e)| Step::Clear(t, e)),
        1 => (0_usize..6).prop_map(Step::Share),
        1 => (0_usize..6).prop_map(Step::Release),
        1 => (0_usize..6).prop_map(Step::Freeze),
        2 => (0_usize..6).prop_map(Step::Trash),
        1 => (0_usize..6).prop_map(Step::BringBack),
    ];
    prop::collection::vec(step, 1..80)
}

#[test]
fn a_dirty_leaf_counts_with_its_overflow_pages() {
    let pages = Rc::new(PageAllocator::default());
    let (mut map, mut scattered) = (ExtentMap::new(&pages), Chunks::UNMAPPED);
    (0..16).for_each(|chunk| scattered.set(chunk, ExtentAddress::new(0, chunk as u64)));
    for extent in 0..256 {
        map.set(extent, &scattered, &mut NotCounted);
        let needed = 1 + map.leaf_from(0).unwrap().1.overflow_pages();
        assert!((needed..=needed + 1).contains(&pages.dirty_count()), "{extent}");
    }
    (0..256).for_each(|extent| map.set(extent, &Chunks::UNMAPPED, &mut NotCounted));
    assert_eq!(pages.dirty_count(), 1);
}

proptest! {
    #[test]
    fn agrees_with_plain_maps(steps in steps()) {
        let (pages, mut refcounts) = (pages(), Counted::default());
        let mut maps = vec![(ExtentMap::new(&pages), BTreeMap::new())];
        let mut frozen = Vec::new();
        for step in steps {
            match step {
                Step::Set(at, extent, address) => {
                    let at = at % maps.len();
                    maps[at].0.set(extent, &chunks(address), &mut refcounts);
                    maps[at].1.insert(extent, chunks(address));
                }
                Step::Clear(at, extent) => {
                    let at = at % maps.len();
                    maps[at].0.set(extent, &Chunks::UNMAPPED, &mut refcounts);
                    maps[at].1.remove(&extent);
                }
                Step::Share(at) => {
                    let (map, model) = &maps[at % maps.len()];
                    let copy = (map.share(), model.clone());
                    maps.push(copy);
                }
                Step::Release(at) if maps.len() > 1 => {
                    let at = at % maps.len();
                    maps.swap_remove(at).0.release(&mut refcounts);
                }
                Step::Release(_) => {}
                Step::Freeze(at) => frozen.push(maps[at % maps.len()].0.freeze()),
                Step::Trash(at) => {
                    let at = at % maps.len();
                    maps[at].0.mark_trashed(&mut refcounts);
                }
                Step::BringBack(at) => {
                    let at = at % maps.len();
                    maps[at].0.unmark_trashed(&mut refcounts);
                }
            }
        }
        let named = |active: bool| {
            let maps = maps.iter().filter(move |(map, _)| map.is_active() == active);
            maps.flat_map(|(_, model)| model.values()).flat_map(|chunks| chunks.extents().collect::<Vec<_>>())
        };
        let active: std::collections::BTreeSet<ExtentAddress> = named(true).collect();
        for address in named(false).chain(named(true)) {
            let trashed = refcounts.1.get(&address) == refcounts.0.get(&address);
            prop_assert_eq!(trashed, !active.contains(&address), "{:?} belongs to trashed volumes alone", address);
        }
        let leaf = |map: &ExtentMap, extent| map.leaf_from(extent).map(|(_, leaf)| std::ptr::from_ref(leaf));
        for (at, (map, model)) in maps.iter().enumerate().filter(|(_, (map, _))| map.is_active()) {
            for extent in model.keys().copied() {
                let others = maps.iter().enumerate().filter(|(other, (map, _))| *other != at && map.is_active());
                let shared = others.clone().any(|(_, (other, _))| leaf(other, extent) == leaf(map, extent));
                prop_assert_eq!(map.get_without_trash(extent), (model[&extent], !shared));
            }
        }
        let mut expected = Counted::default();
        let mut seen = Seen::new();
        for (map, model) in &maps {
            let mut found = BTreeMap::new();
            map.each(|extent, chunks| { found.insert(extent, *chunks); });
            prop_assert_eq!(&found, model);
            map.count_into(&mut seen, &mut expected);
            for (other, other_model) in &maps {
                let mut changed = Vec::new();
                map.each_difference(other, |extent| changed.push(extent));
                let all: std::collections::BTreeSet<u64> =
                    model.keys().chain(other_model.keys()).copied().collect();
                let differing: Vec<u64> =
                    all.into_iter().filter(|e| model.get(e) != other_model.get(e)).collect();
                prop_assert_eq!(changed, differing);
            }
        }
        prop_assert_eq!(&expected.0, &refcounts.0);
        for (map, _) in maps {
            map.release(&mut refcounts);
        }
        prop_assert_eq!(refcounts, Counted::default());
        drop(frozen);
        prop_assert_eq!(pages.dirty_count(), 0);
    }
}
