//! The CHAP secret of a session.
//!
//! iscsiadm takes a secret only on its command line, which every user of the node can read. So it gets a
//! placeholder, and the secret is then written over that in the record's file, which only root can read.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use basalt_model::LoginKey;
use basalt_nvmf_auth::SharedKey;
use tonic::Status;

use super::host;
use crate::node::Result;
use crate::node::system::{cannot, names_in};

/// Folders in which distributions keep the node records (`ISCSI_DB_ROOT` in open-iscsi's usr/idbm.h).
const DATABASES: [&str; 2] = ["etc/iscsi/nodes", "var/lib/iscsi/nodes"];
/// Text of the length of a secret, so that the file keeps its size while another iscsiadm reads it.
const PLACEHOLDER: &str = "placeholder-for-a-secret-of-CHAP";

/// Returns the settings of a node record for a session with this CHAP name, or without CHAP.
pub(super) fn settings(name: Option<&str>) -> Vec<(&'static str, &str)> {
    let Some(name) = name else { return vec![("node.session.auth.authmethod", "None")] };
    vec![
        ("node.session.auth.authmethod", "CHAP"),
        ("node.session.auth.username", name),
        ("node.session.auth.password", PLACEHOLDER),
        // With these from the node's iscsid.conf, the target would have to prove a secret too.
        ("node.session.auth.username_in", ""),
        ("node.session.auth.password_in", ""),
    ]
}

/// Writes the secret into the target's records that have the placeholder.
pub(super) fn write_secret(target: &str, key: LoginKey) -> Result<()> {
    let secret = SharedKey(&key.0).iscsi_secret();
    let fill = |folder| fill_below(&host::file(folder).join(target), &secret);
    if DATABASES.into_iter().map(fill).sum::<Result<usize>>()? == 0 {
        let [first, second] = DATABASES;
        return Err(Status::failed_precondition(format!(
            "open-iscsi must keep its records in /{first} or /{second}"
        )));
    }
    Ok(())
}

/// Returns the number of records that it has changed. A portal is a file, or a folder of one for each iface.
fn fill_below(path: &Path, secret: &str) -> Result<usize> {
    assert_eq!(secret.len(), PLACEHOLDER.len());
    if !path.is_file() {
        return names_in(path)?.iter().map(|name| fill_below(&path.join(name), secret)).sum();
    }
    let text = fs::read_to_string(path).map_err(cannot("read", path))?;
    let Some(offset) = text.find(PLACEHOLDER) else { return Ok(0) };
    let file = File::options().write(true).open(path);
    file.and_then(|file| file.write_all_at(secret.as_bytes(), offset as u64))
        .map_err(cannot("write", path))?;
    Ok(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_a_record_get_the_secret_once() {
        let (folder, secret) = (tempfile::tempdir().unwrap(), SharedKey(&[1; 16]).iscsi_secret());
        let record = |password: &str| format!("a = 1\nnode.session.auth.password = {password}\nb = 2\n");
        fs::create_dir(folder.path().join("192.0.2.2,3260,1")).unwrap();
        let files = ["192.0.2.1,3260", "192.0.2.2,3260,1/iface"].map(|name| folder.path().join(name));
        files.iter().for_each(|file| fs::write(file, record(PLACEHOLDER)).unwrap());
        assert_eq!([(); 2].map(|()| fill_below(folder.path(), &secret).unwrap()), [2, 0]);
        assert!(files.iter().all(|file| fs::read_to_string(file).unwrap() == record(&secret)));
        assert_eq!(fill_below(&folder.path().join("missing"), &secret).unwrap(), 0);
    }
}
