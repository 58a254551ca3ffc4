//! Reverts: the exchange, its guards, and the life of the former content.

use super::played::*;
use super::*;
use basalt_model::RevertAction::{Discard, Undo};

fn to() -> RevertAction {
    RevertAction::To("before".parse().unwrap())
}

/// Cluster with volume 0 and its snapshot.
fn with_snapshot(spec: VolumeSpec) -> Played {
    with_snapshot_at(FeatureLevel::FLOOR, spec)
}

fn with_snapshot_at(level: FeatureLevel, spec: VolumeSpec) -> Played {
    let mut played = Played::at_level(level, &[512; 3]);
    played.pass(10);
    played.create(0, spec).unwrap();
    if let Some(id) = played.volume().key {
        let wrap = WrappedKey { id, check: KeyCheck([7; 16]), version: 1, wrap: "secret:1".to_owned() };
        played.ask(Mutation::ChangeKey { id, change: KeyChange::Wrapped(wrap) }).unwrap();
    }
    let snapshot = "before".parse().unwrap();
    played.ask(Mutation::CreateSnapshot { name: snapshot, uid: None, volume: name(0), adopt: None }).unwrap();
    played
}

fn act(played: &mut Played, action: RevertAction) -> Result<(), Refusal> {
    let request = played.volume().next_revert(action);
    played.ask(Mutation::RevertVolume { name: name(0), uid: None, request })?;
    played.change_leader();
    played.pass(10);
    Ok(())
}

#[test]
fn every_kind_of_volume_is_reverted_and_comes_back_at_its_present_size() {
    for (replicas, thin, encrypted) in
        [(1, true, false), (1, false, true), (3, true, true), (2, false, false)]
    {
        let mut played = with_snapshot(VolumeSpec { thin, encrypted, ..replicated(replicas) });
        let first = played.volume().id;
        for (action, mib) in [(to(), 16), (Undo, 24)] {
            played.change(VolumeChange { size: Some(Bytes(mib << 20)), ..VolumeChange::default() }).unwrap();
            let old = played.volume().clone();
            act(&mut played, action).unwrap();
            let (new, former) = (played.volume(), &played.state.volumes()[&old.id]);
            assert_eq!((played.phase().as_str(), &former.lifecycle), ("Online", &Lifecycle::Released));
            assert_eq!((&new.spec, new.size, new.key), (&old.spec, old.size, old.key));
            assert_eq!((new.kept(), new.history()), (Some(old.id), first));
            assert!(former.history() != first && former.placements().eq(old.placements()));
        }
        assert_eq!(played.volume().id, first);
    }
}

#[test]
fn a_command_takes_effect_once_and_keeps_its_stored_form() {
    let mut played = with_snapshot_at(FeatureLevel(18), replicated(1));
    act(&mut played, to()).unwrap();
    let command = played.log.iter().find(|it| matches!(it.body, Body::RevertVolume(_))).unwrap().clone();
    check_golden("command-18-revert", &command.encode().unwrap());
    check_golden("state-18-revert", &played.state.encode().unwrap());
    assert_eq!(act(&mut played, to()), Err(RevertRefusal::StillKept(name(0)).into()));
    for action in [Undo, Discard] {
        act(&mut played, action).unwrap();
        assert_eq!(played.apply(command.body.clone()), Err(RevertRefusal::Outdated.into()));
    }
}

#[test]
fn a_node_counts_until_its_detach_is_confirmed() {
    let mut played = with_snapshot(replicated(1));
    let host = Attachment {
        node: node(1),
        host_nqn: "nqn.2014-08.org.example:a".parse().unwrap(),
        host_id: HostId::from_random(1),
        read_only: false,
        vhost: false,
    };
    let set = |change| Mutation::SetAttachments { name: name(0), uid: None, change };
    let attach = set(AttachmentChange::next(0, [host].into()));
    for mutation in [attach.clone(), set(AttachmentChange::next(1, BTreeSet::new()))] {
        played.ask(mutation).unwrap();
        assert_eq!(act(&mut played, to()), Err(RevertRefusal::Open.into()));
        played.down.insert(0);
    }
    played.revive(0);
    act(&mut played, to()).unwrap();
    assert_eq!(played.ask(attach), Err(AttachmentRefusal::Overtaken.into()));
}

#[test]
fn a_restore_that_never_ends_can_only_be_undone() {
    let mut played = with_snapshot(replicated(1));
    let first = played.volume().id;
    played.down.insert(0);
    act(&mut played, to()).unwrap();
    assert_eq!(act(&mut played, Discard), Err(RevertRefusal::NotServed.into()));
    act(&mut played, Undo).unwrap();
    assert_eq!(played.volume().id, first);
}

#[test]
fn a_discard_without_a_trash_leaves_the_volume_and_its_snapshots() {
    let mut played = with_snapshot(replicated(1));
    played.ask(Mutation::SetRetention { retention: RunningTime(0) }).unwrap();
    [to(), Discard, to(), Discard].into_iter().for_each(|action| act(&mut played, action).unwrap());
    assert_eq!((played.phase().as_str(), played.state.volumes().len()), ("Online", 1));
}

#[test]
fn former_content_in_the_trash_has_the_claim_of_its_deleted_volume() {
    let mut played = with_snapshot(replicated(1));
    let record = r#"{"binding":{"namespace":"shop","claim":"db"}}"#.into();
    played.apply(Body::SetClaimRecord { name: name(0), uid: None, record }).unwrap();
    let first = played.volume().id;
    [to(), Discard].into_iter().for_each(|action| act(&mut played, action).unwrap());
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    assert_eq!(played.state.trash().find(first).unwrap().claim.as_deref(), Some("shop/db"));
}

#[test]
fn former_content_is_deleted_with_its_volume_unless_it_was_adopted() {
    for is_adopted in [false, true] {
        let mut played = with_snapshot(replicated(1));
        act(&mut played, to()).unwrap();
        if is_adopted {
            let adopt = played.volume().kept();
            played
                .ask(Mutation::CreateVolume { name: name(1), uid: None, adopt, spec: replicated(1) })
                .unwrap();
            played.ask(Mutation::ReleaseVolume { name: name(1), uid: None }).unwrap();
            assert_eq!(act(&mut played, Undo), Err(RevertRefusal::NothingKept.into()));
        }
        played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
        assert_eq!(played.state.volumes().len(), usize::from(is_adopted));
        played.create(0, replicated(1)).unwrap();
        assert!(matches!(act(&mut played, to()), Err(Refusal::Revert(RevertRefusal::OtherVolume(_)))));
    }
}
