//! A real API server with Basalt's definitions, and its count of writes.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use basalt_kube::{DEFINITION_WAITS, Fixture};

use crate::scale::prometheus::{label, series};

const WRITING_VERBS: [&str; 6] = ["POST", "PUT", "PATCH", "APPLY", "DELETE", "DELETECOLLECTION"];
/// Groups whose requests are not counted. Leases are renewed at any size, and reviews store nothing.
const IGNORED_GROUPS: [&str; 3] = ["coordination.k8s.io", "authentication.k8s.io", "authorization.k8s.io"];

pub(super) struct Apiserver(Fixture);

/// Requests to write, also refused ones, by verb and resource.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Writes(BTreeMap<String, f64>);

impl Apiserver {
    pub(super) fn start(folder: &Path) -> Result<Self> {
        let apiserver = Self(Fixture::start(folder)?);
        let definitions = concat!("--filename=", env!("CARGO_MANIFEST_DIR"), "/../../crds/yaml");
        apiserver.kubectl(&["apply", "--server-side", definitions])?;
        for until in DEFINITION_WAITS {
            apiserver.kubectl(&["wait", until, definitions])?;
        }
        Ok(apiserver)
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.0.kubeconfig()
    }

    /// Runs kubectl, and returns its output.
    pub(super) fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let output = self.0.kubectl().args(arguments).output().context("cannot run kubectl")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "kubectl {} has failed: {errors}", arguments.join(" "));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns the writes since the start.
    pub(super) fn writes(&self) -> Result<Writes> {
        let writes = Writes::parse(&self.kubectl(&["get", "--raw=/metrics"])?);
        ensure!(writes.total() > 0.0, "apiserver_request_total has not counted the definitions");
        Ok(writes)
    }

    /// Returns the number of open watches of all Volumes.
    pub(super) fn watches_of_volumes(&self) -> Result<f64> {
        let page = self.kubectl(&["get", "--raw=/metrics"])?;
        let is_chosen = |labels: &str| {
            ["resource", "scope", "verb"].map(|name| label(labels, name)) == ["volumes", "cluster", "WATCH"]
        };
        Ok(series(&page, "apiserver_longrunning_requests").filter(|it| is_chosen(it.0)).map(|it| it.1).sum())
    }
}

impl Writes {
    pub(super) fn since(mut self, earlier: &Self) -> Self {
        self.0.retain(|kind, count| {
            *count -= earlier.0.get(kind).unwrap_or(&0.0);
            *count > 0.0
        });
        self
    }

    pub(super) fn total(&self) -> f64 {
        self.0.values().fold(0.0, |total, count| total + count)
    }

    fn parse(page: &str) -> Self {
        let mut writes = Self::default();
        for (labels, count) in series(page, "apiserver_request_total") {
            let [group, resource, part, verb] =
                ["group", "resource", "subresource", "verb"].map(|name| label(labels, name));
            if WRITING_VERBS.contains(&verb) && !IGNORED_GROUPS.contains(&group) {
                let kind = format!("{verb} {resource}/{part}");
                *writes.0.entry(kind.trim_end_matches('/').to_owned()).or_default() += count;
            }
        }
        writes
    }
}

impl fmt::Display for Writes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = self.0.iter().map(|(kind, count)| format!("{count} {kind}"));
        f.write_str(&Vec::from_iter(kinds).join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_counted_without_reads_and_leases() {
        let page = |patches: &str| {
            let rows = [
                ("200", "basalt.storage", "volumes", "status", "PATCH", patches),
                ("409", "basalt.storage", "volumes", "status", "PATCH", "2"),
                ("201", "", "events", "", "POST", "5"),
                ("200", "basalt.storage", "volumes", "", "GET", patches),
                ("200", "coordination.k8s.io", "leases", "", "PUT", patches),
            ];
            let lines = rows.map(|(code, group, resource, part, verb, count)| {
                let labels = format!(r#"resource="{resource}",subresource="{part}",verb="{verb}""#);
                format!("apiserver_request_total{{code=\"{code}\",group=\"{group}\",{labels}}} {count}\n")
            });
            Writes::parse(&lines.concat())
        };
        assert_eq!(page("3").to_string(), "5 PATCH volumes/status, 5 POST events");
        assert_eq!(page("1e+01").since(&page("3")).to_string(), "7 PATCH volumes/status");
        assert_eq!(page("3").since(&page("3")), Writes::default());
    }
}
