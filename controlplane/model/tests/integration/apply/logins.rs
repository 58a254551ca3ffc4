//! Secrets of hosts and logins of attachments: what keeps them, and what ends them.

use basalt_model::{HostSecret, Login, LoginKey, Mutation, Proof};

use super::played::Played;
use super::*;

const HOST: &str = "nqn.2026-01.example:7";

fn secret(host: &str) -> HostSecret {
    HostSecret { host: host.into(), version: "u/1".into(), files: [("dhchap".into(), "text".into())].into() }
}

fn login() -> Login {
    let (keys, addresses) = (vec![LoginKey([1; 16]), LoginKey([2; 16])], Some([[10, 0, 0, 7].into()].into()));
    Login { version: 1, proof: Proof::DhChap, keys, addresses }
}

impl Played {
    /// Cluster at a level that serves volume 0 from two nodes of three.
    fn with_volume_at(level: FeatureLevel) -> Self {
        let mut played = Self::at_level(level, &[512; 3]);
        played.pass(10);
        played.create(0, played::replicated(2)).unwrap();
        played
    }

    /// Attaches these nodes, of which 0 to 2 are sockets.
    fn attach_with(&mut self, hosts: &[u8], edit: impl FnOnce(&mut AttachmentChange)) -> Result<(), Refusal> {
        let mut change = attachments::change(self.attachments().version, hosts);
        edit(&mut change);
        self.ask(Mutation::SetAttachments { name: name(0), uid: None, change })
    }

    fn attachments(&self) -> &basalt_model::Attachments {
        &self.state.volume_named(&name(0)).unwrap().attachments
    }

    fn attach_with_proofs(&mut self) -> Result<(), Refusal> {
        self.attach_with(&[7], |change| {
            change.secrets.insert("db".into(), secret("nqn.db"));
            change.logins.insert(HOST.into(), login());
        })
    }
}

#[test]
fn a_login_by_chap_waits_for_its_feature_level() {
    for (level, is_taken) in [(FeatureLevel::RELEASE_0_3, false), (FeatureLevel::PROTECTED_PODS, true)] {
        let (mut played, chap) = (Played::with_volume_at(level), Login { proof: Proof::Chap, ..login() });
        let answer = played.attach_with(&[7], |change| change.logins = [(HOST.into(), chap)].into());
        assert_eq!(answer.is_ok(), is_taken, "{answer:?}");
        assert_eq!(State::decode(&played.state.encode().unwrap()).unwrap(), played.state);
    }
}

#[test]
fn golden_level_21_stays_readable() {
    let mut played = Played::at_level(FeatureLevel::RELEASE_0_4, &[512]);
    played.pass(10);
    let mut spec = VolumeSpec { size: Bytes(8 << 20), ..VolumeSpec::default() };
    spec.settings.unsafe_write_cache = Some(true);
    played.create(0, spec).unwrap();
    played.blocks = &[512; 2];
    played.add_node(1, "");
    played.pass(1);
    let chap = Login { proof: Proof::Chap, ..login() };
    played.attach_with(&[7], |change| change.logins = [(HOST.into(), chap)].into()).unwrap();
    for (file, mark) in [("create", "replicas_rise"), ("raise", "\"raise\""), ("chap", "\"chap\"")] {
        let mut commands = played.log.iter().map(|command| command.encode().unwrap());
        let bytes = commands.find(|bytes| String::from_utf8_lossy(bytes).contains(mark)).expect(mark);
        check_golden(&format!("command-21-{file}"), &bytes);
        assert!(played.log.contains(&Command::decode(&bytes).unwrap()));
    }
    check_golden("state-21", &played.state.encode().unwrap());
    assert_eq!(State::decode(&played.state.encode().unwrap()).unwrap(), played.state);
}

#[test]
fn a_login_ends_with_its_attachment_and_a_secret_when_it_is_removed() {
    let mut played = Played::with_volume_at(FeatureLevel(13));
    played.attach_with_proofs().unwrap();
    let command = played.log.iter().rfind(|command| matches!(command.body, Body::SetAttachments { .. }));
    check_golden("command-13-logins", &command.unwrap().encode().unwrap());
    check_golden("state-13-logins", &played.state.encode().unwrap());
    assert_eq!(State::decode(&played.state.encode().unwrap()).unwrap(), played.state);
    assert!(!played.state.volume_named(&name(0)).unwrap().blank);

    played.attach_with(&[7, 8], |_| ()).unwrap();
    for n in 0..2 {
        let hosts = played.state.desired(&node(n)).unwrap().volumes[0].attached.clone();
        assert_eq!((&hosts.logins[HOST], &hosts.secrets["db"]), (&login(), &secret("nqn.db")));
    }
    played.attach_with(&[8], |_| ()).unwrap();
    assert_eq!((played.attachments().logins.len(), played.attachments().secrets.len()), (0, 1));
    played.attach_with(&[8], |change| change.removed_secrets = ["db".into()].into()).unwrap();
    assert!(played.attachments().secrets.is_empty());
}

#[test]
fn the_next_owner_of_a_volume_inherits_no_host() {
    for ending in [
        Mutation::ReleaseVolume { name: name(0), uid: None },
        Mutation::DeleteVolume { name: name(0), uid: None, retention: None },
    ] {
        let mut played = Played::with_volume_at(FeatureLevel::FLOOR);
        played.attach_with(&[], |change| change.secrets = [("db".into(), secret("nqn.db"))].into()).unwrap();
        let adopt = Some(played.state.volume_named(&name(0)).unwrap().id);
        played.ask(ending).unwrap();
        played.pass(1);
        played
            .ask(Mutation::CreateVolume { name: name(0), uid: None, adopt, spec: played::replicated(2) })
            .unwrap();
        assert!(played.attachments().secrets.is_empty());
    }
}

#[test]
fn only_a_socket_that_opens_gets_a_key() {
    let mut played = Played::with_volume_at(FeatureLevel::FLOOR);
    // An old release has opened this socket without a key.
    let change = attachments::change(played.attachments().version, &[1]);
    played.apply(Body::SetAttachments { name: name(0), uid: None, change }).unwrap();
    played.pass(0);
    let key_of = |played: &Played, n| played.state.desired(&node(n)).unwrap().sockets[0].key;
    played.attach_with(&[1, 2], |_| ()).unwrap();
    let key = key_of(&played, 2).unwrap();
    played.attach_with(&[0, 1, 2], |_| ()).unwrap();
    assert_eq!([key_of(&played, 1), key_of(&played, 2)], [None, Some(key)]);
    assert_ne!(key_of(&played, 0).unwrap(), key);
    let hosts = played.state.desired(&node(0)).unwrap().volumes[0].attached.clone();
    assert_eq!(hosts.logins["nqn.2026-01.example:2"].keys, [key]);
}

#[test]
fn the_key_of_a_socket_rotates_in_steps_that_either_node_may_hear_first() {
    const DAY: u64 = 24 * 3_600_000;
    let mut played = Played::with_volume_at(FeatureLevel::FLOOR);
    played.attach_with(&[2], |_| ()).unwrap();
    played.tick(1);
    let (mut random, version) = (basalt_clock::SeededRandom::new(1), played.attachments().version);
    let mut step = |played: &Played, day: u64, silent: &[u8]| {
        let silent = silent.iter().copied().map(node).collect();
        played.state.rotate_socket_keys(Timestamp(day * DAY + day % 3), &silent, &mut random)
    };
    let keys = |played: &Played| {
        let accepted = played.attachments().logins["nqn.2026-01.example:2"].keys.clone();
        (played.state.desired(&node(2)).unwrap().sockets[0].key.unwrap(), accepted)
    };
    let mut used = vec![keys(&played).0];
    // The last step follows a clock that was set back.
    for day in [100, 104, 108, 112, 116, 50] {
        let (old_key, old_accepted) = keys(&played);
        assert_eq!([step(&played, day, &[0]), step(&played, day, &[2])], [None, None], "a node is silent");
        let body = step(&played, day, &[]).unwrap();
        let command = Command::new(Timestamp(1), None, body.clone());
        let mut unconfirmed = played.state.clone();
        unconfirmed.apply(Revision(unconfirmed.revision().0 + 1), &command).result.unwrap();
        let mut other = basalt_clock::SeededRandom::new(2);
        assert_eq!(unconfirmed.rotate_socket_keys(Timestamp(999 * DAY), &[].into(), &mut other), None);
        played.apply(body).unwrap();
        played.tick(1);
        let (key, accepted) = keys(&played);
        assert!(accepted.contains(&old_key) && old_accepted.contains(&key));
        assert_eq!(step(&played, day + 3, &[]), None);
        used.push(key);
    }
    used.dedup();
    assert_eq!((used.len(), played.attachments().version), (4, version));
    assert!(used[..2].iter().all(|key| !keys(&played).1.contains(key)));
}

#[test]
fn proofs_that_no_target_could_use_are_refused() {
    let mut played = Played::with_volume_at(FeatureLevel::FLOOR);
    played.attach_with_proofs().unwrap();
    let edits: [fn(&mut AttachmentChange); 4] = [
        |change| drop(change.secrets.insert("twin".into(), secret("nqn.db"))),
        |change| {
            drop(change.secrets.insert("db".into(), HostSecret { files: [].into(), ..secret("nqn.db") }))
        },
        |change| change.secrets = (0..128).map(|n| (n.to_string(), secret(&n.to_string()))).collect(),
        |change| drop(change.logins.insert(HOST.into(), Login { keys: Vec::new(), ..login() })),
    ];
    for edit in edits {
        assert_eq!(played.attach_with(&[7], edit), Err(AttachmentRefusal::InvalidProofs.into()));
    }
}
