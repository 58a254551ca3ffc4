//! Our records against OpenSSL's own.
#![allow(unsafe_code, reason = "calls of a C library")]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ffi::c_int;
use std::io::{IoSliceMut, Read, Write};
use std::sync::Arc;

use basalt_dma::Segment;
use basalt_reactor::{Received, Sent, SocketError};
use basalt_stream::Wire;
use foreign_types::ForeignTypeRef;
use openssl::ssl::{ErrorCode, SslStream};
use openssl_sys::SSL;

use crate::channel::{Buffers, Channel, RECORDS_PER_KEY};
use crate::cipher::RecordCipher;
use crate::handshake::{Handshake, Step};
use crate::{KeyLookup, Psk, library};

unsafe extern "C" {
    fn SSL_key_update(ssl: *mut SSL, is_requested: c_int) -> c_int;
    fn SSL_new_session_ticket(ssl: *mut SSL) -> c_int;
    fn SSL_set_block_padding(ssl: *mut SSL, bytes: usize) -> c_int;
    fn SSL_set_tlsext_max_fragment_length(ssl: *mut SSL, code: u8) -> c_int;
}

/// Wire that receives what was sent on it, in chunks of a size.
struct Pipe(RefCell<VecDeque<u8>>, usize);

impl Wire for Pipe {
    fn receive(&self, targets: &mut [IoSliceMut<'_>]) -> Result<Received, SocketError> {
        let room = targets[0].len().min(self.1);
        let count = self.0.borrow_mut().read(&mut targets[0][..room]).unwrap();
        Ok(if count == 0 { Received::Nothing } else { Received::Bytes(count) })
    }

    fn send(&self, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
        let mut bytes = Vec::new();
        sources[0].append_to(&mut bytes);
        Ok(Sent::Bytes(self.0.borrow_mut().write(&bytes).unwrap()))
    }

    fn shutdown(&self) {}

    fn has_peer_ended(&self) -> bool {
        false
    }
}

fn key(bytes: usize) -> Psk {
    Psk { identity: b"name".to_vec(), secret: vec![7; bytes].into(), allows_key_update: false }
}

struct Pair {
    ours: Channel,
    theirs: SslStream<Buffers>,
    pipe: Pipe,
}

impl Pair {
    fn new(key_bytes: usize, is_client: bool, fragment_code: u8) -> Self {
        Self::with_key(&key(key_bytes), is_client, fragment_code)
    }

    fn with_key(psk: &Psk, is_client: bool, fragment_code: u8) -> Self {
        let mut ends = [library::server(Some(psk)), library::client(psk)]
            .map(|ssl| SslStream::new(ssl.unwrap(), Buffers::default()).unwrap());
        // SAFETY: the connection is alive.
        assert_eq!(unsafe { SSL_set_tlsext_max_fragment_length(ends[1].ssl().as_ptr(), fragment_code) }, 1);
        let pipe = Pipe(RefCell::default(), usize::MAX);
        for (turn, index) in [1, 0, 1, 0].into_iter().enumerate() {
            while ends[index].get_mut().fill(&pipe) != Ok(Received::Nothing) {}
            assert_eq!(ends[index].do_handshake().is_ok(), turn > 1);
            ends[index].get_mut().drain(&pipe).unwrap();
        }
        ends.rotate_left(usize::from(is_client));
        let [ours, theirs] = ends;
        Self { ours: Channel::new(ours, psk).unwrap(), theirs, pipe }
    }

    /// Receives all into slices of two sizes. Returns the data, and the last result unless it is an error.
    fn receive(&mut self, sizes: [usize; 2]) -> (Vec<u8>, Option<Received>) {
        self.theirs.get_mut().drain(&self.pipe).unwrap();
        let mut data = Vec::new();
        loop {
            let mut memory = vec![0; sizes[0] + sizes[1]];
            let (first, second) = memory.split_at_mut(sizes[0]);
            match self.ours.receive(&self.pipe, &mut [first, second].map(IoSliceMut::new)) {
                Ok(Received::Bytes(count)) => data.extend(&memory[..count]),
                last => return (data, last.ok()),
            }
        }
    }

    /// Checks that data arrives in both directions. Returns the bytes that this end has sent.
    fn echo(&mut self, bytes: usize, sizes: [usize; 2]) -> usize {
        let data: Vec<u8> = (0..=250).cycle().take(bytes).collect();
        self.theirs.write_all(&data).unwrap();
        assert!(self.receive(sizes) == (data.clone(), Some(Received::Nothing)));
        let sources = [&data[..bytes / 3], &[], &data[bytes / 3..]].map(Segment::new);
        assert_eq!(self.ours.send(&self.pipe, &sources).ok(), Some(Sent::Bytes(bytes)));
        let (sent, mut back) = (self.deliver(), vec![0; bytes]);
        self.theirs.read_exact(&mut back).unwrap();
        assert!(back == data);
        sent
    }

    fn deliver(&mut self) -> usize {
        *self.theirs.get_mut() = Buffers::holding(self.pipe.0.take().make_contiguous());
        self.theirs.get_ref().input().len()
    }
}

#[test]
fn records_of_both_suites_and_roles_survive_any_cut() {
    for (key_bytes, is_client) in [(32, false), (32, true), (48, false), (48, true)] {
        let mut pair = Pair::new(key_bytes, is_client, 0);
        for (chunk, sizes) in [(3, [9, 100]), (5000, [0, 16_384]), (usize::MAX, [20_000, 12_000])] {
            pair.pipe.1 = chunk;
            for bytes in [1, 16_384, 16_385, 40 * chunk.min(5000)] {
                assert_eq!(pair.echo(bytes, sizes), bytes + 22 * bytes.div_ceil(16_384));
            }
        }
        pair.theirs.write_all(b"last").unwrap();
        pair.theirs.shutdown().unwrap();
        assert_eq!(pair.receive([1, 2]), (b"last".to_vec(), Some(Received::End)));
        pair.ours.close(&pair.pipe);
        pair.deliver();
        assert_eq!(pair.theirs.ssl_read(&mut [0]).unwrap_err().code(), ErrorCode::ZERO_RETURN);
    }
}

#[test]
fn records_follow_a_peers_padding_tickets_key_updates_and_fragment_length() {
    let mut pair = Pair::new(48, true, 0);
    let ssl = pair.theirs.ssl().as_ptr();
    // SAFETY: the connection is alive.
    assert_eq!(unsafe { [SSL_set_block_padding(ssl, 512), SSL_new_session_ticket(ssl)] }, [1, 1]);
    pair.echo(20_000, [100, 100]);
    for (is_requested, answer_bytes) in [(1, 27), (0, 0), (1, 27)] {
        // SAFETY: as above.
        assert_eq!(unsafe { SSL_key_update(ssl, is_requested) }, 1);
        assert_eq!(pair.echo(100, [10, 4096]), 122 + answer_bytes);
    }
    assert_eq!(Pair::new(32, false, 1).echo(1024, [0, 4096]), 2 * (512 + 22));
}

#[test]
fn records_get_a_new_key_at_the_limit_if_the_peer_allows_it() {
    assert_eq!(Pair::new(32, false, 0).ours.records_per_key, u64::MAX);
    for (key_bytes, is_client) in [(32, false), (32, true), (48, false), (48, true)] {
        let mut pair = Pair::with_key(&Psk { allows_key_update: true, ..key(key_bytes) }, is_client, 0);
        assert_eq!(std::mem::replace(&mut pair.ours.records_per_key, 2), RECORDS_PER_KEY);
        for update_bytes in [0, 0].into_iter().chain([27, 0].repeat(40)) {
            assert_eq!(pair.echo(100, [10, 4096]), 122 + update_bytes);
        }
        // The key also changes between the two batches of one send.
        assert_eq!(pair.echo(200_000, [10, 4096]), 200_000 + 13 * 22 + 2 * 27);
        // OpenSSL needs only one read to pass the update and return the data behind it.
        assert_eq!(pair.ours.send(&pair.pipe, &[Segment::new(b"next")]).ok(), Some(Sent::Bytes(4)));
        assert_eq!(pair.deliver(), 27 + 4 + 22);
        assert_eq!(pair.theirs.ssl_read(&mut [0; 9]).unwrap(), 4);
    }
}

#[test]
fn records_that_arrive_with_the_end_of_the_handshake_are_kept() {
    let pipe = Pipe(RefCell::default(), usize::MAX);
    let mut theirs = SslStream::new(library::client(&key(32)).unwrap(), Buffers::default()).unwrap();
    assert_eq!(theirs.do_handshake().unwrap_err().code(), ErrorCode::WANT_READ);
    theirs.get_mut().drain(&pipe).unwrap();
    let lookup: KeyLookup = Arc::new(|_: &[u8]| vec![key(32)]);
    let hello = Vec::from(pipe.0.take());
    let Step::Continue(mut server) = Handshake::server(lookup, &hello).step() else {
        panic!("the hello was refused")
    };
    server.buffers().drain(&pipe).unwrap();
    while theirs.get_mut().fill(&pipe) != Ok(Received::Nothing) {}
    theirs.do_handshake().unwrap();
    theirs.write_all(b"whole ").unwrap();
    theirs.write_all(b"split").unwrap();
    theirs.get_mut().drain(&pipe).unwrap();
    let last = pipe.0.borrow_mut().pop_back().unwrap();
    while server.buffers().fill(&pipe) != Ok(Received::Nothing) {}
    let Step::Done(_, ours) = server.step() else { panic!("the handshake has not ended") };
    pipe.0.borrow_mut().push_back(last);
    let mut pair = Pair { ours: *ours, theirs, pipe };
    assert_eq!(pair.receive([0, 100]), (b"whole split".to_vec(), Some(Received::Nothing)));
}

#[test]
fn records_with_a_flipped_bit_leave_no_byte_with_the_caller() {
    for at in 0..22 + 10 {
        let mut pair = Pair::new(32, false, 0);
        [10, 300].into_iter().for_each(|bytes| pair.theirs.write_all(&vec![9; bytes]).unwrap());
        pair.theirs.get_mut().drain(&pair.pipe).unwrap();
        pair.pipe.0.borrow_mut().make_contiguous()[at] ^= 1;
        let mut memory = [0; 6];
        assert!(pair.ours.receive(&pair.pipe, &mut [IoSliceMut::new(&mut memory)]).is_err(), "{at}");
        assert_eq!(memory, [0; 6]);
    }
}

#[test]
fn records_that_are_replayed_or_break_the_protocol_end_the_connection() {
    type Record = (u8, &'static [u8]);
    let cases: [(&[Record], usize); 7] = [
        (&[(23, b"twice")], 2),
        (&[(0, &[0])], 1),
        (&[(21, &[2, 20])], 1),
        (&[(22, &[4, 0, 0, 0])], 1),
        (&[(22, &[24, 0, 0, 1, 0, 24])], 1),
        (&[(22, &[24, 0]), (23, b"between")], 1),
        (&[(23, &[1; 16_385])], 1),
    ];
    for (index, (records, times)) in cases.into_iter().enumerate() {
        let (mut pair, mut bytes) = (Pair::new(32, false, 0), Vec::new());
        let [secret, _] = library::traffic_secrets(pair.theirs.ssl()).unwrap();
        let mut cipher = RecordCipher::new(secret).unwrap();
        for (kind, content) in records {
            cipher.seal(*kind, content.len(), [Segment::new(content)], &mut bytes).unwrap();
        }
        pair.pipe.0.borrow_mut().extend(bytes.repeat(times));
        assert_eq!(pair.receive([0, 5]), (b"twice".repeat(times - 1), None), "{index}");
    }
}
