//! The configuration that the mover gets for a BackupTarget.

use std::num::NonZeroU64;

use basalt_calls::v2::{ConfigError, Identity, IdentitySource, Proxy, StoreConfig};
use basalt_crds::backup_target::v2::{self as crds, BackupTarget};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};

/// ServiceAccount in Basalt's namespace that a cloud trusts. It has no rights in the cluster.
pub const WEB_IDENTITY_ACCOUNT: &str = "basalt-backups";

/// Returns the configuration of a target. `entry` reads its `credentialsSecret`, and the token of its web
/// identity as [`Identity::TOKEN_ENTRY`].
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
    use serde_json::{from_value, json};

    use super::*;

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
            assert_eq!(from_value::<basalt_crds::BackupTarget>(json!(target)).unwrap().spec.url, url);
        }
    }
}
