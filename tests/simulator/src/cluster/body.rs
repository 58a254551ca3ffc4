//! A node's end of its session, with the production agent behind it.

use crate::control::NodeBody;
use crate::data::fleet::Fleet;
use crate::data::node::Node;
use crate::run::Violation;
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_core::{Hello, NODE_PROTOCOL};
use basalt_desired::{
    Content, DataKey, Delta, DesiredNode, DesiredVolume, KeyedReport, NodeReport, Provision,
};
use basalt_model::{BootId, ClusterId, InstanceId, NodeName, Report, Revision, VolumeId};
use basalt_wire::session::partial::{self, SentReports};
use basalt_wire::session::{decode_desired, decode_report, encode_desired, encode_report};
use prost::Message;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Messages between a session and the agent's machine.
#[derive(Debug, Default)]
pub(crate) struct Link {
    /// The newest desired state, until the agent's machine takes it.
    pub(crate) orders: RefCell<Option<DesiredNode>>,
    /// The newest data keys, likewise.
    pub(crate) keys: RefCell<Option<Vec<DataKey>>>,
    /// Last report of the agent; `None` while it does not run.
    pub(crate) report: RefCell<Option<NodeReport>>,
    /// Highest revision that the agent has persisted.
    pub(crate) seen: Cell<u64>,
    /// Snapshots that the last copy of the control plane knows as complete; `None` before the first copy.
    pub(crate) complete_in_copy: RefCell<Option<BTreeSet<VolumeId>>>,
}

impl Link {
    /// Passes a new desired state to the node's agent, once the agent can take it.
    pub(crate) fn hand_over(&self, node: &Node, fleet: &mut Fleet) {
        if let Some(agent) = node.agent()
            && let Some(keys) = self.keys.take()
        {
            agent.unlock(&keys);
            fleet.poke(node.machine);
        }
        let taken = node.taken();
        if let Some(taken) = &taken {
            self.seen.set(self.seen.get().max(taken.revision.index));
        }
        let mut orders = self.orders.borrow_mut();
        orders.take_if(|orders| taken.as_deref() == Some(orders));
        if let Some(orders) = orders.take_if(|_| node.takes_orders())
            && node.apply(orders, |_| ())
        {
            fleet.poke(node.machine);
        }
    }
}

/// Daemon around an agent.
#[derive(Debug)]
pub(crate) struct AgentBody {
    name: NodeName,
    instance: InstanceId,
    boot: BootId,
    cluster: Option<ClusterId>,
    link: Rc<Link>,
    told: Option<Report>,
    /// Report of the agent from which `told` was made.
    observed: Option<NodeReport>,
    /// The same report as the daemon keeps it, and the memory of the session's partial reports.
    keyed: KeyedReport,
    sent: SentReports,
    next_heartbeat: Instant,
    /// Generation of each tombstone that was carried out, and the incarnation that had sent it.
    deleted: BTreeMap<VolumeId, (u64, u64)>,
    /// Incarnation of the last desired state.
    incarnation: u64,
    random: SeededRandom,
}

impl AgentBody {
    /// Creates a daemon of this name.
    pub(crate) fn new(name: NodeName, link: Rc<Link>, mut random: SeededRandom) -> Self {
        let mut bits = || u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
        Self {
            name,
            instance: InstanceId::from_random(bits()),
            boot: BootId::from_random(bits()),
            cluster: None,
            link,
            told: None,
            observed: None,
            keyed: KeyedReport::default(),
            sent: SentReports::new(&[]),
            next_heartbeat: Instant::ORIGIN,
            deleted: BTreeMap::new(),
            incarnation: 0,
            random,
        }
    }
}

impl NodeBody for AgentBody {
    fn hello(&self) -> Hello {
        Hello {
            cluster: self.cluster,
            node: self.name.clone(),
            instance: self.instance,
            boot: self.boot,
            version_min: NODE_PROTOCOL.0,
            version_max: NODE_PROTOCOL.1,
            features: [Delta::FEATURE.to_owned()].into(),
            revision: Revision(self.link.seen.get()),
            is_urgent: self.keyed.is_urgent(),
        }
    }

    fn welcomed(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
        self.told = None;
    }

    fn desired(&mut self, _now: Instant, desired: &DesiredNode) -> Result<(), Violation> {
        self.incarnation = desired.revision.incarnation;
        let deleted = |volume: &&Arc<DesiredVolume>| {
            self.deleted.get(&volume.id).is_some_and(|&(generation, incarnation)| {
                // A node may get a new replica of a volume, which its old tombstone does not cover.
                let is_new_replica = volume.replication.is_some() && volume.generation.0 > generation;
                // A recovered control plane may look for a copy whose deletion it does not know. That
                // creates nothing. An import that was unfinished in its copy begins empty and hidden.
                let is_import = matches!(volume.content, Content::Imported { .. })
                    && self
                        .link
                        .complete_in_copy
                        .borrow()
                        .as_ref()
                        .is_some_and(|it| !it.contains(&volume.id));
                let is_sought =
                    incarnation < self.incarnation && (volume.provision == Provision::Expect || is_import);
                !is_new_replica && !is_sought
            })
        };
        if let Some(volume) = desired.volumes.iter().find(deleted) {
            return Err(Violation::Invariant {
                invariant: "a deleted volume stays deleted",
                detail: format!("node {}: {}", self.name, volume.id),
            });
        }
        match decode_desired(carried(&encode_desired(desired)), desired.revision.index) {
            Ok(arrived) if arrived == *desired => {
                *self.link.orders.borrow_mut() = Some(arrived);
                Ok(())
            }
            arrived => Err(Violation::Invariant {
                invariant: "a desired state arrives as it was sent",
                detail: format!("{desired:?} as {arrived:?}"),
            }),
        }
    }

    fn data_keys(&mut self, keys: Vec<DataKey>) {
        self.link.keys.replace(Some(keys));
    }

    fn report(&mut self, now: Instant, full: bool) -> Option<Report> {
        let mut full = full || self.told.is_none();
        if full {
            self.sent = SentReports::new(&[partial::FEATURE.to_owned()]);
        } else if now >= self.next_heartbeat {
            self.next_heartbeat = now + Duration::from_secs(1);
            full = self.sent.count_heartbeat();
        }
        if !full && *self.link.report.borrow() == self.observed {
            return None;
        }
        let observed = self.observed.insert(self.link.report.borrow().clone()?);
        let message = carried(&encode_report(self.name.as_str(), observed));
        let report = decode_report(message, "simulated", self.boot).expect("the agent's report can be read");
        for (id, generation) in &report.deleted {
            if self.deleted.get(id).is_none_or(|(known, _)| known != generation) {
                self.deleted.insert(*id, (*generation, self.incarnation));
            }
        }
        if !full && self.told.as_ref() == Some(&report) {
            return None;
        }
        self.told = Some(report);
        follow(&mut self.keyed, observed.clone());
        let message = carried(&self.sent.prepare(&self.keyed).encode(self.name.as_str()));
        Some(decode_report(message, "simulated", self.boot).expect("the agent's report can be read"))
    }

    fn restart(&mut self) {
        self.boot = BootId::from_random(u128::from(self.random.next_u64()));
        self.told = None;
    }
}

/// Makes a keyed report equal to a whole one.
fn follow(keyed: &mut KeyedReport, mut whole: NodeReport) {
    let (volumes, space) = (std::mem::take(&mut whole.volumes), std::mem::take(&mut whole.space));
    for known in keyed.whole().volumes.iter().filter(|known| volumes.iter().all(|it| it.id != known.id)) {
        keyed.remove_volume(known.id);
    }
    for volume in volumes {
        let measured = space.get(&volume.id).copied();
        keyed.set_volume(volume, measured);
    }
    keyed.set_node(whole);
}

/// Returns the message after encoding and decoding it, as the wire would.
fn carried<M: Message + Default>(message: &M) -> M {
    M::decode(message.encode_to_vec().as_slice()).expect("a message reads what it wrote")
}
