//! The scenarios.

use basalt_client::{ClientError, Committed, Event, Object};
use basalt_identity::Role;
use basalt_model::{Drain, Mutation, Node, NodeName, RepairPolicy, Revision};
use basalt_proto::api::Reason;

use crate::fixture::{Cluster, http_get, leader, put_node, request, voters, within};

fn name(index: u64) -> NodeName {
    format!("node-{index}").parse().unwrap()
}

fn node_of(put: &Committed) -> Node {
    match &put.object {
        Some(Object::Node(node)) => Node::clone(node),
        other => panic!("not a node: {other:?}"),
    }
}

#[tokio::test]
async fn one_member_serves_and_shows_itself() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    assert_eq!(leader(&client).await, 1);
    let put = client.change(&request("r1"), &put_node(name(1), "/d")).await.unwrap();
    assert_eq!(client.get_node(&name(1)).await.unwrap(), Some(node_of(&put)));
    assert_eq!(client.get_node(&name(2)).await.unwrap(), None);
    let metrics = http_get(cluster.member(1).metrics, "/metrics").unwrap().1;
    assert!(metrics.contains("basalt_control_leader 1\n"), "{metrics}");
    assert!(metrics.contains("basalt_node_up{node=\"node-1\"} 0\n"), "{metrics}");
    assert_eq!(http_get(cluster.member(1).metrics, "/readyz").unwrap().0, 200);
}

#[tokio::test]
async fn acknowledged_changes_survive_the_leader() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    for index in 0..20 {
        client.change(&request(&format!("a{index}")), &put_node(name(index), "/d")).await.unwrap();
    }
    let first = leader(&client).await;
    cluster.kill(first);
    // The new leader has everything, and goes on.
    let others = [1, 2, 3].into_iter().filter(|id| *id != first).collect::<Vec<_>>();
    let client = cluster.client_of(&others, Role::Cli);
    client.change(&request("after"), &put_node(name(20), "/d")).await.unwrap();
    let nodes = client.nodes().all().await.unwrap();
    assert_eq!(nodes.items.len(), 21);
    // All die; all come back.
    cluster.kill(others[0]);
    cluster.kill(others[1]);
    for id in 1..=3 {
        cluster.spawn(id, false);
    }
    let nodes = cluster.client().nodes().all().await.unwrap();
    assert_eq!(nodes.items.len(), 21);
}

#[tokio::test]
async fn followers_answer_and_forward_and_ids_make_changes_happen_once() {
    let cluster = Cluster::start(3);
    voters(&cluster.client(), 3).await;
    let leader = leader(&cluster.client()).await;
    for id in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        // The client knows no other member: the follower has to forward.
        let follower = cluster.client_of(&[id], Role::Operator);
        let key = format!("f{id}");
        let put = follower.change(&request(&key), &put_node(name(id), "/d")).await.unwrap();
        assert_eq!(follower.get_node(&name(id)).await.unwrap(), Some(node_of(&put)));
        let again = cluster.client().change(&request(&key), &put_node(name(id), "/d")).await.unwrap();
        assert_eq!(again, put);
        let other = follower.change(&request(&key), &put_node(name(id), "/other")).await;
        assert_eq!(other.unwrap_err().reason(), Some(Reason::RequestIdReused));
    }
}

#[tokio::test]
async fn a_role_does_only_what_is_its_own() {
    let cluster = Cluster::start(1);
    leader(&cluster.client()).await;
    for role in [Role::Node, Role::Member] {
        let client = cluster.client_of(&[1], role);
        let error = client.change(&request("x"), &put_node(name(1), "/d")).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::Forbidden), "{error}");
    }
    let operator = cluster.client_of(&[1], Role::Operator);
    let error = operator.transfer_leadership(None).await.unwrap_err();
    assert!(matches!(error, ClientError::Refused { reason: Reason::Forbidden, .. }), "{error}");
    operator.list_members().await.unwrap();
}

#[tokio::test]
async fn a_watch_goes_on_where_it_was_over_the_death_of_its_member() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    client.change(&request("w0"), &put_node(name(0), "/d")).await.unwrap();
    let mut watch = client.watch(Revision(0));
    assert_eq!(watch.next().await.unwrap(), Event::Reset);
    let mut seen = Vec::new();
    collect(&mut watch, &mut seen, 1).await;
    for index in 1..10 {
        client.change(&request(&format!("w{index}")), &put_node(name(index), "/d")).await.unwrap();
    }
    collect(&mut watch, &mut seen, 10).await;
    // Whichever member serves the watch, it dies at some point of this.
    for id in 1..=3 {
        cluster.kill(id);
        let key = 10 + id;
        client.change(&request(&format!("w{key}")), &put_node(name(key), "/d")).await.unwrap();
        cluster.spawn(id, false);
        voters(&client, 3).await;
    }
    collect(&mut watch, &mut seen, 13).await;
    // A continued watch sees no reset: nothing was lost and nothing was listed again.
    assert!(!seen.contains(&Event::Reset), "{seen:?}");
}

/// Takes events until this many different nodes were seen.
async fn collect(watch: &mut basalt_client::Watch, seen: &mut Vec<Event>, nodes: usize) {
    let different = |seen: &[Event]| {
        let names = seen.iter().filter_map(|event| match event {
            Event::Node(node) => Some(node.name.clone()),
            _ => None,
        });
        names.collect::<std::collections::BTreeSet<_>>().len()
    };
    while different(seen) < nodes || !matches!(seen.last(), Some(Event::Synced(_))) {
        let next = within(std::time::Duration::from_secs(30), watch.next()).await;
        seen.push(next.expect("an event comes in time").unwrap());
    }
}

#[tokio::test]
async fn only_the_operator_marks_a_snapshot() {
    let mut cluster = Cluster::start(0);
    cluster.prepare(1);
    cluster.run(1, cluster.command(1).args(["--bootstrap"]));
    let (person, operator) = (cluster.client_of(&[1], Role::Cli), cluster.client_of(&[1], Role::Operator));
    leader(&person).await;
    let id = basalt_model::VolumeId::from_random(1);
    operator.mark_expendable(id).await.unwrap();
    assert_eq!(person.mark_expendable(id).await.unwrap_err().reason(), Some(Reason::Forbidden));
    assert!(person.space_of(id).await.unwrap().is_empty());
    assert!(person.space().all().await.unwrap().items.is_empty());
}

#[tokio::test]
async fn the_operator_sets_a_cordon_and_a_person_reads_it() {
    let cluster = Cluster::start(1);
    let (person, operator) = (cluster.client_of(&[1], Role::Cli), cluster.client_of(&[1], Role::Operator));
    leader(&person).await;
    let members = [basalt_model::MemberId::new(1).unwrap()].into();
    let asked =
        basalt_model::CordonRequest { policy: basalt_model::DrainPolicy::Evict, members, unguarded: true };
    operator.change_once(&Mutation::SetCordon { node: name(1), cordon: Some(asked.clone()) }).await.unwrap();
    let cordon = person.cordons().await.unwrap().remove(&name(1)).unwrap();
    assert!(cordon.counts_as_down() && cordon.obstacle.is_some(), "{cordon:?}");
    assert_eq!((cordon.policy, cordon.members), (asked.policy, asked.members));
}

#[tokio::test]
async fn repairs_are_set_and_only_a_person_accepts_a_loss() {
    let cluster = Cluster::start(1);
    let (person, operator) = (cluster.client_of(&[1], Role::Cli), cluster.client_of(&[1], Role::Operator));
    leader(&person).await;
    person.change_once(&put_node(name(1), "/d")).await.unwrap();
    for active in [true, false] {
        person
            .change_once(&Mutation::SetDrain { node: name(1), drain: Drain::Targets, active })
            .await
            .unwrap();
        assert_eq!(
            person.get_node(&name(1)).await.unwrap().unwrap().drains.contains(&Drain::Targets),
            active
        );
    }
    let policy = RepairPolicy { rebuilds_per_node: 9, ..RepairPolicy::default() };
    operator.change_once(&Mutation::SetRepairPolicy { policy }).await.unwrap();
    assert_eq!(person.cluster_status().await.unwrap().repair, policy);
    quotas_are_set_and_listed(&operator, &person).await;
    let accept = Mutation::AcceptLoss { name: "v".parse().unwrap(), node: name(1) };
    let hand_over = Mutation::MoveTarget { name: "v".parse().unwrap(), to: None };
    for (client, mutation, reason) in [
        (&operator, &accept, Reason::Forbidden),
        (&person, &accept, Reason::NotFound),
        (&operator, &hand_over, Reason::NotFound),
    ] {
        assert_eq!(client.change_once(mutation).await.unwrap_err().reason(), Some(reason));
    }
}

async fn quotas_are_set_and_listed(operator: &basalt_client::Client, person: &basalt_client::Client) {
    let quota = basalt_model::Bytes(1 << 30);
    let quotas =
        basalt_model::Quotas { default: None, namespaces: [("shop".parse().unwrap(), quota)].into() };
    operator.change_once(&Mutation::SetQuotas { quotas: quotas.clone() }).await.unwrap();
    assert_eq!(person.quotas().await.unwrap(), quotas);
    let listed = person.namespaces().await.unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|it| (it.namespace.as_str(), it.quota))),
        [("shop", Some(quota))]
    );
}
