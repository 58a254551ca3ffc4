//! Caches of `basaltd serve`. A plain disk has no room for a label, so that is a file in the state's folder.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context, bail, ensure};
use basalt_agent::cache_settings;
use basalt_bdev::{BlockDevice, IoError};
use basalt_cache::{Anchor, Cache, FastDisk, Label, Meter, Settings, Setup, SlowDisk, State, Stored};
use basalt_desired::DesiredCache;
use basalt_device_uring::UringOptions;
use basalt_reactor::{DiskError, DiskOptions, Handle, Lane};
use serde::{Deserialize, Serialize};

use super::reservation_files::replace_durably;
use crate::disks::spec::named_uuid;
use crate::disks::{claims, identity};

const FOLDER: &str = "caches";
/// Starts of the links that udev makes only for disks of other drivers than NVMe's (systemd's
/// `60-persistent-storage.rules`). A name such as `/dev/sdf` proves nothing: clouds link those to NVMe disks.
const NOT_NVME: [&str; 5] = ["ata-", "scsi-3", "usb-", "virtio-", "wwn-0x"];

/// Content of a slow disk's file, which is named after that disk's identity.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    /// Random, so that a dirty cache is never taken for an unused one after this file was lost.
    owner: [u8; 16],
    /// Last path of the slow disk.
    disk: PathBuf,
    /// Path of the fast disk.
    cache: PathBuf,
    /// Id, generation and dirty flag.
    label: Option<([u8; 16], u64, bool)>,
}

struct FileAnchor {
    handle: Handle,
    path: PathBuf,
    record: Record,
}

impl Anchor for FileAnchor {
    fn store(&self, label: Option<Label>) -> Stored<'_> {
        let label = label.map(|Label { id, generation, dirty }| (id, generation, dirty));
        let (path, record) = (self.path.clone(), Record { label, ..self.record.clone() });
        let write = move || replace_durably(&path, Some(&serde_json::to_vec(&record)?));
        Box::pin(async move {
            self.handle.offload(Lane::Known, write).ok_or(IoError::NoMemory)?.await.map_err(|error| {
                tracing::error!(path = %self.path.display(), %error, "cannot store the label of a cache");
                IoError::Medium
            })
        })
    }
}

/// Slow disk of a daemon with a folder for its state.
pub(super) struct Cached<'a> {
    pub(super) handle: &'a Handle,
    pub(super) state: &'a Path,
    pub(super) path: &'a Path,
    pub(super) wanted: Option<&'a DesiredCache>,
}

impl Cached<'_> {
    /// Gives a disk the wanted cache, which runs for as long as the reactor. Any other is drained first.
    pub(super) async fn open(
        &self,
        device: Arc<dyn BlockDevice>,
    ) -> anyhow::Result<(Arc<dyn BlockDevice>, Option<Meter>)> {
        let disk = stable(self.path)?;
        let (file, record) = self.find_record(&disk)?;
        let wanted_path = self.wanted.map(|wanted| stable(wanted.disks[0].as_ref())).transpose()?;
        if record.is_none() && self.wanted.is_none() {
            return Ok((device, None));
        }
        let owner = record.as_ref().map_or_else(|| self.new_owner(), |old| old.owner);
        let (slow, mut running) = (SlowDisk::owned_by(device, owner), None);
        let setup = |record: &Record, fast| Setup {
            fast,
            slow: vec![(0, slow.clone())],
            anchor: Rc::new(FileAnchor {
                handle: self.handle.clone(),
                path: file.clone(),
                record: Record { disk: disk.clone(), ..record.clone() },
            }),
            settings: Settings::DORMANT,
        };
        if let Some(record @ Record { label: Some((id, generation, dirty)), .. }) = &record {
            // The disk may have come back under the new path.
            let paths = wanted_path.iter().filter(|path| **path != record.cache).chain([&record.cache]);
            let fast = paths
                .filter_map(|path| self.open_fast(path).inspect_err(|error| tracing::warn!("{error}")).ok());
            let label = Label { id: *id, generation: *generation, dirty: *dirty };
            running = Cache::open(self.handle, setup(record, fast.collect()), label).await.with_context(|| {
                let (cache, file) = (record.cache.display(), file.display());
                format!("its newest data is in the cache {cache}: bring that back, or delete {file} to give that data up")
            })?;
        }
        if let Some(former) =
            running.take_if(|cache| wanted_path.as_deref() != Some(cache.disks()[0].as_ref()))
        {
            tracing::info!(cache = former.disks()[0], "draining a cache that is no longer named");
            check(former.drain().await?)?;
        }
        let Some((wanted, cache)) = self.wanted.zip(wanted_path) else { return Ok((Arc::new(slow), None)) };
        let cache = match running {
            Some(running) => running,
            None => {
                let is_known = record.is_some_and(|old| old.cache == cache);
                let record = Record { owner, disk: disk.clone(), cache, label: None };
                ensure!(record.cache != disk, "a disk cannot be its own cache: name another");
                fs::create_dir_all(self.state.join(FOLDER))
                    .and_then(|()| fs::File::open(self.state)?.sync_all())?;
                let fast = self.open_fast(&record.cache);
                match async {
                    anyhow::Ok(Cache::create(self.handle, setup(&record, vec![fast?]), record.owner).await?)
                }
                .await
                {
                    Err(error) if is_known => {
                        tracing::warn!("a device serves without its cache: {error}");
                        return Ok((Arc::new(slow), None));
                    }
                    made => made?,
                }
            }
        };
        check(cache.state())?;
        cache.configure(Some(cache_settings(wanted)));
        let meter = cache.meter().clone();
        drop(self.handle.spawn(log_end(cache)));
        Ok((Arc::new(slow), Some(meter)))
    }

    fn new_owner(&self) -> [u8; 16] {
        let mut owner = [0; 16];
        self.handle.fill_secret(&mut owner);
        owner
    }

    /// Returns the disk's file and its content. Fails if the disk is a dirty cache, or may be a copy of a
    /// disk with one.
    fn find_record(&self, disk: &Path) -> anyhow::Result<(PathBuf, Option<Record>)> {
        let identity = identity::of(disk)?;
        ensure!(
            identity.is_some() || self.wanted.is_none(),
            "it has no serial number by which a cache could recognise it: give it one, or use a logical volume of LVM"
        );
        let file = file_of(self.state, &identity.unwrap_or_default());
        for other in files(self.state).filter(|other| *other != file) {
            let Some(Record { disk: slow, cache, label: Some((.., dirty)), .. }) = read(&other)? else {
                continue;
            };
            ensure!(
                !dirty || cache != disk,
                "it is the cache of {0}, and holds that disk's newest data: serve {0} without the cache first, \
                 which drains it; if that disk is gone, delete {1}",
                slow.display(),
                other.display()
            );
            if slow != disk {
                continue;
            }
            ensure!(
                !dirty,
                "another disk had this path, and has dirty data in a cache: name disks by their links in /dev/disk/by-id; \
                 if this is an exact copy of it, rename {} to {}; if it is gone, delete that file",
                other.display(),
                file.display()
            );
            // It may be this disk after all, whose cache would be stale if it got its former identity back.
            replace_durably(&other, None)?;
        }
        match read(&file)? {
            Some(Record { disk: twin, label: Some(_), .. }) if identity::is_shared(&twin, disk) => {
                bail!(
                    "it looks like a copy of {}, which has a cache: serve it with another --state",
                    twin.display()
                )
            }
            record => Ok((file, record)),
        }
    }

    fn open_fast(&self, path: &Path) -> anyhow::Result<FastDisk> {
        let name = path.display().to_string();
        let options = UringOptions {
            name: name.clone(),
            uuid: named_uuid(&name),
            block_size: None,
            disk: DiskOptions::default(),
        };
        let device = claims::open(self.handle, path, &options)?;
        ensure!(device.zones().is_none(), "{name} is zoned, and cannot be a cache: name another disk");
        let is_full = device.allocate(device.info().bytes()) == Err(DiskError::NoSpace);
        ensure!(!is_full, "the file system has no room for all of {name}: free space, or use a smaller file");
        Ok(FastDisk { name, device: Arc::new(device) })
    }
}

/// Fails if a disk that the user-space driver is about to open may have a cache, or be a dirty one.
///
/// Records know a disk by the names that the kernel gives it, its partitions or a logical volume on it, and
/// binding it to vfio-pci ends those. So each device that the kernel no longer shows may be this disk, unless
/// its link names another bus. A clean cache counts too, because writes that bypass it would make it stale.
pub(super) fn refuse_hidden(state: &Path) -> anyhow::Result<()> {
    for file in files(state) {
        let Some(Record { disk, cache, label: Some((.., dirty)), .. }) = read(&file)? else { continue };
        let is_shown = identity::of(&disk).ok().flatten().is_some_and(|it| file_of(state, &it) == file);
        let hidden = if may_be_nvme(&disk) && !is_shown {
            &disk
        } else if dirty && may_be_nvme(&cache) && !cache.exists() {
            &cache
        } else {
            continue;
        };
        let (hidden, disk, cache, file) = (hidden.display(), disk.display(), cache.display(), file.display());
        bail!(
            "this NVMe disk may be {hidden}, which the kernel no longer shows, and {disk} has the cache \
             {cache}: give that disk back to the kernel, and serve {disk} once without the cache, which \
             drains it; if that disk is gone, delete {file}"
        );
    }
    Ok(())
}

/// Returns true if a record's path may have led to an NVMe disk, or to a device on one.
fn may_be_nvme(path: &Path) -> bool {
    let id = path.strip_prefix("/dev/disk/by-id").ok().and_then(Path::to_str);
    let is_of_other_bus = id.is_some_and(|id| NOT_NVME.iter().any(|start| id.starts_with(start)));
    // The path of a file is canonical, so a link always led to a device.
    !is_of_other_bus && ((path.starts_with("/dev") && !path.starts_with("/dev/shm")) || path.is_symlink())
}

/// Returns the file of the slow disk with this identity.
fn file_of(state: &Path, identity: &str) -> PathBuf {
    state.join(FOLDER).join(named_uuid(identity).to_string())
}

/// Returns the files of all slow disks.
fn files(state: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = fs::read_dir(state.join(FOLDER)).into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|file| file.extension().is_none())
}

fn read(file: &Path) -> anyhow::Result<Option<Record>> {
    match basalt_input::read(file, basalt_input::LINE_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => bytes
            .and_then(|bytes| Ok(serde_json::from_slice(&bytes).map(Some)?))
            .with_context(|| format!("cannot read {}: restore a copy of it", file.display())),
    }
}

/// Name of a disk that lasts. A link to a device is kept, because the kernel's own names change.
fn stable(path: &Path) -> io::Result<PathBuf> {
    if path.is_file() { path.canonicalize() } else { std::path::absolute(path) }
}

fn check(state: State) -> anyhow::Result<()> {
    match state {
        State::Lost(error) => bail!("the cache has failed, and may hold the newest data: {error}"),
        _ => Ok(()),
    }
}

async fn log_end(cache: Cache) {
    match cache.ended().await {
        State::Lost(error) => {
            tracing::error!("a cache has failed with dirty data, so its device fails: {error}")
        }
        State::Dropped(error) => {
            tracing::warn!("a cache has failed, and its device serves without it: {error}")
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_hidden_device_that_a_cache_depends_on_keeps_the_user_space_driver_out() {
        let folder = tempfile::tempdir().unwrap();
        let state = folder.path();
        let [real, shown, hidden, gone] = ["real", "shown", "hidden", "gone"].map(|name| state.join(name));
        fs::create_dir(state.join(FOLDER)).unwrap();
        fs::write(&real, "").unwrap();
        std::os::unix::fs::symlink(&real, &shown).unwrap();
        std::os::unix::fs::symlink(&gone, &hidden).unwrap();
        let file = file_of(state, &identity::of(&real).unwrap().unwrap());
        let admits = |disk: &Path, cache: &Path| {
            [None, Some(false), Some(true)].map(|dirty| {
                let label = dirty.map(|dirty| ([2; 16], 1, dirty));
                let record = Record { owner: [1; 16], disk: disk.into(), cache: cache.into(), label };
                fs::write(&file, serde_json::to_vec(&record).unwrap()).unwrap();
                refuse_hidden(state).is_ok()
            })
        };
        assert_eq!(admits(&shown, &shown), [true; 3]);
        assert_eq!(admits(&gone, &gone), [true; 3], "a file is no NVMe disk");
        assert_eq!(admits(&hidden, &shown), [true, false, false]);
        assert_eq!(admits(&shown, &hidden), [true, true, false]);
        // Another disk has taken the name.
        fs::write(&gone, "").unwrap();
        assert_eq!(admits(&hidden, &shown), [true, false, false]);
    }

    #[test]
    fn only_a_link_that_names_another_bus_rules_an_nvme_disk_out() {
        let by_id = |id: &str| may_be_nvme(&Path::new("/dev/disk/by-id").join(id));
        assert_eq!(["ata-WD_1", "wwn-0x5000c5", "scsi-35000c5-part1", "virtio-a"].map(by_id), [false; 4]);
        assert_eq!(["nvme-ata-1", "wwn-eui.1", "dm-name-slow", "md-uuid-1"].map(by_id), [true; 4]);
        assert!(may_be_nvme(Path::new("/dev/sdf")) && may_be_nvme(Path::new("/dev/ata-group/slow")));
    }

    #[test]
    fn golden_record_stays_readable() {
        let golden = r#"{"owner":[1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1],"disk":"/dev/slow","cache":"/dev/fast",
            "label":[[2,2,2,2,2,2,2,2,2,2,2,2,2,2,2,2],3,true]}"#;
        let record = Record {
            owner: [1; 16],
            disk: "/dev/slow".into(),
            cache: "/dev/fast".into(),
            label: Some(([2; 16], 3, true)),
        };
        assert_eq!(serde_json::from_str::<Record>(golden).unwrap(), record);
    }
}
