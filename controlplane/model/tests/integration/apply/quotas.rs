//! Quotas: what a namespace counts with, what is refused, and what never is.

use super::played::*;
use super::*;

const MIB: u64 = 1 << 20;
const RECORD: &str = r#"{"binding":{"namespace":"other","claim":"db"}}"#;

/// Specification of a thin volume of 8 MiB in the namespace `shop`.
fn claimed(replicas: u8) -> VolumeSpec {
    VolumeSpec { namespace: "shop".parse().ok(), thin: true, ..replicated(replicas) }
}

fn cluster(level: FeatureLevel) -> Played {
    let mut played = Played::at_level(level, &[512; 3]);
    played.pass(10);
    played
}

fn with_quota(mib: u64) -> Played {
    let mut played = cluster(FeatureLevel::QUOTAS);
    played.set_quota(mib).unwrap();
    played
}

fn grow(mib: u64) -> VolumeChange {
    VolumeChange { size: Some(Bytes(mib * MIB)), ..VolumeChange::default() }
}

fn adopt(id: VolumeId, spec: VolumeSpec) -> Mutation {
    Mutation::CreateVolume { name: name(0), uid: None, adopt: Some(id), spec }
}

fn snapshot_of_first(n: u8) -> Mutation {
    Mutation::CreateSnapshot { name: snapshot_name(n), uid: None, volume: name(0), adopt: None }
}

impl Played {
    fn set_quota(&mut self, mib: u64) -> Result<(), Refusal> {
        let namespaces = [("shop".parse().unwrap(), Bytes(mib * MIB))].into();
        self.ask(Mutation::SetQuotas { quotas: Quotas { default: None, namespaces } })
    }

    /// Returns the MiB of a namespace's volumes and snapshots. A decoded state must have the same sums.
    #[track_caller]
    fn counted(&self, namespace: &str) -> [u64; 2] {
        assert_eq!(State::decode(&self.state.encode().unwrap()).unwrap(), self.state);
        let found = self.state.namespaces().into_iter().find(|it| it.namespace.as_str() == namespace);
        found.map_or([0; 2], |it| [it.volumes.0 / MIB, it.snapshots.0 / MIB])
    }

    /// Asserts that a quota refuses a request which needs so many MiB, and that nothing changes.
    #[track_caller]
    fn exceeds(&mut self, mutation: Mutation, mib: u64) {
        let mut before = self.state.clone();
        let refusal = self.propose(mutation).unwrap_err();
        assert!(
            matches!(refusal, Refusal::Quota(QuotaRefusal::Exceeded { needed, .. }) if needed.0 == mib * MIB),
            "{refusal}"
        );
        before.advance(self.state.revision());
        assert_eq!(before, self.state);
    }

    fn exceeds_by_change(&mut self, change: VolumeChange, mib: u64) {
        self.exceeds(Mutation::UpdateVolume { name: name(0), uid: None, change }, mib);
    }

    fn exceeds_by_volume(&mut self, spec: VolumeSpec, mib: u64) {
        self.exceeds(Mutation::CreateVolume { name: name(9), uid: None, adopt: None, spec }, mib);
    }

    fn record_other_claim(&mut self) {
        self.ask(Mutation::SetClaimRecord { name: name(0), uid: None, record: RECORD.to_owned() }).unwrap();
    }
}

#[test]
fn a_quota_refuses_volumes_clones_snapshots_growth_and_replicas() {
    let mut played = with_quota(32);
    played.create(0, claimed(2)).unwrap();
    played.ask(snapshot_of_first(0)).unwrap();
    assert_eq!(played.counted("shop"), [16, 16]);
    played.exceeds_by_volume(claimed(3), 24);
    played.exceeds_by_volume(VolumeSpec { source: Some(snapshot_name(0)), ..claimed(1) }, 8);
    played.exceeds(snapshot_of_first(1), 16);
    played.exceeds_by_change(grow(9), 2);
    played.exceeds_by_change(VolumeChange { replicas: Some(3), ..VolumeChange::default() }, 16);
    let request = played.volume().next_revert(RevertAction::To(snapshot_name(0)));
    played.exceeds(Mutation::RevertVolume { name: name(0), uid: None, request }, 16);

    let refusal = played.create(1, claimed(1)).unwrap_err();
    assert_eq!(refusal.kind(), RefusalKind::Quota);
    assert!(refusal.to_string().starts_with("namespace shop uses 32Mi of its quota of 32Mi"), "{refusal}");
    played.create(1, VolumeSpec { namespace: "other".parse().ok(), ..claimed(3) }).unwrap();
    played.create(2, replicated(3)).unwrap();
    played.ask(Mutation::DeleteSnapshot { name: snapshot_name(0), uid: None }).unwrap();
    played.create(3, claimed(2)).unwrap();
}

#[test]
fn the_default_quota_holds_for_each_namespace_without_its_own() {
    let mut played = with_quota(24);
    let quotas = Quotas { default: Some(Bytes(8 * MIB)), ..played.state.quotas().clone() };
    played.ask(Mutation::SetQuotas { quotas }).unwrap();
    check_golden("command-21-quotas", &played.log.last().unwrap().encode().unwrap());
    played.create(0, claimed(3)).unwrap();
    let elsewhere = |namespace: &str| VolumeSpec { namespace: namespace.parse().ok(), ..claimed(1) };
    played.create(1, elsewhere("a")).unwrap();
    played.create(2, elsewhere("b")).unwrap();
    played.exceeds_by_volume(elsewhere("a"), 8);

    let names = (0..=Quotas::NAMESPACES_MAX).map(|n| (format!("n{n}").parse().unwrap(), Bytes(0)));
    let quotas = Quotas { default: None, namespaces: names.collect() };
    assert_eq!(played.ask(Mutation::SetQuotas { quotas }), Err(QuotaRefusal::TooMany.into()));
}

#[test]
fn requests_that_were_composed_at_once_share_the_quota() {
    let mut played = with_quota(39);
    played.create(0, claimed(1)).unwrap();
    played.ask(snapshot_of_first(0)).unwrap();
    let more = VolumeChange { replicas: Some(2), ..VolumeChange::default() };
    let create = Mutation::CreateVolume { name: name(1), uid: None, adopt: None, spec: claimed(1) };
    let mut random = basalt_clock::SeededRandom::new(7);
    let late = played.state.compose(&leader(), &BTreeMap::new(), &mut random, &create).unwrap();
    // The scheduler has not yet given the snapshot its second replica.
    played.propose(Mutation::UpdateVolume { name: name(0), uid: None, change: more }).unwrap();
    assert_eq!(played.apply(late.body).unwrap_err().kind(), RefusalKind::Quota);
    assert_eq!(played.counted("shop"), [16, 16]);
}

#[test]
fn a_thin_snapshot_counts_with_its_size_until_its_data_is_measured() {
    for (thin, replicas, counted) in [(true, 1, 3), (true, 3, 9), (false, 2, 16)] {
        let mut played = with_quota(100);
        played.create(0, VolumeSpec { thin, ..claimed(replicas) }).unwrap();
        played.ask(snapshot_of_first(0)).unwrap();
        assert_eq!(played.counted("shop")[1], 8 * u64::from(replicas));
        // A daemon that restarts reports no data for a while.
        for mib in [3, 0] {
            played.deviate(move |_, seen| seen.allocated = Some(Bytes(mib * MIB)));
            played.pass(1);
            assert_eq!(played.counted("shop")[1], counted);
        }
        played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
        assert_eq!(played.counted("shop"), [0, counted], "a snapshot outlasts its volume");
    }
}

#[test]
fn a_namespace_over_its_quota_keeps_its_data_and_its_repairs_and_backups() {
    let mut played = with_quota(100);
    played.blocks = &[512; 4];
    played.create(0, claimed(3)).unwrap();
    played.set_quota(0).unwrap();
    played.add_node(3, "");
    played.lose(1);
    played.pass(3_600);
    assert_eq!((played.phase().as_str(), played.members()), ("Online", vec![0, 2, 3]));
    let uid = Snapshot::INTERNAL_OWNER.parse().ok();
    played
        .ask(Mutation::CreateSnapshot { name: snapshot_name(0), uid, volume: name(0), adopt: None })
        .unwrap();
    played.change(VolumeChange { read_only: Some(true), ..VolumeChange::default() }).unwrap();
    played.count(2).unwrap();

    let id = played.volume().id;
    played.ask(Mutation::ReleaseVolume { name: name(0), uid: None }).unwrap();
    assert_eq!(played.counted("shop"), [16, 0]);
    played.ask(adopt(id, VolumeSpec { namespace: None, ..claimed(2) })).unwrap();
    assert_eq!(played.counted("shop"), [16, 0]);
}

#[test]
fn the_trash_does_not_count_and_a_return_from_it_is_checked() {
    let mut played = with_quota(32);
    played.create(0, claimed(2)).unwrap();
    played.ask(snapshot_of_first(0)).unwrap();
    let (volume, snapshot) = (played.volume().id, *played.state.snapshots().keys().next().unwrap());
    played.ask(Mutation::DeleteSnapshot { name: snapshot_name(0), uid: None }).unwrap();
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    assert_eq!(played.counted("shop"), [0, 0]);
    played.set_quota(15).unwrap();
    let back = Mutation::CreateSnapshot {
        name: snapshot_name(0),
        uid: None,
        volume: name(0),
        adopt: Some(snapshot),
    };
    let unclaimed = adopt(volume, VolumeSpec { namespace: None, ..claimed(2) });
    played.exceeds(back.clone(), 16);
    played.exceeds(unclaimed.clone(), 16);
    played.set_quota(32).unwrap();
    played.ask(back).unwrap();
    played.ask(unclaimed).unwrap();
    assert_eq!(played.counted("shop"), [16, 16]);
}

#[test]
fn a_restore_counts_from_the_start_of_its_import_and_only_once() {
    let import = |n| {
        let (spec, size, data) = (claimed(2), Bytes(8 * MIB), Bytes(0));
        let request =
            ImportRequest { volume: name(n), spec, size, block_size: 512, data, key: None, base: None };
        Mutation::ImportSnapshot {
            name: snapshot_name(n),
            uid: Snapshot::INTERNAL_OWNER.parse().ok(),
            request,
        }
    };
    let mut played = with_quota(16);
    played.ask(import(0)).unwrap();
    assert_eq!(played.counted("shop"), [0, 16]);
    played.exceeds(import(1), 16);
    played.create(0, VolumeSpec { source: Some(snapshot_name(0)), ..claimed(2) }).unwrap();
    assert_eq!(played.counted("shop"), [16, 0]);
}

#[test]
fn a_volume_follows_its_claim_with_its_snapshots_and_its_former_content() {
    let mut played = with_quota(100);
    played.create(0, VolumeSpec { allowed_hosts: AllowedHosts::default(), ..claimed(1) }).unwrap();
    played.ask(snapshot_of_first(0)).unwrap();
    let request = played.volume().next_revert(RevertAction::To(snapshot_name(0)));
    played.ask(Mutation::RevertVolume { name: name(0), uid: None, request }).unwrap();
    assert_eq!(played.counted("shop"), [16, 8]);
    played.record_other_claim();
    assert_eq!((played.counted("shop"), played.counted("other")), ([0, 0], [16, 8]));
    let stored = played.state.encode().unwrap();
    let golden = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/state-21-quotas");
    if std::env::var_os("BASALT_BLESS").is_some() && !golden.exists() {
        std::fs::write(&golden, stored).unwrap();
    }
    let stored = State::decode(&std::fs::read(golden).unwrap()).unwrap();
    assert_eq!((stored.quotas(), stored.namespaces()), (played.state.quotas(), played.state.namespaces()));
}

#[test]
fn nothing_of_quotas_is_stored_below_their_level_and_its_raise_counts_what_exists() {
    let mut played = cluster(FeatureLevel::RELEASE_0_3);
    assert!(matches!(played.set_quota(1), Err(Refusal::FeatureLevel { .. })));
    played.create(0, claimed(2)).unwrap();
    played.ask(snapshot_of_first(0)).unwrap();
    played.record_other_claim();
    let stored = played.log.iter().map(|command| command.encode().unwrap()).chain(played.state.encode());
    for text in stored.map(|bytes| String::from_utf8(bytes).unwrap()) {
        assert!([r#""namespace":"#, "account", "quotas"].iter().all(|word| !text.contains(word)), "{text}");
    }
    played.ask(Mutation::SetFeatureLevel { level: FeatureLevel::QUOTAS }).unwrap();
    assert_eq!(played.counted("other"), [16, 16]);
}
