//! `CreateVolume`: an empty volume, a restored snapshot or backup, or a clone.
//!
//! A clone is restored from a temporary snapshot. The snapshot's name follows from the clone's, so a repeated
//! call finds it.

use basalt_crds::firewall::EXPOSE_ANNOTATION;
use basalt_crds::restore::Restore;
use basalt_crds::volume::{Transport, VolumePhase, VolumeSource};
use basalt_crds::{Backup, CLAIM_ANNOTATION, FINALIZER, Size, Snapshot, Volume, VolumeSpec, format_bytes};
use kube::ResourceExt;
use tonic::{Code, Status};

use super::backups::{self, Handle};
use super::objects::{Object, metadata, object_name, title};
use super::parameters::{ATTACH_ANNOTATION, AUTHENTICATION_ANNOTATION, Parameters, SIDECAR_PREFIX};
use super::size::Range;
use super::volumes::CLONED_FROM_ANNOTATION;
use super::{Call, Defaults, locality, shares, snapshots, volumes};
use crate::capability::Capability;
use crate::context::Attach;
use crate::errors::required;
use crate::v1::volume_content_source::Type as Source;
use crate::{TOPOLOGY_KEY, v1};

pub(super) async fn create(
    call: Call,
    request: v1::CreateVolumeRequest,
) -> Result<v1::CreateVolumeResponse, Status> {
    let wanted = CreateRequest::parse(request)?;
    let made = make(&call, &wanted).await;
    // After these errors a creation of this name may still be in progress, and needs the temporary snapshot.
    let in_progress = made.as_ref().is_err_and(|error| {
        matches!(
            error.code(),
            Code::DeadlineExceeded | Code::Unavailable | Code::Aborted | Code::AlreadyExists
        )
    });
    if wanted.cloned_from().is_some() && !in_progress {
        snapshots::discard_temporary(&call, &wanted.name).await?;
    }
    Ok(v1::CreateVolumeResponse { volume: Some(volumes::describe(&made?)) })
}

async fn make(call: &Call, wanted: &CreateRequest) -> Result<Volume, Status> {
    let earlier = call.volumes.earlier(&wanted.name).await?;
    let is_share = wanted.capabilities.iter().any(Capability::is_share);
    if earlier.is_none() && is_share && !wanted.parameters.expose_to_pods {
        shares::check_firewalls(call).await?;
    }
    let volume = match earlier {
        Some(volume) => wanted.check(&volume).map(|()| volume)?,
        None if let Some(Source::Snapshot(source)) = &wanted.source
            && let Some(handle) = Handle::parse(&source.snapshot_id)? =>
        {
            let backup = backups::restorable(call, handle).await?;
            call.volumes.create(&wanted.restoring(&backup, handle, call.defaults)?).await?
        }
        None => {
            let snapshot = match &wanted.source {
                Some(source) => Some(snapshots::restorable(call, source, &wanted.name).await?),
                None => None,
            };
            call.volumes.create(&wanted.object(snapshot.as_ref(), call.defaults)?).await?
        }
    };
    // An apiserver drops the fields that its definition lacks.
    if wanted.parameters.spec.encrypted && !volume.spec.encrypted {
        return Err(Status::failed_precondition(
            "the definition of Volume knows no encryption: upgrade Basalt's CRDs",
        ));
    }
    if volumes::source(&volume) != wanted.source {
        return Err(Status::failed_precondition(
            "the definition of Volume knows no restores: upgrade Basalt's CRDs",
        ));
    }
    wanted.parameters.attributes.check_stored(&volume)?;
    call.volumes.finish(volume, |volume| volume.is_ready() && failure(volume).is_none(), failure).await
}

/// Returns the reason why a volume cannot be made. The volume is then deleted, so it must never have been in
/// use.
fn failure(volume: &Volume) -> Option<Status> {
    let (spec, status) = (&volume.spec, volume.status.as_ref()?);
    let is_adopted =
        spec.volume_id.is_some() || (status.owner_uid.is_some() && status.owner_uid != volume.uid());
    let is_open =
        !spec.attachments.is_empty() || !spec.allowed_hosts.is_empty() || !spec.host_secrets.is_empty();
    // Publishing changes the specification, and with it the generation.
    if volume.metadata.generation != Some(1) || spec.initialized || is_adopted || is_open {
        return None;
    }
    match status.phase? {
        VolumePhase::Pending if spec.restore.is_some() => backups::restore_failure(volume),
        VolumePhase::Pending => volume.refusal(),
        VolumePhase::Faulted => Some(Status::internal(volume.unmet_conditions())),
        _ => None,
    }
}

/// Refuses a claim that has both a read-only and a writing access mode. It would be bound, and then fail: the
/// attacher refuses one such pair, and kubelet stages with the first mode alone.
fn check_access_modes(capabilities: Vec<Capability>) -> Result<Vec<Capability>, Status> {
    if capabilities.windows(2).any(|pair| pair[0].is_read_only() != pair[1].is_read_only()) {
        return Err(Status::invalid_argument(
            "ReadOnlyMany must be a claim's only access mode: fill a ReadWriteOnce claim, stop its pod, and clone it as ReadOnlyMany",
        ));
    }
    Ok(capabilities)
}

/// A validated `CreateVolume` request.
struct CreateRequest {
    name: String,
    range: Range,
    capabilities: Vec<Capability>,
    parameters: Parameters,
    source: Option<Source>,
    preferred_node: Option<String>,
    claim: Option<String>,
}

impl CreateRequest {
    fn parse(request: v1::CreateVolumeRequest) -> Result<Self, Status> {
        let name = object_name(required("name", &request.name)?);
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is required"));
        }
        let source = request.volume_content_source.map(|source| {
            source.r#type.ok_or_else(|| Status::invalid_argument("the source must be a snapshot or a volume"))
        });
        let preferred = request.accessibility_requirements.unwrap_or_default().preferred;
        let of_claim = |key: &str| request.parameters.get(&format!("{SIDECAR_PREFIX}pvc/{key}"));
        let mut wanted = Self {
            name,
            range: Range::parse(request.capacity_range)?,
            capabilities: check_access_modes(volumes::capabilities(
                &request.volume_capabilities,
                &request.parameters,
            )?)?,
            parameters: Parameters::parse_with(&request.parameters, &request.mutable_parameters)?,
            source: source.transpose()?,
            preferred_node: preferred.first().and_then(|place| place.segments.get(TOPOLOGY_KEY)).cloned(),
            claim: of_claim("namespace").zip(of_claim("name")).map(|(space, name)| format!("{space}/{name}")),
        };
        let Self { parameters, capabilities, preferred_node, .. } = &mut wanted;
        if let Some(node) = locality::node_to_pin(parameters, capabilities, preferred_node.as_ref())? {
            parameters.spec.replication.get_or_insert_default().pinned_node = Some(node);
        }
        Ok(wanted)
    }

    fn cloned_from(&self) -> Option<&str> {
        match &self.source {
            Some(Source::Volume(source)) => Some(&source.volume_id),
            _ => None,
        }
    }

    /// Checks that an existing volume matches this request.
    fn check(&self, volume: &Volume) -> Result<(), Status> {
        let difference = if !volume.is_made_by_driver() {
            "was not made by the CSI driver"
        } else if !self.range.contains(volumes::size(volume)) {
            "has another size"
        } else if !self.parameters.describe(volume) {
            "has other parameters"
        } else if volumes::source(volume) != self.source {
            "has another source"
        } else {
            return Ok(());
        };
        Err(Status::already_exists(format!("{} exists and {difference}", title(volume))))
    }

    /// Returns the object of a volume that is restored from a backup. Such a volume is never blank, so no
    /// node formats it.
    fn restoring(&self, backup: &Backup, handle: Handle<'_>, defaults: Defaults) -> Result<Volume, Status> {
        let size = self.range.fit(backups::size_to_restore(backup, self.parameters.spec.encrypted)?)?;
        let mut volume = self.sized(size, None, defaults);
        let (target, backup_id) = (handle.target.to_owned(), handle.id.to_owned());
        volume.spec.restore = Some(Restore { target, backup_id, standby: false });
        Ok(volume)
    }

    fn object(&self, snapshot: Option<&Snapshot>, defaults: Defaults) -> Result<Volume, Status> {
        let size = match snapshot {
            None => self.range.fit_empty(&self.capabilities)?,
            Some(snapshot) => self.range.fit(snapshots::size(snapshot))?,
        };
        Ok(self.sized(size, snapshot, defaults))
    }

    fn sized(&self, size: u64, snapshot: Option<&Snapshot>, defaults: Defaults) -> Volume {
        let Parameters { attach, thin, spec, attributes, .. } = &self.parameters;
        let annotations = [
            (ATTACH_ANNOTATION, Some(attach.as_str())),
            (AUTHENTICATION_ANNOTATION, self.parameters.authentication.as_deref()),
            (EXPOSE_ANNOTATION, self.parameters.expose_to_pods.then_some("true")),
            (CLAIM_ANNOTATION, self.claim.as_deref()),
            (CLONED_FROM_ANNOTATION, self.cloned_from()),
        ];
        let spec = VolumeSpec {
            size: Size::Text(format_bytes(size)),
            thin: thin.unwrap_or(defaults.thin),
            limits: attributes.limits(),
            replicas: self.parameters.replicas_or(defaults.replicas).map(i32::from),
            transport: if *attach == Attach::Iscsi { Transport::Iscsi } else { Transport::Tcp },
            preferred_node: self.preferred_node.clone(),
            source: snapshot.map(|snapshot| VolumeSource { snapshot: snapshot.name_any() }),
            ..spec.clone()
        };
        let mut metadata = metadata(&self.name, &annotations);
        // The operator's finalizer is there from the start, which saves a write.
        metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
        Volume { metadata, spec, status: None }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::capability::{Access, Mode};

    #[test]
    fn read_only_many_stands_alone() {
        let with = |first, second| {
            check_access_modes([first, second].map(|mode| Capability { access: Access::Block, mode }).into())
        };
        assert!(with(Mode::SingleNodeWriter, Mode::MultiNodeMultiWriter).is_ok());
        assert!(with(Mode::SingleNodeWriter, Mode::MultiNodeReaderOnly).is_err());
        assert!(with(Mode::MultiNodeReaderOnly, Mode::MultiNodeMultiWriter).is_err());
    }

    #[test]
    fn strict_locality_pins_the_volume_and_its_pods_to_the_first_pods_node() {
        use v1::volume_capability::{AccessMode, AccessType, BlockVolume, access_mode};
        let place = v1::Topology { segments: [(TOPOLOGY_KEY.to_owned(), "n1".to_owned())].into() };
        let parse = |class: serde_json::Value, preferred: &[v1::Topology]| {
            CreateRequest::parse(v1::CreateVolumeRequest {
                name: "v".to_owned(),
                parameters: serde_json::from_value(class).unwrap(),
                volume_capabilities: vec![v1::VolumeCapability {
                    access_mode: Some(AccessMode { mode: access_mode::Mode::SingleNodeWriter.into() }),
                    access_type: Some(AccessType::Block(BlockVolume {})),
                }],
                accessibility_requirements: Some(v1::TopologyRequirement {
                    preferred: preferred.to_vec(),
                    requisite: Vec::new(),
                }),
                ..Default::default()
            })
        };
        let (pod, strict) = ([place], json!({"strictLocality": "true"}));
        let [pinned, plain] = [strict.clone(), json!({})].map(|class| parse(class, &pod).unwrap());
        let object = |it: &CreateRequest| it.object(None, Defaults { thin: false, replicas: None }).unwrap();
        assert_eq!(volumes::describe(&object(&pinned)).accessible_topology, pod);
        assert_eq!(volumes::describe(&object(&plain)).accessible_topology, []);
        assert!(pinned.check(&object(&pinned)).is_ok() && pinned.check(&object(&plain)).is_err());
        for (class, preferred, remedy) in [
            (strict, &pod[..0], "WaitForFirstConsumer"),
            (json!({"strictLocality": "true", "node": "n2"}), &pod, "parameter node"),
            (json!({"strictLocality": "true", "followPod": "true"}), &pod, "parameter followPod"),
        ] {
            assert!(parse(class, preferred).err().unwrap().message().contains(remedy));
        }
    }

    #[test]
    fn a_repeated_create_never_deletes_a_volume_that_was_in_use() {
        let fails = |generation: i64, initialized: bool, phase: &str| {
            let volume = json!({
                "metadata": {"generation": generation},
                "spec": {"size": "1Gi", "initialized": initialized},
                "status": {"phase": phase},
            });
            failure(&serde_json::from_value(volume).unwrap()).is_some()
        };
        assert!(fails(1, false, "Faulted"));
        assert!(!fails(3, false, "Faulted"), "published once");
        assert!(!fails(1, true, "Faulted"), "applied anew from a backup");
        assert!(!fails(1, false, "Unavailable") && !fails(1, false, "Pending"));
    }

    #[test]
    fn a_faulted_volume_is_given_up_only_if_it_was_never_in_use() {
        let fails = |part: &str, field: &str, value| {
            let mut volume = json!({
                "metadata": {"generation": 1, "uid": "own"},
                "spec": {"size": "1Gi"},
                "status": {"phase": "Faulted", "ownerUid": "own"},
            });
            volume[part][field] = value;
            failure(&serde_json::from_value(volume).unwrap()).is_some()
        };
        assert!(fails("status", "blank", json!(true)));
        assert!(!fails("status", "phase", json!("Online")));
        assert!(!fails("status", "ownerUid", json!("earlier")));
        assert!(!fails("spec", "allowedHosts", json!(["*"])));
    }
}
