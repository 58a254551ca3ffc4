//! Parameters of a StorageClass. `docs/guide/claims.md` has their table.

use std::collections::BTreeMap;

use basalt_crds::replication::Replication;
use basalt_crds::{Volume, VolumeSpec};
use basalt_model::Proof;
use basalt_plan::settings;
use serde_json::{Value, json};
use tonic::Status;

use super::attributes::{self, Attributes};
use super::locality;
use super::objects::Object;
use crate::context::{ATTACH, AUTHENTICATION, Attach, TRANSPORT, required_proof};
use crate::exposure;

/// Prefix of the parameters that the sidecars add or keep for themselves.
pub(super) const SIDECAR_PREFIX: &str = "csi.storage.k8s.io/";
/// Annotation of a `Volume` with its class's choice of [`Attach`].
pub(super) const ATTACH_ANNOTATION: &str = "basalt.storage/attach";
/// Annotation of a `Volume` whose class requires authentication.
pub(super) const AUTHENTICATION_ANNOTATION: &str = "basalt.storage/authentication";

/// Checked parameters.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Parameters {
    pub(super) attach: Attach,
    /// Value of the parameter, unless it requires nothing.
    pub(super) authentication: Option<String>,
    pub(super) expose_to_pods: bool,
    pub(super) strict_locality: bool,
    pub(super) thin: Option<bool>,
    /// Fields of the `Volume` that the parameters give, without the attributes.
    pub(super) spec: VolumeSpec,
    pub(super) attributes: Attributes,
}

impl Parameters {
    pub(super) fn parse(given: &BTreeMap<String, String>) -> Result<Self, Status> {
        Self::parse_with(given, &BTreeMap::new())
    }

    /// Parses the parameters of a StorageClass, and over them those of a VolumeAttributesClass.
    pub(super) fn parse_with(
        given: &BTreeMap<String, String>,
        mutable: &BTreeMap<String, String>,
    ) -> Result<Self, Status> {
        let is_required = required_proof(given)? != Proof::None;
        let authentication = given.get(AUTHENTICATION).filter(|_| is_required).cloned();
        let mut parameters = Self { attach: Attach::of(given)?, authentication, ..Self::default() };
        let mut spec = json!({ "size": 0 });
        for (name, value) in given.iter().filter(|(name, _)| !name.starts_with(SIDECAR_PREFIX)) {
            parameters.set(&mut spec, name, value).map_err(|remedy| {
                Status::invalid_argument(format!(
                    "the StorageClass has the parameter {name}: {value:?}; {remedy}"
                ))
            })?;
        }
        parameters.thin = spec["thin"].as_bool();
        parameters.spec =
            serde_json::from_value(spec).map_err(|error| Status::internal(error.to_string()))?;
        parameters.spec.replication.take_if(|rules| *rules == Replication::default());
        parameters.attributes = parameters.attributes.with(mutable)?;
        Ok(parameters)
    }

    /// Returns the number of replicas; `None` leaves it to the control plane.
    pub(super) fn replicas_or(&self, default: Option<u8>) -> Option<u8> {
        self.attributes.replicas.or(default)
    }

    /// Returns true if the volume was made with these parameters. Defaults may have changed since.
    pub(super) fn describe(&self, volume: &Volume) -> bool {
        self.thin.is_none_or(|thin| thin == volume.spec.thin)
            && settings::describes(&self.spec, &volume.spec)
            && self.attributes.describe(volume)
            && self.strict_locality == locality::pinned_node(volume).is_some()
            && self.authentication.as_deref() == volume.annotation(AUTHENTICATION_ANNOTATION)
            && volume.annotation(ATTACH_ANNOTATION).is_none_or(|word| word == self.attach.as_str())
    }

    /// Applies one parameter. The error is advice for the user.
    fn set(&mut self, spec: &mut Value, name: &str, value: &str) -> Result<(), String> {
        match name {
            ATTACH | AUTHENTICATION | TRANSPORT => (),
            exposure::PARAMETER => self.expose_to_pods = settings::boolean(value)?,
            locality::PARAMETER => self.strict_locality = settings::boolean(value)?,
            _ if attributes::NAMES.contains(&name) => self.attributes.set(name, value)?,
            _ if settings::set(spec, name, value)? => (),
            _ => return Err(format!("the known ones are {} and {SIDECAR_PREFIX}fstype", names().join(", "))),
        }
        Ok(())
    }
}

/// Returns the names of all parameters.
fn names() -> Vec<&'static str> {
    let (first, last) = ([ATTACH, AUTHENTICATION, TRANSPORT], [exposure::PARAMETER, locality::PARAMETER]);
    [first.as_slice(), settings::PARAMETERS, &last, &attributes::NAMES].concat()
}

#[cfg(test)]
mod tests {
    use basalt_crds::ZONE_LABEL;

    use super::*;

    fn parse(parameters: Value) -> Result<Parameters, Status> {
        Parameters::parse(&serde_json::from_value(parameters).unwrap())
    }

    #[test]
    fn every_parameter_is_read_and_documented() {
        let all = json!({
            "attach": "ublk", "transport": "tcp", "thin": "true", "encrypted": "true",
            "pool": "p", "poolLabels": "tier=nvme, rack = a", "node": "n",
            "zone": "z", "trashRetention": "0", "csi.storage.k8s.io/pvc/name": "data",
            "replicas": "1", "spreadLabel": "rack", "rebuildBandwidth": "50Mi", "replaceAfter": "1h",
            "followPod": "true", "authentication": "tls", "cache": "false", "exposeToPods": "true",
            "checksums": "true", "scrubInterval": "never", "writeCache": "Unsafe",
            "spreadGroup": "db", "strictLocality": "true",
            "iopsLimit": "3k", "readIopsLimit": "2000", "writeIopsLimit": "0", "limitBurst": "1m",
            "bandwidthLimit": "3Gi", "readBandwidthLimit": "2Gi", "writeBandwidthLimit": "1Gi",
        });
        for name in names() {
            let row = |page: &'static str| page.lines().find(|row| row.starts_with(&format!("| `{name}` |")));
            let field = row(include_str!("../../../../docs/reference/resources.md"));
            let is_field = field.is_some_and(|row| row.contains("parameter of a StorageClass"));
            let is_listed = row(include_str!("../../../../docs/guide/claims.md")).is_some();
            assert!(is_field || (is_listed && all[name].is_string()), "{name}");
        }
        let labels = json!({"tier": "nvme", "rack": "a", ZONE_LABEL: "z"});
        let spec = json!({
            "size": 0, "thin": true, "encrypted": true, "cache": false, "writeCache": "Unsafe",
            "checksums": true, "scrubInterval": "never", "trashRetention": "0",
            "replication": {
                "spreadLabel": "rack", "rebuildBandwidth": "50Mi", "replaceAfter": "1h", "followPod": true,
                "spreadGroup": "db",
            },
            "topology": {"node": "n", "pool": "p", "poolLabels": labels},
        });
        let expected = Parameters {
            attach: Attach::Ublk,
            authentication: Some("tls".to_owned()),
            thin: Some(true),
            spec: serde_json::from_value(spec).unwrap(),
            attributes: Attributes {
                replicas: Some(1),
                rates: [3000, 2000, 0, 3 << 30, 2 << 30, 1 << 30].map(Some),
                burst_seconds: Some(60),
            },
            expose_to_pods: true,
            strict_locality: true,
        };
        assert_eq!(parse(all).unwrap(), expected);
    }

    #[test]
    fn default_rules_for_replicas_stay_out_of_the_volume() {
        assert_eq!(parse(json!({"followPod": "false"})).unwrap().spec.replication, None);
    }

    #[test]
    fn iscsi_has_two_spellings_and_no_other_way_to_attach() {
        for class in [json!({"transport": "iscsi"}), json!({"attach": "iscsi"})] {
            assert_eq!(parse(class).unwrap().attach, Attach::Iscsi);
        }
        for (transport, attach) in [("iscsi", "ublk"), ("tcp", "iscsi")] {
            assert!(parse(json!({"transport": transport, "attach": attach})).is_err());
        }
    }

    #[test]
    fn a_class_cannot_require_a_proof_that_its_nodes_cannot_give() {
        for (attach, word, is_valid) in
            [("iscsi", "required", true), ("iscsi", "tls", false), ("nvme-tcp", "tls", true)]
        {
            assert_eq!(parse(json!({"attach": attach, "authentication": word})).is_ok(), is_valid);
        }
    }

    #[test]
    fn the_default_of_replicas_yields_to_the_class() {
        let classes = [json!({}), json!({"replicas": "2"}), json!({"node": "n"})];
        let classes = classes.map(|class| parse(class).unwrap());
        assert_eq!(classes.each_ref().map(|class| class.replicas_or(None)), [None, Some(2), None]);
        assert_eq!(classes.map(|class| class.replicas_or(Some(1))), [1, 2, 1].map(Some));
    }

    #[test]
    fn a_mistake_is_told_with_its_parameter_and_remedy() {
        for (name, value, remedy) in [
            ("thin", "yes", "\"true\" or \"false\""),
            ("replicas", "4", "or \"3\""),
            ("rebuildBandwidth", "9MB/s", "100Mi"),
            ("replaceAfter", "10", "10m"),
            ("minInSync", "0", "or \"3\""),
            ("checksums", "on", "\"true\" or \"false\""),
            ("writeCache", "true", "WriteThrough or Unsafe"),
            ("scrubInterval", "0", "7d, or never"),
            ("attach", "nbd", "nvme-tcp"),
            ("authentication", "true", "auto, required or tls"),
            ("transport", "iSER", "tcp or iscsi"),
            ("fsType", "xfs", "csi.storage.k8s.io/fstype"),
            ("pool", "Fast Pool", "name of a pool"),
            ("node", "", "name of a StorageNode"),
            ("zone", "", "name a zone"),
            ("spreadGroup", "shop/db", "or none"),
            ("poolLabels", "tier:nvme", "tier=nvme"),
            ("poolLabels", "a=b,a=c", "keep one value"),
            ("trashRetention", "5", "24h"),
            ("trashRetention", "99999w", "at most"),
        ] {
            let refusal = parse(json!({ name: value })).unwrap_err();
            assert_eq!(refusal.code(), tonic::Code::InvalidArgument);
            assert!(refusal.message().contains(name) && refusal.message().contains(remedy), "{refusal}");
        }
    }
}
