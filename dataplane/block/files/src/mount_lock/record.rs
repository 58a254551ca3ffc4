//! The two records of the mount lock (docs/internals/files.md, "The mount lock").

use basalt_dma::crc32c;

use crate::error::{FilesError, Result};

const CLAIM_MAGIC: &[u8; 8] = b"BASALTLK";
const HEARTBEAT_MAGIC: &[u8; 8] = b"BASALTHB";
const VERSION: u32 = 1;
/// Bytes of a record between its version and its checksum.
const BODY_BYTES: usize = 128;
const HOST_BYTES_MAX: usize = 64;

/// Random number of one mount.
pub(super) type Token = [u8; 16];

/// The place of a mount. An id of zeroes is unknown, and equals no other.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holder {
    /// Name of the machine, for messages. Its first 64 bytes are stored.
    pub host: String,
    /// Id of the machine, which outlasts a reboot.
    pub machine: [u8; 16],
    /// Id of this run of the machine's kernel.
    pub boot: [u8; 16],
    /// Id of the device or file within that run. Two processes can never both have one such device.
    pub device: [u8; 16],
}

impl Holder {
    pub(super) fn shares_machine(&self, other: &Self) -> bool {
        is_same(self.machine, other.machine) || is_same(self.boot, other.boot)
    }

    /// True if `former` has ended for certain, because the kernel has given its device to this process.
    pub(super) fn succeeds(&self, former: &Self) -> bool {
        is_same(self.boot, former.boot) && is_same(self.device, former.device)
    }
}

fn is_same(one: [u8; 16], other: [u8; 16]) -> bool {
    one == other && one != [0; 16]
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountOwner {
    pub(super) token: Token,
    pub(super) holder: Holder,
}

impl MountOwner {
    pub(super) fn encode(&self) -> Vec<u8> {
        let Holder { host, machine, boot, device } = &self.holder;
        let host = &host.as_bytes()[..host.len().min(HOST_BYTES_MAX)];
        seal(CLAIM_MAGIC, &[&self.token[..], machine, boot, device, host].concat())
    }

    pub(super) fn decode(sector: &[u8; 512]) -> Result<Option<Self>> {
        Ok(unseal(CLAIM_MAGIC, sector)?.map(|body| {
            let host = String::from_utf8_lossy(&body[64..]).trim_end_matches('\0').to_owned();
            let holder =
                Holder { host, machine: field(body, 16), boot: field(body, 32), device: field(body, 48) };
            Self { token: field(body, 0), holder }
        }))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heartbeat {
    pub(super) token: Token,
    pub(super) count: u64,
}

impl Heartbeat {
    /// The heartbeat that releases the claim with this token.
    pub(super) fn last(token: Token) -> Self {
        Self { token, count: u64::MAX }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        seal(HEARTBEAT_MAGIC, &[&self.token[..], &self.count.to_le_bytes()].concat())
    }

    pub(super) fn decode(sector: &[u8; 512]) -> Result<Option<Self>> {
        let body = unseal(HEARTBEAT_MAGIC, sector)?;
        Ok(body.map(|body| Self { token: field(body, 0), count: u64::from_le_bytes(field(body, 16)) }))
    }
}

fn seal(magic: &[u8; 8], body: &[u8]) -> Vec<u8> {
    let mut bytes = [magic.as_slice(), &VERSION.to_le_bytes(), body].concat();
    bytes.resize(12 + BODY_BYTES, 0);
    bytes.extend(crc32c(&bytes).to_le_bytes());
    bytes
}

/// Returns the body of a valid record.
fn unseal<'a>(magic: &[u8; 8], sector: &'a [u8; 512]) -> Result<Option<&'a [u8]>> {
    let (record, checksum) = sector.split_at(12 + BODY_BYTES);
    if !record.starts_with(magic) || field(checksum, 0) != crc32c(record).to_le_bytes() {
        return Ok(None);
    }
    match u32::from_le_bytes(field(record, 8)) {
        VERSION => Ok(Some(&record[12..])),
        version => Err(FilesError::Version(version)),
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[offset + index])
}
