//! Subsystems of a target by name. A node has many more for replicas than for hosts, so they are kept apart.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_nvmf_transport::Nqn;

use crate::subsystem::Subsystem;

type ByName = BTreeMap<Nqn, Arc<Subsystem>>;

/// All subsystems, except the one for discovery.
#[derive(Default)]
pub(crate) struct SubsystemTable {
    pub(crate) of_hosts: ByName,
    pub(crate) of_replicas: ByName,
}

impl SubsystemTable {
    pub(crate) fn get(&self, nqn: &str) -> Option<&Arc<Subsystem>> {
        self.of_hosts.get(nqn).or_else(|| self.of_replicas.get(nqn))
    }

    pub(crate) fn remove(&mut self, nqn: &Nqn) -> Option<Arc<Subsystem>> {
        self.of_hosts.remove(nqn).or_else(|| self.of_replicas.remove(nqn))
    }

    pub(crate) fn len(&self) -> usize {
        self.of_hosts.len() + self.of_replicas.len()
    }
}
