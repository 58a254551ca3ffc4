//! The configuration that the mover gets for a BackupTarget.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use basalt_calls::{
    BackupKey, BackupKeyError, BackupWrap, ConfigError, Identity, IdentitySource, Keyring, Proxy,
    StoreConfig, Task,
};
use basalt_crds::backup_target::{self as crds, BackupTarget};
use basalt_model::{DataKey, FeatureLevel};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};

use super::Problem;

/// ServiceAccount in Basalt's namespace that a cloud trusts. It has no rights in the cluster.
pub const WEB_IDENTITY_ACCOUNT: &str = "basalt-backups";

/// Entries of a target's `keySecret`.
pub struct BackupKeys {
    /// The entry `key`.
    current: Result<BackupKey, Problem>,
    /// All entries that are keys, so that backups from before a change of the key stay usable.
    all: Vec<BackupKey>,
}

impl BackupKeys {
    /// Parses the entries of the Secret.
    pub fn new(entries: &BTreeMap<String, impl AsRef<[u8]>>) -> Self {
        let name = BackupKey::SECRET_ENTRY;
        let current = match entries.get(name) {
            Some(entry) => BackupKey::parse(entry.as_ref()).map_err(Problem::no_key),
            None => {
                Err(Problem::no_key(format!("the Secret of spec.keySecret has no entry `{name}`: add it")))
            }
        };
        Self { current, all: entries.values().filter_map(|it| BackupKey::parse(it.as_ref()).ok()).collect() }
    }

    /// Returns the key of new backups.
    ///
    /// # Errors
    /// Its entry is missing, or is no key.
    pub fn current(&self) -> Result<&BackupKey, Problem> {
        self.current.as_ref().map_err(Clone::clone)
    }

    /// Unwraps the data key of a backup with any of the keys.
    ///
    /// # Errors
    /// None of them fits.
    pub fn unwrap(&self, wrap: &BackupWrap) -> Result<DataKey, Problem> {
        let key = self.all.iter().find_map(|key| key.unwrap(wrap).ok());
        key.ok_or_else(|| Problem::no_key(BackupKeyError::WrongKey))
    }

    /// Returns the keyring of a job that only reads.
    #[must_use]
    pub fn for_reading(&self) -> Keyring {
        Keyring::opening(self.all.iter().cloned())
    }

    /// Returns the keyring of a task. It encrypts only at a `level` at which all daemons read the result.
    ///
    /// # Errors
    /// A backup or a probe lacks the current key, or that has changed since it wrapped the backup's data key.
    pub fn for_task(&self, task: &Task, level: FeatureLevel) -> Result<Keyring, Problem> {
        let current = match self.current() {
            Err(_) if !matches!(task, Task::Backup { .. } | Task::Probe) => return Ok(self.for_reading()),
            current => current?,
        };
        if matches!(task, Task::Backup { key: Some(wrap), .. } if current.unwrap(wrap).is_err()) {
            return Err(Problem::no_key("the backup key has changed, so the backup starts again"));
        }
        let keys = self.for_reading();
        Ok(if level >= FeatureLevel::ENCRYPTED_BACKUPS { keys.encrypting(current) } else { keys })
    }
}

/// Returns the configuration of a target, without its backup keys.
/// `entry` reads its `credentialsSecret`, and the token of its web identity as [`Identity::TOKEN_ENTRY`].
///
/// # Errors
/// [`ConfigError`] names the wrong field or entry.
pub fn store_config(
    target: &BackupTarget,
    entry: &dyn Fn(&str) -> Option<Vec<u8>>,
) -> Result<StoreConfig, ConfigError> {
    without_secrets(target)?.with_secret(entry)
}

/// Returns the audience of the token that a target needs, if it has a valid web identity.
#[must_use]
pub fn audience(target: &BackupTarget) -> Option<String> {
    without_secrets(target).ok()?.audience()
}

/// Returns the request for a token of [`WEB_IDENTITY_ACCOUNT`] that lasts for so many hours.
#[must_use]
pub fn token_request(audience: String, hours: i64) -> TokenRequest {
    let spec = TokenRequestSpec {
        audiences: vec![audience],
        expiration_seconds: Some(hours * 3600),
        ..Default::default()
    };
    TokenRequest { spec, ..Default::default() }
}

fn without_secrets(target: &BackupTarget) -> Result<StoreConfig, ConfigError> {
    let spec = target.spec.clone();
    let mut config = StoreConfig::new(&spec.url)?;
    (config.endpoint, config.region) = (spec.endpoint, spec.region);
    (config.virtual_hosted, config.read_only) = (spec.virtual_hosted, spec.read_only);
    config.bandwidth = spec.bandwidth.and_then(|rate| NonZeroU64::new(rate.exact_bytes()?));
    config.folder_id = target.status.as_ref().and_then(|status| status.folder_id.clone());
    config.proxy = spec.proxy.map(Proxy::new);
    config.identity = spec.identity.map(|asked| {
        let mut identity = Identity::new(match asked.source {
            crds::IdentitySource::Instance => IdentitySource::Instance,
            _ => IdentitySource::WebIdentity,
        });
        (identity.role, identity.tenant, identity.endpoint) = (asked.role, asked.tenant, asked.endpoint);
        identity
    });
    Ok(config)
}

#[cfg(test)]
mod tests {
    use basalt_model::VolumeId;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_backup_gets_the_current_key_from_level_21_on_and_never_goes_without() {
        let keys = |entries: &[(&str, &[u8])]| {
            BackupKeys::new(&entries.iter().map(|(name, key)| ((*name).to_owned(), key.to_vec())).collect())
        };
        let [old, new] = [[1; 32], [2; 32]].map(|it| BackupKey::parse(&it).unwrap());
        let backup = |key: Option<&BackupKey>| {
            let (snapshot, data) = (VolumeId::from_random(1), DataKey::new(&Vec::from_iter(0..64)).unwrap());
            let (id, description) = (format!("{snapshot}.{snapshot}").parse().unwrap(), Default::default());
            Task::Backup { id, snapshot, taken_at_ms: 0, description, key: key.map(|key| key.wrap(&data)) }
        };
        let (rotated, level) =
            (keys(&[("key", &[2; 32]), ("old", &[1; 32])]), FeatureLevel::ENCRYPTED_BACKUPS);
        let given = rotated.for_task(&backup(Some(&new)), level).unwrap();
        assert!(given.current() == Some(&new.store_key()) && given.find(old.store_key().id()).is_some());
        assert!(rotated.for_task(&backup(Some(&old)), level).is_err(), "it would need two keys");
        assert_eq!(rotated.for_task(&backup(None), FeatureLevel::RELEASE_0_3), Ok(rotated.for_reading()));
        for broken in [keys(&[("old", &[1; 32])]), keys(&[("key", b"password"), ("old", &[1; 32])])] {
            assert_eq!(broken.for_task(&backup(None), level).unwrap_err().reason.as_str(), "BackupKeyNeeded");
            let read = broken.for_task(&Task::List { history: None, page: None }, level);
            assert_eq!(read, Ok(Keyring::opening([old.clone()])));
        }
    }

    #[test]
    fn only_a_valid_web_identity_gets_a_token_and_only_for_its_cloud() {
        for (url, identity, expected) in [
            ("s3://box", json!(null), None),
            ("s3://box", json!({"source": "Instance"}), None),
            ("s3://box", json!({"source": "WebIdentity", "role": "arn:a"}), Some("sts.amazonaws.com")),
            ("gs://box", json!({"source": "WebIdentity", "role": "//other"}), None),
            (
                "gs://box",
                json!({"source": "WebIdentity", "role": "//iam.googleapis.com/a"}),
                Some("https://iam.googleapis.com/a"),
            ),
            (
                "az://me/box",
                json!({"source": "WebIdentity", "role": "a", "tenant": "b"}),
                Some("api://AzureADTokenExchange"),
            ),
        ] {
            let target =
                BackupTarget::new("a", from_value(json!({"url": url, "identity": identity})).unwrap());
            assert_eq!(audience(&target).as_deref(), expected);
            assert_eq!(store_config(&target, &|_| None).is_ok(), identity["source"] == "Instance");
        }
    }
}
