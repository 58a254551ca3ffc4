//! Both ends against each other, and against known answers.

use std::sync::Arc;

use basalt_nvmf_transport::Nqn;

use crate::message::{Body, Challenge, Message};
use crate::*;

/// One secret of each transform; their bytes are 11h, 22h, 33h and 44h.
const SECRETS: [&str; 4] = [
    "DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:",
    "DHHC-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:",
    "DHHC-1:02:MzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzlzkXmw==:",
    "DHHC-1:03:RERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERERIBLfR0=:",
];
const HOST: &str = "nqn.2026-01.io.basalt:host";
/// Every random byte of the controller, and of the host.
const FILL: [u8; 2] = [0xc1, 0xa5];

fn secret(index: usize) -> Secret {
    SECRETS[index % 4].parse().unwrap()
}

fn one_way() -> Credentials {
    Credentials::new(secret(0))
}

fn mutual() -> Credentials {
    Credentials { controller_secret: Some(secret(1)), ..one_way() }
}

fn parties(credentials: Credentials) -> Parties {
    let [host, subsystem] = [HOST, "nqn.2026-01.io.basalt:volume"].map(|name| Nqn::new(name).unwrap());
    Parties { host, subsystem, credentials: Arc::new(credentials) }
}

/// A transaction that has run to its end.
struct Run {
    host: Result<(), AuthError>,
    controller: AuthProgress,
    messages: Vec<Vec<u8>>,
}

/// Runs a transaction. `change` gets each message on its way, with its number.
fn run_changed(host: Parties, controller: Parties, mut change: impl FnMut(usize, &mut Vec<u8>)) -> Run {
    let [own, other] = FILL.map(|byte| Entropy::draw(|bytes| bytes.fill(byte)));
    let mut controller = ControllerExchange::new(controller, own);
    let (mut verdict, mut messages) = (AuthProgress::Continue, Vec::new());
    let mut carry = |mut message: Vec<u8>| {
        change(messages.len(), &mut message);
        verdict = controller.take(&message);
        messages.push(message);
        let mut answer = controller.give()?;
        change(messages.len(), &mut answer);
        messages.push(answer.clone());
        Some(answer)
    };
    let (state, negotiate) = AwaitingChallenge::negotiate(host, other);
    let replied = state.reply(&carry(negotiate).unwrap_or_default());
    let finished = replied.and_then(|(state, reply)| state.finish(&carry(reply).unwrap_or_default()));
    let (host, last) =
        finished.map_or_else(|failure| (Err(failure.error), failure.message), |last| (Ok(()), last));
    last.and_then(carry);
    Run { host, controller: verdict, messages }
}

fn run(host: Credentials, controller: Credentials) -> Run {
    run_changed(parties(host), parties(controller), |_, _| {})
}

/// The answers come from Python's `hmac` and `pow`, with the primes of OpenSSL.
#[test]
fn responses_of_every_group_hash_and_transform_are_the_known_ones() {
    let known = [
        (Group::Null, Hash::Sha256, "ac555a02b06366532aa8aac0", "c8ff90d93b3ca1e56d52c4b1"),
        (Group::Ffdhe2048, Hash::Sha384, "1e4157f51b3a994020624135", "756c3c4aa2050e6365255639"),
        (Group::Ffdhe3072, Hash::Sha512, "b8e7628ef804cf9de3bd80eb", "42669bf71d0645e78d28b35e"),
        (Group::Ffdhe4096, Hash::Sha256, "a6c8f37009bd01ef4803065c", "374dd37cd778fe184deba294"),
        (Group::Ffdhe6144, Hash::Sha384, "bf6e6518097ff16490b5a0b6", "65388e967fda6f3266667d43"),
        (Group::Ffdhe8192, Hash::Sha512, "3def5a2c5aba81de943b07e6", "12cf8295ab9f7f3fa70a5277"),
    ];
    for (index, (group, hash, first, second)) in known.into_iter().enumerate() {
        let host =
            Credentials { controller_secret: Some(secret(index + 1)), ..Credentials::new(secret(index)) };
        let ran = run(host.clone(), Credentials { hashes: vec![hash], groups: vec![group], ..host });
        assert_eq!((ran.host, ran.controller), (Ok(()), AuthProgress::Authenticated(secret(index))));
        assert_eq!(
            [2, 3].map(|number| hex::encode(&ran.messages[number][16..28])),
            [first, second],
            "{group:?}"
        );
    }
}

#[test]
fn messages_have_the_layout_of_the_standard() {
    let ran = run(mutual(), mutual());
    let heads: Vec<_> =
        ran.messages.iter().map(|message| (hex::encode(&message[..16]), message.len())).collect();
    let expected = [
        ("00000000a5a500010100030603020100", 72),
        ("01010000a5a5400003010001c1c1c1c1", 16 + 64 + 256),
        ("01020000a5a5400001000001a5a5a5a5", 16 + 128 + 256),
        ("01030000a5a540000100000000000000", 16 + 64),
        ("01040000a5a500000000000000000000", 16),
    ];
    assert_eq!(heads, expected.map(|(head, length)| (head.to_owned(), length)));
    assert_eq!(ran.messages[0][42..48], [1, 2, 3, 4, 5, 0]);
    let failure = Message { transaction: 0x0102, body: Body::Failure1(Reason::Group) }.emit();
    assert_eq!(failure, [0, 0xf1, 0, 0, 2, 1, 1, 5]);
    for message in ran.messages.iter().chain([&failure]) {
        assert_eq!(Message::parse(&[&message[..], &[0; 99]].concat()).unwrap().emit(), *message);
        assert!((0..message.len()).all(|length| Message::parse(&message[..length]).is_err()));
    }
    let receive = AuthCommand::Receive { length: 4096 }.emit();
    assert_eq!((receive.opcode, receive.nsid.get(), receive.cdw10.to_bytes()), (0x7f, 6, [0, 1, 1, 0xe9]));
    assert_eq!(AuthCommand::parse(&receive), Some(AuthCommand::Receive { length: 4096 }));
}

#[test]
fn one_direction_ends_without_success2_and_takes_the_previous_secret() {
    let rotated = Credentials { secret: secret(2), previous_secret: Some(secret(0)), ..mutual() };
    let ran = run(one_way(), rotated);
    assert_eq!(
        (ran.host, ran.controller, ran.messages.len()),
        (Ok(()), AuthProgress::Authenticated(secret(0)), 4)
    );
}

#[test]
fn each_mismatch_fails_at_both_ends_with_its_cause() {
    let refused = |reason| AuthError::Refused(reason);
    let sha256 = Credentials { hashes: vec![Hash::Sha256], groups: vec![Group::Null], ..one_way() };
    let cases = [
        (Credentials::new(secret(2)), one_way(), refused(Reason::Failed), AuthError::HostSecret),
        (mutual(), one_way(), refused(Reason::Failed), AuthError::NoControllerSecret),
        (
            mutual(),
            Credentials { controller_secret: Some(secret(3)), ..one_way() },
            AuthError::ControllerSecret,
            refused(Reason::Failed),
        ),
        (
            Credentials { hashes: vec![Hash::Sha384], ..one_way() },
            sha256.clone(),
            refused(Reason::Hash),
            Reason::Hash.into(),
        ),
        (
            Credentials { groups: vec![Group::Ffdhe2048], ..one_way() },
            sha256,
            refused(Reason::Group),
            Reason::Group.into(),
        ),
    ];
    for (host, controller, at_host, at_controller) in cases {
        let ran = run(host, controller);
        assert_eq!((ran.host, ran.controller), (Err(at_host), AuthProgress::Failed(at_controller)));
    }
}

#[test]
fn a_secret_is_of_no_use_under_another_name() {
    let other = Nqn::new("nqn.2026-01.io.basalt:other").unwrap();
    let own = parties(one_way());
    for host in [Parties { host: other.clone(), ..own.clone() }, Parties { subsystem: other, ..own.clone() }]
    {
        assert_eq!(
            run_changed(host, own.clone(), |_, _| {}).controller,
            AuthProgress::Failed(AuthError::HostSecret)
        );
    }
}

#[test]
fn a_host_takes_no_weaker_terms_than_its_own() {
    let strong = parties(Credentials { groups: vec![Group::Ffdhe2048], ..mutual() });
    let null_group = |number, message: &mut Vec<u8>| {
        if number == 0 {
            message[42] = Group::Null as u8
        }
    };
    assert_eq!(run_changed(strong.clone(), parties(mutual()), null_group).host, Err(Reason::Group.into()));
    let no_response = |number, message: &mut Vec<u8>| {
        if number == 3 {
            message[8] = 0
        }
    };
    assert_eq!(run_changed(strong, parties(mutual()), no_response).host, Err(AuthError::ControllerSecret));
}

#[test]
fn a_changed_byte_of_a_proof_lets_nobody_in() {
    let own = parties(Credentials { hashes: vec![Hash::Sha256], groups: vec![Group::Null], ..mutual() });
    for (number, bytes) in [(1, 12..48), (2, 12..80), (3, 16..48)] {
        for at in bytes.chain([0, 1, 4, 5, 6]) {
            let flip = |this, message: &mut Vec<u8>| {
                if this == number {
                    message[at] ^= 4
                }
            };
            let ran = run_changed(own.clone(), own.clone(), flip);
            assert!(ran.host.is_err() && matches!(ran.controller, AuthProgress::Failed(_)), "{number} {at}");
        }
    }
}

#[test]
fn messages_out_of_order_and_reflected_challenges_fail_permanently() {
    let own = Credentials { hashes: vec![Hash::Sha256], groups: vec![Group::Null], ..mutual() };
    let messages = run(own.clone(), own.clone()).messages;
    let challenge = Some(Challenge { sequence: 1, value: &[FILL[0]; 32] });
    let body = Body::Reply { response: &messages[2][16..48], challenge, public: &[] };
    let reflected = Message { transaction: 0xa5a5, body }.emit();
    let [negotiate, reply, success] = [0, 2, 4].map(|number| &messages[number]);
    let cases = [
        (vec![success], Reason::Order),
        (vec![reply], Reason::Order),
        (vec![negotiate, success], Reason::Order),
        (vec![negotiate, reply, reply], Reason::Order),
        (vec![negotiate, &reflected], Reason::Payload),
    ];
    for (sent, reason) in cases {
        let entropy = Entropy::draw(|bytes| bytes.fill(FILL[0]));
        let mut controller = ControllerExchange::new(parties(own.clone()), entropy);
        let mut take = |message: &Vec<u8>| (controller.take(message), controller.give()).0;
        assert_eq!(
            sent.into_iter().map(&mut take).collect::<Vec<_>>().pop(),
            Some(AuthProgress::Failed(reason.into()))
        );
        assert!(
            [negotiate, reply, success]
                .map(take)
                .iter()
                .all(|verdict| matches!(verdict, AuthProgress::Failed(_)))
        );
    }
}

#[test]
fn secrets_are_checked() {
    assert_eq!(SECRETS[2].trim_end_matches([':', '=']).parse(), Ok(secret(2)));
    assert_ne!(SECRETS[0].replace(":00:", ":01:").parse(), Ok(secret(0)));
    let cases = [
        (String::new(), SecretError::Form),
        (SECRETS[0].replace(":00:", ":04:"), SecretError::Form),
        (SECRETS[0].replace("HY", "H!"), SecretError::Form),
        (SECRETS[0].replace("HY", "HZ"), SecretError::Checksum),
        ("DHHC-1:00:EREREREREREREREREREREREREREREREREREREREREYayySA=:".to_owned(), SecretError::Length),
    ];
    for (text, error) in cases {
        assert_eq!(text.parse::<Secret>(), Err(error), "{text}");
    }
}

#[test]
fn a_file_is_read_and_neither_it_nor_its_errors_show_a_secret() {
    let [first, second, third, _] = SECRETS;
    let least = format!("# A comment\r\n\n host={HOST}\nsecret = {first}\n");
    assert_eq!(least.parse::<HostFile>().unwrap().credentials, one_way());
    let rest = format!(
        "controller-secret = {second}\nprevious-secret = {third}\nhashes = SHA384\ngroups = null, null"
    );
    let file: HostFile = format!("{least}{rest}").parse().unwrap();
    let (hashes, groups) = (vec![Hash::Sha384], vec![Group::Null]);
    assert_eq!(
        file.credentials,
        Credentials { previous_secret: Some(secret(2)), hashes, groups, ..mutual() }
    );
    assert!(
        format!("{file:?}")
            .contains("secret: Secret, previous_secret: Some(Secret), controller_secret: Some(Secret)")
    );
    let cases = [
        (third.to_owned(), FileError::Key(1)),
        (format!("secret = \"{first}\""), FileError::Quoted(1)),
        (format!("host = '{HOST}'"), FileError::Quoted(1)),
        (format!("{least}previous-secret = {second} # old"), FileError::Comment(5)),
        (format!("secret = {first}"), FileError::Missing("host")),
        (format!("host = {HOST}"), FileError::Missing("secret")),
        (format!("host = {first}"), FileError::Host(1, basalt_nvmf_transport::NqnError::Prefix)),
        (format!("{least}secret = {second}"), FileError::Repeated(5)),
        (format!("{least}previous-secret = x{second}"), FileError::Secret(5, SecretError::Form)),
        (format!("{least}groups = {second}"), FileError::Algorithms(5)),
        (format!("{least}hashes ="), FileError::Algorithms(5)),
        (format!("{least}controller-secret = {first}"), FileError::SameSecret),
    ];
    for (text, error) in cases {
        assert_eq!(text.parse::<HostFile>(), Err(error));
    }
}
