//! Wrapping keys in Secrets: one Secret for each family, with an entry for each version. Data keys are
//! wrapped by AES Key Wrap (RFC 3394).

use aes_kw::KekAes256;
use basalt_model::{DataKey, KeyId, WrappedKey};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::store::{KeyError, name, random};

/// Beginning of a wrap of this store.
pub(super) const PREFIX: &str = "secret:";
/// Type, label and finalizer of the Secrets. The finalizer keeps them when their namespace is deleted.
const KIND: &str = "basalt.storage/wrapping-key";
const KEY_BYTES: usize = 32;

/// Secrets of one namespace.
#[derive(Clone)]
pub(super) struct Secrets {
    api: Api<Secret>,
    namespace: String,
}

impl Secrets {
    pub(super) fn new(kube: Client, namespace: &str) -> Self {
        Self { api: Api::namespaced(kube, namespace), namespace: namespace.to_owned() }
    }

    /// Makes version 1, unless the Secret exists. The Secret has no owner, so an uninstall leaves it.
    pub(super) async fn create(&self, id: KeyId) -> Result<(), KeyError> {
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some(name(id)),
                labels: Some([(KIND.to_owned(), "true".to_owned())].into()),
                finalizers: Some(vec![KIND.to_owned()]),
                ..ObjectMeta::default()
            },
            type_: Some(KIND.to_owned()),
            data: Some([(1.to_string(), ByteString(random::<KEY_BYTES>()?.to_vec()))].into()),
            ..Secret::default()
        };
        match self.api.create(&PostParams::default(), &secret).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
            created => created.map(drop).map_err(|error| self.failed(id, &error)),
        }
    }

    /// Adds a version, unless it exists.
    pub(super) async fn add_version(&self, id: KeyId, version: u32) -> Result<(), KeyError> {
        let secret = self.get(id).await?.ok_or_else(|| self.missing(id, version - 1))?;
        if secret.data.as_ref().is_some_and(|data| data.contains_key(&version.to_string())) {
            return Ok(());
        }
        let key = BASE64_STANDARD.encode(random::<KEY_BYTES>()?);
        self.patch(id, &secret, json!({"data": {version.to_string(): key}})).await
    }

    pub(super) async fn wrap(&self, id: KeyId, version: u32, key: &DataKey) -> Result<String, KeyError> {
        let mut wrap = [0; DataKey::BYTES + aes_kw::IV_LEN];
        self.version(id, version).await?.wrap(key.expose(), &mut wrap).map_err(|_| KeyError::WrongKey)?;
        Ok(format!("{PREFIX}{}", BASE64_STANDARD.encode(wrap)))
    }

    pub(super) async fn unwrap(&self, wrapped: &WrappedKey) -> Result<Zeroizing<Vec<u8>>, KeyError> {
        let wrap = BASE64_STANDARD.decode(&wrapped.wrap[PREFIX.len()..]).map_err(|_| KeyError::WrongKey)?;
        let mut key = Zeroizing::new(vec![0; DataKey::BYTES]);
        self.version(wrapped.id, wrapped.version)
            .await?
            .unwrap(&wrap, &mut key)
            .map_err(|_| KeyError::WrongKey)?;
        Ok(key)
    }

    pub(super) async fn retire_below(&self, id: KeyId, version: u32) -> Result<(), KeyError> {
        let secret = self.get(id).await?.ok_or_else(|| self.missing(id, version))?;
        let entries = secret.data.iter().flat_map(|data| data.keys());
        let older = entries.filter(|entry| entry.parse().is_ok_and(|other: u32| other < version));
        let removed: Map<_, _> = older.map(|entry| (entry.clone(), Value::Null)).collect();
        self.patch(id, &secret, json!({"data": removed})).await
    }

    /// Deletes the Secret. The keys go first, because another finalizer could keep it.
    pub(super) async fn destroy(&self, id: KeyId) -> Result<(), KeyError> {
        let Some(secret) = self.get(id).await? else { return Ok(()) };
        let others: Vec<_> = secret.finalizers().iter().filter(|finalizer| *finalizer != KIND).collect();
        self.patch(id, &secret, json!({"data": null, "metadata": {"finalizers": others}})).await?;
        match self.api.delete(&name(id), &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            deleted => deleted.map(drop).map_err(|error| self.failed(id, &error)),
        }
    }

    async fn version(&self, id: KeyId, version: u32) -> Result<KekAes256, KeyError> {
        let data = self.get(id).await?.and_then(|secret| secret.data?.remove(&version.to_string()));
        let key = Zeroizing::new(data.ok_or_else(|| self.missing(id, version))?.0);
        wrapping_key(&key, self.full_name(id), version)
    }

    async fn get(&self, id: KeyId) -> Result<Option<Secret>, KeyError> {
        self.api.get_opt(&name(id)).await.map_err(|error| self.failed(id, &error))
    }

    /// Changes a Secret unless it has changed since it was read, so that no version is ever overwritten.
    async fn patch(&self, id: KeyId, read: &Secret, mut patch: Value) -> Result<(), KeyError> {
        patch["metadata"]["resourceVersion"] = json!(read.resource_version());
        let patched = self.api.patch(&name(id), &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).map_err(|error| self.failed(id, &error))
    }

    fn full_name(&self, id: KeyId) -> String {
        format!("{}/{}", self.namespace, name(id))
    }

    fn missing(&self, id: KeyId, version: u32) -> KeyError {
        KeyError::Missing { secret: self.full_name(id), version }
    }

    fn failed(&self, id: KeyId, error: &kube::Error) -> KeyError {
        let cause = match error {
            kube::Error::Api(status) => status.message.clone(),
            error => basalt_client::root_cause(error),
        };
        KeyError::Kubernetes { secret: self.full_name(id), cause }
    }
}

fn wrapping_key(entry: &[u8], secret: String, version: u32) -> Result<KekAes256, KeyError> {
    KekAes256::try_from(entry).map_err(|_| KeyError::Length { secret, version, bytes: entry.len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_a_newline_or_in_base64_is_told_by_its_length() {
        for bytes in [33, 44] {
            let said = wrapping_key(&vec![7; bytes], "a/b".to_owned(), 1).err().unwrap().to_string();
            assert!(said.contains(&format!("a/b has {bytes} bytes")), "{said}");
        }
    }
}
