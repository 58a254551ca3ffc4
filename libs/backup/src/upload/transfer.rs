//! Pipeline of a run: read and pack, upload, save checkpoints. The three stages overlap.

use basalt_calls::Failure;
use basalt_clock::planted;
use futures::channel::mpsc::{self, Receiver, Sender};
use futures::future::try_join3;
use futures::{SinkExt, StreamExt, TryFutureExt, TryStreamExt, stream};

use super::start::Start;
use crate::history::{Checkpoint, History};
use crate::holes::{BLOCK_BYTES, Holes};
use crate::pack::{Form, PackId, PackWriter};
use crate::page::{CHUNK, CHUNK_BYTES, ROOT_LEVEL, ZEROES, hash, span};
use crate::plan::Plan;
use crate::reader::Reader;
use crate::tree::Tree;
use crate::{Data, Progress, Source, document};

const CHUNKS_PER_READ: usize = 16;
const READS_IN_FLIGHT: usize = 8;
const UPLOADS_IN_FLIGHT: usize = 3;
/// Most chunks that are read between two checkpoints, even if none of them has changed: 1 GiB.
const CHUNKS_PER_CHECKPOINT: usize = 16 << 10;

/// Cause of a failed transfer.
pub(super) enum Stop {
    /// The tree that the run started from cannot be read.
    Index(Failure),
    /// The snapshot cannot be read, or the store cannot be written.
    Data(Failure),
}

pub(super) struct Transfer<'a> {
    pub(super) history: History<'a>,
    pub(super) source: &'a dyn Source,
    pub(super) size: u64,
    pub(super) progress: Progress<'a>,
    pub(super) pack_bytes: usize,
}

/// Checkpoint, and the last pack that it needs.
type Batch = (Checkpoint, Option<(PackId, Vec<u8>)>);

impl Transfer<'_> {
    /// Sends the rest of the snapshot, and returns its tree once all packs are durable.
    pub(super) async fn run(&self, start: &Start) -> Result<(Checkpoint, Holes), Stop> {
        let plan = start.plan(self.source, self.size);
        let ((batches, to_upload), (uploaded, to_save)) =
            (mpsc::channel(0), mpsc::channel(UPLOADS_IN_FLIGHT));
        let pack = PackWriter::new(self.history.id, start.run.number, start.key.clone(), self.pack_bytes);
        let packer =
            Packer { tree: start.tree(), pack, state: start.origin.start, unsaved_chunks: 0, batches };
        let upload = self.upload(to_upload, uploaded).map_err(Stop::Data);
        let save = self.save(start, to_save).map_err(Stop::Data);
        let (end, (), ()) = try_join3(self.pack(plan, packer), upload, save).await?;
        (self.progress)(self.size, self.size);
        Ok(end)
    }

    async fn pack(&self, mut plan: Plan<'_>, mut packer: Packer) -> Result<(Checkpoint, Holes), Stop> {
        let (reader, mut holes) = (Reader::new(self.history), Holes::default());
        loop {
            let window = plan.window().await.map_err(Stop::Data)?;
            if !window.is_empty() || plan.skips_zeroes() {
                packer.tree.load(&reader, packer.state.position, &window).await.map_err(Stop::Index)?;
            }
            if window.is_empty() {
                break;
            }
            let parts =
                window.chunk_by(|left, right| left + 1 == *right).flat_map(|it| it.chunks(CHUNKS_PER_READ));
            let mut reads = stream::iter(parts).map(|part| self.read(part)).buffered(READS_IN_FLIGHT);
            while let Some((first, Data { bytes, lost })) = reads.try_next().await.map_err(Stop::Data)? {
                for offset in lost {
                    holes.push(offset..offset + BLOCK_BYTES).map_err(Stop::Data)?;
                    packer.state.has_holes = !planted!("backup-checkpoint-forgets-holes");
                }
                if plan.skips_zeroes() {
                    packer.tree.clear(packer.state.position..first);
                }
                for (chunk, content) in (first..).zip(bytes.chunks(CHUNK_BYTES)) {
                    packer.add(chunk, content).await;
                }
                self.source.recycle(bytes);
            }
        }
        if plan.skips_zeroes() {
            packer.tree.clear(packer.state.position..span(ROOT_LEVEL));
        }
        packer.close().await;
        Ok((packer.state, holes))
    }

    /// Reads consecutive chunks, and pads the volume's last one with zeroes.
    async fn read(&self, chunks: &[u64]) -> Result<(u64, Data), Failure> {
        let start = chunks[0] * CHUNK;
        let end = self.size.min(start + chunks.len() as u64 * CHUNK);
        let mut data = self.source.read(start..end).await?;
        if data.bytes.len() as u64 != end - start {
            return Err(Failure::of_pool(format!("short read of the snapshot at {start}")));
        }
        data.bytes.extend_from_slice(&ZEROES[..chunks.len() * CHUNK_BYTES - data.bytes.len()]);
        Ok((chunks[0], data))
    }

    /// Passes a checkpoint on once its pack and all earlier ones are durable.
    async fn upload(
        &self,
        batches: Receiver<Batch>,
        mut uploaded: Sender<Checkpoint>,
    ) -> Result<(), Failure> {
        let puts = batches.map(|(checkpoint, pack)| async move {
            if let Some((id, bytes)) = pack {
                let put = self.history.store.put(&self.history.pack_key(id, Form::Original), bytes).await;
                if !planted!("backup-published-without-pack") {
                    put?;
                }
            }
            Ok::<_, Failure>(checkpoint)
        });
        let mut done = if planted!("backup-checkpoint-overtakes-pack") {
            puts.buffer_unordered(UPLOADS_IN_FLIGHT).boxed_local()
        } else {
            puts.buffered(UPLOADS_IN_FLIGHT).boxed_local()
        };
        while let Some(checkpoint) = done.try_next().await? {
            uploaded.send(checkpoint).await.expect("a stage that fails ends all stages");
        }
        Ok(())
    }

    async fn save(&self, start: &Start, checkpoints: Receiver<Checkpoint>) -> Result<(), Failure> {
        let key = self.history.key("checkpoints", start.run.number);
        let mut waiting = checkpoints.ready_chunks(UPLOADS_IN_FLIGHT + 1);
        while let Some(newest) = waiting.next().await.and_then(|mut all| all.pop()) {
            document::put(self.history.store, &key, newest, start.key.as_ref()).await?;
            (self.progress)(self.size.min(newest.position * CHUNK), self.size);
        }
        Ok(())
    }
}

/// First stage: turns chunks into batches.
struct Packer {
    tree: Tree,
    pack: PackWriter,
    state: Checkpoint,
    unsaved_chunks: usize,
    batches: Sender<Batch>,
}

impl Packer {
    async fn add(&mut self, chunk: u64, content: &[u8]) {
        let sha256 = (content != ZEROES.as_slice()).then(|| hash(content));
        if sha256 != self.tree.hash(chunk) && (sha256.is_some() || !planted!("backup-discard-not-recorded")) {
            self.tree.set(chunk, sha256.map(|sha256| self.pack.add_chunk(content, sha256)));
        }
        self.state.position = chunk + 1;
        self.unsaved_chunks += 1;
        if self.pack.is_full() || self.tree.is_full() || self.unsaved_chunks == CHUNKS_PER_CHECKPOINT {
            self.close().await;
        }
    }

    async fn close(&mut self) {
        self.state.root = self.tree.write(&mut self.pack);
        let pack = self.pack.finish();
        let bytes = pack.as_ref().map_or(0, |(_, bytes)| bytes.len() as u64);
        self.state.sent_bytes = self.state.sent_bytes.saturating_add(bytes);
        if std::mem::take(&mut self.unsaved_chunks) > 0 || pack.is_some() {
            self.batches.send((self.state, pack)).await.expect("a stage that fails ends all stages");
        }
    }
}
