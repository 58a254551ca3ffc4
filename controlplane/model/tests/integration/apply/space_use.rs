//! Measured space of volumes and snapshots in pools of 1000 MiB, and the snapshots that give way.

use basalt_model::{ImportRequest, Snapshot, SpaceReport};

use super::played::*;
use super::*;

impl Played {
    fn id_of(&self, snapshot: u8) -> VolumeId {
        self.state.snapshot_named(&snapshot_name(snapshot)).unwrap().id
    }

    /// Applies a report of a node that has nothing but what `change` adds.
    pub(super) fn say(&mut self, n: u8, change: impl FnOnce(&mut ReportNode)) {
        let Body::ReportNode(mut said) = report(n, n, 1, 1_000, BTreeMap::new()) else { unreachable!() };
        said.observed = None;
        change(&mut said);
        self.apply(Body::ReportNode(said)).unwrap();
    }

    fn measure(&mut self, n: u8, id: VolumeId, charged_mib: u64, exclusive_mib: u64) {
        let space = SpaceReport { charged: charged_mib << 20, exclusive: exclusive_mib << 20, reserved: 0 };
        self.say(n, |said| said.space = [(id, space)].into());
    }

    /// Takes snapshot `n` of volume 0, for a backup or for a user.
    fn take_for(&mut self, n: u8, is_internal: bool) -> Result<VolumeId, Refusal> {
        let uid = is_internal.then(|| Snapshot::INTERNAL_OWNER.parse().unwrap());
        self.ask(Mutation::CreateSnapshot { name: snapshot_name(n), uid, volume: name(0), adopt: None })?;
        Ok(self.id_of(n))
    }

    fn take_base(&mut self, n: u8) -> VolumeId {
        let id = self.take_for(n, true).unwrap();
        self.apply(Body::MarkExpendable { id }).unwrap();
        id
    }

    fn is_expendable_on(&self, n: u8, id: VolumeId) -> bool {
        self.state.desired(&node(n)).unwrap().volumes.iter().any(|it| it.id == id && it.expendable)
    }

    fn with_snapshots_mib(&self) -> Vec<(u8, u64)> {
        let all = self.state.space_of(self.volume().id).into_iter();
        all.map(|space| (number(&space.placement.node), space.with_snapshots.0 >> 20)).collect()
    }
}

#[test]
fn no_space_is_stored_below_the_floor_and_nodes_learn_of_the_raise() {
    let mut played = Played::of_level(FeatureLevel(19), 1);
    played.thin(0, 0, 100, 50);
    let volume = played.volume().id;
    played.take_for(1, true).unwrap();
    played.measure(0, volume, 50, 0);
    let stored = String::from_utf8(played.state.encode().unwrap()).unwrap();
    assert!(!stored.contains("\"space\"") && !stored.contains("expendable"), "{stored}");
    let before = played.state.desired(&node(0)).unwrap();
    assert!(before.volumes.iter().all(|it| !it.in_backup));

    played.ask(Mutation::SetFeatureLevel { level: FeatureLevel::RELEASE_0_3 }).unwrap();
    let after = played.state.desired(&node(0)).unwrap();
    assert!(after.allocate_by_chunk && after.revision > before.revision);
}

#[test]
fn pools_log_checksums_from_level_21_on() {
    let mut played = Played::of_level(FeatureLevel::RELEASE_0_3, 1);
    let before = played.state.desired(&node(0)).unwrap();
    played.ask(Mutation::SetFeatureLevel { level: FeatureLevel::CHECKSUM_LOG }).unwrap();
    let after = played.state.desired(&node(0)).unwrap();
    assert!(!before.log_checksums && after.log_checksums && after.revision > before.revision);
}

#[test]
fn a_volume_takes_its_charge_and_those_of_its_snapshots_in_each_pool() {
    let mut played = Played::of(3);
    played.create(0, VolumeSpec { thin: true, ..replicated(2) }).unwrap();
    let (volume, snapshot) = (played.volume().id, played.take_for(1, false).unwrap());
    let other = played.replicas()[1];
    for (n, mib) in [(other, 6), (0, 5), (3 - other, 4)] {
        played.measure(n, volume, mib, 1);
    }
    played.measure(0, snapshot, 2, 2);
    assert_eq!(played.with_snapshots_mib(), [(0, 7), (other, 6)], "a node without a replica does not count");
    assert_eq!(played.volume().modified, played.state.revision(), "watchers learn of a snapshot's charge");
    assert_eq!(played.state.space_of(snapshot)[0].exclusive, Bytes(2 << 20));
    played.change_leader();

    played.apply(Body::DeleteSnapshot { name: snapshot_name(1), uid: None }).unwrap();
    assert_eq!(played.volume().modified, played.state.revision());
    played.count(1).unwrap();
    assert_eq!(played.with_snapshots_mib(), [(0, 5)]);
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    assert_eq!(played.state.measured_ids(None).count(), 0);
}

#[test]
fn a_replica_goes_only_where_its_volume_fits_with_its_snapshots() {
    for (snapshot_mib, replicas) in [(50, vec![0, 1]), (300, vec![0])] {
        let mut played = Played::of(2);
        played.thin(0, 0, 300, 300);
        played.thin(1, 1, 500, 500);
        played.take(1, 300, 300 - snapshot_mib);
        played.measure(0, played.volume().id, 300, snapshot_mib);
        played.measure(0, played.id_of(1), snapshot_mib, snapshot_mib);
        played.count(2).unwrap();
        played.pass(1);
        assert_eq!(played.nodes_of(0), replicas, "with a snapshot of {snapshot_mib} MiB");
    }
}

#[test]
fn only_the_snapshot_of_a_backup_becomes_expendable() {
    let mut played = Played::of(1);
    played.thin(0, 0, 100, 50);
    let own = played.take_for(1, false).unwrap();
    let (size, spec) = (Bytes(8 << 20), volume_spec(8));
    let request =
        ImportRequest { volume: name(5), spec, size, block_size: 512, data: size, key: None, base: None };
    let uid = Some(Snapshot::INTERNAL_OWNER.parse().unwrap());
    played.ask(Mutation::ImportSnapshot { name: snapshot_name(2), uid: uid.clone(), request }).unwrap();
    for id in [own, played.id_of(2)] {
        assert!(played.apply(Body::MarkExpendable { id }).is_err() && !played.is_expendable_on(0, id));
    }
    played.apply(Body::MarkExpendable { id: VolumeId::from_random(77) }).unwrap();

    let base = played.take_base(3);
    assert!(played.is_expendable_on(0, base));
    played.down.insert(0);
    played.create(1, VolumeSpec { source: Some(snapshot_name(3)), ..volume_spec(100) }).unwrap();
    assert!(!played.is_expendable_on(0, base), "a restore reads it");
    played.revive(0);
    assert!(played.is_expendable_on(0, base));
    played.ask(Mutation::ReleaseSnapshot { name: snapshot_name(3), uid }).unwrap();
    assert!(!played.is_expendable_on(0, base), "a user may adopt it");
}

#[test]
fn a_base_that_one_pool_has_deleted_goes_everywhere() {
    for replicas in [1, 3] {
        let mut played = Played::of(3);
        played.create(0, VolumeSpec { thin: true, ..replicated(replicas) }).unwrap();
        let base = played.take_base(1);
        assert!((0..replicas).all(|n| played.is_expendable_on(n, base)));
        let mut seen = played.state.last_report(&node(0), base).unwrap().clone();
        seen.health = VolumeHealth::Unavailable { reason: "Expended".into(), message: String::new() };
        played.say(0, |said| said.volumes = [(base, seen)].into());
        for n in 0..replicas {
            let desired = played.state.desired(&node(n)).unwrap();
            assert_eq!((desired.volumes.len(), desired.tombstones[0].volume), (1, base));
        }
        played.pass(10);
        assert!(played.state.snapshots().is_empty() && played.state.trash().entries().is_empty());
        assert_eq!(played.phase(), "Online");
        played.change_leader();
    }
}

#[test]
fn a_base_gives_way_to_a_snapshot_of_a_thick_volume_only_if_it_must() {
    let mut played = Played::of(1);
    played.create(0, volume_spec(300)).unwrap();
    let base = played.take_base(1);
    played.take_for(2, false).unwrap();
    assert!(played.is_expendable_on(0, base));
    played.take_for(3, false).unwrap();
    assert!(!played.state.snapshots().contains_key(&base));
    assert!(matches!(played.take_for(4, true), Err(Refusal::PoolTooSmall { .. })));
}

#[test]
fn a_base_gives_way_to_a_snapshot_of_a_thin_volume_only_if_that_helps() {
    let mut played = Played::of(1);
    played.thin(0, 0, 500, 500);
    let base = played.take_base(1);
    played.data.insert(snapshot_name(1).to_string(), 400);
    played.pass(0);
    played.measure(0, base, 400, 10);
    assert!(matches!(played.take_for(2, false), Err(Refusal::PoolNearFull { .. })));
    assert!(played.is_expendable_on(0, base));
    played.measure(0, base, 400, 400);
    played.take_for(2, false).unwrap();
    assert!(!played.state.snapshots().contains_key(&base));
}

#[test]
fn a_base_gives_way_to_a_thick_volume_and_to_growth_only_if_they_fit_then() {
    for (replicas, grows) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut played = Played::of(usize::from(replicas));
        let spec = |mib| VolumeSpec { replicas, ..volume_spec(mib) };
        played.create(0, spec(400)).unwrap();
        let base = played.take_for(1, true).unwrap();
        let ask = |played: &mut Played, mib: u64| match grows {
            true => {
                played.change(VolumeChange { size: Some(Bytes((400 + mib) << 20)), ..Default::default() })
            }
            false => played.create(1, spec(mib)),
        };
        assert!(ask(&mut played, 300).is_err(), "a backup still reads the snapshot");
        played.apply(Body::MarkExpendable { id: base }).unwrap();
        ask(&mut played, 700).unwrap_err();
        played.create(2, VolumeSpec { source: Some(snapshot_name(1)), ..spec(400) }).unwrap_err();
        assert!(played.is_expendable_on(0, base));
        ask(&mut played, 300).unwrap();
        assert!(!played.state.snapshots().contains_key(&base));
        played.change_leader();
    }
}

#[test]
fn a_new_volume_prefers_a_pool_where_no_base_gives_way() {
    let mut played = Played::of(2);
    played.create(0, volume_spec(400)).unwrap();
    played.create(1, volume_spec(600)).unwrap();
    let base = played.take_base(1);
    played.create(2, volume_spec(300)).unwrap();
    assert!(played.is_expendable_on(0, base));
}

#[test]
fn the_snapshot_of_an_unfinished_backup_names_the_pool_that_has_deleted_it() {
    for replicas in [1, 3] {
        let mut played = Played::of(3);
        played.create(0, VolumeSpec { thin: true, ..replicated(replicas) }).unwrap();
        played.take_for(1, false).unwrap();
        let (id, last) = (played.take_for(2, true).unwrap(), replicas - 1);
        let desired = played.state.desired(&node(last)).unwrap().volumes;
        assert_eq!(Vec::from_iter(desired.iter().filter(|it| it.in_backup).map(|it| it.id)), [id]);
        let mut seen = played.state.last_report(&node(last), id).unwrap().clone();
        seen.health = VolumeHealth::Unavailable { reason: "Expended".into(), message: String::new() };
        played.say(last, |said| said.volumes = [(id, seen)].into());
        let state = format!("{:?}", played.state.snapshots()[&id].state);
        assert!(state.contains("Expended") && state.contains(&format!("node n{last}")), "{state}");
    }
}

#[test]
fn a_snapshot_of_a_thick_volume_returns_only_if_its_reservation_fits() {
    for (mib, fits) in [(100, true), (300, false)] {
        let mut played = Played::of(1);
        played.create(0, volume_spec(400)).unwrap();
        played.data.insert(name(0).to_string(), 400);
        let adopt = Some(played.take_for(1, false).unwrap());
        played.ask(Mutation::DeleteSnapshot { name: snapshot_name(1), uid: None }).unwrap();
        played.thin(1, 0, mib, mib);
        let back = Mutation::CreateSnapshot { name: snapshot_name(1), uid: None, volume: name(0), adopt };
        assert_eq!(played.ask(back).is_ok(), fits, "beside {mib} MiB");
    }
}

#[test]
fn golden_space_stays_readable() {
    let mut played = Played::of_level(FeatureLevel::RELEASE_0_3, 1);
    played.thin(0, 0, 100, 50);
    let base = played.take_base(1);
    played.measure(0, base, 3, 2);
    for (file, command) in
        ["command-20-space", "command-20-expendable"].into_iter().zip(played.log.iter().rev())
    {
        check_golden(file, &command.encode().unwrap());
        assert_eq!(Command::decode(&command.encode().unwrap()).unwrap(), *command);
    }
    check_golden("state-20-space", &played.state.encode().unwrap());
    played.change_leader();
}
