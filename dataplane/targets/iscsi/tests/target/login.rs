//! Logins, and who may have them.

use std::time::Duration;

use basalt_iscsi::initiator::{Reply, Settings};
use basalt_iscsi::pdu::{Field, Header, flag, opcode};
use basalt_iscsi::{Access, Chap, Credential, Grant, InitiatorRule, Initiators, Netmask, Options};
use rstest::rstest;

use crate::rig::{Client, HOST, PORTAL, Rig, SLOW, Setup, TARGET, anybody, name, settings};

fn credential(name: &str, secret: &str) -> Credential {
    Credential::new(name, secret.as_bytes()).expect("the credential is valid")
}

fn initiator() -> Credential {
    credential("host", "secret-of-host")
}

fn target() -> Credential {
    credential("disk", "secret-of-disk")
}

fn with_chap(target: Option<Credential>) -> Access {
    Access { chap: Chap::new(initiator(), target).ok(), ..anybody() }
}

fn only(rule: InitiatorRule) -> Access {
    Access { initiators: Initiators::Only([(name(HOST), rule)].into()), ..Access::default() }
}

/// Sends a login request as it is given, and answers status, flags and text of the response.
fn step(client: &mut Client<'_>, flags: u8, text: &str) -> (u32, u8, String) {
    client.initiator.output.clear();
    client
        .initiator
        .send(Header::new(opcode::LOGIN | opcode::IMMEDIATE, flags, 0), text.replace(' ', "\0").as_bytes());
    let (header, text) = client.raw_pdu();
    (header.get(Field::LOGIN_STATUS) >> 16, header.flags(), String::from_utf8_lossy(&text).replace('\0', " "))
}

#[rstest]
fn chap_works_one_way_and_both_ways(
    #[values("5", "6", "8,7,5")] algorithms: &'static str,
    #[values(None, Some(target()))] proof: Option<Credential>,
) {
    let rig = Rig::new(&Setup::default());
    rig.target.set_access(with_chap(Some(target())));
    let mut client = rig.log_in(Settings {
        chap: Some((algorithms, initiator())),
        target_credential: proof,
        ..settings("")
    });
    assert_eq!(client.read(0, 1), [0; 512]);
}

#[rstest]
#[case::none(None, None)]
#[case::secret(Some(("5", credential("host", "another-secret"))), None)]
#[case::name(Some(("5", credential("other", "secret-of-host"))), None)]
#[case::algorithm(Some(("8", initiator())), None)]
#[case::not_mutual(Some(("5", initiator())), Some(target()))]
fn a_login_without_the_credential_fails(
    #[case] chap: Option<(&'static str, Credential)>,
    #[case] target_credential: Option<Credential>,
) {
    let rig = Rig::new(&Setup::default());
    rig.target.set_access(with_chap(None));
    assert_eq!(rig.login_status(Settings { chap, target_credential, ..settings("") }), 0x0201);
    assert_eq!((rig.targets.stats().logins_refused, rig.targets.stats().sessions), (1, 0));
}

#[test]
fn a_target_may_require_mutual_chap() {
    let rig = Rig::new(&Setup::default());
    let chap = Chap::new(initiator(), Some(target())).unwrap().requiring_mutual(true);
    rig.target.set_access(Access { chap: Some(chap), ..anybody() });
    let status = |target_credential| {
        rig.login_status(Settings { chap: Some(("5", initiator())), target_credential, ..settings("") })
    };
    assert_eq!([None, Some(target())].map(status), [0x0201, 0]);
}

#[test]
fn a_session_ends_with_its_grant_and_with_no_other_change() {
    let rig = Rig::new(&Setup::default());
    let grant = |netmask| {
        let portals = vec![PORTAL.parse().unwrap()];
        let grant = Grant { group: 7, portals, names: vec![(None, true)], netmasks: vec![netmask] };
        rig.target.set_access(Access { grants: Some(vec![grant]), ..anybody() });
    };
    let mut client = rig.log_in(settings(""));
    grant(Netmask::Any);
    assert_eq!(client.read(0, 1), [0; 512]);
    grant(Netmask::Prefix([198, 51, 100, 0].into(), 24));
    assert_eq!(rig.login_status(settings("")), 0x0202);
    rig.pass(Duration::from_millis(100));
    assert_eq!(rig.target.sessions(), []);
}

#[test]
fn a_wrong_secret_costs_a_second_and_delays_no_other_login() {
    let (rig, step) = (Rig::new(&Setup::default()), Duration::from_millis(300));
    rig.target.set_access(with_chap(None));
    let connect =
        |secret| rig.connect(Settings { chap: Some(("5", credential("host", secret))), ..settings("") });
    let mut wrong = connect("another-secret");
    assert_eq!(wrong.reply_within(3 * step), None);
    assert_eq!(wrong.reply_within(step), Some(Reply::Refused(0x0201)));
    drop(wrong);
    assert_eq!(connect("another-secret").reply_within(step), None);
    rig.pass(step);
    assert_eq!(rig.targets.stats().connections, 1, "hanging up frees no slot");
    assert_eq!(connect("secret-of-host").reply_within(step), Some(Reply::LoggedIn));
    rig.assert_clean();
}

#[test]
fn discovery_has_chap_for_an_initiator_that_insists() {
    let rig = Rig::new(&Setup::default());
    let discover = |insists_on_chap, credential, target_credential| {
        let chap = Some(("5", credential));
        rig.login_status(Settings { target: None, chap, insists_on_chap, target_credential, ..settings("") })
    };
    assert_eq!(discover(true, initiator(), None), 0x0201, "no target has a secret");
    rig.target.set_access(with_chap(Some(target())));
    assert_eq!([None, Some(target())].map(|proof| discover(true, initiator(), proof)), [0, 0]);
    let wrong = credential("host", "another-secret");
    assert_eq!([true, false].map(|insists| discover(insists, wrong.clone(), None)), [0x0201, 0]);
    rig.target.set_access(Access { initiators: Initiators::default(), ..with_chap(None) });
    assert_eq!((discover(true, initiator(), None), rig.target.last_refused()), (0x0201, None));
}

#[test]
fn no_step_of_chap_can_be_left_out() {
    let rig = Rig::new(&Setup::default());
    rig.target.set_access(with_chap(None));
    let names = format!("InitiatorName={HOST} TargetName={TARGET} AuthMethod=CHAP ");
    assert_eq!(step(&mut rig.connect(settings("")), 0x87, &names).0, 0x0201, "the security stage");
    let mut client = rig.connect(settings(""));
    assert_eq!(step(&mut client, 0x83, &names), (0, 0, "TargetPortalGroupTag=1 AuthMethod=CHAP ".into()));
    assert_eq!(step(&mut client, 0x87, "").0, 0x0200, "a stage that was not granted");
    let challenges = [(); 2].map(|()| {
        let mut client = rig.connect(settings(""));
        step(&mut client, 0x83, &names);
        let (_, flags, challenge) = step(&mut client, 0x83, "CHAP_A=7 ");
        assert_eq!((flags, step(&mut client, 0x83, "CHAP_N=host CHAP_R=0x ").0), (0, 0x0201), "the response");
        challenge
    });
    assert_ne!(challenges[0], challenges[1]);
}

#[test]
fn a_login_may_come_in_pieces_and_is_refused_with_its_fault() {
    let rig = Rig::new(&Setup::default());
    let mut client = rig.connect(settings(""));
    assert_eq!(
        step(&mut client, flag::CONTINUE | 4, &format!("InitiatorName={HOST} Target")),
        (0, 4, String::new())
    );
    let expected = "TargetPortalGroupTag=1 MaxRecvDataSegmentLength=131072 ";
    assert_eq!(
        step(&mut client, 0x87, &format!("Name={} ", TARGET.to_uppercase())),
        (0, 0x87, expected.into())
    );
    for (flags, text, status) in [
        (0x87, format!("TargetName={TARGET} "), 0x0207),
        (0x87, format!("InitiatorName={HOST} "), 0x0207),
        (0x87, format!("InitiatorName={HOST} SessionType=Other "), 0x0209),
        (0x87, format!("InitiatorName={HOST} TargetName={HOST} "), 0x0203),
        (0x86, format!("InitiatorName={HOST} TargetName={TARGET} "), 0x0200),
        (0x87, "no pairs".into(), 0x0200),
    ] {
        assert_eq!(step(&mut rig.connect(settings("")), flags, &text).0, status, "{text}");
    }
}

#[test]
fn nobody_is_allowed_by_default() {
    let rig = Rig::new(&Setup::default());
    rig.target.set_access(Access::default());
    assert_eq!((rig.login_status(settings("")), rig.target.last_refused()), (0x0202, Some(name(HOST))));
    rig.target.set_access(only(InitiatorRule::default()));
    assert_eq!((rig.login_status(settings("")), rig.target.last_refused()), (0, None));
}

#[test]
fn a_login_under_way_does_not_slip_past_a_change_of_access() {
    for (access, status) in [(Access::default(), 0x0202), (with_chap(None), 0x0301)] {
        let rig = Rig::new(&Setup::default());
        let mut client = rig.connect(settings(""));
        assert_eq!(step(&mut client, 0x81, &format!("InitiatorName={HOST} TargetName={TARGET} ")).0, 0);
        rig.target.set_access(access);
        assert_eq!(step(&mut client, 0x87, "").0, status);
    }
}

#[test]
fn an_initiator_whose_terms_change_is_cut_off_and_drained() {
    let rig = Rig::new(&Setup { is_slow: true, ..Setup::default() });
    let mut client = rig.log_in(settings(""));
    rig.target.set_access(only(InitiatorRule::default()));
    client.begin_write(0, &[1; 512]);
    assert_eq!((client.reply_within(SLOW / 2), client.is_closed), (None, false), "its terms are the same");
    rig.target.set_access(only(InitiatorRule { read_only: true, ..InitiatorRule::default() }));
    assert!(rig.target.is_draining());
    assert_eq!(client.pdu().0.opcode(), opcode::ASYNC);
    client.assert_closed();
    rig.pass(SLOW);
    assert!(!rig.target.is_draining());
    let mut client = rig.log_in(settings(""));
    client.begin_write(0, &[2; 512]);
    assert!(matches!(client.done(), (_, 2, sense) if sense[4] == 7), "DATA PROTECT");
}

#[test]
fn a_target_that_is_gone_says_whether_to_try_again() {
    let rig = Rig::new(&Setup {
        options: Options { awaits_targets: true, ..Options::default() },
        ..Setup::default()
    });
    let mut client = rig.log_in(settings(""));
    rig.targets.remove(&name(TARGET));
    assert_eq!(client.pdu().0.opcode(), opcode::ASYNC);
    assert_eq!(rig.login_status(settings("")), 0x0301);
    rig.targets.delete(&name(TARGET));
    assert_eq!(rig.login_status(settings("")), 0x0204);
    rig.assert_clean();
}

#[test]
fn sessions_and_connections_are_limited_but_a_session_can_be_reinstated() {
    let mut options = Options::default();
    options.connections.per_address = 34;
    let rig = Rig::new(&Setup { options, ..Setup::default() });
    let mut clients: Vec<_> = (0..32).map(|isid| rig.log_in(Settings { isid, ..settings("") })).collect();
    assert_eq!(rig.login_status(Settings { isid: 32, ..settings("") }), 0x0302);
    let _again = rig.log_in(settings(""));
    assert!(matches!(clients[0].reply(), Some(Reply::Other(header, _)) if header.opcode() == opcode::ASYNC));
    assert_eq!(rig.target.initiators().len(), 32);
    drop(clients.remove(0));
    rig.pass(SLOW);
    let _more = [(); 2].map(|()| rig.log_in(Settings { target: None, ..settings("") }));
    rig.connect(settings("")).assert_closed();
    assert_eq!(rig.targets.stats().refused, 1);
}

#[test]
fn dropping_the_portals_closes_everything() {
    let mut rig = Rig::new(&Setup { is_slow: true, ..Setup::default() });
    let portals = rig.portals.take();
    let mut client = rig.log_in(settings(""));
    client.begin_write(0, &[1; 512]);
    assert_eq!(client.reply_within(SLOW / 2), None);
    drop(portals);
    client.assert_closed();
    rig.assert_clean();
}
