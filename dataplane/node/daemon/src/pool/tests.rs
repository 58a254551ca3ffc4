use basalt_lvol::DiskFault;
use basalt_lvol::layout::VolumeIdentity;

use super::*;

/// A pool in a file, made with the library.
pub(crate) fn pool_in(path: &Path) {
    use basalt_lvol::id::{ClusterId, Epoch, Generation, Revision, VolumeId};
    use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES};
    use basalt_lvol::{NewPool, NewPoolDisk, NewVolume, Pool};
    std::fs::write(path, vec![0; 16 << 20]).unwrap();
    let made = on_disks(&[path.to_owned()], false, |handle, disks| async move {
        let disks = disks.into_iter().map(|disk| NewPoolDisk { disk, overwrite_foreign_data: false });
        let new = NewPool {
            cluster: ClusterId(uuid::Uuid::from_u128(1)),
            name: "tank".into(),
            revision: Revision::default(),
            extent_bytes: EXTENT_BYTES,
            layout: DiskLayout::Striped,
            disks: disks.collect(),
        };
        let pool = Pool::create(&handle, new).await.unwrap();
        let identity = VolumeIdentity {
            nqn: "nqn.2026-01.storage.basalt:volume:1".into(),
            nsid: 1,
            uuid: [1; 16],
            nguid: [1; 16],
            serial: [b' '; 20],
        };
        let volume = NewVolume {
            id: VolumeId(uuid::Uuid::from_u128(7)),
            generation: Generation(3),
            epoch: Epoch { incarnation: 1, counter: 4 },
            name: "db".into(),
            identity,
            size: 1 << 30,
            thin: true,
            hidden: false,
            checksums: false,
            key: None,
        };
        pool.create_volume(volume).await.unwrap();
        Ok::<_, DiskFault>(())
    });
    made.unwrap();
}

#[test]
fn what_changed_between_a_snapshot_and_its_volume_is_listed() {
    use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice as _, Lba};
    use basalt_dma::Buffer;
    use basalt_lvol::id::{Epoch, Generation};
    use basalt_lvol::{NewSnapshot, Pool, VolumeStatus};
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    pool_in(&path);
    let paths = [path.clone()];
    let written = on_disks(&paths, false, |handle, disks| async move {
        let cluster = basalt_lvol::id::ClusterId(Uuid::from_u128(1));
        let pool = Pool::import(&handle, cluster, disks).await.unwrap();
        let id = VolumeId(Uuid::from_u128(7));
        let Some(VolumeStatus::Ready(record, device)) = pool.volume(id) else { panic!("no volume") };
        let channel = AsyncChannel::new(&handle, device.open(&handle).unwrap());
        let blocks = |mib: u64| Lba((mib << 20) / 512);
        drop(channel.write(blocks(1), BlockCount(8), Buffer::zeroed(4096), false).await.unwrap());
        let new = NewSnapshot {
            id: VolumeId(Uuid::from_u128(8)),
            generation: Generation(1),
            epoch: Epoch::default(),
            name: "monday".into(),
            identity: VolumeIdentity {
                nqn: "nqn.2026-01.storage.basalt:volume:8".into(),
                ..record.identity.clone()
            },
        };
        pool.snapshot(id, new).await.unwrap();
        for mib in [1, 2, 900] {
            drop(channel.write(blocks(mib), BlockCount(8), Buffer::zeroed(4096), false).await.unwrap());
        }
        drop(channel);
        pool.export().await.unwrap();
        Ok::<_, DiskFault>(())
    });
    written.unwrap();
    let changes = |from: &str, to: &str| {
        let disks = Disks { cache: Vec::new(), paths: paths.to_vec(), json: false };
        attempt(&Command::Changes { from: from.into(), to: to.into(), disks })
    };
    assert!(changes("monday", "db").unwrap());
    let look = |handle: Handle, disks| async move { inspect(&handle, disks).await };
    let found = on_disks(&paths, true, look).unwrap();
    let (from, to) =
        (named(&found, "monday").unwrap(), named(&found, &Uuid::from_u128(7).to_string()).unwrap());
    let listed =
        on_disks(
            &paths,
            true,
            move |handle, disks| async move { difference(&handle, disks, from, to).await },
        );
    const MIB: u64 = 1 << 20;
    assert_eq!(listed.unwrap().ranges, [MIB..3 * MIB, 900 * MIB..901 * MIB]);
    for wrong in ["tuesday", "", "00000000-0000-0000-0000-000000000009"] {
        let words = changes(wrong, "db").unwrap_err().to_string();
        assert!(words.contains("pool inspect"), "{words}");
    }
}

#[test]
fn a_name_means_the_volume_in_service_and_not_a_deleted_one() {
    use basalt_lvol::id::{Generation, PurgeOrder};
    use basalt_lvol::{NewVolume, Pool, VolumeStatus};
    let directory = tempfile::tempdir().unwrap();
    let paths = [directory.path().join("disk")];
    pool_in(&paths[0]);
    let [old, new] = [7, 9].map(|number| VolumeId(Uuid::from_u128(number)));
    let replaced = on_disks(&paths, false, move |handle, disks| async move {
        let cluster = basalt_lvol::id::ClusterId(Uuid::from_u128(1));
        let pool = Pool::import(&handle, cluster, disks).await.unwrap();
        let Some(VolumeStatus::Ready(record, _)) = pool.volume(old) else { panic!("no volume") };
        pool.trash_volume(old, Generation(4), PurgeOrder(1)).await.unwrap();
        let identity =
            VolumeIdentity { nqn: "nqn.2026-01.storage.basalt:volume:9".into(), ..record.identity };
        let again = NewVolume {
            id: new,
            generation: Generation(5),
            epoch: record.epoch,
            name: record.name,
            identity,
            size: record.size,
            thin: true,
            hidden: false,
            checksums: false,
            key: None,
        };
        pool.create_volume(again).await.unwrap();
        pool.export().await.unwrap();
        Ok::<_, DiskFault>(())
    });
    replaced.unwrap();
    let found = on_disks(&paths, true, |handle, disks| async move { inspect(&handle, disks).await }).unwrap();
    assert_eq!(named(&found, "db").unwrap(), new);
    assert_eq!(named(&found, &old.to_string()).unwrap(), old);
}

#[test]
fn a_disk_is_wiped_only_when_what_is_lost_was_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    let wipe = |force: Option<&Path>, destroy_pool| {
        let force = force.map(Path::to_owned);
        attempt(&Command::Wipe { disk: path.clone(), force, destroy_pool, json: false })
    };
    pool_in(&path);
    let look = || {
        let paths = [path.clone()];
        on_disks(&paths, true, |handle, disks| async move { inspect(&handle, disks).await })
    };
    let pool = look().unwrap().pool;
    for refused in [wipe(None, None), wipe(Some(&path), None), wipe(None, Some(Uuid::from_u128(1)))] {
        let words = refused.unwrap_err().to_string();
        assert!(words.ends_with(&format!("--destroy-pool {pool}")), "{words}");
    }
    assert_eq!(look().unwrap().pool, pool, "nothing was written");
    let scribble = || {
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        let offset = file.metadata().unwrap().len() - (2 << 20);
        std::os::unix::fs::FileExt::write_all_at(&file, b"secret", offset).unwrap();
    };
    let is_zero = || {
        let bytes = std::fs::read(&path).unwrap();
        bytes == vec![0; bytes.len()]
    };
    scribble();
    assert!(wipe(None, Some(pool.0)).unwrap() && is_zero());
    assert!(look().is_err());
    scribble();
    let words = wipe(None, Some(pool.0)).unwrap_err().to_string();
    assert!(words.contains("no labels") && words.contains("--force") && !is_zero(), "{words}");
    assert!(wipe(Some(&path), None).unwrap() && is_zero());
    // Somebody else's.
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[..4].copy_from_slice(b"XFSB");
    bytes.extend(b"less than a block");
    std::fs::write(&path, &bytes).unwrap();
    let words = wipe(Some(directory.path()), None).unwrap_err().to_string();
    assert!(words.contains("an XFS file system") && words.contains("--force"), "{words}");
    assert_eq!(std::fs::read(&path).unwrap(), bytes);
    scribble();
    assert!(wipe(Some(&path), None).unwrap() && is_zero());
}

#[test]
fn a_refused_wipe_tells_programs_what_the_disk_holds() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    let refusal = || {
        let command = Command::Wipe { disk: path.clone(), force: None, destroy_pool: None, json: true };
        error_document(&attempt(&command).unwrap_err())
    };
    pool_in(&path);
    let document = refusal();
    assert_eq!(document["reason"], "Pool");
    assert_eq!(document["cluster"], Uuid::from_u128(1).to_string());
    assert!(document["error"].as_str().unwrap().ends_with(document["pool"].as_str().unwrap()), "{document}");
    for (start, reason) in [("", "NoLabels"), ("12345678BASALT-CACHE-LOG", "Cache"), ("XFSB", "OtherData")] {
        let mut bytes = vec![0; 16 << 20];
        bytes[..start.len()].copy_from_slice(start.as_bytes());
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(refusal()["reason"], reason);
    }
    let in_use = claims::refusal(Problem::new(Reason::DiskInUse, "busy"));
    assert_eq!(error_document(&in_use), json!({"error": "busy", "reason": "InUse"}));
}

#[test]
fn a_pool_is_shown_checked_and_repaired() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    pool_in(&path);
    let look = || {
        let paths = [path.clone()];
        on_disks(&paths, true, |handle, disks| async move { inspect(&handle, disks).await }).unwrap()
    };
    let found = look();
    let text = describe(&found);
    for part in [
        "pool tank (",
        "thin \"db\", 1073741824 bytes",
        "epoch 1.4",
        "striped, extents of",
        "nothing is wrong",
    ] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    let json = serde_json::to_value(&found).unwrap();
    assert_eq!(json["volumes"][0]["detail"]["epoch"]["counter"], 4);
    assert_eq!(json["layout"], "Striped");
    // A superblock slot rots.
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let disks = Disks { cache: Vec::new(), paths: vec![path.clone()], json: false };
    assert!(!attempt(&Command::Check { disks, repair: false }).unwrap());
    let text = explain(&look().findings);
    assert!(text.contains("superblock slot 0 is unusable") && text.contains("rewrites it"), "{text}");
    let disks = Disks { cache: Vec::new(), paths: vec![path.clone()], json: true };
    assert!(attempt(&Command::Check { disks, repair: true }).unwrap());
    assert!(look().findings.is_empty());
    let missing = Disks { cache: Vec::new(), paths: vec![directory.path().join("nothing")], json: false };
    assert!(attempt(&Command::Inspect(missing)).is_err());
    let twice = Disks { cache: Vec::new(), paths: vec![path.clone(), path.clone()], json: false };
    assert!(attempt(&Command::Inspect(twice)).unwrap_err().to_string().contains("is named twice"));
}
