//! DH-HMAC-CHAP: messages, the files of hosts, and both ends of a transaction.

use std::sync::Arc;

use basalt_nvmf_auth::message::{Body, Message};
use basalt_nvmf_auth::{
    AuthProgress, AwaitingChallenge, ControllerExchange, Entropy, HostFile, MESSAGE_BYTES_MAX, Parties,
    Reason,
};
use basalt_nvmf_transport::Nqn;

use super::controller::SUBSYSTEM;

const FILE: &str = "# A host
host = nqn.2026-01.io.basalt:host
secret = DHHC-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:
controller-secret = DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:
hashes = sha256, sha512
groups = ffdhe2048, null
";

/// Reads a message. One that is accepted survives a round trip.
pub(super) fn message(bytes: &[u8]) {
    if let Ok(message) = Message::parse(bytes) {
        assert_eq!(Message::parse(&message.emit()), Ok(message));
    }
}

/// Reads a host's file. No error shows a part of it.
pub(super) fn file(bytes: &[u8]) {
    match String::from_utf8_lossy(bytes).parse::<HostFile>() {
        Ok(file) => assert!(!file.credentials.hashes.is_empty() && !file.credentials.groups.is_empty()),
        Err(error) => {
            assert!(!["IiIi", "ERER"].iter().any(|part| format!("{error} {error:?}").contains(part)))
        }
    }
}

/// Gives the messages of a transaction to both ends. Each message follows its length in two bytes.
pub(super) fn exchange(bytes: &[u8]) {
    play(bytes);
}

/// Returns whether the controller, and whether the host, has accepted the other end.
fn play(mut bytes: &[u8]) -> [bool; 2] {
    let mut messages = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let (message, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        messages.push(message);
        bytes = rest;
    }
    let (mut controller, host, _) = ends();
    let (mut has_failed, mut host_is_in) = (false, false);
    for message in messages.iter().step_by(2) {
        let verdict = controller.take(message);
        assert!(!has_failed || matches!(verdict, AuthProgress::Failed(_)), "a failure is permanent");
        has_failed = controller.has_failed();
        host_is_in |= matches!(verdict, AuthProgress::Authenticated(_));
        if let Some(answer) = controller.give() {
            assert!(answer.len() <= MESSAGE_BYTES_MAX as usize && Message::parse(&answer).is_ok());
        }
    }
    let nth = |number: usize| messages.get(number).copied().unwrap_or_default();
    let controller_is_in = host.reply(nth(1)).and_then(|(host, _)| host.finish(nth(3))).is_ok();
    // Mutation cannot compute a response, so an accepted one is a recorded one.
    for (is_in, number) in [(host_is_in, 2), (controller_is_in, 3)] {
        let is_recorded = |recorded: &Vec<Vec<u8>>| nth(number).get(16..48) == recorded[number].get(16..48);
        assert!(!is_in || RECORDED.iter().any(is_recorded), "message {number} proves nothing");
    }
    [host_is_in, controller_is_in]
}

/// Both ends with fixed random bytes, and the host's Negotiate.
fn ends() -> (ControllerExchange, AwaitingChallenge, Vec<u8>) {
    let HostFile { host, credentials } = FILE.parse().expect("the file is valid");
    let subsystem = Nqn::new(SUBSYSTEM).expect("the name is valid");
    let parties = Parties { host, subsystem, credentials: Arc::new(credentials) };
    let [own, other] = [0xc1, 0xa5].map(|byte| Entropy::draw(|bytes| bytes.fill(byte)));
    let (host, negotiate) = AwaitingChallenge::negotiate(parties.clone(), other);
    (ControllerExchange::new(parties, own), host, negotiate)
}

/// Messages of a transaction in the null group, and of one in ffdhe2048.
static RECORDED: std::sync::LazyLock<[Vec<Vec<u8>>; 2]> =
    std::sync::LazyLock::new(|| [0, 1].map(|group| record(group).expect("the ends agree")));

fn record(group: u8) -> Option<Vec<Vec<u8>>> {
    let (mut controller, host, negotiate) = ends();
    let body = Body::Negotiate { hashes: &[1], groups: &[group] };
    let negotiate = Message { body, ..Message::parse(&negotiate).ok()? }.emit();
    controller.take(&negotiate);
    let challenge = controller.give()?;
    let (host, reply) = host.reply(&challenge).ok()?;
    controller.take(&reply);
    let success1 = controller.give()?;
    let success2 = host.finish(&success1).ok()??;
    Some(vec![negotiate, challenge, reply, success1, success2])
}

/// Generated inputs: target, name, bytes.
pub(crate) fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let failure = Message { transaction: 1, body: Body::Failure1(Reason::Hash) }.emit();
    let mut seeds = vec![("auth-file", "mutual", FILE.into()), ("auth-message", "failure", failure)];
    for (name, message) in
        ["negotiate", "challenge", "reply", "success1", "success2"].into_iter().zip(&RECORDED[1])
    {
        seeds.push(("auth-message", name, message.clone()));
    }
    for (name, messages) in ["null", "ffdhe2048"].into_iter().zip(&*RECORDED) {
        let framed = |message: &Vec<u8>| [&message.len().to_le_bytes()[..2], message].concat();
        seeds.push(("auth-exchange", name, messages.iter().flat_map(framed).collect()));
    }
    seeds
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::Corpus;

    #[test]
    fn the_corpus_authenticates_both_ends() {
        let corpus = Corpus::load("auth-exchange").unwrap();
        assert_eq!(corpus.inputs().iter().filter(|input| play(input) == [true; 2]).count(), 2);
    }
}
