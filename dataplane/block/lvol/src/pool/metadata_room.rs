//! Room for metadata: whether the next checkpoint can be written after a change, and the chunks that the
//! metadata borrows from the data when its areas are too small (docs/internals/space.md, "Metadata").

use basalt_clock::mark;

use super::state::EXTENT;
use super::{Inner, State, Volume};
use crate::layout::{ChunkSet, DIRECTORY_RECORDS};

/// Pages that maps should have free beyond their share, so that a small pool needs few checkpoints.
const SPARE_PAGES: usize = 64;
/// One in this many pages is free after borrowing. At twice as many, unused chunks go back.
const FREE_SHARE: usize = 8;

/// Room in the metadata areas.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MetadataRoom {
    /// Enough for all writes.
    Ample,
    /// Enough for discards, and for writes that take no unreserved space.
    Low,
    /// Enough for a checkpoint only.
    Exhausted,
}

/// Estimate of the pages of volumes, the directory and the root that a checkpoint writes.
fn top_pages(state: &State) -> usize {
    state.volumes.len() / 8 + 8
}

impl Inner {
    /// Returns the room for a change that makes at most `more` pages dirty.
    pub(super) fn metadata_room(&self, state: &State, more: usize) -> MetadataRoom {
        self.metadata_room_with(state, self.pages.dirty_count(), more)
    }

    /// Returns whether the metadata areas have room for writes.
    pub(super) fn has_metadata_room(&self, state: &State) -> bool {
        self.metadata_room(state, 0) == MetadataRoom::Ample
    }

    /// Returns whether the next checkpoint has room for so many more pages of maps and of volumes. Like
    /// discards, they may take the pages that writes leave. Those of volumes must fit the lead's reserve.
    pub(super) fn has_metadata_room_for(&self, state: &State, map_pages: usize, volumes: usize) -> bool {
        let ((for_maps, all), top) = (self.pages.free(), top_pages(state) + volumes);
        all - for_maps > top && all > self.pages.dirty_count() + map_pages + top
    }

    /// Borrows chunks until [`Self::has_metadata_room_for`] is true, if they can make it so.
    pub(super) fn make_metadata_room_for(&self, state: &mut State, map_pages: usize, volumes: usize) -> bool {
        let (for_maps, all) = self.pages.free();
        let can_help = all - for_maps > top_pages(state) + volumes;
        while !self.has_metadata_room_for(state, map_pages, volumes) {
            if !(can_help && self.borrow_unreserved(state)) {
                return false;
            }
        }
        true
    }

    /// Returns whether a checkpoint would make room for some of the writes that wait.
    pub(super) fn has_metadata_room_after_checkpoint(&self, state: &State) -> bool {
        let after = self.metadata_room_with(state, 0, 0);
        self.pages.dirty_count() > 0
            && (after == MetadataRoom::Ample || after != self.metadata_room(state, 0))
    }

    /// Returns whether the next checkpoint has room for the page of one more volume.
    pub(super) fn has_room_for_page(&self, state: &State) -> bool {
        let top = lead_pages(state);
        self.pages.free_on_lead() > top && self.pages.free().1 > self.pages.dirty_count() + top
    }

    fn metadata_room_with(&self, state: &State, dirty: usize, more: usize) -> MetadataRoom {
        let (for_maps, all) = self.pages.free();
        // A checkpoint writes all dirty pages, plus volume and directory pages, before it frees the old ones.
        let dirty = dirty + top_pages(state);
        if all <= dirty + more.max(dirty / 4) {
            return MetadataRoom::Exhausted;
        }
        if for_maps > 2 * dirty + self.pages.total() / 32 { MetadataRoom::Ample } else { MetadataRoom::Low }
    }

    /// Borrows chunks if the maps have too few pages, whatever a checkpoint frees. For a change that could
    /// not be made otherwise it takes the last unreserved ones, and with `is_thick` any.
    pub(super) fn borrow_for_change(&self, state: &mut State, more: usize, is_thick: bool) {
        let wanted = self.pages.total() / FREE_SHARE + 2 * top_pages(state) + SPARE_PAGES;
        while self.pages.free().0 < wanted && self.borrow_unreserved(state) {}
        while self.metadata_room_with(state, 0, more) == MetadataRoom::Exhausted
            && (is_thick || state.unreserved() > 0)
            && self.borrow(state, 1)
        {}
    }

    /// Borrows any chunks that the checkpoint at hand lacks. No list on disk has the empty borrowed ones, so
    /// the changes that an import replays have lost the room that they were admitted for.
    pub(super) fn borrow_for_checkpoint(&self) {
        let mut state = self.state.borrow_mut();
        let needed = self.pages.dirty_count() + lead_pages(&state);
        while self.pages.free().1 <= needed
            && self.pages.free().0 < self.pages.dirty_count()
            && self.borrow(&mut state, 1)
        {}
    }

    /// Borrows chunks for an operation on a volume that has lacked pages. False if none can help.
    pub(super) fn borrow_for_volume(&self, state: &mut State) -> bool {
        // A replica takes two record pages there before it checks the room.
        self.pages.free_on_lead() > lead_pages(state) + 2 && self.borrow_unreserved(state)
    }

    /// Borrows an extent's worth as a thin write would. The maps of the trash take memory too, so they may
    /// only double the metadata: then purges come first.
    fn borrow_unreserved(&self, state: &mut State) -> bool {
        let prefers_purge = 2 * self.pages.borrowed_pages() >= self.pages.total() && state.has_trash();
        !prefers_purge
            && state.admits_thin(EXTENT)
            && (self.borrow(state, u16::BITS) || self.borrow(state, 1))
    }

    fn borrow(&self, state: &mut State, chunks: u32) -> bool {
        let Some(set) = state.space.allocate_packed(chunks, 0) else { return false };
        mark!("lvol-metadata-borrowed");
        set.addresses().for_each(|chunk| self.pages.borrow(chunk));
        true
    }

    /// Gives back borrowed chunks that hold no page, while enough pages stay free. A damaged volume, or a
    /// checkpoint that has failed, may need pages that look free.
    pub(super) fn return_borrowed(&self) {
        let mut state = self.state.borrow_mut();
        if state.read_only.is_some() || state.damaged().is_some() {
            return;
        }
        let kept = 2 * (self.pages.dirty_count() + top_pages(&state) + SPARE_PAGES);
        while self.pages.free().0 > kept + 2 * self.pages.total() / FREE_SHARE
            && let Some(chunk) = self.pages.take_unused()
        {
            state.space.release_chunks(&[ChunkSet::from(chunk)]);
        }
    }
}

/// Pages that the lead must have free for the next checkpoint, beside that of a new volume.
fn lead_pages(state: &State) -> usize {
    // The directory counts twice: for the state on disk and for the next one.
    let directory = 4 * (state.volumes.len() / DIRECTORY_RECORDS + 1);
    let changed = state.volumes.values().filter_map(Volume::data).filter(|data| data.page.is_none());
    changed.count() + directory + 8
}
