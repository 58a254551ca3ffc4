//! A namespace goes back to an older backup, and returns.

use basalt_model::Mutation;

use super::*;

const CLAIM: &str = "default/db";

pub(crate) fn to_an_older_backup(cluster: &Cluster) {
    let store = Store::folder(cluster);
    let site = Site::new(cluster, &store, json!({"verifyEveryDays": 0}));
    let policy = json!({
        "replicas": 2, "reclaimPolicy": "Delete", "trashRetention": "0", "scrubInterval": "30d", "cache": false,
        "replication": {"replaceAfter": "30m"},
    });
    let mut spec = policy.clone();
    spec["size"] = json!("16Mi");
    site.create_original(spec);
    bind_original(&site);
    site.write(OLD, 1);
    site.finish("create original --name=good");
    site.write(NEW, 1);
    let damaged = site.finish("create original --name=damaged")["status"]["takenAt"].take();
    let restore = |flags: &str| {
        release_objects(&site);
        site.plugin(&format!("backup restore-claims default {flags}")).map(|mut it| it["claims"][0].take())
    };
    let before = format!("--before={}", damaged.as_str().unwrap());
    refused(restore("--before=2001-01-01"), "no claim has a snapshot or backup from before 2001-01-01");
    refused(restore(&before), "give --yes");
    refused(restore(&format!("{before} --yes --to-namespace=nowhere")), "nothing was changed");
    assert_eq!(restore(&format!("{before} --dry-run")).unwrap()["backup"]["name"], "good");
    assert_eq!(site.kubectl("get bv --output=name").matches("-db-").count(), 0);

    let row = restore(&format!("{before} --yes")).unwrap();
    assert!(row["state"] == "Restored" && row["replaces"] == "original", "{row}");
    assert_eq!(row["differences"], json!([]));
    let volume = row["volume"].as_str().unwrap();
    let (claim, object) = (claim(&site), cluster.get("volumes", volume).unwrap().unwrap());
    assert!(claim["spec"]["volumeName"] == volume && claim["metadata"]["annotations"]["owner"] == "team-a");
    assert!(
        policy.as_object().unwrap().iter().all(|(field, value)| object["spec"][field] == *value),
        "{object}"
    );
    assert_eq!(
        (reclaim_policy(&site, volume), reclaim_policy(&site, "original")),
        ("Delete".into(), "Retain".into())
    );
    site.kubectl(&format!(r#"patch bv {volume} --type=merge --patch={{"spec":{{"allowedHosts":["*"]}}}}"#));
    mark_bound(&site, volume, "basalt.storage/succession");
    site.check(volume, OLD, 1);
    // The claim's name means the new volume, although that did not begin with the newest backup.
    site.finish(&format!("create {volume} --name=later"));
    assert_eq!(store.export(CLAIM), image(16, &[(OLD, 1)]));

    assert_eq!(restore("--undo --yes").unwrap()["replaces"], volume);
    assert_eq!(self::claim(&site)["spec"]["volumeName"], "original");
    assert_eq!(
        (reclaim_policy(&site, volume), reclaim_policy(&site, "original")),
        ("Retain".into(), "Delete".into())
    );
    site.check("original", NEW, 1);
    set_phase(&site, volume, "Released");
    let row = restore("--discard --yes").unwrap();
    assert!(row["state"] == "Discarded" && row["volume"] == volume, "{row}");
    refused(restore("--undo --yes"), "no volume of these claims is kept");

    site.delete("pvc db");
    site.delete("pv original");
    site.delete("storageclass plain");
    site.close("original");
    eventually("the discarded volume is gone", ONLINE_DEADLINE, || {
        assert_eq!(cluster.get("volumes", volume).unwrap(), None);
    });
}

/// Gives `original` the claim, under a class that would give it other settings.
fn bind_original(site: &Site<'_>) {
    let (size, modes) = (json!({"storage": "16Mi"}), json!(["ReadWriteOnce"]));
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "plain"},
        "provisioner": "basalt.storage", "reclaimPolicy": "Retain",
    });
    let persistent = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "original"},
        "spec": {
            "storageClassName": "plain", "accessModes": modes, "capacity": size, "volumeMode": "Block",
            "persistentVolumeReclaimPolicy": "Delete", "claimRef": {"namespace": "default", "name": "db"},
            "csi": {"driver": "basalt.storage", "volumeHandle": "original"},
        },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": "default", "name": "db", "annotations": {"owner": "team-a"}},
        "spec": {
            "storageClassName": "plain", "accessModes": modes, "resources": {"requests": size},
            "volumeMode": "Block", "volumeName": "original",
        },
    });
    for object in [class, persistent, claim] {
        site.cluster.apply(&object.to_string()).unwrap();
    }
    mark_bound(site, "original", "trashRetention");
}

/// Does what the controller of PersistentVolumes and the chart's operator would: binds the claim, and adds it
/// to the volume's record once that has `awaited`.
fn mark_bound(site: &Site<'_>, name: &str, awaited: &str) {
    set_phase(site, name, "Bound");
    let persistent: Value = site.kubectl(&format!("get pv {name} --output=json")).parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(async { site.cluster.client().unwrap() });
    eventually("the claim is recorded", ONLINE_DEADLINE, || {
        let volume = runtime.block_on(client.get_volume(&name.parse().unwrap())).unwrap().unwrap();
        let mut record: Value = volume.claim_record.as_ref().unwrap().as_str().parse().unwrap();
        assert!(record.to_string().contains(awaited), "{record}");
        record["binding"] =
            json!({"name": name, "namespace": "default", "claim": "db", "spec": persistent["spec"]});
        let change =
            Mutation::SetClaimRecord { name: volume.name, uid: volume.uid, record: record.to_string() };
        runtime.block_on(client.change_once(&change)).unwrap();
    });
}

fn set_phase(site: &Site<'_>, persistent: &str, phase: &str) {
    let patch = json!({"status": {"phase": phase}});
    site.kubectl(&format!("patch pv {persistent} --subresource=status --type=merge --patch={patch}"));
}

/// Removes the finalizers of claims and PersistentVolumes, because no controller does that here.
fn release_objects(site: &Site<'_>) {
    let persistent = site.kubectl("get pv --output=name");
    let own = persistent.lines().filter(|name| name.contains("/original") || name.contains("/default-db-"));
    for object in own.chain(["pvc/db"]) {
        site.kubectl(&format!(r#"patch {object} --type=merge --patch={{"metadata":{{"finalizers":null}}}}"#));
    }
}

fn claim(site: &Site<'_>) -> Value {
    site.kubectl("get pvc db --output=json").parse().unwrap()
}

fn reclaim_policy(site: &Site<'_>, persistent: &str) -> String {
    site.kubectl(&format!("get pv {persistent} --output=jsonpath={{.spec.persistentVolumeReclaimPolicy}}"))
}
