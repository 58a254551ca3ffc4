//! The table of commands, with the conditions under which each may run.

use super::Cdb;
use crate::sense::Sense;

/// A command, whatever the length of its CDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
    WriteAndVerify,
    Verify,
    CompareAndWrite,
    WriteSame,
    Unmap,
    Synchronize,
    Prefetch,
    StartStop,
    PreventAllow,
    TestUnitReady,
    Inquiry,
    RequestSense,
    ReportLuns,
    ReadCapacity,
    GetLbaStatus,
    ReadDefectData,
    ReportPortGroups,
    ReportOpcodes,
    ReportFunctions,
    ModeSense,
    ModeSelect,
    Reserve,
    Release,
    ReserveIn,
    ReserveOut,
}

/// Access of a command, for reservations (SPC-4, 5.13.1; SBC-3, 4.17).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Free,
    /// Access that only another host's RESERVE(6) forbids.
    Status,
    Reads,
    Writes,
}

impl Kind {
    /// True if a unit attention ends the command (SAM-5, 5.14).
    #[inline]
    pub(crate) fn reports_attention(self) -> bool {
        !matches!(self, Self::Inquiry | Self::RequestSense | Self::ReportLuns)
    }

    /// True if the command runs in any access state. Linux reads the capacity of every path before it groups
    /// them.
    #[inline]
    pub(crate) fn runs_on_standby(self) -> bool {
        matches!(
            self,
            Self::Inquiry
                | Self::RequestSense
                | Self::ReportLuns
                | Self::ReadCapacity
                | Self::ReportPortGroups
                | Self::ReportOpcodes
                | Self::ReportFunctions
                | Self::ModeSense
                | Self::ModeSelect
        )
    }

    /// True if the command changes the medium.
    #[inline]
    pub(crate) fn modifies(self) -> bool {
        matches!(
            self,
            Self::Write | Self::WriteAndVerify | Self::CompareAndWrite | Self::WriteSame | Self::Unmap
        )
    }

    pub(crate) fn access(self) -> Access {
        match self {
            Self::Inquiry
            | Self::RequestSense
            | Self::ReportLuns
            | Self::ReadCapacity
            | Self::ReportPortGroups
            | Self::Reserve
            | Self::Release
            | Self::ReserveIn
            | Self::ReserveOut => Access::Free,
            Self::TestUnitReady | Self::ReportOpcodes | Self::ReportFunctions | Self::PreventAllow => {
                Access::Status
            }
            // SPC has a conflict here. Linux then assumes that there is no write cache, and never flushes
            // (`sd_read_cache_type` in drivers/scsi/sd.c).
            Self::ModeSense => Access::Status,
            Self::Read | Self::Verify | Self::Prefetch | Self::GetLbaStatus | Self::ReadDefectData => {
                Access::Reads
            }
            Self::Write
            | Self::WriteAndVerify
            | Self::CompareAndWrite
            | Self::WriteSame
            | Self::Unmap
            | Self::Synchronize
            | Self::StartStop
            | Self::ModeSelect => Access::Writes,
        }
    }
}

/// One supported command.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    /// CDB usage data (SPC-4, 6.35.3): the operation code, the service action, and a one for every other bit
    /// that is evaluated.
    pub(super) usage: &'static [u8],
}

impl Entry {
    pub(super) const fn opcode(&self) -> u8 {
        self.usage[0]
    }

    pub(super) fn action(&self) -> Option<u8> {
        matches!(self.opcode(), 0x5e | 0x5f | 0x9e | 0xa3).then(|| self.usage[1] & 0x1f)
    }
}

const fn entry(kind: Kind, usage: &'static [u8]) -> Entry {
    Entry { kind, usage }
}

const F: u8 = 0xff;

/// All commands, ascending by operation code and service action.
pub(super) const COMMANDS: &[Entry] = &[
    entry(Kind::TestUnitReady, &[0x00, 0, 0, 0, 0, 0]),
    entry(Kind::RequestSense, &[0x03, 0x01, 0, 0, F, 0]),
    entry(Kind::Read, &[0x08, 0x1f, F, F, F, 0]),
    entry(Kind::Write, &[0x0a, 0x1f, F, F, F, 0]),
    entry(Kind::Inquiry, &[0x12, 0x01, F, F, F, 0]),
    entry(Kind::ModeSelect, &[0x15, 0x10, 0, 0, F, 0]),
    entry(Kind::Reserve, &[0x16, 0, 0, 0, 0, 0]),
    entry(Kind::Release, &[0x17, 0, 0, 0, 0, 0]),
    entry(Kind::ModeSense, &[0x1a, 0x08, F, F, F, 0]),
    entry(Kind::StartStop, &[0x1b, 0x01, 0, 0, 0x05, 0]),
    entry(Kind::PreventAllow, &[0x1e, 0, 0, 0, 0x01, 0]),
    entry(Kind::ReadCapacity, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    entry(Kind::Read, &[0x28, 0x18, F, F, F, F, 0, F, F, 0]),
    entry(Kind::Write, &[0x2a, 0x18, F, F, F, F, 0, F, F, 0]),
    entry(Kind::WriteAndVerify, &[0x2e, 0x12, F, F, F, F, 0, F, F, 0]),
    entry(Kind::Verify, &[0x2f, 0x12, F, F, F, F, 0, F, F, 0]),
    entry(Kind::Prefetch, &[0x34, 0x02, F, F, F, F, 0, F, F, 0]),
    entry(Kind::Synchronize, &[0x35, 0x02, F, F, F, F, 0, F, F, 0]),
    entry(Kind::ReadDefectData, &[0x37, 0, 0x1f, 0, 0, 0, 0, F, F, 0]),
    entry(Kind::WriteSame, &[0x41, 0x08, F, F, F, F, 0, F, F, 0]),
    entry(Kind::Unmap, &[0x42, 0, 0, 0, 0, 0, 0, F, F, 0]),
    entry(Kind::ModeSelect, &[0x55, 0x10, 0, 0, 0, 0, 0, F, F, 0]),
    entry(Kind::Reserve, &[0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    entry(Kind::Release, &[0x57, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    entry(Kind::ModeSense, &[0x5a, 0x18, F, F, 0, 0, 0, F, F, 0]),
    entry(Kind::ReserveIn, &[0x5e, 0, 0, 0, 0, 0, 0, F, F, 0]),
    entry(Kind::ReserveIn, &[0x5e, 1, 0, 0, 0, 0, 0, F, F, 0]),
    entry(Kind::ReserveIn, &[0x5e, 2, 0, 0, 0, 0, 0, F, F, 0]),
    entry(Kind::ReserveIn, &[0x5e, 3, 0, 0, 0, 0, 0, F, F, 0]),
    entry(Kind::ReserveOut, &[0x5f, 0, 0, 0, 0, F, F, F, F, 0]),
    entry(Kind::ReserveOut, &[0x5f, 1, F, 0, 0, F, F, F, F, 0]),
    entry(Kind::ReserveOut, &[0x5f, 2, F, 0, 0, F, F, F, F, 0]),
    entry(Kind::ReserveOut, &[0x5f, 3, 0, 0, 0, F, F, F, F, 0]),
    entry(Kind::ReserveOut, &[0x5f, 4, F, 0, 0, F, F, F, F, 0]),
    entry(Kind::ReserveOut, &[0x5f, 5, F, 0, 0, F, F, F, F, 0]),
    entry(Kind::ReserveOut, &[0x5f, 6, 0, 0, 0, F, F, F, F, 0]),
    entry(Kind::Read, &[0x88, 0x18, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::CompareAndWrite, &[0x89, 0x18, F, F, F, F, F, F, F, F, 0, 0, 0, F, 0, 0]),
    entry(Kind::Write, &[0x8a, 0x18, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::WriteAndVerify, &[0x8e, 0x12, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::Verify, &[0x8f, 0x12, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::Prefetch, &[0x90, 0x02, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::Synchronize, &[0x91, 0x02, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::WriteSame, &[0x93, 0x09, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::ReadCapacity, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, F, F, F, F, 0, 0]),
    entry(Kind::GetLbaStatus, &[0x9e, 0x12, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::ReportLuns, &[0xa0, 0, F, 0, 0, 0, F, F, F, F, 0, 0]),
    entry(Kind::ReportPortGroups, &[0xa3, 0xea, 0, 0, 0, 0, F, F, F, F, 0, 0]),
    entry(Kind::ReportOpcodes, &[0xa3, 0x0c, 0x87, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::ReportFunctions, &[0xa3, 0x0d, 0, 0, 0, 0, F, F, F, F, 0, 0]),
    entry(Kind::Read, &[0xa8, 0x18, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::Write, &[0xaa, 0x18, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::WriteAndVerify, &[0xae, 0x12, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::Verify, &[0xaf, 0x12, F, F, F, F, F, F, F, F, 0, 0]),
    entry(Kind::ReadDefectData, &[0xb7, 0x1f, 0, 0, 0, 0, F, F, F, F, 0, 0]),
];

/// Normal ACA, in the control byte. It is not supported.
const NACA: u8 = 0x04;

/// Finds the command of a CDB.
#[inline]
pub(crate) fn identify(cdb: Cdb<'_>) -> Result<Kind, Sense> {
    let kind = match cdb.byte(0) {
        0x28 | 0x88 => Kind::Read,
        0x2a | 0x8a => Kind::Write,
        _ => search(cdb)?,
    };
    let control = cdb.len() - 1;
    if cdb.byte(control) & NACA != 0 {
        return Err(Sense::invalid_field(control.to_le_bytes()[0]));
    }
    Ok(kind)
}

fn search(cdb: Cdb<'_>) -> Result<Kind, Sense> {
    let mut named = COMMANDS.iter().filter(|entry| entry.opcode() == cdb.byte(0)).peekable();
    named.peek().ok_or(Sense::INVALID_OPCODE)?;
    let found = named.find(|entry| entry.action().is_none_or(|action| action == cdb.action()));
    found.map(|entry| entry.kind).ok_or(Sense::invalid_field(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_finds_its_commands() {
        assert!(COMMANDS.is_sorted_by(|a, b| (a.opcode(), a.action()) < (b.opcode(), b.action())));
        for entry in COMMANDS {
            let mut cdb = [0; 16];
            cdb[..entry.usage.len()].copy_from_slice(entry.usage);
            assert_eq!((identify(Cdb(&cdb)), Cdb(&cdb).len()), (Ok(entry.kind), entry.usage.len()));
        }
    }
}
