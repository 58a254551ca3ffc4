//! libiscsi's test suite and tools against `basaltd serve --iscsi`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use basalt_e2e::packages;
use basalt_e2e::programs::Serve;
use basalt_wait::until;

use super::iscsi::{TARGET, chap_flag};

/// Tests of libiscsi 1.19. A list that is shorter has lost some.
const TESTS_MIN: usize = 230;
/// Daemons at a time: six tests sleep for three seconds each.
const DAEMONS: usize = 4;

/// Suites and tests that skip themselves, with words of the reason that they give.
const SKIPS: &[(&str, &str)] = &[
    // Optional commands that the disk does not have.
    ("ExtendedCopy", "is not implemented"),
    ("ReceiveCopyResults", "RECEIVE_COPY_RESULTS is not implemented"),
    ("OrWrite", "ORWRITE is not implemented"),
    ("WriteAtomic16", "WRITEATOMIC16 is not implemented"),
    ("Sanitize", "--allow-sanitize flag is not set"),
    // Other kinds of media.
    ("PreventAllow", "not removable"),
    ("StartStopUnit.Simple", "not removable"),
    ("ReadOnly.ReadOnlySBC", "not write-protected"),
    // The disk refuses a WRITE SAME without a length, and says so (WSNZ).
    ("WriteSame10.ZeroBlocks", "does not support 0-blocks"),
    ("WriteSame16.ZeroBlocks", "does not support 0-blocks"),
    // A physical block of this device is one logical block.
    ("CompareAndWrite.InvalidDataOutSize", "LBPPB < 2"),
    ("WriteSame10.InvalidDataOutSize", "LBPPB < 2"),
    ("WriteSame16.InvalidDataOutSize", "LBPPB < 2"),
    ("WriteSame10.UnmapUnaligned", "LBPPB < 2"),
    ("WriteSame16.UnmapUnaligned", "LBPPB < 2"),
];

/// Test that no target can pass: it checks its callback's result before it sends the request
/// (`test_async_lu_reset_simple.c`, 1.19). Within its suite it skips itself without a word, since the test
/// before it has closed the session.
const BROKEN: &str = "iSCSITMF.LUNResetSimpleAsync";

/// Starts a daemon with two portals on two reactors, and returns their addresses.
fn start(folder: &Path, flags: &[String]) -> (Serve, Vec<String>) {
    let fixed = [
        "--no-pin",
        "--cores=0,1",
        "--device=ram,size=64MiB,block=512",
        "--iscsi=127.0.0.1:0,127.0.0.2:0",
        "--iqn",
        TARGET,
    ];
    let serve = Serve::start(&[&fixed.map(str::to_owned)[..], flags].concat(), &folder.join("log")).unwrap();
    let portals = serve
        .said()
        .unwrap()
        .lines()
        .filter_map(|line| line.strip_prefix("listening iscsi://"))
        .map(str::to_owned)
        .collect();
    (serve, portals)
}

/// Runs a program of libiscsi, and returns its success and all its output.
fn run(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Runs one test against a daemon of its own, and returns its entry of [`SKIPS`].
///
/// Tests depend on what others leave behind: `test_multipathio_compareandwrite.c` (1.19) zeroes 256 blocks
/// and expects zeroes in 257.
fn run_test(test: &str) -> Option<&'static str> {
    let folder = tempfile::tempdir().unwrap();
    let (_serve, portals) = start(folder.path(), &[]);
    // With two paths the tests of reservations would take one host for two.
    let paths = if test.starts_with("MultipathIO.") { 2 } else { 1 };
    let urls = portals[..paths].iter().map(|portal| format!("iscsi://{portal}/{TARGET}/0"));
    let (passed, said) = run(Command::new("iscsi-test-cu")
        .args(["--dataloss", "--verbose", "--test", &format!("ALL.{test}")])
        .args(urls));
    // Some checks only print their failure. The test of DataSN prints those that it expects; behind the
    // verdict comes the clean-up.
    let is_clean = |(checks, _): (&str, _)| !checks.contains("[FAILED]") || test.starts_with("iSCSIdatasn.");
    assert!(passed && said.split_once("passed").is_some_and(is_clean), "{test} failed:\n{said}");
    let skip = SKIPS.iter().find(|(name, _)| test == *name || test.starts_with(&format!("{name}.")));
    match skip {
        Some((_, reason)) => {
            assert!(said.contains(reason), "{test} is no longer skipped for this reason:\n{said}")
        }
        None => assert!(!said.contains("[SKIPPED]"), "{test} is skipped:\n{said}"),
    }
    skip.map(|(name, _)| *name)
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn the_suite_has_no_failure_and_only_known_skips() {
    packages::ensure(packages::LIBISCSI, &mut |text| eprintln!("{text}")).unwrap();
    let (_, list) = run(Command::new("iscsi-test-cu").arg("--list"));
    let tests: Vec<_> =
        list.lines().filter_map(|line| line.strip_prefix("ALL.")).filter(|name| name.contains('.')).collect();
    assert!(tests.len() >= TESTS_MIN, "{list}");
    let (queue, skips) = (Mutex::new(tests.iter().filter(|test| **test != BROKEN)), Mutex::new(Vec::new()));
    let next = || queue.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..DAEMONS {
            scope.spawn(|| {
                while let Some(test) = next() {
                    let skip = run_test(test);
                    skips.lock().unwrap().extend(skip);
                }
            });
        }
    });
    let skips = skips.into_inner().unwrap();
    println!("{} tests: {} skip themselves, and {BROKEN} is left out", tests.len(), skips.len());
    assert_eq!(BTreeSet::from_iter(skips), SKIPS.iter().map(|(name, _)| *name).collect());
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn only_an_allowed_initiator_with_the_secret_logs_in_and_refusals_are_counted() {
    const ALLOWED: &str = "iqn.2026-01.com.example:allowed";
    packages::ensure(packages::LIBISCSI, &mut |text| eprintln!("{text}")).unwrap();
    let (folder, port) = (tempfile::tempdir().unwrap(), basalt_kube::free_ports(1).unwrap()[0]);
    let flags = [
        format!("--allow-initiator={ALLOWED}"),
        format!("--metrics-listen=127.0.0.1:{port}"),
        chap_flag("chap", folder.path(), "host"),
        chap_flag("target-chap", folder.path(), "disk"),
    ];
    let (serve, portals) = start(folder.path(), &flags);
    for (initiator, credential, target_secret, words) in [
        (ALLOWED, "host%secret-of-host@", "secret-of-disk", "Vendor:Basalt"),
        (ALLOWED, "host%secret-of-host@", "another-secret", "Invalid CHAP_R"),
        (ALLOWED, "host%another-secret@", "secret-of-disk", "Authentication failure"),
        (ALLOWED, "host%another-secret@", "secret-of-disk", "Authentication failure"),
        (ALLOWED, "host%secret-of-host@", "secret-of-disk", "Vendor:Basalt"),
        (ALLOWED, "host%another-secret@", "secret-of-disk", "Authentication failure"),
        (ALLOWED, "host%another-secret@", "secret-of-disk", "Authentication failure"),
        (ALLOWED, "", "secret-of-disk", "Authentication failure"),
        ("iqn.2026-01.com.example:other", "host%secret-of-host@", "secret-of-disk", "Authorization failure"),
    ] {
        let url = format!(
            "iscsi://{credential}{}/{TARGET}/0?target_user=disk&target_password={target_secret}",
            portals[0]
        );
        let (_, said) = run(Command::new("iscsi-inq").args(["--initiator-name", initiator, &url]));
        assert!(said.contains(words), "{url}: {said}");
    }
    until("six refusals are counted", Duration::from_secs(30), || {
        let (_, metrics) = basalt_e2e::http::get(([127, 0, 0, 1], port).into(), "/metrics").unwrap();
        if metrics.contains("basalt_iscsi_logins_refused_total 6") { Ok(()) } else { Err(metrics) }
    })
    .unwrap();
    let said = serve.said().unwrap();
    assert!(!said.contains("secret-of"));
    assert_eq!(said.matches("CHAP name or secret is wrong").count(), 2, "once after each success: {said}");
}
