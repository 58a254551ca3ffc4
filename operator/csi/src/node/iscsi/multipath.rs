//! Maps of dm-multipath: made by the node's multipathd (`multipathd/cli_handlers.c`), observed in sysfs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tonic::Status;

use super::host;
use super::session::Session;
use crate::node::Result;
use crate::node::records::Record;
use crate::node::system::{attribute, cannot, names_in, wait_for, warn};

const DISKS: &str = "/sys/block";
/// Place of the settings for Basalt's disks, below the node's root.
const SETTINGS: &str = "etc/multipath/conf.d/basalt.conf";
/// Time for udev's probes to close a map. One that is open after it is in use.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(5);
/// Interval between retries of a request to multipathd.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A map, by its kernel name `dm-N`.
pub(super) struct Map(String);

impl Map {
    pub(super) fn find(record: &Record) -> Result<Option<Self>> {
        let uuid = format!("mpath-{}", wwid(record));
        let maps = names_in(Path::new(DISKS))?.into_iter().filter(|name| name.starts_with("dm-"));
        Ok(maps.map(Self).find(|map| attribute(&map.folder(), "dm/uuid") == uuid))
    }

    pub(super) fn device(&self) -> PathBuf {
        Path::new("/dev").join(&self.0)
    }

    /// Rescans the disks, and grows the map to their size. Returns `None` while their sizes differ.
    pub(super) fn grow(&self, sessions: &[Session]) -> Result<Option<()>> {
        sessions.iter().try_for_each(Session::rescan)?;
        let sizes: Vec<_> = sessions.iter().filter_map(Session::disk).map(|disk| sectors(&disk)).collect();
        if sizes.iter().min() != sizes.iter().max() {
            return Ok(None);
        }
        // multipathd would also shrink the map.
        if sizes.first() > Some(&sectors(&self.folder())) {
            multipathd(&["resize", "map", &self.0])?;
        }
        Ok(Some(()))
    }

    /// Disables queueing: while no path serves, requests fail, including those already queued.
    pub(super) fn stop_queueing(&self) -> Result<()> {
        multipathd(&["disablequeueing", "map", &self.0]).map(drop)
    }

    fn folder(&self) -> PathBuf {
        Path::new(DISKS).join(&self.0)
    }
}

/// Gives multipathd the settings for Basalt's disks, and lets it take this volume whatever its
/// `find_multipaths` says.
pub(super) fn admit(record: &Record) -> Result<()> {
    let path = host::file(SETTINGS);
    if !path.exists() {
        let draft = path.with_extension(record.uuid.to_string());
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(&draft, include_str!("multipath.conf"))?;
            fs::File::open(&draft)?.sync_all()?;
            fs::rename(&draft, &path)
        };
        write().map_err(cannot("write", &path))?;
        multipathd(&["reconfigure"])?;
    }
    host::run("multipath", &["-a", &wwid(record)], &[]).map(drop)
}

/// Waits until a session's disk is a path of the volume's map.
pub(super) fn join(record: &Record, session: &Session) -> Result<()> {
    if session.is_held() {
        return Ok(());
    }
    if !session.is_logged_in() {
        return Err(Status::unavailable(format!("{session} is down")));
    }
    let disk = wait_for(&format!("the disk of {session}"), || Ok(session.disk()))?;
    let name = disk.file_name().unwrap_or_default().to_string_lossy();
    let goal = format!(
        "multipathd to take {name} as a path of {} (does multipath.conf blacklist it?)",
        wwid(record)
    );
    wait_for(&goal, || {
        std::thread::sleep(RETRY_INTERVAL);
        if !session.is_held() {
            // multipathd drops a path of another size than its map, as after a growth of the volume.
            if Map::find(record)?.is_some_and(|map| sectors(&map.folder()) != sectors(&disk)) {
                super::refresh_size(record)?;
            }
            // This fails until udev has examined the disk.
            warn("adding a path", multipathd(&["add", "path", &name]));
        }
        Ok(Map::find(record)?.filter(|map| disk.join("holders").join(&map.0).exists()).map(drop))
    })
}

/// Refuses a map that would fail requests while no path serves.
pub(super) fn check_queueing(record: &Record) -> Result<()> {
    let maps = multipathd(&["show", "maps", "raw", "format", "%w %Q"])?;
    if maps.lines().any(|line| line.split_whitespace().eq([wwid(record).as_str(), "on"])) {
        return Ok(());
    }
    // The driver may have ended between writing the settings and telling multipathd.
    multipathd(&["reconfigure"])?;
    Err(Status::failed_precondition(format!(
        "the multipath map {} would fail I/O while its target restarts: let the node's multipath.conf read /{SETTINGS}, and not \
         override its `no_path_retry queue`",
        wwid(record)
    )))
}

/// Removes the volume's map, which has no path any more.
pub(super) fn remove(record: &Record) -> Result<()> {
    if let Some(map) = remove_if_closed(record)? {
        return Err(Status::failed_precondition(format!(
            "the old device {} of Volume {} cannot be removed: delete the pods that use it, and check that multipathd runs",
            map.device().display(),
            record.volume
        )));
    }
    warn("forgetting a WWID", host::run("multipath", &["-w", &wwid(record)], &[]));
    Ok(())
}

/// Removes the volume's map once udev has closed it. Returns the map if it stays.
pub(super) fn remove_if_closed(record: &Record) -> Result<Option<Map>> {
    let began = Instant::now();
    while let Some(map) = Map::find(record)? {
        // This is the only command that does not accept `dm-N`. It may find nothing to do: multipathd removes
        // a closed map with its last path.
        let asked = multipathd(&["del", "map", &attribute(&map.folder(), "dm/name")]);
        if asked.is_ok() || began.elapsed() >= RELEASE_TIME_MAX {
            break;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Map::find(record)
}

fn multipathd(command: &[&str]) -> Result<String> {
    host::run("multipathd", command, &[])
}

/// Size of a block device in units of 512 bytes; 0 if it is gone.
fn sectors(folder: &Path) -> u64 {
    attribute(folder, "size").parse().unwrap_or_default()
}

/// Identity of the volume as udev's scsi_id prints it (docs/reference/volume-identity.md).
fn wwid(record: &Record) -> String {
    format!("2{}", record.uuid.simple())
}
