//! Lists of tickets in the messages of a pair.

use super::{Decoded, Reader, Writer};
use crate::pair::PairCall;

impl Writer {
    pub(super) fn tickets(self, tickets: &[u64]) -> Self {
        self.count(tickets.len()).words(tickets)
    }
}

impl Reader<'_> {
    pub(super) fn tickets(&mut self) -> Decoded<Vec<u64>> {
        (0..self.count(PairCall::TICKETS_MAX)?).map(|_| self.word()).collect()
    }
}

#[cfg(test)]
mod tests {
    use basalt_ids::Epoch;

    use crate::{
        Call, PairCall, PairGrant, Reply, Session, decode_answer, decode_call, encode_answer, encode_call,
    };

    fn words(words: &[u64]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    #[test]
    fn messages_of_a_pair_keep_their_bytes() {
        let session = Session { epoch: Epoch { incarnation: 1, counter: 2 }, mirror: 3, number: 4 };
        let join = [vec![1, 19], words(&[1, 2, 3, 4, 5, 6])].concat();
        let renew = [vec![1, 20], words(&[1, 2, 3, 4, 5]), vec![2, 0], words(&[7, 6])].concat();
        for (call, bytes) in [
            (Call::Pair(PairCall::Join { pair: 5, ticket: 6 }), join),
            (Call::Pair(PairCall::Renew { pair: 5, left: vec![7, 6] }), renew),
        ] {
            assert_eq!(encode_call(session, &call), bytes);
            assert_eq!(decode_call(&bytes), Ok((session, call)));
        }
        let grant = |ended| Ok(Reply::Pair(PairGrant { run: 8, ended }));
        let bytes = [vec![1, 0x49], words(&[8]), vec![1, 0], words(&[6])].concat();
        assert_eq!(encode_answer(&grant(vec![6])), bytes);
        assert_eq!(decode_answer(&bytes), Ok(grant(vec![6])));
        assert!(decode_answer(&encode_answer(&grant(vec![6; PairCall::TICKETS_MAX + 1]))).is_err());
    }
}
