//! Verification, and the backups that follow damage.

use super::*;

impl Rig {
    /// Returns the verdict on the backups from 1 to 9 as letters: intact, damaged, or a dot for none.
    fn verdict(&self, progress: Progress<'_>) -> String {
        let verdict = block_on(verify_history(self, id(1).history, progress)).unwrap();
        let letter = |number| verdict.of(id(number).backup).map_or('.', |it| it.map_or('d', |()| 'i'));
        String::from_iter((1..10).map(letter)).trim_end_matches('.').to_owned()
    }

    /// Changes a byte near the start of the last object with this part in its key.
    fn rot(&self, part: &str) {
        let key = self.keys(part).pop().unwrap();
        self.inner.objects.borrow_mut().get_mut(&key).unwrap()[20] ^= 1;
    }
}

/// Three backups of 48 chunks. The first has packs of 16 chunks, and the others change chunk 0.
fn history() -> (Rig, MemoryImage) {
    let (rig, mut image) = (Rig::default(), MemoryImage::new(48 * CHUNK));
    image.fill(0, &noise(1, 48 * CHUNK_BYTES));
    block_on(backup_in_packs(&rig, &image, info(&image, 1), 1, &|_, _| (), 1 << 20)).unwrap();
    for number in [2, 3] {
        image.fill(0, &noise(number, CHUNK_BYTES));
        rig.backup(&mut image, number);
    }
    (rig, image)
}

#[test]
fn a_verification_reads_shared_chunks_once_and_blames_only_their_backups() {
    let (rig, _) = history();
    let sent = rig.sent_bytes.get();
    assert_eq!(rig.verdict(&|_, _| ()), "iii");
    assert_eq!((rig.read_bytes.get() / CHUNK, rig.sent_bytes.get()), (50, sent));
    rig.rot("/1-0");
    rig.rot("/manifests/");
    assert_eq!(rig.verdict(&|_, _| ()), "did");
    rig.rot("/1-0");
    assert_eq!(rig.verdict(&|_, _| ()), "iid");
}

#[test]
fn the_next_backup_sends_only_the_damaged_or_missing_chunks_again() {
    for (is_missing, chunks) in [(false, 1), (true, 16)] {
        let (rig, mut image) = history();
        rig.rot("/1-1");
        rig.inner.objects.borrow_mut().retain(|key, _| !(is_missing && key.ends_with("/1-1")));
        assert_eq!(rig.verdict(&|_, _| ()), "ddd");
        assert_eq!(rig.backup(&mut image, 4).sent_bytes / CHUNK, chunks);
        rig.read_bytes.set(0);
        assert_eq!((rig.backup(&mut image, 5).sent_bytes, rig.read_bytes.get() / CHUNK), (0, 0));
        rig.assert_holds(5, &image);
        assert_eq!(rig.verdict(&|_, _| ()), "dddii");
    }
}

#[test]
fn a_repair_that_is_interrupted_leaves_no_zeroes() {
    let (rig, image) = history();
    block_on(rig.delete(&rig.keys("/1-1")[0])).unwrap();
    rig.verdict(&|_, _| ());
    let run = |nonce| block_on(backup_in_packs(&rig, &image, info(&image, 4), nonce, &|_, _| (), 1));
    rig.quota.set(Some(rig.sent_bytes.get() + 10 * CHUNK));
    run(1).unwrap_err();
    assert_eq!(rig.keys("/checkpoints/").len(), 1);
    rig.quota.set(None);
    run(2).unwrap();
    rig.assert_holds(4, &image);
}

/// Runs a job from within another one. `block_on` does not nest, and the store never waits.
fn meanwhile<T>(job: impl Future<Output = Result<T>>) -> T {
    let mut job = Box::pin(job);
    (0..10_000).find_map(|_| futures::FutureExt::now_or_never(&mut job)).unwrap().unwrap()
}

#[test]
fn a_backup_that_runs_beside_the_finding_does_not_publish_the_damage() {
    let (rig, image) = history();
    rig.rot("/1-1");
    let find = |_, _| drop(meanwhile(verify_history(&rig, id(1).history, &|_, _| ())));
    let run = |nonce| block_on(backup(&rig, &image, info(&image, 4), nonce, &find));
    assert_eq!(run(1).unwrap_err().kind, FailureKind::Unavailable);
    run(2).unwrap();
    rig.assert_holds(4, &image);
}

#[test]
fn a_verification_outlives_the_backups_that_it_began_with() {
    let (rig, mut image) = (Rig::default(), MemoryImage::new(3 * CHUNK));
    image.fill(2 * CHUNK, &noise(1, CHUNK_BYTES));
    rig.backup(&mut image, 1);
    image.fill(2 * CHUNK, &noise(2, CHUNK_BYTES));
    let replace = |_, _| {
        meanwhile(backup(&rig, &image, info(&image, 2), 1, &|_, _| ()));
        meanwhile(delete(&rig, id(1)));
        rig.rot("/3-0");
    };
    assert_eq!(rig.verdict(&replace), ".d");
}

#[test]
fn a_full_store_gets_its_verdict_with_a_warning() {
    let (rig, _) = history();
    rig.rot("/1-1");
    rig.capacity.set(Some(0));
    let verdict = block_on(verify_history(&rig, id(1).history, &|_, _| ())).unwrap();
    let message = verdict.of(id(3).backup).unwrap().unwrap_err();
    assert!(message.contains("/1-1") && message.contains("may inherit"), "{message}");
}

#[test]
fn a_history_goes_on_whatever_its_damaged_head_had_committed() {
    for (commit, listed) in [("publish", &[3, 2, 1][..]), ("delete", &[2, 1]), ("begin", &[3, 2, 1])] {
        let (rig, mut image) = history();
        if commit == "delete" {
            block_on(delete(&rig, id(3))).unwrap();
        } else if commit == "begin" {
            rig.quota.set(Some(0));
            block_on(backup(&rig, &image, info(&image, 4), 9, &|_, _| ())).unwrap_err();
            rig.quota.set(None);
        }
        rig.rot("/head/");
        let found = block_on(list(&rig, None, None, 9)).unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|info| info.taken_at_ms)), listed, "{commit}");
        assert_eq!([4, 5].map(|number| rig.backup(&mut image, number).sent_bytes / CHUNK), [48, 0]);
        block_on(delete(&rig, id(1))).unwrap();
        rig.assert_holds(5, &image);
        assert_eq!(rig.verdict(&|_, _| ()), if commit == "delete" { ".i.ii" } else { ".iiii" });
    }
}

#[test]
fn a_damaged_publication_hides_no_damage_of_manifests() {
    let (rig, _) = history();
    ["/head/", "/manifests/"].into_iter().for_each(|part| rig.rot(part));
    block_on(rig.delete(&rig.keys("/manifests/")[0])).unwrap();
    assert_eq!(rig.verdict(&|_, _| ()), "did");
    assert_eq!(block_on(list(&rig, None, None, 1)).unwrap_err().kind, FailureKind::Damaged);
}

#[test]
fn a_backup_is_measured_by_its_changes() {
    let (rig, mut image) = history();
    image.fill(0, &noise(9, 2 * CHUNK_BYTES));
    let fits = |image: &MemoryImage, chunks: u64| {
        block_on(reads_at_most(&rig, image, &info(image, 4), chunks * CHUNK)).unwrap()
    };
    assert!(fits(&image, 2) && !fits(&image, 1));
    image.bases.clear();
    assert!(fits(&image, 48) && !fits(&image, 47));
}

#[test]
fn a_head_after_damage_equals_its_golden_file() {
    let (rig, _) = history();
    ["/1-1", "/head/"].into_iter().for_each(|part| rig.rot(part));
    assert_eq!(rig.verdict(&|_, _| ()), "ddd");
    let newest = rig.keys("/head/").pop().unwrap();
    rig.inner.objects.borrow_mut().retain(|key, _| *key == newest);
    let stored = golden(&rig, "v1-after-damage");
    let head = block_on(crate::history::History { store: &stored, id: id(1).history }.head()).unwrap();
    assert_eq!((head.rebuilt, head.suspects.chunks.first()), (Some(6), Some(16)));
}

#[test]
fn an_unreadable_object_is_damage_that_the_next_backup_does_not_inherit() {
    // Chunks, the newest pages, and the newest manifest.
    for (part, verdict) in [("/1-1", "ddd"), ("/5-0", "did"), ("/manifests/0000000005", "did")] {
        let (rig, mut image) = history();
        rig.rot("/1-0");
        rig.unreadable.set(Some((part, u32::MAX)));
        assert_eq!(rig.verdict(&|_, _| ()), verdict, "{part}");
        rig.backup(&mut image, 4);
        // Space is freed once no backup needs an unreadable page.
        let [.., last] = [1, 2, 3].map(|number| block_on(delete(&rig, id(number))));
        last.unwrap();
        rig.assert_holds(4, &image);
    }
}

#[test]
fn an_outage_or_a_passing_error_is_no_damage() {
    let (rig, _) = history();
    rig.unreadable.set(Some(("/1-1", 3)));
    assert_eq!(rig.verdict(&|_, _| ()), "iii");
    rig.unreadable.set(Some(("", u32::MAX)));
    let triage = crate::unreadable::Triage::new(&rig, id(1).history);
    let failure = block_on(triage.get(&rig.keys("/1-1")[0], None)).unwrap_err();
    assert_eq!(failure.kind, FailureKind::Unavailable);
}

#[test]
fn findings_outlast_a_failed_commit() {
    let (rig, _) = history();
    rig.rot("/1-1");
    rig.fails_commits.set(true);
    assert_eq!(rig.verdict(&|_, _| ()), "ddd");
}

#[test]
fn a_rebuild_warns_and_takes_no_missing_manifest_for_a_deletion() {
    let (rig, image) = history();
    // This commit leaves no other object.
    block_on(delete(&rig, id(9))).unwrap();
    rig.rot("/head/");
    let key = rig.keys("/manifests/").pop().unwrap();
    let manifest = rig.inner.objects.borrow_mut().remove(&key).unwrap();
    assert_eq!(rig.verdict(&|_, _| ()), "iid");
    assert!(rig.warnings.borrow()[0].contains("/head/0000000007"));
    assert_eq!(block_on(delete(&rig, id(1))).unwrap_err().kind, FailureKind::Damaged);
    block_on(rig.put(&key, manifest)).unwrap();
    rig.assert_holds(3, &image);
}

#[test]
fn a_run_that_finds_its_nonce_in_the_head_checks_the_suspects() {
    let (rig, mut image) = history();
    rig.rot("/1-1");
    rig.verdict(&|_, _| ());
    rig.quota.set(Some(0));
    block_on(backup(&rig, &image, info(&image, 4), 1, &|_, _| ())).unwrap_err();
    rig.quota.set(None);
    rig.backup(&mut image, 4);
    rig.assert_holds(4, &image);
}

#[test]
fn an_unreadable_head_does_not_stop_its_history() {
    let (rig, mut image) = history();
    rig.unreadable.set(Some(("/head/0000000006", u32::MAX)));
    rig.assert_holds(3, &image);
    assert!(rig.warnings.borrow()[0].contains("/head/0000000006"));
    block_on(delete(&rig, id(1))).unwrap();
    rig.backup(&mut image, 4);
    rig.assert_holds(4, &image);
}

#[test]
fn an_unreadable_head_hides_no_unreadable_pack() {
    let (rig, _) = history();
    rig.unreadable.set(Some(("/head/0000000006|/1-1", u32::MAX)));
    rig.fails_commits.set(true);
    assert_eq!(rig.verdict(&|_, _| ()), "ddd");
}
