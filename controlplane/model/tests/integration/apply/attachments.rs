//! Attachments: when they end, what they hold up, and which volumes are blank.

use super::*;

/// Changes of attachments, for random sequences.
pub(super) fn any_body() -> impl Strategy<Value = Body> {
    (0..3_u8, 0..3_u8, 0..2_u64, prop::collection::vec(0..3_u8, 0..3)).prop_map(|(n, o, replaces, hosts)| {
        Body::SetAttachments { name: name(n), uid: uid(o), change: change(replaces, &hosts) }
    })
}

/// Attachment of a node. Nodes 0 to 2, which random sequences use, ask for sockets.
fn host(n: u8) -> Attachment {
    let host_nqn = format!("nqn.2026-01.example:{n}").parse().unwrap();
    Attachment {
        node: node(n),
        host_nqn,
        host_id: HostId::from_random(n.into()),
        read_only: false,
        vhost: n < 3,
    }
}

pub(super) fn change(replaces: u64, hosts: &[u8]) -> AttachmentChange {
    let attachments = hosts.iter().copied().map(host).collect();
    AttachmentChange::next(replaces, attachments)
}

fn set(change: AttachmentChange) -> Body {
    Body::SetAttachments { name: name(1), uid: uid(1), change }
}

fn allow(hosts: &[&str]) -> Body {
    let allowed_hosts = Some(AllowedHosts(hosts.iter().map(|host| host.parse().unwrap()).collect()));
    Body::UpdateVolume {
        name: name(1),
        uid: uid(1),
        change: VolumeChange { allowed_hosts, ..VolumeChange::default() },
    }
}

fn volume(state: &State) -> &Volume {
    state.volume_named(&name(1)).unwrap()
}

/// Report that the present list is in effect.
fn confirmation(state: &State) -> Body {
    let attached_revision = state.desired(&node(1)).unwrap().volumes[0].attached.revision.map(Revision);
    report(1, 1, 1, 100, [(volume(state).id, VolumeObserved { attached_revision, ..seen_online() })].into())
}

fn confirm(state: &mut State) {
    accept(state, confirmation(state));
}

#[track_caller]
fn accept(state: &mut State, body: Body) {
    apply(state, body).result.unwrap();
}

#[track_caller]
fn refusal(state: &mut State, body: Body) -> AttachmentRefusal {
    match apply(state, body).result {
        Err(Refusal::Attachment(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

fn served_at(level: FeatureLevel) -> State {
    let mut state = ready_at(level);
    accept(&mut state, create(1, 1, 1, 1, 10, false));
    confirm(&mut state);
    state
}

fn served() -> State {
    served_at(FeatureLevel::FLOOR)
}

#[test]
fn only_a_report_of_the_present_list_ends_a_detach() {
    let mut state = served();
    accept(&mut state, set(change(0, &[7])));
    let late = confirmation(&state);
    accept(&mut state, set(change(1, &[8])));
    accept(&mut state, late);
    let has = &volume(&state).attachments;
    assert_eq!((&has.detaching, &has.attaching), (&[host(7)].into(), &[host(8)].into()));
    confirm(&mut state);
    let has = &volume(&state).attachments;
    assert_eq!((has.all().count(), &has.attached), (1, &[host(8)].into()));
    assert_eq!(refusal(&mut state, set(change(0, &[7]))), AttachmentRefusal::Overtaken);
}

#[test]
fn a_volume_ends_only_after_its_last_detach() {
    for end in [
        Body::DeleteVolume { name: name(1), uid: uid(1), retention: None },
        Body::ReleaseVolume { name: name(1), uid: uid(1) },
    ] {
        let mut state = served();
        for step in [change(0, &[7]), change(1, &[])] {
            accept(&mut state, set(step));
            assert_eq!(
                refusal(&mut state, end.clone()).to_string(),
                "volume v1 is attached to n7: detach it first"
            );
            confirm(&mut state);
        }
        accept(&mut state, end);
    }
}

#[test]
fn a_detach_waits_for_a_silent_node_until_its_disks_are_declared_lost() {
    let mut state = served();
    accept(&mut state, set(change(0, &[7, 8])));
    accept(
        &mut state,
        Body::SetNodeLiveness { node: node(1), liveness: Liveness::Lost { since: Timestamp(2) } },
    );
    accept(&mut state, set(change(1, &[8])));
    assert_eq!(volume(&state).attachments.all().count(), 2);
    accept(&mut state, Body::AbandonNode { name: node(1) });
    assert_eq!(volume(&state).attachments.all().count(), 1);
    accept(&mut state, set(change(2, &[])));
    assert_eq!(volume(&state).attachments.all().count(), 0);
}

#[test]
fn a_host_is_never_both_allowed_and_attached() {
    for allowed in ["*", host(7).host_nqn.as_str()] {
        let both = [allow(&[allowed]), set(change(0, &[7]))];
        for first in 0..2 {
            let mut state = served();
            accept(&mut state, both[first].clone());
            assert!(matches!(
                refusal(&mut state, both[1 - first].clone()),
                AttachmentRefusal::AllowedAnyway { .. }
            ));
        }
    }
}

#[test]
fn hosts_that_the_target_cannot_tell_apart_are_refused() {
    for twin in [
        Attachment { node: node(7), ..host(8) },
        Attachment { host_nqn: host(7).host_nqn, ..host(8) },
        Attachment { host_id: host(7).host_id, ..host(8) },
        Attachment { host_nqn: "*".parse().unwrap(), ..host(8) },
    ] {
        let twins = AttachmentChange { attachments: [host(7), twin].into(), ..change(0, &[]) };
        assert!(matches!(refusal(&mut served(), set(twins)), AttachmentRefusal::Ambiguous { .. }));
    }
}

#[test]
fn a_volume_that_may_hold_data_is_never_blank_again() {
    let adopt = || create(1, 2, 1, 1, 10, true);
    for history in [
        [set(AttachmentChange { initialized: true, ..change(0, &[]) }), set(change(1, &[]))],
        [allow(&["*"]), allow(&[])],
        [Body::ReleaseVolume { name: name(1), uid: uid(1) }, adopt()],
        [Body::DeleteVolume { name: name(1), uid: uid(1), retention: None }, adopt()],
    ] {
        let mut state = served();
        assert!(volume(&state).blank);
        history.iter().for_each(|body| accept(&mut state, body.clone()));
        assert!(!volume(&state).blank, "{history:?}");
    }
}

#[test]
fn nothing_of_level_6_is_kept_below_it() {
    let mut state = served_at(FeatureLevel(5));
    let Body::ReportNode(mut seen) = confirmation(&state) else { unreachable!() };
    seen.observed.as_mut().unwrap().blank_disks.insert("/spare".parse().unwrap(), Bytes(1));
    assert_eq!(state.news(&seen), None);
    accept(&mut state, Body::SetFeatureLevel { level: FeatureLevel(6) });
    assert!(state.news(&seen).is_some());
    accept(&mut state, set(change(0, &[7])));
    assert!(!volume(&state).blank);
}

#[test]
fn a_claim_is_recorded_only_for_the_owner() {
    let record =
        |owner, record: &str| Body::SetClaimRecord { name: name(1), uid: uid(owner), record: record.into() };
    let mut state = served_at(FeatureLevel(11));
    assert!(apply(&mut state, record(2, "{}")).result.is_err());
    assert!(apply(&mut state, record(1, &"x".repeat(Volume::CLAIM_RECORD_BYTES_MAX + 1))).result.is_err());
    let command = Command::new(Timestamp(5), None, record(1, r#"{"binding":null}"#));
    assert_eq!(state.apply(Revision(30), &command).changes, [Change::Volume(volume(&state).id)]);
    check_golden("command-11-claim", &command.encode().unwrap());
    check_golden("state-11-claim", &state.encode().unwrap());
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);

    accept(&mut state, Body::ReleaseVolume { name: name(1), uid: uid(1) });
    accept(&mut state, create(1, 2, 1, 1, 10, true));
    assert_eq!(volume(&state).claim_record, None, "the claim was that of the earlier owner");
}

/// The bytes of level 6. A later version must still read them.
#[test]
fn golden_attachments_stay_readable() {
    let mut state = served_at(FeatureLevel(6));
    accept(&mut state, set(change(0, &[7, 8])));
    confirm(&mut state);
    let command = Command::new(Timestamp(5), None, set(change(1, &[8, 9])));
    state.apply(Revision(30), &command).result.unwrap();
    check_golden("command-6", &command.encode().unwrap());
    check_golden("state-6", &state.encode().unwrap());
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}

#[test]
fn vacant_disks_are_stored_from_level_11_on() {
    let mut state = served_at(FeatureLevel(10));
    let Body::ReportNode(mut seen) = confirmation(&state) else { unreachable!() };
    let disk = basalt_model::VacantDisk { model: "M 1".into(), paths: ["/dev/sdb".into()].into() };
    seen.observed.as_mut().unwrap().vacant_disks.insert("/spare".parse().unwrap(), disk);
    assert!(state.news(&seen).and_then(|news| news.observed).is_none());
    accept(&mut state, Body::SetFeatureLevel { level: FeatureLevel(11) });
    let command = Command::new(Timestamp(5), None, Body::ReportNode(state.news(&seen).unwrap()));
    state.apply(Revision(30), &command).result.unwrap();
    assert_eq!(state.nodes()[&seen.node].observed.vacant_disks.len(), 1);
    check_golden("command-11-vacant-disks", &command.encode().unwrap());
    assert_eq!(Command::decode(&command.encode().unwrap()).unwrap(), command);
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}
