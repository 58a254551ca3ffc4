//! Lost and copied directories, false clusters, removed members: who belongs to the cluster, and who is
//! followed.

use std::{fs, time::Duration};

use basalt_client::{ClientError, Event, Watch};
use basalt_identity::Role;
use basalt_model::{Mutation, NodeName, Revision};

use crate::fixture::{
    Cluster, add_member, http_get, leader, member_id, put_node, replace_member, request, voters, wait_for,
    within,
};

fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

/// Moves the leadership away from member 1.
async fn lead_elsewhere(client: &basalt_client::Client) {
    wait_for("another leader", async || {
        if leader(client).await != 1 {
            return Some(());
        }
        client.transfer_leadership(Some(member_id(2))).await.ok();
        None
    })
    .await;
}

#[tokio::test]
async fn a_lost_directory_under_bootstrap_makes_no_second_cluster() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    lead_elsewhere(&client).await;
    let before = client.cluster_status().await.unwrap().cluster;
    // Restart by a supervisor, with the directory gone.
    cluster.kill(1);
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.spawn(1, true);
    assert!(!cluster.ends(1).await.success());
    let log = cluster.log(1);
    assert!(log.contains("the directory that belongs to this id was lost or exchanged"), "{log}");
    // A client that knows all three members gets the cluster.
    assert_eq!(cluster.client().cluster_status().await.unwrap().cluster, before);
}

#[tokio::test]
async fn bootstrap_waits_for_every_peer_and_says_so() {
    let mut cluster = Cluster::start(1);
    leader(&cluster.client()).await;
    cluster.stop(1);
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.prepare(2);
    cluster.spawn(1, true);
    let metrics = cluster.member(1).metrics;
    wait_for("it says what it waits for", async || {
        let (_, said) = http_get(metrics, "/readyz").ok()?;
        said.contains("silent: 2").then_some(())
    })
    .await;
    cluster.spawn(2, false);
    voters(&cluster.client(), 2).await;
}

#[tokio::test]
async fn a_false_cluster_is_not_followed_and_ends_when_the_real_one_speaks() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    client.change_once(&put_node(node("real"), "/d")).await.unwrap();
    let (only_one, all) = (cluster.client_of(&[1], Role::Cli), cluster.client());
    let real = only_one.cluster_status().await.unwrap().cluster;
    assert_eq!(all.cluster_status().await.unwrap().cluster, real);
    for id in 1..=3 {
        cluster.kill(id);
    }
    // Nobody to ask: member 1 becomes a cluster of its own.
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.spawn_among(1, true, &[1]);
    let newcomer = cluster.client_of(&[1], Role::Cli);
    leader(&newcomer).await;
    assert_ne!(newcomer.cluster_status().await.unwrap().cluster, real);
    let put = only_one.change_once(&put_node(node("lost"), "/d")).await;
    let error = put.unwrap_err();
    assert!(matches!(error, ClientError::OtherCluster { .. }), "{error}");
    assert!(error.to_string().contains(&real.unwrap().to_string()), "{error}");
    assert!(newcomer.nodes().all().await.unwrap().items.is_empty(), "the false cluster was written to");
    // The real ones come back: whoever knew them goes on with them, and the false one ends.
    cluster.spawn(2, false);
    cluster.spawn(3, false);
    wait_for("the real cluster", async || {
        let nodes = all.nodes().all().await.ok()?.items;
        assert_eq!(nodes.iter().map(|node| node.name.to_string()).collect::<Vec<_>>(), ["real"]);
        Some(())
    })
    .await;
    assert!(!cluster.ends(1).await.success());
    assert!(cluster.log(1).contains("the other members refuse this one"), "{}", cluster.log(1));
}

#[tokio::test]
async fn a_removed_member_ends_whatever_it_was() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    let remove = async |id: u64| {
        client
            .change(&request(&format!("remove-{id}")), &Mutation::RemoveMember { id: member_id(id) })
            .await
            .unwrap();
    };
    // The first three were started before these existed: once they are off the list, nobody knows their
    // addresses.
    for id in [4, 5, 6] {
        cluster.prepare(id);
        client.change(&request(&format!("add-{id}")), &add_member(&cluster, id)).await.unwrap();
    }
    cluster.spawn(4, false);
    cluster.spawn(5, false);
    voters(&client, 5).await;
    // A voter.
    remove(4).await;
    removed(&mut cluster, 4).await;
    // The leader.
    wait_for("5 leads", async || {
        client.transfer_leadership(Some(member_id(5))).await.ok();
        (leader(&client).await == 5).then_some(())
    })
    .await;
    remove(5).await;
    removed(&mut cluster, 5).await;
    // One that never took part.
    remove(6).await;
    cluster.spawn(6, false);
    removed(&mut cluster, 6).await;
    // One that comes back.
    cluster.spawn(4, false);
    removed(&mut cluster, 4).await;
    // One that was replaced.
    cluster.prepare(7);
    client.change(&request("replace"), &replace_member(&cluster, 3, 7)).await.unwrap();
    cluster.spawn(7, false);
    removed(&mut cluster, 3).await;
    voters(&client, 3).await;
}

async fn removed(cluster: &mut Cluster, id: u64) {
    assert!(!cluster.ends(id).await.success());
    assert!(cluster.log(id).contains("add a new member with an empty directory"), "{}", cluster.log(id));
}

#[tokio::test]
async fn members_have_addresses_of_their_own_and_transfers_say_what_is_wrong() {
    let mut cluster = Cluster::start(1);
    let client = cluster.client();
    leader(&client).await;
    cluster.prepare(2);
    let address = |port| format!("127.0.0.1:{port}");
    let (peer_address, api_address) = (address(cluster.member(1).peer), address(cluster.member(2).api));
    let stolen = Mutation::AddMember { id: member_id(2), peer_address, api_address };
    let error = client.change(&request("a"), &stolen).await.unwrap_err().to_string();
    assert!(error.contains("is an address of member 1"), "{error}");
    client.change(&request("b"), &add_member(&cluster, 2)).await.unwrap();
    assert_eq!(client.transfer_leadership(Some(member_id(1))).await.unwrap(), member_id(1));
    let waiting = client.transfer_leadership(Some(member_id(2))).await.unwrap_err().to_string();
    assert!(waiting.contains("member 2 does not vote"), "{waiting}");
    let unknown = client.transfer_leadership(Some(member_id(9))).await.unwrap_err().to_string();
    assert!(unknown.contains("there is no member 9"), "{unknown}");
}

/// Follows a watch up to its next progress; whether it listed again, the nodes that it saw, and the revision.
async fn follow(watch: &mut Watch) -> (bool, Vec<String>, Revision) {
    let (mut relisted, mut nodes) = (false, Vec::new());
    loop {
        let event = within(Duration::from_secs(20), watch.next()).await;
        match event.expect("the watch says something").unwrap() {
            Event::Reset => relisted = true,
            Event::Node(node) => nodes.push(node.name.to_string()),
            Event::Synced(revision) => return (relisted, nodes, revision),
            _ => {}
        }
    }
}

#[tokio::test]
async fn a_watch_begins_anew_when_the_cluster_went_back_in_time() {
    let mut cluster = Cluster::start(1);
    let client = cluster.client();
    leader(&client).await;
    client.change_once(&put_node(node("old"), "/d")).await.unwrap();
    assert!(cluster.stop(1).success());
    cluster.copy_directory(1, false);
    cluster.spawn(1, false);
    for index in 0..9 {
        let name = node(&format!("new-{index}"));
        client.change_once(&put_node(name.clone(), "/d")).await.unwrap();
    }
    let mut watch = client.watch(Revision(0));
    let (relisted, nodes, before) = follow(&mut watch).await;
    assert!(relisted && nodes.len() == 10, "{nodes:?}");
    cluster.kill(1);
    cluster.copy_directory(1, true);
    cluster.spawn(1, false);
    let (relisted, nodes, after) = follow(&mut watch).await;
    assert!(relisted && after < before, "{before} {after}");
    assert_eq!(nodes, ["old"]);
    // And it goes on from there.
    client.change_once(&put_node(node("next"), "/d")).await.unwrap();
    let (relisted, nodes, _) = follow(&mut watch).await;
    assert!(!relisted && nodes == ["next"], "{nodes:?}");
}
