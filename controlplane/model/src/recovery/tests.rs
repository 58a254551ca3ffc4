//! Recoveries from pools alone, and from the desired state that such a recovery gives.

use super::*;
use crate::command::{Body, Command};
use crate::data::{Lifecycle, full_policy};
use crate::ids::{Epoch, PoolId};
use crate::nodes::PoolSpec;
use basalt_desired::{
    AttachedHost, Cores, FoundCopy, FoundKind, FoundPool, FoundReplica, Listener, Provision, Reservation,
    Transport,
};
use basalt_ids::{Generation, ReplicaId, SetVersion};

fn node(number: u32) -> NodeName {
    NodeName::new(format!("node-{number}")).unwrap()
}

fn id(number: u8) -> VolumeId {
    VolumeId::from_bytes([number; 16])
}

fn copy(number: u8, name: &str, kind: FoundKind) -> FoundCopy {
    let (name, generation, epoch) = (name.to_owned(), Generation(5), Epoch { incarnation: 3, counter: 9 });
    FoundCopy {
        id: id(number),
        name,
        generation,
        epoch,
        size: 1 << 20,
        block_size: Some(4096),
        kind,
        deleted: false,
        checksums: false,
        replica: None,
        key: None,
        provenance: None,
    }
}

/// Replica of volume 1.
fn replica(number: u32, version: u64, members: &[u32]) -> FoundCopy {
    let (id, version, members) =
        (ReplicaId(number), SetVersion(version), members.iter().copied().map(ReplicaId).collect());
    let replica = Some(FoundReplica { id, block_size: 512, damaged: false, version, members });
    FoundCopy { replica, ..copy(1, "data", FoundKind::Thin) }
}

/// Nodes from 1 on with these copies and no desired state, and an object for volume 1.
fn cluster<const N: usize>(copies: [Vec<FoundCopy>; N]) -> (Inventories, Request) {
    let address = ([192, 0, 2, 1], 4420).into();
    let (labels, over_provisioning, layout, allocation_unit) = Default::default();
    let pool = PoolSpec {
        disks: vec!["/disk".parse().unwrap()],
        labels,
        over_provisioning,
        layout,
        allocation_unit,
        driver: Default::default(),
        cache: None,
    };
    let spec = NodeSpec {
        listeners: vec![Listener { transport: Transport::Tcp, bind: address, advertise: address }],
        address: [192, 0, 2, 1].into(),
        pools: [("pool".parse().unwrap(), pool)].into(),
        cores: Cores::Count(1),
        unschedulable: false,
        unsafe_no_iommu: false,
    };
    let object = Object {
        name: "data".into(),
        uid: "uid".parse().unwrap(),
        spec: None,
        snapshot_of: None,
        hosts: [].into(),
    };
    let (mut inventories, mut request) =
        (Inventories::new(), Request { objects: Some([(id(1), object)].into()), ..Request::default() });
    for (number, copies) in (1..).zip(copies) {
        let revision = basalt_ids::Revision { incarnation: 2, index: 70 + u64::from(number) };
        let pool = FoundPool {
            cluster: ClusterId::from_random(7),
            id: PoolId::from_random(number.into()),
            revision,
            copies,
        };
        inventories
            .insert(node(number), Inventory { orders: None, pools: [("pool".into(), Ok(pool))].into() });
        request.nodes.insert(node(number), Some(spec.clone()));
    }
    (inventories, request)
}

fn planned(inventories: &Inventories, request: &Request) -> Result<(Plan, Option<State>), RecoveryError> {
    plan(inventories, request, Timestamp(1), || LinkKey([1; 16]))
}

/// Returns the verdicts, and the state in its new incarnation.
fn recovered(inventories: &Inventories, request: &Request) -> (Vec<RecoveryOutcome>, State) {
    let (plan, Some(mut state)) = planned(inventories, request).unwrap() else { panic!("it waits") };
    let start = Body::StartIncarnation { incarnation: Incarnation(state.incarnation.0 + 1) };
    let revision = Revision(state.revision.0 + State::RECOVERY_JUMP);
    state.apply(revision, &Command::new(Timestamp(1), None, start)).result.unwrap();
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state, "the index is right");
    assert!(state.nodes().keys().all(|node| state.tombstones_on(node).count() == 0), "nothing is deleted");
    (plan.items.iter().map(|item| item.verdict).collect(), state)
}

fn give_orders(inventories: &mut Inventories, request: &Request) {
    let (_, state) = recovered(inventories, request);
    inventories.iter_mut().for_each(|(node, inventory)| inventory.orders = state.desired(node));
}

fn set(state: &State) -> (u64, Vec<u32>) {
    let replication = state.data.replication(id(1)).unwrap();
    (replication.set_version.0, replication.members().map(|member| member.id.0).collect())
}

#[test]
fn the_highest_set_on_the_disks_counts_and_nobody_serves_before_it_is_verified() {
    let (inventories, request) = cluster([
        vec![replica(1, 4, &[1, 2, 5])],
        vec![replica(5, 6, &[2, 5])],
        vec![replica(2, 6, &[2, 5])],
    ]);
    let (verdicts, state) = recovered(&inventories, &request);
    assert_eq!((verdicts, set(&state)), (vec![RecoveryOutcome::Recovered], (6, vec![2, 5])));
    assert_eq!(state.volumes()[&id(1)].uid, "uid".parse().ok());
    let orders = state.desired(&node(2)).unwrap();
    assert_eq!(
        (orders.cluster, orders.pools[0].id),
        (ClusterId::from_random(7), Some(PoolId::from_random(2)))
    );
    let (order, ordered) = (&orders.volumes[0], orders.volumes[0].replication.as_ref().unwrap());
    assert!(orders.revision.index > 73 && order.generation > Generation(5) && order.thin);
    assert_eq!((order.epoch.incarnation, order.provision), (4, Provision::Expect));
    assert_eq!((ordered.local, ordered.target, ordered.block_size), (ReplicaId(5), None, Some(512)));
}

#[test]
fn a_link_key_keeps_its_flag_and_a_new_one_is_authenticated() {
    let (mut inventories, request) = cluster([vec![replica(1, 4, &[1, 2])], vec![replica(2, 4, &[1, 2])]]);
    let links = |inventories: &Inventories| {
        let links = recovered(inventories, &request).1.data.replication(id(1)).unwrap().internal.links;
        (links.key, links.authenticated)
    };
    assert_eq!(links(&inventories), (LinkKey([1; 16]), true));
    give_orders(&mut inventories, &request);
    for authenticated in [false, true] {
        for orders in inventories.values_mut().filter_map(|inventory| inventory.orders.as_mut()) {
            let ordered = orders.volumes[0].replication.as_mut().unwrap();
            (ordered.key, ordered.authenticated) = (LinkKey([2; 16]), authenticated);
        }
        assert_eq!(links(&inventories), (LinkKey([2; 16]), authenticated));
    }
}

#[test]
fn a_silent_node_is_waited_for_and_its_member_leaves_the_choice_to_a_person() {
    for has_orders in [false, true] {
        let (mut inventories, mut request) =
            cluster([vec![replica(1, 4, &[1, 2])], vec![replica(2, 5, &[2])]]);
        if has_orders {
            give_orders(&mut inventories, &request);
        }
        inventories.remove(&node(2));
        let (plan, state) = planned(&inventories, &request).unwrap();
        assert_eq!((Vec::from_iter(plan.waiting.into_keys()), state), (vec![node(2)], None));
        request.without.insert(node(2));
        let (verdicts, state) = recovered(&inventories, &request);
        assert_eq!((verdicts, state.nodes()[&node(2)].abandoned), (vec![RecoveryOutcome::NeedsChoice], true));
        // Either the state has the lost member, or its version is below that of the record which names it.
        assert_eq!(set(&state), if has_orders { (5, vec![2]) } else { (3, vec![1]) });
        request.without.insert(node(9));
        assert_eq!(planned(&inventories, &request), Err(RecoveryError::UnknownNode(node(9))));
    }
}

#[test]
fn a_node_that_may_have_joined_unnoticed_leaves_the_choice_to_a_person() {
    // Node 2 has a stale replica, and node 3 none. Only orders can tell that.
    for (has_orders, silent, verdict) in [
        (true, 2, RecoveryOutcome::NeedsChoice),
        (true, 3, RecoveryOutcome::Recovered),
        (false, 3, RecoveryOutcome::NeedsChoice),
    ] {
        let (mut inventories, mut request) =
            cluster([vec![replica(1, 5, &[1])], vec![replica(2, 4, &[1, 2])], vec![]]);
        if has_orders {
            give_orders(&mut inventories, &request);
        }
        inventories.remove(&node(silent));
        request.without.insert(node(silent));
        let (verdicts, state) = recovered(&inventories, &request);
        assert_eq!(verdicts, [verdict]);
        assert_eq!(state.data.replication(id(1)).unwrap().internal.unread, (!has_orders).then(|| node(3)));
    }
}

#[test]
fn a_volume_writes_through_unless_an_order_says_that_its_hosts_flush() {
    let (mut inventories, request) = cluster([vec![replica(1, 4, &[1])]]);
    let writes_through = |inventories: &Inventories| {
        recovered(inventories, &request).1.data.replication(id(1)).unwrap().internal.write_through
    };
    assert!(writes_through(&inventories));
    give_orders(&mut inventories, &request);
    let orders = inventories.get_mut(&node(1)).unwrap().orders.as_mut().unwrap();
    orders.volumes[0].replication.as_mut().unwrap().write_through = false;
    assert!(!writes_through(&inventories));
}

#[test]
fn the_whole_policy_is_recovered_from_stored_desired_states_and_reaches_every_replica() {
    let (mut inventories, request) = cluster([vec![replica(1, 4, &[1, 2])], vec![replica(2, 4, &[1, 2])]]);
    give_orders(&mut inventories, &request);
    for inventory in inventories.values_mut() {
        inventory.orders.as_mut().unwrap().volumes[0].policy = full_policy();
        *inventory = serde_json::from_str(&serde_json::to_string(inventory).unwrap()).unwrap();
    }
    let (_, state) = recovered(&inventories, &request);
    for number in [1, 2] {
        assert_eq!(state.desired(&node(number)).unwrap().volumes[0].policy, full_policy());
    }
}

#[test]
fn an_expendable_snapshot_stays_so_and_is_not_missed() {
    let copies = vec![copy(1, "data", FoundKind::Thin), copy(2, "base", FoundKind::SnapshotOf(id(1)))];
    let (mut inventories, request) = cluster([copies]);
    give_orders(&mut inventories, &request);
    assert!(!recovered(&inventories, &request).1.desired(&node(1)).unwrap().volumes[1].expendable);
    inventories.get_mut(&node(1)).unwrap().orders.as_mut().unwrap().volumes[1].expendable = true;
    let desired = recovered(&inventories, &request).1.desired(&node(1)).unwrap();
    assert!(desired.volumes[1].expendable && desired.allocate_by_chunk);
    let pools = &mut inventories.get_mut(&node(1)).unwrap().pools;
    pools.values_mut().flatten().for_each(|pool| pool.copies.truncate(1));
    assert_eq!(recovered(&inventories, &request).0, [RecoveryOutcome::Recovered]);
}

#[test]
fn a_replica_without_a_record_is_no_member() {
    let (inventories, request) = cluster([vec![replica(4, 0, &[])]]);
    let (verdicts, state) = recovered(&inventories, &request);
    assert_eq!((verdicts, set(&state).1), (vec![RecoveryOutcome::NeedsChoice], vec![]));
}

#[test]
fn hosts_keep_their_access_and_reservations_and_lost_data_is_not_created_again() {
    let (mut inventories, mut request) = cluster([vec![copy(1, "data", FoundKind::Thick)]]);
    give_orders(&mut inventories, &request);
    let Inventory { orders: Some(orders), pools } = inventories.get_mut(&node(1)).unwrap() else {
        panic!("ordered")
    };
    orders.volumes[0].attached.hosts.push(AttachedHost {
        nqn: "nqn.host".into(),
        id: [3; 16],
        read_only: true,
    });
    orders.volumes[0].attached.logins.insert("nqn.host".into(), crate::Login::closed());
    orders.volumes[0].attached.secrets.insert("db".into(), crate::HostSecret::default());
    orders.reservations = Some([(id(1), Reservation { life: 1, number: 2, state: vec![3] })].into());
    pools.insert("pool".into(), Err("its disk is missing".into()));
    let before = orders.clone();
    assert!(planned(&inventories, &request).unwrap().0.waiting[&node(1)].ends_with("its disk is missing"));
    request = Request { without: [node(1)].into(), ..Request::default() };
    let (verdicts, state) = recovered(&inventories, &request);
    let mut after = state.desired(&node(1)).unwrap();
    (after.revision, after.volumes[0].epoch) = (before.revision, before.volumes[0].epoch);
    assert!(after.volumes[0].generation > before.volumes[0].generation);
    // The pool has the provenance of the new generation from now on.
    assert_eq!(after.volumes[0].provenance.take().map(|it| it.adopted), Some(1));
    after.volumes[0].generation = before.volumes[0].generation;
    after.volumes[0].provenance.clone_from(&before.volumes[0].provenance);
    assert_eq!((verdicts, after), (vec![RecoveryOutcome::DataMissing], before));
}

#[test]
fn sockets_stay_open_and_disks_keep_their_driver() {
    let (mut inventories, request) = cluster([vec![copy(1, "data", FoundKind::Thick)], vec![]]);
    give_orders(&mut inventories, &request);
    let orders = inventories.get_mut(&node(1)).unwrap().orders.as_mut().unwrap();
    let host =
        AttachedHost { nqn: "nqn.2026-01.storage.basalt:vhost:node-2".into(), id: [3; 16], read_only: false };
    orders.volumes[0].attached.hosts.push(host.clone());
    (orders.pools[0].driver, orders.unsafe_no_iommu) = (crate::DiskDriver::Vfio, true);
    let (_, state) = recovered(&inventories, &request);
    assert_eq!(state.desired(&node(2)).unwrap().sockets[0].host, host);
    let spec = &state.nodes()[&node(1)].spec;
    assert!(spec.uses_vfio() && spec.unsafe_no_iommu);
}

#[test]
fn data_that_nobody_claims_is_kept_and_not_served() {
    let deleted = FoundCopy { deleted: true, ..copy(3, "old", FoundKind::Thin) };
    let (inventories, request) = cluster([
        vec![copy(4, "daily", FoundKind::CopiedSnapshot), deleted],
        vec![copy(4, "daily", FoundKind::SnapshotOf(id(2))), copy(2, "extra", FoundKind::Thick)],
    ]);
    let (verdicts, state) = recovered(&inventories, &request);
    assert_eq!(
        verdicts,
        [
            RecoveryOutcome::NotFound,
            RecoveryOutcome::Released,
            RecoveryOutcome::Deleted,
            RecoveryOutcome::Released
        ]
    );
    assert_eq!(state.volumes()[&id(2)].lifecycle, Lifecycle::Released);
    assert_eq!(
        (state.snapshots()[&id(4)].source, &state.snapshots()[&id(4)].placement.node),
        (id(2), &node(1))
    );
    assert_eq!(state.desired(&node(1)).unwrap().trash[0].volume, id(3));
}

#[test]
fn every_copy_of_a_snapshot_is_listed_and_only_committed_ones_are_holders() {
    use basalt_desired::ReplicaRole::{InSync, OutOfSync};
    let taken = copy(4, "daily", FoundKind::SnapshotOf(id(2)));
    let copied = copy(4, "daily", FoundKind::CopiedSnapshot);
    let removed = FoundCopy { deleted: true, generation: Generation(4), ..taken.clone() };
    let (inventories, request) = cluster([vec![taken], vec![copied.clone()], vec![copied], vec![removed]]);
    let (_, state) = recovered(&inventories, &request);
    let copies = state.data.replication(id(4)).unwrap();
    let roles = [1, 2, 3, 4].map(|number| copies.on(&node(number)).map(|copy| copy.role));
    assert_eq!(roles, [Some(OutOfSync), Some(InSync), Some(InSync), Some(OutOfSync)]);
    assert_eq!(copies.block_size, Some(4096));
}

#[test]
fn a_snapshot_that_has_moved_since_its_desired_state_is_found() {
    let copied = || vec![copy(4, "daily", FoundKind::CopiedSnapshot)];
    let (mut before, mut request) = cluster([copied(), copied(), vec![]]);
    request.objects = None;
    give_orders(&mut before, &request);
    for deleted in [false, true] {
        let (mut after, _) = cluster([vec![], vec![], vec![FoundCopy { deleted, ..copied().remove(0) }]]);
        after.iter_mut().for_each(|(node, found)| found.orders.clone_from(&before[node].orders));
        let (_, state) = recovered(&after, &request);
        assert!(state.data.replication(id(4)).unwrap().members().any(|copy| *copy.node() == node(3)));
    }
}

/// Recovers snapshot 4 from the disks `after` and the desired state of `before`. Returns its in-sync nodes.
fn holders_after<const N: usize>(before: [Vec<FoundCopy>; N], after: [Vec<FoundCopy>; N]) -> Vec<NodeName> {
    let ((mut before, mut request), (mut after, _)) = (cluster(before), cluster(after));
    request.objects = None;
    give_orders(&mut before, &request);
    after.iter_mut().for_each(|(node, found)| found.orders.clone_from(&before[node].orders));
    let (_, state) = recovered(&after, &request);
    let copies = state.data.replication(id(4)).unwrap();
    assert!(copies.replicas.len() <= ReplicaId::PER_VOLUME_MAX);
    copies.members().map(|copy| copy.node().clone()).collect()
}

#[test]
fn a_full_list_of_copies_makes_room_for_a_committed_one() {
    let on = |nodes: &[u32]| {
        [1, 2, 3, 4, 5, 6, 7].map(|number| {
            Vec::from_iter(nodes.contains(&number).then(|| copy(4, "daily", FoundKind::CopiedSnapshot)))
        })
    };
    let holders = holders_after(on(&[1, 2, 3, 4, 5, 6]), on(&[1, 6, 7]));
    assert!([1, 6, 7].into_iter().all(|number| holders.contains(&node(number))), "{holders:?}");
    // No desired state lists these seven.
    let mut all = on(&[6, 7]);
    all[..5].fill(vec![copy(4, "daily", FoundKind::SnapshotOf(id(2)))]);
    assert_eq!(holders_after(on(&[]), all), [node(7), node(6)]);
}

#[test]
fn only_a_committed_copy_keeps_a_moved_one_in_the_trash() {
    let copied = || vec![copy(4, "daily", FoundKind::CopiedSnapshot)];
    // Node 1 is a listed holder. The copy of node 3 may be from an aborted attempt.
    for (taker, returns) in [(1, false), (3, true)] {
        let mut after = [vec![], vec![], vec![], vec![FoundCopy { deleted: true, ..copied().remove(0) }]];
        after[taker - 1].push(copy(4, "daily", FoundKind::SnapshotOf(id(2))));
        let holders = holders_after([copied(), copied(), vec![], vec![]], after);
        assert_eq!((holders.contains(&node(3)), holders.contains(&node(4))), (false, returns));
    }
}

#[test]
fn a_surplus_copy_of_a_snapshot_is_listed_only_beside_a_committed_one() {
    let copied = || copy(4, "daily", FoundKind::CopiedSnapshot);
    let taken = || copy(4, "daily", FoundKind::SnapshotOf(id(2)));
    let (mut before, mut request) = cluster([vec![copied()], vec![copied()], vec![]]);
    request.objects = None;
    give_orders(&mut before, &request);
    for (surplus, deleted, has_holder) in
        [(copied(), true, true), (taken(), true, true), (taken(), false, true), (taken(), false, false)]
    {
        let held = Vec::from_iter(has_holder.then(copied));
        let (mut after, _) = cluster([held, vec![], vec![FoundCopy { deleted, ..surplus }]]);
        after.iter_mut().for_each(|(node, found)| found.orders.clone_from(&before[node].orders));
        let (_, state) = recovered(&after, &request);
        let listed = state.data.replication(id(4)).unwrap();
        assert_eq!(listed.on(&node(3)).map(|entry| entry.role.is_member()), has_holder.then_some(false));
        assert_eq!(listed.internal.copies, 2);
    }
}

#[test]
fn the_plan_warns_of_reservations_that_no_data_directory_has_kept() {
    let (mut inventories, request) = cluster([vec![copy(1, "data", FoundKind::Thin)]]);
    let finding = |all: &Inventories| planned(all, &request).unwrap().0.items[0].copies[&node(1)].clone();
    assert_eq!(finding(&inventories), "found; any reservation is lost");
    give_orders(&mut inventories, &request);
    assert_eq!(finding(&inventories), "found");
}

#[test]
fn a_volume_that_has_left_its_node_is_adopted_with_its_own_topology() {
    let (inventories, request) = cluster([vec![copy(1, "data", FoundKind::Thin)], vec![]]);
    let (_, state) = recovered(&inventories, &request);
    let (free, mut pinned) = (&state.volumes()[&id(1)], state.volumes()[&id(1)].clone());
    pinned.spec.selector.node = Some(node(2));
    assert_eq!(state.check_adoption(&pinned, &pinned.spec), Ok(()));
    assert!(state.check_adoption(free, &pinned.spec).is_err());
}

#[test]
fn nodes_of_two_clusters_make_no_state() {
    let (mut inventories, request) = cluster([vec![], vec![]]);
    let pools = inventories.get_mut(&node(2)).unwrap().pools.values_mut();
    pools.flatten().for_each(|pool| pool.cluster = ClusterId::from_random(8));
    assert!(matches!(planned(&inventories, &request), Err(RecoveryError::Clusters(..))));
}

#[test]
fn a_family_gets_the_newest_wrap_of_any_copy() {
    let key = crate::KeyId::from_random(1);
    let wrap = |version| crate::WrappedKey {
        id: key,
        check: crate::KeyCheck([1; 16]),
        version,
        wrap: format!("{version}"),
    };
    let with = |version, copy| FoundCopy { key: Some(wrap(version)), ..copy };
    let snapshot = with(3, copy(2, "once", FoundKind::SnapshotOf(id(1))));
    let (inventories, request) =
        cluster([vec![with(2, replica(1, 4, &[1, 2])), snapshot], vec![with(1, replica(2, 4, &[1, 2]))]]);
    let (_, state) = recovered(&inventories, &request);
    assert!(state.volumes()[&id(1)].spec.encrypted);
    assert_eq!(
        (state.snapshots()[&id(2)].key, state.keys()[&key].stage),
        (Some(key), crate::KeyStage::Retiring)
    );
    assert_eq!(state.desired(&node(2)).unwrap().volumes[0].key, Some(wrap(3)));
}

#[test]
fn a_cache_comes_from_the_desired_state_and_its_consent_from_the_object() {
    let (mut inventories, mut request) = cluster([vec![]]);
    let disks = vec!["/fast".parse().unwrap()];
    let cache =
        crate::CacheSpec { disks, dirty_limit_percent: 5, allow_single_replicas: true, ..Default::default() };
    let object = request.nodes.get_mut(&node(1)).unwrap().as_mut().unwrap();
    object.pools.values_mut().for_each(|pool| pool.cache = Some(cache.clone()));
    let orders = recovered(&inventories, &request).1.desired(&node(1));
    inventories.get_mut(&node(1)).unwrap().orders = orders;
    let found = |request: &Request| {
        let (_, state) = recovered(&inventories, request);
        state.nodes()[&node(1)].spec.pools.values().find_map(|pool| pool.cache.clone()).unwrap()
    };
    assert_eq!(found(&request), cache);
    request.nodes.clear();
    assert_eq!(found(&request), crate::CacheSpec { allow_single_replicas: false, ..cache });
}

#[test]
fn checksums_are_found_on_the_disks_and_a_scrub_request_in_the_desired_state() {
    let copies = [copy(1, "data", FoundKind::Thin), copy(2, "orphan", FoundKind::CopiedSnapshot)];
    let (mut inventories, request) =
        cluster([copies.map(|copy| FoundCopy { checksums: true, ..copy }).into()]);
    give_orders(&mut inventories, &request);
    let orders = inventories.get_mut(&node(1)).unwrap().orders.as_mut().unwrap();
    orders.volumes.iter_mut().for_each(|order| order.policy.scrub_request = Some(7));
    let orders = recovered(&inventories, &request).1.desired(&node(1)).unwrap().volumes;
    let found =
        Vec::from_iter(orders.iter().map(|order| (order.policy.checksums, order.policy.scrub_request)));
    assert_eq!(found, [(true, Some(7)); 2]);
}

#[test]
fn imports_without_a_provenance_are_released_and_an_unsealed_one_is_never_ready() {
    for is_sealed in [true, false] {
        let (mut inventories, request) = cluster([vec![copy(2, "restore", FoundKind::CopiedSnapshot)]]);
        give_orders(&mut inventories, &request);
        let inventory = inventories.get_mut(&node(1)).unwrap();
        let order = &mut inventory.orders.as_mut().unwrap().volumes[0];
        (order.content, order.provision) =
            (basalt_desired::Content::Imported { base: None }, Provision::Create);
        inventory.pools.values_mut().flatten().for_each(|pool| pool.copies.retain(|_| is_sealed));
        let (_, state) = recovered(&inventories, &request);
        let snapshot = &state.snapshots()[&id(2)];
        assert_eq!((&snapshot.lifecycle, snapshot.taken_at.is_some()), (&Lifecycle::Released, is_sealed));
    }
}

#[test]
fn an_import_keeps_its_owner_and_block_size_and_only_a_sealed_one_its_name() {
    for is_sealed in [true, false] {
        let (mut inventories, request) = cluster([vec![copy(2, "restore", FoundKind::CopiedSnapshot)]]);
        give_orders(&mut inventories, &request);
        let inventory = inventories.get_mut(&node(1)).unwrap();
        let order = &mut inventory.orders.as_mut().unwrap().volumes[0];
        let text = r#"{"role":"active","uid":"basalt-backups","block_size":512,"volume":"standby"}"#;
        order.provenance = Some(basalt_ids::Provenance::new(0, 0, text.to_owned()));
        (order.content, order.provision) =
            (basalt_desired::Content::Imported { base: None }, Provision::Create);
        inventory.pools.values_mut().flatten().for_each(|pool| pool.copies.retain(|_| is_sealed));
        let (_, state) = recovered(&inventories, &request);
        let snapshot = &state.snapshots()[&id(2)];
        assert!(snapshot.is_internal() && snapshot.lifecycle == Lifecycle::Active);
        assert_eq!((snapshot.block_size(), snapshot.volume.as_str()), (Some(512), "standby"));
        assert_eq!(
            (snapshot.name.as_str() == "restore", snapshot.taken_at.is_some()),
            (is_sealed, is_sealed)
        );
    }
}
