//! Settings of a volume as users write them: as fields of a `Volume`, and as text in flags and class
//! parameters (docs/develop/adding-a-volume-setting.md).

use std::collections::BTreeMap;

use basalt_crds::limits::{Limits, parse_rate};
use basalt_crds::replication::Replication;
use basalt_crds::volume::{Topology, Transport, VolumeSpec, WriteCache};
use basalt_crds::{Size, ZONE_LABEL, format_bytes};
use basalt_model::{IoLimits, NodeName, PoolName, Retention, RunningTime, VolumeName, VolumePolicy};
use serde_json::{Value, json};

use crate::InvalidSpec;

/// Names that [`set`] knows. Each is a parameter of a StorageClass.
pub const PARAMETERS: &[&str] = &[
    "thin",
    "encrypted",
    "cache",
    "writeCache",
    "checksums",
    "scrubInterval",
    "pool",
    "poolLabels",
    "node",
    "zone",
    "trashRetention",
    "spreadLabel",
    "rebuildBandwidth",
    "replaceAfter",
    "followPod",
    "minInSync",
    "spreadGroup",
];

/// Flags of `create volume` and `change volume`: the parameter, the flag, the placeholder of its value, its
/// possible values if they are few, and its help.
pub const FLAGS: &[(&str, &str, &str, &[&str], &str)] = &[
    (
        "checksums",
        "checksums",
        "BOOL",
        &["true", "false"],
        "Keep checksums of the data; a new volume has them, and they cannot be turned off later",
    ),
    (
        "scrubInterval",
        "scrub-interval",
        "TIME",
        &[],
        "Time between scrubs, for example 30d, or never; a new volume has 7d",
    ),
    (
        "writeCache",
        "write-cache",
        "WRITE_CACHE",
        WRITE_CACHES,
        "Durability of writes; with Unsafe, a power failure of a storage node loses those that were not \
         flushed",
    ),
    (
        "minInSync",
        "min-in-sync",
        "COUNT",
        &[],
        "Least number of in-sync replicas with which a write completes; a new volume has 1",
    ),
];
const WRITE_CACHES: &[&str] = &["WriteThrough", "Unsafe"];

/// Sets a class parameter or a flag in the `spec` of a Volume. Returns false for an unknown name. The
/// spelling of labels is left to the rules of the resource.
///
/// # Errors
/// Advice for the user. The `spec` is then unchanged.
pub fn set(spec: &mut Value, name: &str, text: &str) -> Result<bool, String> {
    let text_if =
        |is_valid: bool, wanted: &str| is_valid.then(|| json!(text)).ok_or_else(|| format!("write {wanted}"));
    let (time, most) = (text.parse::<RunningTime>().ok(), Retention::MAX);
    match name {
        "thin" | "encrypted" | "cache" | "checksums" => spec[name] = boolean(text)?.into(),
        "writeCache" => spec[name] = text_if(WRITE_CACHES.contains(&text), "WriteThrough or Unsafe")?,
        "scrubInterval" => {
            let is_valid = text == "never" || time.is_some_and(|time| (60_000..=most.0).contains(&time.0));
            spec[name] = text_if(is_valid, "a time from 1m to 3650d, such as 24h or 7d, or never")?;
        }
        "trashRetention" => {
            let wanted = format!("a time such as 90m, 24h or 7d, at most {most}, or 0 to keep nothing");
            spec[name] = text_if(time.is_some_and(|time| time <= most), &wanted)?;
        }
        "minInSync" => {
            let count =
                text.parse().ok().filter(|count| (1..=basalt_model::Replication::COUNT_MAX).contains(count));
            spec[name] = count.ok_or("write \"1\", \"2\" or \"3\"")?.into();
        }
        "followPod" => spec["replication"][name] = boolean(text)?.into(),
        "spreadLabel" => spec["replication"][name] = text.into(),
        "spreadGroup" => {
            let wanted = "a name of lower-case letters, digits, '-' and '.', or none";
            spec["replication"][name] = text_if(VolumeName::new(text).is_ok(), wanted)?;
        }
        "rebuildBandwidth" => {
            let is_valid = Size::Text(text.to_owned()).bytes().is_ok();
            spec["replication"][name] = text_if(is_valid, "bytes per second, for example 100Mi")?;
        }
        "replaceAfter" => spec["replication"][name] = text_if(time.is_some(), "a time such as 10m or 2h")?,
        "node" => spec["topology"][name] = text_if(NodeName::new(text).is_ok(), "the name of a StorageNode")?,
        "pool" => spec["topology"][name] = text_if(PoolName::new(text).is_ok(), "the name of a pool")?,
        "zone" if text.is_empty() => return Err("name a zone, or leave the parameter out".to_owned()),
        "zone" => require_labels(spec, &[(ZONE_LABEL, text)])?,
        "poolLabels" => {
            let pairs = text.split(',').map(|label| label.split_once('='));
            let labels: Option<Vec<(&str, &str)>> =
                pairs.map(|pair| pair.map(|(key, value)| (key.trim(), value.trim()))).collect();
            require_labels(spec, &labels.ok_or("write labels as in tier=nvme,rack=a")?)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Parses a class parameter or a flag that is true or false.
///
/// # Errors
/// Advice for the user.
pub fn boolean(text: &str) -> Result<bool, &'static str> {
    text.parse().map_err(|_| "write \"true\" or \"false\"")
}

/// Returns true if a volume was made with the parameters that gave `asked`. A setting whose default may have
/// changed since counts only if it was stated; the caller compares `thin`.
#[must_use]
pub fn describes(asked: &VolumeSpec, present: &VolumeSpec) -> bool {
    // The pinned node comes from the pod, and not from a parameter.
    let rules =
        |it: &VolumeSpec| Replication { pinned_node: None, ..it.replication.clone().unwrap_or_default() };
    asked.encrypted == present.encrypted
        && asked.cache.unwrap_or(true) == present.cache.unwrap_or(true)
        && asked.write_cache == present.write_cache
        && asked.min_in_sync == present.min_in_sync
        && (asked.checksums.is_none() || asked.checksums == present.checksums)
        && (asked.scrub_interval.is_none() || asked.scrub_interval == present.scrub_interval)
        && rules(asked) == rules(present)
        && asked.topology.clone().unwrap_or_default() == present.topology.clone().unwrap_or_default()
        && asked.trash_retention == present.trash_retention
}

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
        min_in_sync: spec.min_in_sync.filter(|count| *count != 1).map(i32::unsigned_abs),
    })
}

/// Returns the fields of a `Volume` that say how a volume behaves, with null for an absent one.
#[must_use]
pub fn fields(spec: &basalt_model::VolumeSpec) -> BTreeMap<&'static str, Value> {
    let (policy, rules, selector) = (spec.policy(), &spec.replica_policy, &spec.selector);
    let replication = Replication {
        spread_label: rules.spread_label.clone(),
        follow_pod: rules.follow_pod,
        spread_group: rules.group.as_ref().map(ToString::to_string),
        pinned_node: rules.pinned_node.as_ref().map(ToString::to_string),
        replace_after: rules.replace_after.map(exact_time),
        rebuild_bandwidth: rules.rebuild_bandwidth.map(|limit| Size::Text(format_bytes(limit.0))),
    };
    let topology = Topology {
        node: selector.node.as_ref().map(ToString::to_string),
        pool: selector.pool.as_ref().map(ToString::to_string),
        pool_labels: selector.labels.clone(),
    };
    let interval = policy.scrub_interval.map(|seconds| match seconds {
        0 => "never".to_owned(),
        _ => exact_time(RunningTime(seconds.saturating_mul(1_000))),
    });
    BTreeMap::from([
        ("replication", json!((!rules.is_default()).then_some(replication))),
        ("topology", json!((topology != Topology::default()).then_some(topology))),
        ("preferredNode", json!(selector.preferred)),
        ("readOnly", json!(policy.read_only)),
        ("transport", json!(if policy.iscsi { "iscsi" } else { "tcp" })),
        ("cache", json!(policy.uncached.then_some(false))),
        ("checksums", json!(spec.settings.checksums)),
        ("scrubInterval", json!(interval)),
        ("limits", json!(Limits::of(policy.limits.rates(), policy.limits.burst_seconds))),
        ("minInSync", json!(policy.min_in_sync)),
        ("writeCache", json!(policy.unsafe_write_cache.then_some(WriteCache::Unsafe))),
    ])
}

/// Returns a time as a field takes it: in its two largest units if they are exact, and otherwise in seconds.
fn exact_time(time: RunningTime) -> String {
    let words = time.in_words().replace(' ', "");
    if words.parse() == Ok(time) { words } else { format!("{}s", time.0 / 1_000) }
}

/// Adds labels that a pool must have: all of them, or none if a key would get two values.
fn require_labels(spec: &mut Value, wanted: &[(&str, &str)]) -> Result<(), String> {
    let mut labels = spec.pointer("/topology/poolLabels").cloned().unwrap_or_default();
    for &(key, value) in wanted {
        let former = std::mem::replace(&mut labels[key], value.into());
        if let Some(other) = former.as_str().filter(|other| *other != value) {
            return Err(format!("it also asks for {key}={other}: keep one value"));
        }
    }
    spec["topology"]["poolLabels"] = labels;
    Ok(())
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
        _ => Err(InvalidSpec::Setting("scrubInterval", text.to_owned(), wanted)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_parameter_changes_nothing() {
        let before = json!({"topology": {"poolLabels": {ZONE_LABEL: "a"}}});
        for (name, text) in [
            ("zone", "b"),
            ("poolLabels", "tier=nvme,rack"),
            ("poolLabels", "tier=nvme,tier=hdd"),
            ("replaceAfter", "soon"),
        ] {
            let mut spec = before.clone();
            assert!(set(&mut spec, name, text).is_err(), "{name}: {text}");
            assert_eq!(spec, before, "{name}: {text}");
        }
    }
}
