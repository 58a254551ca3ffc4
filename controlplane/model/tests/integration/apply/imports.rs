//! Imported snapshots: their pools, their space, their keys, and the volumes that come from them.

use super::caches::assert_refused;
use super::played::*;
use super::*;

fn request(spec: VolumeSpec) -> ImportRequest {
    let key = spec.encrypted.then_some(KeyCheck([7; 16]));
    ImportRequest { volume: name(0), size: spec.size, spec, block_size: 512, data: Bytes(0), key, base: None }
}

fn after(base: u8, spec: VolumeSpec) -> ImportRequest {
    ImportRequest { base: Some(snapshot_name(base)), ..request(spec) }
}

fn restored(n: u8, spec: VolumeSpec) -> VolumeSpec {
    VolumeSpec { source: Some(snapshot_name(n)), ..spec }
}

impl Played {
    fn import(&mut self, n: u8, request: ImportRequest) -> Result<(), Refusal> {
        self.ask(Mutation::ImportSnapshot { name: snapshot_name(n), uid: "owner".parse().ok(), request })
    }

    fn imported(&self, n: u8) -> &Snapshot {
        self.state.snapshot_named(&snapshot_name(n)).unwrap()
    }

    fn delete_import(&mut self, n: u8) -> Result<(), Refusal> {
        self.ask(Mutation::DeleteSnapshot { name: snapshot_name(n), uid: "owner".parse().ok() })
    }
}

#[test]
fn an_import_that_could_not_become_its_volume_is_refused() {
    let plain = || request(volume_spec(8));
    let mut played = Played::with_blocks(&[512]);
    for (wrong, words) in [
        (ImportRequest { size: Bytes(u64::MAX), ..plain() }, "whole MiB"),
        (ImportRequest { block_size: 4096, ..plain() }, "could tear"),
        (ImportRequest { key: Some(KeyCheck([1; 16])), ..plain() }, "spec.encrypted must be true"),
        (ImportRequest { data: Bytes(600 << 20), ..request(volume_spec(600)) }, "too little free space"),
        (after(1, volume_spec(8)), "there is no snapshot"),
    ] {
        assert_refused(played.import(0, wrong), words);
    }
}

#[test]
fn a_thick_restore_needs_its_room_once() {
    let import = || Mutation::ImportSnapshot {
        name: snapshot_name(0),
        uid: Snapshot::INTERNAL_OWNER.parse().ok(),
        request: ImportRequest { data: Bytes(800 << 20), ..request(volume_spec(800)) },
    };
    let mut played = Played::with_blocks(&[512]);
    played.ask(import()).unwrap();
    played.data.insert(snapshot_name(0).to_string(), 800);
    played.pass(1);
    played.create(0, restored(0, volume_spec(800))).unwrap();
    assert_eq!(played.state.claim(&played.volume().placement).guaranteed, Bytes(800 << 20));
    // The node reads these two facts before it converts.
    let volumes = played.state.desired(&node(0)).unwrap().volumes;
    let facts =
        volumes.into_iter().find(|it| it.id == played.imported(0).id).unwrap().provenance.unwrap().text;
    assert!(
        facts.contains(r#""uid":"basalt-backups""#) && facts.contains(&format!(r#""volume":"{}""#, name(0)))
    );
}

#[test]
fn a_standby_passes_its_space_on_and_leaves_no_trash() {
    let (mut played, spec) = (Played::with_blocks(&[512]), || volume_spec(600));
    (0..2).for_each(|_| played.import(0, request(spec())).unwrap());
    assert_refused(played.create(1, spec()), "too little free space");
    assert_refused(played.import(1, after(0, volume_spec(8))), "is larger");
    played.slow = true;
    played.import(1, after(0, spec())).unwrap();
    assert_eq!(played.imported(1).import.as_ref().unwrap().base, Some(played.imported(0).id));
    assert!(played.imported(1).live_holders().is_empty());
    assert_refused(played.create(0, restored(1, spec())), "not ready yet");
    assert_refused(played.delete_import(0), "builds on this snapshot");
    played.change_leader();
    played.slow = false;
    played.pass(1);
    assert_eq!(played.imported(1).live_holders(), [&node(0)]);
    played.delete_import(0).unwrap();
    played.create(0, restored(1, spec())).unwrap();
    assert_eq!(played.state.claim(&played.volume().placement).guaranteed, Bytes(600 << 20));
    played.delete_import(1).unwrap();
    assert!(played.state.snapshots().is_empty() && played.state.trash().entries().is_empty());
}

#[test]
fn data_on_its_way_counts_and_a_pool_that_it_fills_still_takes_the_volume() {
    let (mut played, spec) = (Played::with_blocks(&[512]), || VolumeSpec { thin: true, ..volume_spec(900) });
    let large = || ImportRequest { data: Bytes(880 << 20), ..request(spec()) };
    played.slow = true;
    played.import(0, large()).unwrap();
    assert_refused(played.import(1, large()), "without room for the data");
    played.slow = false;
    played.data.insert(snapshot_name(0).to_string(), 880);
    played.pass(1);
    played.create(0, restored(0, spec())).unwrap();
}

#[test]
fn a_restored_volume_keeps_its_block_size_and_gets_its_replicas() {
    for (replicas, is_drained) in [(1, false), (2, false), (1, true)] {
        let mut played = Played::with_blocks(&[4096; 3]);
        played.import(0, request(replicated(replicas))).unwrap();
        played.drain(0, Drain::Node, is_drained);
        (0..3).for_each(|_| played.pass(10));
        assert_eq!(played.imported(0).live_holders().contains(&&node(0)), !is_drained);
        played.create(0, restored(0, replicated(replicas))).unwrap();
        played.delete_import(0).unwrap();
        (0..3).for_each(|_| played.pass(10));
        assert_eq!((played.phase().as_str(), played.members().len()), ("Online", usize::from(replicas)));
        assert_eq!(played.replication().block_size, Some(512));
        assert!(played.state.trash().entries().is_empty());
    }
}

#[test]
fn an_import_on_a_lost_node_says_so_and_the_next_goes_elsewhere() {
    let mut played = Played::with_blocks(&[512; 2]);
    played.import(0, request(replicated(1))).unwrap();
    played.slow = true;
    played.import(1, after(0, replicated(1))).unwrap();
    played.lose(0);
    assert!(matches!(played.imported(1).state, VolumeState::Unavailable { .. }));
    played.import(2, after(0, replicated(1))).unwrap();
    let next = played.imported(2);
    assert_eq!((&next.placement.node, next.import.as_ref().unwrap().base), (&node(1), None));
    played.ask(Mutation::AbandonNode { name: node(0) }).unwrap();
    assert!(matches!(played.imported(1).state, VolumeState::Faulted { .. }));
    [2, 1, 0].into_iter().for_each(|n| played.delete_import(n).unwrap());
    assert!(played.state.snapshots().is_empty());
    played.change_leader();
}

#[test]
fn golden_encrypted_imports_take_only_the_key_of_their_backup() {
    let mut played = Played::at_level(FeatureLevel(18), &[512]);
    let spec = || VolumeSpec { encrypted: true, ..volume_spec(8) };
    played.import(0, request(spec())).unwrap();
    let id = played.imported(0).key.unwrap();
    assert!(played.state.desired(&node(0)).unwrap().volumes.is_empty(), "nothing is stored without the wrap");
    assert!(!played.state.key_views([id].into_iter()).any(|view| view.has_work()), "no key is to be made");
    let wrap = |byte| {
        let wrapped = WrappedKey { id, check: KeyCheck([byte; 16]), version: 1, wrap: "secret:1".into() };
        Mutation::ChangeKey { id, change: KeyChange::Wrapped(wrapped) }
    };
    assert!(played.ask(wrap(8)).is_err());
    played.ask(wrap(7)).unwrap();
    assert_refused(
        played.import(1, ImportRequest { key: Some(KeyCheck([8; 16])), ..after(0, spec()) }),
        "another key",
    );
    played.import(1, after(0, spec())).unwrap();
    let command = played.log.iter().rfind(|command| matches!(command.body, Body::ImportSnapshot(_))).unwrap();
    check_golden("command-18-import", &command.encode().unwrap());
    check_golden("state-18-imports", &played.state.encode().unwrap());
    played.create(0, restored(1, spec())).unwrap();
    assert_eq!((played.volume().key, played.state.keys().len()), (Some(id), 1));
}
