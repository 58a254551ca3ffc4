//! Walk over all live items of a history.
//!
//! Trees share an item only at the same place in the volume. So they are walked side by side, and no set of
//! visited items is needed.

use std::collections::BTreeSet;

use crate::Result;
use crate::page::{PAGES_PER_READ, Pointer, ROOT_LEVEL, SLOTS};
use crate::reader::Reader;

/// Calls `visit` once for each page and chunk that the roots reach.
pub(super) async fn walk(
    reader: &Reader<'_>,
    roots: &BTreeSet<Pointer>,
    visit: &mut dyn FnMut(&Pointer),
) -> Result<()> {
    roots.iter().for_each(&mut *visit);
    // An entry is a place in the volume: its level, and the versions of its page.
    let mut stack = vec![(ROOT_LEVEL, Vec::from_iter(roots.iter().copied()))];
    while let Some(&(level, _)) = stack.last() {
        let (mut pointers, mut places, mut slots) = (Vec::new(), Vec::new(), Vec::new());
        while let Some((_, versions)) = stack.pop_if(|top| top.0 == level && pointers.len() < PAGES_PER_READ)
        {
            pointers.extend(versions);
            places.resize(pointers.len(), slots.len());
            slots.push([const { BTreeSet::<Pointer>::new() }; SLOTS]);
        }
        for (pointers, places) in pointers.chunks(PAGES_PER_READ).zip(places.chunks(PAGES_PER_READ)) {
            for (page, place) in reader.pages(pointers).await?.into_iter().zip(places) {
                for (versions, pointer) in slots[*place].iter_mut().zip(page) {
                    versions.extend(pointer);
                }
            }
        }
        for versions in slots.into_iter().flatten().rev() {
            versions.iter().for_each(&mut *visit);
            if level > 1 && !versions.is_empty() {
                stack.push((level - 1, Vec::from_iter(versions)));
            }
        }
    }
    Ok(())
}
