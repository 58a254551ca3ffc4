//! Sockets without a file: the test takes the device, and is the guest.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use basalt_agent::{LocalFuture, OpenSocket, SocketServer};
use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, IoError, Lba, Request};
use basalt_desired::{
    AllowedHosts, AttachedHost, DesiredSocket, Login, LoginKey, Problem, Proof, SocketReport, SocketTarget,
};
use basalt_dma::{Buffer, Payload};
use basalt_reactor::{Handle, Task};

use crate::cluster::{Cluster, address};
use crate::support::volume_id;

/// Device of a node's socket, while it listens.
#[derive(Clone, Default)]
pub(crate) struct Socket(Arc<Mutex<Option<Arc<dyn BlockDevice>>>>);

/// Hook of the socket of one reactor.
#[derive(Default)]
struct Takeover(RefCell<Option<Box<dyn Fn()>>>);

impl Socket {
    pub(crate) fn device(&self) -> Option<Arc<dyn BlockDevice>> {
        self.0.lock().unwrap().clone()
    }
}

impl SocketServer for Socket {
    fn listen(
        &self,
        handle: &Handle,
        _: &DesiredSocket,
        device: Arc<dyn BlockDevice>,
        take_over: Box<dyn Fn()>,
    ) -> Result<Box<dyn OpenSocket>, Problem> {
        let hook = handle.singleton(Rc::<Takeover>::default);
        hook.0.replace(Some(take_over));
        assert!(self.0.lock().unwrap().replace(device).is_none(), "the socket before was closed");
        Ok(Box::new(Open { socket: self.clone(), _hook: hook }))
    }
}

struct Open {
    socket: Socket,
    _hook: Rc<Takeover>,
}

impl OpenSocket for Open {
    fn report(&self) -> SocketReport {
        SocketReport {
            volume: volume_id(1),
            path: Some("/socket".to_owned()),
            connected: false,
            problem: None,
        }
    }

    fn close(self: Box<Self>) -> LocalFuture<()> {
        self.socket.0.lock().unwrap().take();
        Box::pin(async {})
    }
}

fn host() -> AttachedHost {
    AttachedHost { nqn: "nqn.2026-01.example:socket".to_owned(), id: [2; 16], read_only: false }
}

impl Cluster {
    /// Adds the host of sockets to the orders of the volume, or takes it out.
    pub(crate) fn admit(&mut self, admitted: bool) {
        let volume = &mut self.volumes[0];
        volume.allowed_hosts = AllowedHosts::Listed([crate::cluster::HOST_NQN.to_owned()].into());
        volume.attached.hosts = admitted.then(host).into_iter().collect();
        let login =
            Login { version: 1, proof: Proof::DhChap, keys: vec![LoginKey([5; 16])], addresses: None };
        volume.attached.logins = admitted.then(|| (host().nqn, login)).into_iter().collect();
        volume.attached.revision = Some(volume.attached.revision.unwrap_or(0) + 1);
        self.send();
    }

    pub(crate) fn order_socket(&mut self, node: usize) {
        let volume = self.volumes[0].clone();
        let target = |node| SocketTarget {
            node: format!("n{node}"),
            addresses: vec![address(node)],
            rdma_addresses: vec![address(node)],
        };
        let socket = DesiredSocket {
            volume: volume.id,
            name: volume.name,
            nqn: volume.nqn,
            nsid: volume.nsid,
            uuid: volume.uuid,
            serial: volume.serial,
            read_only: volume.policy.read_only,
            limits: volume.policy.limits,
            protocol: volume.policy.socket_protocol,
            host: host(),
            key: volume.attached.logins.get(&host().nqn).map(|login| login.keys[0]),
            targets: (0..volume.replication.map_or(1, |order| order.replicas.len())).map(target).collect(),
        };
        self.sockets.insert(node, socket);
        self.send();
    }

    /// Orders a socket, and connects to it.
    pub(crate) fn guest(&mut self, node: usize) -> Guest {
        self.admit(true);
        self.order_socket(node);
        Guest::connect(self, node)
    }

    /// Orders a second socket beside that of node `first`, with a host of its own, and connects to it.
    pub(crate) fn second_guest(&mut self, first: usize, node: usize) -> Guest {
        let second = AttachedHost { nqn: format!("{}-2", host().nqn), id: [3; 16], ..host() };
        let attached = &mut self.volumes[0].attached;
        attached.logins.insert(second.nqn.clone(), attached.logins[&host().nqn].clone());
        attached.hosts.extend([second.clone()]);
        attached.revision = attached.revision.map(|revision| revision + 1);
        self.sockets.insert(node, DesiredSocket { host: second, ..self.sockets[&first].clone() });
        self.send();
        Guest::connect(self, node)
    }

    /// Waits until a node's socket uses this transport.
    #[track_caller]
    pub(crate) fn await_transport(&mut self, node: usize, name: &str) {
        self.until(|cluster| cluster.agent(node).socket_transports().get(&volume_id(1)) == Some(&name));
    }
}

#[derive(Clone)]
pub(crate) struct Guest {
    handle: Handle,
    channel: AsyncChannel,
    pub(crate) device: Arc<dyn BlockDevice>,
}

impl Guest {
    pub(crate) fn connect(cluster: &mut Cluster, node: usize) -> Self {
        cluster
            .until(|cluster| cluster.agent(node).report().sockets.iter().any(|socket| socket.path.is_some()));
        let (handle, device) = (cluster.handle(node), cluster.listening[&node].device().unwrap());
        Self { channel: AsyncChannel::new(&handle, device.open(&handle).unwrap()), handle, device }
    }

    /// Starts the device, as QEMU does at the end of a migration.
    pub(crate) fn start(&self) {
        self.handle.singleton(Rc::<Takeover>::default).0.borrow().as_ref().unwrap()();
    }

    /// Begins a request, which gives the last byte of its data.
    pub(crate) fn begin(&self, request: Request) -> Task<Result<u8, IoError>> {
        let channel = self.channel.clone();
        self.handle.spawn(async move {
            let done = channel.run(request).await;
            done.result.map(|()| done.payload.to_vec().pop().unwrap_or(0))
        })
    }

    #[track_caller]
    pub(crate) fn run(&self, cluster: &mut Cluster, request: Request) -> Result<u8, IoError> {
        let mut task = self.begin(request);
        cluster.until(|_| task.is_done());
        task.take_output().unwrap()
    }

    /// Runs `faults` while writers overwrite a block each and read it back. No request may fail. Returns the
    /// last byte of each writer.
    pub(crate) fn under_load(&self, cluster: &mut Cluster, faults: impl FnOnce(&mut Cluster)) -> [u8; 2] {
        let (stop, last) = (Rc::new(Cell::new(false)), Rc::new(RefCell::new([0_u8; 2])));
        let writers = [0, 1].map(|block| {
            let (guest, stop, last) = (self.clone(), Rc::clone(&stop), Rc::clone(&last));
            self.handle.spawn(async move {
                while !stop.get() {
                    let byte = last.borrow()[block].wrapping_add(1);
                    guest.begin(write(block as u64, byte)).await.unwrap();
                    last.borrow_mut()[block] = byte;
                    guest.handle.sleep(std::time::Duration::from_micros(200)).await;
                    assert_eq!(guest.begin(read(block as u64)).await, Ok(byte));
                }
            })
        });
        cluster.until(|_| last.borrow()[0] > 2);
        faults(cluster);
        stop.set(true);
        cluster.until(|_| writers.iter().all(Task::is_done));
        last.take()
    }
}

pub(crate) fn write(block: u64, byte: u8) -> Request {
    Request::write(0, Lba(block), BlockCount(1), Buffer::copy_of(&[byte; 512]))
}

pub(crate) fn read(block: u64) -> Request {
    Request::read(0, Lba(block), BlockCount(1), Payload::None)
}
