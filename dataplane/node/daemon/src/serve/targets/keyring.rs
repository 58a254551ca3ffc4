//! Keyring: named files with TLS keys and DH-HMAC-CHAP secrets.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::str::FromStr;

use basalt_nvmf_auth::HostFile;
use basalt_spdk_rpc::{Call, Errno, Error, Params};
use serde_json::json;

use super::{DONE, Result, invalid, tune};
use crate::serve::registry::{Method, Registry};

pub(super) const METHODS: &[Method] = &[
    ("keyring_file_add_key", add),
    ("keyring_file_remove_key", remove),
    ("keyring_get_keys", list),
    ("keyring_linux_set_options", |_, mut params| {
        params.refuse(&["enable"], "keys in the kernel's keyring")?;
        tune(params, &[])
    }),
];

/// Absolute paths by the names of their keys.
#[derive(Default)]
pub(super) struct Keyring(BTreeMap<String, String>);

/// A key that was read from its file.
#[derive(Clone)]
pub(super) struct Key<T> {
    pub(super) name: String,
    pub(super) value: T,
}

impl Keyring {
    /// Reads the key that a parameter names, if it is given.
    pub(super) fn read<T: FromStr<Err: Display>>(
        &self,
        params: &mut Params,
        field: &str,
    ) -> Result<Option<Key<T>>> {
        let Some(name) = params.optional::<String>(field)? else { return Ok(None) };
        // An unknown name may be the secret itself, so it is not shown.
        let unknown = || invalid(format!("{field} names no key: add it with keyring_file_add_key"));
        let path = self.0.get(&name).ok_or_else(unknown)?;
        let unusable = |cause: &dyn Display| invalid(format!("cannot use {path} as {field}: {cause}"));
        let text = basalt_input::read_text(Path::new(path), HostFile::BYTES_MAX)
            .map_err(|error| unusable(&error))?;
        Ok(Some(Key { name, value: text.trim().parse().map_err(|error| unusable(&error))? }))
    }

    pub(super) fn config(&self) -> Vec<Call> {
        let call = |(name, path)| Call::new("keyring_file_add_key", json!({ "name": name, "path": path }));
        self.0.iter().map(call).collect()
    }
}

fn add(registry: &mut Registry, mut params: Params) -> Result {
    let (name, path): (String, String) = (params.required("name")?, params.required("path")?);
    params.finish()?;
    let keys = &mut registry.targets.keyring.0;
    if keys.contains_key(&name) {
        return Err(Error::errno(Errno::Exists, format!("key {name}")));
    }
    let found = std::path::absolute(path).and_then(|path| Ok((path.metadata()?, path)));
    let Some((metadata, path)) = found.ok().filter(|(metadata, _)| metadata.is_file()) else {
        return Err(Error::errno(Errno::NoEntry, "path must name a regular file with the key"));
    };
    if metadata.permissions().mode() & 0o077 != 0 {
        tracing::warn!(file = %path.display(), "other users have access to a key: set the mode to 0600");
    }
    keys.insert(name, path.display().to_string());
    DONE
}

fn remove(registry: &mut Registry, mut params: Params) -> Result {
    let name: String = params.required("name")?;
    params.finish()?;
    if registry.targets.nvmf.key_names().any(|used| used == name) {
        return Err(Error::errno(Errno::Busy, format!("a host uses key {name}: remove that host first")));
    }
    registry.targets.keyring.0.remove(&name).ok_or_else(|| Error::errno(Errno::NoKey, name))?;
    DONE
}

fn list(registry: &mut Registry, params: Params) -> Result {
    params.finish()?;
    let mut uses = BTreeMap::<_, usize>::new();
    registry.targets.nvmf.key_names().for_each(|name| *uses.entry(name).or_default() += 1);
    let describe = |(name, path): (&String, &String)| {
        let count = 1 + uses.get(name.as_str()).unwrap_or(&0);
        json!({
            "name": name, "path": path, "module": "keyring_file", "refcnt": count,
            "removed": false, "probed": false,
        })
    };
    Ok(registry.targets.keyring.0.iter().map(describe).collect())
}
