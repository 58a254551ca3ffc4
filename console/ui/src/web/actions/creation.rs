//! New volumes and claims: empty ones, clones, and those that adopt deleted data.

use basalt_crds::format_bytes;
use basalt_model::{Bytes, FormerSpec, Volume, VolumeState};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::objects::{Found, storage_class};
use super::{ActionError, Deleted, Input, Request, transport};
use crate::kubernetes::Kind;

/// Claim that is to be created.
pub(super) struct NewClaim {
    namespace: String,
    name: String,
    class: String,
    spec: Value,
}

/// Volume or claim that begins with the content of another.
pub(super) struct Cloned {
    name: String,
    size: Bytes,
    like: FormerSpec,
    /// Transport of the original, unless it is the default.
    transport: Option<&'static str>,
    /// True if a volume has the name, which matters to no claim.
    is_taken: bool,
}

pub(super) fn volume(input: &Input<'_>) -> Result<Request, ActionError> {
    let (name, size, form) = (input.name("name")?, format_bytes(input.size()?), input.form);
    let replicas = (!form.get("replicas").is_empty()).then(|| input.replicas()).transpose()?;
    let transport = transport::of_new(input, transport::DEFAULT)?;
    if !input.state.has_kubernetes {
        let replicas = replicas.map(|count| count.to_string()).unwrap_or_default();
        let mut flags = vec![("size", &*size), ("replicas", &replicas)];
        flags.extend(form.list("hosts").map(|host| ("allow-host", host)));
        flags.extend(transport.map(|it| ("transport", it)));
        flags.extend(form.has("unsafe").then_some(("write-cache", "Unsafe")));
        return Ok(Request::plugin(&["create", "volume", &name, input.switch("--thin")], &flags));
    }
    let spec = json!({
        "writeCache": form.has("unsafe").then_some("Unsafe"),
        "size": size, "replicas": replicas, "thin": form.has("thin"),
        "encrypted": form.has("encrypted").then_some(true), "transport": transport,
    });
    Ok(Request::create(Kind::VOLUME, None, &name, spec))
}

/// Returns the command that admits the hosts of a new Volume object.
pub(super) fn hosts(input: &Input<'_>) -> Result<Option<Request>, ActionError> {
    let is_needed = input.state.has_kubernetes && input.form.list("hosts").next().is_some();
    Ok(is_needed.then_some(super::volume::hosts(input, &input.name("name")?)))
}

pub(super) fn adoption(input: &Input<'_>, deleted: &Deleted<'_>) -> Result<Request, ActionError> {
    let (name, id, form) = (input.name("name")?, deleted.id.to_string(), input.form);
    let reclaim = match form.get("reclaim") {
        "" => deleted.reclaim(input.state),
        given @ ("Delete" | "Retain") => given,
        _ => return Err(ActionError::NoChoice),
    };
    if !input.state.has_kubernetes {
        if let Some(volume) = deleted.snapshot_of {
            let flags = [("volume", volume.as_str()), ("adopt", &*id)];
            return Ok(Request::plugin(&["create", "snapshot", &name], &flags));
        }
        // The command gives the volume its former transport, and checks the hosts against that.
        let (spec, transport) = (json!({"reclaimPolicy": reclaim}).to_string(), transport::chosen(input)?);
        let mut flags = vec![("adopt", &*id), ("spec", &*spec), ("transport", transport.unwrap_or_default())];
        flags.extend(form.list("hosts").map(|host| ("allow-host", host)));
        return Ok(Request::plugin(&["create", "volume", &name], &flags));
    }
    let (kind, mut spec) = match (deleted.snapshot_of, deleted.former) {
        (Some(volume), _) => (Kind::SNAPSHOT, json!({"snapshotId": id, "volume": volume})),
        (None, Some(former)) => {
            let mut spec = spec_like(former, deleted.size, "volumeId", &json!(id));
            spec["transport"] = json!(transport::of_new(input, deleted.transport(input.state))?);
            (Kind::VOLUME, spec)
        }
        (None, None) => return Err(ActionError::FormerSpecUnknown),
    };
    spec["reclaimPolicy"] = json!(reclaim);
    Ok(Request::create(kind, None, &name, spec))
}

impl NewClaim {
    pub(super) fn of(input: &Input<'_>) -> Result<Self, ActionError> {
        let (name, namespace) = (input.name("name")?, input.name("namespace")?);
        let (mode, access) = match input.form.get("mode") {
            "files" => ("Filesystem", "ReadWriteOnce"),
            "shared-files" => ("Filesystem", "ReadWriteMany"),
            "block" => ("Block", "ReadWriteOnce"),
            "shared" => ("Block", "ReadWriteMany"),
            _ => return Err(ActionError::NoChoice),
        };
        let spec =
            json!({"volumeMode": mode, "accessModes": [access], "resources": resources(input.size()?)});
        Ok(Self { namespace, name, class: input.form.get("class").to_owned(), spec })
    }

    pub(super) async fn request(mut self, kube: &kube::Client) -> Result<Request, ActionError> {
        self.spec["storageClassName"] = json!(storage_class(kube, &self.class).await?);
        Ok(Request::create(Kind::CLAIM, Some(self.namespace), &self.name, self.spec))
    }
}

impl Cloned {
    pub(super) fn of(
        input: &Input<'_>,
        size: Bytes,
        like: FormerSpec,
        original: Option<&Volume>,
    ) -> Result<Self, ActionError> {
        let name = input.name("name")?;
        let is_taken =
            input.state.records.volume_named(&name).is_some_and(|it| it.state != VolumeState::Released);
        let transport = original.and_then(|it| transport::unless_default(transport::of(input.state, it)));
        Ok(Self { name, size, like, transport, is_taken })
    }

    pub(super) fn as_volume(&self, snapshot: &str, has_kubernetes: bool) -> Result<Request, ActionError> {
        let Self { name, size, like, transport, is_taken } = self;
        if *is_taken {
            return Err(ActionError::NameTaken(name.clone()));
        } else if has_kubernetes {
            let mut spec = spec_like(*like, *size, "source", &json!({"snapshot": snapshot}));
            spec["transport"] = json!(transport);
            return Ok(Request::create(Kind::VOLUME, None, name, spec));
        }
        let flags = [("from-snapshot", snapshot), ("transport", transport.unwrap_or_default())];
        Ok(Request::plugin(&["create", "volume", name, if like.thin { "--thin" } else { "" }], &flags))
    }

    /// Returns the creation of a claim like `model`, from a claim or VolumeSnapshot in its namespace.
    pub(super) fn as_claim(&self, model: &Found, source: &Found) -> Request {
        let group = Some(source.kind.resource().group).filter(|group| !group.is_empty());
        let source = json!({"apiGroup": group, "kind": source.kind.name, "name": source.object.name_any()});
        let mut spec = json!({"dataSource": source, "resources": resources(self.size.0)});
        for field in ["storageClassName", "volumeAttributesClassName", "volumeMode", "accessModes"] {
            spec[field] = model.spec()[field].clone();
        }
        Request::create(Kind::CLAIM, model.object.namespace(), &self.name, spec)
    }
}

/// Returns `spec.resources` of a claim.
pub(super) fn resources(bytes: u64) -> Value {
    json!({"requests": {"storage": format_bytes(bytes)}})
}

/// Returns the `spec` of a Volume whose data comes from the `origin` in this field. It states no count, so
/// a clone gets the default, and adopted data keeps its own.
fn spec_like(like: FormerSpec, size: Bytes, field: &str, origin: &Value) -> Value {
    json!({
        "size": format_bytes(size.0), "thin": like.thin,
        "encrypted": like.encrypted.then_some(true), field: origin,
    })
}
