//! Settings of a volume's policy as users write them: as fields of a `Volume`, and as text in flags and class
//! parameters (docs/develop/adding-a-volume-setting.md).

use std::collections::BTreeMap;

use basalt_crds::limits::{Limits, parse_rate};
use basalt_crds::volume::{Transport, VolumeSpec, WriteCache};
use basalt_model::{IoLimits, PolicyPatch, RunningTime, VolumePolicy};
use serde_json::{Value, json};

use crate::InvalidSpec;

/// Converts the settings of a `Volume` that its nodes act on.
pub(crate) fn policy(spec: &VolumeSpec) -> Result<VolumePolicy, InvalidSpec> {
    Ok(VolumePolicy {
        read_only: spec.read_only,
        iscsi: spec.transport == Transport::Iscsi,
        uncached: spec.cache == Some(false),
        checksums: spec.checksums == Some(true),
        scrub_interval: spec.scrub_interval.as_deref().map(scrub_seconds).transpose()?,
        scrub_request: None,
        limits: spec.limits.as_ref().map(io_limits).transpose()?.unwrap_or_default(),
        socket_protocol: crate::sockets::protocol(spec.transport),
        unsafe_write_cache: spec.write_cache == Some(WriteCache::Unsafe),
    })
}

/// Returns stored settings as fields of a `Volume`, with null for a default. The caller adds `transport`,
/// which also depends on the volume's sockets.
#[must_use]
pub fn fields(settings: PolicyPatch) -> BTreeMap<&'static str, Value> {
    let policy = settings.policy();
    let interval = policy.scrub_interval.map(|seconds| match seconds {
        0 => "never".to_owned(),
        _ => exact_time(RunningTime(seconds.saturating_mul(1_000))),
    });
    BTreeMap::from([
        ("cache", json!(policy.uncached.then_some(false))),
        ("checksums", json!(settings.checksums)),
        ("scrubInterval", json!(interval)),
        ("limits", json!(Limits::of(policy.limits.rates(), policy.limits.burst_seconds))),
        ("writeCache", json!(policy.unsafe_write_cache.then_some(WriteCache::Unsafe))),
    ])
}

/// Returns a time as a field takes it: in its two largest units if they are exact, and otherwise in seconds.
#[must_use]
pub fn exact_time(time: RunningTime) -> String {
    let words = time.in_words().replace(' ', "");
    if words.parse() == Ok(time) { words } else { format!("{}s", time.0 / 1_000) }
}

fn io_limits(asked: &Limits) -> Result<IoLimits, InvalidSpec> {
    let mut rates = [0; 6];
    for ((rate, given), field) in rates.iter_mut().zip(asked.rates()).zip(IoLimits::NAMES) {
        if let Some(given) = given {
            *rate = parse_rate(&given.to_string()).map_err(|error| InvalidSpec::Rate(field, error))?;
        }
    }
    let burst = asked.burst.as_ref().map_or_else(|| "0".to_owned(), ToString::to_string);
    let Ok(RunningTime(burst_ms)) = burst.parse() else { return Err(InvalidSpec::Burst(burst)) };
    let limits = IoLimits::new(rates, u32::try_from(burst_ms / 1000).unwrap_or(u32::MAX));
    limits.check().map(|()| limits).map_err(InvalidSpec::Limits)
}

fn scrub_seconds(text: &str) -> Result<u64, InvalidSpec> {
    let wanted = "a time between scrubs: write one such as 24h or 7d, or never";
    match text.parse() {
        _ if text == "never" => Ok(0),
        Ok(RunningTime(ms @ 1..)) => Ok(ms / 1000),
        _ => Err(InvalidSpec::Setting { field: "scrubInterval", value: text.to_owned(), wanted }),
    }
}
