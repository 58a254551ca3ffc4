//! Our records against OpenSSL's own, and short handshakes.
#![allow(unsafe_code, reason = "calls of a C library")]

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::ffi::c_int;
use std::io::{IoSliceMut, Read, Write};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use basalt_dma::Segment;
use basalt_reactor::{Received, Sent, SocketError};
use basalt_stream::Wire;
use foreign_types::ForeignTypeRef;
use openssl::ssl::{ErrorCode, SslStream};
use openssl_sys::SSL;

use crate::channel::{Buffers, Channel, RECORDS_PER_KEY};
use crate::cipher::RecordCipher;
use crate::handshake::{Handshake, Step};
use crate::pair::{Choice, PairSecret};
use crate::short::Short;
use crate::{KeyLookup, PairSecrets, Psk, TlsError, library};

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
            cipher.seal(*kind, content.len(), [Segment::new(content)], &mut bytes);
        }
        pair.pipe.0.borrow_mut().extend(bytes.repeat(times));
        assert_eq!(pair.receive([0, 5]), (b"twice".repeat(times - 1), None), "{index}");
    }
}

fn knowing(psk: Psk) -> KeyLookup {
    Arc::new(move |identity: &[u8]| if identity == psk.identity { vec![psk.clone()] } else { Vec::new() })
}

/// Gives an end its peer's bytes. Returns its step, and the bytes that it sends.
fn turn(step: Step, input: &[u8]) -> (Step, Vec<u8>) {
    let Step::Continue(mut end) = step else { return (step, Vec::new()) };
    *end.buffers() = Buffers::holding(input);
    let mut step = if end.is_due() { end.step() } else { Step::Continue(end) };
    let pipe = Pipe(RefCell::default(), usize::MAX);
    let buffers = match &mut step {
        Step::Continue(end) => end.buffers(),
        Step::Done(_, channel) => &mut channel.buffers,
        Step::Failed(_, alert) => alert,
    };
    buffers.drain(&pipe).unwrap();
    (step, Vec::from(pipe.0.take()))
}

/// Runs a handshake, whose three messages pass `relay`. Returns the last steps of client and server.
fn shake([client, server]: [Handshake; 2], mut relay: impl FnMut(usize, Vec<u8>) -> Vec<u8>) -> [Step; 2] {
    let (client, hello) = turn(Step::Continue(client), &[]);
    let (server, answer) = turn(Step::Continue(server), &relay(0, hello));
    let (client, proof) = turn(client, &relay(1, answer));
    [client, turn(server, &relay(2, proof)).0]
}

/// Pair secrets of the client and the server of a TLS handshake.
fn exported(offers_pair: bool) -> [Option<PairSecret>; 2] {
    let ends = [Handshake::client(key(32), offers_pair), Handshake::server(knowing(key(32)), &[])];
    shake(ends, |_, bytes| bytes).map(|step| {
        let Step::Done(_, mut channel) = step else { panic!("the handshake has not ended") };
        channel.exported.take()
    })
}

fn short_ends(psk: Psk, [clients, servers]: [Option<PairSecret>; 2]) -> [Handshake; 2] {
    [Short::Offer(psk, clients.unwrap()), Short::Hello(knowing(key(32)), vec![servers.unwrap()])]
        .map(|end| Handshake::short(end, Buffers::default()))
}

fn errors(steps: [Step; 2]) -> [Option<TlsError>; 2] {
    steps.map(|step| if let Step::Failed(failure, _) = step { Some(failure.error) } else { None })
}

#[test]
fn short_handshakes_give_each_stream_and_direction_its_own_key() {
    assert!(exported(false).iter().all(Option::is_none), "a client of 0.3.0 makes no offer");
    let (pair, mut records) = (exported(true), BTreeSet::new());
    for _ in 0..2 {
        let [Step::Done(_, client), Step::Done(_, server)] =
            shake(short_ends(key(32), pair.clone()), |_, bytes| bytes)
        else {
            panic!("the handshake has not ended")
        };
        let (mut ends, pipe) = ([client, server], Pipe(RefCell::default(), usize::MAX));
        for from in 0..2 {
            let mut memory = [0; 4];
            assert_eq!(ends[from].send(&pipe, &[Segment::new(b"data")]).ok(), Some(Sent::Bytes(4)));
            assert!(records.insert(pipe.0.borrow().clone()));
            assert!(ends[1 - from].receive(&pipe, &mut [IoSliceMut::new(&mut memory)]).is_ok());
            assert_eq!(&memory, b"data");
        }
    }
}

#[test]
fn short_handshakes_need_the_streams_own_key() {
    let wrong = Psk { secret: vec![8; 32].into(), ..key(32) };
    let unknown = Psk { identity: b"other".to_vec(), ..key(32) };
    let long = Psk { identity: vec![1; 1025], ..key(32) };
    for (psk, error) in
        [(wrong, TlsError::WrongKey), (unknown, TlsError::UnknownIdentity), (long, TlsError::Protocol)]
    {
        let steps = shake(short_ends(psk, exported(true)), |_, bytes| bytes);
        assert_eq!(errors(steps), [Some(TlsError::Refused), Some(error)]);
    }
}

#[test]
fn short_handshakes_refuse_replayed_and_changed_messages() {
    let (pair, mut recorded) = (exported(true), Vec::new());
    let ends = || short_ends(key(32), pair.clone());
    shake(ends(), |_, bytes| {
        recorded.push(bytes.clone());
        bytes
    });
    let replayed = shake(ends(), |index, _| recorded[index].clone());
    assert_eq!(errors(replayed), [Some(TlsError::Refused), Some(TlsError::WrongKey)]);
    for (message, original) in recorded.iter().enumerate() {
        for at in 0..original.len() {
            let [client, server] = shake(ends(), |index, mut bytes| {
                if index == message {
                    bytes[at] ^= 1;
                }
                bytes
            });
            assert!(!matches!(server, Step::Done(..)), "{message}: {at}");
            assert_eq!(matches!(client, Step::Done(..)), message == 2, "{message}: {at}");
        }
    }
}

/// The man in the middle has the key of the first stream, and so makes a TLS handshake with each end.
#[test]
fn short_handshakes_do_not_pass_a_man_in_the_middle() {
    let ([clients, _], [_, servers]) = (exported(true), exported(true));
    let steps = shake(short_ends(key(32), [clients.clone(), servers.clone()]), |_, bytes| bytes);
    assert_eq!(errors(steps), [Some(TlsError::UnknownPair); 2]);
    // Even equal names do not help.
    let renamed = [servers.as_ref().unwrap().name(), clients.as_ref().unwrap().secret()].concat();
    let steps = shake(short_ends(key(32), [Some(PairSecret(renamed.into())), servers]), |_, bytes| bytes);
    assert_eq!(errors(steps), [Some(TlsError::Refused), Some(TlsError::WrongKey)]);
}

#[test]
fn streams_wait_for_one_handshake_at_most_and_for_none_if_the_server_declines() {
    let pair = Rc::new(PairSecrets::default());
    let choose = |leads| pair.choose(leads, Waker::noop());
    let Choice::Full(Some(failed)) = choose(0) else { panic!("the first stream leads") };
    assert!(matches!(choose(0), Choice::Wait));
    drop(failed);
    let Choice::Full(Some(_lead)) = choose(1) else { panic!("a new stream leads") };
    assert!(matches!([choose(0), choose(1)], [Choice::Full(None), Choice::Wait]));
    pair.keep(None);
    assert!(matches!(choose(1), Choice::Full(None)));
    let [secret, _] = exported(true);
    pair.keep(secret);
    assert!(matches!(choose(1), Choice::Short(_)));
}

/// Golden values, computed from the formulas of docs/internals/pair-secrets.md by another program.
#[test]
fn short_handshakes_have_the_documented_bytes() {
    let [hellos_proof, servers_proof, clients_proof, clients_secret] = [
        "08c40d55889758a1c855f675cfdce4373e1fe933e5c198c3d48ea8d079db822d",
        "9561c51808097ad5072ece2aa70b67e3c0a35a39a45691f5c255e35efd7ad977",
        "07cfa22b08aa73bcce9688e198d92cfa95df7bd92fbdec751dce113781dfc5b0",
        "60b167efce0a178c053814a6947d1cd630e59aa2db14d19637ec659c170059e4",
    ]
    .map(|digits| {
        (0..32).map(|at| u8::from_str_radix(&digits[2 * at..][..2], 16).unwrap()).collect::<Vec<u8>>()
    });
    let pair = PairSecret(vec![1; 48].into());
    let hello = [&[0xb5_u8, 0, 4][..], &[1; 16][..], &[2; 32][..], &b"name"[..]].concat();
    let begin = |end| Step::Continue(Handshake::short(end, Buffers::default()));
    let server = begin(Short::Hello(knowing(key(32)), vec![pair.clone()]));
    let (_, answer) = turn(server, &[&hello[..], &hellos_proof[..]].concat());
    assert_eq!((answer[0], answer.len()), (0xb5, 65));
    let answer = [&[0xb5_u8][..], &[3; 32][..], &servers_proof[..]].concat();
    let (Step::Done(_, mut client), proof) = turn(begin(Short::Answer(key(32), pair, hello)), &answer) else {
        panic!("the answer was refused")
    };
    assert_eq!(proof, clients_proof);
    let (pipe, data, mut record) = (Pipe(RefCell::default(), usize::MAX), Segment::new(b"data"), Vec::new());
    RecordCipher::new(clients_secret.into()).unwrap().seal(23, 4, [data], &mut record);
    assert_eq!(client.send(&pipe, &[data]).ok(), Some(Sent::Bytes(4)));
    assert_eq!(Vec::from(pipe.0.take()), record);
}
