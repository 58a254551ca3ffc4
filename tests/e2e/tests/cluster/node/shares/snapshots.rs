//! A snapshot of a share whose clients have cached writes.

use serde_json::{Value, json};

use super::server::Server;
use crate::node::claim::MachineClaim;
use crate::node::{DEADLINE, kubectl};

/// Start of a writer that keeps its file open, since any close would flush it. Periodic writeback is put off.
/// Without `min_ratio`, a mount that has not written yet may keep no dirty page (`wb_over_bg_thresh` in
/// Linux's `mm/page-writeback.c`).
const WRITE: &str = r#"echo 60000 >/proc/sys/vm/dirty_writeback_centisecs
    echo 20 >/sys/class/bdi/$(mountpoint -d $pod)/min_ratio
    perl -e 'open F, ">", shift or die; syswrite F, "cached" or die; mkdir "open.done"; <STDIN>' \
        $pod/open-$NODE <>open.fifo &>open.log &
    await test -d open.done"#;

pub(super) fn flush_open_files(server: &Server, claims: &[MachineClaim; 2]) {
    let (cluster, volume) = (server.machine().cluster, &server.volumes[0].name);
    server.machine().await_label("quiesce", true);
    for claim in claims {
        claim.sh("mkfifo open.fifo");
        claim.sh(WRITE);
    }
    let on_server = || server.sh(&format!("find shares/*/*/{volume} -name 'open-*' -exec cat {{}} +"));
    assert_eq!(on_server(), "");

    let snapshot = json!({"apiVersion": "basalt.storage/v1alpha1", "kind": "Snapshot",
        "metadata": {"name": volume}, "spec": {"volume": volume}});
    cluster.apply(&snapshot.to_string()).unwrap();
    let is_ready = |object: &Value| crate::phase(object) == "Ready";
    let object = cluster.wait("snapshots", volume, DEADLINE, "ready", is_ready).unwrap();
    assert!(object["status"]["conditions"].to_string().contains("all 3 mounts were synced"), "{object}");
    assert_eq!(on_server(), "cachedcached");

    kubectl(cluster, &["delete", "bsnap", volume]);
    for claim in claims {
        claim.sh("echo >open.fifo; echo 500 >/proc/sys/vm/dirty_writeback_centisecs");
    }
}
