//! Addresses of the control plane's members. They come from a file that may change while the daemon runs, so
//! that neither a new member nor a new address needs a restart.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

/// Interval at which the file is read.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the members of `file`, and those `given` until it names any. The list is never empty.
pub(crate) fn follow(given: Vec<String>, file: Option<PathBuf>) -> watch::Receiver<Vec<String>> {
    let listed = file.as_deref().and_then(read);
    if let Some(file) = file.as_deref().filter(|file| {
        listed.is_none() && file.metadata().is_ok_and(|found| !found.is_file() || found.len() > 0)
    }) {
        tracing::warn!(file = %file.display(), "the file of members is ignored until it is a list of HOST:PORT of at most 64 KiB");
    }
    let (sender, receiver) = watch::channel(listed.unwrap_or(given));
    let Some(file) = file else { return receiver };
    tokio::spawn(async move {
        while !sender.is_closed() {
            tokio::time::sleep(INTERVAL).await;
            let file = file.clone();
            let listed = tokio::task::spawn_blocking(move || read(&file)).await.ok().flatten();
            if let Some(members) = listed.filter(|members| *members != *sender.borrow()) {
                tracing::info!(?members, "the members have changed");
                sender.send_replace(members);
            }
        }
    });
    receiver
}

/// Returns the file's members; `None` if it is missing, too long, or anything but a list of `HOST:PORT`.
fn read(file: &Path) -> Option<Vec<String>> {
    let member = |entry: &str| {
        let (host, port) = entry.trim().rsplit_once(':')?;
        (!host.is_empty() && port.parse::<u16>().is_ok()).then(|| entry.trim().to_owned())
    };
    basalt_input::read_text(file, basalt_input::LINE_BYTES_MAX).ok()?.split(',').map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_file_replaces_the_given_members_once_it_is_valid() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("members");
        for text in ["", "a", "a:1,", ":1", "a:1,b:port"] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(read(&file), None, "{text:?}");
        }
        let mut members = follow(vec!["old:1".to_owned()], Some(file.clone()));
        assert_eq!(*members.borrow(), ["old:1"]);
        std::fs::write(&file, "a:1, [fd00::1]:2\n").unwrap();
        members.changed().await.unwrap();
        assert_eq!(*members.borrow(), ["a:1", "[fd00::1]:2"]);
        assert_eq!(follow(vec!["old:1".to_owned()], Some(file)).borrow().len(), 2);
    }
}
