//! The task `Trim`: a request to the node that has mounted the volume, by [`basalt_crds::trim`].

use std::sync::Arc;

use basalt_crds::schedule::Run;
use basalt_crds::trim::{self, REQUEST_ANNOTATION, State};
use basalt_crds::{Schedule, Volume};

use super::{Action, Step, annotation, name};

/// Running time after which a run fails. It is long, because a node's trims wait for each other.
pub(super) const TIMEOUT_SECONDS: i64 = 6 * 3600;
/// Prefix of a Volume's annotation with one schedule's last request. Without it, two schedules would replace
/// each other's requests for ever.
const REQUESTED_PREFIX: &str = "schedule.basalt.storage/";

pub(super) fn step(schedule: &Schedule, run: &Run, volume: &Arc<Volume>) -> Step {
    let name = name(&schedule.metadata);
    let (key, request) = (format!("{REQUESTED_PREFIX}{name}"), format!("{name}-{}", run.scheduled_time.0));
    let is_requested = annotation(&volume.metadata, &key) == Some(request.as_str());
    // The answer to a request that has replaced ours is as good.
    let latest = annotation(&volume.metadata, REQUEST_ANNOTATION);
    let report =
        trim::report(volume).filter(|report| is_requested && latest == Some(report.request.as_str()));
    match (report.map(|report| report.state), trim::why_skipped(volume)) {
        (Some(State::Trimmed { .. }), _) => Step::Succeeded,
        (Some(State::Skipped { message }), _) => Step::Skipped(message),
        (Some(State::Failed { message }), _) => Step::Failed(message),
        (_, Some(why)) => Step::Skipped(why.to_owned()),
        (Some(State::Running), None) => Step::Pending("the trim is still running".to_owned()),
        (None, None) if is_requested => {
            Step::Pending("no node has answered: check the CSI node service on the volume's node".to_owned())
        }
        (None, None) => {
            let annotations = [(REQUEST_ANNOTATION.to_owned(), request.clone()), (key, request)];
            Step::Start(Action::Annotate(Arc::clone(volume), annotations.into()))
        }
    }
}
