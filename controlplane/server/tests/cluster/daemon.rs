//! Sessions with daemons: a volume from `CreateVolume` to online and away, told by hand.

use std::time::Duration;

use basalt_calls::{Answer, Call};
use basalt_client::Object;
use basalt_identity::{Connector, Role, Security};
use basalt_model::{AllowedHosts, Bytes, Liveness, Mutation, NodeName, VolumeName, VolumeSpec, VolumeState};
use basalt_proto::{
    api,
    node::{self, control_message::Body as FromControl, node_message::Body as FromNode},
};
use tokio::sync::mpsc;
use tonic::{Status, Streaming, transport::Endpoint};

use crate::fixture::{Cluster, leader, put_node, voters, wait_for, within};

const INSTANCE: &str = "11111111-1111-4111-8111-111111111111";
const OTHER_INSTANCE: &str = "22222222-2222-4222-8222-222222222222";
const POOL_ID: &str = "33333333-3333-4333-8333-333333333333";

/// The daemon's end of a session.
struct Daemon {
    out: mpsc::Sender<node::NodeMessage>,
    incoming: Streaming<node::ControlMessage>,
}

impl Daemon {
    /// Connects with the certificate of `certificate` and says that it is `name`.
    async fn connect(cluster: &Cluster, member: u64, certificate: &str, name: &str, instance: &str) -> Self {
        Self::connect_at(cluster, member, (certificate, name), instance, 0).await
    }

    /// A daemon that has seen this revision.
    async fn connect_at(
        cluster: &Cluster,
        member: u64,
        (certificate, name): (&str, &str),
        instance: &str,
        revision: u64,
    ) -> Self {
        let security = Security::Tls(cluster.credentials(Role::Node, certificate));
        let uri = format!("http://127.0.0.1:{}", cluster.member(member).api);
        let channel = Endpoint::from_shared(uri).unwrap();
        let channel = channel.connect_with_connector(Connector::new(security)).await.unwrap();
        let (out, outgoing) = mpsc::channel(16);
        let hello = node::NodeHello {
            node_name: name.into(),
            cluster_id: String::new(),
            version_min: basalt_proto::NODE_PROTOCOL_VERSION_MIN,
            version_max: basalt_proto::NODE_PROTOCOL_VERSION_MAX,
            features: Vec::new(),
            instance_id: instance.into(),
            boot_id: INSTANCE.into(),
            software_version: "test".into(),
            urgent: false,
        };
        let daemon = Self {
            out,
            incoming: {
                let mut client = node::node_session_client::NodeSessionClient::new(channel);
                let stream = tokio_stream::wrappers::ReceiverStream::new(outgoing);
                client.session(stream).await.unwrap().into_inner()
            },
        };
        daemon.say(revision, FromNode::Hello(hello)).await;
        daemon
    }

    async fn say(&self, revision: u64, body: FromNode) {
        self.out.send(node::NodeMessage { term: 0, revision, body: Some(body) }).await.unwrap();
    }

    async fn hear(&mut self) -> Result<node::ControlMessage, Status> {
        let message = within(Duration::from_secs(10), self.incoming.message()).await;
        message.expect("the member says something in time")?.ok_or_else(|| Status::ok("the end"))
    }

    /// The next desired state that fits, heartbeats left out.
    async fn desired(&mut self, fits: impl Fn(&node::DesiredState) -> bool) -> (u64, node::DesiredState) {
        loop {
            let message = self.hear().await.unwrap();
            match message.body {
                Some(FromControl::DesiredState(state)) if fits(&state) => return (message.revision, state),
                Some(FromControl::Refusal(refusal)) => panic!("refused: {refusal:?}"),
                _ => {}
            }
        }
    }

    async fn refusal(&mut self) -> node::Refusal {
        match self.hear().await.unwrap().body {
            Some(FromControl::Refusal(refusal)) => refusal,
            other => panic!("not refused: {other:?}"),
        }
    }
}

fn report(revision: u64) -> node::NodeReport {
    node::NodeReport {
        gone: Vec::new(),
        space: Default::default(),
        newer: Default::default(),
        blank_disks: [].into(),
        vacant_disks: [].into(),
        partial: false,
        observed_incarnation: 0,
        observed_revision: revision,
        pools: vec![api::PoolStatus {
            name: "p1".into(),
            id: POOL_ID.into(),
            health: api::PoolHealth::Online.into(),
            capacity_bytes: 1 << 30,
            used_bytes: 0,
            allocation_unit_bytes: 1 << 20,
            disks: Vec::new(),
            problem: None,
            expected_id: String::new(),
            reclaimable_bytes: 0,
            block_size_bytes: None,
            cache: None,
            foreign_id: String::new(),
        }],
        endpoints: vec!["127.0.0.1:4420".into()],
        problems: Vec::new(),
        volumes: Vec::new(),
        deleted: Vec::new(),
        trash: Vec::new(),
        reservations: Vec::new(),
        rdma_endpoints: Vec::new(),
        sockets: Default::default(),
        portals: Vec::new(),
        unlisted: Default::default(),
        unlisted_keys: Vec::new(),
    }
}

fn online(volume: &node::DesiredVolume) -> node::VolumeReport {
    node::VolumeReport {
        replica: None,
        id: volume.id.clone(),
        observed: Some(api::VolumeObserved {
            allocated_bytes: None,
            shortfall: None,
            refused_host: String::new(),
            integrity: None,
            attached_revision: None,
            health: api::VolumeHealth::Online.into(),
            problem: None,
            size_bytes: volume.size_bytes,
            generation: volume.generation,
            paths: vec![api::VolumePath {
                node: "n1".into(),
                address: "127.0.0.1:4420".into(),
                ana_state: api::AnaState::Optimized.into(),
                transport: api::Transport::Tcp.into(),
            }],
            rdma_paths: Vec::new(),
            portals: Vec::new(),
        }),
    }
}

fn volume(name: &str) -> Mutation {
    Mutation::CreateVolume {
        name: name.parse().unwrap(),
        uid: None,
        spec: VolumeSpec {
            size: Bytes(16 << 20),
            replicas: 1,
            allowed_hosts: AllowedHosts(["*".parse().unwrap()].into()),
            ..VolumeSpec::default()
        },
        adopt: None,
    }
}

#[tokio::test]
async fn a_volume_is_created_served_and_deleted() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    leader(&client).await;
    let node: NodeName = "n1".parse().unwrap();
    client.change_once(&put_node(node.clone(), "/d")).await.unwrap();
    let mut daemon = Daemon::connect(&cluster, 1, "n1", "n1", INSTANCE).await;
    let welcome = daemon.hear().await.unwrap();
    assert!(matches!(welcome.body, Some(FromControl::Welcome(_))), "{welcome:?}");
    let (revision, desired) = daemon.desired(|_| true).await;
    assert_eq!(desired.pools[0].disks, ["/d"]);
    daemon.say(revision, FromNode::Report(report(revision))).await;
    wait_for("the node is live", async || {
        let node = client.get_node(&node).await.unwrap()?;
        (node.liveness.is_live() && !node.observed.pools.is_empty()).then_some(())
    })
    .await;

    let created = client.change_once(&volume("v1")).await.unwrap().object;
    let Some(Object::Volume(created)) = created else { panic!("not a volume: {created:?}") };
    let (revision, desired) = daemon.desired(|state| !state.volumes.is_empty()).await;
    assert_eq!(desired.volumes[0].id, created.id.to_string());
    assert_eq!(desired.volumes[0].provision(), node::Provision::Create);
    let mut with_volume = report(revision);
    with_volume.volumes = vec![online(&desired.volumes[0])];
    daemon.say(revision, FromNode::Report(with_volume)).await;
    let name: VolumeName = "v1".parse().unwrap();
    wait_for("the volume is online", async || {
        (client.get_volume(&name).await.unwrap()?.state == VolumeState::Online).then_some(())
    })
    .await;

    let delete = Mutation::DeleteVolume { name: name.clone(), uid: None, retention: None };
    client.change_once(&delete).await.unwrap();
    assert!(client.get_volume(&name).await.unwrap().is_none(), "for whoever deletes it, it is gone");
    let (revision, desired) = daemon.desired(|state| !state.trash.is_empty()).await;
    assert!(desired.volumes.is_empty() && desired.tombstones.is_empty());
    let mut with_trash = report(revision);
    let (volume_id, generation) = (desired.trash[0].volume_id.clone(), desired.trash[0].generation);
    with_trash.trash =
        vec![node::TrashReport { volume_id, generation, purged: false, reclaimable_bytes: 1 << 20 }];
    daemon.say(revision, FromNode::Report(with_trash)).await;
    wait_for("the trash says what it would free", async || {
        let trashed = client.trashed(created.id).await.unwrap()?;
        (trashed.reclaimable == Some(Bytes(1 << 20)) && trashed.name == "v1").then_some(())
    })
    .await;

    client.change_once(&Mutation::PurgeTrash { id: Some(created.id) }).await.unwrap();
    let (revision, desired) = daemon.desired(|state| !state.tombstones.is_empty()).await;
    let mut without = report(revision);
    without.deleted = vec![node::DeletedVolume {
        volume_id: desired.tombstones[0].volume_id.clone(),
        generation: desired.tombstones[0].generation,
    }];
    daemon.say(revision, FromNode::Report(without)).await;
    wait_for("the data is gone", async || client.trash().all().await.unwrap().items.is_empty().then_some(()))
        .await;

    drop(daemon);
    wait_for("the node is lost", async || {
        let node = client.get_node(&node).await.unwrap()?;
        matches!(node.liveness, Liveness::Lost { .. }).then_some(())
    })
    .await;
}

#[tokio::test]
async fn sessions_are_for_the_right_daemon_at_the_right_member() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    let leader = leader(&client).await;
    // Nobody knows this node yet.
    let mut early = Daemon::connect(&cluster, leader, "n1", "n1", INSTANCE).await;
    assert_eq!(early.refusal().await.reason(), node::RefusalReason::UnknownNode);
    client.change_once(&put_node("n1".parse().unwrap(), "/d")).await.unwrap();
    // A follower says where the leader is.
    let mut lost = Daemon::connect(&cluster, leader % 3 + 1, "n1", "n1", INSTANCE).await;
    let refusal = lost.refusal().await;
    assert_eq!(refusal.reason(), node::RefusalReason::NotLeader);
    assert_eq!(refusal.leader_address, format!("127.0.0.1:{}", cluster.member(leader).api));
    // A certificate is for one node.
    let mut liar = Daemon::connect(&cluster, leader, "n2", "n1", INSTANCE).await;
    assert_eq!(liar.hear().await.unwrap_err().code(), tonic::Code::PermissionDenied);
    // The first daemon has the name; another one under the same name is refused.
    let mut first = Daemon::connect(&cluster, leader, "n1", "n1", INSTANCE).await;
    first.desired(|_| true).await;
    let mut second = Daemon::connect(&cluster, leader, "n1", "n1", OTHER_INSTANCE).await;
    assert_eq!(second.refusal().await.reason(), node::RefusalReason::DuplicateIdentity);
}

#[tokio::test]
async fn a_daemon_that_is_ahead_of_a_restored_cluster_comes_back_after_a_recovery() {
    let mut cluster = Cluster::start(1);
    let client = cluster.client();
    leader(&client).await;
    let node: NodeName = "n1".parse().unwrap();
    let put = client.change_once(&put_node(node.clone(), "/d")).await.unwrap();
    // The revision that the watcher saw is from a time that the copy does not know.
    let seen = put.revision.0 + 1_000_000;
    let connect = async |cluster: &Cluster| {
        Daemon::connect_at(cluster, 1, ("n1", "n1"), INSTANCE, seen).await.hear().await.unwrap().body
    };
    let Some(FromControl::Refusal(refusal)) = connect(&cluster).await else { panic!("not refused") };
    assert_eq!(refusal.reason(), node::RefusalReason::RevisionAhead);
    assert!(refusal.message.contains("recover"), "{}", refusal.message);
    assert!(cluster.stop(1).success());
    assert!(cluster.command(1).arg("recover").output().unwrap().status.success());
    cluster.spawn(1, false);
    leader(&client).await;
    let welcome = connect(&cluster).await;
    assert!(matches!(welcome, Some(FromControl::Welcome(_))), "{welcome:?}");
}

#[tokio::test]
async fn a_call_reaches_its_daemon_through_a_follower() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    voters(&client, 3).await;
    let leader = leader(&client).await;
    let (name, call): (NodeName, _) = ("n1".parse().unwrap(), Call::Cancel("job".into()));
    client.change_once(&put_node(name.clone(), "/d")).await.unwrap();
    let [operator, csi] = [Role::Operator, Role::Csi].map(|role| cluster.client_of(&[leader % 3 + 1], role));
    assert_eq!(operator.relay(&name, &call).await.unwrap_err().reason(), Some(api::Reason::Precondition));
    assert_eq!(csi.relay(&name, &call).await.unwrap_err().reason(), Some(api::Reason::Forbidden));
    assert!(csi.list_changes(&"absent".parse().unwrap(), None, 0).await.unwrap_err().is_not_found());

    let mut daemon = Daemon::connect(&cluster, leader, "n1", "n1", INSTANCE).await;
    daemon.desired(|_| true).await;
    let answering = async {
        loop {
            if let Some(FromControl::Call(node::NodeCall { id, call })) = daemon.hear().await.unwrap().body {
                assert_eq!(call, br#"{"Cancel":"job"}"#);
                break daemon
                    .say(0, FromNode::Answer(node::NodeAnswer { id, answer: br#""Done""#.to_vec() }))
                    .await;
            }
        }
    };
    let (answer, ()) = tokio::join!(operator.relay(&name, &call), answering);
    assert!(matches!(answer, Ok(Answer::Done)), "{answer:?}");
}
