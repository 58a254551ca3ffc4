//! Calls from a mirror to the replicas of its volume, and the member record that they store
//! (docs/internals/replication-protocol.md).

mod call;
mod check;
mod encoding;
mod handover;
mod hash;
mod link;
mod pair;
mod record;
mod repair;
mod scrub;
mod self_checksum;
mod skip;
mod verdict;

pub use call::{Call, CallError, Raised, Reply, Session};
pub use check::{PageCheck, ScrubRecord, ScrubRun, Suspects};
pub use encoding::forward::{ForwardAnswer, ForwardCall};
pub use encoding::renewal::Renewal;
pub use encoding::{DecodeError, MESSAGE_BYTES_MAX, decode_answer, decode_call, encode_answer, encode_call};
pub use handover::HandoverPart;
pub use hash::{Digest, PageHash};
pub use link::{Dialer, Link, LocalFuture, Responder};
pub use pair::{PairCall, PairGrant, PairRoute};
pub use record::{MemberRecord, Regions};
pub use repair::{PageOutcome, PageSources, repair_pages};
pub use scrub::{LOST_AFTER, LOST_PAGES_MAX, SCRUB_BYTES_MAX, ScrubCall, Scrubbed, next_mapped};
pub use self_checksum::is_self_checksummed;
pub use skip::skip_unchanged;
pub use verdict::{VoteResult, judge, winning_copy};
