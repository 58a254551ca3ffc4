//! Backup keys: what the store alone shows, and changes of the key.

use super::*;

const OTHER_KEY: &str = "ffeeddccbbaa99887766554433221100ffeeddccbbaa99887766554433221100";

pub(crate) fn hide_data_and_names(cluster: &Cluster) {
    let store = Store::folder(cluster);
    let site = Site::new(cluster, &store, json!({}));
    site.create_original(json!({"size": "16Mi"}));
    site.kubectl("label bv original department=payroll");
    site.write(OLD, 1);
    let id = site.finish("create original --name=quarterly")["status"]["backupId"].take();
    assert_eq!(store.names(), ["quarterly"]);
    let image = store.export("quarterly");
    assert!(image == super::image(16, &[(OLD, 1)]));
    for secret in [&image[4096..4112], b"original", b"quarterly", b"payroll", b"sha256", b"takenAt"] {
        assert!(!shows(&store, secret), "the folder has {:?}", String::from_utf8_lossy(secret));
    }
    fs::remove_file(store.path("image")).unwrap();
    fs::write(store.path("other"), OTHER_KEY).unwrap();
    let export = format!("export {} image", id.as_str().unwrap());
    for line in ["list", "list --key-file=other", &export, &format!("{export} --key-file=other")] {
        refused(store.backup_without_key(line), "is encrypted with another backup key");
    }
    assert!(!store.path("image").exists());
    site.close("original");
}

/// A target gets its first key, and then another in its place.
pub(crate) fn change(cluster: &Cluster) {
    let store = Store::folder(cluster);
    let site = Site::new(cluster, &store, json!({}));
    let patch =
        |object: &str, patch: Value| site.kubectl(&format!("patch {object} --type=merge --patch={patch}"));
    let secret = "secret backup-key --namespace=kube-system";
    let sent_mib = |name: &str| {
        site.finish(&format!("create original --name={name}"))["status"]["sentBytes"].as_u64().unwrap() >> 20
    };
    patch("bbt store", json!({"spec": {"keySecret": null}}));
    site.create_original(json!({"size": "16Mi", "replicas": 2}));
    site.write(OLD, 2);
    assert_eq!(sent_mib("clear"), 2);
    let data = image(16, &[(OLD, 2)]);
    assert!(shows(&store, &data[4096..4112]));
    site.finish("restore original --volume=spare --standby --allow-host=*");
    patch("bbt store", json!({"spec": {"keySecret": "backup-key"}}));
    assert_eq!(sent_mib("first"), 2, "it shares nothing with the clear one");
    site.finish("delete clear");
    assert!(!shows(&store, &data[4096..4112]));

    patch(secret, json!({"stringData": {"key": OTHER_KEY}}));
    site.write(NEW, 1);
    assert_eq!(sent_mib("second"), 2);
    fs::write(store.path("other"), OTHER_KEY).unwrap();
    store.backup_without_key("verify original --key-file=other").unwrap();
    refused(store.backup("verify original"), "another backup key");
    let first = site.status("backups", "first", |_| true)["backupId"].take();
    assert!(store.export(first.as_str().unwrap()) == data);
    site.finish("promote spare");
    site.check("spare", NEW, 1);
    // The count comes from the encrypted manifest of the last backup.
    site.status("volumes", "spare", |status| status["inSync"] == "2/2");

    let before = files(&store.path("store/histories"));
    site.plugin("backup delete first").unwrap();
    site.status("backups", "first", |status| status["conditions"][0]["reason"] == "BackupKeyNeeded");
    assert_eq!(files(&store.path("store/histories")), before);
    patch(secret, json!({"stringData": {"old": rig::BACKUP_KEY}}));
    site.close("original spare");
}

fn shows(store: &Store, bytes: &[u8]) -> bool {
    files(&store.path("store")).iter().any(|file| {
        // A probe's object may vanish.
        let all = [file.as_os_str().as_encoded_bytes(), &fs::read(file).unwrap_or_default()].concat();
        all.windows(bytes.len()).any(|it| it == bytes)
    })
}
