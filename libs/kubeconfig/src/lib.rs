//! Kubeconfigs, and the files that they name, read within limits.
//!
//! kube reads these files whole, whatever their size (kube-client 5.0, `config/file_config.rs`). This crate
//! reads them in its place and hands it the content. It contacts no server.

use std::path::{Path, PathBuf};
use std::{env, io};

use basalt_input::{LINE_BYTES_MAX, LINE_CHARS_MAX, excerpt, first_line};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube::Config;
use kube::config::{AuthInfo, Kubeconfig};

/// Largest kubeconfig. It has room for 2,000 clusters with their certificates.
const BYTES_MAX: u64 = 16 << 20;

/// Failure to load a configuration. kube's errors are kept as text, because their sources quote the file.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// Kubeconfig that cannot be read or parsed.
    #[error("cannot read the kubeconfig {}: {}", .0.display(), .1)]
    Kubeconfig(PathBuf, String),
    /// Certificate, key or token that cannot be read.
    #[error("cannot read {}, which the kubeconfig names", excerpt(.0, 2 * LINE_CHARS_MAX))]
    NamedFile(String, #[source] io::Error),
    /// Context that is missing or cannot be used.
    #[error("{0}; `kubectl config get-contexts` lists the contexts")]
    Context(String),
    /// Authorities of the system that cannot be read.
    #[error(transparent)]
    SystemRoots(io::Error),
    /// Failure of both the pod's service account and the default kubeconfig.
    #[error("no service account of a pod can be used ({0}), and no kubeconfig")]
    NoCluster(String, #[source] Box<LoadError>),
}

/// Returns the files of `KUBECONFIG`; `None` if it names none.
#[must_use]
pub fn listed() -> Option<Vec<PathBuf>> {
    let list = env::var_os("KUBECONFIG")?;
    let paths = Vec::from_iter(env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()));
    (!paths.is_empty()).then_some(paths)
}

/// Returns the files of `KUBECONFIG`, else the one in the home directory. They need not exist.
#[must_use]
pub fn default_paths() -> Vec<PathBuf> {
    listed().unwrap_or_else(|| Vec::from_iter(env::home_dir().map(|home| home.join(".kube/config"))))
}

/// Loads this file. Without one it follows `kube::Config::infer`: the default files, else the pod's service
/// account.
///
/// # Errors
/// [`LoadError`] names the file.
pub fn infer(path: Option<&Path>) -> Result<Config, LoadError> {
    if let Some(path) = path {
        return load(&[path.to_owned()], None);
    }
    let mut config = load(&default_paths(), None).or_else(|error| {
        Config::incluster().map_err(|in_pod| LoadError::NoCluster(first_line(&in_pod), Box::new(error)))
    })?;
    config.apply_debug_overrides();
    Ok(config)
}

/// Merges files, of which the first takes precedence, and loads a context; `None`: the current one.
///
/// # Errors
/// [`LoadError`] names the file.
pub fn load(paths: &[PathBuf], context: Option<&str>) -> Result<Config, LoadError> {
    let mut merged = Kubeconfig::default();
    for path in paths {
        let failed = |error: &dyn std::fmt::Display| LoadError::Kubeconfig(path.clone(), first_line(error));
        let text = basalt_input::read_text(path, BYTES_MAX).map_err(|error| failed(&error))?;
        let mut file = Kubeconfig::from_yaml(&text).map_err(|error| failed(&error))?;
        resolve_paths(&mut file, path);
        merged = merged.merge(file).map_err(|error| failed(&error))?;
    }
    merged.current_context = context.map(str::to_owned).or(merged.current_context);
    embed_authority(&mut merged)?;
    let mut config = Config::try_from(merged).map_err(|error| LoadError::Context(first_line(&error)))?;
    embed_credentials(&mut config.auth_info)?;
    if config.root_cert.is_none() {
        basalt_input::check_system_roots().map_err(LoadError::SystemRoots)?;
    }
    Ok(config)
}

/// Makes paths relative to the file's folder, as `Kubeconfig::read_from` does. A command without a slash is
/// left to `PATH`.
fn resolve_paths(file: &mut Kubeconfig, path: &Path) {
    let clusters = file.clusters.iter_mut().filter_map(|named| named.cluster.as_mut());
    let users = file.auth_infos.iter_mut().filter_map(|named| named.auth_info.as_mut());
    let of_users = users.flat_map(|user| {
        let command = user.exec.as_mut().and_then(|exec| exec.command.as_mut()).filter(|it| it.contains('/'));
        [user.client_certificate.as_mut(), user.client_key.as_mut(), user.token_file.as_mut(), command]
    });
    for named in clusters.map(|cluster| cluster.certificate_authority.as_mut()).chain(of_users).flatten() {
        if let Some(resolved) = path.with_file_name(&*named).to_str() {
            resolved.clone_into(named);
        }
    }
}

/// Reads the authority of the current context. Files of other contexts need not exist.
fn embed_authority(file: &mut Kubeconfig) -> Result<(), LoadError> {
    let context = file.contexts.iter().find(|named| Some(&named.name) == file.current_context.as_ref());
    let name = context.and_then(|named| named.context.as_ref()).map(|context| &context.cluster);
    let named = file.clusters.iter_mut().find(|named| Some(&named.name) == name);
    let Some(cluster) = named.and_then(|named| named.cluster.as_mut()) else { return Ok(()) };
    embed(cluster.certificate_authority.take(), &mut cluster.certificate_authority_data)
}

fn embed_credentials(user: &mut AuthInfo) -> Result<(), LoadError> {
    embed(user.client_certificate.take(), &mut user.client_certificate_data)?;
    embed(user.client_key.take(), &mut user.client_key_data)?;
    let Some(path) = user.token_file.as_ref().filter(|_| user.token.is_none()) else { return Ok(()) };
    let token = basalt_input::read_text(path.as_ref(), LINE_BYTES_MAX)
        .map_err(|error| LoadError::NamedFile(path.clone(), error))?;
    // kube reads a token's file again each minute, and takes all of it as the token (`TokenFile` in
    // `client/auth/mod.rs`). That works neither for a pipe nor for a file with a mark or a line end.
    if !Path::new(path).metadata().is_ok_and(|file| file.len() == token.trim().len() as u64) {
        user.token = Some(token.trim().to_owned().into());
    }
    Ok(())
}

/// Fills a `-data` field from its file. Data that is present takes precedence.
fn embed<T: From<String>>(path: Option<String>, data: &mut Option<T>) -> Result<(), LoadError> {
    if let Some(path) = path.filter(|_| data.is_none()) {
        let pem = basalt_input::read_pem(path.as_ref()).map_err(|error| LoadError::NamedFile(path, error))?;
        *data = Some(BASE64_STANDARD.encode(pem).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const CONFIG: &str = "\u{feff}current-context: a\r
contexts: [{name: a, context: {cluster: a, user: a}}, {name: b, context: {cluster: b}}]\r
clusters:\r
- {name: a, cluster: {server: 'https://a.invalid', certificate-authority: ca}}\r
- {name: b, cluster: {server: 'https://b.invalid', certificate-authority: absent}}\r
";
    const USERS: &str =
        "users: [{name: a, user: {client-certificate: crt, client-key: key, tokenFile: token}}]";
    const PEM: &str = "\u{feff}-----BEGIN CERTIFICATE-----\r\nAQID\r\n-----END CERTIFICATE-----\r\n";
    const FILES: [(&str, &str); 6] =
        [("config", CONFIG), ("users", USERS), ("ca", PEM), ("crt", PEM), ("key", PEM), ("token", "t")];

    fn files() -> (tempfile::TempDir, [PathBuf; 2]) {
        let dir = tempfile::tempdir().unwrap();
        FILES.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        let paths = ["config", "users"].map(|name| dir.path().join(name));
        (dir, paths)
    }

    #[test]
    fn files_are_merged_and_only_those_of_the_context_are_read() {
        let (dir, paths) = files();
        let config = load(&paths, None).unwrap();
        assert_eq!(config.root_cert, Some(vec![vec![1, 2, 3]]));
        assert!(config.auth_info.client_key_data.is_some());
        assert!(config.auth_info.token.is_none(), "a renewed token would go unnoticed");
        assert_eq!(config.auth_info.token_file.as_deref(), dir.path().join("token").to_str());
        assert!(load(&paths, Some("b")).unwrap_err().to_string().contains("/absent"));
        assert!(matches!(load(&paths, Some("c")), Err(LoadError::Context(_))));
    }

    #[test]
    fn each_file_has_a_limit() {
        for (name, _) in FILES {
            let (dir, paths) = files();
            fs::File::create(dir.path().join(name)).unwrap().set_len(4 << 30).unwrap();
            let error = format!("{:?}", load(&paths, None).unwrap_err());
            assert!(error.contains(&format!("/{name}")) && error.contains("longer than"), "{error}");
        }
    }

    #[test]
    fn an_error_is_one_short_line() {
        let (_dir, paths) = files();
        for key in ["clusters", "current-context"] {
            fs::write(&paths[0], format!("other: secret\n{key}: {}", "x ".repeat(50_000))).unwrap();
            let error = load(&paths, None).unwrap_err().to_string();
            assert!(error.len() < 600 && !error.contains('\n') && !error.contains("secret"), "{error}");
        }
    }
}
