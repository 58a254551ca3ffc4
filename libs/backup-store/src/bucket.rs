//! Target in an S3 bucket. `object_store` signs and parses. Retries are here, because each attempt must be
//! signed with the newest credentials, and because a conditional write may be repeated after a time-out.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use basalt_calls::{Failure, FailureKind, StoreConfig};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{
    GetOptions, ObjectStore as _, ObjectStoreExt as _, PutMode, PutPayload, RetryConfig,
    StaticCredentialProvider,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::errors::RequestError;
use crate::transport::Transport;
use crate::{Bandwidth, Existing, invalid};

/// Retries of one request. The job fails after the last, and resumes when it is asked for again.
const RETRIES_MAX: usize = 10;
/// Retries while the server has never answered, so that a wrong endpoint is reported quickly.
const FIRST_CONTACT_RETRIES_MAX: usize = 2;
/// Time after a request's first failure within which retries begin.
const RETRY_PERIOD: Duration = Duration::from_secs(120);
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Constants that tests make smaller.
#[derive(Clone, Copy)]
pub(crate) struct Tuning {
    /// Time without progress after which an attempt fails.
    pub(crate) idle_max: Duration,
    /// Delay of the first retry. Each further one doubles it.
    pub(crate) delay_min: Duration,
    /// Keys in a page of a listing.
    pub(crate) page_keys: usize,
}

impl Tuning {
    pub(crate) const DEFAULT: Self =
        Self { idle_max: Duration::from_secs(60), delay_min: Duration::from_millis(100), page_keys: 1000 };
}

/// The objects below one prefix of a bucket.
pub(crate) struct Bucket {
    /// Everything but the credentials.
    builder: AmazonS3Builder,
    prefix: String,
    configs: watch::Receiver<StoreConfig>,
    tuning: Tuning,
    has_answered: AtomicBool,
}

impl Bucket {
    pub(crate) fn open(
        name: &str,
        prefix: String,
        configs: watch::Receiver<StoreConfig>,
        bandwidth: Arc<Bandwidth>,
        tuning: Tuning,
    ) -> Result<Self, Failure> {
        let config = configs.borrow().clone();
        let uses_tls = config.endpoint.as_ref().is_none_or(|endpoint| endpoint.starts_with("https:"));
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_virtual_hosted_style_request(config.virtual_hosted)
            // TLS protects the body already, and hashing it again would double the mover's CPU time.
            .with_unsigned_payload(uses_tls)
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(Transport::new(uses_tls, config.ca.as_deref(), bandwidth, tuning.idle_max)?);
        if let Some(region) = config.region {
            builder = builder.with_region(region);
        }
        if let Some(mut endpoint) = config.endpoint {
            if config.virtual_hosted {
                endpoint = endpoint.replacen("://", &format!("://{name}."), 1);
            }
            let url = reqwest::Url::parse(&endpoint)
                .map_err(|error| invalid(format!("the endpoint {endpoint} is invalid: {error}")))?;
            builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
        }
        Ok(Self { builder, prefix, configs, tuning, has_answered: AtomicBool::new(false) })
    }

    pub(crate) async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>, Failure> {
        let (path, options) = (&self.path(key)?, &GetOptions::new().with_range(range));
        let read =
            |s3: AmazonS3| async move { s3.get_opts(path, options.clone()).await?.bytes().await }.boxed();
        match self.retry(read).await {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(RequestError::Refused { status: 416, .. }) => Ok(Some(Vec::new())),
            Err(error) if error.is_absent() => Ok(None),
            Err(error) => Err(self.failure("read", key, &error)),
        }
    }

    /// Returns false if an existing object was kept.
    pub(crate) async fn write(&self, key: &str, bytes: Vec<u8>, existing: Existing) -> Result<bool, Failure> {
        let (path, payload) = (&self.path(key)?, &PutPayload::from(bytes));
        let write = |s3: AmazonS3| {
            let mode = if existing == Existing::Keep { PutMode::Create } else { PutMode::Overwrite };
            async move { s3.put_opts(path, payload.clone(), mode.into()).await }.boxed()
        };
        match self.retry(write).await {
            Ok(_) => Ok(true),
            // Some stores answer 304 (object_store 0.14, `AmazonS3::put_opts`).
            Err(RequestError::Refused { status: 304 | 412, .. }) if existing == Existing::Keep => Ok(false),
            Err(error) => Err(self.failure("write", key, &error)),
        }
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), Failure> {
        let path = &self.path(key)?;
        match self.retry(|s3| async move { s3.delete(path).await }.boxed()).await {
            Err(error) if !error.is_absent() => Err(self.failure("delete", key, &error)),
            _ => Ok(()),
        }
    }

    pub(crate) async fn list(&self, key: &str) -> Result<Vec<String>, Failure> {
        let folder = self.path(key)?;
        let prefix = format!("{folder}/");
        let prefix = Some(prefix.as_str()).filter(|prefix| *prefix != "/");
        let (mut names, mut page_token) = (Vec::new(), None);
        loop {
            let options = &PaginatedListOptions {
                delimiter: Some("/".into()),
                max_keys: Some(self.tuning.page_keys),
                page_token,
                ..PaginatedListOptions::default()
            };
            let page =
                self.retry(|s3| async move { s3.list_paginated(prefix, options.clone()).await }.boxed());
            let page = page.await.map_err(|error| self.failure("list", key, &error))?;
            let objects = page.result.objects.into_iter().map(|object| object.location);
            // Some stores and consoles keep an empty object for the folder itself.
            let paths = objects.chain(page.result.common_prefixes).filter(|path| *path != folder);
            names.extend(paths.filter_map(|path| path.filename().map(str::to_owned)));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(names);
            }
            if page_token == options.page_token {
                return Err(self.failure("list", key, &RequestError::Broken("a page repeats".to_owned())));
            }
        }
    }

    async fn retry<'a, T>(
        &self,
        attempt: impl Fn(AmazonS3) -> BoxFuture<'a, object_store::Result<T>>,
    ) -> Result<T, RequestError> {
        let backoff =
            ExponentialBuilder::new().with_min_delay(self.tuning.delay_min).with_max_delay(DELAY_MAX);
        let mut delays = backoff.with_max_times(RETRIES_MAX).with_jitter().build().enumerate();
        let mut first_failure = None;
        loop {
            let config = self.configs.borrow().clone();
            let result = attempt(self.client(&config)?).await.map_err(RequestError::from);
            if matches!(result, Ok(_) | Err(RequestError::Refused { .. })) {
                self.has_answered.store(true, Ordering::Relaxed);
            }
            let Err(error) = result else { return result };
            let Some((retries, mut delay)) = delays.next() else { return Err(error) };
            if let RequestError::Refused { retry_after, .. } = &error {
                delay = delay.max(RETRY_PERIOD.min(*retry_after));
            }
            let may_pass = match error.kind() {
                FailureKind::Unavailable => {
                    retries < FIRST_CONTACT_RETRIES_MAX || self.has_answered.load(Ordering::Relaxed)
                }
                FailureKind::Denied => self.configs.borrow().credentials != config.credentials,
                _ => false,
            };
            if !may_pass || first_failure.get_or_insert_with(Instant::now).elapsed() > RETRY_PERIOD {
                return Err(error);
            }
            tracing::debug!(url = %config.url, %error, ?delay, "a request is repeated");
            tokio::time::sleep(delay).await;
        }
    }

    /// Makes a client on the shared connections. It always gets credentials: without them, `object_store`
    /// would ask the machine's metadata service.
    fn client(&self, config: &StoreConfig) -> Result<AmazonS3, RequestError> {
        config.validate().map_err(|error| RequestError::Config(error.to_string()))?;
        let given =
            config.credentials.clone().ok_or_else(|| RequestError::Config("no credentials".to_owned()))?;
        let provider = StaticCredentialProvider::new(AwsCredential {
            key_id: given.access_key_id,
            secret_key: given.secret_access_key,
            token: given.session_token,
        });
        Ok(self.builder.clone().with_credentials(Arc::new(provider)).build()?)
    }

    fn path(&self, key: &str) -> Result<Path, Failure> {
        Path::parse(format!("{}/{key}", self.prefix)).map_err(invalid)
    }

    fn failure(&self, verb: &str, key: &str, error: &RequestError) -> Failure {
        error.failure(&format!("{verb} {}/{key}", self.configs.borrow().url))
    }
}
