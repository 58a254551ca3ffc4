//! Content of the companion volume: the write verifier, and Ganesha's recovery records.
//!
//! The companion is mounted with `sync`, so each change is durable when its system call returns.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use basalt_crds::share::State;

use super::clients::aliases;
use crate::node::Result;
use crate::node::system::{cannot, if_present, names_in};

/// Ganesha's folders: the present clients, and those that may reclaim in the present grace period.
pub(super) const PRESENT: &str = "v4recov";
const RECLAIMING: &str = "v4old";

/// Prepares a start of Ganesha. Returns the folder of its records, and a write verifier that is new.
pub(super) fn prepare(companion: &Path, state: &State) -> Result<(PathBuf, u64)> {
    let sessions = companion.join("sessions");
    let records = sessions.join(&state.session);
    for other in names_in(&sessions)?.iter().filter(|name| **name != state.session) {
        remove(&sessions.join(other))?;
    }
    let (present, reclaiming) = (records.join(PRESENT), records.join(RECLAIMING));
    fs::create_dir_all(&present).map_err(cannot("create", &present))?;
    // After an interrupted grace period, Ganesha would count some clients twice, and forget the others at
    // its next start (`fs_read_recov_clids_recover`).
    for name in names_in(&reclaiming)? {
        let (old, new) = (reclaiming.join(&name), present.join(&name));
        if new.exists() { remove(&old) } else { fs::rename(&old, new).map_err(cannot("move", &old)) }?;
    }
    // The grace period would wait in vain for the probe, and for nodes that are no longer published.
    let published =
        BTreeSet::from_iter(state.clients.iter().flat_map(|(node, client)| aliases(node, client.read_only)));
    for name in names_in(&present)? {
        if !address_of(&name).is_some_and(|alias| published.contains(&alias)) {
            remove(&present.join(name))?;
        }
    }
    Ok((records, next_verifier(&companion.join("verifier"))?))
}

/// Returns true if a node has a record.
pub(super) fn has_clients(records: &Path) -> Result<bool> {
    let names = [names_in(&records.join(PRESENT))?, names_in(&records.join(RECLAIMING))?].concat();
    Ok(names.iter().filter_map(|name| address_of(name)).any(|address| !address.is_loopback()))
}

/// Raises the persisted counter. It begins at the time, so a new companion repeats no value either.
fn next_verifier(path: &Path) -> Result<u64> {
    let last = if_present(fs::read_to_string(path)).map_err(cannot("read", path))?;
    let last: u64 = last.and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    let next = last.saturating_add(1).max(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    let draft = path.with_extension("new");
    fs::write(&draft, format!("{next}\n"))
        .and_then(|()| fs::rename(draft, path))
        .map_err(cannot("write", path))?;
    Ok(next)
}

/// Returns the address in a record's name, `ADDRESS-(LENGTH:OWNER)`.
fn address_of(record: &str) -> Option<IpAddr> {
    Some(record.split_once('-')?.0.parse::<IpAddr>().ok()?.to_canonical())
}

fn remove(folder: &Path) -> Result<()> {
    fs::remove_dir_all(folder).map_err(cannot("remove", folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden content of a companion, whose server has ended within a grace period.
    const FIRST_VERSION: [&str; 6] = [
        "s/v4recov/::ffff:240.202.151.129-(15:Linux NFSv4.1 a)",
        "s/v4old/::ffff:240.202.151.129-(15:Linux NFSv4.1 a)",
        "s/v4old/100::f1:3e:23e8-(15:Linux NFSv4.1 b)",
        "s/v4old/::ffff:240.46.125.44-(15:Linux NFSv4.1 c)",
        "s/v4recov/::ffff:127.0.0.1-(4:self)",
        "earlier/v4recov/::ffff:240.202.151.129-(15:Linux NFSv4.1 a)",
    ];

    #[test]
    fn each_published_node_keeps_one_record_and_no_verifier_repeats() {
        let companion = tempfile::tempdir().unwrap();
        let sessions = companion.path().join("sessions");
        FIRST_VERSION.iter().for_each(|path| fs::create_dir_all(sessions.join(path)).unwrap());
        fs::write(companion.path().join("verifier"), "9000000000\n").unwrap();
        let mut state: State =
            serde_json::from_str(r#"{"session": "s", "clients": {"a": {}, "b": {"readOnly": true}}}"#)
                .unwrap();
        let (records, verifier) = prepare(companion.path(), &state).unwrap();
        let kept = BTreeSet::from_iter(names_in(&records.join(PRESENT)).unwrap());
        assert_eq!(kept, [1, 2].map(|index| FIRST_VERSION[index].replace("s/v4old/", "")).into());
        assert!(names_in(&records.join(RECLAIMING)).unwrap().is_empty() && has_clients(&records).unwrap());
        assert_eq!((names_in(&sessions).unwrap().len(), verifier), (1, 9_000_000_001));

        state.session = "next".to_owned();
        let (records, verifier) = prepare(companion.path(), &state).unwrap();
        assert_eq!((has_clients(&records).unwrap(), verifier), (false, 9_000_000_002));
    }
}
