//! Encoding of the calls about checksums, and of their answers (docs/internals/replica-calls.md).

use super::{DecodeError, Decoded, Reader, Writer};
use crate::check::{PageCheck, ScrubRecord, Suspects};
use crate::hash::PageHash;
use crate::scrub::{SCRUB_BYTES_MAX, ScrubCall};

const SUSPECTS: u8 = 10;
const VERIFY: u8 = 11;
const ADOPT: u8 = 12;
const POISON: u8 = 13;
const STORE_SCRUB: u8 = 14;
const REPAIR: u8 = 15;
const DIGEST: u8 = 16;
const PREPARE: u8 = 17;
const MISMATCHES: u8 = 18;
const VERIFIED: u8 = 0;
const UNVERIFIED: u8 = 1;
const BAD: u8 = 2;
/// Most pages of a message.
const PAGES_MAX: usize = 256;
const _: () = assert!((PAGES_MAX * PageHash::PAGE_BYTES) as u64 == SCRUB_BYTES_MAX);

impl Writer {
    /// Writes a call behind the head that `begin` makes for its kind.
    pub(super) fn scrub_call(begin: impl Fn(u8) -> Self, call: &ScrubCall) -> Self {
        match call {
            ScrubCall::Suspects(from) => begin(SUSPECTS).words(&[*from]),
            ScrubCall::Verify(range) => begin(VERIFY).words(&[range.start, range.end]),
            ScrubCall::Digest(range) => begin(DIGEST).words(&[range.start, range.end]),
            ScrubCall::Mismatches(range) => begin(MISMATCHES).words(&[range.start, range.end]),
            ScrubCall::Adopt { offset, checksums } => {
                let head = begin(ADOPT).words(&[*offset]).count(checksums.len());
                checksums
                    .iter()
                    .fold(head, |writer, checksum| writer.optional(checksum.map(u32::to_le_bytes)))
            }
            ScrubCall::Poison(range) => begin(POISON).words(&[range.start, range.end]),
            ScrubCall::Repair(range) => begin(REPAIR).words(&[range.start, range.end]),
            ScrubCall::Prepare(offsets) => begin(PREPARE).count(offsets.len()).words(offsets),
            ScrubCall::Store(record) => begin(STORE_SCRUB).words(record.to_words().as_flattened()),
        }
    }

    pub(super) fn hashes(self, hashes: &[PageHash]) -> Self {
        hashes.iter().fold(self.count(hashes.len()), |writer, hash| writer.bytes(&hash.0))
    }

    pub(super) fn checks(self, checks: &[PageCheck]) -> Self {
        checks.iter().fold(self.count(checks.len()), |writer, check| match check {
            PageCheck::Verified(content) => writer.bytes(&[VERIFIED]).bytes(&content.to_le_bytes()),
            PageCheck::Unverified(content) => writer.bytes(&[UNVERIFIED]).bytes(&content.to_le_bytes()),
            PageCheck::Bad(expected) => writer.bytes(&[BAD]).optional(expected.map(u32::to_le_bytes)),
        })
    }
}

impl Reader<'_> {
    pub(super) fn scrub_call(&mut self, kind: u8) -> Decoded<ScrubCall> {
        Ok(match kind {
            SUSPECTS => ScrubCall::Suspects(self.word()?),
            VERIFY => ScrubCall::Verify(self.range()?),
            DIGEST => ScrubCall::Digest(self.range()?),
            MISMATCHES => ScrubCall::Mismatches(self.range()?),
            ADOPT => ScrubCall::Adopt {
                offset: self.word()?,
                checksums: self.list(PAGES_MAX, |reader| reader.optional(Self::checksum), |_, _| true)?,
            },
            POISON => ScrubCall::Poison(self.range()?),
            REPAIR => ScrubCall::Repair(self.range()?),
            PREPARE => ScrubCall::Prepare(self.list(ScrubCall::HINTS_MAX, Self::word, |_, _| true)?),
            STORE_SCRUB => {
                let mut words = [[0; 2]; 5];
                for word in words.as_flattened_mut() {
                    *word = self.word()?;
                }
                ScrubCall::Store(ScrubRecord::from_words(words))
            }
            _ => return Err(DecodeError::Field("kind")),
        })
    }

    pub(super) fn suspects(&mut self) -> Decoded<Suspects> {
        Ok(Suspects { next: self.word()?, ranges: self.ranges()? })
    }

    pub(super) fn hashes(&mut self) -> Decoded<Vec<PageHash>> {
        self.list(PageHash::PER_CALL_MAX, Self::hash, |_, _| true)
    }

    pub(super) fn checks(&mut self) -> Decoded<Vec<PageCheck>> {
        self.list(PAGES_MAX, Self::check, |_, _| true)
    }

    fn check(&mut self) -> Decoded<PageCheck> {
        match self.byte()? {
            VERIFIED => self.checksum().map(PageCheck::Verified),
            UNVERIFIED => self.checksum().map(PageCheck::Unverified),
            BAD => self.optional(Self::checksum).map(PageCheck::Bad),
            _ => Err(DecodeError::Field("page state")),
        }
    }

    fn checksum(&mut self) -> Decoded<u32> {
        self.array().map(u32::from_le_bytes)
    }
}
