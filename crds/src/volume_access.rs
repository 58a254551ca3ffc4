//! Questions about the nodes that have access to a `Volume`.

use std::collections::BTreeSet;

use crate::Volume;

impl Volume {
    /// Returns the number of replicas that the volume is to have; `None` while a default is undecided.
    #[must_use]
    pub fn desired_replicas(&self) -> Option<i32> {
        self.spec.replicas.or_else(|| self.status.as_ref()?.desired_replicas)
    }

    /// Returns the nodes in `spec.attachments` and `status.attachments`. The set is complete only if the
    /// volume [is observed](Self::is_observed).
    #[must_use]
    pub fn attached_nodes(&self) -> BTreeSet<&str> {
        let asked = self.spec.attachments.iter().map(|attachment| attachment.node.as_str());
        let observed = self.status.iter().flat_map(|status| &status.attachments);
        asked.chain(observed.map(|attachment| attachment.node.as_str())).collect()
    }

    /// Returns true if the status reflects the present specification.
    #[must_use]
    pub fn is_observed(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.observed_generation >= self.metadata.generation)
    }

    /// Returns true if it is certain that the node has no attachment, no access to a share, and no I/O under
    /// way.
    #[must_use]
    pub fn has_cut_off(&self, node: &str) -> bool {
        self.is_observed() && !self.attached_nodes().contains(node) && !self.may_export_to(node)
    }
}
