//! Copy and comparison of blocks or files (docs/internals/moving.md, "Copying").

use std::cell::{Cell, RefCell};
use std::time::Instant;

use anyhow::{bail, ensure};
use futures::future::try_join_all;

use super::image::Image;
use super::shell::Shell;
use crate::output::bytes;
use crate::wait::Progress;

/// Data between two checkpoints.
pub(super) const CHUNK_BYTES: u64 = 1 << 30;
/// Path that stands for the local image.
pub(super) const LOCAL: &str = "-";
/// Most comparisons at a time. Each has only one read in flight, and takes turns between its two sides
/// (`img_compare` in QEMU's `qemu-img.c`).
const COMPARISONS_MAX: u64 = 4;
/// Unit in which they share the data. Less is not worth another start of kubectl and QEMU.
const PART_BYTES: u64 = 128 << 20;
const COMPARE: &str = "compare-blocks";

/// Copy from one path of the worker to another.
pub(super) struct Transfer<'a> {
    pub(super) shell: &'a Shell,
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    /// Image behind [`LOCAL`].
    pub(super) image: Option<&'a Image>,
    /// Checkpoint of an earlier run, which may also have written a part of the chunk that begins there.
    pub(super) resumed: Option<u64>,
}

impl Transfer<'_> {
    /// Copies `size` bytes to a target that began as zeroes, and compares them.
    pub(super) async fn blocks(
        &self,
        size: u64,
        chunk_bytes: u64,
        mut checkpoint: impl AsyncFnMut(u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let chunks = (0..size.div_ceil(chunk_bytes)).map(|index| index * chunk_bytes);
        let chunks = chunks.map(|offset| (offset, chunk_bytes.min(size - offset)));
        let (progress, began) = (RefCell::new(Progress::new()), Instant::now());
        let run = async |pass: &str, verb: &str, chunk: (u64, u64)| {
            let show = |done: u64| {
                progress.borrow_mut().show(&format!("{verb}: {} of {}", bytes(chunk.0 + done), bytes(size)));
            };
            self.in_parts(pass, chunk, &show).await
        };
        for chunk in chunks.clone().filter(|chunk| chunk.0 >= self.resumed.unwrap_or(0)) {
            run("copy-blocks", "copying", chunk).await?;
            checkpoint(chunk.0 + chunk.1).await?;
        }
        let copied = Instant::now();
        // Each pass starts kubectl and QEMU, so only chunks that may need a rewrite have their own.
        let is_inherited = |chunk: &(u64, u64)| self.resumed.is_some_and(|at| chunk.0 <= at);
        let rest = chunks.clone().find(|chunk| !is_inherited(chunk)).map(|chunk| (chunk.0, size - chunk.0));
        for chunk in chunks.take_while(is_inherited).chain(rest) {
            let mut difference = run(COMPARE, "comparing", chunk).await?;
            if difference.is_some() && is_inherited(&chunk) {
                run("rewrite-blocks", "rewriting", chunk).await?;
                difference = run(COMPARE, "comparing", chunk).await?;
            }
            if let Some(found) = difference {
                bail!("the copy differs in {found}: is the source in use?");
            }
        }
        drop(progress);
        sum_up(size, began, copied);
        Ok(())
    }

    /// Does what [`Self::folder`] does, but refuses a source without files.
    pub(super) async fn files(
        &self,
        checkpoint: impl AsyncFnMut(u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        ensure!(
            !self.shell.pass(&["first-file", self.from], None, &mut |_| ()).await?.output.is_empty(),
            "the source has no files: check --node, and that its disk is mounted; if the claim is meant to \
             be empty, add --allow-empty"
        );
        self.folder(checkpoint).await
    }

    /// Makes the target folder equal to the source, and compares them.
    pub(super) async fn folder(
        &self,
        mut checkpoint: impl AsyncFnMut(u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Self { shell, from, to, .. } = *self;
        let (mut progress, began) = (Progress::new(), Instant::now());
        let mut show = |line: &str| {
            let done = line.split(' ').next().and_then(|it| it.replace([',', '.'], "").parse().ok());
            progress.show(&format!("copying: {}", bytes(done.unwrap_or(0))));
        };
        let pass = if self.resumed.unwrap_or(0) == 0 { "copy-files" } else { "rewrite-files" };
        shell.pass(&[pass, from, to], None, &mut show).await?;
        checkpoint(1).await?;
        let copied = Instant::now();
        let (source, target) = shell.numbers(&["usage", from, to]).await?;
        progress = Progress::new();
        progress.show(&format!("comparing: {}", bytes(source)));
        if let Some(found) = shell.pass(&["compare-files", from, to], None, &mut |_| ()).await?.difference {
            bail!(
                "the copy differs, perhaps because a program outside Kubernetes writes the source: {found}"
            );
        }
        drop(progress);
        sum_up(source, began, copied);
        if target > source + source / 10 + (1 << 20) {
            eprintln!("kubectl-basalt: the copy takes {}, and the source {}", bytes(target), bytes(source));
        }
        Ok(())
    }

    /// Runs a pass over a range, and returns the first difference. A comparison is split into parts that run
    /// at once. `show` gets the number of bytes that are done.
    async fn in_parts(
        &self,
        pass: &str,
        (offset, length): (u64, u64),
        show: &dyn Fn(u64),
    ) -> anyhow::Result<Option<String>> {
        let count = if pass == COMPARE { COMPARISONS_MAX } else { 1 };
        let step = length.div_ceil(count).next_multiple_of(PART_BYTES);
        let done = Cell::new(0);
        let advance = |more: u64| {
            done.set(done.get() + more);
            show(done.get());
        };
        let starts = (0..length.div_ceil(step)).map(|index| index * step);
        let parts = starts.map(|start| self.part(pass, (offset + start, step.min(length - start)), &advance));
        let differences = try_join_all(parts).await?;
        Ok(differences.into_iter().flatten().next())
    }

    /// Runs a pass over one part, and returns its difference. `advance` gets each further number of bytes.
    async fn part(
        &self,
        pass: &str,
        (offset, length): (u64, u64),
        advance: &dyn Fn(u64),
    ) -> anyhow::Result<Option<String>> {
        let mut reported = 0;
        let mut show = |line: &str| {
            let percent = line.split(['(', '.']).nth(1).and_then(|it| it.parse::<u8>().ok());
            let done = u64::max(reported, length * u64::from(percent.unwrap_or(0)) / 100);
            advance(done - reported);
            reported = done;
        };
        let arguments = [pass, self.from, self.to, &offset.to_string(), &length.to_string()];
        let socket = self.shell.socket.as_ref().map(|stem| stem.with_extension(offset.to_string()));
        let mut run = async |server| self.shell.pass(&arguments, server, &mut show).await;
        let outcome = match self.image {
            Some(image) => image.serve(self.to == LOCAL && pass != COMPARE, socket.as_deref(), run).await,
            None => run(None).await,
        };
        Ok(outcome?.difference.map(|found| format!("the {} from byte {offset} ({found})", bytes(length))))
    }
}

fn sum_up(size: u64, began: Instant, copied: Instant) {
    let [copying, comparing] = [copied - began, copied.elapsed()].map(|time| time.as_secs_f64());
    eprintln!("{} are equal; copying took {copying:.1} s, and comparing {comparing:.1} s", bytes(size));
}
