//! Queues whose host must authenticate, in simulated time.

use std::sync::Arc;
use std::time::Duration;

use basalt_nvme_wire::fabrics::{CONTROLLER_ANY, Command};
use basalt_nvme_wire::opcode::Io;
use basalt_nvme_wire::{Sgl, Sqe, Status};
use basalt_nvmf_auth::{
    AUTHENTICATION_REQUESTED, AuthCommand, AuthError, AwaitingChallenge, Credentials, Entropy, Group,
    Parties, Reason, Secret,
};
use basalt_nvmf_target::{Activity, AllowedHosts, ConnectError, Hosts, Queue, Reply, Step, Target};
use basalt_nvmf_transport::{Authentication, CommandId};
use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Reactor, ReactorOptions};

use crate::support::{
    HOST, LIMITS, NOW, SUBSYSTEM, admin, command, complete, configure, connect, give, nqn, target,
};

const SECOND: Duration = Duration::from_secs(1);
const SEND_ID: u16 = 77;
const SECRETS: [&str; 3] = [
    "DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:",
    "DHHC-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:",
    "DHHC-1:02:MzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzlzkXmw==:",
];

fn secret(index: usize) -> Secret {
    SECRETS[index].parse().unwrap()
}

fn one_way(index: usize) -> Credentials {
    Credentials { groups: vec![Group::Null], ..Credentials::new(secret(index)) }
}

fn mutual() -> Credentials {
    Credentials { controller_secret: Some(secret(2)), ..one_way(0) }
}

struct Scene {
    world: World,
    reactor: Reactor,
    target: Arc<Target>,
}

impl Scene {
    fn new() -> Self {
        let world = World::new(1, WorldOptions::default());
        let driver = world.driver(world.add_node([10, 0, 0, 1].into()));
        let scene = Self {
            reactor: Reactor::new(Box::new(driver), &ReactorOptions::default()),
            world,
            target: target(),
        };
        scene.require(mutual());
        scene
    }

    fn require(&self, credentials: Credentials) {
        self.target.set_credentials(&nqn(SUBSYSTEM), &nqn(HOST), credentials).unwrap();
    }

    fn pass(&mut self, time: Duration) {
        self.world.advance_to(self.world.now() + time);
        self.reactor.turn();
    }

    fn controllers(&self) -> usize {
        self.target.subsystem(SUBSYSTEM).unwrap().controllers()
    }

    /// Sends a Connect that is asked to authenticate. Returns the controller that it is told.
    fn candidate(&self, id: u16, controller: u16) -> (Queue, u16) {
        let mut queue =
            Queue::new(Arc::clone(&self.target), LIMITS).authenticating_on(&self.reactor.handle());
        let reply = connect(&mut queue, id, controller, SUBSYSTEM, HOST, 0);
        assert_eq!((reply.status, reply.dw0 & !0xffff), (Status::SUCCESS, AUTHENTICATION_REQUESTED));
        (queue, u16::try_from(reply.dw0 & 0xffff).unwrap())
    }

    /// An enabled controller with I/O queue 1.
    fn connected(&self) -> (Queue, Queue, u16) {
        self.connected_beside(None)
    }

    /// The same beside an earlier controller of the host, which is asked whether it is still there.
    fn connected_beside(&self, earlier: Option<&mut Queue>) -> (Queue, Queue, u16) {
        let (mut admin, id) = self.candidate(0, CONTROLLER_ANY);
        assert_eq!(log_in(&mut admin, mutual()), DONE);
        configure(&mut admin, 0x0046_0001);
        drop(earlier.map(Queue::take_abort_requests));
        admin.refresh();
        let (mut io, _) = self.candidate(1, id);
        assert_eq!(log_in(&mut io, one_way(0)), DONE);
        (admin, io, id)
    }

    /// Lets the delay of a failure pass, fetches Failure1, and returns its reason.
    fn refusal(&mut self, queue: &mut Queue) -> u8 {
        self.pass(SECOND / 2);
        assert_eq!((queue.refresh(), queue.next_event()), (Activity::Unchanged, None));
        self.pass(SECOND / 2);
        assert_eq!(
            (queue.refresh(), queue.next_event()),
            (Activity::Unchanged, Some((CommandId(SEND_ID), Reply::SUCCESS)))
        );
        let failure = give(receive(queue, 4096));
        assert_eq!((failure[1], queue.refresh()), (0xf1, Activity::Over));
        failure[7]
    }
}

const DONE: Step = Step::Complete(Reply::SUCCESS);

fn entry(command: AuthCommand, length: u32) -> Sqe {
    let mut sqe = command.emit();
    sqe.command_id.set(SEND_ID);
    sqe.sgl = Sgl::Transport { length }.emit();
    sqe
}

fn send(queue: &mut Queue, message: &[u8]) -> Step {
    let length = u32::try_from(message.len()).unwrap();
    let sqe = entry(AuthCommand::Send { length }, length);
    assert_eq!(queue.command(NOW, &sqe), Step::ReceiveData { length });
    queue.command_with_data(NOW, &sqe, message)
}

fn receive(queue: &mut Queue, length: u32) -> Step {
    queue.command(NOW, &entry(AuthCommand::Receive { length }, length))
}

fn negotiate(queue: &mut Queue, credentials: Credentials) -> AwaitingChallenge {
    let parties = Parties { host: nqn(HOST), subsystem: nqn(SUBSYSTEM), credentials: Arc::new(credentials) };
    let (state, message) = AwaitingChallenge::negotiate(parties, Entropy::draw(|bytes| bytes.fill(9)));
    assert_eq!(send(queue, &message), DONE);
    state
}

/// Runs a transaction as far as its Sends succeed at once. Returns the answer to the last one.
fn log_in(queue: &mut Queue, credentials: Credentials) -> Step {
    let state = negotiate(queue, credentials);
    finish(queue, state)
}

fn finish(queue: &mut Queue, state: AwaitingChallenge) -> Step {
    let (state, reply) = state.reply(&give(receive(queue, 4096))).unwrap();
    match send(queue, &reply) {
        DONE => match state.finish(&give(receive(queue, 4096))) {
            Ok(None) => DONE,
            Ok(Some(success)) => send(queue, &success),
            Err(failure) => send(queue, &failure.message.unwrap()),
        },
        other => other,
    }
}

fn read(queue: &mut Queue) -> Step {
    queue.command(NOW, &command(Io::Read.code(), 1, 512))
}

fn cause(queue: &mut Queue) -> (AuthError, bool) {
    match queue.take_refusal().unwrap().error {
        ConnectError::Unauthenticated { cause, is_first } => (cause, is_first),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_host_gets_its_controller_and_its_data_once_each_queue_has_authenticated() {
    let scene = Scene::new();
    let (admin, mut io, id) = scene.connected();
    assert_eq!(admin.controller_id().unwrap().0, id);
    assert!(matches!(read(&mut io), Step::Block(_)));
    assert_eq!(
        scene.target.subsystem(SUBSYSTEM).unwrap().hosts()[0].authentication,
        Authentication::DhHmacChap
    );
    assert_eq!(scene.target.failed_authentications(), 0);
}

#[test]
fn no_other_command_runs_at_any_point_before_the_last_message() {
    let scene = Scene::new();
    let (_admin, _io, id) = scene.connected();
    let enable = Command::PropertySet { wide: false, offset: 0x14, value: 0x0046_0001 }.emit(2);
    for (number, controller, sqe) in [(0, CONTROLLER_ANY, enable), (2, id, command(Io::Read.code(), 1, 512))]
    {
        for messages in 0..3 {
            let (mut queue, _) = scene.candidate(number, controller);
            let state = (messages > 0).then(|| negotiate(&mut queue, mutual()));
            if let Some(state) = state.filter(|_| messages > 1) {
                let (_, reply) = state.reply(&give(receive(&mut queue, 4096))).unwrap();
                assert_eq!(send(&mut queue, &reply), DONE);
                give(receive(&mut queue, 4096));
            }
            assert!(queue.awaits_connect() && queue.namespaces().is_empty());
            assert_eq!(complete(queue.command(NOW, &sqe)).status, Status::AUTHENTICATION_REQUIRED);
            assert_eq!((cause(&mut queue).0, queue.refresh()), (AuthError::Required, Activity::Over));
        }
    }
    assert_eq!(scene.controllers(), 1);
}

#[test]
fn candidates_take_neither_controllers_nor_queue_identifiers() {
    let scene = Scene::new();
    // The subsystem has eleven identifiers.
    let _admins: Vec<_> = (0..40).map(|_| scene.candidate(0, CONTROLLER_ANY)).collect();
    assert_eq!(scene.controllers(), 0);
    let (mut admin, mut io, id) = scene.connected();
    let _claims = [1, 2].map(|number| scene.candidate(number, id));
    assert_eq!(log_in(&mut scene.candidate(2, id).0, mutual()), DONE);
    assert_eq!(admin.refresh(), Activity::Unchanged);
    assert!(admin.take_abort_requests().is_empty() && matches!(read(&mut io), Step::Block(_)));
}

#[test]
fn a_promised_identifier_is_never_given_twice() {
    let scene = Scene::new();
    let mut candidates: Vec<_> = (0..12).map(|_| scene.candidate(0, CONTROLLER_ANY)).collect();
    assert_eq!(candidates[0].1, candidates[11].1);
    assert_eq!(log_in(&mut candidates[11].0, mutual()), DONE);
    assert_eq!(complete(log_in(&mut candidates[0].0, mutual())).status, Status::INTERNAL_PATH_ERROR);
    assert_eq!((candidates[0].0.refresh(), scene.controllers()), (Activity::Over, 1));
}

#[test]
fn the_last_send_waits_for_the_earlier_queue_of_its_number() {
    let scene = Scene::new();
    let (_admin, earlier, id) = scene.connected();
    let (mut queue, _) = scene.candidate(1, id);
    assert_eq!(log_in(&mut queue, one_way(0)), Step::Pending);
    assert_eq!((queue.refresh(), queue.next_event()), (Activity::Unchanged, None));
    drop(earlier);
    assert_eq!(
        (queue.refresh(), queue.next_event()),
        (Activity::Connected, Some((CommandId(SEND_ID), Reply::SUCCESS)))
    );
    assert_eq!(give(receive(&mut queue, 4096))[..2], [1, 3], "Success1");
    assert!(matches!(read(&mut queue), Step::Block(_)));
}

#[test]
fn access_that_is_taken_away_during_a_transaction_admits_nobody() {
    let changes: [fn(&Scene); 3] = [
        |scene| scene.require(one_way(1)),
        |scene| scene.target.set_allowed_hosts(&nqn(SUBSYSTEM), AllowedHosts::default()).unwrap(),
        |scene| drop(scene.target.remove_subsystem(&nqn(SUBSYSTEM)).unwrap()),
    ];
    for change in changes {
        let scene = Scene::new();
        let (_admin, _io, id) = scene.connected();
        let mut queues = [scene.candidate(0, CONTROLLER_ANY).0, scene.candidate(2, id).0];
        let states = queues.each_mut().map(|queue| negotiate(queue, mutual()));
        change(&scene);
        for (mut queue, state) in queues.into_iter().zip(states) {
            assert_eq!(complete(finish(&mut queue, state)).status, Status::INTERNAL_PATH_ERROR);
            assert_eq!(queue.refresh(), Activity::Over);
        }
    }
}

#[test]
fn a_wrong_secret_is_answered_late_counted_always_and_told_once() {
    let mut scene = Scene::new();
    for (round, is_first) in [(1, true), (2, false), (3, true)] {
        let (mut queue, _) = scene.candidate(0, CONTROLLER_ANY);
        assert_eq!(log_in(&mut queue, one_way(1)), Step::Pending);
        assert_eq!(complete(receive(&mut queue, 4096)).status, Status::COMMAND_SEQUENCE_ERROR);
        assert_eq!(scene.refusal(&mut queue), Reason::Failed as u8);
        assert_eq!(cause(&mut queue), (AuthError::HostSecret, is_first));
        assert_eq!((scene.target.failed_authentications(), scene.controllers()), (round, 0));
        if round == 2 {
            scene.connected();
        }
    }
}

#[test]
fn a_failed_queue_gets_no_second_try() {
    let mut scene = Scene::new();
    let (mut queue, _) = scene.candidate(0, CONTROLLER_ANY);
    assert_eq!(log_in(&mut queue, one_way(1)), Step::Pending);
    scene.pass(SECOND);
    queue.refresh();
    queue.next_event().unwrap();
    assert_eq!(complete(send(&mut queue, &[0; 72])).status, Status::INTERNAL_PATH_ERROR);
    assert_eq!(queue.refresh(), Activity::Over);
}

#[test]
fn a_host_that_refuses_the_controller_is_not_admitted() {
    let mut scene = Scene::new();
    let (mut queue, _) = scene.candidate(0, CONTROLLER_ANY);
    assert_eq!(
        log_in(&mut queue, Credentials { controller_secret: Some(secret(1)), ..one_way(0) }),
        Step::Pending
    );
    scene.pass(SECOND);
    assert_eq!(queue.refresh(), Activity::Unchanged);
    assert!(queue.next_event().is_some());
    assert_eq!((cause(&mut queue).0, queue.refresh()), (AuthError::Refused(Reason::Failed), Activity::Over));
    assert_eq!(scene.controllers(), 0);
}

#[test]
fn a_rotation_keeps_the_queues_that_have_proved_the_new_secret() {
    let scene = Scene::new();
    let (mut admin, mut io, _) = scene.connected();
    let (mut lazy_admin, mut lazy_io, _) = scene.connected_beside(Some(&mut admin));
    scene.require(Credentials { previous_secret: Some(secret(0)), ..one_way(1) });
    for queue in [&mut admin, &mut io, &mut lazy_admin] {
        assert_eq!((queue.refresh(), log_in(queue, one_way(1))), (Activity::Unchanged, DONE));
    }
    assert_eq!(lazy_io.refresh(), Activity::Unchanged);
    scene.require(one_way(1));
    assert_eq!([&mut admin, &mut io].map(Queue::refresh), [Activity::Unchanged; 2]);
    assert_eq!([&mut lazy_io, &mut lazy_admin].map(Queue::refresh), [Activity::Over; 2]);
    assert_eq!(cause(&mut lazy_io).0, AuthError::Withdrawn);
    assert!(matches!(read(&mut io), Step::Block(_)));
}

#[test]
fn reads_go_on_during_a_reauthentication_and_end_when_it_fails_or_stalls() {
    for stalls in [false, true] {
        let mut scene = Scene::new();
        let (mut admin, mut io, _) = scene.connected();
        let state = negotiate(&mut io, one_way(1));
        assert!(matches!(read(&mut io), Step::Block(_)));
        if stalls {
            scene.pass(30 * SECOND);
            assert_eq!((io.refresh(), cause(&mut io).0), (Activity::Over, AuthError::TimedOut));
        } else {
            assert_eq!(finish(&mut io, state), Step::Pending);
            assert_eq!(scene.refusal(&mut io), Reason::Failed as u8);
        }
        assert_eq!(
            (complete(read(&mut io)).status, admin.refresh()),
            (Status::INTERNAL_PATH_ERROR, Activity::Over)
        );
    }
}

#[test]
fn credentials_end_a_controller_without_them_and_a_queue_without_a_reactor_refuses() {
    let target = target();
    let mut unproved = admin(&target);
    assert_eq!(complete(receive(&mut unproved, 4096)).status, Status::INVALID_OPCODE.dnr());
    target.set_credentials(&nqn(SUBSYSTEM), &nqn(HOST), mutual()).unwrap();
    assert_eq!(unproved.refresh(), Activity::Over);
    let mut queue = Queue::new(Arc::clone(&target), LIMITS);
    assert_eq!(
        connect(&mut queue, 0, CONTROLLER_ANY, SUBSYSTEM, HOST, 0).status,
        Status::CONNECT_INVALID_HOST
    );
}

#[test]
fn malformed_commands_are_refused_and_leave_the_transaction_alone() {
    let scene = Scene::new();
    let (mut queue, _) = scene.candidate(0, CONTROLLER_ANY);
    let state = negotiate(&mut queue, mutual());
    let mut foreign = entry(AuthCommand::Receive { length: 4096 }, 4096);
    foreign.cdw10.set(0);
    let cases = [
        (foreign, Status::INVALID_FIELD),
        (entry(AuthCommand::Send { length: 0 }, 0), Status::INVALID_FIELD),
        (entry(AuthCommand::Send { length: 4097 }, 4097), Status::INVALID_FIELD),
        (entry(AuthCommand::Send { length: 72 }, 73), Status::SGL_LENGTH_INVALID),
        (entry(AuthCommand::Receive { length: 16 }, 16), Status::INVALID_FIELD),
        (entry(AuthCommand::Receive { length: u32::MAX }, u32::MAX), Status::INVALID_FIELD),
        (entry(AuthCommand::Receive { length: 4096 }, 512), Status::SGL_LENGTH_INVALID),
    ];
    for (sqe, status) in cases {
        assert_eq!(complete(queue.command(NOW, &sqe)).status, status.dnr(), "{sqe:?}");
    }
    assert_eq!(finish(&mut queue, state), DONE);
}

#[test]
fn a_stranger_cannot_begin_twice_on_one_connection() {
    let mut scene = Scene::new();
    let (mut queue, _) = scene.candidate(0, CONTROLLER_ANY);
    negotiate(&mut queue, mutual());
    let parties = Parties { host: nqn(HOST), subsystem: nqn(SUBSYSTEM), credentials: Arc::new(mutual()) };
    let (_, again) = AwaitingChallenge::negotiate(parties, Entropy::draw(|bytes| bytes.fill(9)));
    assert_eq!(send(&mut queue, &again), Step::Pending);
    scene.refusal(&mut queue);
    assert_eq!(scene.target.failed_authentications(), 1);
}

#[test]
fn the_last_queue_of_a_large_host_has_time_to_wait_for_the_others() {
    let limit = 10 * SECOND;
    assert!(Queue::new(target(), LIMITS).is_late(limit, limit));
    let scene = Scene::new();
    let fresh = Queue::new(Arc::clone(&scene.target), LIMITS);
    assert_eq!([59, 60].map(|age| fresh.is_late(age * SECOND, limit)), [false, true]);
    assert!(!scene.connected().1.is_late(60 * SECOND, limit));
}

#[test]
fn a_host_at_another_address_may_try_again() {
    let scene = Scene::new();
    let addresses = [(nqn(HOST), [[10, 0, 0, 7].into()].into())].into();
    scene.target.set_hosts(&nqn(SUBSYSTEM), Hosts { addresses, ..AllowedHosts::Any.into() }).unwrap();
    let refused = Status::AUTHENTICATION_REQUIRED;
    for (peer, status) in [("10.0.0.8", refused), ("none", refused), ("::ffff:10.0.0.7", Status::SUCCESS)] {
        let mut queue = Queue::new(Arc::clone(&scene.target), LIMITS).coming_from(peer.parse().ok());
        assert_eq!(connect(&mut queue, 0, CONTROLLER_ANY, SUBSYSTEM, HOST, 0).status, status, "{peer}");
    }
}

#[test]
fn a_controller_ends_when_the_hosts_lose_its_secret() {
    let scene = Scene::new();
    let (mut admin, _io, _) = scene.connected();
    for (kept, activity) in [(Some((nqn(HOST), mutual())), Activity::Unchanged), (None, Activity::Over)] {
        let hosts = Hosts { credentials: kept.into_iter().collect(), ..AllowedHosts::Any.into() };
        scene.target.set_hosts(&nqn(SUBSYSTEM), hosts).unwrap();
        assert_eq!(admin.refresh(), activity);
    }
}
