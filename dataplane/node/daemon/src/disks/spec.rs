//! Devices that `basaltd serve` is given on the command line: `kind,key=value,...`.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;

use basalt_bdev::BlockSize;
use basalt_desired::{CacheMode, DesiredCache, InvalidNvmeName, NvmeName};
use sha2::{Digest, Sha256};
use uuid::Uuid;

/// Size of a RAM or null device that names none.
const DEFAULT_BYTES: u64 = 256 << 20;
/// Block of a device that names none.
const DEFAULT_BLOCK: BlockSize = BlockSize::B512;

/// Device below a namespace, as a person names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeviceSpec {
    /// The kind, with what it needs.
    pub(crate) kind: DeviceKind,
    /// Logical block. An NVMe namespace has its own.
    pub(crate) block: BlockSize,
}

/// Kinds of devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeviceKind {
    /// Memory, lost with the process.
    Ram {
        /// Size in bytes.
        bytes: u64,
    },
    /// Discards writes and reads as zeroes; for benchmarks.
    Null {
        /// Size in bytes.
        bytes: u64,
    },
    /// A file or a block device.
    File {
        /// Path of the file or block device.
        path: PathBuf,
        /// Made with this size in bytes if it does not exist.
        bytes: Option<u64>,
        /// Cache on one disk.
        cache: Option<DesiredCache>,
    },
    /// Namespace of a disk that is bound to vfio-pci.
    Nvme { name: NvmeName, unsafe_no_iommu: bool },
    /// Namespace of an emulated controller behind a vfio-user socket.
    EmulatedNvme { socket: PathBuf, nsid: NonZeroU32 },
}

/// Reason why a text is not a device.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DeviceSpecError {
    /// Unknown kind of device.
    #[error("{0:?} is not a kind of device; use ram, null, file or nvme")]
    Kind(String),
    /// Unknown key of this kind, or a key without a value.
    #[error("{part:?} does not belong to a {kind} device; possible are {possible}")]
    Key {
        /// Part of the text that is wrong.
        part: String,
        /// The kind.
        kind: &'static str,
        /// Keys that this kind takes.
        possible: &'static str,
    },
    /// A key that was given before.
    #[error("{0} is given twice")]
    Twice(String),
    /// Malformed size.
    #[error("{0:?} is not a size; write a number of bytes, or one with KiB, MiB, GiB or TiB")]
    Size(String),
    /// Malformed block size.
    #[error("{0:?} is not a block size; use 512 or 4096")]
    Block(String),
    /// Malformed setting of a cache.
    #[error(
        "{0:?} cannot be used: a cache needs cache=PATH, and may then have \
         cache-mode=write-through|write-back|write-around|pass-through, cache-cutoff=BYTES and cache-dirty-limit=1..70"
    )]
    Cache(String),
    /// A file device without a path.
    #[error("a file device needs path=...")]
    NoPath,
    /// An NVMe device without a controller, or with several.
    #[error("an nvme device needs exactly one of pci=ADDRESS, serial=NUMBER and socket=PATH")]
    Controller,
    /// Malformed address or serial number.
    #[error(transparent)]
    Name(#[from] InvalidNvmeName),
    /// Size that is not a whole number of blocks, or nothing at all.
    #[error("the size of a device must be a positive multiple of its block, as size=256MiB is")]
    Blocks,
}

impl FromStr for DeviceSpec {
    type Err = DeviceSpecError;

    fn from_str(text: &str) -> Result<Self, DeviceSpecError> {
        let (kind, rest) = text.split_once(',').unwrap_or((text, ""));
        let (parts, mut keys) = (rest.split(',').filter(|part| !part.is_empty()), BTreeSet::new());
        for key in parts.clone().map(|part| part.split_once('=').map_or(part, |(key, _)| key)) {
            if !keys.insert(key) {
                return Err(DeviceSpecError::Twice(key.to_owned()));
            }
        }
        let (name, possible) = match kind {
            "nvme" => return Ok(Self { kind: nvme(parts)?, block: DEFAULT_BLOCK }),
            "ram" => ("ram", "size=BYTES and block=512|4096"),
            "null" => ("null", "size=BYTES and block=512|4096"),
            "file" => ("file", "path=PATH, size=BYTES (to create it), cache=PATH and block=512|4096"),
            other => return Err(DeviceSpecError::Kind(other.to_owned())),
        };
        let (mut bytes, mut path, mut block) = (None, None, DEFAULT_BLOCK);
        let (of_cache, parts): (Vec<_>, Vec<_>) =
            parts.partition(|part| name == "file" && part.starts_with("cache"));
        for part in parts {
            match part.split_once('=') {
                Some(("size", value)) => bytes = Some(size(value)?),
                Some(("block", "512")) => block = BlockSize::B512,
                Some(("block", "4096")) => block = BlockSize::B4096,
                Some(("block", value)) => return Err(DeviceSpecError::Block(value.to_owned())),
                Some(("path", value)) if name == "file" && !value.is_empty() => {
                    path = Some(PathBuf::from(value))
                }
                _ => return Err(DeviceSpecError::Key { part: part.to_owned(), kind: name, possible }),
            }
        }
        if bytes.is_some_and(|bytes| bytes == 0 || bytes % u64::from(block.bytes()) != 0) {
            return Err(DeviceSpecError::Blocks);
        }
        let memory = bytes.unwrap_or(DEFAULT_BYTES);
        let kind = match name {
            "ram" => DeviceKind::Ram { bytes: memory },
            "null" => DeviceKind::Null { bytes: memory },
            _ => DeviceKind::File {
                path: path.ok_or(DeviceSpecError::NoPath)?,
                bytes,
                cache: cache(&of_cache)?,
            },
        };
        Ok(Self { kind, block })
    }
}

fn cache(parts: &[&str]) -> Result<Option<DesiredCache>, DeviceSpecError> {
    let mut cache = DesiredCache {
        disks: Vec::new(),
        mode: CacheMode::default(),
        sequential_cutoff: DesiredCache::SEQUENTIAL_CUTOFF_DEFAULT,
        dirty_limit_percent: DesiredCache::DIRTY_LIMIT_DEFAULT,
    };
    let wrong = |part: &str| DeviceSpecError::Cache(part.to_owned());
    for part in parts {
        let (key, value) = part.split_once('=').filter(|(_, value)| !value.is_empty()).ok_or(wrong(part))?;
        match (key, &*value.to_ascii_lowercase().replace(['-', '_'], "")) {
            ("cache", _) => cache.disks.push(value.to_owned()),
            ("cache-mode", "writethrough") => cache.mode = CacheMode::WriteThrough,
            ("cache-mode", "writeback") => cache.mode = CacheMode::WriteBack,
            ("cache-mode", "writearound") => cache.mode = CacheMode::WriteAround,
            ("cache-mode", "passthrough") => cache.mode = CacheMode::PassThrough,
            ("cache-cutoff", _) => cache.sequential_cutoff = size(value)?,
            ("cache-dirty-limit", _) => match value.trim_end_matches('%').parse() {
                Ok(percent @ 1..=DesiredCache::DIRTY_LIMIT_MAX) => cache.dirty_limit_percent = percent,
                _ => return Err(wrong(part)),
            },
            _ => return Err(wrong(part)),
        }
    }
    parts.first().map(|first| if cache.disks.is_empty() { Err(wrong(first)) } else { Ok(cache) }).transpose()
}

fn nvme<'a>(parts: impl Iterator<Item = &'a str>) -> Result<DeviceKind, DeviceSpecError> {
    let possible = "pci=ADDRESS, serial=NUMBER or socket=PATH, nsid=N (from 1) and unsafe-no-iommu";
    let (mut controllers, mut nsid, mut unsafe_no_iommu) = (Vec::new(), None, false);
    for part in parts {
        let wrong = || DeviceSpecError::Key { part: part.to_owned(), kind: "local NVMe", possible };
        match part.split_once('=').unwrap_or((part, "")) {
            (key @ ("pci" | "serial" | "socket"), value) if !value.is_empty() => {
                controllers.push((key, value))
            }
            ("nsid", value) => nsid = Some(value.parse::<NonZeroU32>().map_err(|_| wrong())?),
            ("unsafe-no-iommu", "" | "true") => unsafe_no_iommu = true,
            ("unsafe-no-iommu", "false") => {}
            _ => return Err(wrong()),
        }
    }
    match controllers[..] {
        [("socket", path)] => {
            Ok(DeviceKind::EmulatedNvme { socket: path.into(), nsid: nsid.unwrap_or(NonZeroU32::MIN) })
        }
        [(key, value)] => {
            let namespace = nsid.map(|nsid| format!("/{nsid}")).unwrap_or_default();
            Ok(DeviceKind::Nvme { name: format!("{key}:{value}{namespace}").parse()?, unsafe_no_iommu })
        }
        _ => Err(DeviceSpecError::Controller),
    }
}

/// The UUID that follows from a name: version 8 (RFC 9562, 5.8) of the first bytes of its SHA-256.
pub(crate) fn named_uuid(name: &str) -> Uuid {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&Sha256::digest(name.as_bytes())[..16]);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

/// A number of bytes with an optional binary unit.
pub(crate) fn size(text: &str) -> Result<u64, DeviceSpecError> {
    let wrong = || DeviceSpecError::Size(text.to_owned());
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let shift = match unit {
        "" | "B" => 0,
        "K" | "Ki" | "KiB" => 10,
        "M" | "Mi" | "MiB" => 20,
        "G" | "Gi" | "GiB" => 30,
        "T" | "Ti" | "TiB" => 40,
        _ => return Err(wrong()),
    };
    let number: u64 = number.parse().map_err(|_| wrong())?;
    number.checked_mul(1 << shift).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_read() {
        let read = |text: &str| text.parse::<DeviceSpec>();
        let ram = DeviceKind::Ram { bytes: 256 << 20 };
        assert_eq!(read("ram,size=256MiB").unwrap(), DeviceSpec { kind: ram, block: BlockSize::B512 });
        assert_eq!(read("ram,size=1Gi"), read("ram,size=1GiB"));
        let null = DeviceKind::Null { bytes: 4096 };
        assert_eq!(
            read("null,size=4096,block=4096").unwrap(),
            DeviceSpec { kind: null, block: BlockSize::B4096 }
        );
        let file = DeviceKind::File { path: "/d/a".into(), bytes: None, cache: None };
        assert_eq!(read("file,path=/d/a").unwrap().kind, file);
        let nvme = DeviceKind::Nvme { name: "pci:0000:5e:00.0/2".parse().unwrap(), unsafe_no_iommu: false };
        assert_eq!(read("nvme,nsid=2,pci=5E:00.0").unwrap().kind, nvme);
    }

    #[test]
    fn caches_are_read() {
        let read = cache(&["cache-mode=WriteBack", "cache=/f", "cache-cutoff=1Mi", "cache-dirty-limit=5%"]);
        let (disks, mode) = (vec!["/f".into()], CacheMode::WriteBack);
        assert_eq!(
            read,
            Ok(Some(DesiredCache { disks, mode, sequential_cutoff: 1 << 20, dirty_limit_percent: 5 }))
        );
        for wrong in
            ["cache=", "cache-mode=write-back", "cache=/f,cache-mode=wb", "cache=/f,cache-dirty-limit=71"]
        {
            assert!(matches!(
                format!("file,path=/s,{wrong}").parse::<DeviceSpec>(),
                Err(DeviceSpecError::Cache(_))
            ));
        }
    }

    #[test]
    fn a_name_has_one_uuid() {
        let uuid = named_uuid("a");
        assert_eq!(uuid.to_string(), "ca978112-ca1b-8dca-bac2-31b39a23dc4d");
        assert_eq!(uuid.get_version_num(), 8);
    }

    #[test]
    fn mistakes_are_named() {
        let error = |text: &str| text.parse::<DeviceSpec>().unwrap_err();
        assert_eq!(error("tape"), DeviceSpecError::Kind("tape".into()));
        assert_eq!(error("nvme,pci=5e:00.0,serial=S"), DeviceSpecError::Controller);
        assert!(matches!(error("nvme,pci=/dev/nvme0"), DeviceSpecError::Name(_)));
        assert!(matches!(error("nvme,serial=S,nsid=0"), DeviceSpecError::Key { .. }));
        assert_eq!(error("file"), DeviceSpecError::NoPath);
        assert_eq!(error("ram,size=1MB"), DeviceSpecError::Size("1MB".into()));
        assert_eq!(error("ram,size=99999999T"), DeviceSpecError::Size("99999999T".into()));
        assert_eq!(error("ram,size=100"), DeviceSpecError::Blocks);
        assert_eq!(error("null,size=0"), DeviceSpecError::Blocks);
        assert_eq!(error("ram,block=7"), DeviceSpecError::Block("7".into()));
        assert!(matches!(error("ram,path=/x"), DeviceSpecError::Key { .. }));
        assert!(matches!(error("ram,size"), DeviceSpecError::Key { .. }));
    }
}
