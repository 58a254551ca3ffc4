//! Hosts that are admitted by Secrets, driven with kubectl.

use std::fs;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::process::succeeded;
use serde_json::{Value, json};

use super::{ONLINE_DEADLINE, condition, delete, online};

const HOST: &str = "nqn.2026-01.io.example:db-1";
/// Base64 of two keys with their checksums.
const KEYS: [&str; 2] =
    ["ERERERERERERERERERERERERERERERERERERERERERHYIEm8", "IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I"];

fn dhchap(key: usize) -> (&'static str, String) {
    ("dhchap", format!("host = {HOST}\nsecret = DHHC-1:00:{}:\ngroups = null\n", KEYS[key]))
}

fn psk(key: usize) -> (&'static str, String) {
    ("tls-psk", format!("host = {HOST}\nkey = NVMeTLSkey-1:00:{}:\n", KEYS[key]))
}

fn kubectl(cluster: &Cluster, arguments: &[&str], input: &str) -> String {
    let output = cluster.kubectl(arguments, input).unwrap();
    succeeded("kubectl", &output).unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Waits until the condition has these words, and returns the object.
fn await_condition(cluster: &Cluster, words: &str) -> Value {
    let says = |object: &Value| {
        condition(object, "HostSecretsReady").is_some_and(|it| it.to_string().contains(words))
    };
    cluster.wait("volumes", "guarded", ONLINE_DEADLINE, words, says).unwrap()
}

/// Writes the Secret, and returns the words of the condition once it is in effect.
fn put(cluster: &Cluster, files: &[(&str, String)]) -> String {
    let data: serde_json::Map<_, _> =
        files.iter().map(|(key, text)| ((*key).to_owned(), json!(text))).collect();
    let metadata = json!({"name": "db-1", "namespace": "kube-system"});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": "basalt.storage/host", "stringData": data});
    let apply = ["apply", "--filename=-", "--output=jsonpath={.metadata.resourceVersion}"];
    format!("resourceVersion: db-1 {}", kubectl(cluster, &apply, &secret.to_string()))
}

fn gets_in(cluster: &Cluster, files: &[(&str, String)]) -> bool {
    let folder = tempfile::tempdir().unwrap();
    let mut flags = Vec::from_iter(files.is_empty().then(|| format!("--host-nqn={HOST}")));
    for (flag, text) in files {
        fs::write(folder.path().join(flag), text).unwrap();
        flags.push(format!("--{flag}={}", folder.path().join(flag).display()));
    }
    let words = ["verify", "guarded", "--size=64KiB", "--overwrite"]
        .into_iter()
        .chain(flags.iter().map(String::as_str));
    cluster.basalt(&words.collect::<Vec<_>>()).inspect_err(|error| eprintln!("{error}")).is_ok()
}

/// Follows one host from a missing Secret to its removal.
pub(super) fn life_of_a_secret(cluster: &Cluster) {
    let apply = |secrets: Value| {
        let spec = json!({"size": "16Mi", "thin": true, "replicas": 2, "hostSecrets": secrets});
        cluster.apply_spec("Volume", "guarded", &spec).unwrap();
    };
    apply(json!(["db-1"]));
    online(cluster, "guarded");
    await_condition(cluster, "it is missing in the namespace kube-system");
    await_condition(cluster, &put(cluster, &[dhchap(0)]));
    assert_eq!(
        [&[dhchap(0)][..], &[dhchap(1)], &[]].map(|files| gets_in(cluster, files)),
        [true, false, false]
    );

    put(cluster, &[("dhchap", dhchap(1).1.replace("Guf2I", "Guf2J"))]);
    let object = await_condition(cluster, "checksum of the secret is wrong");
    assert!(gets_in(cluster, &[dhchap(0)]), "the host keeps its earlier secret");
    let shown =
        object.to_string() + &cluster.basalt(&["volume", "show", "guarded", "--output=json"]).unwrap();
    let logs: String =
        cluster.processes().unwrap().iter().map(|name| cluster.log_tail(name, 10_000)).collect();
    assert!(KEYS.iter().all(|key| !shown.contains(&key[..16]) && !logs.contains(&key[..16])));

    let both = [dhchap(1), psk(0)];
    await_condition(cluster, &put(cluster, &both));
    assert_eq!(
        [&both[..], &both[..1], &both[1..]].map(|files| gets_in(cluster, files)),
        [true, false, false]
    );

    apply(json!([]));
    let is_closed =
        |object: &Value| condition(object, "AccessRestricted").is_some_and(|it| it["reason"] == "Nobody");
    cluster.wait("volumes", "guarded", ONLINE_DEADLINE, "closed", is_closed).unwrap();
    basalt_wait::until("the host is refused", ONLINE_DEADLINE, || {
        if gets_in(cluster, &both) { Err("it gets in") } else { Ok(()) }
    })
    .unwrap();
    kubectl(cluster, &["delete", "secret/db-1", "--namespace=kube-system"], "");
    by_the_command_line(cluster);
    delete(cluster, "guarded");
}

/// Lets the plugin make the Secrets, for a host and for its own run.
fn by_the_command_line(cluster: &Cluster) {
    let kubeconfig = &format!("--kubeconfig={}", cluster.state().join("kube/kubeconfig").display());
    let hosts = |flag: &str, host: &str| -> Value {
        let words = ["volume", "hosts", "guarded", flag, host, "--wait", "--output=json", kubeconfig];
        serde_json::from_str(&cluster.basalt(&words).unwrap()).unwrap()
    };
    let allowed = hosts("--allow", HOST)["hosts"][0].take();
    let file = ("dhchap", format!("host = {HOST}\nsecret = {}\n", allowed["key"].as_str().unwrap()));
    assert_eq!([&[file][..], &[]].map(|files| gets_in(cluster, files)), [true, false]);
    assert_eq!(allowed["commands"].as_array().unwrap().len(), 2, "{allowed}");
    assert_eq!(hosts("--allow", HOST)["hosts"][0]["key"], allowed["key"], "a repetition shows the same key");

    assert_eq!(hosts("--allow", &format!("{HOST}@127.0.0.1"))["changed"], true);
    assert!(gets_in(cluster, &[]));
    hosts("--deny", HOST);
    cluster.basalt(&["verify", "guarded", "--size=64KiB", "--check-only", kubeconfig]).unwrap();
    let left = ["get", "secrets", "--all-namespaces", "--field-selector=type=basalt.storage/host", "-oname"];
    assert_eq!(kubectl(cluster, &left, ""), "");
}
