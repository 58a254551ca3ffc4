//! Partition tables and file systems, as far as they depend on the size of a sector or of the disk.

use std::ops::Range;

use anyhow::{bail, ensure};

use super::superblocks;

/// First bytes of a disk or file.
#[derive(Debug)]
pub(super) struct Head(Vec<u8>);

impl Head {
    /// The superblock of btrfs is the last to end.
    pub(super) const BYTES: usize = (64 + 4) << 10;

    pub(super) fn new(mut bytes: Vec<u8>) -> Self {
        bytes.resize(Self::BYTES, 0);
        Self(bytes)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn has(&self, offset: usize, signature: &[u8]) -> bool {
        self.0[offset..].starts_with(signature)
    }

    pub(super) fn big_endian(&self, field: Range<usize>) -> u64 {
        self.0[field].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    pub(super) fn little_endian(&self, field: Range<usize>) -> u64 {
        self.0[field].iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Returns the file system, and the largest sector that it works with: `sb_sectsize` of Linux's
    /// `xfs_dsb`, or `s_log_block_size` of its `ext4_super_block`.
    pub(super) fn file_system(&self) -> Option<(&'static str, u64)> {
        if self.has(0, b"XFSB") {
            return Some(("xfs", self.big_endian(102..104)));
        }
        self.has(1_080, b"\x53\xef").then(|| ("ext4", 1_024 << self.0[1_048].min(6)))
    }

    /// Refuses content that would not work with blocks of `target` bytes. A GPT is in the second sector, and
    /// so shows its size. An MBR does not, and is taken to have sectors of `source` bytes.
    pub(super) fn check_sectors(&self, source: u64, target: u64) -> anyhow::Result<()> {
        let table = self.gpt_sector().map(u64::from).or(self.has(510, b"\x55\xaa").then_some(source));
        let (what, needed) = match (table, self.file_system()) {
            (Some(size), _) => ("a partition table", size),
            (None, Some((name, size))) => (name, size.min(target)),
            (None, None) => return Ok(()),
        };
        ensure!(
            needed == target,
            "the source has {what} for sectors of {needed} bytes, and the new volume has {target}: it needs \
             a class whose pools have blocks of {} bytes",
            if target == 512 { 4_096 } else { 512 }
        );
        Ok(())
    }

    /// Refuses content that describes more than its `length` in bytes. An MBR has sectors of `sector` bytes.
    pub(super) fn check_whole(&self, length: u64, sector: u64) -> anyhow::Result<()> {
        let table = self.gpt_end().or_else(|| self.mbr_end(sector)).map(|end| ("partition table", end));
        match table.or_else(|| superblocks::end(self, length)) {
            Some((what, end)) if end > length => bail!(
                "it is incomplete, since it has {length} bytes and its {what} describes {end}: copy or \
                 download it again, or give --allow-truncated if it was shortened on purpose"
            ),
            _ => Ok(()),
        }
    }

    fn gpt_sector(&self) -> Option<u16> {
        [512, 4_096].into_iter().find(|size| self.has(usize::from(*size), b"EFI PART"))
    }

    /// Returns the end of a GPT's backup header, which is the disk's last sector: `alternate_lba` of Linux's
    /// `gpt_header`.
    fn gpt_end(&self) -> Option<u64> {
        let sector = self.gpt_sector()?;
        let field = usize::from(sector) + 32;
        Some(self.little_endian(field..field + 8).saturating_add(1).saturating_mul(sector.into()))
    }

    /// Returns the end of an MBR's last partition. As in Linux's `msdos_partition`, a boot indicator other
    /// than 0 or 0x80 marks the boot sector of a file system. The protective type 0xee may exceed the disk.
    fn mbr_end(&self, sector: u64) -> Option<u64> {
        let entries: [usize; 4] = [446, 462, 478, 494];
        if !self.has(510, b"\x55\xaa") || entries.iter().any(|at| !matches!(self.0[*at], 0 | 0x80)) {
            return None;
        }
        let used = entries.into_iter().filter(|at| !matches!(self.0[at + 4], 0 | 0xee));
        used.map(|at| (self.little_endian(at + 8..at + 12) + self.little_endian(at + 12..at + 16)) * sector)
            .max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Fields<'a> = &'a [(usize, &'a [u8])];

    fn head(fields: Fields<'_>) -> Head {
        let mut head = Head::new(Vec::new());
        fields.iter().for_each(|(at, bytes)| head.0[*at..][..bytes.len()].copy_from_slice(bytes));
        head
    }

    #[test]
    fn content_is_refused_if_it_lacks_a_byte_of_what_it_describes() {
        const MBR: (usize, &[u8]) = (510, b"\x55\xaa");
        const EXT4: (usize, &[u8]) = (1_080, b"\x53\xef");
        let cases: [(Fields<'_>, u64); 7] = [
            (&[MBR, (512, b"EFI PART"), (544, &[0xff, 7])], 1 << 20),
            (&[MBR, (4_096, b"EFI PART"), (4_128, &[0xff, 7])], 8 << 20),
            (&[MBR, (466, &[0x83]), (470, &[0, 8]), (474, &[0, 16])], 3 << 20),
            (&[(0, b"XFSB"), (6, &[16, 0]), (14, &[1, 0])], 1 << 20),
            (&[EXT4, (1_028, &[0, 4]), (1_360, &[1])], 1 << 20),
            (&[EXT4, (1_048, &[2]), (1_120, &[0x80]), (1_360, &[1])], 16 << 40),
            (&[MBR, EXT4, (1_028, &[0, 4])], 1 << 20),
        ];
        for (fields, size) in cases {
            let fits = [size - 1, size, size + 1].map(|length| head(fields).check_whole(length, 512).is_ok());
            assert_eq!(fits, [false, true, true], "{fields:?}");
        }
        let sizeless: [Fields<'_>; 3] =
            [&[], &[MBR, (446, b"Disk error, press a key")], &[MBR, (450, &[0xee]), (458, &[0xff; 4])]];
        for fields in sizeless {
            head(fields).check_whole(512, 512).unwrap();
        }
    }

    #[test]
    fn content_is_refused_on_sectors_that_it_does_not_work_with() {
        let fits = |fields: &[(usize, &[u8])], source| {
            [512, 4_096].map(|target| head(fields).check_sectors(source, target).is_ok())
        };
        assert_eq!(fits(&[], 512), [true, true]);
        assert_eq!(fits(&[(510, b"\x55\xaa")], 512), [true, false]);
        assert_eq!(fits(&[(510, b"\x55\xaa")], 4_096), [false, true]);
        assert_eq!(fits(&[(510, b"\x55\xaaEFI PART")], 4_096), [true, false]);
        assert_eq!(fits(&[(510, b"\x55\xaa"), (4_096, b"EFI PART")], 512), [false, true]);
        assert_eq!(fits(&[(0, b"XFSB"), (102, &[2, 0])], 512), [true, false]);
        assert_eq!(fits(&[(1_080, b"\x53\xef")], 512), [true, false]);
        assert_eq!(fits(&[(1_080, b"\x53\xef"), (1_048, &[2])], 512), [true, true]);
    }
}
