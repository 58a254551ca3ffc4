//! A restored control plane, and the disks that are ahead of it. The simulator's scenario `everything` has
//! the nodes' part.

use basalt_model::{Incarnation, NewerCopy, RevertAction};

use super::played::*;
use super::*;

impl Played {
    /// Returns what node 0 has stored of the present content of volume 0.
    fn stored(&self) -> (VolumeId, NewerCopy) {
        let id = self.volume().id;
        let order = self.state.desired(&node(0)).unwrap().volumes.into_iter().find(|it| it.id == id).unwrap();
        let (generation, size, name, provenance) =
            (order.generation, order.size, order.name, order.provenance);
        (id, NewerCopy { generation, size, name, provenance })
    }

    fn restore(&mut self, copy: State) {
        self.state = copy;
        self.apply(Body::StartIncarnation { incarnation: Incarnation(2) }).unwrap();
    }

    /// Has node 0 report a copy. The state must have nothing left to learn from it then.
    fn learn(&mut self, (id, copy): (VolumeId, NewerCopy)) {
        self.say(0, |said| said.newer = [(id, copy)].into());
        let Body::ReportNode(said) = &self.log.last().unwrap().body else { unreachable!() };
        assert_eq!(self.state.news(said), None);
    }

    fn revert_by(&mut self, action: RevertAction) {
        let (request, uid) = (self.volume().next_revert(action), self.volume().uid.clone());
        self.ask(Mutation::RevertVolume { name: name(0), uid, request }).unwrap();
        self.pass(1);
    }
}

fn closed(level: FeatureLevel) -> Played {
    let mut played = Played::of_level(level, 1);
    played.create(0, VolumeSpec { allowed_hosts: AllowedHosts::default(), ..volume_spec(8) }).unwrap();
    played
}

fn grown(played: &mut Played, mib: u64) {
    played.change(VolumeChange { size: Some(Bytes(mib << 20)), ..VolumeChange::default() }).unwrap();
}

#[test]
fn an_only_copy_gets_a_generation_that_its_node_takes_and_keeps_its_size() {
    let mut played = closed(FeatureLevel::RELEASE_0_3);
    let copy = played.state.clone();
    [9, 10].into_iter().for_each(|mib| grown(&mut played, mib));
    let stored = played.stored();
    played.restore(copy);
    assert!(played.volume().generation > stored.1.generation.0);
    played.learn(stored);
    assert_eq!((played.volume().size, played.volume().footprint), (Bytes(10 << 20), Bytes(10 << 20)));
    let command = played.log.last().unwrap();
    check_golden("command-20-newer", &command.encode().unwrap());
    assert_eq!(Command::decode(&command.encode().unwrap()).unwrap(), *command);
}

#[test]
fn nothing_is_learnt_below_level_20() {
    let mut played = closed(FeatureLevel(19));
    let copy = played.state.clone();
    grown(&mut played, 9);
    let stored = played.stored();
    played.restore(copy);
    played.learn(stored);
    assert_eq!((played.volume().generation, played.volume().size), (1, Bytes(8 << 20)));
}

#[test]
fn a_volume_that_has_left_the_trash_gets_its_name_and_owner_back() {
    let mut played = closed(FeatureLevel::RELEASE_0_3);
    let Volume { id, uid, spec, .. } = played.volume().clone();
    played.ask(Mutation::DeleteVolume { name: name(0), uid, retention: None }).unwrap();
    let (copy, uid) = (played.state.clone(), Some("second".parse().unwrap()));
    played.ask(Mutation::CreateVolume { name: name(0), uid: uid.clone(), adopt: Some(id), spec }).unwrap();
    let stored = played.stored();
    played.restore(copy);
    played.learn(stored);
    assert_eq!((played.volume().id, &played.volume().uid), (id, &uid));
    assert!(played.state.trash().entries().is_empty());
}

#[test]
fn a_volume_that_another_owner_has_adopted_is_closed_to_the_hosts_of_the_first() {
    // A list that is too long for the provenance waits for the operator.
    for (count, is_learnt) in [(1, true), (AllowedHosts::MAX, false)] {
        let mut played = Played::of_level(FeatureLevel::RELEASE_0_3, 1);
        let allowed_hosts = AllowedHosts(["*".parse().unwrap()].into());
        played.create(0, VolumeSpec { allowed_hosts, ..volume_spec(8) }).unwrap();
        let (copy, Volume { id, uid, .. }) = (played.state.clone(), played.volume().clone());
        played.ask(Mutation::ReleaseVolume { name: name(0), uid }).unwrap();
        let uid = Some("second".parse().unwrap());
        let host = |number| format!("nqn.2026-01.com.example:host-{number}").parse().unwrap();
        let hosts = AllowedHosts((0..count).map(host).collect());
        let spec = VolumeSpec { allowed_hosts: hosts.clone(), ..volume_spec(8) };
        played
            .ask(Mutation::CreateVolume { name: name(0), uid: uid.clone(), adopt: Some(id), spec })
            .unwrap();
        let stored = played.stored();
        played.restore(copy);
        assert!(stored.1.provenance.as_ref().unwrap().is_ahead_of(played.stored().1.provenance.as_ref()));
        played.learn(stored.clone());
        let expected = if is_learnt { hosts } else { AllowedHosts::default() };
        assert_eq!((&played.volume().uid, &played.volume().spec.allowed_hosts), (&uid, &expected));
        assert_eq!(played.stored().1.provenance == stored.1.provenance, is_learnt);
    }
}

#[test]
fn a_forgotten_undo_is_repeated_and_the_discarded_content_is_only_released() {
    let mut played = closed(FeatureLevel::RELEASE_0_3);
    played
        .ask(Mutation::CreateSnapshot { name: snapshot_name(1), uid: None, volume: name(0), adopt: None })
        .unwrap();
    played.revert_by(RevertAction::To(snapshot_name(1)));
    let (copy, discarded) = (played.state.clone(), played.volume().id);
    played.revert_by(RevertAction::Undo);
    played.revert_by(RevertAction::Discard);
    let (stored, lost) = (played.stored(), played.volume().clone());
    played.restore(copy);
    played.learn(stored);
    let volume = played.volume();
    assert_eq!((volume.id, &volume.uid, &volume.reverts), (lost.id, &lost.uid, &lost.reverts));
    assert_eq!(played.state.volumes()[&discarded].lifecycle, Lifecycle::Released);
}
