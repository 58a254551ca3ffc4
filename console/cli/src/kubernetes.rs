//! Access to Kubernetes as kubectl has it. Each request has a deadline, and each failure is one sentence.

use std::env;
use std::fmt::{self, Debug};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use basalt_client::root_cause;
use ipnet::IpNet;
use kube::api::{Api, ListParams};
use kube::{Config, Resource};
use serde::de::DeserializeOwned;

/// Time for the TCP and TLS handshakes with the apiserver. After it, the apiserver counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

// Flags of kubectl. Clap would show a doc comment as the help of the command.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct KubeArguments {
    /// Kubeconfig of the cluster [default: as kubectl does]
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The context in the kubeconfig [default: the current one]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Namespace in which Basalt is installed [default: found automatically]
    #[arg(short, long, global = true, value_name = "NAME", value_parser = object_name)]
    pub(crate) namespace: Option<String>,
}

/// Connection to an apiserver. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Kubernetes {
    /// Client with the user's own rights.
    pub(crate) client: kube::Client,
    server: String,
    deadline: Duration,
}

/// Failure of a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KubeError {
    #[error("cannot {action}: {message}; ask for the rights that docs/guide/kubectl-plugin.md lists")]
    Forbidden { action: String, message: String },
    #[error("cannot {action}: {message}")]
    NotFound { action: String, message: String },
    #[error("cannot {action}: {message}")]
    BadRequest { action: String, message: String },
    #[error("cannot {action}: {message}")]
    Failed { action: String, message: String },
    #[error("Kubernetes at {server} does not accept your credentials ({cause}): log in again")]
    Unauthorized { server: String, cause: String },
    #[error("Kubernetes at {server} is unreachable ({cause}): check the context and your network")]
    Unreachable { server: String, cause: String },
}

impl KubeArguments {
    /// Returns true if a flag or `KUBECONFIG` names a cluster.
    pub(crate) fn names_a_cluster(&self) -> bool {
        self.has_flags() || basalt_kubeconfig::listed().is_some()
    }

    /// Returns true if a flag names a cluster.
    pub(crate) fn has_flags(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some() || self.namespace.is_some()
    }

    /// Returns the flags that lead kubectl to the same cluster.
    pub(crate) fn for_kubectl(&self) -> Vec<std::ffi::OsString> {
        let file = self.kubeconfig.iter().flat_map(|path| ["--kubeconfig".into(), path.into()]);
        file.chain(self.context.iter().map(|name| format!("--context={name}").into())).collect()
    }

    /// Reads the kubeconfig. `deadline` limits each later request.
    pub(crate) async fn connect(&self, deadline: Duration) -> anyhow::Result<Kubernetes> {
        let mut config = self.config()?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        if let Some(proxy) = config.proxy_url.take() {
            // kube takes the kubeconfig's `proxy-url`, else these variables (kube-client,
            // `ConfigLoader`). As in client-go, only the variables have exemptions.
            let mut named = ["HTTPS_PROXY", "https_proxy"].into_iter().filter_map(|name| env::var(name).ok());
            ensure!(
                named.any(|url| url.parse().ok().as_ref() == Some(&proxy)),
                "a proxy before the apiserver is not supported: use a context without proxy-url, or give --control"
            );
            let exempt = env::var("NO_PROXY").or_else(|_| env::var("no_proxy")).unwrap_or_default();
            let url = &config.cluster_url;
            ensure!(
                is_exempt(url.host().unwrap_or(""), url.port_u16().unwrap_or(443), &exempt),
                "a proxy before the apiserver is not supported: if {url} is reachable without it, add its host to NO_PROXY"
            );
        }
        let server = config.cluster_url.to_string().trim_end_matches('/').to_owned();
        let client = kube::Client::try_from(config).context("cannot use the kubeconfig's credentials")?;
        Ok(Kubernetes { client, server, deadline })
    }

    /// Follows client-go (`tools/clientcmd/loader.go`): the flag, else those files of `KUBECONFIG` that
    /// exist, else the file in the home directory, else the service account of a pod.
    fn config(&self) -> anyhow::Result<Config> {
        let mut paths =
            self.kubeconfig.clone().map_or_else(basalt_kubeconfig::default_paths, |path| vec![path]);
        paths.retain(|path| self.kubeconfig.is_some() || path.exists());
        if paths.is_empty() {
            return Config::incluster().ok().filter(|_| self.context.is_none()).context(
                "no cluster is known: set KUBECONFIG or give --kubeconfig; without the Helm chart, give --control or \
                 --config (`cargo xtask up` writes such a file and says where)",
            );
        }
        Ok(basalt_kubeconfig::load(&paths, self.context.as_deref())?)
    }
}

impl Kubernetes {
    /// Awaits a request until the deadline. `action` completes "cannot ...".
    pub(crate) async fn ask<T>(
        &self,
        action: &str,
        request: impl Future<Output = kube::Result<T>>,
    ) -> Result<T, KubeError> {
        let (action, server) = (action.to_owned(), self.server.clone());
        match tokio::time::timeout(self.deadline, request).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(kube::Error::Api(status))) => {
                Err(match (status.code, basalt_ui::refusal_words(&status)) {
                    (400, message) => KubeError::BadRequest { action, message },
                    (401, cause) => KubeError::Unauthorized { server, cause },
                    (403, message) => KubeError::Forbidden { action, message },
                    (404, message) => KubeError::NotFound { action, message },
                    (_, message) => KubeError::Failed { action, message },
                })
            }
            Ok(Err(error @ (kube::Error::Service(_) | kube::Error::HyperError(_)))) => {
                Err(KubeError::Unreachable { server, cause: root_cause(&error) })
            }
            Ok(Err(error)) => Err(KubeError::Failed { action, message: root_cause(&error) }),
            Err(_) => {
                let message = format!("no answer from {server} within {} s", self.deadline.as_secs());
                Err(KubeError::Failed { action, message })
            }
        }
    }

    /// Lists the objects of a kind that a label selector chooses; an empty one chooses all.
    pub(crate) async fn list<K>(&self, api: &Api<K>, labels: &str) -> Result<Vec<K>, KubeError>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let (mut all, parameters) = (Vec::new(), ListParams::default().labels(labels));
        self.visit(api, &K::plural(&()), parameters, |object| all.push(object)).await?;
        Ok(all)
    }

    /// Hands each object of a list to `visit`, and holds only one page at a time.
    pub(crate) async fn visit<K: Clone + Debug + DeserializeOwned>(
        &self,
        api: &Api<K>,
        plural: &str,
        parameters: ListParams,
        mut visit: impl FnMut(K),
    ) -> Result<(), KubeError> {
        let (action, mut parameters) =
            (format!("list {plural}"), parameters.limit(basalt_crds::pages::PAGE_SIZE));
        loop {
            let page = self.ask(&action, api.list(&parameters)).await?;
            page.items.into_iter().for_each(&mut visit);
            parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if parameters.continue_token.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the URL of the apiserver.
    pub(crate) fn server(&self) -> &str {
        &self.server
    }
}

impl Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kubernetes").field("server", &self.server).finish_non_exhaustive()
    }
}

/// Checks a name before it becomes part of a URL.
pub(crate) fn object_name(text: &str) -> Result<String, String> {
    if basalt_crds::is_object_name(text) {
        return Ok(text.to_owned());
    }
    Err(format!("{text:?} is not a name in Kubernetes: use lower-case letters, digits, '-' and '.'"))
}

/// Returns true for loopback, and for a host that `NO_PROXY` names by itself, by its domain or network, or by
/// `*`. An entry may have a port (`Config` in golang.org/x/net/http/httpproxy).
fn is_exempt(host: &str, port: u16, no_proxy: &str) -> bool {
    let (host, port) = (host.trim_matches(['[', ']']), format!(":{port}"));
    let address = host.parse::<IpAddr>().ok();
    let names_host = |entry: &str| {
        let name = entry.strip_suffix(&port).unwrap_or(entry).trim_start_matches("*.");
        let name = name.trim_start_matches('.').trim_matches(['[', ']']);
        let is_in = |network: IpNet| address.is_some_and(|address| network.contains(&address));
        name == "*" || name == host || host.ends_with(&format!(".{name}")) || name.parse().is_ok_and(is_in)
    };
    let mut entries = no_proxy.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    host == "localhost" || address.is_some_and(|address| address.is_loopback()) || entries.any(names_host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_exempts_hosts_domains_and_networks() {
        for (host, no_proxy, expected) in [
            ("api.corp.example", "other, .corp.example", true),
            ("api.corp.example", "*.corp.example", true),
            ("api.corp.example", "api.corp.example:6443", true),
            ("api.corp.example", "api.corp.example:443", false),
            ("api.mycorp.example", "corp.example,", false),
            ("[::1]", "", true),
            ("192.0.2.1", "*", true),
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "192.0.2.0/24", true),
            ("192.0.2.1", "10.0.0.0/8", false),
            ("192.0.2.1", "", false),
        ] {
            assert_eq!(is_exempt(host, 6443, no_proxy), expected, "{host} with {no_proxy}");
        }
    }
}
