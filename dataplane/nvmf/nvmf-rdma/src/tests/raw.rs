//! A host that chooses its own bytes.

use basalt_nvme_wire::opcode::Admin;
use basalt_nvme_wire::rdma::{KeyedSgl, Rejection, RequestData};
use basalt_nvme_wire::{Cqe, Sgl, Sqe, Status};
use basalt_nvmf_transport::QueueId;
use zerocopy::{FromBytes, IntoBytes};

use super::*;
use crate::RdmaError;
use crate::connections::{Connections, Depths, Notice, Work};
use crate::poll_group::{Mapping, Role};
use crate::verbs::{Access, Operation, Sge};

struct Raw {
    connections: Connections<()>,
    handle: Handle,
}

fn request() -> RequestData {
    RequestData { send_size: 31.into(), receive_size: 32.into(), ..RequestData::default() }
}

impl Raw {
    async fn open(scene: &Scene, private_data: &[u8]) -> Result<Self, RdmaError> {
        let role = Role { receives: 32, message_bytes: 16 };
        let mut connections = Connections::new(&scene.handle, Arc::new(scene.host_device.clone()), role);
        connections.connect(0, scene.options.address, Depths { sends: 8, receives: 8 }, private_data)?;
        let mut raw = Self { connections, handle: scene.handle.clone() };
        raw.next().await.map(|_| raw)
    }

    /// Opens a connection, and prepares its Connect.
    async fn before_connect(
        scene: &Scene,
        alter: impl FnOnce(&mut KeyedSgl),
    ) -> (Self, Sqe, (Mapping, Buffer)) {
        let mut raw = Self::open(scene, request().as_bytes()).await.unwrap();
        let Ok(Command { sqe, data: Data::Bytes(data) }) =
            scene.options.host.connect(QueueId::ADMIN, None, 32)
        else {
            panic!("a Connect has data")
        };
        let (domain, mut buffer) = (&raw.connections.group(0).domain, Buffer::copy_of(&data));
        // SAFETY: a pair drops the mapping before the buffer.
        let mapping = unsafe { Mapping::register(domain, &mut buffer, Access::Source) }.unwrap();
        let mut keyed =
            KeyedSgl { address: mapping.sge.addr, length: 1024, key: mapping.keys.remote, invalidate: false };
        alter(&mut keyed);
        (raw, Sqe { sgl: keyed.emit(), ..sqe }, (mapping, buffer))
    }

    fn send(&mut self, capsule: &[u8]) {
        // SAFETY: the work has no data.
        unsafe { self.connections.push(0, Work::new(Operation::Send(None), capsule, Sge::default(), ())) };
    }

    async fn run(&mut self, sqe: &Sqe) -> Result<Status, RdmaError> {
        self.send(sqe.as_bytes());
        Ok(Cqe::read_from_bytes(&self.next().await?).unwrap().status())
    }

    async fn next(&mut self) -> Result<Vec<u8>, RdmaError> {
        loop {
            self.connections.flush();
            self.connections.poll();
            match self.connections.next_notice().map(|(_, notice)| notice) {
                Some(Notice::Established(data)) => return Ok(data),
                Some(Notice::Received(message)) => return Ok(message.to_vec()),
                Some(Notice::Ended(error)) => return Err(error),
                Some(Notice::Done(())) | None => self.handle.sleep(SECOND / 50).await,
            }
        }
    }
}

#[test]
fn bad_private_data_is_rejected_with_its_status() {
    let test = async |scene: Scene| {
        for (data, rejection) in [
            (&request().as_bytes()[..8], Rejection::LENGTH),
            (RequestData { format: 1.into(), ..request() }.as_bytes(), Rejection::FORMAT),
            (RequestData { send_size: 0.into(), ..request() }.as_bytes(), Rejection::SEND_SIZE),
            (RequestData { receive_size: 0.into(), ..request() }.as_bytes(), Rejection::RECEIVE_SIZE),
        ] {
            assert_eq!(Raw::open(&scene, data).await.err(), Some(RdmaError::Broken(rejection.describe())));
        }
    };
    Personality::ALL.into_iter().for_each(|card| play_on(card, test));
}

#[test]
fn a_response_invalidates_the_key_only_where_the_command_asks() {
    play(async |scene| {
        for invalidate in [false, true] {
            let (mut raw, connect, _data) =
                Raw::before_connect(&scene, |keyed| keyed.invalidate = invalidate).await;
            assert_eq!(raw.run(&connect).await, Ok(Status::SUCCESS));
            raw.run(&Sqe::new(Admin::KeepAlive.code(), connect.command_id.get())).await.unwrap();
            assert_eq!(scene.host_device.counts().invalidations, u64::from(invalidate));
        }
    });
}

#[test]
fn a_provider_that_refuses_to_invalidate_is_asked_once() {
    play_on(Personality::WithoutInvalidate, async |scene| {
        let (mut raw, connect, _data) = Raw::before_connect(&scene, |keyed| keyed.invalidate = true).await;
        assert_eq!(raw.run(&connect).await, Ok(Status::SUCCESS));
        assert!(raw.run(&connect).await.is_ok_and(|status| !status.is_success()), "the queue is connected");
        let counts =
            (scene.target_device.counts().refused_invalidations, scene.host_device.counts().invalidations);
        assert_eq!(counts, (1, 0));
    });
}

#[test]
fn bad_data_pointers_fail_their_command() {
    play(async |scene| {
        let (mut raw, connect, _data) = Raw::before_connect(&scene, |_| {}).await;
        for (sgl, status) in [
            (Sgl::Transport { length: 1024 }.emit(), Status::SGL_TYPE_INVALID),
            (Sgl::InCapsule { offset: 0, length: 1024 }.emit(), Status::SGL_LENGTH_INVALID),
            (KeyedSgl::default().emit(), Status::SGL_LENGTH_INVALID),
        ] {
            assert_eq!(raw.run(&Sqe { sgl, ..connect }).await, Ok(status.dnr()));
        }
        assert_eq!(raw.run(&connect).await, Ok(Status::SUCCESS));
    });
}

#[test]
fn a_violation_ends_only_its_connection() {
    play(async |scene| {
        let (_controller, queue) = scene.connect().await;
        let (mut raw, connect, _data) = Raw::before_connect(&scene, |keyed| keyed.key ^= 0x100).await;
        assert_eq!(raw.run(&connect).await, Err(RdmaError::Closed), "a wrong key");
        // A short capsule, and an identifier in use.
        for len in [63, 64] {
            let (mut raw, connect, _data) = Raw::before_connect(&scene, |_| {}).await;
            raw.send(&connect.as_bytes()[..len]);
            assert_eq!(raw.run(&connect).await, Err(RdmaError::Closed));
        }
        let mut silent = Raw::open(&scene, request().as_bytes()).await.unwrap();
        assert_eq!(silent.next().await, Err(RdmaError::Closed), "no Connect");
        assert_eq!(scene.meter.stats().violations, 2);
        run(&queue, scene.read(512)).await;
    });
}

#[test]
fn lost_receives_never_starve_a_reactor() {
    play(async |scene| {
        let lasting = [scene.connect().await, scene.connect().await];
        for _ in 0..200 {
            let (mut raw, connect, _data) = Raw::before_connect(&scene, |_| {}).await;
            assert_eq!(raw.run(&connect).await, Ok(Status::SUCCESS));
            scene.target_device.set_faults(Some(300));
            drop(raw);
            scene.handle.sleep(SECOND / 1000).await;
            scene.target_device.set_faults(None);
        }
        for (_, queue) in &lasting {
            run(queue, scene.read(512)).await;
        }
    });
}
