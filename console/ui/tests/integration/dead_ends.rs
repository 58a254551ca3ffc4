//! The page can remove what it can make, and gives new volumes their hosts and transport.

use std::collections::BTreeSet;

use basalt_client::Event;
use basalt_model::{
    Bytes, DiskHealth, DiskObserved, Node, PoolHealth, PoolName, PoolObserved, PoolSpec, Problem,
    RevertAction, RevertRequest, Reverts, Snapshot, Volume, VolumeId, VolumeState,
};
use basalt_wait::eventually;
use serde_json::{Value, json};

use crate::apiserver::{Cluster, kubectl, snapshot};
use crate::site::{LIMIT, Site, node, volume};

const IQN: &str = "iqn.1993-08.org.debian:01:5f0c";

/// Claim `default/late` of the restore `stuck`, and the claim `default/idle`, which waits for a pod.
const CLAIMS: &str = "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: stuck}, spec: {storageClassName: basalt,
 capacity: {storage: 10Mi}, accessModes: [ReadWriteOnce], claimRef: {namespace: default, name: late},
 csi: {driver: basalt.storage, volumeHandle: stuck}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: late}, spec: {storageClassName: basalt,
 accessModes: [ReadWriteOnce], volumeName: stuck, resources: {requests: {storage: 10Mi}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: idle}, spec: {storageClassName: basalt,
 accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}
";

#[test]
fn snapshots_stay_with_a_volume_whose_former_content_is_brought_back() {
    let site = Site::start(None);
    site.load([reverted(None), volume(1, "back")]);
    for (number, name, of) in [(5, "older", "data"), (6, "newer", "back")] {
        let taken = Snapshot { volume: of.parse().unwrap(), ..snapshot(volume(number, name)) };
        site.monitor.apply(Event::Snapshot(Box::new(taken)));
    }
    assert!(
        !site.get("volume?name=data").has(200, &["Select older", "do=revert"]).body.contains("Select newer")
    );
    assert!(!site.get("volume?name=back").has(200, &["Select newer"]).body.contains("Select older"));
}

#[test]
fn a_snapshot_that_was_taken_meanwhile_is_not_deleted_as_a_pending_one() {
    let site = Site::start(None);
    site.load([]);
    site.monitor.apply(Event::Snapshot(Box::new(snapshot(volume(5, "noon")))));
    site.act("delete-pending-snapshot", "noon", "confirm=noon").has(422, &["has data"]);
}

#[test]
fn content_comes_back_with_its_policy_transport_and_hosts() {
    let (site, mut former) =
        (Site::start(None), Volume { state: VolumeState::Released, ..volume(1, "former") });
    former.spec.iscsi = true;
    let id = former.id;
    site.load([reverted(Some(id)), former.clone()]);
    let commands = site.preview("restore", id, &format!("name=back&hosts={IQN}"));
    for words in
        [r#""reclaimPolicy":"Delete""#, r#""transport":"iscsi""#, &format!("hosts back --allow={IQN}")]
    {
        assert!(commands.contains(words), "{commands}");
    }
    // Without a volume that keeps it, the data was retained.
    site.load([former]);
    assert!(site.preview("restore", id, "name=back").contains(r#""reclaimPolicy":"Retain""#));
    assert!(site.preview("restore", id, "name=back&reclaim=Delete").contains(r#""reclaimPolicy":"Delete""#));
}

#[test]
fn an_iscsi_name_needs_its_transport_before_anything_is_made() {
    let (site, mut shared) = (Site::start(None), volume(2, "shared"));
    shared.spec.iscsi = true;
    site.load([volume(1, "plain"), shared.clone()]);
    site.get("volume?name=plain").has(200, &["do=transport"]);
    let form = format!("name=new&size=1Gi&hosts={IQN}");
    site.act("create", "", &form).has(422, &["is an iSCSI name", r#"value="vfio-user""#]);
    site.act("hosts", volume(1, "plain").id, &form).has(422, &["is an iSCSI name"]);
    site.act("create", "", &format!("{form}&transport=fc")).has(422, &["Choose one"]);
    site.act("transport", shared.id, "transport=tcp").has(422, &["type shared to confirm"]);
    assert!(site.commands.lock().unwrap().is_empty());
    assert!(
        site.preview("create", "", &format!("{form}&transport=iscsi")).contains(r#""transport":"iscsi""#)
    );
}

#[test]
fn an_untouched_transport_does_not_undo_a_change() {
    let (site, mut data) = (Site::start(None), volume(1, "data"));
    site.load([data.clone()]);
    let form = site.fill("transport", data.id, &[]);
    data.spec.iscsi = true;
    site.load([data.clone()]);
    site.act("transport", data.id, &format!("{form}&confirm=data")).has(422, &["nothing to save"]);
}

#[test]
fn an_untouched_replica_count_does_not_undo_a_change() {
    let (site, mut data, other) = (Site::start(None), volume(1, "data"), volume(2, "other"));
    data.spec.replicas = 3;
    site.load([data.clone(), other.clone()]);
    site.get(&format!("action?do=replicas&on={}", data.id)).has(200, &["The count is 3."]);
    let subjects = [data.id.to_string(), format!("{},{}", data.id, other.id)];
    let forms = subjects.each_ref().map(|on| site.fill("replicas", on, &[]));
    data.spec.replicas = 2;
    site.load([data, other]);
    for (on, form) in subjects.iter().zip(&forms) {
        site.act("replicas", on, form).has(422, &["nothing to save"]);
    }
}

#[test]
fn a_disk_becomes_a_pool_of_its_own_unless_the_form_names_one() {
    let site = Site::start(None);
    site.load([]);
    let untouched = site.fill("add-disk", "n1", &[("disk", "/new")]);
    assert_eq!(site.preview("add-disk", "n1", &untouched), "kubectl basalt disk add n1 -- /new");
    assert_eq!(
        site.preview("add-disk", "n1", "disk=/new&pool=p"),
        "kubectl basalt disk add n1 --pool=p -- /new"
    );

    assert!(!site.get("node?name=n1").body.contains("add-blank-disks"));
    let mut node = crate::site::node();
    let disk = basalt_model::VacantDisk { model: "<Fast>".to_owned(), ..Default::default() };
    node.observed.vacant_disks.insert("/blank".parse().unwrap(), disk);
    site.monitor.apply(Event::Node(Box::new(node)));
    site.get("node?name=n1").has(200, &["do=add-blank-disks"]);
    site.get("action?do=add-blank-disks&on=n1").has(200, &["/blank", "&lt;Fast&gt;"]);
    site.act("add-blank-disks", "n1", "model=").has(422, &["confirm"]);
    assert_eq!(
        site.preview("add-blank-disks", "n1", "model=a"),
        "kubectl basalt disk add n1 --blank --model=a"
    );
}

#[test]
fn a_disk_is_replaced_or_removed_once_it_is_chosen_and_confirmed() {
    let site = Site::start(None);
    site.load([]);
    site.get("node?name=n1").has(200, &["do=replace-disk", "do=retire-disk"]);
    for (action, form, command) in [
        ("replace-disk", "disk=/new", "replace n1 --wait -- /d /new"),
        ("replace-disk", "disk=/new&recreate-pool=on", "replace n1 --recreate-pool --wait -- /d /new"),
        ("retire-disk", "", "remove n1 --wait -- /d"),
    ] {
        site.get(&format!("action?do={action}&on=n1")).has(200, &["/d of pool p"]);
        site.act(action, "n1", &format!("old=/other&{form}&confirm=n1")).has(422, &["Choose one"]);
        site.act(action, "n1", &format!("old=/d&{form}")).has(422, &[r#"data-field="confirm""#]);
        assert_eq!(
            site.preview(action, "n1", &format!("old=/d&{form}")),
            format!("kubectl basalt disk {command}")
        );
    }
    assert!(site.commands.lock().unwrap().is_empty());
}

#[test]
fn only_what_never_came_to_be_is_offered_for_removal() {
    let site = Site::start(None);
    site.load([]);
    assert!(!site.get("node?name=n1").body.contains("remove-disk"));
    let mut node = mistyped();
    site.monitor.apply(Event::Node(Box::new(node.clone())));
    site.get("node?name=n1").has(200, &["do=remove-disk"]);
    site.get("action?do=remove-disk&on=n1").has(200, &["Disk /typo of pool p", "Pool q"]);
    for entry in ["disk:/d", "pool:p", "disk:/nowhere"] {
        site.act("remove-disk", "n1", &format!("entry={entry}")).has(422, &["Choose one"]);
    }
    // A pool that has existed, and a disk that may be a missing one of it, may hold data.
    let (old, new): (PoolName, PoolName) = ("p".parse().unwrap(), "q".parse().unwrap());
    let id = node.pool_ids[&old];
    node.pool_ids.insert(new, id);
    node.observed.pools.get_mut(&old).unwrap().disks =
        [("/typo".parse().unwrap(), refused("DiskMissing"))].into();
    site.monitor.apply(Event::Node(Box::new(node)));
    assert!(!site.get("node?name=n1").body.contains("remove-disk"));
}

impl Cluster {
    /// Goes on from the objects that the other steps have left.
    pub(crate) fn has_no_dead_ends(&self) {
        self.deletes_unfinished_objects();
        self.deletes_claims_without_data();
        self.restores_with_hosts();
        self.removes_a_mistyped_disk_and_pool();
        self.keeps_transports();
        self.names_similar_snapshots_apart();
    }

    fn deletes_unfinished_objects(&self) {
        self.create("Snapshot", "never", &json!({"volume": "absent"}));
        for (page, action, kind, name) in [
            ("snapshots", "delete-pending-snapshot", "bsnap", "never"),
            ("backups", "delete-pending-backup", "bbk", "monday"),
            ("backups?kind=restores", "delete-pending", "bv", "spare"),
            ("snapshots?kind=groups", "delete-group", "bgsnap", "together"),
        ] {
            self.offers(page, action, name);
            self.site.act(action, name, "").has(422, &["to confirm"]);
            self.done(action, name, &format!("confirm={name}"), "is being deleted");
            assert_eq!(kubectl(&self.fixture, &format!("get {kind} {name} --ignore-not-found"), ""), "");
        }
        // The backup has ended since the page showed it.
        self.create("Backup", "ended", &json!({"target": "far", "volume": "pvc-1"}));
        self.set_status("bbk", "ended", &json!({"phase": "Ready"}));
        self.site.act("delete-pending-backup", "ended", "confirm=ended").has(422, &["has data"]);
        // A damaged backup still has data. One that its store lacks has none.
        let failed = |reason: &str| {
            let ready = json!({
                "type": "Ready", "status": "False", "reason": reason, "message": "m",
                "lastTransitionTime": "2027-01-05T12:00:00Z",
            });
            json!({"phase": "Failed", "sentBytes": 4096, "conditions": [ready]})
        };
        self.set_status("bbk", "ended", &failed("BackupDamaged"));
        self.site.act("delete-pending-backup", "ended", "confirm=ended").has(422, &["has data"]);
        self.set_status("bbk", "ended", &failed("BackupNotFound"));
        self.offers("backups", "delete-pending-backup", "ended");
        self.done("delete-pending-backup", "ended", "confirm=ended", "is being deleted");
    }

    fn deletes_claims_without_data(&self) {
        let restore = json!({"target": "far", "backupId": VolumeId::from_random(1)});
        self.create("Volume", "stuck", &json!({"size": "10Mi", "restore": restore}));
        kubectl(&self.fixture, "create -f -", CLAIMS);
        self.offers("volume?name=stuck", "delete-pending", "stuck");
        self.offers("volumes", "delete-pending", "stuck");
        self.offers("volumes", "delete-pending-claim", "default%2Fidle");
        self.site.act("delete-pending-claim", "default/late", "confirm=default/late").has(422, &["has data"]);
        self.done("delete-pending-claim", "default/idle", "confirm=default/idle", "is being deleted");
        self.done("delete-pending", "stuck", "confirm=stuck", "Volume stuck is being deleted");
        assert_eq!(kubectl(&self.fixture, "get bv stuck --ignore-not-found", ""), "");
        for object in ["pvc idle", "pvc late", "pv stuck"] {
            assert!(self.get(object)["metadata"]["deletionTimestamp"].is_string(), "{object}");
        }

        // The driver would make the Volume of a waiting claim again.
        let name = format!("pvc-{}", self.get("pvc new")["metadata"]["uid"].as_str().unwrap());
        self.create("Volume", &name, &json!({"size": "1Pi"}));
        assert!(!self.site.preview("delete-pending", &name, "").contains("persistentvolumeclaims"));
        kubectl(&self.fixture, &format!("label bv {name} app.kubernetes.io/managed-by=basalt-csi"), "");
        self.done("delete-pending", &name, &format!("confirm={name}"), "default/new is being deleted");
    }

    fn restores_with_hosts(&self) {
        self.site.get("store?target=far").has(303, &[]);
        let (on, form) =
            (format!("far/{}", crate::site::BACKUP), format!("name=db&hosts={IQN}&transport=iscsi"));
        self.site.act("restore-backup", &on, &format!("{form}&as=claim")).has(422, &["leave the hosts"]);
        self.done("restore-backup", &on, &format!("{form}&as=volume"), &format!("--allow-host={IQN}"));
        assert!(self.site.commands.lock().unwrap().pop().unwrap().contains(&"--transport=iscsi".to_owned()));
    }

    fn removes_a_mistyped_disk_and_pool(&self) {
        let pools = json!([{"name": "p", "disks": ["/d", "/typo"]}, {"name": "q", "disks": ["/nowhere"]}]);
        self.create("StorageNode", "n1", &json!({"address": "10.0.0.1", "pools": pools}));
        self.site.monitor.apply(Event::Node(Box::new(mistyped())));
        self.done("remove-disk", "n1", "entry=pool:q", "Pool q is removed");
        self.done("remove-disk", "n1", "entry=disk:/typo", "Disk /typo of pool p is removed");
        // The page has not heard of the change yet.
        self.site.act("remove-disk", "n1", "entry=disk:/typo").has(422, &["has just changed"]);
        let pools = self.get("bsn n1")["spec"]["pools"].take();
        assert!(pools[0]["disks"] == json!(["/d"]) && pools[1].is_null(), "{pools}");
    }

    fn keeps_transports(&self) {
        let id =
            self.add(20, "guest", &json!({"size": "10Mi", "transport": "vhost", "vhost": {"nodes": ["n1"]}}));
        eventually("the page knows the transport", LIMIT, || {
            self.site.get(&format!("action?do=transport&on={id}")).has(200, &[r#"value="vhost" checked"#]);
        });
        self.done("clone", id, "name=copy&snapshot=base", "Volume copy is created");
        assert_eq!(self.get("bv copy")["spec"]["transport"], "vhost");
        self.done("transport", id, "transport=rdma&confirm=guest", "is set to rdma");
        let spec = self.get("bv guest")["spec"].take();
        assert!(spec["transport"] == "rdma" && spec["vhost"].is_null(), "{spec}");
    }

    fn names_similar_snapshots_apart(&self) {
        let stem = "a-long-name".repeat(5);
        let [one, other] = [21, 22].map(|it| self.add(it, &format!("{stem}-{it}"), &json!({"size": "10Mi"})));
        let both = format!("{one},{other}");
        self.done("snapshot", &both, "name=20270105-120000", "is created");
        let all = kubectl(&self.fixture, "get bsnap -o jsonpath={.items[*].metadata.name}", "");
        let names = BTreeSet::from_iter(all.split(' ').filter(|it| it.ends_with("-20270105-120000")));
        assert!(names.len() == 2 && names.iter().all(|it| it.starts_with("a-long-name")), "{all}");
        self.site.act("snapshot", &both, &format!("name={stem}")).has(422, &["short enough"]);
    }

    /// Adds a volume with its object.
    fn add(&self, number: u128, name: &str, spec: &Value) -> VolumeId {
        let id = VolumeId::from_random(number);
        self.create("Volume", name, spec);
        self.set_status("bv", name, &json!({"volumeId": id}));
        self.site.monitor.apply(Event::Volume(Box::new(volume(number, name))));
        id
    }

    fn offers(&self, page: &str, action: &str, on: &str) {
        eventually("the page has the button", LIMIT, || {
            self.site.get(page).has(200, &[&format!("do={action}&amp;on={on}")]);
        });
    }
}

/// Returns the volume `data`, which had the id of number 1 before its revert.
fn reverted(kept: Option<VolumeId>) -> Volume {
    let old = VolumeId::from_random(1);
    let last = RevertRequest { volume: old, number: 1, action: RevertAction::Undo };
    Volume { reverts: Some(Reverts { last, kept, history: old, earlier: vec![old] }), ..volume(2, "data") }
}

/// Returns the node, whose pool `p` has not taken the disk `/typo`, and whose pool `q` was never created.
fn mistyped() -> Node {
    let mut node = node();
    let (old, new): (PoolName, PoolName) = ("p".parse().unwrap(), "q".parse().unwrap());
    let spec = PoolSpec { disks: vec!["/nowhere".parse().unwrap()], ..node.spec.pools[&old].clone() };
    let disks = [(spec.disks[0].clone(), refused("DiskMissing"))].into();
    let seen =
        PoolObserved { id: None, health: PoolHealth::Faulted, disks, ..node.observed.pools[&old].clone() };
    node.spec.pools.insert(new.clone(), spec);
    node.observed.pools.insert(new, seen);
    node.spec.pools.get_mut(&old).unwrap().disks.push("/typo".parse().unwrap());
    node.observed
        .pools
        .get_mut(&old)
        .unwrap()
        .disks
        .insert("/typo".parse().unwrap(), refused("DiskNotInUse"));
    node
}

fn refused(reason: &str) -> DiskObserved {
    let problem = Some(Problem { reason: reason.into(), message: "there is no such file".to_owned() });
    DiskObserved { health: DiskHealth::Offline, capacity: Bytes(0), problem, nvme: None }
}
