//! Every program refuses endless files and huge values with a short message.

use std::fs;
use std::process::Command;

use basalt_e2e::process;
use basalt_e2e::programs::program;

/// Commands that take a settings file.
const COMMANDS: [&str; 6] = [
    "basaltd node",
    "basalt-control",
    "basalt-operator",
    "basalt-csi controller",
    "basalt-initiator",
    "kubectl-basalt members",
];

/// Runs a command in an empty environment and in a folder in which `file` has this content.
#[track_caller]
fn assert_refused(line: &str, content: &str, words: &str) {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), content).unwrap();
    let mut parts = line.split(' ');
    let mut command = Command::new(program(parts.next().unwrap()).unwrap().canonicalize().unwrap());
    command.args(parts).env_clear().env("HOME", dir.path()).current_dir(dir.path());
    let output = process::run(command, "").unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains(words) && said.len() < 1_500,
        "{line:.99}: {said:.2000}"
    );
}

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn an_endless_file_is_refused() {
    for command in COMMANDS {
        assert_refused(&format!("{command} --config=/dev/zero"), "", "longer than 1 MiB");
    }
    for command in [
        "basalt-operator --check-kubernetes",
        "basalt-csi controller --endpoint=socket",
        "kubectl-basalt members",
    ] {
        assert_refused(&format!("{command} --kubeconfig=/dev/zero"), "", "longer than 16 MiB");
    }
    let settings = "tls-ca = '/dev/zero'\ntls-cert = 'file'\ntls-key = 'file'";
    assert_refused("kubectl-basalt members --config=file", settings, "longer than 4 MiB");
}

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn a_huge_value_is_not_repeated() {
    let long = "x".repeat(900_000);
    for command in COMMANDS {
        assert_refused(&format!("{command} --config=file"), &format!("{long} = 1"), "line 1");
        assert_refused(&format!("{command} --config={long:.9000}"), "", "File name too long");
        assert_refused(&format!("{command} --{long:.9000}"), "", "unexpected argument");
    }
}
