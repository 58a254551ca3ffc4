//! Warnings about machines that were cloned with their host identifier. Each is logged once.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use basalt_nvmf_target::{Clones, Target};
use basalt_nvmf_transport::Nqn;

/// Warnings that were logged and still apply.
#[derive(Debug, Default)]
pub(crate) struct CloneLog {
    logged: Mutex<BTreeSet<(Nqn, Clones)>>,
}

impl CloneLog {
    /// Checks the connected hosts, and logs new warnings.
    pub(crate) fn update(&self, target: &Target) {
        let subsystems = target.subsystems();
        let now: BTreeSet<(Nqn, Clones)> = subsystems
            .iter()
            .flat_map(|subsystem| {
                subsystem.clones().into_iter().map(|clones| (subsystem.config().nqn.clone(), clones))
            })
            .collect();
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        for (nqn, clones) in now.difference(&logged) {
            tracing::warn!(volume = %nqn, "{clones}");
        }
        *logged = now;
    }
}
