//! Metrics, computed for each scrape.

use std::future::ready;
use std::sync::Arc;

use basalt_initiator::State;
use basalt_telemetry::{Collector, Exposition};

use crate::attachments::Attachments;

/// Returns the collector that counts attachments by state.
pub(crate) fn collector(attachments: Arc<Attachments>) -> Collector {
    Arc::new(move |_| {
        let (all, mut exposition) = (attachments.list(), Exposition::default());
        let mut family = exposition.family("basalt_initiator_volumes", "Volumes with a device on this node.");
        for (state, label) in
            [(State::Connected, "connected"), (State::Reconnecting, "reconnecting"), (State::Lost, "lost")]
        {
            family.sample(&[("state", label)], all.iter().filter(|one| one.state == state).count() as f64);
        }
        Box::pin(ready(exposition))
    })
}
