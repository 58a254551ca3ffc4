//! Registry of a release, reached by skopeo and Helm with their own logins.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use basalt_kube::packages::{self, Requirement};

use crate::images::VERSION;
use crate::progress::Progress;
use crate::workspace;

/// skopeo's words for `MANIFEST_UNKNOWN` and `NAME_UNKNOWN` (OCI distribution specification, "Error Codes").
const ABSENT: [&str; 2] = ["manifest unknown", "name unknown"];
/// skopeo's words for a refused token, in its older and newer releases, and for `DENIED`.
const DENIED: [&str; 3] = ["403 (Forbidden)", "403 Forbidden", ": denied"];

pub(super) struct Registry {
    /// Path below which Helm puts a chart by its name.
    charts: String,
    is_plain_http: bool,
}

impl Registry {
    pub(super) fn new(repository: &str, is_plain_http: bool, progress: Progress) -> Result<Self> {
        let skopeo = Requirement { program: "skopeo", package: "skopeo" };
        packages::ensure(&[skopeo], &mut |text| progress.say(text))?;
        Ok(Self { charts: format!("{repository}/charts"), is_plain_http })
    }

    /// Returns the full name of this version's chart.
    pub(super) fn chart(&self) -> String {
        format!("{}/basalt:{VERSION}", self.charts)
    }

    /// Fails unless the registry answers that it lacks this version's chart.
    pub(super) fn check_unreleased(&self) -> Result<()> {
        let (chart, mut skopeo) = (self.chart(), Command::new("skopeo"));
        skopeo.args(["--command-timeout=30s", "inspect", "--raw", &format!("docker://{chart}")]);
        match workspace::output(skopeo.args(self.is_plain_http.then_some("--tls-verify=false"))) {
            Ok(_) => bail!("{chart} exists already, and a release is never replaced: raise the version"),
            Err(error) if is_absent(&chart, &error.to_string()) => Ok(()),
            Err(error) => Err(error.context(format!(
                "cannot tell whether {chart} exists: check --repository, --plain-http and `skopeo login`"
            ))),
        }
    }

    /// Pushes all architectures of an archive. Returns the digest in the registry, which compression makes
    /// another than the archive's.
    pub(super) fn push_image(&self, archive: &Path, name: &str) -> Result<String> {
        let (digest, mut skopeo) = (archive.with_extension("digest"), Command::new("skopeo"));
        // skopeo would end the path at a colon in a folder's name (containers-transports(5)).
        let source = format!("oci-archive:{}", archive.file_name().unwrap_or_default().display());
        skopeo.current_dir(archive.with_file_name(""));
        skopeo.args(["copy", "--all", "--quiet", "--retry-times=3", "--digestfile"]).arg(&digest);
        skopeo.args(self.is_plain_http.then_some("--dest-tls-verify=false"));
        workspace::output(skopeo.args([source, format!("docker://{name}")]))?;
        fs::read_to_string(&digest).with_context(|| format!("cannot read {}", digest.display()))
    }

    pub(super) fn push_chart(&self, helm: &Path, package: &Path) -> Result<()> {
        let mut helm = Command::new(helm);
        helm.arg("push").arg(package).arg(format!("oci://{}", self.charts));
        workspace::output(helm.args(self.is_plain_http.then_some("--plain-http")))
            .map(drop)
            .context("cannot push the chart: check `helm registry login`, and run again")
    }
}

/// Returns true if skopeo's error lets a release go on.
///
/// GitHub's registry may deny access to a package that was never pushed, as it does to a private one. A login
/// that cannot read a chart there cannot replace it either. A denial by another registry proves nothing.
fn is_absent(chart: &str, error: &str) -> bool {
    let has_any = |texts: &[&str]| texts.iter().any(|words| error.contains(words));
    has_any(&ABSENT) || (chart.starts_with("ghcr.io/") && has_any(&DENIED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_github_may_deny_a_chart_that_was_never_pushed() {
        for (error, at_github, elsewhere) in [
            ("reading manifest 1 in charts/basalt: manifest unknown", true, true),
            ("Requesting bearer token: invalid status code from registry 403 (Forbidden)", true, false),
            ("Requesting bearer token: received unexpected HTTP status: 403 Forbidden", true, false),
            ("reading manifest 1 in charts/basalt: denied", true, false),
            ("unable to retrieve auth token: invalid username/password: unauthorized", false, false),
            ("received unexpected HTTP status: 503 Service Unavailable", false, false),
        ] {
            assert_eq!(is_absent("ghcr.io/me/charts/basalt:1", error), at_github, "{error}");
            assert_eq!(is_absent("example.com/charts/basalt:1", error), elsewhere, "{error}");
        }
    }
}
