//! All members get new addresses at once, and one that has lost its directory is replaced by the operator.

use basalt_identity::Role;
use basalt_model::Mutation;

use crate::fixture::{Cluster, member_id, put_node, replace_member, voters, wait_for};

const ALL: [u64; 3] = [1, 2, 3];

/// Returns a cluster that has stored a node, with all members dead.
async fn stopped() -> Cluster {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    client.change_once(&put_node("before".parse().unwrap(), "/d")).await.unwrap();
    for id in ALL {
        // A linearizable read waits until the member has applied all addresses.
        cluster.client_of(&[id], Role::Cli).nodes().all().await.unwrap();
    }
    ALL.into_iter().for_each(|id| cluster.kill(id));
    cluster
}

/// Checks that each member forwards a change, has lost nothing, and is listed with its present addresses.
async fn assert_reunited(cluster: &Cluster) {
    wait_for("the state has the new addresses", async || {
        let members = cluster.client().list_members().await.ok()?.members;
        let is_current = |(listed, id): (&basalt_client::MemberInfo, u64)| {
            let member = cluster.member(id);
            listed.peer_address == format!("127.0.0.1:{}", member.peer)
                && listed.api_address == format!("127.0.0.1:{}", member.api)
        };
        members.iter().zip(ALL).all(is_current).then_some(())
    })
    .await;
    for id in ALL {
        let client = cluster.client_of(&[id], Role::Cli);
        client.change_once(&put_node(format!("after-{id}").parse().unwrap(), "/d")).await.unwrap();
        assert_eq!(client.nodes().all().await.unwrap().items.len() as u64, 1 + id);
    }
}

/// Each member starts as soon as its own address is known, and so has the old ones of those that come later.
#[tokio::test]
async fn members_find_each_other_though_only_the_last_knows_all_new_addresses() {
    let mut cluster = stopped().await;
    let mut ports = basalt_kube::free_ports(6).unwrap();
    for id in ALL {
        let member = cluster.member_mut(id);
        (member.api, member.peer) = (ports.pop().unwrap(), ports.pop().unwrap());
        cluster.spawn(id, false);
    }
    assert_reunited(&cluster).await;
}

/// Every stored address still answers, but as another member.
#[tokio::test]
async fn members_may_take_each_others_addresses() {
    let mut cluster = stopped().await;
    let before = ALL.map(|id| (cluster.member(id).api, cluster.member(id).peer));
    for (id, ports) in [2, 3, 1].into_iter().zip(before) {
        let member = cluster.member_mut(id);
        (member.api, member.peer) = ports;
    }
    ALL.into_iter().for_each(|id| cluster.spawn(id, false));
    assert_reunited(&cluster).await;
}

#[tokio::test]
async fn the_operator_replaces_a_member_without_its_directory_at_the_same_address() {
    let mut cluster = Cluster::start(3);
    let operator = cluster.client_of(&[1, 2], Role::Operator);
    voters(&operator, 3).await;
    cluster.client_of(&[2], Role::Cli).nodes().all().await.unwrap();
    cluster.kill(3);
    std::fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    cluster.spawn(3, false);
    assert_eq!(cluster.ends(3).await.code(), Some(3), "the operator reads this status");

    // A successor that never starts is taken back, and its id stays used.
    for id in [4, 5] {
        cluster.prepare(id);
    }
    operator.change_once(&replace_member(&cluster, 3, 4)).await.unwrap();
    operator.change_once(&Mutation::RemoveMember { id: member_id(4) }).await.unwrap();
    assert_eq!(operator.list_members().await.unwrap().highest_id, Some(member_id(4)));

    let ports = (cluster.member(3).api, cluster.member(3).peer);
    let successor = cluster.member_mut(5);
    (successor.api, successor.peer) = ports;
    operator.change_once(&replace_member(&cluster, 3, 5)).await.unwrap();
    cluster.spawn_among(5, false, &[1, 2]);
    wait_for("the successor has taken the place", async || {
        let members = operator.list_members().await.ok()?.members;
        members.iter().map(|member| member.id.get()).eq([1, 2, 5]).then_some(())
    })
    .await;
    voters(&operator, 3).await;
}
