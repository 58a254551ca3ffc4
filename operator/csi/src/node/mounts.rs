//! The mount table, mount options, and mount(2).
//!
//! Mounts are looked up in the table, never by `stat`, which fails on an XFS whose device is gone. The driver
//! calls the kernel itself: mount(8) drops SELinux options in a container that has no SELinux configuration.

use std::ffi::{CString, OsString};
use std::fs::{self, File};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use tonic::Status;

use super::Result;
use super::system::{cannot, if_present, wait_for};

/// Options that are flags of mount(2): the word that sets each, and the word that clears it.
const FLAGS: [(&str, &str, MountFlags); 9] = [
    ("ro", "rw", MountFlags::RDONLY),
    ("nosuid", "suid", MountFlags::NOSUID),
    ("nodev", "dev", MountFlags::NODEV),
    ("noexec", "exec", MountFlags::NOEXEC),
    ("noatime", "atime", MountFlags::NOATIME),
    ("nodiratime", "diratime", MountFlags::NODIRATIME),
    ("relatime", "norelatime", MountFlags::RELATIME),
    ("strictatime", "nostrictatime", MountFlags::STRICTATIME),
    ("nosymfollow", "symfollow", MountFlags::NOSYMFOLLOW),
];
/// Words of fstab that mean nothing to the kernel.
const IGNORED: [&str; 6] = ["", "defaults", "auto", "noauto", "nofail", "_netdev"];
/// Longest text of options. The kernel reads one page, and would cut the rest off.
const OPTION_BYTES_MAX: usize = 4000;

/// Mount options, as mount(2) takes them.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) flags: MountFlags,
    /// Options of the file system and of SELinux.
    pub(super) data: Vec<String>,
}

impl Options {
    /// Splits options at commas outside of quotes; an SELinux context has commas inside.
    pub(super) fn parse(given: &[String]) -> Result<Self> {
        let text = given.join(",");
        if text.len() > OPTION_BYTES_MAX || text.contains('\0') || text.matches('"').count() % 2 == 1 {
            return Err(Status::invalid_argument(format!(
                "mountOptions must have at most {OPTION_BYTES_MAX} bytes, no NUL and no open quote"
            )));
        }
        let mut options = Self { flags: MountFlags::empty(), data: Vec::new() };
        let mut is_quoted = false;
        let words = text.split(|letter| {
            is_quoted ^= letter == '"';
            letter == ',' && !is_quoted
        });
        for word in words.map(str::trim).filter(|word| !IGNORED.contains(word)) {
            match FLAGS.iter().find(|(set, clear, _)| word == *set || word == *clear) {
                Some((set, _, flag)) => options.flags.set(*flag, word == *set),
                None => options.data.push(word.to_owned()),
            }
        }
        Ok(options)
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.flags.contains(MountFlags::RDONLY)
    }
}

/// A line of `/proc/self/mountinfo` (proc(5)).
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mount {
    pub(super) point: PathBuf,
    pub(super) file_system: String,
    /// Device or server, with the table's escapes.
    pub(super) source: String,
    /// Flag of this mount.
    pub(super) read_only: bool,
    /// True if the file system takes no writes through any mount.
    pub(super) refuses_writes: bool,
    /// Device number of the file system.
    pub(super) number: u64,
}

impl Mount {
    /// Returns true if this is the file system on a device, or a bind mount of the device's file.
    pub(super) fn is_of(&self, device_number: u64) -> bool {
        let is_the_file =
            |file: fs::Metadata| file.file_type().is_block_device() && file.rdev() == device_number;
        self.number == device_number
            || (self.file_system.ends_with("tmpfs") && fs::metadata(&self.point).is_ok_and(is_the_file))
    }

    pub(super) fn parse(line: &str) -> Option<Self> {
        let (mount, superblock) = line.split_once(" - ")?;
        let [_, _, number, _, point, flags, ..] = mount.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let [file_system, source, options, ..] = superblock.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let (major, minor) = number.split_once(':')?;
        Some(Self {
            point: unescape(point)?,
            file_system: file_system.to_owned(),
            source: source.to_owned(),
            read_only: flags.split(',').any(|flag| flag == "ro"),
            refuses_writes: options
                .split(',')
                .any(|option| matches!(option, "ro" | "emergency_ro" | "shutdown")),
            number: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
        })
    }
}

pub(super) fn all() -> Result<Vec<Mount>> {
    let path = Path::new("/proc/self/mountinfo");
    let table = fs::read(path).map_err(cannot("read", path))?;
    Ok(String::from_utf8_lossy(&table).lines().filter_map(Mount::parse).collect())
}

/// Returns the topmost mount at a path.
pub(super) fn at(path: &Path) -> Result<Option<Mount>> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    let Some(parent) = if_present(parent.canonicalize()).map_err(cannot("resolve", parent))? else {
        return Ok(None);
    };
    let point = parent.join(name);
    Ok(all()?.into_iter().rfind(|mount| mount.point == point))
}

pub(super) fn mount(device: &Path, point: &Path, file_system: &str, options: &Options) -> Result<(), Errno> {
    let data = CString::new(options.data.join(",")).map_err(|_| Errno::INVAL)?;
    rustix::mount::mount(device, point, file_system, options.flags, data.as_c_str())
}

/// Refuses a mount point that kubelet would not see. `shared` is the only folder whose mounts propagate out
/// of the driver's container.
///
/// Kubelet makes the parent of each path (CSI, `NodePublishVolumeRequest.target_path`). If it is missing
/// here, kubelet means another folder, and would give the pod an empty one on the node's own disk.
pub(super) fn check_visible(point: &Path, shared: Option<&Path>) -> Result<()> {
    let resolve = |path: &Path| if_present(path.canonicalize()).map_err(cannot("resolve", path));
    let parent = point.parent().unwrap_or(point);
    let problem = match (resolve(parent)?, shared.map(resolve).transpose()?.flatten()) {
        (None, _) => "does not exist for the driver".to_owned(),
        (Some(parent), Some(shared)) if !parent.starts_with(&shared) => {
            format!("is outside {}, which the driver shares with the node", shared.display())
        }
        _ => return Ok(()),
    };
    Err(Status::failed_precondition(format!(
        "the folder {} {problem}: set the chart's kubeletDir to the kubelet's --root-dir, without symbolic links",
        parent.display()
    )))
}

/// Creates a mount point in a folder that exists: a file for a device, else a folder.
pub(super) fn make_point(point: &Path, is_file: bool) -> Result<()> {
    let made = match is_file {
        true => File::options().create(true).append(true).open(point).map(drop),
        false if point.is_dir() => Ok(()),
        false => fs::create_dir(point),
    };
    made.map_err(cannot("create", point))
}

/// Unmounts and removes a mount point. One that holds data stays, with an error.
pub(super) fn remove_point(point: &Path) -> Result<()> {
    unmount(point)?;
    let removed = fs::symlink_metadata(point).and_then(|file| {
        if file.is_file() && file.len() == 0 { fs::remove_file(point) } else { fs::remove_dir(point) }
    });
    if_present(removed).map(drop).map_err(cannot("remove", point))
}

pub(super) fn bind(source: &Path, point: &Path) -> Result<()> {
    rustix::mount::mount_bind(source, point).map_err(cannot("bind the volume to", point))
}

/// Makes a bind mount that is read-only from its first moment. A remount at `point` would not propagate to
/// kubelet's namespace.
pub(super) fn bind_read_only(source: &Path, point: &Path, scratch: &Path, options: &Options) -> Result<()> {
    make_point(scratch, !source.is_dir())?;
    bind(source, scratch)?;
    let flags = options.flags | MountFlags::BIND | MountFlags::RDONLY;
    let protected = rustix::mount::mount_remount(scratch, flags, "").map_err(cannot("remount", scratch));
    protected.and_then(|()| bind(scratch, point)).and(remove_point(scratch))
}

/// Writes back the file system that is mounted at a path, if there is one.
pub(super) fn flush(point: &Path) -> Result<()> {
    if at(point)?.is_none() {
        return Ok(());
    }
    rustix::fs::syncfs(File::open(point).map_err(cannot("open", point))?).map_err(cannot("flush", point))
}

/// Removes all mounts at a path. Never lazily: a detached file system would go on writing.
pub(super) fn unmount(point: &Path) -> Result<()> {
    wait_for(&format!("the last process to leave {}", point.display()), || {
        match rustix::mount::unmount(point, UnmountFlags::NOFOLLOW) {
            Ok(()) | Err(Errno::BUSY) => Ok(None),
            Err(Errno::INVAL | Errno::NOENT) => Ok(Some(())),
            Err(error) => Err(cannot("unmount", point)(error)),
        }
    })
}

/// Decodes the table's octal escapes, such as `\040` for a space.
fn unescape(text: &str) -> Option<PathBuf> {
    let mut parts = text.split('\\');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (code, rest) = part.split_at_checked(3)?;
        bytes.push(u8::from_str_radix(code, 8).ok()?);
        bytes.extend(rest.bytes());
    }
    Some(OsString::from_vec(bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_taken_out_and_an_selinux_context_stays_whole() {
        let context = r#"context="system_u:object_r:container_file_t:s0:c1,c2""#;
        let options =
            Options::parse(&["defaults,ro, noatime", context, "discard,rw"].map(String::from)).unwrap();
        assert_eq!(options.flags, MountFlags::NOATIME);
        assert_eq!(options.data, [context, "discard"]);
        for bad in ["context=\"a", "a\0", &"a".repeat(4001)] {
            assert!(Options::parse(&[bad.to_owned()]).is_err());
        }
    }

    #[test]
    fn no_mount_point_is_made_where_kubelet_does_not_look() {
        let root = tempfile::tempdir().unwrap();
        let [shared, link, other] = ["kubelet", "link", "snap"].map(|name| root.path().join(name));
        fs::create_dir_all(shared.join("pods")).unwrap();
        std::os::unix::fs::symlink(&shared, &link).unwrap();
        check_visible(&shared.join("pods/mount"), Some(&link)).unwrap();
        check_visible(&link.join("pods/mount"), Some(&shared)).unwrap();

        let point = other.join("mount");
        assert!(make_point(&point, false).is_err() && make_point(&point, true).is_err() && !other.exists());
        assert!(check_visible(&point, None).unwrap_err().message().contains("kubeletDir"));
        fs::create_dir(&other).unwrap();
        check_visible(&point, None).unwrap();
        for point in [point, shared.join("../snap/mount")] {
            assert!(check_visible(&point, Some(&shared)).unwrap_err().message().contains("is outside"));
        }
    }

    #[test]
    fn a_line_of_the_table_is_read() {
        let line = r"36 35 259:300 / /a\040-\040ü\134 rw,noatime shared:1 master:2 - ext4 /dev/x ro,errors=remount-ro";
        let mount = Mount::parse(line).unwrap();
        assert_eq!(mount.point, Path::new(r"/a - ü\"));
        assert!(mount.is_of(rustix::fs::makedev(259, 300)) && !mount.read_only && mount.refuses_writes);
        assert!(!Mount::parse(&line.replace(" ro,", " rw,")).unwrap().refuses_writes);
    }
}
