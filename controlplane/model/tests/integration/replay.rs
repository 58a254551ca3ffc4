//! Comparison with release 0.3.0: each entry of a log must have the effect that it had there.
//!
//! The logs are lines of text in a gzip file. Each log begins with the line `NAME STATE`, and each entry is a
//! line `REVISION CHECKSUMS COMMAND`. The state and the command are the JSON of encoding 1. The checksums are
//! those that release 0.3.0 gave for the [`PARTS`] after the entry: CRC-32 in hexadecimal, joined by commas.
//! A part with an empty checksum is not compared: a large state has checksums only at intervals, and no
//! desired state is sent below level 20.

use basalt_model::{Change, Command, FeatureLevel, Outcome, Revision, SentStates, State};
use flate2::{Crc, read::MultiGzDecoder};
use std::fs::File;
use std::io::{BufRead, BufReader};

/// Function that returns one effect of an entry as JSON.
type Part = fn(&State, &Outcome) -> String;

const PARTS: [(&str, Part); 3] = [("result", result), ("state", stored), ("desired states", desired)];

#[test]
fn logs_have_the_effect_that_they_had_in_release_0_3() {
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/logs-0.3.0.gz");
    let path = std::env::var_os("BASALT_REPLAY_LOGS").unwrap_or(golden.into());
    let (mut log, mut state) = (String::new(), State::new());
    let (mut entries, mut sent) = (0, SentStates::default());
    for line in BufReader::new(MultiGzDecoder::new(File::open(path).unwrap())).lines() {
        let line = line.unwrap();
        let (head, rest) = line.split_once(' ').unwrap();
        let Ok(revision) = head.parse() else {
            (log, state) = (head.to_owned(), State::decode(&encoded(rest)).unwrap());
            sent = SentStates::default();
            continue;
        };
        let (checksums, command) = rest.split_once(' ').unwrap();
        let before = state.clone();
        let outcome = state.apply(Revision(revision), &Command::decode(&encoded(command)).unwrap());
        crate::changes::check(&before, &state, &outcome);
        sent.note_changes(&state, &outcome.changes);
        for change in &outcome.changes {
            if let Change::Desired(name) = change {
                assert_eq!(
                    sent.next_whole(&state, name),
                    state.desired(name),
                    "log {log}, revision {revision}"
                );
            }
        }
        for ((name, part), expected) in PARTS.iter().zip(checksums.split(',')) {
            if !expected.is_empty() {
                let found = part(&state, &outcome);
                assert!(
                    checksum(&found) == expected,
                    "log {log}, revision {revision}: release 0.3.0 differs in the {name} after\n{command}\n\
                     This release gives\n{found}"
                );
            }
        }
        entries += 1;
    }
    assert!(entries > 0, "the file holds no entry");
}

/// Returns the answer to the client. Below the floor no client waits for it, so the reason of a refusal is
/// left out.
fn result(state: &State, outcome: &Outcome) -> String {
    let has_clients = state.level() >= FeatureLevel::FLOOR;
    let result = outcome.result.as_ref().map_err(|refusal| has_clients.then_some(refusal));
    serde_json::to_string(&(result, outcome.repeated)).unwrap()
}

fn stored(state: &State, _: &Outcome) -> String {
    String::from_utf8(state.encode().unwrap().split_off(1)).unwrap()
}

fn desired(state: &State, _: &Outcome) -> String {
    let all: Vec<_> = state.nodes().keys().map(|name| state.desired(name)).collect();
    serde_json::to_string(&all).unwrap()
}

fn encoded(json: &str) -> Vec<u8> {
    [&[1], json.as_bytes()].concat()
}

fn checksum(text: &str) -> String {
    let mut crc = Crc::new();
    crc.update(text.as_bytes());
    format!("{:08x}", crc.sum())
}
