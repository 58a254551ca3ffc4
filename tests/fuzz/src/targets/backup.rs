//! Objects of a backup. The input gets valid checksums, so that it reaches the parsers behind them.

use basalt_backup::memory::{MemoryImage, MemoryStore};
use basalt_calls::{BackupId, FailureKind};
use futures::executor::block_on;
use ring::digest::{SHA256, digest};
use uuid::Uuid;

const ID: &str = "00000000-0000-0000-0000-000000000001.00000000-0000-0000-0000-000000000002";
/// Objects of the example, as the first byte of an input chooses them. The last is a compact copy.
const OBJECTS: [&str; 4] =
    ["head/0000000002", "manifests/0000000001", "packs/0000000000/1-0", "packs/0000000000/1-0.9"];
/// Bytes of a page with one pointer, and of a document's checksum with its space.
const ROOT_BYTES: usize = 58;
const CHECKSUM_BYTES: usize = 65;

/// Replaces one object, and runs every operation.
pub(crate) fn object(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    let (kind, (store, image, id)) = (usize::from(*kind) % OBJECTS.len(), example());
    let mut objects = store.objects.take();
    if kind < 2 {
        objects.insert(key(id, kind), seal(bytes));
    } else {
        let root = |pack: &[u8]| sum(&pack[pack.len().saturating_sub(ROOT_BYTES)..]);
        let old = objects.remove(&key(id, 2)).expect("the example has a pack");
        let manifest = String::from_utf8_lossy(&objects[&key(id, 1)][CHECKSUM_BYTES..])
            .replace(&root(&old), &root(bytes));
        objects.extend([(key(id, 1), seal(manifest.as_bytes())), (key(id, kind), bytes.to_vec())]);
    }
    store.objects.replace(objects);
    let next = BackupId { backup: Uuid::nil(), ..id };
    let failures = [
        block_on(basalt_backup::list(&store, None, None, 10)).err(),
        block_on(basalt_backup::verify(&store, id, &|_, _| ())).err(),
        block_on(basalt_backup::backup(&store, &image, image.info(next, id.history, 2), 2, &|_, _| ())).err(),
        block_on(basalt_backup::delete(&store, id)).err(),
    ];
    for failure in failures.iter().flatten().filter(|failure| failure.kind == FailureKind::Damaged) {
        assert!(failure.message.contains("histories/"), "no object is named: {failure}");
    }
}

pub(crate) fn seeds() -> [(&'static str, Vec<u8>); 4] {
    let (store, _, id) = example();
    let objects = store.objects.take();
    let [head, manifest, pack] = [0, 1, 2].map(|kind| &objects[&key(id, kind)][..]);
    // The pack has a header of 12 bytes, one chunk, and eight pages.
    let pages = pack.len() - 8 * ROOT_BYTES;
    let rows = (pages..pack.len()).step_by(ROOT_BYTES).flat_map(|offset| [offset, ROOT_BYTES]);
    let words = [9, 12, pages - 12].into_iter().chain(rows);
    let table: Vec<u8> = words.flat_map(|word| word.to_le_bytes().into_iter().take(4)).collect();
    [
        ("head", [&[0], &head[CHECKSUM_BYTES..]].concat()),
        ("manifest", [&[1], &manifest[CHECKSUM_BYTES..]].concat()),
        ("pack", [&[2], pack].concat()),
        ("compact-copy", [&b"\x03BSLTCPY1"[..], &table, &pack[12..]].concat()),
    ]
}

fn example() -> (MemoryStore, MemoryImage, BackupId) {
    let (store, image) = (MemoryStore::default(), MemoryImage::new(1 << 20));
    let id: BackupId = ID.parse().expect("the id is valid");
    image.fill(0, b"data");
    block_on(basalt_backup::backup(&store, &image, image.info(id, id.history, 1), 1, &|_, _| ()))
        .expect("nothing fails");
    (store, image, id)
}

fn key(id: BackupId, kind: usize) -> String {
    format!("histories/{}/{}", id.history, OBJECTS[kind])
}

fn seal(checked: &[u8]) -> Vec<u8> {
    [sum(checked).as_bytes(), b" ", checked].concat()
}

fn sum(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}
