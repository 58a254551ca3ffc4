//! Links that prove their key, and many of them at once.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockDevice};
use basalt_device_nvmf::{LinkSecret, RemoteReplica, dial, is_queued, replica_nqn};
use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_nvmf_target::{
    AllowedHosts, Answer, Answered, CallHandler, ListenerAddress, Target, TargetOptions,
};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetOptions};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{Handle, Lane, Reactor, ReactorOptions, Task};
use basalt_replica_wire::{Call, CallError, Link, Reply, Session, decode_call, encode_answer};

use crate::scene::{SECOND, address, config, play, ram};

pub(crate) const SESSION: Session =
    Session { epoch: Epoch { incarnation: 1, counter: 2 }, mirror: 3, number: 4 };

/// Member that grants everything.
struct Member(Arc<dyn BlockDevice>);

impl CallHandler for Member {
    fn call(&self, _: Epoch, call: Vec<u8>, answered: Answered) {
        let device = (decode_call(&call).unwrap().1 == Call::RaiseEpoch).then(|| Arc::clone(&self.0));
        answered(Answer { bytes: encode_answer(&Ok(Reply::Done)), device });
    }
}

pub(crate) fn replica(number: u16, address: SocketAddr) -> RemoteReplica {
    RemoteReplica {
        volume: VolumeId::from_random(number.into()),
        replica: ReplicaId(2),
        secret: LinkSecret(u128::from(number).to_le_bytes()),
        addresses: vec![address],
        faster: Vec::new(),
    }
}

pub(crate) fn export(target: &Target, replica: &RemoteReplica, device: Arc<dyn BlockDevice>) {
    export_member(target, replica, Arc::new(Member(device)));
}

/// Exports a replica to the links that have its key.
pub(crate) fn export_member(target: &Target, replica: &RemoteReplica, member: Arc<dyn CallHandler>) {
    let nqn = replica_nqn(replica.volume, replica.replica);
    let hosts = replica.secret.hosts(&nqn);
    let allowed = hosts.iter().map(|host| host.host.clone()).collect();
    target.add_member_subsystem(config(nqn.clone(), 0), allowed, member).unwrap();
    for host in hosts {
        if let Some(keys) = host.tls {
            target.set_tls_keys(&nqn, &host.host, (*keys).clone()).unwrap();
        }
    }
}

/// Opens a link, and uses an I/O queue of it once.
async fn open(handle: Handle, replica: RemoteReplica) -> Result<Rc<dyn Link>, CallError> {
    let link = dial(&handle, replica, SESSION).await?;
    link.call(Call::RaiseEpoch).await?;
    let channel = AsyncChannel::new(&handle, link.device().await?.open(&handle).unwrap());
    channel.flush().await.unwrap();
    Ok(link)
}

#[test]
fn a_node_without_the_key_is_not_ready_and_gets_no_link_in_clear_text() {
    play(async |scene| {
        let reach = async |replica| open(scene.handle.clone(), replica).await.err();
        let [first, second] = [1, 2].map(|number| replica(number, address(0)));
        // The target has no TLS key at all, and would admit any host in clear text.
        let keyless = config(replica_nqn(first.volume, first.replica), 0);
        scene.targets[0].add_member_subsystem(keyless, AllowedHosts::Any, Arc::new(Member(ram()))).unwrap();
        assert_eq!(reach(first.clone()).await, Some(CallError::NotReady));
        export(&scene.targets[0], &second, ram());
        assert_eq!(reach(first.clone()).await, Some(CallError::NotReady));
        assert_eq!(
            reach(RemoteReplica { secret: first.secret, ..second.clone() }).await,
            Some(CallError::NotReady)
        );
        assert_eq!(reach(second).await, None);
    });
}

#[test]
fn a_silent_node_holds_up_only_its_own_links_and_they_do_not_count_as_queued() {
    play(async |scene| {
        let (handle, device) = (&scene.handle, ram());
        scene.world.partition(scene.client, scene.nodes[1]);
        let begin = |number, node| handle.spawn(dial(handle, replica(number, address(node)), SESSION));
        let silent: Vec<_> = (100..200).map(|number| begin(number, 1)).collect();
        (0..40).for_each(|number| export(&scene.targets[0], &replica(number, address(0)), device.clone()));
        let mut healthy: Vec<_> = (0..40).map(|number| begin(number, 0)).collect();
        let is_queued = |number| is_queued(handle, replica(number, address(0)).volume);
        drop(scene.within(100, healthy.remove(0)).await.unwrap());
        assert!(is_queued(39) && !is_queued(0) && !is_queued(199));
        for link in healthy {
            drop(scene.within(100, link).await.unwrap());
        }
        assert!(!is_queued(39));
        // Dials that are given up leave no claim behind, whether they ran or waited.
        silent.into_iter().for_each(Task::abort);
        scene.world.heal_all();
        export(&scene.targets[1], &replica(0, address(1)), device);
        drop(scene.within(100, begin(0, 1)).await.unwrap());
    });
}

/// Only a TLS handshake has a key exchange, and only its steps run on the helper threads of a client.
#[test]
fn links_make_one_key_exchange_for_each_connection() {
    play(async |scene| {
        let (handle, device) = (&scene.handle, ram());
        let jobs =
            |node| scene.world.offloaded(node, Lane::Known) + scene.world.offloaded(node, Lane::Strangers);
        let (mut links, mut counts) = (Vec::new(), Vec::new());
        for numbers in [0..12, 12..24, 24..36] {
            let opening = numbers.map(|number| {
                export(&scene.targets[0], &replica(number, address(0)), device.clone());
                async move {
                    let link = dial(handle, replica(number, address(0)), SESSION).await.unwrap();
                    link.call(Call::RaiseEpoch).await.unwrap();
                    let channel =
                        AsyncChannel::new(handle, link.device().await.unwrap().open(handle).unwrap());
                    channel.flush().await.unwrap();
                    (link, channel)
                }
            });
            links.extend(futures::future::join_all(opening).await);
            counts.push([scene.client, scene.nodes[0]].map(jobs));
        }
        // Each of the two handshakes takes two steps at each end, or up to five if its records come apart.
        assert!((4..=10).contains(&counts[0][0]), "{counts:?}");
        // Streams that come before their connection's first link are strangers, and take two steps each.
        // That holds for eleven admin queues, and for up to eleven I/O queues.
        assert!((4 + 22..=10 + 44).contains(&counts[0][1]), "{counts:?}");
        assert_eq!(scene.world.offloaded(scene.nodes[0], Lane::Known), 0);
        assert_eq!((links.len(), counts[2]), (36, counts[0]));
    });
}

#[test]
fn a_first_link_whose_key_is_missing_holds_up_no_other_and_gets_nothing_from_their_keys() {
    play(async |scene| {
        let [early, first, second] = [0, 1, 2].map(|number| replica(number, address(0)));
        export(&scene.targets[0], &first, ram());
        export(&scene.targets[0], &second, ram());
        let reach = |replica: &RemoteReplica| open(scene.handle.clone(), replica.clone());
        let links = scene.within(100, futures::future::join_all([&early, &first, &second].map(reach))).await;
        let errors: Vec<_> = links.iter().map(|link| link.as_ref().err()).collect();
        assert_eq!(errors, [Some(&CallError::NotReady), None, None]);
        // A connection ends with its last stream, so one I/O queue stays open.
        let device = links[1].as_ref().unwrap().device().await.unwrap();
        let channel = AsyncChannel::new(&scene.handle, device.open(&scene.handle).unwrap());
        channel.flush().await.unwrap();
        // The connections now have pair secrets, so the remaining handshakes are short.
        let steps = scene.world.offloaded(scene.client, Lane::Known);
        export(&scene.targets[0], &early, ram());
        let borrowed = RemoteReplica { secret: first.secret, ..early.clone() };
        assert_eq!(scene.within(100, reach(&borrowed)).await.err(), Some(CallError::NotReady));
        assert_eq!(scene.within(100, reach(&early)).await.err(), None);
        assert_eq!(scene.world.offloaded(scene.client, Lane::Known), steps);
    });
}

#[test]
fn a_node_exports_the_replicas_of_1000_volumes_and_5000_snapshots() {
    let (target, device) = (Target::new(TargetOptions::default()), ram());
    (0..6000).for_each(|number| export(&target, &replica(number, address(0)), device.clone()));
    assert_eq!(target.subsystem_count(), 6000);
}

/// Time for which this thread has run (Documentation/scheduler/sched-stats.rst).
fn thread_time() -> Duration {
    let fields = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(fields.split(' ').next().unwrap().parse().unwrap())
}

/// Both ends share one real reactor and its two helper threads. A renewal is timed by the work that the
/// reactor does meanwhile, so that other processes on the machine do not count.
#[test]
fn a_lease_is_renewed_in_time_while_the_links_of_1000_volumes_open_at_once() {
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current = limit.maximum;
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let mut reactor = Reactor::new(Box::new(RealDriver::new().unwrap()), &ReactorOptions::default());
    let (handle, target, device) = (reactor.handle(), Target::new(TargetOptions::default()), ram());
    let served = TcpTarget::start(&handle, Arc::clone(&target), TcpTargetOptions::default());
    let address = served.listen(ListenerAddress::new("127.0.0.1:0".parse().unwrap())).unwrap();
    (0..=1000).for_each(|number| export(&target, &replica(number, address), device.clone()));
    let mut task = reactor.handle().spawn(async move {
        let leased = open(handle.clone(), replica(0, address)).await.unwrap();
        let links: Vec<_> =
            (1..=1000).map(|number| handle.spawn(open(handle.clone(), replica(number, address)))).collect();
        let (began, mut longest) = (handle.precise_now(), Duration::ZERO);
        while !links.iter().all(Task::is_done) && handle.now().since(began) < 100 * SECOND {
            let before = thread_time();
            handle.sleep(SECOND / 50).await;
            leased.call(Call::Lease).await.unwrap();
            longest = longest.max(thread_time() - before);
        }
        handle.stop();
        let outcomes = links.into_iter().map(|mut link| link.take_output().map(Result::err));
        (outcomes.filter(|outcome| *outcome != Some(None)).collect::<Vec<_>>(), longest)
    });
    reactor.run();
    let (failures, longest) = task.take_output().unwrap();
    assert_eq!((failures, target.failed_handshakes()), (vec![], 0));
    // A mirror asks every 500 ms, and leaves 150 ms for drift.
    assert!(!longest.is_zero() && longest < Call::LEASE - Duration::from_millis(650), "{longest:?}");
}
