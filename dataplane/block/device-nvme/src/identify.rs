//! Properties of a controller and its namespaces, from their identify data.

use std::time::Duration;

use basalt_bdev::{BlockCount, BlockSize};
use basalt_nvme_wire::identify::{
    self, Cns, IdentifyController, IdentifyNamespace, NamespaceId, NvmController,
};
use basalt_nvme_wire::register::VERSION_2_0;
use zerocopy::little_endian::U32;

use crate::admin::{Admin, optional};
use crate::error::NvmeError;
use crate::transfer::COMMAND_BYTES_MAX;
use crate::zns;

/// First version that must report itself. Older controllers may lack the list of active namespaces.
const VERSION_1_2: u32 = 0x0001_0200;
/// First version whose namespaces may have another command set.
const VERSION_1_4: u32 = 0x0001_0400;
/// Command set identifier of a conventional namespace.
const NVM_COMMAND_SET: u8 = 0;
/// Namespaces of one list; further ones are not seen.
const NAMESPACES_MAX: usize = 1024;
/// Bounds of the time for a shutdown. Between them the controller's RTD3 entry latency counts.
const SHUTDOWN_TIMEOUT_MIN: Duration = Duration::from_secs(10);
const SHUTDOWN_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Names of a controller, without padding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Serial number.
    pub serial: String,
    /// Model number.
    pub model: String,
    /// Firmware revision when the controller was opened.
    pub firmware: String,
}

/// An active namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceInfo {
    /// Namespace identifier.
    pub id: u32,
    /// Size.
    pub bytes: u64,
    /// Size of a block.
    pub block_bytes: u32,
    /// Cause and remedy, if the driver does not take the namespace.
    pub unusable: Option<String>,
}

/// Abilities and limits of a controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Limits {
    version: u32,
    namespaces: u32,
    optional_commands: u16,
    pub(crate) page_bytes: usize,
    pub(crate) transfer_bytes: u64,
    pub(crate) zeroes_bytes: u64,
    pub(crate) deallocate_blocks: u64,
    pub(crate) sgl: bool,
    pub(crate) volatile_cache: bool,
    pub(crate) shutdown_timeout: Duration,
}

impl Limits {
    /// True if the controller has the command of this ONCS bit.
    pub(crate) fn supports(&self, command: u16) -> bool {
        self.optional_commands & command != 0
    }
}

/// Format and identity of a namespace.
#[derive(Debug, Clone)]
pub(crate) struct Format {
    pub(crate) info: NamespaceInfo,
    /// NGUID and EUI-64.
    pub(crate) unique_ids: ([u8; 16], [u8; 8]),
    pub(crate) read_only: bool,
    /// True if Write Zeroes may deallocate.
    pub(crate) zeroes_deallocate: bool,
    pub(crate) preferred_write_blocks: u64,
    pub(crate) zone_size: Option<BlockCount>,
}

pub(crate) async fn controller(admin: &mut Admin) -> Result<(Identity, Limits), NvmeError> {
    let data: IdentifyController = admin.identify(Cns::Controller, 0).await?;
    let mut nvm: NvmController = identify::zeroed();
    if data.ver.get() >= VERSION_2_0 {
        nvm = optional(admin.identify(Cns::CommandSetController, 0).await)?.unwrap_or(nvm);
    }
    let page_bytes = admin.page_bytes();
    // Zero stands for "no limit" in all of these fields.
    let pages = |exponent: u8| (exponent != 0).then(|| (page_bytes as u64) << exponent.min(32));
    let deallocate = [nvm.dmrsl.get().into(), nvm.dmsl.get()].into_iter().filter(|limit| *limit != 0);
    let broken_commands = if admin.quirks.no_write_zeroes { identify::ONCS_WRITE_ZEROES } else { 0 };
    let limits = Limits {
        version: data.ver.get(),
        namespaces: data.nn.get(),
        optional_commands: data.oncs.get() & !broken_commands,
        page_bytes,
        transfer_bytes: pages(data.mdts).unwrap_or(u64::MAX).min(COMMAND_BYTES_MAX as u64),
        // MDTS is not meant for Write Zeroes, but disks without WZSL apply it.
        zeroes_bytes: pages(nvm.wzsl).or(pages(data.mdts)).unwrap_or(u64::MAX),
        deallocate_blocks: deallocate.fold(u32::MAX.into(), u64::min),
        sgl: matches!(data.sgls.get() & 0b11, 1 | 2) && !admin.quirks.no_sgl,
        volatile_cache: data.vwc & 1 != 0,
        shutdown_timeout: Duration::from_micros(data.rtd3[1].get().into())
            .clamp(SHUTDOWN_TIMEOUT_MIN, SHUTDOWN_TIMEOUT_MAX),
    };
    let [serial, model, firmware] = [&data.sn[..], &data.mn, &data.fr]
        .map(|field| String::from_utf8_lossy(field).trim_matches([' ', '\0']).to_owned());
    Ok((Identity { serial, model, firmware }, limits))
}

/// Formats of the active namespaces. `known` is the previous result.
pub(crate) async fn namespaces(
    admin: &mut Admin,
    limits: &Limits,
    known: &[Format],
) -> Result<Vec<Format>, NvmeError> {
    let ids: Vec<u32> = if limits.version >= VERSION_1_2 {
        let list: [U32; NAMESPACES_MAX] = admin.identify(Cns::ActiveNamespaces, 0).await?;
        list.iter().map(|id| id.get()).take_while(|id| *id != 0).collect()
    } else {
        (1..=limits.namespaces).take(NAMESPACES_MAX).collect()
    };
    let mut formats = Vec::new();
    for id in ids {
        let data = admin.identify::<IdentifyNamespace>(Cns::Namespace, id).await;
        let data = match data {
            // A namespace without blocks, as one of keys and values, has no such data.
            Err(NvmeError::Refused { .. }) if !has_blocks(command_set(admin, limits, id).await?) => continue,
            data => data?,
        };
        if data.nsze.get() == 0 {
            continue;
        }
        let mut format = Format::parse(id, &data, limits);
        match command_set(admin, limits, id).await? {
            NVM_COMMAND_SET => {}
            zns::COMMAND_SET => {
                let (zone_size, reason) = match optional(admin.identify_zoned(id).await)? {
                    Some(zoned) => (zoned.zone_size(data.flbas), "may resize or finish its zones by itself"),
                    // One refusal must not remove a namespace that is in service.
                    None => (
                        known.iter().find(|old| old.is_same(&format)).and_then(|old| old.zone_size),
                        "is zoned, but the controller refuses to describe its zones",
                    ),
                };
                format.zone_size = zone_size;
                if zone_size.is_none() {
                    format.info.unusable = Some(format!("{reason}; use another namespace"));
                }
            }
            _ => format.info.unusable = Some("holds no blocks; use another namespace".to_owned()),
        }
        formats.push(format);
    }
    Ok(formats)
}

/// Command set identifier of a namespace.
async fn command_set(admin: &mut Admin, limits: &Limits, id: u32) -> Result<u8, NvmeError> {
    if limits.version < VERSION_1_4 && !admin.has_command_sets() {
        return Ok(NVM_COMMAND_SET);
    }
    let list = optional::<[u8; identify::IDENTIFY_LEN]>(admin.identify(Cns::NamespaceDescriptors, id).await)?;
    let set = |id| if let NamespaceId::CommandSet(set) = id { Some(set) } else { None };
    Ok(list.and_then(|list| NamespaceId::list(&list).find_map(set)).unwrap_or(NVM_COMMAND_SET))
}

fn has_blocks(command_set: u8) -> bool {
    matches!(command_set, NVM_COMMAND_SET | zns::COMMAND_SET)
}

impl Format {
    /// True if both have the same identifiers and block size.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (self.info.id, self.info.block_bytes, self.unique_ids)
            == (other.info.id, other.info.block_bytes, other.unique_ids)
    }

    fn parse(id: u32, data: &IdentifyNamespace, limits: &Limits) -> Self {
        let block_bytes = 1_u32.checked_shl(data.block_shift().into()).unwrap_or(0);
        let fits = u64::from(block_bytes) <= limits.transfer_bytes.min(limits.zeroes_bytes);
        let metadata = data.metadata_bytes();
        let unusable = (metadata != 0 || BlockSize::new(block_bytes).is_none() || !fits).then(|| {
            format!(
                "has blocks of {block_bytes} bytes with {metadata} bytes of metadata; use the kernel's driver, or erase it with \
                 `nvme format --lbaf` to blocks of 512 or 4096 bytes without metadata"
            )
        });
        let has_preference = data.nsfeat & identify::NSFEAT_OPTIMAL != 0;
        Self {
            info: NamespaceInfo {
                id,
                bytes: data.nsze.get().saturating_mul(block_bytes.into()),
                block_bytes,
                unusable,
            },
            unique_ids: (data.nguid, data.eui64),
            read_only: data.nsattr & 1 != 0,
            zeroes_deallocate: data.deallocates_to_zeroes(),
            preferred_write_blocks: if has_preference { u64::from(data.preferred[0].get()) + 1 } else { 1 },
            zone_size: None,
        }
    }
}
