//! File `env` of the state folder, which points a user's shell at the cluster.
//!
//! It exports only `KUBECONFIG` and `PATH`. The daemons read `BASALT_CONFIG` too, so with the plugin's file
//! in that variable, the next `up` in the same shell would fail. A wrapper sets it for the plugin alone.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, absolute};

use anyhow::{Context, Result};

use super::state::State;
use super::write;

/// Writes `env` for a cluster of processes, with its folder of programs.
pub(super) fn prepare(state: &State, kubectl: &Path, plugin: &Path, kubeconfig: &Path) -> Result<()> {
    let folder = state.dir().join("bin");
    // The kubectl of an existing Kubernetes is a bare name, and on the PATH already.
    link_programs(&folder, (kubectl.components().count() > 1).then_some(kubectl).as_slice())?;
    let (config, plugin) = (quoted(&state.client_config()), quoted(&absolute(plugin)?));
    let wrapper = folder.join("kubectl-basalt");
    write(&wrapper, &format!("#!/bin/sh\nexport BASALT_CONFIG={config}\nexec {plugin} \"$@\"\n"))?;
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755))
        .with_context(|| format!("cannot make {} executable", wrapper.display()))?;
    write_env(state, &folder, kubeconfig)
}

/// Writes `env`, which puts `programs` first on the PATH.
pub(super) fn write_env(state: &State, programs: &Path, kubeconfig: &Path) -> Result<()> {
    let (programs, kubeconfig) = (quoted(programs), quoted(&absolute(kubeconfig)?));
    write(&state.env(), &format!("export KUBECONFIG={kubeconfig}\nexport PATH={programs}:\"$PATH\"\n"))
}

/// Gathers the user's programs in one folder, for PATH.
pub(super) fn link_programs(folder: &Path, programs: &[&Path]) -> Result<()> {
    let link = |program: &&Path| {
        let link = folder.join(program.file_name().unwrap_or_default());
        if link.is_symlink() {
            fs::remove_file(&link)?;
        }
        symlink(absolute(program)?, link)
    };
    let linked = fs::create_dir_all(folder).and_then(|()| programs.iter().try_for_each(link));
    linked.with_context(|| format!("cannot fill {}", folder.display()))
}

/// Returns a path as one word of a POSIX shell.
pub(super) fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_the_plugin_gets_its_settings_whatever_the_folder_is_called() {
        let dir = tempfile::tempdir().unwrap();
        let state = State::create(Some(&dir.path().join("it's $HOME `here`"))).unwrap();
        let kubeconfig = state.kube().join("kubeconfig");
        for kubectl in ["/old/kubectl", "/new/kubectl", "kubectl"] {
            prepare(&state, kubectl.as_ref(), "/usr/bin/printenv".as_ref(), &kubeconfig).unwrap();
        }
        assert_eq!(fs::read_link(state.dir().join("bin/kubectl")).unwrap(), Path::new("/new/kubectl"));
        let script = r#"sh "$(command -v kubectl-basalt)" BASALT_CONFIG KUBECONFIG; echo "[$BASALT_CONFIG]""#;
        let script = format!(". {}; {script}", quoted(&state.env()));
        let output = Command::new("sh").env_remove("BASALT_CONFIG").args(["-c", &script]).output().unwrap();
        let expected = format!("{}\n{}\n[]\n", state.client_config().display(), kubeconfig.display());
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
    }
}
