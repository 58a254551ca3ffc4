//! Requests that change the cluster. One value is both sent and written as a command, so the two agree.

use std::borrow::Cow;

use axum::body::Bytes;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions};
use serde_json::{Value, json};

use super::objects::Found;
use super::{ActionError, in_time};
use crate::kubernetes::Kind;
use crate::web::{BUNDLE, Clients};

/// Name under which Kubernetes records the page's changes.
const FIELD_MANAGER: &str = "kubectl-basalt";

/// Single change.
pub(in crate::web) struct Request {
    call: Call,
    /// Words for a success, in place of the plugin's output.
    notice: Option<String>,
}

enum Call {
    /// Arguments of the plugin.
    Plugin(Vec<String>),
    Bundle,
    Create(Kind, Box<DynamicObject>),
    /// Merge patch (RFC 7386), or a JSON patch (RFC 6902) if it is a list.
    Patch(Box<Found>, Value),
    Delete(Box<Found>),
}

/// Result of a request.
pub(in crate::web) struct Done {
    pub(in crate::web) command: String,
    pub(in crate::web) words: String,
    pub(in crate::web) archive: Option<Bytes>,
}

impl Request {
    pub(super) const BUNDLE: Self = Self { call: Call::Bundle, notice: None };

    /// Returns a command of the plugin. `words` must be checked names, and the user's text goes into `flags`,
    /// where it cannot become another flag. Empty words and flags are left out.
    pub(super) fn plugin(words: &[&str], flags: &[(&str, &str)]) -> Self {
        let words = words.iter().filter(|word| !word.is_empty()).map(|word| (*word).to_owned());
        let flags = flags.iter().filter(|(_, value)| !value.is_empty());
        let all = words.chain(flags.map(|(flag, value)| format!("--{flag}={value}")));
        Self { call: Call::Plugin(all.collect()), notice: None }
    }

    pub(super) fn create(kind: Kind, namespace: Option<String>, name: &str, spec: Value) -> Self {
        let prefix = namespace.as_ref().map(|it| format!("{it}/")).unwrap_or_default();
        let mut object = DynamicObject::new(name, &kind.resource()).data(json!({"spec": present(spec)}));
        object.metadata.namespace = namespace;
        let notice = Some(format!("{} {prefix}{name} is created.", kind.name));
        Self { call: Call::Create(kind, Box::new(object)), notice }
    }

    pub(super) fn patch(found: Found, patch: Value, notice: String) -> Self {
        Self { call: Call::Patch(Box::new(found), patch), notice: Some(notice) }
    }

    pub(super) fn delete(found: Found, noun: &str) -> Self {
        let notice = Some(format!("{noun} {} is being deleted.", found.name()));
        Self { call: Call::Delete(Box::new(found)), notice }
    }

    pub(super) fn saying(self, notice: String) -> Self {
        Self { notice: Some(notice), ..self }
    }

    /// Returns the line for a POSIX shell.
    pub(in crate::web) fn command(&self, clients: &Clients) -> String {
        let plugin = if clients.kubernetes.is_some() { "kubectl basalt" } else { "kubectl-basalt" };
        let named = |Found { kind, object }: &Found| {
            let namespace = object.namespace().map(|it| format!(" -n {it}")).unwrap_or_default();
            format!("{} {}{namespace}", kind.qualified(), quoted(&object.name_any()))
        };
        match &self.call {
            Call::Plugin(words) => {
                format!("{plugin} {}", Vec::from_iter(words.iter().map(|it| quoted(it))).join(" "))
            }
            Call::Bundle => format!("{plugin} support-bundle {BUNDLE}"),
            Call::Create(_, object) => {
                format!("printf %s {} | kubectl create -f -", quoted(&json!(object).to_string()))
            }
            Call::Patch(found, patch) => {
                let kind = if patch.is_array() { "json" } else { "merge" };
                format!("kubectl patch {} --type={kind} -p {}", named(found), quoted(&patch.to_string()))
            }
            Call::Delete(found) => format!("kubectl delete {} --wait=false", named(found)),
        }
    }

    pub(in crate::web) async fn send(self, clients: &Clients) -> Result<Done, ActionError> {
        let mut done = Done { command: self.command(clients), words: String::new(), archive: None };
        match self.call {
            Call::Plugin(words) => done.words = (clients.plugin)(words).await.into_words()?,
            Call::Bundle => {
                let folder = tempfile::tempdir()?;
                let file = folder.path().join(BUNDLE).display().to_string();
                let output = (clients.plugin)(vec!["support-bundle".to_owned(), file.clone()]).await;
                done.words = output.into_words()?.replace(&file, BUNDLE);
                done.archive = Some(tokio::fs::read(&file).await?.into());
            }
            Call::Create(kind, object) => in_time(create(clients.kube()?, kind, &object)).await?,
            Call::Patch(found, change) => in_time(patch(clients.kube()?, &found, change)).await?,
            Call::Delete(found) => in_time(delete(clients.kube()?, &found)).await?,
        }
        Ok(Done { words: self.notice.unwrap_or(done.words), ..done })
    }
}

async fn create(kube: &kube::Client, kind: Kind, object: &DynamicObject) -> Result<(), ActionError> {
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PostParams::default() };
    match kind.api(kube, object.namespace().as_deref()).create(&parameters, object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Err(ActionError::NameTaken(object.name_any())),
        other => Ok(other.map(drop)?),
    }
}

async fn patch(kube: &kube::Client, found: &Found, mut change: Value) -> Result<(), ActionError> {
    // The UID cannot change, so the apiserver refuses the patch if the name has a new object.
    let uid = found.object.uid();
    let patch = if let Some(operations) = change.as_array_mut() {
        operations.push(json!({"op": "test", "path": "/metadata/uid", "value": uid}));
        Patch::Json(serde_json::from_value(change).map_err(kube::Error::SerdeError)?)
    } else {
        change["metadata"] = json!({"uid": uid});
        Patch::Merge(change)
    };
    let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
    Ok(found.api(kube).patch(&found.object.name_any(), &parameters, &patch).await.map(drop)?)
}

async fn delete(kube: &kube::Client, found: &Found) -> Result<(), ActionError> {
    let preconditions = Preconditions { uid: found.object.uid(), resource_version: None };
    let parameters = DeleteParams::default().preconditions(preconditions);
    Ok(found.api(kube).delete(&found.object.name_any(), &parameters).await.map(drop)?)
}

/// Removes the fields that are null.
fn present(value: Value) -> Value {
    let Value::Object(fields) = value else { return value };
    fields.into_iter().filter(|(_, it)| !it.is_null()).map(|(name, it)| (name, present(it))).collect()
}

/// Quotes a word for a POSIX shell, unless it needs no quotes.
pub fn quoted(word: &str) -> Cow<'_, str> {
    match word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_=.,:/@+".contains(&byte)) {
        true => word.into(),
        false => format!("'{}'", word.replace('\'', r"'\''")).into(),
    }
}
