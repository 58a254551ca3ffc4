//! Wrapping keys in the transit engine of Vault or OpenBao, which never hands them out. The calls are those
//! of Vault's API documentation, "Transit secrets engine (API)".

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use basalt_client::root_cause;
use basalt_model::{DataKey, KeyId, WrappedKey};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::store::{KeyError, name};

/// Beginning of a ciphertext of the transit engine.
pub(super) const PREFIX: &str = "vault:";
/// Time for the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Way to a transit engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultConfig {
    /// URL of the server.
    pub address: String,
    /// Path at which the engine is mounted.
    pub mount: String,
    /// File with the token. It is read for each request, so another program can renew it.
    pub token_file: PathBuf,
    /// Certificates of the server's authorities, PEM; `None`: those of the system.
    pub ca: Option<PathBuf>,
}

/// Client of a transit engine.
#[derive(Clone)]
pub struct Vault {
    /// Used as a plain HTTPS client.
    http: kube::Client,
    config: VaultConfig,
}

impl Vault {
    /// Checks the settings, without contacting the server.
    ///
    /// # Errors
    /// [`KeyError::VaultSetting`] names the flag.
    pub fn new(config: VaultConfig) -> Result<Self, KeyError> {
        let wrong = |message: String| KeyError::VaultSetting(message);
        let address = config.address.parse().ok().filter(is_private).ok_or_else(|| {
            wrong(
                "--vault-address must be a URL such as https://vault.example:8200; http is only for loopback"
                    .to_owned(),
            )
        })?;
        let is_plain = |part: &str| {
            !part.is_empty() && part.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c))
        };
        if !config.mount.split('/').all(is_plain) {
            return Err(wrong("--vault-mount must be a path such as transit or team/transit".to_owned()));
        }
        let mut http = kube::Config::new(address);
        (http.connect_timeout, http.root_cert_file) = (Some(CONNECT_TIMEOUT), config.ca.clone());
        let http = http.try_into().map_err(|error: kube::Error| {
            wrong(format!(
                "cannot load the authorities of Vault ({}): name a PEM file with --vault-ca",
                root_cause(&error)
            ))
        })?;
        Ok(Self { http, config })
    }

    /// Makes version 1. Vault ignores the request for a key that exists.
    pub(super) async fn create(&self, id: KeyId) -> Result<(), KeyError> {
        self.post(&format!("keys/{}", name(id)), json!({"type": "aes256-gcm96"})).await.map(drop)
    }

    /// Adds a version, unless it exists.
    pub(super) async fn add_version(&self, id: KeyId, version: u32) -> Result<(), KeyError> {
        let key = self.send(Method::GET, &format!("keys/{}", name(id)), None).await?;
        if key.is_none_or(|key| key["latest_version"].as_u64() < Some(version.into())) {
            self.post(&format!("keys/{}/rotate", name(id)), json!({})).await?;
        }
        Ok(())
    }

    pub(super) async fn wrap(&self, id: KeyId, version: u32, key: &DataKey) -> Result<String, KeyError> {
        let body = json!({"plaintext": BASE64_STANDARD.encode(key.expose()), "key_version": version});
        let answer = self.post(&format!("encrypt/{}", name(id)), body).await?;
        answer["ciphertext"].as_str().map(str::to_owned).ok_or(KeyError::WrongKey)
    }

    pub(super) async fn unwrap(&self, wrapped: &WrappedKey) -> Result<Zeroizing<Vec<u8>>, KeyError> {
        let answer =
            self.post(&format!("decrypt/{}", name(wrapped.id)), json!({"ciphertext": wrapped.wrap})).await?;
        let key = answer["plaintext"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
        key.map(Zeroizing::new).ok_or(KeyError::WrongKey)
    }

    /// Deletes older versions. Vault trims only those that are disabled in both directions.
    pub(super) async fn retire_below(&self, id: KeyId, version: u32) -> Result<(), KeyError> {
        let lowest = json!({"min_decryption_version": version, "min_encryption_version": version});
        self.post(&format!("keys/{}/config", name(id)), lowest).await?;
        self.post(&format!("keys/{}/trim", name(id)), json!({"min_available_version": version}))
            .await
            .map(drop)
    }

    pub(super) async fn destroy(&self, id: KeyId) -> Result<(), KeyError> {
        let key = format!("keys/{}", name(id));
        if self.send(Method::GET, &key, None).await?.is_some() {
            self.post(&format!("{key}/config"), json!({"deletion_allowed": true})).await?;
            self.send(Method::DELETE, &key, None).await?;
        }
        Ok(())
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value, KeyError> {
        self.send(Method::POST, path, Some(body)).await?.ok_or_else(|| self.failed(path, "it does not exist"))
    }

    /// Returns the `data` of the answer; `None` if the engine says that the key does not exist.
    async fn send(&self, method: Method, path: &str, body: Option<Value>) -> Result<Option<Value>, KeyError> {
        let request = Request::builder().method(method).uri(format!("/v1/{}/{path}", self.config.mount));
        let token = self.token().map_err(|cause| self.failed(path, cause))?;
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let request = request.header("X-Vault-Token", token).body(body.into());
        let response = self.http.send(request.map_err(|error| self.failed(path, error))?).await;
        let (head, body) = response.map_err(|error| self.failed(path, root_cause(&error)))?.into_parts();
        let body = body.collect_bytes().await.map_err(|error| self.failed(path, root_cause(&error)))?;
        let mut answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        match (head.status, answer["errors"].as_array()) {
            (status, _) if status.is_success() => {
                Ok(Some(answer.get_mut("data").map(Value::take).unwrap_or_default()))
            }
            // For a wrong mount the list says "no handler for route".
            (StatusCode::NOT_FOUND, Some(errors)) if errors.is_empty() => Ok(None),
            (status, errors) => {
                let words =
                    errors.into_iter().flatten().filter_map(Value::as_str).flat_map(str::split_whitespace);
                Err(self.failed(path, words.fold(format!("{status}:"), |text, word| text + " " + word)))
            }
        }
    }

    fn token(&self) -> Result<HeaderValue, String> {
        let file = &self.config.token_file;
        let text =
            fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        let mut token = HeaderValue::try_from(text.trim_start_matches('\u{feff}').trim())
            .map_err(|_| format!("{} must hold a token and nothing else", file.display()))?;
        token.set_sensitive(true);
        Ok(token)
    }

    fn failed(&self, path: &str, cause: impl ToString) -> KeyError {
        KeyError::Vault { path: format!("{}/{path}", self.config.mount), cause: cause.to_string() }
    }
}

/// Returns true if nobody on the network can read what is sent to this URL.
fn is_private(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    url.scheme_str() == Some("https") || (url.scheme_str() == Some("http") && is_loopback)
}
