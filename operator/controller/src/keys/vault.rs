//! Wrapping keys in the transit engine of Vault or OpenBao, which never hands them out. The calls are those
//! of Vault's API documentation, "Transit secrets engine (API)".

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use basalt_client::root_cause;
use basalt_model::{DataKey, KeyId, WrappedKey};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{HeaderValue, Method, StatusCode};
use reqwest::{Certificate, Client, Url, redirect};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::store::{KeyError, name};

/// Beginning of a ciphertext of the transit engine.
pub(super) const PREFIX: &str = "vault:";
/// Time for the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a whole request. After it, the request fails.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Largest answer. A longer one fails the request.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Pauses before a request is sent again to a busy server, under 3 s in all. Then its answer is the error.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(5)).with_max_times(8).with_jitter();
/// Path that extends a token's life, as `vault token renew` does ("Token auth method (API)").
const RENEW_SELF: &str = "auth/token/renew-self";
/// Longest pause between two renewals: the file may get a token with a shorter life at any time.
const RENEWAL_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Vault connection settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultConfig {
    /// URL of the server.
    pub address: String,
    /// Path at which the engine is mounted.
    pub mount: String,
    /// File with the token. It is read for each request, so it can be replaced.
    pub token_file: PathBuf,
    /// Certificates of the server's authorities, PEM; those of the system while there is no such file.
    pub ca: Option<PathBuf>,
}

/// Client of a transit engine.
#[derive(Clone)]
pub struct Vault {
    address: Url,
    connections: Arc<Mutex<Connections>>,
    config: VaultConfig,
}

/// HTTP client, and the content of `--vault-ca` that it trusts.
struct Connections {
    client: Client,
    ca: Option<String>,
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
        // The chart cannot know whether its Secret has the entry.
        let mut file = config.ca.as_deref();
        if let Some(absent) = file.take_if(|file| file.try_exists().is_ok_and(|exists| !exists)) {
            tracing::warn!(file = %absent.display(), "--vault-ca does not exist: the system's authorities are trusted");
        }
        let ca = file.map(basalt_input::read_pem).transpose();
        let connections = ca.and_then(|ca| Connections::new(&address, ca)).map_err(|error| {
            wrong(format!(
                "cannot load the authorities of Vault ({}): name a PEM file with --vault-ca",
                root_cause(&error)
            ))
        })?;
        Ok(Self { address, connections: Arc::new(Mutex::new(connections)), config })
    }

    /// Renews the token for as long as the future is polled.
    pub(super) async fn keep_token(&self) {
        let mut is_told = false;
        loop {
            let renewed = self.renew().await;
            if let (Err(error), false) = (&renewed, is_told) {
                tracing::warn!(%error, "Vault's token is not renewed: if it expires, replace it in time");
            }
            is_told = renewed.is_err();
            tokio::time::sleep(renewed.unwrap_or(RENEWAL_PAUSE_MAX)).await;
        }
    }

    /// Renews the token once, and returns the pause until the next time: a third of its life at most.
    async fn renew(&self) -> Result<Duration, KeyError> {
        let (status, answer) = self.exchange(Method::POST, RENEW_SELF, String::new()).await?;
        let life =
            answer["auth"]["lease_duration"].as_u64().filter(|seconds| status.is_success() && *seconds > 0);
        let life = life.ok_or_else(|| failed(RENEW_SELF, format!("{status}: {}", answer["errors"])))?;
        Ok(RENEWAL_PAUSE_MAX.min(Duration::from_secs(life) / 3))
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
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let mut pauses = BACKOFF.build();
        let (status, mut answer) = loop {
            let (status, answer) = self.exchange(method.clone(), &self.in_engine(path), body.clone()).await?;
            match (status.as_u16(), pauses.next()) {
                (429 | 503 | 504, Some(pause)) => tokio::time::sleep(pause).await,
                _ => break (status, answer),
            }
        };
        match (status, answer["errors"].as_array()) {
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

    /// Sends one request to a path below `/v1`. An answer that is no JSON counts as null.
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<(StatusCode, Value), KeyError> {
        let broken = |error: reqwest::Error| failed(path, root_cause(&error));
        let mut url = self.address.clone();
        url.set_path(&format!("{}/v1/{path}", self.address.path().trim_end_matches('/')));
        let token = self.token().map_err(|cause| failed(path, cause))?;
        let request = self.client().request(method, url).header("X-Vault-Token", token).body(body);
        let mut response = request.send().await.map_err(broken)?;
        let mut answer = Zeroizing::new(Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(broken)? {
            if answer.len() + chunk.len() > ANSWER_BYTES_MAX {
                return Err(failed(path, "the answer is longer than 1 MiB: check --vault-address"));
            }
            answer.extend_from_slice(&chunk);
        }
        Ok((response.status(), serde_json::from_slice(&answer).unwrap_or_default()))
    }

    /// Returns a client that trusts the present `--vault-ca`, so that a new authority needs no restart. The
    /// last one stays in force if the file is damaged, or is a pipe.
    fn client(&self) -> Client {
        let file = self.config.ca.as_deref().filter(|file| file.is_file());
        let ca = file.and_then(|file| basalt_input::read_pem(file).ok());
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if ca.is_some()
            && ca != connections.ca
            && let Ok(renewed) = Connections::new(&self.address, ca)
        {
            *connections = renewed;
        }
        connections.client.clone()
    }

    fn token(&self) -> Result<HeaderValue, String> {
        let file = &self.config.token_file;
        let text = basalt_input::read_text(file, basalt_input::LINE_BYTES_MAX)
            .map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        let mut token = HeaderValue::try_from(text.trim())
            .map_err(|_| format!("{} must hold a token and nothing else", file.display()))?;
        token.set_sensitive(true);
        Ok(token)
    }

    fn failed(&self, path: &str, cause: impl ToString) -> KeyError {
        failed(&self.in_engine(path), cause)
    }

    fn in_engine(&self, path: &str) -> String {
        format!("{}/{path}", self.config.mount)
    }
}

fn failed(path: &str, cause: impl ToString) -> KeyError {
    KeyError::Vault { path: path.to_owned(), cause: basalt_input::shorten(&cause.to_string()) }
}

impl Connections {
    fn new(address: &Url, ca: Option<String>) -> io::Result<Self> {
        basalt_identity::install_provider();
        // A redirect or a proxy would carry the token to another host.
        let mut builder = Client::builder()
            .redirect(redirect::Policy::none())
            .no_proxy()
            .http1_only()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT);
        if let Some(ca) = &ca {
            let roots = Certificate::from_pem_bundle(ca.as_bytes()).ok().filter(|roots| !roots.is_empty());
            builder = builder.tls_certs_only(roots.ok_or_else(|| io::Error::other("no certificate found"))?);
        } else if address.scheme() == "http" {
            builder = builder.tls_certs_only([]);
        } else {
            basalt_input::check_system_roots()?;
        }
        Ok(Self { client: builder.build().map_err(io::Error::other)?, ca })
    }
}

/// Returns true if nobody on the network can read what is sent to this URL.
fn is_private(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    url.scheme() == "https" || (url.scheme() == "http" && is_loopback)
}

#[cfg(test)]
mod tests;
