//! Keys of encrypted volumes in each key store, through the loss of the control plane's state.

use std::fs;
use std::process::{Command, Stdio};

use basalt_e2e::packages::VAULT;
use basalt_e2e::process::run;
use basalt_wait::eventually;
use serde_json::{Value, json};

use super::kubelet::{Process, text};
use super::rig::{LIMIT, PODS, Rig};
use super::{add_storage, basalt_object, expect, until_daemon_is_ready, until_online};

const SECRETS: &str = "/api/v1/namespaces/basalt/secrets";
/// The policy of docs/guide/encryption.md.
const POLICY: &str = r#"
path "transit/keys/basalt-key-*"    { capabilities = ["create", "read", "update", "delete"] }
path "transit/encrypt/basalt-key-*" { capabilities = ["update"] }
path "transit/decrypt/basalt-key-*" { capabilities = ["update"] }"#;

/// Creates, loses, rotates, recovers and destroys a key. `versions` lists a wrapping key's versions in the
/// store, `lose` removes them and returns a backup, and `restore` takes that.
fn life_of_a_key(
    rig: &Rig,
    store: &str,
    versions: impl Fn(&str) -> Vec<String>,
    lose: impl Fn(&str) -> Value,
    restore: impl Fn(&str, &Value),
) {
    add_storage(rig);
    let spec = json!({"size": "16Mi", "encrypted": true, "allowedHosts": ["*"]});
    rig.apply(&basalt_object("Volume", &json!({"name": "data"}), &spec));
    let name = format!("basalt-key-{}", text(&until_online(rig, "data")["volumeId"]));
    expect(rig.basalt("verify data --size=1MiB"), 0, "");
    expect(rig.basalt("keys"), 0, store);
    expect(rig.basalt("keys rotate --all --wait"), 0, "1 key rotated");
    assert_eq!(versions(&name), ["2"]);

    let backup = lose(&name);
    the_loss_is_told_while_the_data_can_be_read(rig);
    restore(&name, &backup);
    let all_is_well = || expect(rig.basalt("status --output=json"), 0, "\"problems\": []");
    eventually("the key is back", LIMIT, all_is_well);

    let backup = lose(&name);
    expect(rig.basalt("keys rotate data"), 0, "being rotated");
    eventually("the rotation is stuck", LIMIT, || expect(rig.basalt("status"), 0, "it stays Rotating"));
    expect(rig.basalt("doctor"), 3, "affects: key ");
    restore(&name, &backup);
    eventually("the rotation ends", LIMIT, || assert_eq!(versions(&name), ["3"]));
    eventually("nothing is stuck", LIMIT, all_is_well);

    // Only the pool is left with the wrapped key.
    fs::rename(rig.path("node-1/control-1"), rig.path("lost")).unwrap();
    rig.api.delete(PODS, "basalt-control-1-0", 30).unwrap();
    eventually("no member has a leader", LIMIT, || assert_eq!(rig.ready_members(), [""; 0]));
    fs::remove_file(rig.path("node-1/daemon/desired")).unwrap();
    let daemon = || rig.api.get(PODS, "basaltd-node-1-0").ok().map(|pod| pod["metadata"]["uid"].clone());
    let first = daemon();
    rig.api.delete(PODS, "basaltd-node-1-0", 30).unwrap();
    eventually("another daemon runs", LIMIT, || assert!(daemon().is_some_and(|uid| Some(uid) != first)));
    expect(rig.basalt("recover --from-disks --yes"), 0, "the control plane is recovered");
    until_daemon_is_ready(rig);
    eventually("the data is there", LIMIT, || {
        expect(rig.basalt("verify data --size=1MiB --check-only"), 0, "")
    });

    rig.api.delete(&format!("{}/volumes", basalt_e2e::pods::BASALT), "data", 0).unwrap();
    eventually("the key is destroyed", LIMIT, || {
        expect(rig.basalt("keys destroy data --erase-data --wait"), 0, "1 key destroyed")
    });
    assert_eq!(versions(&name), [""; 0]);
}

fn the_loss_is_told_while_the_data_can_be_read(rig: &Rig) {
    eventually("the Volume has a warning", LIMIT, || {
        let events = rig.api.list("/apis/events.k8s.io/v1/namespaces/default/events").unwrap();
        let event = events.iter().find(|event| event["reason"] == "KeyUnavailable").unwrap();
        assert_eq!(event["regarding"]["uid"], rig.object("volumes", "data")["metadata"]["uid"]);
        assert!(event["type"] == "Warning" && text(&event["note"]).contains("copy the data out now"));
        expect(rig.basalt("status"), 0, "volume data: KeyUnavailable");
    });
    expect(rig.basalt("doctor"), 3, "remedy: Restore the key, or copy the data out now");
    expect(rig.basalt("verify data --size=1MiB --check-only"), 0, "");
}

fn entries(object: &Value) -> Vec<String> {
    object.as_object().into_iter().flat_map(|object| object.keys().cloned()).collect()
}

#[test]
#[ignore = "needs the built programs"]
fn nightly_a_key_in_a_secret_outlives_the_control_plane() {
    let rig = Rig::start(1);
    let secret = |name: &str| rig.api.get(SECRETS, name).unwrap_or_default();
    let set = |name: &str, data: &Value| rig.api.patch(SECRETS, name, &json!({"data": data})).unwrap();
    let lose = |name: &str| {
        let backup = secret(name)["data"].take();
        set(name, &Value::Null);
        backup
    };
    life_of_a_key(&rig, "secret", |name| entries(&secret(name)["data"]), lose, set);
}

#[test]
#[ignore = "needs the built programs"]
fn nightly_a_key_in_vault_outlives_the_control_plane() {
    let program = VAULT.ensure(&mut |text| eprintln!("{text}")).unwrap().join("vault");
    let (folder, ports) = (tempfile::tempdir().unwrap(), basalt_kube::free_ports(1).unwrap());
    let (listen, ca, token) =
        (format!("127.0.0.1:{}", ports[0]), folder.path().join("vault-ca.pem"), folder.path().join("token"));
    let command = |line: &str| {
        let mut command = Command::new(&program);
        command.env_clear().env("HOME", folder.path()).env("VAULT_ADDR", format!("https://{listen}"));
        command.env("VAULT_CACERT", &ca).env("VAULT_TOKEN", "root").args(line.split(' '));
        command
    };
    let mut server = command(&format!(
        "server -dev-tls -dev-root-token-id=root -dev-no-store-token -dev-listen-address={listen}"
    ));
    server.env_remove("VAULT_CACERT").arg("-dev-tls-cert-dir").arg(folder.path());
    let _server = Process(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let vault = |line: &str, input: &str| run(command(line), input).unwrap();
    eventually("Vault has a transit engine", LIMIT, || {
        assert!(vault("secrets enable transit", "").status.success())
    });
    assert!(vault("policy write basalt -", POLICY).status.success());
    fs::write(&token, vault("token create -policy=basalt -field=token", "").stdout).unwrap();
    let flags = [
        format!("--vault-address=https://{listen}"),
        format!("--vault-ca={}", ca.display()),
        format!("--vault-token-file={}", token.display()),
    ];
    let versions = |name: &str| {
        let read = vault(&format!("read -format=json transit/keys/{name}"), "").stdout;
        entries(&serde_json::from_slice::<Value>(&read).unwrap_or_default()["data"]["keys"])
    };
    let must = |line: String, input: &str| {
        let output = vault(&line, input);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let lose = |name: &str| {
        let config = format!("write transit/keys/{name}/config");
        must(format!("{config} exportable=true allow_plaintext_backup=true"), "");
        let backup = must(format!("read -field=backup transit/backup/{name}"), "");
        must(format!("{config} deletion_allowed=true"), "");
        must(format!("delete transit/keys/{name}"), "");
        json!({"backup": backup.trim()})
    };
    let restore = |name: &str, backup: &Value| {
        must(format!("write transit/restore/{name} -"), &backup.to_string());
    };
    life_of_a_key(&Rig::start_with(1, flags.into()), "vault", versions, lose, restore);
}
