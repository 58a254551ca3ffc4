//! Reader of the Secrets of hosts and of the sealed logins of nodes (docs/internals/logins.md).

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use basalt_crds::Volume;
use basalt_host_secret::{ADDRESSES_KEY, Host, SECRET_TYPE};
use basalt_identity::sealing::SealingKey;
use basalt_model::{FeatureLevel, HostSecret, Login};
use basalt_plan::Proofs;
use futures::StreamExt as _;
use futures::future::join_all;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::rbac::v1::ClusterRole;
use kube::api::{Api, ObjectMeta, PartialObjectMeta, PostParams};
use kube::{Client, Resource as _, ResourceExt as _};
use kube_runtime::reflector::{ObjectRef, Store as Cache};
use kube_runtime::{WatchStreamExt as _, watcher};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::install::objects::OWNER;
use crate::keys::random;
use crate::watch_errors::WatchErrors;

/// Name of the Secret with the sealing key, and of its entry.
const SEALING_SECRET: &str = "basalt-sealing-key";
const SEALING_ENTRY: &str = "key";
/// Deadline of a request. A detach waits for it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Deadline for the sealing key. All reconciliations wait for it.
const LOAD_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Pause after a failure of the watch. Each Volume is also reconciled periodically.
const WATCH_PAUSE: Duration = Duration::from_secs(10);

/// Source of the [`Proofs`] of all volumes.
#[derive(Clone)]
pub struct ProofReader {
    api: Api<Secret>,
    namespace: String,
    key: SealingKey,
}

impl ProofReader {
    /// Returns a reader of the Secrets in `namespace`.
    #[must_use]
    pub fn new(kube: Client, namespace: &str, key: SealingKey) -> Self {
        Self { api: Api::namespaced(kube, namespace), namespace: namespace.to_owned(), key }
    }

    /// Returns a reader with the stored sealing key, which is made if it is missing. If that fails, the key
    /// lasts for this term, and nodes seal their logins again.
    pub(crate) async fn load(kube: &Client, namespace: &str) -> Self {
        let fresh = loop {
            match random::<32>() {
                Ok(bytes) => break *bytes,
                Err(error) => tracing::error!(%error, "there is no sealing key; will try again"),
            }
            sleep(RETRY_DELAY).await;
        };
        let stored = timeout(LOAD_TIMEOUT, sealing_key(kube, namespace, fresh)).await;
        let key = stored.unwrap_or_else(|late| Err(late.into())).unwrap_or_else(|error| {
            tracing::warn!(%error, "the Secret {SEALING_SECRET} cannot be used: check --key-namespace and the operator's rights");
            fresh
        });
        Self::new(kube.clone(), namespace, SealingKey::new(key))
    }

    /// Reads the Secrets of an object, and opens those of its logins that `present` lacks.
    pub(crate) async fn read(
        &self,
        object: &Volume,
        present: Option<&basalt_model::Volume>,
        level: FeatureLevel,
    ) -> Proofs {
        let names = object.spec.host_secrets.iter().cloned();
        let secrets =
            join_all(object.spec.host_secrets.iter().map(|name| self.host_secret(name, level))).await;
        let logins = object.spec.attachments.iter().filter_map(|attachment| {
            let announced = object.spec.logins.get(&attachment.node)?;
            let stored = present.and_then(|present| present.attachments.logins.get(&attachment.host_nqn));
            let version = announced.version?.unsigned_abs();
            let is_news = stored.is_none_or(|stored| stored.version < version);
            let content = is_news.then(|| self.key.open(&announced.sealed))??;
            let (host, login): (String, Login) = serde_json::from_slice(&content).ok()?;
            (host == attachment.host_nqn && login.version == version && login.is_valid())
                .then_some((host, login))
        });
        Proofs {
            sealing_key: Some(self.key.public().to_owned()),
            level: (level >= FeatureLevel::PROTECTED_PODS).then_some(level),
            secrets: names.zip(secrets).collect(),
            logins: logins.collect(),
        }
    }

    /// Triggers the volumes of each Secret that changes, for as long as the future is polled.
    pub(crate) async fn watch(&self, volumes: &Cache<Volume>, triggers: &mpsc::Sender<ObjectRef<Volume>>) {
        let api =
            Api::<PartialObjectMeta<Secret>>::namespaced(self.api.clone().into_client(), &self.namespace);
        let config = watcher::Config::default().fields(&format!("type={SECRET_TYPE}"));
        let (mut changes, mut errors) =
            (pin!(watcher(api, config).touched_objects()), WatchErrors::default());
        while let Some(change) = changes.next().await {
            let name = match change {
                Ok(secret) => secret.name_any(),
                Err(error) => {
                    errors.log("Secret", &error);
                    sleep(WATCH_PAUSE).await;
                    continue;
                }
            };
            for volume in volumes.state().iter().filter(|volume| volume.spec.host_secrets.contains(&name)) {
                if triggers.send(ObjectRef::from_obj(&**volume)).await.is_err() {
                    return;
                }
            }
        }
    }

    async fn host_secret(&self, name: &str, level: FeatureLevel) -> Result<HostSecret, String> {
        let secret = match timeout(REQUEST_TIMEOUT, self.api.get_opt(name)).await {
            Ok(Ok(Some(secret))) => secret,
            Ok(Ok(None)) => return Err(format!("it is missing in the namespace {}", self.namespace)),
            Ok(Err(kube::Error::Api(status))) => return Err(status.message),
            Ok(Err(_)) | Err(_) => return Err("the apiserver does not answer".to_owned()),
        };
        let (secret, needed) = (parse(secret)?, FeatureLevel::BOUND_HOSTS);
        if secret.files.contains_key(ADDRESSES_KEY) && level < needed {
            return Err(format!("addresses need feature level {needed}, and the cluster has {level}"));
        }
        Ok(secret)
    }
}

fn parse(secret: Secret) -> Result<HostSecret, String> {
    if secret.type_.as_deref() != Some(SECRET_TYPE) {
        return Err(format!("it has another type: name a Secret that was created with --type={SECRET_TYPE}"));
    }
    let version = [secret.uid(), secret.resource_version()].map(Option::unwrap_or_default).join("/");
    // Line ends are unified here, so that daemons of every release can read the texts.
    let text = |(key, ByteString(bytes))| Some((key, basalt_input::decode_lines(&bytes).ok()?));
    let files: Option<BTreeMap<_, _>> = secret.data.into_iter().flatten().map(text).collect();
    let files = files.ok_or("its values must be text in UTF-8")?;
    let host = Host::parse(&files).map_err(|error| error.to_string())?.name().to_owned();
    Some(HostSecret { host, version, files })
        .filter(HostSecret::is_valid)
        .ok_or_else(|| format!("it has more than {} bytes; remove its comments", HostSecret::BYTES_MAX))
}

/// Returns the stored key, or stores `fresh`. In a cluster of the chart, the Secret goes at an uninstall.
async fn sealing_key(kube: &Client, namespace: &str, fresh: [u8; 32]) -> anyhow::Result<[u8; 32]> {
    let api = Api::<Secret>::namespaced(kube.clone(), namespace);
    if let Some(secret) = api.get_opt(SEALING_SECRET).await? {
        let key = secret.data.and_then(|mut data| data.remove(SEALING_ENTRY)?.0.try_into().ok());
        return key.context("it holds no key of 32 bytes, so delete it");
    }
    let owner =
        Api::<ClusterRole>::all(kube.clone()).get(OWNER).await.ok().and_then(|role| role.owner_ref(&()));
    let (name, owner_references) = (Some(SEALING_SECRET.to_owned()), owner.map(|owner| vec![owner]));
    let secret = Secret {
        metadata: ObjectMeta { name, owner_references, ..ObjectMeta::default() },
        data: Some([(SEALING_ENTRY.to_owned(), ByteString(fresh.to_vec()))].into()),
        immutable: Some(true),
        ..Secret::default()
    };
    api.create(&PostParams::default(), &secret).await?;
    Ok(fresh)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_small_secret_of_the_right_type_is_sent_to_nodes() {
        let read = |kind: &str, chap: Vec<u8>| {
            let data =
                json!({"initiator": ByteString("iqn.2026-01.io.example:a".into()), "chap": ByteString(chap)});
            let metadata = json!({"uid": "u", "resourceVersion": "7"});
            parse(serde_json::from_value(json!({"metadata": metadata, "type": kind, "data": data})).unwrap())
        };
        let chap = b"user\ntwelve bytes\n";
        assert_eq!(read(SECRET_TYPE, chap.into()).unwrap().version, "u/7");
        for saved in ["user\rtwelve bytes\r", "\u{feff}user\r\ntwelve bytes\r\n"] {
            assert_eq!(read(SECRET_TYPE, saved.into()).unwrap().files["chap"].as_bytes(), chap);
        }
        assert!(read("Opaque", chap.into()).unwrap_err().contains("--type="));
        assert!(read(SECRET_TYPE, vec![0xff]).unwrap_err().contains("UTF-8"));
        assert!(read(SECRET_TYPE, [&chap[..], &[b'\n'; 4096]].concat()).unwrap_err().contains("4096 bytes"));
    }
}
