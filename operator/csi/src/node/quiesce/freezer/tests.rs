//! Freezes of an ext4 that each test makes on a loop device of its own. They need root.

use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::node::system::output_of;

const LONG: Duration = Duration::from_secs(3600);

struct Rig {
    folder: TempDir,
    device: u64,
    freezer: Freezer,
}

impl Rig {
    fn new() -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            eprintln!("skipped: a loop device needs root");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        let script = "truncate -s 16M image; mkfs.ext4 -q image; mkdir mount; mount -o loop image mount
            losetup --associated image --noheadings --output NAME";
        let device = fs::metadata(sh(&folder, script).unwrap().trim()).unwrap().rdev();
        Some(Self { freezer: Freezer::open(folder.path()).unwrap(), folder, device })
    }

    fn root(&self) -> Root {
        Root::of(self.device).unwrap().unwrap()
    }

    /// Freezes while the watchdog's lock is held.
    fn freeze(&self, limit: Duration) -> Result<Frozen> {
        let presence = File::create(&self.freezer.watchdog).unwrap();
        presence.lock().unwrap();
        self.freezer.freeze(self.root(), limit)
    }

    fn markers(&self) -> Vec<Marker> {
        let names = names_in(&self.freezer.markers).unwrap();
        names.iter().map(|name| Marker::parse(&self.freezer.markers, name).unwrap()).collect()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if let Ok(Some(root)) = Root::of(self.device) {
            warn("thawing", root.thaw());
        }
        warn("unmounting", mounts::unmount(&self.folder.path().join("mount")));
    }
}

fn sh(folder: &TempDir, script: &str) -> Result<String> {
    output_of("sh", Command::new("sh").args(["-ec", script]).current_dir(folder), &[])
}

#[test]
fn a_freeze_lasts_until_its_deadline_and_its_owner_learns_of_that() {
    let Some(rig) = Rig::new() else { return };
    for (limit, lasts) in [(LONG, true), (Duration::ZERO, false)] {
        let frozen = rig.freeze(limit).unwrap();
        rig.markers()[0].enforce(false).unwrap();
        assert_eq!(rig.markers().len(), 1);
        assert_eq!(frozen.thaw().unwrap(), lasts);
        assert!(rig.markers().is_empty());
    }
}

#[tokio::test]
async fn the_watchdog_thaws_for_a_dead_owner_and_before_it_ends() {
    let Some(rig) = Rig::new() else { return };
    let stop = async {
        drop(rig.freezer.freeze(rig.root(), LONG).unwrap());
        let write = tokio::fs::write(rig.folder.path().join("mount/file"), "data");
        tokio::time::timeout(Duration::from_secs(60), write).await.unwrap().unwrap();
        drop(rig.freezer.freeze(rig.root(), LONG * 2).unwrap());
    };
    rig.freezer.watch(stop).await.unwrap();
    assert!(rig.freezer.freeze(rig.root(), LONG).unwrap_err().message().contains("basalt-thaw"));
    assert!(rig.markers().is_empty() && !rig.root().thaw().unwrap());
}

#[test]
fn another_programs_freeze_stays() {
    let Some(rig) = Rig::new() else { return };
    ioctls::freeze(&rig.root().folder).unwrap();
    rig.root().sync().unwrap();
    assert!(rig.freeze(LONG).unwrap_err().message().contains("another program"));
    assert!(rig.markers().is_empty() && rig.root().thaw().unwrap());
}

#[test]
fn programs_run_in_the_c_locale() {
    let mut command = Command::new("printenv");
    command.arg("LC_ALL").env("LC_ALL", "de_DE.UTF-8");
    assert_eq!(output_of("printenv", &mut command, &[]).unwrap(), "C\n");
}

#[test]
fn only_the_devices_own_mount_is_opened() {
    let Some(rig) = Rig::new() else { return };
    sh(&rig.folder, "mount -t tmpfs other mount").unwrap();
    assert!(Root::of(rig.device).unwrap_err().message().contains("another mount hides"));
    assert!(Root::open(rig.folder.path().to_owned(), rig.device).is_err());
}
