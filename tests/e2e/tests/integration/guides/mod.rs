//! Code blocks of the guides, run in order on a local cluster (docs/develop/testing.md#guides).

mod blocks;
mod reader;

use basalt_e2e::packages::{self, Requirement};
use basalt_kube::s3::{ACCESS_KEY_ID, BUCKET, S3Server, SEAWEEDFS};

use reader::Reader;

const FIRST_STEPS: &[&str] = &[
    "../../README.md",
    "../../docs/guide/local-cluster.md",
    "../../docs/guide/volumes.md",
    "../../docs/guide/snapshots.md",
];
const BACKUPS: &str = "../../docs/guide/backups.md";
const OTHERS: &[&str] = &[
    "../../docs/guide/kubectl-plugin.md",
    "../../docs/guide/web-page.md",
    "../../docs/guide/replicas.md",
    "../../docs/guide/schedules.md",
    "../../docs/guide/checksums.md",
    "../../docs/guide/io-limits.md",
    "../../docs/guide/encryption.md",
    "../../docs/guide/hosts.md",
    "../../docs/guide/iscsi.md",
    "../../docs/guide/vms.md",
    "../../docs/guide/live-migration.md",
    "../../docs/guide/deletion.md",
];
const TOOLS: &[Requirement] = &[
    Requirement { program: "envsubst", package: "gettext-base" },
    Requirement { program: "openssl", package: "openssl" },
];
/// Last words of an `up` that has started its cluster.
const RUNNING: &str = "running; Ctrl-C";

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn the_first_steps_run_and_down_ends_up_without_an_error() {
    let mut reader = after_first_steps();
    has_the_data_of_up(&reader, "data-restored");
    let sizes = reader.run("du -sm ~/.cache/basalt/up/disks");
    let mib: u64 = sizes.split_whitespace().next().unwrap().parse().unwrap();
    assert!(mib < 1024, "the disks are not sparse: they take {mib} MiB");
    reader.down("");
}

#[test]
#[ignore = "takes minutes; `cargo xtask test --full` runs it"]
fn nightly_all_guides_run_on_one_cluster() {
    packages::ensure(TOOLS, &mut |text| eprintln!("{text}")).unwrap();
    let mut reader = after_first_steps();
    reader.follow(BACKUPS);
    reader.run(
        r#"id=$(kubectl get bbk data-1 -o jsonpath='{.status.backupId}')
        sed "s/backupId: .*/backupId: ${id%.*}/" crds/examples/backups/standby.yaml | kubectl apply -f -
        kubectl apply -f crds/examples/restore"#,
    );
    reader.wait_until_ready();
    for page in OTHERS {
        reader.follow(page);
    }
    reader.down("");
    // This shell has sourced `env`, which must not disturb the daemons.
    reader.run("cargo xtask up --detach; kubectl basalt status --wait");
    for volume in ["data", "data-again", "again", "db"] {
        has_the_data_of_up(&reader, volume);
    }
}

#[test]
#[ignore = "starts a cluster and an S3 server; `cargo xtask test --full` runs it"]
fn nightly_the_example_of_a_bucket_takes_a_backup() {
    if !SEAWEEDFS.is_available() {
        return eprintln!("skipped: SeaweedFS needs conda");
    }
    let dir = tempfile::tempdir().unwrap();
    let (server, reader) = (S3Server::start(dir.path()).unwrap(), Reader::start(RUNNING));
    let (endpoint, secret, key) = (server.endpoint(), server.secret_access_key(), "5a".repeat(32));
    reader.run(&format!(
        ". ~/.cache/basalt/up/env
        kubectl label bv data backups=hourly
        kubectl -n kube-system create secret generic backup-key --from-literal=key={key}
        kubectl -n kube-system create secret generic offsite-credentials \
            --from-literal=AWS_ACCESS_KEY_ID={ACCESS_KEY_ID} --from-literal=AWS_SECRET_ACCESS_KEY={secret}
        sed 's|endpoint: .*|endpoint: {endpoint}|; s|//backups|//{BUCKET}|' crds/examples/backups/s3.yaml |
            kubectl apply -f -"
    ));
    reader.wait_until_ready();
    reader.run("kubectl basalt backup create data --wait; kubectl basalt -n kube-system backup verify data");
}

#[test]
#[ignore = "starts a cluster; `cargo xtask test --full` runs it"]
fn nightly_down_waits_for_an_up_that_is_starting() {
    let mut reader = Reader::start("preparing ");
    reader.down("--wipe");
    reader.run("test ! -e ~/.cache/basalt/up");
}

fn after_first_steps() -> Reader {
    let reader = Reader::start(RUNNING);
    for page in FIRST_STEPS {
        reader.follow(page);
    }
    reader
}

/// Checks that a volume holds the pattern that `up` wrote to the example volume.
fn has_the_data_of_up(reader: &Reader, volume: &str) {
    reader.wait_until_ready();
    reader.run(&format!("kubectl basalt verify {volume} --check-only"));
}
