//! Mutable parameters, which a VolumeAttributesClass may have, and `ControllerModifyVolume`.
//!
//! CSI 1.12 has two rules for `mutable_parameters`. At creation they override the other parameters. In a
//! change, an absent parameter must leave the volume as it is, so only "0" removes a limit.

use std::collections::BTreeMap;

use basalt_crds::Volume;
use basalt_crds::limits::{Limits, parse_rate};
use basalt_model::{IoLimits, RunningTime};
use serde_json::{Value, json};
use tonic::Status;

use super::objects::{Object, title};
use super::parameters::SIDECAR_PREFIX;
use super::{Call, REPLICAS};
use crate::errors::required;
use crate::v1;

/// All mutable parameters. The rates come first, in the order of [`IoLimits::NAMES`].
pub(super) const NAMES: [&str; 8] = [
    "iopsLimit",
    "readIopsLimit",
    "writeIopsLimit",
    "bandwidthLimit",
    "readBandwidthLimit",
    "writeBandwidthLimit",
    "limitBurst",
    "replicas",
];

/// Changes a volume, and waits until its target has the change. New replicas are rebuilt afterwards.
pub(super) async fn modify(
    call: Call,
    request: v1::ControllerModifyVolumeRequest,
) -> Result<v1::ControllerModifyVolumeResponse, Status> {
    let name = required("volume_id", &request.volume_id)?;
    let wanted = Attributes::default().with(&request.mutable_parameters)?;
    let volume = loop {
        let volume = call.volumes.require(name).await?;
        if wanted.describe(&volume) {
            break volume;
        }
        if let Some(volume) = call.volumes.patch(&volume, wanted.patch()).await? {
            break volume;
        }
    };
    wanted.check_stored(&volume)?;
    let is_synced = |volume: &Volume| {
        volume.condition("Synced").is_some_and(|synced| {
            synced.status == "True" && synced.observed_generation >= volume.metadata.generation
        })
    };
    let volume = call
        .volumes
        .wait(volume, "modified", |volume| is_synced(volume) || volume.refusal().is_some())
        .await?;
    match volume.refusal() {
        // INVALID_ARGUMENT would promise that nothing has changed. After RESOURCE_EXHAUSTED the claim could
        // not switch to another class (`IsFinalError` in external-resizer 2.1, `pkg/util`).
        Some(refusal) => Err(Status::failed_precondition(refusal.message())),
        None if wanted.describe(&volume) => Ok(v1::ControllerModifyVolumeResponse {}),
        None => Err(Status::aborted(format!("{} was changed meanwhile", title(&volume)))),
    }
}

/// Checked mutable parameters; `None` for one that is absent.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Attributes {
    pub(super) replicas: Option<u8>,
    pub(super) rates: [Option<u64>; 6],
    pub(super) burst_seconds: Option<u32>,
}

impl Attributes {
    /// Overrides the values with the parameters of a VolumeAttributesClass.
    pub(super) fn with(mut self, given: &BTreeMap<String, String>) -> Result<Self, Status> {
        for (name, value) in given.iter().filter(|(name, _)| !name.starts_with(SIDECAR_PREFIX)) {
            self.set(name, value).map_err(|remedy| {
                Status::invalid_argument(format!(
                    "the VolumeAttributesClass has the parameter {name}: {value:?}; {remedy}"
                ))
            })?;
        }
        Ok(self)
    }

    /// Applies one parameter. The error is advice for the user.
    pub(super) fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        match name {
            "replicas" => {
                let count = value.parse().ok().filter(|count| REPLICAS.contains(count));
                self.replicas = Some(count.ok_or("write \"1\", \"2\" or \"3\"")?);
            }
            "limitBurst" => {
                self.burst_seconds = Some(seconds(value).ok_or("write a time such as 10s, or 0")?)
            }
            _ => {
                let found = self.rates.iter_mut().zip(NAMES).find(|(_, known)| *known == name);
                let (rate, _) = found.ok_or_else(|| format!("the known ones are {}", NAMES.join(", ")))?;
                *rate = Some(parse_rate(value).map_err(|error| error.to_string())?);
            }
        }
        self.io_limits().check().map_err(|error| error.to_string())
    }

    /// Returns `spec.limits` of a new volume.
    pub(super) fn limits(&self) -> Option<Limits> {
        let limits = self.io_limits();
        Limits::of(limits.rates(), limits.burst_seconds)
    }

    /// Returns true if the volume has each given value, in any spelling.
    pub(super) fn describe(&self, volume: &Volume) -> bool {
        let limits = volume.spec.limits.clone().unwrap_or_default();
        let rates = limits.rates().map(|rate| rate.map_or(Some(0), basalt_crds::Size::exact_bytes));
        let burst = limits.burst.map_or(Some(0), |time| seconds(&time.to_string()));
        self.replicas.is_none_or(|count| Some(i32::from(count)) == volume.spec.replicas)
            && self.rates.iter().zip(rates).all(|(asked, has)| asked.is_none() || *asked == has)
            && (self.burst_seconds.is_none() || self.burst_seconds == burst)
    }

    /// Checks an object that was just written: an apiserver drops the fields that its definition lacks.
    pub(super) fn check_stored(&self, volume: &Volume) -> Result<(), Status> {
        if self.limits().is_some() && volume.spec.limits.is_none() {
            return Err(Status::failed_precondition(
                "the definition of Volume knows no limits: upgrade Basalt's CRDs",
            ));
        }
        Ok(())
    }

    fn io_limits(&self) -> IoLimits {
        IoLimits::new(self.rates.map(Option::unwrap_or_default), self.burst_seconds.unwrap_or_default())
    }

    /// Returns the merge patch of the given values. A limit of 0 becomes null, which removes its field.
    fn patch(&self) -> Value {
        let (limits, mut spec) = (json!(self.limits()), json!({}));
        let rates =
            IoLimits::NAMES.into_iter().zip(self.rates).filter_map(|(field, rate)| rate.and(Some(field)));
        for field in rates.chain(self.burst_seconds.and(Some("burst"))) {
            spec["limits"][field] = limits[field].clone();
        }
        if let Some(count) = self.replicas {
            spec["replicas"] = count.into();
        }
        json!({ "spec": spec })
    }
}

fn seconds(text: &str) -> Option<u32> {
    u32::try_from(text.parse::<RunningTime>().ok()?.0 / 1000).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(class: Value) -> Result<Attributes, Status> {
        Attributes::default().with(&serde_json::from_value(class).unwrap())
    }

    #[test]
    fn a_change_touches_only_the_named_settings() {
        for (class, spec) in [
            (json!({"csi.storage.k8s.io/pv/name": "pv", "replicas": "2"}), json!({"replicas": 2})),
            (json!({"iopsLimit": "0"}), json!({"limits": {"iops": null}})),
            (
                json!({"readIopsLimit": "5k", "writeBandwidthLimit": "100M", "limitBurst": "1m"}),
                json!({"limits": {"readIops": 5000, "writeBandwidth": "100M", "burst": "60s"}}),
            ),
        ] {
            assert_eq!(parse(class).unwrap().patch()["spec"], spec);
        }
    }

    #[test]
    fn a_volume_is_compared_by_value() {
        let spec = json!({"size": "1Gi", "limits": {"iops": "5k", "bandwidth": "1Gi", "burst": "1m"}});
        let volume = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let fits = |class| parse(class).unwrap().describe(&volume);
        assert!(fits(json!({"iopsLimit": "5000", "readIopsLimit": "0", "limitBurst": "60s"})));
        for (name, value) in
            [("iopsLimit", "0"), ("readIopsLimit", "5k"), ("limitBurst", "0"), ("replicas", "2")]
        {
            assert!(!fits(json!({ name: value })), "{name}");
        }
    }

    #[test]
    fn a_mistake_is_told_with_its_parameter_and_remedy() {
        for (name, value, remedy) in [
            ("thin", "true", "iopsLimit"),
            ("bandwidthLimit", "100MB/s", "write 100M"),
            ("bandwidthLimit", "100", "bytes per second"),
            ("limitBurst", "10", "10s"),
            ("limitBurst", "1d", "at most"),
        ] {
            let refusal = parse(json!({ name: value })).unwrap_err();
            assert_eq!(refusal.code(), tonic::Code::InvalidArgument);
            assert!(refusal.message().contains(name) && refusal.message().contains(remedy), "{refusal}");
        }
    }
}
