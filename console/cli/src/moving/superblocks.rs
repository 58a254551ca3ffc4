//! Sizes that the headers of raw block content state. `content` has the partition tables.

use serde_json::{Map, Value};

use super::content::Head;

/// Offset of the first superblock of btrfs.
const BTRFS: usize = 64 << 10;
/// Offset of the primary volume descriptor of ISO 9660.
const ISO: usize = 32 << 10;
/// Offset of the JSON area of LUKS2.
const LUKS2_JSON: usize = 4_096;

/// Returns the name of the content, and the least length that it needs. The source has `length` bytes.
pub(super) fn end(head: &Head, length: u64) -> Option<(&'static str, u64)> {
    let number = |at: usize, bytes: usize| head.little_endian(at..at + bytes);
    // Signatures far from byte 0 go last, because they may be a former content's.
    Some(if head.has(0, b"LUKS\xba\xbe") {
        ("LUKS header", luks_end(head, length))
    } else if let Some((name @ "xfs", _)) = head.file_system() {
        // `sb_dblocks` and `sb_blocksize` of Linux's `xfs_dsb`.
        (name, head.big_endian(8..16).saturating_mul(head.big_endian(4..8)))
    } else if let Some((name, block)) = head.file_system() {
        // `s_blocks_count_lo` of `ext4_super_block` and, with the feature `64bit`, `s_blocks_count_hi`.
        let high = if number(1_120, 1) & 0x80 == 0 { 0 } else { number(1_360, 4) };
        (name, ((high << 32) | number(1_028, 4)).saturating_mul(block))
    } else if head.has(3, b"NTFS    ") {
        // `sectors_per_volume` and `bytes_per_sector` of Linux's `NTFS_BOOT`.
        ("NTFS", number(40, 8).saturating_mul(number(11, 2)))
    } else if head.has(3, b"EXFAT   ") {
        // The length in sectors, and the logarithm of a sector's size.
        ("exFAT", number(72, 8).saturating_mul(1 << number(108, 1).min(12)))
    } else if head.has(510, b"\x55\xaa") && (head.has(54, b"FAT") || head.has(82, b"FAT32")) {
        // The short count of sectors is 0 if the long one is used.
        let sectors = if number(19, 2) == 0 { number(32, 4) } else { number(19, 2) };
        ("FAT", sectors * number(11, 2))
    } else if head.has(0, b"hsqs") && number(28, 2) == 4 {
        ("squashfs", number(40, 8))
    } else if head.has(BTRFS + 64, b"_BHRfS_M") {
        // `total_bytes` of the superblock's `btrfs_dev_item`. The superblock's own counts all devices.
        ("btrfs", number(BTRFS + 209, 8))
    } else if head.has(ISO, b"\x01CD001") {
        // The count of logical blocks, and their size.
        ("ISO 9660", number(ISO + 80, 4) * number(ISO + 128, 2))
    } else {
        return None;
    })
}

/// Returns the least length of a LUKS container. Its data usually runs to the end of the device, so only a
/// cut before the data or within a sector shows.
fn luks_end(head: &Head, length: u64) -> u64 {
    let open_ended = |offset: u64, sector: u64| {
        let sectors = length.saturating_sub(offset).div_ceil(sector).max(1);
        offset.saturating_add(sectors.saturating_mul(sector))
    };
    if head.big_endian(6..8) == 1 {
        // LUKS1 gives the offset of its data in sectors.
        return open_ended(head.big_endian(104..108) * 512, 512);
    }
    let text = head.bytes()[LUKS2_JSON..].split(|byte| *byte == 0).next().unwrap_or_default();
    let metadata: Value = serde_json::from_slice(text).unwrap_or_default();
    let segment_end = |segment: &Value| {
        // Numbers of 64 bits are strings, and an open end has the size "dynamic".
        let [offset, size] = ["offset", "size"].map(|key| segment[key].as_str()?.parse::<u64>().ok());
        let (offset, sector) = (offset?, segment["sector_size"].as_u64().unwrap_or(512).max(512));
        Some(size.map_or_else(|| open_ended(offset, sector), |size| offset.saturating_add(size)))
    };
    let segments = metadata["segments"].as_object().into_iter().flat_map(Map::values);
    // The header has two copies of `hdr_size` bytes (`luks2_hdr_disk` of cryptsetup).
    segments.filter_map(segment_end).fold(head.big_endian(8..16).saturating_mul(2), u64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Fields<'a> = &'a [(usize, &'a [u8])];

    const BOOT: (usize, &[u8]) = (510, b"\x55\xaa");
    const LUKS2: (usize, &[u8]) = (0, b"LUKS\xba\xbe\0\x02\0\0\0\0\0\0\x40\0");

    fn check(fields: Fields<'_>, length: u64) -> Result<(), String> {
        let mut bytes = vec![0; Head::BYTES];
        for (at, field) in fields {
            bytes[*at..][..field.len()].copy_from_slice(field);
        }
        Head::new(bytes).check_whole(length, 512).map_err(|error| error.to_string())
    }

    /// The fields are those that each format's own tool writes.
    #[test]
    fn a_file_system_is_refused_if_it_lacks_a_byte() {
        let cases: [(&str, Fields<'_>, u64); 7] = [
            ("btrfs", &[(0x1_0040, b"_BHRfS_M"), (0x1_0073, &[16]), (0x1_00d4, &[8])], 128 << 20),
            ("NTFS", &[BOOT, (3, b"NTFS    \0\x02"), (40, &[0xff, 0xff])], (32 << 20) - 512),
            ("exFAT", &[BOOT, (3, b"EXFAT   "), (74, &[1]), (108, &[9])], 32 << 20),
            ("FAT", &[BOOT, (12, &[2]), (20, &[8]), (54, b"FAT12")], 1 << 20),
            ("FAT", &[BOOT, (12, &[2]), (34, &[2]), (82, b"FAT32")], 64 << 20),
            ("squashfs", &[(0, b"hsqs"), (28, &[4]), (40, &[1, 2])], 513),
            ("ISO 9660", &[(0x8000, b"\x01CD001"), (0x8051, &[2]), (0x8081, &[8])], 1 << 20),
        ];
        for (name, fields, size) in cases {
            let said = check(fields, size - 1).expect_err(name);
            assert!(said.contains(&format!("its {name} describes {size}")), "{said}");
            assert_eq!((check(fields, size), check(fields, size + 1)), (Ok(()), Ok(())), "{name}");
        }
    }

    #[test]
    fn luks_is_refused_if_it_ends_before_its_data_or_within_a_sector() {
        let fits = |fields: Fields<'_>, lengths: [u64; 3]| lengths.map(|it| check(fields, it).is_ok());
        let luks1: Fields<'_> = &[(0, b"LUKS\xba\xbe\0\x01"), (106, &[16])];
        assert_eq!(fits(luks1, [2 << 20, (3 << 20) - 1, 3 << 20]), [false, false, true]);
        let open = br#"{"segments":{"0":{"offset":"16777216","size":"dynamic","sector_size":4096}}}"#;
        let lengths = [16 << 20, (17 << 20) - 512, 17 << 20];
        assert_eq!(fits(&[LUKS2, (4_096, open)], lengths), [false, false, true]);
        let fixed = br#"{"segments":{"0":{"offset":"16777216","size":"1048576","sector_size":512}}}"#;
        assert_eq!(fits(&[LUKS2, (4_096, fixed)], lengths), [false, false, true]);
        assert!(check(&[LUKS2, (4_096, br#"{"keysl"#)], 4_103).is_err());
        // The header of LUKS counts, whatever else the bytes behind it look like.
        assert!(check(&[LUKS2, (1_080, b"\x53\xef"), (4_096, fixed)], 16 << 20).is_err());
    }
}
