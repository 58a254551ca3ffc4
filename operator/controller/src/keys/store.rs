//! Key stores, which hold the wrapping keys. A key stays in the store that made it.

use basalt_model::{DataKey, Key, KeyId, WrappedKey};
use zeroize::Zeroizing;

use super::secrets::{self, Secrets};
use super::vault::{self, Vault};

/// Reason why a step of the key service failed. No variant holds a secret.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// Refusal or silence of the apiserver.
    #[error("cannot use the Secret {secret}: {cause}")]
    Kubernetes {
        /// Namespace and name.
        secret: String,
        /// Cause.
        cause: String,
    },
    /// Secret that is gone, or lacks a version.
    #[error(
        "the Secret {secret} is missing, or lacks version {version} of the wrapping key: restore it from your backup"
    )]
    Missing {
        /// Namespace and name.
        secret: String,
        /// Version that is needed.
        version: u32,
    },
    /// Entry of a Secret that is no AES-256 key.
    #[error(
        "version {version} in the Secret {secret} has {bytes} bytes, and a wrapping key has 32: restore it without a \
         newline, and in Base64 only once"
    )]
    Length {
        /// Namespace and name.
        secret: String,
        /// Name of the entry.
        version: u32,
        /// Length of the entry.
        bytes: usize,
    },
    /// Refusal or silence of Vault.
    #[error("cannot use {path} of Vault: {cause}")]
    Vault {
        /// Path of the request.
        path: String,
        /// Cause.
        cause: String,
    },
    /// Setting of Vault that cannot work.
    #[error("{0}")]
    VaultSetting(String),
    /// Wrap of a store that the operator does not have.
    #[error(
        "the key is wrapped by a store that is not configured: for Vault, set the chart's encryption.vault or --vault-address"
    )]
    NoStore,
    /// Wrapping key that does not belong to the wrap.
    #[error("the wrapping key does not unwrap this key: restore the right one from your backup")]
    WrongKey,
    /// Refusal or silence of the control plane.
    #[error(transparent)]
    ControlPlane(Box<basalt_client::ClientError>),
    /// Key that is destroyed, or not made yet.
    #[error("the control plane has no usable key {0}: `kubectl basalt keys list` shows all")]
    Unknown(KeyId),
    /// Data key that is not the import's.
    #[error("key {0} belongs to other data than this backup: delete the Volume, and restore again")]
    OtherData(KeyId),
    /// Failure of the system's generator.
    #[error("cannot make a random key: {0}")]
    Random(getrandom::Error),
}

/// Key stores of the operator.
#[derive(Clone)]
pub struct KeyStores {
    secrets: Secrets,
    vault: Option<Vault>,
}

enum Store<'a> {
    Secrets(&'a Secrets),
    Vault(&'a Vault),
}

/// Calls a method that both stores have.
macro_rules! call {
    ($store:expr, $($call:tt)*) => {
        match $store {
            Store::Secrets(store) => store.$($call)*.await,
            Store::Vault(store) => store.$($call)*.await,
        }
    };
}

impl KeyStores {
    /// Stores that put new wrapping keys into Vault, or else into Secrets of this namespace.
    #[must_use]
    pub fn new(kube: kube::Client, namespace: &str, vault: Option<Vault>) -> Self {
        Self { secrets: Secrets::new(kube, namespace), vault }
    }

    /// Keeps the token of Vault alive, if there is one, for as long as the future is polled.
    pub(crate) async fn keep_token(&self) {
        if let Some(vault) = &self.vault {
            vault.keep_token().await;
        }
    }

    /// Makes a data key and its first wrap.
    pub async fn create(&self, id: KeyId) -> Result<(DataKey, WrappedKey), KeyError> {
        let key = DataKey::new(&*random::<{ DataKey::BYTES }>()?)
            .ok_or(KeyError::Random(getrandom::Error::UNEXPECTED))?;
        let wrapped = self.first_wrap(id, &key).await?;
        Ok((key, wrapped))
    }

    /// Makes a wrapping key unless it exists, and wraps a data key with it.
    pub(super) async fn first_wrap(&self, id: KeyId, key: &DataKey) -> Result<WrappedKey, KeyError> {
        let store = self.for_new_keys();
        call!(store, create(id))?;
        self.wrap(&store, id, 1, key).await
    }

    /// Unwraps a data key, and verifies it.
    pub async fn unwrap(&self, wrapped: &WrappedKey) -> Result<DataKey, KeyError> {
        let bytes = call!(self.of(wrapped)?, unwrap(wrapped))?;
        DataKey::new(&bytes).filter(|key| key.check() == wrapped.check).ok_or(KeyError::WrongKey)
    }

    /// Wraps a data key with the next version of its wrapping key. The present version stays.
    pub async fn rotate(&self, present: &WrappedKey, key: &DataKey) -> Result<WrappedKey, KeyError> {
        let (store, version) = (self.of(present)?, present.version.saturating_add(1));
        call!(store, add_version(present.id, version))?;
        self.wrap(&store, present.id, version, key).await
    }

    /// Deletes the versions of the wrapping key before that of this wrap.
    pub async fn retire_older(&self, wrapped: &WrappedKey) -> Result<(), KeyError> {
        call!(self.of(wrapped)?, retire_below(wrapped.id, wrapped.version))
    }

    /// Deletes a wrapping key. One that has wrapped nothing yet would be in the store for new keys.
    pub async fn destroy(&self, id: KeyId, wrapped: Option<&WrappedKey>) -> Result<(), KeyError> {
        call!(wrapped.map_or(Ok(self.for_new_keys()), |wrapped| self.of(wrapped))?, destroy(id))
    }

    /// Wraps a data key, and proves that the store can unwrap it again.
    async fn wrap(
        &self,
        store: &Store<'_>,
        id: KeyId,
        version: u32,
        key: &DataKey,
    ) -> Result<WrappedKey, KeyError> {
        let wrap = call!(store, wrap(id, version, key))?;
        let wrapped = WrappedKey { id, check: key.check(), version, wrap };
        self.unwrap(&wrapped).await.map(|_| wrapped)
    }

    fn for_new_keys(&self) -> Store<'_> {
        self.vault.as_ref().map_or(Store::Secrets(&self.secrets), Store::Vault)
    }

    fn of(&self, wrapped: &WrappedKey) -> Result<Store<'_>, KeyError> {
        match &self.vault {
            _ if wrapped.wrap.starts_with(secrets::PREFIX) => Ok(Store::Secrets(&self.secrets)),
            Some(vault) if wrapped.wrap.starts_with(vault::PREFIX) => Ok(Store::Vault(vault)),
            _ => Err(KeyError::NoStore),
        }
    }
}

/// Name of a wrapping key in its store.
pub(super) fn name(id: KeyId) -> String {
    format!("{}{id}", Key::NAME_PREFIX)
}

/// Bytes from the system's generator.
pub(crate) fn random<const N: usize>() -> Result<Zeroizing<[u8; N]>, KeyError> {
    let mut bytes = Zeroizing::new([0; N]);
    getrandom::fill(&mut *bytes).map_err(KeyError::Random)?;
    Ok(bytes)
}
