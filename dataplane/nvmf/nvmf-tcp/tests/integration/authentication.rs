//! DH-HMAC-CHAP between our host and our target, with the real helper thread.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::{ReadWrite, Status};
use basalt_nvmf_auth::{AuthError, Credentials, Group, Hash, Reason};
use basalt_nvmf_host::{BringupError, Data, HostOptions, IoCommand};
use basalt_nvmf_tcp::host::{connect, discover};
use basalt_nvmf_tcp::{UserListener, UserSocket};
use basalt_reactor::{Handle, Lane};

use crate::support::{HOST, SUBSYSTEM, World, exchange, nqn, status};

const SECRETS: [&str; 3] = [
    "DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:",
    "DHHC-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:",
    "DHHC-1:02:MzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzlzkXmw==:",
];

fn credentials(host: usize, controller: Option<usize>) -> Credentials {
    let secret = |index: usize| SECRETS[index].parse().unwrap();
    Credentials { controller_secret: controller.map(secret), ..Credentials::new(secret(host)) }
}

fn world(host: Option<Credentials>, target: Option<Credentials>) -> World {
    let mut world = World::new(Digests { header: true, data: true });
    world.options.host.credentials = host.map(Arc::new);
    if let Some(credentials) = target {
        world.target.set_credentials(&nqn(SUBSYSTEM), &nqn(HOST), credentials).unwrap();
    }
    world
}

fn write() -> basalt_nvmf_host::Command {
    IoCommand::Write(ReadWrite::new(0, 1)).with(1, Data::Bytes(vec![7; 512]))
}

#[test]
fn every_group_and_hash_lets_a_host_write() {
    for (index, group) in Group::ALL.into_iter().enumerate() {
        let (hashes, groups) = (vec![Hash::ALL[index % 3]], vec![group]);
        let host = credentials(0, (index % 2 == 0).then_some(1));
        let mut world = world(Some(host), Some(Credentials { hashes, groups, ..credentials(0, Some(1)) }));
        let (_controller, mut queues) = world.connect();
        let (_, outcomes) = world.run(exchange(world.reactor.handle(), queues.remove(0), vec![write()]));
        assert_eq!(status(&outcomes[0]), Status::SUCCESS, "{group:?}");
    }
}

#[test]
fn a_host_is_told_why_it_is_not_in() {
    let cases = [
        (None, Some(credentials(0, None)), AuthError::Required),
        (Some(credentials(2, None)), Some(credentials(0, None)), AuthError::Refused(Reason::Failed)),
        (Some(credentials(0, Some(2))), Some(credentials(0, Some(1))), AuthError::ControllerSecret),
        (Some(credentials(0, Some(1))), None, AuthError::NotOffered),
    ];
    for (host, target, expected) in cases {
        let mut world = world(host, target);
        let (handle, options) = (world.reactor.handle(), world.options.clone());
        let refused = world.run(async move {
            assert_eq!(discover(&handle, &options).await.unwrap().len(), 1);
            connect(&handle, &options).await.unwrap_err()
        });
        assert_eq!(refused, BringupError::Authentication(expected));
        assert_eq!(world.served.stats().hosts_refused, 0);
    }
}

/// Moves the host to a listener that plays a user-space stack. Returns the number of its logins.
fn count_logins(world: &mut World) -> Arc<AtomicUsize> {
    let (logins, control, (tell, told)) = (Arc::default(), world.served.control(), mpsc::sync_channel(1));
    let counter: Arc<AtomicUsize> = Arc::clone(&logins);
    let open = move |handle: &Handle| {
        let listener = handle.listen(([127, 0, 0, 1], 0).into())?;
        let local = listener.local_address()?;
        tell.send(local).unwrap();
        let accept: UserListener = Box::new(move |list, token| {
            let (socket, counter) = (listener.accept().unwrap()?, Arc::clone(&counter));
            socket.watch(list, token);
            let on_login = Box::new(move || {
                counter.fetch_add(1, Ordering::Relaxed);
            });
            Some(UserSocket { peer: socket.peer_address().unwrap(), wire: Box::new(socket), local, on_login })
        });
        Ok(accept)
    };
    let (opening, handle) =
        (std::thread::spawn(move || control.accept_user(Box::new(open))), world.reactor.handle());
    world.run(async move {
        while !opening.is_finished() {
            handle.yield_now().await;
        }
    });
    world.options.address = told.try_recv().unwrap();
    logins
}

#[test]
fn a_user_space_stack_hears_once_of_each_queue_that_has_authenticated() {
    for (secret, queues) in [(0, 2), (2, 0)] {
        let mut world = world(Some(credentials(secret, None)), Some(credentials(0, None)));
        let logins = count_logins(&mut world);
        let (handle, options) = (world.reactor.handle(), world.options.clone());
        let connected = world.run(async move { connect(&handle, &options).await });
        assert_eq!((connected.is_ok(), logins.load(Ordering::Relaxed)), (queues > 0, queues));
    }
}

#[test]
fn a_host_with_only_its_own_secret_uses_a_target_that_asks_for_none() {
    assert_eq!(world(Some(credentials(0, None)), None).connect().1.len(), 1);
}

#[test]
fn writes_go_on_while_the_helper_is_busy_and_while_the_secret_rotates() {
    let mut world = world(Some(credentials(0, Some(1))), Some(credentials(0, Some(1))));
    let (controller, mut queues) = world.connect();
    let (handle, target) = (world.reactor.handle(), Arc::clone(&world.target));
    let new = credentials(2, Some(1));
    let options = HostOptions { credentials: Some(Arc::new(new.clone())), ..world.options.host.clone() };
    let require =
        move |credentials| target.set_credentials(&nqn(SUBSYSTEM), &nqn(HOST), credentials).unwrap();
    require(Credentials { previous_secret: Some(SECRETS[0].parse().unwrap()), ..new.clone() });
    world.run(async move {
        let queue = queues.remove(0).into_async(&handle);
        let writes = async || assert_eq!(status(&queue.run(write(), None).await.unwrap()), Status::SUCCESS);
        let (release, released) = mpsc::sync_channel::<()>(1);
        let _busy = handle.offload(Lane::Known, move || released.recv()).unwrap();
        let (again, own) = (queue.clone(), options.clone());
        let mut rotation = handle.spawn(async move { again.reauthenticate(&own).await });
        for _ in 0..20 {
            writes().await;
        }
        assert!(!rotation.is_done(), "the transaction ran on the reactor");
        drop(release);
        while !rotation.is_done() {
            writes().await;
        }
        rotation.take_output().unwrap().unwrap();
        controller.reauthenticate(&options).await.unwrap();
        require(new);
        writes().await;
        writes().await;
    });
    assert_eq!(world.target.failed_authentications(), 0);
}

#[test]
fn an_overloaded_target_closes_new_queues_without_a_failure_message_and_keeps_the_others() {
    let mut world = world(Some(credentials(0, None)), Some(credentials(0, None)));
    let (controller, _queues) = world.connect();
    let (handle, options) = (world.reactor.handle(), world.options.clone());
    let ((began, running), (release, released)) = (mpsc::sync_channel(1), mpsc::sync_channel::<()>(1));
    let _busy =
        handle.offload(Lane::Strangers, move || began.send(()).is_ok() && released.recv().is_ok()).unwrap();
    running.recv().unwrap();
    let waiting: Vec<_> = std::iter::from_fn(|| handle.offload(Lane::Strangers, || ())).collect();
    let refused = world.run(async move {
        controller.reauthenticate(&options.host).await.unwrap();
        connect(&handle, &options).await.unwrap_err()
    });
    assert_eq!(
        refused,
        BringupError::Refused { step: "Authentication Send", status: Status::INTERNAL_PATH_ERROR }
    );
    drop(release);
    world.run(waiting.into_iter().next_back().unwrap());
    world.connect();
}
