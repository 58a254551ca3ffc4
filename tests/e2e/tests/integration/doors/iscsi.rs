//! `basaltd serve --iscsi`: its flags, and a guest with open-iscsi.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use basalt_e2e::guest::Guest;
use basalt_e2e::programs::Serve;

use super::{image, passes};

const SCRIPT: &str = include_str!("../../guest/iscsi.sh");
pub(crate) const TARGET: &str = "iqn.2026-01.com.example:disk";
const NQN: &str = "nqn.2026-01.com.example:disk";
const INITIATOR: &str = "iqn.2026-01.com.example:guest";

/// Writes a CHAP file, and returns the flag that names it.
pub(crate) fn chap_flag(flag: &str, folder: &Path, name: &str) -> String {
    fs::write(folder.join(name), format!("{name}\nsecret-of-{name}\n")).unwrap();
    format!("--{flag}={}", folder.join(name).display())
}

#[test]
#[ignore = "needs root, QEMU and built programs; cargo xtask test runs it"]
fn a_guest_works_through_growth_a_kill_and_the_loss_of_a_path() {
    let (image, folder) = (image(), tempfile::tempdir().unwrap());
    let (file, ports) = (folder.path().join("image"), basalt_kube::free_ports(3).unwrap());
    let portals = |ip, separator| format!("{ip}:{}{separator}{ip}:{}", ports[0], ports[1]);
    let arguments = [
        "--no-pin".to_owned(),
        "--cores=0,1".to_owned(),
        format!("--device=file,path={},size=64MiB,block=512", file.display()),
        format!("--iscsi={}", portals("127.0.0.1", ",")),
        format!("--iscsi-advertise={}", portals("10.0.2.2", ",")),
        format!("--iqn={TARGET}"),
        format!("--listen=127.0.0.1:{}", ports[2]),
        format!("--nqn={NQN}"),
        format!("--allow-initiator={INITIATOR}"),
        chap_flag("chap", folder.path(), "host"),
        chap_flag("target-chap", folder.path(), "disk"),
    ];
    let mut serve = Serve::start(&arguments, &folder.path().join("log")).unwrap();
    let guest = Guest::new(&image)
        .deadline(Duration::from_secs(900))
        .env("TARGET", TARGET)
        .env("NQN", NQN)
        .env("NVME_PORT", &ports[2].to_string())
        .env("INITIATOR", INITIATOR)
        .env("PORTALS", &portals("10.0.2.2", " "))
        .hook("grow", |words| {
            File::options()
                .write(true)
                .open(&file)
                .unwrap()
                .set_len(words[0].parse::<u64>().unwrap() << 20)
                .unwrap();
            0
        })
        .hook("restart", |_| i32::from(serve.restart().is_err()));
    passes(guest, SCRIPT);
    let said = serve.said().unwrap();
    assert!(!said.contains("violated"), "{said}");
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn wrong_flags_are_refused_with_their_remedy() {
    let folder = tempfile::tempdir().unwrap();
    let (chap, same) =
        (chap_flag("chap", folder.path(), "host"), chap_flag("target-chap", folder.path(), "host"));
    let (portal, iqn) = ("--iscsi=127.0.0.1:0", &format!("--iqn={TARGET}")[..]);
    let refusals: [(&[&str], &str); 8] = [
        (&[portal], "--iqn"),
        (&[portal, "--iqn=disk"], "iqn.YYYY-MM.DOMAIN"),
        (&["--iscsi=192.0.2.1:3260", iqn], "--allow-initiator"),
        (&[portal, iqn, "--iscsi-advertise=0.0.0.0:3260"], "not an address that initiators can reach"),
        (&[portal, iqn, "--chap=/dev/null"], "two lines"),
        (&[portal, iqn, "--chap=alice:secret-of-alice"], "--chap takes the name of a file"),
        (&[portal, iqn, &same], "--chap"),
        (&[portal, iqn, &chap, &same], "give each its own"),
    ];
    for (flags, words) in refusals {
        let arguments: Vec<_> =
            flags.iter().chain(&["--no-pin", "--device=null"]).map(ToString::to_string).collect();
        let error = Serve::start(&arguments, &folder.path().join("log")).unwrap_err().to_string();
        assert!(error.contains(words) && !error.contains("secret-of"), "{error}");
    }
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn a_portal_without_chap_beside_authenticated_nvme_gets_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let (file, secret) =
        (folder.path().join("a"), "DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:");
    fs::write(&file, format!("host = {NQN}-host\nsecret = {secret}\n")).unwrap();
    let flags =
        format!("--no-pin --device=null --iscsi=127.0.0.1:0 --iqn={TARGET} --listen=127.0.0.1:0 --nqn={NQN}");
    for (log, chap) in [("open", None), ("closed", Some(chap_flag("chap", folder.path(), "host")))] {
        let files = chap.iter().cloned().chain([format!("--dhchap={}", file.display())]);
        let arguments: Vec<_> = flags.split(' ').map(str::to_owned).chain(files).collect();
        let said = Serve::start(&arguments, &folder.path().join(log)).unwrap().said().unwrap();
        assert_eq!(said.contains("add --chap"), chap.is_none(), "{said}");
    }
}
