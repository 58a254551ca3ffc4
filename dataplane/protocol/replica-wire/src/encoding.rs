//! Encoding of calls, answers and member records (docs/internals/replica-calls.md).
//!
//! Decoders never panic. They ignore trailing bytes, so a transport may pad a message.

pub(crate) mod forward;
mod pair;
pub(crate) mod renewal;
mod scrub;

use std::ops::Range;

use basalt_ids::{Epoch, ReplicaId, SetVersion, VolumeId};

use crate::call::{Call, CallError, Raised, Reply, Session};
use crate::handover::HandoverPart;
use crate::hash::{Digest, PageHash};
use crate::pair::{PairCall, PairGrant};
use crate::record::{MemberRecord, Regions};

/// Longest call or answer in bytes.
pub const MESSAGE_BYTES_MAX: usize = 4096;

/// First byte of a call or answer.
const MESSAGE_VERSION: u8 = 1;
/// First byte of a record. Records are stored in pools, so they are versioned separately from messages.
const RECORD_VERSION: u8 = 1;
/// Flags in the last byte of a record, or of the answer that ends with it.
const RESTARTED: u8 = 1;
const WRITTEN_THROUGH: u8 = 2;
const MISSED_HAS_WRITES: u8 = 4;
/// Longest text of an error in bytes. A longer one is cut.
const TEXT_BYTES_MAX: usize = 1024;
/// Largest region shift: the offsets of all regions fit into 64 bits.
const REGION_SHIFT_MAX: u8 = 51;

const RAISE_EPOCH: u8 = 1;
const LEASE: u8 = 2;
const RELEASE: u8 = 3;
const STORE: u8 = 4;
const CHANGES: u8 = 5;
const SNAPSHOT: u8 = 6;
const HASHES: u8 = 7;
const HAND_OVER: u8 = 8;
const INHERIT: u8 = 9;
const JOIN_PAIR: u8 = 19;
const RENEW_PAIR: u8 = 20;
const ANNOUNCE_SNAPSHOT: u8 = 21;

const DONE: u8 = 0x41;
const RAISED: u8 = 0x42;
const CHANGED: u8 = 0x43;
const HASHED: u8 = 0x44;
const INHERITED: u8 = 0x45;
const SUSPECTED: u8 = 0x46;
const CHECKED: u8 = 0x47;
const DIGESTED: u8 = 0x48;
const PAIR_GRANTED: u8 = 0x49;
const SUPERSEDED: u8 = 0x81;
const NO_SESSION: u8 = 0x82;
const NOT_READY: u8 = 0x83;
const FAILED: u8 = 0x84;
const UNREACHABLE: u8 = 0x85;

/// Reason why a call, answer or record cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Version of another release.
    #[error("version {0} of the replication format is unknown; upgrade this node")]
    Version(u8),
    /// Bytes that end too early.
    #[error("the replication message is truncated")]
    Truncated,
    /// Field with an impossible value.
    #[error("the replication message has an invalid {0}")]
    Field(&'static str),
}

/// Encodes a call.
#[must_use]
pub fn encode_call(session: Session, call: &Call) -> Vec<u8> {
    let begin = |kind| Writer::message(kind).session(session);
    let written = match call {
        Call::RaiseEpoch => begin(RAISE_EPOCH),
        Call::Lease => begin(LEASE),
        Call::Release => begin(RELEASE),
        Call::Store(record) => begin(STORE).bytes(&record.encode()),
        Call::Changes { since, range } => {
            begin(CHANGES).words(&[range.start, range.end]).optional(since.map(VolumeId::to_bytes))
        }
        Call::AnnounceSnapshot => begin(ANNOUNCE_SNAPSHOT),
        Call::Snapshot(id) => begin(SNAPSHOT).bytes(&id.to_bytes()),
        Call::Hashes(range) => begin(HASHES).words(&[range.start, range.end]),
        Call::HandOver(part) => begin(HAND_OVER).part(part),
        Call::Inherit(index) => begin(INHERIT).bytes(&index.to_le_bytes()),
        Call::Scrub(call) => Writer::scrub_call(begin, call),
        Call::Pair(PairCall::Join { pair, ticket }) => begin(JOIN_PAIR).words(&[*pair, *ticket]),
        Call::Pair(PairCall::Renew { pair, left }) => begin(RENEW_PAIR).words(&[*pair]).tickets(left),
    };
    written.0
}

/// Decodes a call.
///
/// # Errors
/// The bytes are not a valid call of this version.
pub fn decode_call(bytes: &[u8]) -> Result<(Session, Call), DecodeError> {
    let mut reader = Reader(bytes);
    reader.version(MESSAGE_VERSION)?;
    let kind = reader.byte()?;
    let session = reader.session()?;
    let call = match kind {
        RAISE_EPOCH => Call::RaiseEpoch,
        LEASE => Call::Lease,
        RELEASE => Call::Release,
        STORE => Call::Store(reader.record()?),
        CHANGES => Call::Changes { range: reader.range()?, since: reader.optional(Reader::volume)? },
        ANNOUNCE_SNAPSHOT => Call::AnnounceSnapshot,
        SNAPSHOT => Call::Snapshot(reader.volume()?),
        HASHES => Call::Hashes(reader.range()?),
        HAND_OVER => Call::HandOver(reader.part()?),
        INHERIT => Call::Inherit(u16::from_le_bytes(reader.array()?)),
        JOIN_PAIR => Call::Pair(PairCall::Join { pair: reader.word()?, ticket: reader.word()? }),
        RENEW_PAIR => Call::Pair(PairCall::Renew { pair: reader.word()?, left: reader.tickets()? }),
        _ => Call::Scrub(reader.scrub_call(kind)?),
    };
    Ok((session, call))
}

/// Encodes an answer.
#[must_use]
pub fn encode_answer(answer: &Result<Reply, CallError>) -> Vec<u8> {
    let begin = Writer::message;
    let written = match answer {
        Ok(Reply::Done) => begin(DONE),
        Ok(Reply::Pair(PairGrant { run, ended })) => begin(PAIR_GRANTED).words(&[*run]).tickets(ended),
        Ok(Reply::Raised(Raised { record, damaged, intact, restarted, size })) => begin(RAISED)
            .words(&[*size])
            .bytes(&[u8::from(*damaged), u8::from(*intact)])
            .optional(record.as_ref().map(MemberRecord::encode_fields))
            .last_flags(
                record.as_ref().map_or(0, MemberRecord::flags) | if *restarted { RESTARTED } else { 0 },
            ),
        Ok(Reply::Changes(ranges)) => begin(CHANGED).ranges(ranges),
        Ok(Reply::Hashes(hashes)) => begin(HASHED).hashes(hashes),
        Ok(Reply::Inherited(part)) => begin(INHERITED).part(part),
        Ok(Reply::Suspects(suspects)) => begin(SUSPECTED).words(&[suspects.next]).ranges(&suspects.ranges),
        Ok(Reply::Checks(checks)) => begin(CHECKED).checks(checks),
        Ok(Reply::Digest(digest)) => begin(DIGESTED).checks(&digest.checks).hashes(&digest.hashes),
        Err(CallError::Superseded(epoch)) => begin(SUPERSEDED).words(&[epoch.incarnation, epoch.counter]),
        Err(CallError::NoSession) => begin(NO_SESSION),
        Err(CallError::NotReady) => begin(NOT_READY),
        Err(CallError::Failed(text)) => begin(FAILED).text(text),
        Err(CallError::Unreachable(text)) => begin(UNREACHABLE).text(text),
    };
    written.0
}

/// Decodes an answer.
///
/// # Errors
/// The bytes are not a valid answer of this version.
pub fn decode_answer(bytes: &[u8]) -> Result<Result<Reply, CallError>, DecodeError> {
    let mut reader = Reader(bytes);
    reader.version(MESSAGE_VERSION)?;
    Ok(match reader.byte()? {
        DONE => Ok(Reply::Done),
        RAISED => Ok(Reply::Raised(Raised {
            size: reader.word()?,
            damaged: reader.flag()?,
            intact: reader.flag()?,
            record: reader.optional(Reader::record)?,
            restarted: reader.last_flags() & RESTARTED != 0,
        })),
        CHANGED => Ok(Reply::Changes(reader.ranges()?)),
        HASHED => Ok(Reply::Hashes(reader.hashes()?)),
        INHERITED => Ok(Reply::Inherited(reader.part()?)),
        SUSPECTED => Ok(Reply::Suspects(reader.suspects()?)),
        CHECKED => Ok(Reply::Checks(reader.checks()?)),
        DIGESTED => Ok(Reply::Digest(Digest { checks: reader.checks()?, hashes: reader.hashes()? })),
        PAIR_GRANTED => Ok(Reply::Pair(PairGrant { run: reader.word()?, ended: reader.tickets()? })),
        SUPERSEDED => Err(CallError::Superseded(reader.epoch()?)),
        NO_SESSION => Err(CallError::NoSession),
        NOT_READY => Err(CallError::NotReady),
        FAILED => Err(CallError::Failed(reader.text()?)),
        UNREACHABLE => Err(CallError::Unreachable(reader.text()?)),
        _ => return Err(DecodeError::Field("kind")),
    })
}

impl MemberRecord {
    /// Encodes the record, for a call or for a disk.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        Writer(self.encode_fields()).last_flags(self.flags()).0
    }

    fn flags(&self) -> u8 {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        flag(self.written_through, WRITTEN_THROUGH) | flag(self.missed_has_writes, MISSED_HAS_WRITES)
    }

    fn encode_fields(&self) -> Vec<u8> {
        let mut writer = Writer(vec![RECORD_VERSION, self.region_shift]).words(&[self.set_version.0]);
        writer = writer.count(self.members.len());
        for member in &self.members {
            writer = writer.bytes(&member.0.to_le_bytes());
        }
        writer = writer.regions(&self.dirty).count(self.missed.len());
        for (replica, missed) in &self.missed {
            writer = writer.bytes(&replica.0.to_le_bytes()).regions(missed);
        }
        writer.0
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// The bytes are not a valid record of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Reader(bytes).record()
    }
}

struct Writer(Vec<u8>);

impl Writer {
    fn last_flags(self, flags: u8) -> Self {
        if flags == 0 { self } else { self.bytes(&[flags]) }
    }

    fn message(kind: u8) -> Self {
        Self(vec![MESSAGE_VERSION, kind])
    }

    fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    fn words(self, words: &[u64]) -> Self {
        words.iter().fold(self, |writer, word| writer.bytes(&word.to_le_bytes()))
    }

    fn session(self, Session { epoch, mirror, number }: Session) -> Self {
        self.words(&[epoch.incarnation, epoch.counter, mirror, number])
    }

    /// Writes a count. One beyond 16 bits saturates to a value that every decoder rejects.
    fn count(self, count: usize) -> Self {
        self.bytes(&u16::try_from(count).unwrap_or(u16::MAX).to_le_bytes())
    }

    fn optional(self, value: Option<impl AsRef<[u8]>>) -> Self {
        match value {
            Some(value) => self.bytes(&[1]).bytes(value.as_ref()),
            None => self.bytes(&[0]),
        }
    }

    fn text(self, text: &str) -> Self {
        let end = (0..=TEXT_BYTES_MAX).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
        self.count(end).bytes(&text.as_bytes()[..end])
    }

    fn ranges(self, ranges: &[Range<u64>]) -> Self {
        ranges.iter().fold(self.count(ranges.len()), |writer, range| writer.words(&[range.start, range.end]))
    }

    fn part(self, part: &HandoverPart) -> Self {
        self.words(&[part.set_version.0, part.within.start, part.within.end])
            .optional(part.replica.map(|replica| replica.0.to_le_bytes()))
            .ranges(&part.marked)
    }

    /// Writes a bitmap without its trailing zero words.
    fn regions(self, regions: &Regions) -> Self {
        let used = regions.0.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        self.count(used).words(&regions.0[..used])
    }
}

struct Reader<'a>(&'a [u8]);

type Decoded<T> = Result<T, DecodeError>;

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.0 = rest;
        Ok(*first)
    }

    fn byte(&mut self) -> Decoded<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn word(&mut self) -> Decoded<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn version(&mut self, known: u8) -> Decoded<()> {
        let version = self.byte()?;
        if version == known { Ok(()) } else { Err(DecodeError::Version(version)) }
    }

    fn flag(&mut self) -> Decoded<bool> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Field("flag")),
        }
    }

    fn count(&mut self, most: usize) -> Decoded<usize> {
        let count = usize::from(u16::from_le_bytes(self.array()?));
        if count <= most { Ok(count) } else { Err(DecodeError::Field("count")) }
    }

    fn optional<T>(&mut self, read: fn(&mut Self) -> Decoded<T>) -> Decoded<Option<T>> {
        self.flag()?.then(|| read(self)).transpose()
    }

    fn list<T>(
        &mut self,
        most: usize,
        read: fn(&mut Self) -> Decoded<T>,
        ascends: fn(&T, &T) -> bool,
    ) -> Decoded<Vec<T>> {
        let list = (0..self.count(most)?).map(|_| read(self)).collect::<Decoded<Vec<T>>>()?;
        if list.is_sorted_by(ascends) { Ok(list) } else { Err(DecodeError::Field("order")) }
    }

    fn text(&mut self) -> Decoded<String> {
        let bytes = self.list(TEXT_BYTES_MAX, Self::byte, |_, _| true)?;
        String::from_utf8(bytes).map_err(|_| DecodeError::Field("text"))
    }

    fn epoch(&mut self) -> Decoded<Epoch> {
        Ok(Epoch { incarnation: self.word()?, counter: self.word()? })
    }

    fn session(&mut self) -> Decoded<Session> {
        Ok(Session { epoch: self.epoch()?, mirror: self.word()?, number: self.word()? })
    }

    fn volume(&mut self) -> Decoded<VolumeId> {
        self.array().map(VolumeId::from_bytes)
    }

    fn replica(&mut self) -> Decoded<ReplicaId> {
        self.array().map(u32::from_le_bytes).map(ReplicaId)
    }

    fn range(&mut self) -> Decoded<Range<u64>> {
        let range = self.word()?..self.word()?;
        if range.start <= range.end { Ok(range) } else { Err(DecodeError::Field("range")) }
    }

    fn ranges(&mut self) -> Decoded<Vec<Range<u64>>> {
        self.list(Reply::RANGES_MAX, Self::range, |a, b| a.end <= b.start)
    }

    fn hash(&mut self) -> Decoded<PageHash> {
        self.array().map(PageHash)
    }

    fn part(&mut self) -> Decoded<HandoverPart> {
        Ok(HandoverPart {
            set_version: SetVersion(self.word()?),
            within: self.range()?,
            replica: self.optional(Self::replica)?,
            marked: self.ranges()?,
        })
    }

    fn regions(&mut self) -> Decoded<Regions> {
        let mut regions = Regions::default();
        for index in 0..self.count(Regions::WORDS)? {
            regions.0[index] = self.word()?;
        }
        Ok(regions)
    }

    fn record(&mut self) -> Decoded<MemberRecord> {
        self.version(RECORD_VERSION)?;
        let region_shift = self.byte()?;
        if region_shift > REGION_SHIFT_MAX {
            return Err(DecodeError::Field("region size"));
        }
        let set_version = SetVersion(self.word()?);
        let members =
            self.list(ReplicaId::PER_VOLUME_MAX, Self::replica, |a, b| a < b)?.into_iter().collect();
        let dirty = self.regions()?;
        let entry = |reader: &mut Self| Ok((reader.replica()?, reader.regions()?));
        let missed = self.list(ReplicaId::PER_VOLUME_MAX, entry, |a, b| a.0 < b.0)?.into_iter().collect();
        let written_through = self.last_flags() & WRITTEN_THROUGH != 0;
        let missed_has_writes = self.last_flags() & MISSED_HAS_WRITES != 0;
        Ok(MemberRecord {
            set_version,
            members,
            region_shift,
            dirty,
            missed,
            written_through,
            missed_has_writes,
        })
    }

    /// Byte of flags that may end a message or record. It is not consumed: an answer shares it with its
    /// record.
    fn last_flags(&self) -> u8 {
        self.0.first().copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PageCheck::{Bad, Unverified, Verified};
    use crate::{ScrubCall, ScrubRecord, Suspects};

    const SESSION: Session = Session { epoch: Epoch { incarnation: 1, counter: 2 }, mirror: 3, number: 4 };
    const SESSION_HEX: &str = "0100000000000000 0200000000000000 0300000000000000 0400000000000000";
    const RECORD_HEX: &str = "01 16 0700000000000000 0200 01000000 03000000 0200 0100000000000000 0200000000000000 \
                              0100 02000000 0000";

    const PART_HEX: &str = "0700000000000000 0000000000000000 0900000000000000 01 02000000 0200";

    fn part() -> HandoverPart {
        let (set_version, replica) = (SetVersion(7), Some(ReplicaId(2)));
        HandoverPart { set_version, replica, within: 0..9, marked: vec![1..2, 3..4] }
    }

    fn record() -> MemberRecord {
        MemberRecord {
            set_version: SetVersion(7),
            members: [1, 3].map(ReplicaId).into(),
            region_shift: 22,
            dirty: [0, 65].into_iter().collect(),
            missed: [(ReplicaId(2), Regions::default())].into(),
            written_through: false,
            missed_has_writes: false,
        }
    }

    fn raised(record: Option<MemberRecord>) -> Reply {
        Reply::Raised(Raised {
            damaged: record.is_none(),
            intact: record.is_some(),
            restarted: false,
            record,
            size: 4096,
        })
    }

    fn bytes(hex: &str) -> Vec<u8> {
        let hex = hex.replace(' ', "");
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    #[test]
    fn calls_keep_their_golden_bytes() {
        let (id, id_hex) = (VolumeId::from_bytes([0xab; 16]), "ab".repeat(16));
        let range_hex = "0500000000000000 0001000000000000";
        for (call, kind, body) in [
            (Call::RaiseEpoch, "01", ""),
            (Call::Lease, "02", ""),
            (Call::Release, "03", ""),
            (Call::Store(record()), "04", RECORD_HEX),
            (Call::Changes { since: None, range: 5..256 }, "05", &format!("{range_hex} 00")),
            (Call::Changes { since: Some(id), range: 5..256 }, "05", &format!("{range_hex} 01 {id_hex}")),
            (Call::Snapshot(id), "06", &id_hex),
            (Call::AnnounceSnapshot, "15", ""),
            (Call::Hashes(5..256), "07", range_hex),
            (Call::HandOver(part()), "08", &format!("{PART_HEX} {SESSION_HEX}")),
            (Call::Inherit(258), "09", "0201"),
            (Call::Scrub(ScrubCall::Suspects(5)), "0a", "0500000000000000"),
            (Call::Scrub(ScrubCall::Verify(5..256)), "0b", range_hex),
            (
                Call::Scrub(ScrubCall::Adopt { offset: 5, checksums: vec![None, Some(258)] }),
                "0c",
                "0500000000000000 0200 00 01 02010000",
            ),
            (Call::Scrub(ScrubCall::Poison(5..256)), "0d", range_hex),
            (Call::Scrub(ScrubCall::Repair(5..256)), "0f", range_hex),
            (Call::Scrub(ScrubCall::Digest(5..256)), "10", range_hex),
            (Call::Scrub(ScrubCall::Prepare(vec![5])), "11", "0100 0500000000000000"),
            (Call::Scrub(ScrubCall::Mismatches(5..256)), "12", range_hex),
            (
                Call::Scrub(ScrubCall::Store(ScrubRecord::from_words([
                    [5, 256],
                    [1, 2],
                    [3, 4],
                    [1, 2],
                    [3, 4],
                ]))),
                "0e",
                &format!("{range_hex} {SESSION_HEX} {SESSION_HEX}"),
            ),
        ] {
            let mut golden = bytes(&format!("01 {kind} {SESSION_HEX} {body}"));
            assert_eq!(encode_call(SESSION, &call), golden);
            assert!((0..golden.len()).all(|end| decode_call(&golden[..end]) == Err(DecodeError::Truncated)));
            golden.resize(MESSAGE_BYTES_MAX, 0);
            assert_eq!(decode_call(&golden), Ok((SESSION, call)));
        }
    }

    #[test]
    fn answers_keep_their_golden_bytes() {
        for (answer, hex) in [
            (Ok(Reply::Done), "41"),
            (Ok(raised(None)), "42 0010000000000000 01 00 00"),
            (Ok(raised(Some(record()))), &format!("42 0010000000000000 00 01 01 {RECORD_HEX}")),
            (
                Ok(Reply::Raised(Raised {
                    record: None,
                    damaged: false,
                    intact: true,
                    restarted: true,
                    size: 4096,
                })),
                "42 0010000000000000 00 01 00 01",
            ),
            (
                Ok(raised(Some(MemberRecord { written_through: true, ..record() }))),
                &format!("42 0010000000000000 00 01 01 {RECORD_HEX} 02"),
            ),
            (
                Ok(raised(Some(MemberRecord { missed_has_writes: true, ..record() }))),
                &format!("42 0010000000000000 00 01 01 {RECORD_HEX} 04"),
            ),
            (Ok(Reply::Changes(vec![1..2, 3..4])), &format!("43 0200 {SESSION_HEX}")),
            (Err(CallError::Superseded(SESSION.epoch)), "81 0100000000000000 0200000000000000"),
            (
                Ok(Reply::Hashes(PageHash::of_pages(b"abc"))),
                "44 0100 ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
            ),
            (Ok(Reply::Inherited(part())), &format!("45 {PART_HEX} {SESSION_HEX}")),
            (
                Ok(Reply::Suspects(Suspects { ranges: vec![1..2, 3..4], next: 5 })),
                &format!("46 0500000000000000 0200 {SESSION_HEX}"),
            ),
            (
                Ok(Reply::Checks(vec![Verified(1), Unverified(2), Bad(Some(3)), Bad(None)])),
                "47 0400 00 01000000 01 02000000 02 01 03000000 02 00",
            ),
            (
                Ok(Reply::Digest(Digest { checks: vec![Verified(1)], hashes: PageHash::of_pages(b"abc") })),
                "48 0100 00 01000000 0100 ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
            ),
            (Err(CallError::NoSession), "82"),
            (Err(CallError::NotReady), "83"),
            (Err(CallError::Failed("no".into())), "84 0200 6e6f"),
            (Err(CallError::Unreachable(String::new())), "85 0000"),
        ] {
            let golden = bytes(&format!("01 {hex}"));
            assert_eq!(encode_answer(&answer), golden);
            assert_eq!(decode_answer(&golden), Ok(answer));
        }
    }

    #[test]
    fn the_largest_messages_fit() {
        let ids = || (1..).map(ReplicaId).take(ReplicaId::PER_VOLUME_MAX);
        let dirty: Regions = (0..Regions::MAX).collect();
        let missed = ids().map(|id| (id, dirty.clone())).collect();
        let record = MemberRecord { members: ids().collect(), dirty, missed, ..record() };
        assert!(encode_call(SESSION, &Call::Store(record.clone())).len() <= MESSAGE_BYTES_MAX);
        let marked: Vec<_> = (0..).map(|at| at..at + 1).take(Reply::RANGES_MAX).collect();
        let ranges = Reply::Changes(marked.clone());
        assert!(
            encode_call(SESSION, &Call::HandOver(HandoverPart { marked, ..part() })).len()
                <= MESSAGE_BYTES_MAX
        );
        for answer in [Ok(raised(Some(record))), Ok(ranges), Err(CallError::Failed("€".repeat(5000)))] {
            let bytes = encode_answer(&answer);
            assert!(bytes.len() <= MESSAGE_BYTES_MAX && decode_answer(&bytes).is_ok());
        }
    }

    #[test]
    fn nonsense_is_refused_with_its_field() {
        assert_eq!(decode_answer(&[2, DONE]), Err(DecodeError::Version(2)));
        for (hex, field) in [
            ("01", "kind"),
            ("43 f100", "count"),
            ("47 0101", "count"),
            ("47 0100 03", "page state"),
            ("43 0100 0200000000000000 0100000000000000", "range"),
            (&format!("43 0400 {SESSION_HEX} {SESSION_HEX}"), "order"),
            ("42 0010000000000000 02", "flag"),
            ("42 0010000000000000 00 00 01 01 40", "region size"),
            ("84 0100 ff", "text"),
        ] {
            assert_eq!(decode_answer(&bytes(&format!("01 {hex}"))), Err(DecodeError::Field(field)));
        }
    }
}
