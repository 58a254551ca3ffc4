//! Tokens for the web identities of backup targets. They travel with each job, so daemons mount none.

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_plan::backup::{Problem, WEB_IDENTITY_ACCOUNT, token_request};
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::sync::Mutex;
use tokio::time::Instant;
use zeroize::Zeroizing;

/// Age at which a token is replaced. It lasts for an hour.
const AGE_MAX: Duration = Duration::from_secs(600);

type Token = Zeroizing<Vec<u8>>;

/// Cache of tokens by their audience.
pub(super) struct Tokens {
    accounts: Api<ServiceAccount>,
    issued: Mutex<BTreeMap<String, (Instant, Token)>>,
}

impl Tokens {
    pub(super) fn new(kube: Client, namespace: &str) -> Self {
        Self { accounts: Api::namespaced(kube, namespace), issued: Mutex::default() }
    }

    pub(super) async fn get(&self, audience: String) -> Result<Token, Problem> {
        let mut issued = self.issued.lock().await;
        issued.retain(|_, (at, _)| at.elapsed() < AGE_MAX);
        if let Some((_, token)) = issued.get(&audience) {
            return Ok(token.clone());
        }
        let failed =
            |cause: &str| format!("cannot get a token of the ServiceAccount {WEB_IDENTITY_ACCOUNT}: {cause}");
        let (parameters, request) = (PostParams::default(), token_request(audience.clone(), 1));
        let token =
            match self.accounts.create_token_request(WEB_IDENTITY_ACCOUNT, &parameters, &request).await {
                Ok(answer) => Token::new(answer.status.map(|it| it.token).unwrap_or_default().into_bytes()),
                Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => {
                    return Err(Problem::invalid_target(failed(&status.message) + "; upgrade the chart"));
                }
                Err(error) => return Err(Problem::no_mover(failed(&basalt_client::root_cause(&error)))),
            };
        issued.insert(audience, (Instant::now(), token.clone()));
        Ok(token)
    }
}
