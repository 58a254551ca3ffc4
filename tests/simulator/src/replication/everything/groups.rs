//! GroupSnapshot objects. The production plan and attempt take them, while a host writes their two volumes in
//! turn and faults strike.

use super::WAIT_MAX;
use crate::blocks::Stamp;
use crate::control::invariants::broken;
use crate::data::volume::{Ask, End};
use crate::replication::hosts::{Hosts, REACH_BYTES, REGION_BYTES, Workload};
use crate::replication::users::spec;
use crate::replication::volume::node_number;
use crate::replication::world::World;
use crate::run::Violation;
use crate::{event, pattern};
use basalt_calls::{HoldCall, HoldState};
use basalt_clock::Random;
use basalt_crds::group_snapshot::{GroupMember, GroupPhase};
use basalt_crds::{FINALIZER, GroupSnapshot, GroupSnapshotSpec, GroupSnapshotStatus};
use basalt_model::{NodeName, SnapshotName, VolumeId, VolumeSpec, VolumeState};
use basalt_plan::Definition;
use basalt_plan::group::attempt::{AttemptError, Ports, Target, deletions, take};
use basalt_plan::group::{Step, plan};
use basalt_reactor::Task;
use futures::FutureExt as _;
use k8s_openapi::jiff::Timestamp;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// Interval at which an attempt goes on.
const POLL: Duration = Duration::from_millis(5);

/// Offset of the block that the dependent writes go to. No hot spot reaches it.
const COUNTER_AT: u64 = REACH_BYTES;

const TAKEN: &str = "a group is taken";
const ORDER: &str = "a group keeps the order of dependent writes";

impl World {
    /// Takes a group of the two newest volumes, and checks it. Only the first attempt meets faults.
    pub(super) fn take_group(&mut self) -> Result<(), Violation> {
        if self.volumes.len() < 2 {
            let first = &self.state.volumes()[&self.subject().id].spec;
            let selector = first.selector.clone();
            self.begin_volume(VolumeSpec { thin: first.thin, selector, ..spec(1 << 20, first.replicas) })?;
            self.recover()?;
        }
        let pair = self.volumes.last_chunk::<2>().expect("there are two volumes").each_ref();
        let volumes = pair.map(|volume| volume.name.to_string()).to_vec();
        let hosts = pair.map(|volume| Rc::clone(&volume.hosts));
        let name = self.users.name("group");
        let mut group = GroupSnapshot::new(&name, GroupSnapshotSpec { volumes, selector: None });
        group.metadata = self.objects_mut().metadata(&name);
        let (end, mut written) = (self.now() + WAIT_MAX * 2, Vec::new());
        while group.status.as_ref().and_then(|status| status.phase) != Some(GroupPhase::Ready) {
            let (now, objects) = (self.wall_time(), self.objects_mut());
            let find = |name: &str| objects.snapshots.get(name).cloned().map(Arc::new);
            match plan(&group, &Definition::default(), &find, now) {
                _ if self.now() > end => return Err(broken(TAKEN, format!("{:?}", group.status))),
                Step::AddFinalizer => group.metadata.finalizers = Some(vec![FINALIZER.to_owned()]),
                Step::Take => written = self.attempt(&mut group, &hosts)?,
                Step::Create(members) => members.into_iter().for_each(|member| self.create_member(member)),
                Step::Report(status) => group.status = Some(status),
                _ => self.pass(POLL * 100)?,
            }
        }
        self.recover()?;
        self.check_order(&group.status.unwrap_or_default().members, &written)
    }

    /// Makes one attempt. Returns the dependent writes, in their order.
    fn attempt(
        &mut self,
        group: &mut GroupSnapshot,
        hosts: &[Rc<Hosts>; 2],
    ) -> Result<Vec<Stamp>, Violation> {
        self.recover()?;
        let stop = Rc::new(Cell::new(false));
        let mut writer = self.write_in_turn(hosts.clone(), Rc::clone(&stop));
        self.pass(Duration::from_millis(200))?;
        self.next_requests = Some(self.now());
        let strikes_at = (group.status.is_none() && self.random.chance(1, 2)).then(|| self.random.below(30));
        let (volumes, end) = (group.spec.volumes.iter().cloned().collect(), self.now() + WAIT_MAX);
        let operator = Operator(RefCell::new(self));
        let mut taking = pin!(take(&operator, group, &volumes));
        for poll in (0..).take_while(|_| taking.as_mut().now_or_never().is_none()) {
            let mut world = operator.0.borrow_mut();
            if world.now() > end {
                return Err(broken(TAKEN, "an attempt does not end".to_owned()));
            }
            if strikes_at == Some(poll) {
                world.strike_somehow();
            }
            world.pass(POLL)?;
        }
        stop.set(true);
        let waits = |_: &Self| (!writer.is_done()).then(|| "a dependent write waits".to_owned());
        operator.0.borrow_mut().expect(WAIT_MAX, "writes go on after a hold", waits)?;
        Ok(writer.take_output().unwrap_or_default())
    }

    /// Starts durable writes to both volumes in turn, each after the answer to the one before.
    fn write_in_turn(&mut self, hosts: [Rc<Hosts>; 2], stop: Rc<Cell<bool>>) -> Task<Vec<Stamp>> {
        hosts.iter().for_each(|hosts| hosts.workload.set(Workload::WITHOUT_TRIMS));
        let handle = self.host_handles[0].clone();
        self.wake_hosts();
        handle.clone().spawn(async move {
            let mut written = Vec::new();
            for hosts in hosts.iter().cycle().take_while(|_| !stop.get()) {
                let write = hosts.request(Ask::Write { fua: true }, COUNTER_AT, hosts.block_bytes.get());
                written.push(hosts.volume.last_stamp());
                let end = write.await;
                if !matches!(end, End::Done(_)) {
                    hosts.volume.broken("hosts see no I/O error", format!("{end:?} in a group"));
                }
                handle.sleep(POLL).await;
            }
            written
        })
    }

    /// Checks that the two snapshots have adjacent writes as their last ones.
    fn check_order(&mut self, members: &[GroupMember], written: &[Stamp]) -> Result<(), Violation> {
        let mut positions = Vec::new();
        for member in members {
            let id: VolumeId = member.snapshot_id.parse().expect("a valid id");
            let node = node_number(&self.state.snapshots()[&id].placement.node);
            let mut read = self.read_copy(node, id, REGION_BYTES / 2).expect("the snapshot is online");
            self.wait(WAIT_MAX, |_| read.is_done())?;
            let volume = self.volumes.iter().find(|volume| volume.name.as_str() == member.volume);
            let bytes = volume.expect("the volume is in use").hosts.block_bytes.get();
            let stamp = read.take_output().flatten().and_then(|image| {
                let block = usize::try_from(COUNTER_AT).ok()?..usize::try_from(COUNTER_AT + bytes).ok()?;
                pattern::stamp_of(&image[0].1[block], COUNTER_AT / bytes).ok()
            });
            positions.push(written.iter().position(|write| Some(*write) == stamp));
        }
        match positions[..] {
            [Some(one), Some(other)] if one.abs_diff(other) == 1 => Ok(()),
            _ => Err(broken(ORDER, format!("its snapshots end with {positions:?} of {written:?}"))),
        }
    }
}

/// Effects of an attempt on the simulated cluster.
struct Operator<'a>(RefCell<&'a mut World>);

impl Operator<'_> {
    /// Waits until `answer` has one. The caller of the attempt polls it again and again.
    async fn until<T>(&self, answer: impl Fn(&World) -> Option<T>) -> T {
        std::future::poll_fn(|_| answer(&self.0.borrow()).map_or(Poll::Pending, Poll::Ready)).await
    }

    async fn answers(&self) {
        self.until(|world| world.control.admin.is_idle().then_some(())).await;
    }

    /// Waits as long as a call takes to arrive.
    async fn delay(&self) {
        let millis = self.0.borrow_mut().random.below(50);
        self.sleep(Duration::from_millis(millis)).await;
    }
}

impl Ports for Operator<'_> {
    type Error = AttemptError;

    fn now(&self) -> Timestamp {
        self.0.borrow().wall_time()
    }

    async fn sleep(&self, time: Duration) {
        let end = self.0.borrow().now() + time;
        self.until(|world| (world.now() >= end).then_some(())).await;
    }

    async fn save(&self, group: &mut GroupSnapshot, status: GroupSnapshotStatus) -> Result<(), AttemptError> {
        event!("the operator of groups writes {status:?}");
        group.status = Some(status);
        Ok(())
    }

    async fn target(&self, name: &str) -> Result<Target, AttemptError> {
        let world = self.0.borrow();
        Target::of(name, world.state.volume_named(&name.parse().expect("a valid name")))
    }

    async fn hold(&self, name: &NodeName, call: HoldCall) -> Result<HoldState, AttemptError> {
        self.delay().await;
        let (mut world, node) = (self.0.borrow_mut(), node_number(name));
        let agent = world.nodes[node].agent().filter(|_| world.is_heard(node));
        let agent = agent.ok_or(AttemptError::Interrupted)?;
        let machine = world.nodes[node].machine;
        world.fleet.poke(machine);
        let nonce = match call {
            HoldCall::Begin { token, volumes } => agent.hold_writes(&token, &volumes),
            HoldCall::End { token } => agent.resume_writes(&token),
        };
        Ok(nonce.map_or(HoldState::Broken, HoldState::Intact))
    }

    async fn snapshot(&self, name: &str, token: &str, volume: &str) -> Result<VolumeId, AttemptError> {
        self.delay().await;
        let name: SnapshotName = name.parse().expect("a valid name");
        let volume = volume.parse().expect("a valid name");
        self.0.borrow_mut().order_snapshot(name.clone(), token.parse().ok(), volume);
        self.answers().await;
        self.until(|world| match world.state.snapshot_named(&name) {
            Some(it) if !matches!(it.state, VolumeState::Faulted { .. }) => {
                it.is_usable().then_some(Ok(it.id))
            }
            _ => Some(Err(AttemptError::Interrupted)),
        })
        .await
    }

    async fn discard(&self, group: &GroupSnapshot, last: u32) -> Result<(), AttemptError> {
        self.answers().await;
        let mut world = self.0.borrow_mut();
        let snapshots = world.state.snapshots().values();
        deletions(group, last, snapshots).into_iter().for_each(|deletion| world.ask(deletion));
        Ok(())
    }
}
