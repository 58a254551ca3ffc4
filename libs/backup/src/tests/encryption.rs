//! Encrypted backups, changes of the key, and jobs that lack one.

use std::collections::BTreeSet;

use super::*;

const SECRET: &[u8] = b"the customers' data";

fn key(number: u8) -> BackupKey {
    BackupKey::parse(&[number; 32]).unwrap()
}

impl Rig {
    /// Gives the jobs these keys. The first encrypts.
    fn use_keys(&self, numbers: &[u8]) {
        let keys = Keyring::opening(numbers.iter().copied().map(key));
        self.inner.keyring.replace(match numbers.first() {
            Some(first) => keys.encrypting(&key(*first)),
            None => keys,
        });
    }

    fn has(&self, bytes: &[u8]) -> bool {
        self.inner.objects.borrow().values().any(|object| object.windows(bytes.len()).any(|it| it == bytes))
    }
}

/// History with every kind of encrypted object: backup 1 is deleted, 2 has a hole, and 3 is unfinished.
fn encrypted_example() -> (Rig, MemoryImage, BackupInfo) {
    let (rig, mut image) = (Rig::default(), MemoryImage::new(20 * CHUNK + 4096));
    rig.use_keys(&[1]);
    image.fill(0, &noise(1, CHUNK_BYTES));
    image.fill(2 * CHUNK, SECRET);
    image.fill(20 * CHUNK, &[7; 4096]);
    rig.backup(&mut image, 1);
    image.fill(0, &noise(2, CHUNK_BYTES));
    image.fill(CHUNK, SECRET);
    image.lose(CHUNK + 4096);
    let description =
        serde_json::from_str(r#"{"name":"nightly","volume":"orders","claim":"shop/db"}"#).unwrap();
    let second = BackupInfo { description, taken_at_ms: 1_799_000_000_000, ..info(&image, 2) };
    let second = block_on(backup(&rig, &image, second, 1, &|_, _| ())).unwrap();
    block_on(delete(&rig, id(1))).unwrap();
    rig.fails_manifests.set(true);
    block_on(backup(&rig, &image, info(&image, 3), 1, &|_, _| ())).unwrap_err();
    rig.fails_manifests.set(false);
    assert_eq!([rig.keys("/checkpoints/").len(), rig.keys("/1-0.").len()], [1, 1]);
    (rig, image, second)
}

/// Backups 1 and 2 are clear, 3 and 4 have key 1, and 5 and 6 have key 2. Each changes one of three chunks.
fn rotated() -> (Rig, Vec<MemoryImage>) {
    let (rig, mut image, mut images) = (Rig::default(), MemoryImage::new(3 * CHUNK), Vec::new());
    image.fill(0, &noise(0, 3 * CHUNK_BYTES));
    for (number, keys) in (1..).zip([&[][..], &[], &[1], &[1], &[2], &[2]]) {
        rig.use_keys(keys);
        image.fill(0, &noise(number, CHUNK_BYTES));
        assert_eq!(rig.backup(&mut image, number).sent_bytes / CHUNK, if number % 2 == 1 { 3 } else { 1 });
        images.push(image.clone());
    }
    (rig, images)
}

#[test]
fn version_3_equals_its_golden_files() {
    let (made, image, info) = encrypted_example();
    let stored = golden(&made, "v3");
    stored.use_keys(&[1]);
    assert_eq!(stored.assert_holds(2, &image), info);
    assert_eq!(stored.backup(&mut image.clone(), 3).sent_bytes, 0);
    stored.assert_holds(3, &image);
}

#[test]
fn the_store_shows_no_data_no_name_and_no_checksum() {
    let (rig, image, info) = encrypted_example();
    let chunk = block_on(image.read(0..CHUNK)).unwrap().bytes;
    for bytes in [SECRET, &chunk[..16], &hash(&chunk), hex::encode(hash(&chunk)).as_bytes()] {
        assert!(!rig.has(bytes), "{bytes:?}");
    }
    let (time, snapshot) = (info.taken_at_ms.to_string(), VolumeId::from_random(3).to_string());
    for text in ["nightly", "orders", "shop/db", "sha256", "position", "takenAt", &time, &snapshot] {
        assert!(!rig.has(text.as_bytes()), "{text}");
    }
    assert!(info.stored_bytes < 2 * CHUNK, "the chunks are compressed first");
}

#[test]
fn equal_chunks_have_different_ciphertext() {
    let (rig, mut image) = (Rig::default(), MemoryImage::new(2 * CHUNK));
    rig.use_keys(&[1]);
    image.fill(0, &noise(1, CHUNK_BYTES).repeat(2));
    rig.backup(&mut image, 1);
    let pack = rig.inner.objects.borrow()[&rig.keys("/packs/")[0]].clone();
    assert_eq!(BTreeSet::from_iter(pack.windows(16)).len(), pack.len() - 15);
}

#[test]
fn a_changed_object_is_damage_even_with_a_right_checksum() {
    let (rig, ..) = encrypted_example();
    for key in [rig.keys("/packs/"), rig.keys("/manifests/")].concat() {
        let good = rig.inner.objects.borrow()[&key].clone();
        // The end of the ciphertext, and the table of a compact copy.
        for at in [good.len() - 4, if key.contains("/packs/") { 20 } else { 150 }] {
            let mut bad = good.clone();
            bad[at] = if bad[at] == b'0' { b'1' } else { b'0' };
            if key.contains("/manifests/") {
                let sum = hex::encode(hash(&bad[65..]));
                bad[..64].copy_from_slice(sum.as_bytes());
            }
            block_on(rig.inner.put(&key, bad)).unwrap();
            let failure = block_on(verify(&rig, id(2), &|_, _| ())).unwrap_err();
            assert!(failure.kind == FailureKind::Damaged && failure.message.contains(&key), "{failure}");
        }
        block_on(rig.inner.put(&key, good)).unwrap();
    }
}

#[test]
fn a_backup_opens_with_its_own_key_alone() {
    let (rig, images) = rotated();
    for (keys, opened) in
        [(&[][..], &[1, 2][..]), (&[1], &[1, 2, 3, 4]), (&[2], &[1, 2, 5, 6]), (&[9], &[1, 2])]
    {
        rig.use_keys(keys);
        for (number, image) in (1..).zip(&images) {
            if opened.contains(&number) {
                assert_eq!(rig.assert_holds(number, image).key_id.is_some(), number > 2);
                continue;
            }
            let failure = block_on(verify(&rig, id(number), &|_, _| ())).unwrap_err();
            let needed = key(if number < 5 { 1 } else { 2 }).store_key().id().to_string();
            assert!(failure.kind == FailureKind::KeyNeeded && failure.message.contains(&needed), "{failure}");
        }
    }
}

#[test]
fn a_standby_follows_a_change_of_the_key_and_fetches_only_the_changes() {
    let (rig, images) = rotated();
    for keys in [&[2, 1][..], &[2]] {
        rig.use_keys(keys);
        rig.read_bytes.set(0);
        let standby = images[3].clone();
        block_on(restore(&rig, &standby, id(5), Some(id(4)), 0, &|_, _| ())).unwrap();
        assert_eq!((images[4].differences(&standby), rig.read_bytes.get() / CHUNK), (Vec::new(), 1));
    }
}

#[test]
fn a_missing_key_makes_no_older_backup_the_newest() {
    let (rig, _) = rotated();
    for (keys, listed, damaged, locked) in [(&[1], [4, 3, 2, 1], 1, 1), (&[2], [6, 5, 2, 1], 0, 2)] {
        rig.use_keys(keys);
        let page = block_on(survey(&rig, None, "", 9)).unwrap();
        assert_eq!(Vec::from_iter(page.backups.iter().map(|info| info.id)), listed.map(id));
        assert_eq!((page.damaged.len(), page.locked), (damaged, locked));
        let newest = block_on(list(&rig, None, None, 1)).map(|it| it[0].id).map_err(|it| it.kind);
        assert_eq!(newest, if damaged == 0 { Ok(id(6)) } else { Err(FailureKind::KeyNeeded) });
    }
}

#[test]
fn encrypted_backups_are_in_the_order_of_their_data() {
    let (rig, mut image) = (Rig::default(), MemoryImage::new(CHUNK));
    rig.backup(&mut image, 3);
    rig.use_keys(&[1]);
    for number in [5, 1, 4, 2] {
        rig.backup(&mut image, number);
    }
    // The rebuilt head publishes the last one again.
    block_on(rig.put(&rig.keys("/head/").pop().unwrap(), Vec::new())).unwrap();
    let listed = block_on(list(&rig, None, None, 9)).unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|info| info.id)), [5, 4, 3, 2, 1].map(id));
}

#[test]
fn a_deletion_without_the_key_changes_nothing() {
    for (keys, capacity) in [(&[][..], None), (&[9], None), (&[1], None), (&[9], Some(0))] {
        let (rig, _) = rotated();
        rig.use_keys(keys);
        rig.capacity.set(capacity);
        let before = rig.inner.objects.borrow().clone();
        for number in 1..=6 {
            assert_eq!(block_on(delete(&rig, id(number))).unwrap_err().kind, FailureKind::KeyNeeded);
        }
        assert!(*rig.inner.objects.borrow() == before);
    }
}

#[test]
fn collection_spares_the_backups_and_runs_that_it_cannot_open() {
    let (rig, images) = rotated();
    let packs = rig.keys("/packs/");
    for number in [5, 6] {
        block_on(delete(&rig, id(number))).unwrap();
    }
    assert_eq!(rig.keys("/packs/").len(), packs.len() - 2);
    // Backup 7 is unfinished, and alone keeps the tree of backup 4.
    rig.use_keys(&[1]);
    rig.fails_manifests.set(true);
    block_on(backup(&rig, &images[3], info(&images[3], 7), 1, &|_, _| ())).unwrap_err();
    rig.fails_manifests.set(false);
    [3, 4].into_iter().for_each(|number| block_on(delete(&rig, id(number))).unwrap());
    rig.use_keys(&[9]);
    block_on(delete(&rig, id(8))).unwrap();
    rig.use_keys(&[1]);
    assert_eq!(rig.backup(&mut images[3].clone(), 7).sent_bytes, 0);
    rig.assert_holds(7, &images[3]);
}

#[test]
fn the_backups_of_a_lost_key_are_deleted_once_their_manifests_are_removed() {
    let (rig, images) = rotated();
    rig.keys("/manifests/")[2..4].iter().for_each(|key| block_on(rig.delete(key)).unwrap());
    assert_eq!(block_on(delete(&rig, id(3))).unwrap_err().kind, FailureKind::Damaged, "4 is still there");
    [4, 3, 2, 1].into_iter().for_each(|number| block_on(delete(&rig, id(number))).unwrap());
    assert_eq!(rig.keys("/packs/").len(), 2);
    assert!(!rig.has(&noise(0, 3 * CHUNK_BYTES)[CHUNK_BYTES..][..16]), "the clear data is gone");
    rig.assert_holds(6, &images[5]);
}

#[test]
fn a_run_does_not_resume_under_another_key() {
    for earlier in [&[][..], &[1]] {
        let (rig, mut image) = (Rig::default(), MemoryImage::new(CHUNK));
        image.fill(0, &noise(1, CHUNK_BYTES));
        rig.use_keys(earlier);
        rig.fails_manifests.set(true);
        block_on(backup(&rig, &image, info(&image, 1), 9, &|_, _| ())).unwrap_err();
        rig.fails_manifests.set(false);
        rig.use_keys(&[2]);
        rig.backup(&mut image, 1);
        block_on(rig.delete(&rig.keys("/1-0")[0])).unwrap();
        rig.assert_holds(1, &image);
    }
}

#[test]
fn a_verification_tells_a_missing_key_from_damage() {
    let (rig, mut images) = rotated();
    let pack = rig.keys("/11-0").remove(0);
    rig.inner.objects.borrow_mut().get_mut(&pack).unwrap()[20] ^= 1;
    let verdict = block_on(verify_history(&rig, id(1).history, &|_, _| ())).unwrap();
    let state =
        |number| (verdict.of(id(number).backup).map(|it| it.is_ok()), verdict.is_locked(id(number).backup));
    assert_eq!(
        [2, 4, 5, 6].map(state),
        [(Some(true), false), (None, true), (Some(true), false), (Some(false), false)]
    );
    // The finding outlasts a verification that cannot read it.
    rig.use_keys(&[]);
    block_on(verify_history(&rig, id(1).history, &|_, _| ())).unwrap();
    rig.use_keys(&[2]);
    assert_eq!(rig.backup(&mut images[5], 7).sent_bytes / CHUNK, 1);
    rig.assert_holds(7, &images[5]);
}

#[test]
fn the_python_script_restores_the_golden_files() {
    if !Command::new("python3").args(["-c", "import cryptography"]).status().unwrap().success() {
        return eprintln!("skipped, because Python lacks the package cryptography");
    }
    let (image, folder) = (encrypted_example().1, tempfile::tempdir().unwrap());
    for (number, is_right) in [(9, false), (1, true)] {
        let [file, key] = ["image", "key"].map(|name| folder.path().join(name));
        fs::write(&key, hex::encode([number; 32])).unwrap();
        let mut script = Command::new("python3");
        script.current_dir(env!("CARGO_MANIFEST_DIR")).args(["restore_image.py", "--zero-lost-blocks"]);
        script.arg("tests/golden/v3").arg(id(2).to_string()).arg(&file).arg("--key-file").arg(key);
        let output = script.output().unwrap();
        assert_eq!(output.status.success(), is_right, "{output:?}");
        assert!(fs::read(file).ok() == is_right.then(|| block_on(image.read(0..image.size)).unwrap().bytes));
    }
}
