//! Content of the pages.

use basalt_client::Event;
use basalt_model::{
    Bytes, DiskHealth, DiskObserved, Lifecycle, Revision, RunningTime, Snapshot, Timestamp, TrashItem,
    Volume, VolumeId, VolumeState,
};

use crate::site::{Site, node, volume};

const MARKUP: &str = "\"><script>alert(1)</script>";
const ESCAPED: &str = "&quot;&gt;&lt;script&gt;alert(1)&lt;/script&gt;";

fn degraded(volume: Volume, message: &str) -> Volume {
    Volume {
        state: VolumeState::Degraded { reason: "RebuildQueued".into(), message: message.into() },
        ..volume
    }
}

pub(crate) fn trashed(number: u128, name: &str) -> TrashItem {
    TrashItem {
        id: VolumeId::from_random(number),
        name: name.to_owned(),
        snapshot_of: None,
        size: Bytes(1 << 30),
        placement: volume(1, "a").placement,
        deleted_at: Timestamp(1),
        remaining: RunningTime(90_000),
        reclaimable: None,
        purging: false,
        claim: None,
        former: Some(basalt_model::FormerSpec { encrypted: false, replicas: 2, thin: true }),
    }
}

#[test]
fn the_overview_says_what_is_wrong_and_what_to_do() {
    let site = Site::start(None);
    assert!(!site.get("").has(200, &["Connecting"]).body.contains("All is well"));
    site.load([volume(1, "a")]);
    site.get("").has(200, &["All is well"]);
    site.monitor.apply(Event::Volume(Box::new(degraded(volume(1, "a"), "1 of 2"))));
    site.get("").has(200, &["needs attention", "volume?name=a", "raise <code>rebuildsPerNode</code>"]);
    let state = VolumeState::Unavailable { reason: "NoInSyncReplica".into(), message: "none".into() };
    site.monitor.apply(Event::Volume(Box::new(Volume { state, ..volume(2, "b") })));
    let page = site.get("");
    page.has(200, &["needs you now", "2 problems"]);
    assert!(page.body.find("Bring one back").unwrap() < page.body.find("rebuildsPerNode").unwrap());

    // A watch that restarts shows the old records until the new ones are complete.
    site.monitor.apply(Event::Reset);
    site.get("").has(200, &["2 problems"]);
    site.monitor.apply(Event::Synced(Revision(2)));
    site.get("").has(200, &["No storage nodes yet"]);
}

#[test]
fn the_drain_of_a_pool_marks_only_that_pool() {
    use basalt_model::Drain;
    let (site, pool) = (Site::start(None), Drain::Pool("p".parse().unwrap()));
    site.load([]);
    for (drain, part, badges) in [(pool, "pool p of node n1", 1), (Drain::Node, "node n1", 2)] {
        let drained = basalt_model::Node { drains: [drain].into(), ..node() };
        assert_eq!(drained.drained_part(), part);
        site.monitor.apply(Event::Node(Box::new(drained)));
        assert_eq!(site.get("nodes").body.matches(">Drained<").count(), badges);
    }
}

#[test]
fn volumes_show_their_space_with_snapshots() {
    let (site, large) = (Site::start(None), volume(2, "b"));
    site.load([volume(1, "a"), large.clone()]);
    let mut space = basalt_model::SpaceUse::new(large.id, large.placement);
    (space.with_snapshots, space.reserved) = (Bytes(617 << 20), Bytes(1 << 20));
    site.monitor.set_space(vec![space]);
    site.get("volume?name=b").has(200, &["With snapshots", "617", "more reserved"]);
    let page = site.get("volumes?sort=space");
    assert!(page.has(200, &["617"]).body.find(">b<").unwrap() < page.body.find(">a<").unwrap());
}

fn snapshot(number: u128, of: Volume) -> Snapshot {
    Snapshot {
        account: None,
        id: VolumeId::from_random(number),
        name: format!("s{number}").parse().unwrap(),
        uid: None,
        volume: of.name,
        source: of.id,
        size: of.size,
        footprint: Bytes(0),
        identity: of.identity,
        placement: of.placement,
        replication: None,
        key: None,
        import: None,
        policy: Default::default(),
        integrity: None,
        epoch: of.epoch,
        generation: 1,
        lifecycle: Lifecycle::Active,
        state: VolumeState::Online,
        observed: None,
        taken_at: Some(Timestamp(1)),
        created_at: Timestamp(1),
        created: of.created,
        modified: of.modified,
    }
}

#[test]
fn a_deleted_volume_is_listed_with_the_space_of_its_snapshots() {
    let (site, mut all) = (Site::start(None), Vec::new());
    site.load([volume(1, "kept")]);
    for (number, of) in [(5, volume(1, "kept")), (6, volume(2, "gone")), (7, volume(2, "gone"))] {
        let mut space = basalt_model::SpaceUse::new(VolumeId::from_random(number), of.placement.clone());
        space.charged = Bytes(309 << 20);
        all.push(space);
        site.monitor.apply(Event::Snapshot(Box::new(snapshot(number, of))));
    }
    site.monitor.set_space(all);
    site.get("volumes").has(200, &["without a volume", ">gone<", "Deleted", ">618"]);
    assert!(!site.get("volumes?q=kept").body.contains("without a volume"));
}

#[test]
fn markup_stays_text() {
    let site = Site::start(None);
    site.load([degraded(volume(1, "a"), MARKUP)]);
    let mut node = node();
    let disk = DiskObserved { health: DiskHealth::Online, capacity: Bytes(1), problem: None, nvme: None };
    node.observed
        .pools
        .values_mut()
        .next()
        .unwrap()
        .disks
        .insert(format!("/{MARKUP}").parse().unwrap(), disk);
    site.monitor.apply(Event::Node(Box::new(node)));
    let item = trashed(7, MARKUP);
    site.monitor.set_trash(vec![item.clone()], RunningTime(0));
    let typed: String = form_urlencoded::byte_serialize(MARKUP.as_bytes()).collect();
    let pages =
        ["", "problems", "volume?name=a", "node?name=n1", "trash"].map(str::to_owned).into_iter().chain([
            format!("action?do=purge&on={}", item.id),
            format!("action?do=restore&on={}", item.id),
            format!("volumes?q={typed}&node={typed}&sort={typed}&page={typed}&{typed}=1"),
            format!("node?name={typed}"),
        ]);
    let refused = site.act("snapshot", volume(1, "a").id, &format!("name={typed}"));
    for answer in pages.map(|page| site.get(&page)).chain([refused]) {
        assert!(answer.body.contains(ESCAPED) && !answer.body.contains("<script>"), "{}", answer.body);
    }
    assert!(!site.get("?done=Call+this+number").body.contains("Call"));
}

#[test]
fn a_page_stays_small_with_ten_thousand_volumes() {
    let (site, model) = (Site::start(None), volume(0, "model"));
    site.load((0..10_000_u32).rev().map(|number| {
        let (id, name) = (VolumeId::from_random(number.into()), format!("v-{number:05}").parse().unwrap());
        let volume = Volume { id, name, size: Bytes(u64::from(number + 1) << 20), ..model.clone() };
        if number % 2 == 1 { degraded(volume, "1 of 2") } else { volume }
    }));
    let names = |query: &str| {
        let page = site.get(&format!("volumes?{query}")).body;
        page.split(">v-").skip(1).map(|rest| rest[..5].parse().unwrap()).collect::<Vec<u32>>()
    };
    assert_eq!(names(""), Vec::from_iter(0..50));
    assert_eq!(names("page=200"), Vec::from_iter(9950..10_000));
    assert_eq!(names("page=99999"), names("page=200"));
    assert_eq!(names("sort=size")[..2], [9999, 9998]);
    assert_eq!(names("q=V-0123+degraded"), [1231, 1233, 1235, 1237, 1239]);
    assert_eq!(names("phase=Online&page=2")[..2], [100, 102]);
    site.get("volumes?q=v-&page=2").has(200, &["51–100 of 10000", "?q=v-&amp;page=3"]);
    site.get("").has(200, &["5000 problems", "Show all 5000"]);
    for page in ["", "volumes", "problems", "nodes", "node?name=n1", "volume?name=v-05000"] {
        assert!(site.get(page).has(200, &[]).body.len() < 40_000, "{page}");
    }
    for number in [0, 9999, 1] {
        site.monitor
            .apply(Event::VolumeDeleted { id: VolumeId::from_random(number), name: model.name.clone() });
    }
    assert_eq!((names("")[0], names("sort=size")[0]), (2, 9998));
    site.get(&format!("volume?id={}", VolumeId::from_random(2))).has(200, &["v-00002"]);
}

#[test]
fn wrong_input_changes_nothing_and_says_why() {
    let (site, id) = (Site::start(None), volume(1, "data").id);
    site.load([volume(1, "data")]);
    let item = trashed(7, "old");
    site.monitor.set_trash(vec![item.clone()], RunningTime(0));
    for (action, on, form, words) in [
        ("grow", id, "size=banana", "is not a size"),
        ("grow", id, "size=10Mi", "cannot shrink"),
        ("grow", id, "size=1Gi", "claims are not known"),
        ("replicas", id, "replicas=4", "Choose one"),
        ("snapshot", id, "name=../a", "cannot be a name"),
        ("create", id, "name=a&size=10&replicas=1", "with a unit"),
        ("create", id, "name=--all&size=1Gi&replicas=1", "cannot be a name"),
        ("limits", id, "bandwidth=100MB/s", "write 100M"),
        ("limits", id, "iops=5k&readIops=many", "Correct the read IOPS: "),
        ("create-schedule", id, "name=a&task=Trim&cron=@daily&labels=a!=b", "is not a label"),
        ("create-schedule", id, "name=a&task=Trim&cron=61+*+*+*+*", "is not a minute"),
        ("create-schedule", id, "name=a&task=Trim&cron=@daily&zone=Europe/Berln", "is not a time zone"),
        ("hosts", id, "deny=*", "type data to confirm"),
        ("discard", id, "", "type data to confirm"),
        ("delete", id, "", "type data to confirm"),
        ("delete", id, "confirm=dat", "type data to confirm"),
        ("purge", item.id, "confirm=data", "type old to confirm"),
    ] {
        site.act(action, on, form).has(422, &[words, "<form"]);
    }
    site.act("purge", id, "confirm=data").has(404, &["no such action"]);
    site.act("grow", VolumeId::from_random(9), "size=1Gi").has(404, &["does not exist"]);
}

#[test]
fn a_node_shows_its_caches_if_it_has_any() {
    let site = Site::start(None);
    site.load([volume(1, "a")]);
    assert!(!site.get("node?name=n1").body.contains("Caches"));
    let mut node = node();
    node.observed.pools.values_mut().next().unwrap().cache = Some(basalt_model::CacheObserved {
        state: basalt_model::CacheState::Online,
        mode: basalt_model::CacheMode::WriteBack,
        capacity: Bytes(1 << 30),
        used: Bytes(900 << 20),
        dirty: Bytes(177 << 20),
        hit_percent: Some(93),
        cleaned_per_second: Bytes(0),
        problem: None,
    });
    site.monitor.apply(Event::Node(Box::new(node)));
    site.get("node?name=n1").has(200, &["Caches", "WriteBack", ">93", ">177"]);
}

#[test]
fn a_volume_with_checksums_shows_its_scrub_and_offers_one() {
    let integrity = basalt_model::Integrity {
        scrub_percent: Some(40),
        scrubbed_at: Some(Timestamp(1)),
        overdue_at: Some(Timestamp(2)),
        found: 7,
        repaired: 5,
        ..Default::default()
    };
    let (site, id) = (Site::start(None), volume(2, "b").id);
    site.load([volume(1, "a"), Volume { integrity: Some(integrity), ..volume(2, "b") }]);
    assert!(!site.get("volume?name=a").has(200, &["no checksums"]).body.contains("do=scrub"));
    site.get("volume?name=b").has(200, &["do=scrub", "40%", "every 7d", "Overdue", "7 found", "5 repaired"]);
    site.get(&format!("action?do=scrub&on={id}")).has(200, &["Start the scrub"]);
    site.act("scrub", id, "").has(422, &["The control plane does not answer"]);
}

#[test]
fn lists_show_lost_blocks() {
    let state = basalt_model::IntegrityState::Damaged;
    let integrity = Some(basalt_model::Integrity { state, lost: 3, ..Default::default() });
    let (site, damaged) = (Site::start(None), Volume { integrity, ..volume(1, "a") });
    site.load([damaged.clone()]);
    site.monitor.apply(Event::Snapshot(Box::new(crate::apiserver::snapshot(damaged))));
    for page in ["volumes", "snapshots"] {
        site.get(page).has(200, &["Damaged", "lost blocks: 3"]);
    }
}

#[test]
fn a_volume_shows_its_limits_if_it_has_any() {
    let (site, mut limited) = (Site::start(None), volume(2, "b"));
    limited.spec.settings.limits = Some(basalt_model::IoLimits::new([1250, 0, 0, 0, 0, 20 << 20], 90));
    site.load([volume(1, "a"), limited]);
    assert!(!site.get("volume?name=a").body.contains("I/O limits"));
    let page = site.get("volume?name=b");
    page.has(200, &["I/O limits", ">1250<", "Write bandwidth", "20 MiB/s", "1m 30s"]);
    assert!(!page.body.contains("not throttled"), "only the metrics can tell");
}

#[test]
fn a_selection_is_checked_whole_before_anything_changes() {
    let (site, items) = (Site::start(None), [trashed(7, "old"), trashed(8, "older")]);
    site.load([]);
    site.monitor.set_trash(items.to_vec(), RunningTime(0));
    let [one, other] = items.map(|item| item.id.to_string());
    let both = format!("{one}&on={other}&on={one}");
    site.act("purge", &both, "confirm=old").has(422, &["type 2 entries", ">older<"]);
    site.act("purge", format!("{both},{}", VolumeId::from_random(9)), "confirm=3+entries").has(404, &[]);
    site.act("purge", "", "").has(404, &["Select between"]);
    assert!(site.commands.lock().unwrap().is_empty());
    let next = site.act("purge", &both, "confirm=2+entries");
    site.get(next.header("location")).has(200, &[&format!("kubectl basalt trash purge {other}")]);
    assert_eq!(*site.commands.lock().unwrap(), [["trash", "purge", &one], ["trash", "purge", &other]]);
}

#[test]
fn the_data_of_a_standby_has_no_actions() {
    let site = Site::start(None);
    site.load([]);
    let data = Snapshot { import: Some(Default::default()), ..snapshot(5, volume(5, "db")) };
    site.monitor.apply(Event::Snapshot(Box::new(data.clone())));
    let page = site.get("snapshots");
    page.has(200, &["data of a standby"]);
    assert!(!page.body.contains("deleted") && !page.body.contains(&data.id.to_string()), "{}", page.body);
    site.act("delete-snapshot", data.id, "confirm=s5").has(404, &["data of a standby"]);
}

#[test]
fn namespaces_are_listed_with_their_quotas() {
    let site = Site::start(None);
    site.load([]);
    site.get("namespaces").has(200, &["No namespace has a volume"]);
    let space = |name: &str, quota: Option<u64>| {
        let [volumes, snapshots, stored] = [16, 3, 1].map(|gib| basalt_model::Bytes(gib << 30));
        let (namespace, quota) = (name.parse().unwrap(), quota.map(|gib| basalt_model::Bytes(gib << 30)));
        basalt_model::NamespaceUse { namespace, quota, volumes, snapshots, stored }
    };
    site.monitor.set_namespaces(vec![space("shop", Some(20)), space("logs", None)]);
    site.get("namespaces").has(200, &[">shop<", "95% of 20", "bar warn", ">logs<", "None"]);
    assert!(!site.get("namespaces?q=shop").body.contains(">logs<"));
}
