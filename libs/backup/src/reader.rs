//! Reads of chunks and pages: in parallel, with one request for neighbours, and from whichever form a pack
//! has.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use basalt_calls::{Failure, FailureKind, Keyring, StoreKey};
use basalt_clock::mark;
use futures::channel::oneshot;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use crate::Result;
use crate::cipher::{self, TAG_BYTES};
use crate::failure::{conflict, damaged, is_damage, missing};
use crate::history::{History, TRIES_MAX};
use crate::pack::{self, Form, PackId};
use crate::page::{self, CHUNK, CHUNK_BYTES, Page, Pointer, hash};

/// Packs that one call reads at a time, and its requests to each.
const PACKS_IN_FLIGHT: usize = 8;
const RANGES_IN_FLIGHT: usize = 2;
/// Largest gap between two items of one request.
const GAP_BYTES_MAX: u64 = 16 << 10;
/// First read of a compact copy, which covers most tables.
const TABLE_BYTES_GUESS: u64 = 4096;
/// Most compact copies whose names are cached. Beyond that, the cache starts anew.
const COPIES_MAX: usize = 100_000;

pub(crate) struct Reader<'a> {
    history: History<'a>,
    keys: Keyring,
    copies: RefCell<BTreeMap<PackId, Form>>,
}

/// Stored bytes of a chunk or page, not yet verified.
struct Item {
    form: Form,
    answer: Rc<Vec<u8>>,
    range: Range<usize>,
}

impl Item {
    /// Gives no bytes if the object was too short.
    fn bytes(&self) -> &[u8] {
        self.answer.get(self.range.clone()).unwrap_or_default()
    }
}

impl<'a> Reader<'a> {
    pub(crate) fn new(history: History<'a>) -> Self {
        Self { history, keys: history.store.keyring(), copies: RefCell::default() }
    }

    pub(crate) async fn pages(&self, pointers: &[Pointer]) -> Result<Vec<Page>> {
        let mut pages = Vec::with_capacity(pointers.len());
        let mut decode = |bytes: &[u8], pointer: &Pointer| {
            let page = self.open(bytes, pointer).and_then(|bytes| page::parse(&bytes, pointer));
            pages.extend(page);
            page.is_some()
        };
        self.read(pointers, &mut decode).await?;
        Ok(pages)
    }

    /// Reads the content of chunks into one buffer, whose memory may come from `spare`.
    pub(crate) async fn chunks(&self, pointers: &[Pointer], spare: impl Fn() -> Vec<u8>) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        let mut decode = |bytes: &[u8], pointer: &Pointer| {
            if out.capacity() == 0 {
                out = spare();
                out.clear();
            }
            out.reserve_exact(pointers.len() * CHUNK_BYTES - out.len());
            self.open(bytes, pointer).is_some_and(|bytes| pack::expand_chunk(&bytes, &mut out))
        };
        let forms = self.read(pointers, &mut decode).await?;
        // Without SHA instructions, one thread hashes less than the network brings.
        let (wanted, (done, verdict)) = (pointers.to_vec(), oneshot::channel());
        self.history.store.compute(Box::new(move || {
            let bad = out.chunks(CHUNK_BYTES).zip(&wanted).position(|(it, at)| !pack::is_intact(it, at));
            drop(done.send(bad.map_or(Ok(out), Err)));
        }));
        let verdict = verdict.await.map_err(|error| Failure::new(FailureKind::Unavailable, error))?;
        verdict.map_err(|bad| self.damage(&pointers[bad], forms[bad]))
    }

    /// Reads items that ascend, and gives the content or the damage of each. `decode` returns `None` for a
    /// damaged one.
    pub(crate) async fn each<T>(
        &self,
        pointers: &[Pointer],
        decode: fn(&[u8], &Pointer) -> Option<T>,
    ) -> Result<Vec<Result<T>>> {
        let group = |it: &Pointer| (it.pack, has_valid_length(it));
        let packs = stream::iter(pointers.chunk_by(|left, right| group(left) == group(right)));
        let reads = packs.map(|pointers| async move {
            let items = if has_valid_length(&pointers[0]) {
                self.read_pack(pointers).boxed_local().await
            } else {
                Err(self.damage(&pointers[0], Form::Original))
            };
            let check = |(item, at): (&Item, _)| {
                let content = self.open(item.bytes(), at).and_then(|bytes| decode(&bytes, at));
                content.ok_or_else(|| self.damage(at, item.form))
            };
            match items {
                Err(failure) if is_damage(&failure) => {
                    Ok(pointers.iter().map(|_| Err(failure.clone())).collect())
                }
                items => items.map(|items| Vec::from_iter(items.iter().zip(pointers).map(check))),
            }
        });
        reads.buffered(PACKS_IN_FLIGHT).try_concat().await
    }

    /// Makes a compact copy of the items of one pack, which ascend.
    pub(crate) async fn compact(&self, pointers: &[Pointer]) -> Result<Vec<u8>> {
        let Some(first) = pointers.first() else { return Err(conflict()) };
        let name = self.history.pack_key(first.pack, Form::Original);
        let (mut copy, mut chunk) = (pack::emit_table(pointers, self.key(first), &name), Vec::new());
        let mut decode = |bytes: &[u8], pointer: &Pointer| {
            copy.extend_from_slice(bytes);
            chunk.clear();
            self.open(bytes, pointer).is_some_and(|bytes| {
                hash(&bytes) == pointer.sha256
                    || (pack::expand_chunk(&bytes, &mut chunk) && pack::is_intact(&chunk, pointer))
            })
        };
        self.read(pointers, &mut decode).await?;
        Ok(copy)
    }

    /// Hands the items to `decode` in the given order, and gives the form that each came from. `decode`
    /// returns false for a damaged one.
    async fn read(
        &self,
        pointers: &[Pointer],
        decode: &mut dyn FnMut(&[u8], &Pointer) -> bool,
    ) -> Result<Vec<Form>> {
        if let Some(pointer) = pointers.iter().find(|it| !has_valid_length(it)) {
            return Err(self.damage(pointer, Form::Original));
        }
        let mut sorted = pointers.to_vec();
        sorted.sort_unstable();
        let packs = stream::iter(sorted.chunk_by(|left, right| left.pack == right.pack));
        let reads = packs.map(|pointers| self.read_pack(pointers).boxed_local());
        let items: Vec<Item> = reads.buffered(PACKS_IN_FLIGHT).try_concat().await?;
        let mut forms = Vec::new();
        for pointer in pointers {
            let item = &items[sorted.partition_point(|other| other < pointer)];
            if !decode(item.bytes(), pointer) {
                return Err(self.damage(pointer, item.form));
            }
            forms.push(item.form);
        }
        Ok(forms)
    }

    async fn read_pack(&self, pointers: &[Pointer]) -> Result<Vec<Item>> {
        let pack = pointers[0].pack;
        let mut absent = None;
        for _ in 0..TRIES_MAX {
            let form = self.copies.borrow().get(&pack).copied().unwrap_or(Form::Original);
            if let Some(items) = self.read_form(pointers, form).await? {
                return Ok(items);
            }
            let listed = self.history.packs(pack.folder()).await?;
            // One listing may miss both the old and the new form.
            if !listed.iter().any(|(id, _)| *id == pack) && absent.replace(form) == Some(form) {
                return Err(missing(&self.history.pack_key(pack, form)));
            }
            let mut copies = self.copies.borrow_mut();
            if copies.len() > COPIES_MAX {
                copies.clear();
            }
            copies
                .extend(listed.into_iter().rev().filter(|(id, form)| *form != Form::Original || *id == pack));
        }
        Err(conflict())
    }

    /// Gives `None` if the pack does not exist in this form.
    async fn read_form(&self, pointers: &[Pointer], form: Form) -> Result<Option<Vec<Item>>> {
        let key = self.history.pack_key(pointers[0].pack, form);
        let offsets = if form == Form::Original {
            pointers.iter().map(|pointer| pointer.offset.into()).collect()
        } else {
            mark!("backup-compact-copy-read");
            let Some(table) = self.table(&key).await? else { return Ok(None) };
            let name = self.history.pack_key(pointers[0].pack, Form::Original);
            let offsets = pack::relocate(&table, pointers, self.key(&pointers[0]), &name);
            offsets.ok_or_else(|| damaged(&key, "its table lacks an item"))?
        };
        let ranges: Vec<_> =
            offsets.iter().zip(pointers).map(|(at, it)| *at..at + u64::from(it.length)).collect();
        let groups: Vec<_> = ranges
            .chunk_by(|left, right| (left.end..=left.end + GAP_BYTES_MAX).contains(&right.start))
            .collect();
        let mut answers = stream::iter(&groups)
            .map(|group| self.history.store.get(&key, Some(group[0].start..group[group.len() - 1].end)))
            .buffered(RANGES_IN_FLIGHT);
        let mut items = Vec::with_capacity(pointers.len());
        for group in &groups {
            let Some(answer) = answers.try_next().await?.flatten().map(Rc::new) else { return Ok(None) };
            let within = |at: u64| usize::try_from(at - group[0].start).unwrap_or(usize::MAX);
            for range in *group {
                items.push(Item {
                    form,
                    answer: Rc::clone(&answer),
                    range: within(range.start)..within(range.end),
                });
            }
        }
        Ok(Some(items))
    }

    async fn table(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let Some(bytes) = self.history.store.get(key, Some(0..TABLE_BYTES_GUESS)).await? else {
            return Ok(None);
        };
        match pack::table_end(&bytes) {
            Some(end) if end > bytes.len() => self.history.store.get(key, Some(0..end as u64)).await,
            _ => Ok(Some(bytes)),
        }
    }

    fn key(&self, pointer: &Pointer) -> Option<&StoreKey> {
        self.keys.find(pointer.key?)
    }

    fn open<'b>(&self, stored: &'b [u8], pointer: &Pointer) -> Option<Cow<'b, [u8]>> {
        cipher::open_item(&self.keys, self.history.id, pointer, stored)
    }

    fn damage(&self, pointer: &Pointer, form: Form) -> Failure {
        let problem = format!("wrong checksum of the item at {}", pointer.offset);
        damaged(&self.history.pack_key(pointer.pack, form), &problem)
    }
}

fn has_valid_length(pointer: &Pointer) -> bool {
    (1..=CHUNK + pointer.key.map_or(0, |_| u64::from(TAG_BYTES))).contains(&u64::from(pointer.length))
}
