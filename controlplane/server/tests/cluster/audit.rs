//! The audit log.

use basalt_identity::Role;
use basalt_model::{AllowedHosts, Mutation, VolumeChange};

use crate::fixture::{Cluster, leader, put_node, request, voters};

#[tokio::test]
async fn changes_are_logged_with_their_caller_and_reads_are_not() {
    let cluster = Cluster::start(3);
    voters(&cluster.client(), 3).await;
    let follower = leader(&cluster.client()).await % 3 + 1;
    let operator = cluster.client_of(&[follower], Role::Operator);
    operator.change(&request("put"), &put_node("n1".parse().unwrap(), "/d")).await.unwrap();
    let abandon = Mutation::AbandonPool { node: "n1".parse().unwrap(), pool: "none".parse().unwrap() };
    cluster.client().change(&request("abandon"), &abandon).await.unwrap_err();
    operator.nodes().all().await.unwrap();

    let logs = [1, 2, 3].map(|id| cluster.log(id)).concat();
    let lines: Vec<_> = logs.lines().filter(|line| line.contains(" audit: ")).collect();
    let has = |words: &[&str]| lines.iter().any(|line| words.iter().all(|word| line.contains(word)));
    let put = ["operator", r#"change="put_node""#, r#"object="node n1""#, r#"request="put""#];
    for words in [&["requested", "forwarded=false", r#"from="127."#][..], &["done", "revision="]] {
        assert!(has(&[&put[..], words].concat()), "{words:?} in {lines:#?}");
    }
    assert!(has(&["failed", "cli", r#"object="pool none of node n1""#, "error="]), "{lines:#?}");
    assert!(
        lines.iter().all(|line| line.contains("put_node") || line.contains("abandon_pool")),
        "{lines:#?}"
    );
}

#[tokio::test]
async fn allowed_hosts_are_named_and_a_repeated_refusal_is_logged_once() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    voters(&client, 1).await;
    for host in ["nqn.2026-01.io.example:a", "*"] {
        let allowed_hosts = Some(AllowedHosts([host.parse().unwrap()].into()));
        let change = VolumeChange { allowed_hosts, ..VolumeChange::default() };
        let update = Mutation::UpdateVolume { name: "none".parse().unwrap(), uid: None, change };
        for _ in 0..5 {
            client.change(&request("allow"), &update).await.unwrap_err();
        }
        assert!(cluster.log(1).contains(&format!(r#"hosts="[{host}]""#)), "{}", cluster.log(1));
    }
    assert_eq!(cluster.log(1).matches(" audit: ").count(), 4, "{}", cluster.log(1));
}
