//! `disk replace` and `disk remove`.
//!
//! A member leaves an open pool alone: its node empties it, or the replicas on it are rebuilt. A pool's first
//! disk holds its root, and leaves alone only for a new disk. Otherwise the pool goes with the disk, and is
//! drained first if that still works.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use basalt_model::{
    DiskHealth, DiskPath, Drain, FeatureLevel, Mutation, Node, NodeName, Placement, PoolHealth, PoolName,
    PoolSpec, ProblemReason, Snapshot, Volume,
};
use serde_json::{Value, json};

use super::edit::{Editor, PoolChange};
use super::{has_disk, spelled_out};
use crate::manage::Options;
use crate::manage::flags::list;

/// Time for which nothing may be able to move before a command gives its drain up.
const BLOCKED_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// The node
    pub(super) node: NodeName,
    /// The disk that is to leave, as its pool names it
    disk: String,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Replacement {
    #[command(flatten)]
    pub(super) target: Target,
    /// The blank disk, by a name that survives a reboot
    new: String,
    /// If the disk cannot leave alone, empty its pool and create that anew, which reformats its other disks
    #[arg(long)]
    recreate_pool: bool,
}

/// Way in which a disk can leave its pool.
#[derive(Debug, PartialEq, Eq)]
enum Way {
    /// The pool has never taken the disk, so only the entry goes.
    Unused,
    /// The pool goes on without the disk.
    Alone,
    /// The disk is its pool's only one.
    WithPool,
    /// The pool has other disks, but cannot do without this one, for this reason.
    Barred(&'static str),
}

/// Disk of a node's specification.
struct Member<'a> {
    node: &'a Node,
    pool: &'a PoolName,
    spec: &'a PoolSpec,
    path: &'a DiskPath,
}

pub(super) async fn replace(editor: &Editor<'_>, asked: Replacement) -> anyhow::Result<Vec<PoolChange>> {
    let (node, old, new) = (&editor.node, asked.target.disk, asked.new);
    let Some(member) = Member::find(node, &old) else {
        // An earlier run has made the edit.
        ensure!(Member::find(node, &new).is_some(), "{}", no_such_disk(node, &old));
        return Ok(Vec::new());
    };
    let pool = member.pool;
    ensure!(
        spelled_out(&new) != member.path.as_str(),
        "the new disk has the old one's name: name it by another path, or see docs/operate/disks.md"
    );
    let mut named =
        node.spec.pools.iter().flat_map(|(pool, spec)| spec.all_disks().map(move |it| (pool, it)));
    if let Some((other, _)) = named.find(|(_, disk)| disk.as_str() == spelled_out(&new)) {
        bail!("pool {other} has {new} already: name a blank disk");
    }
    let way = member.way(editor.client.cluster_status().await?.level, true)?;
    if let (Way::Barred(why), false) = (&way, asked.recreate_pool) {
        bail!(
            "{old} cannot be replaced alone, because {why}: with --recreate-pool, the replicas of pool {pool} \
             move away, and its other disks are reformatted"
        );
    }
    let edit = move |pools: &mut Vec<Value>| substitute(pools, &old, Some(&new));
    if matches!(way, Way::WithPool | Way::Barred(_)) && member.works() && member.holds_data(editor).await? {
        // A mistyped name is to show before any data moves.
        editor.rehearsal().edit(edit.clone()).await?;
        drain(editor, pool).await?;
    }
    editor.edit(edit).await
}

pub(super) async fn remove(editor: &Editor<'_>, asked: Target) -> anyhow::Result<Vec<PoolChange>> {
    let (node, disk) = (&editor.node, asked.disk);
    let Some(member) = Member::find(node, &disk) else {
        // An earlier run may have made the edit.
        ensure!(may_be_leaving(node, &disk), "{}", no_such_disk(node, &disk));
        return Ok(Vec::new());
    };
    let (name, pool) = (&node.name, member.pool);
    match member.way(editor.client.cluster_status().await?.level, false)? {
        Way::Unused | Way::Alone => {}
        Way::Barred(why) => bail!(
            "{disk} cannot leave pool {pool} alone, because {why}: use `kubectl basalt disk replace`, or drain \
             the pool and remove it"
        ),
        Way::WithPool => {
            check_trash(editor, pool).await?;
            if member.holds_data(editor).await? {
                ensure!(
                    member.runs() || node.is_lost(pool),
                    "pool {pool} has replicas, and does not run: bring its disk back, replace it, or give it up \
                     with `kubectl basalt abandon-pool {name} {pool} --disks-are-lost`"
                );
                drain(editor, pool).await?;
                if editor.options.dry_run {
                    let (name, before) = (pool.to_string(), vec![member.path.to_string()]);
                    return Ok(vec![PoolChange { name, before, after: Vec::new() }]);
                }
                // Volumes may have been deleted during the drain.
                check_trash(editor, pool).await?;
            }
        }
    }
    editor.edit(move |pools| substitute(pools, &disk, None)).await
}

/// Returns what keeps a disk in a pool that no longer names it, or holds the pool's replacement up.
pub(super) fn obstacle(node: &Node, pool: &PoolName) -> Option<String> {
    let (spec, seen) = (node.spec.pools.get(pool)?, node.observed.pools.get(pool)?);
    let mut alone = node.clone();
    alone.spec.pools.retain(|name, _| name == pool);
    let notices = alone.disk_notices(&[] as &[Volume], &[] as &[Snapshot]);
    let blocked = notices.iter().find(|notice| notice.reason == ProblemReason::ReplacementBlocked);
    let leaving = seen.problem.as_ref().filter(|problem| problem.reason == basalt_model::Reason::DiskLeaving);
    if let Some(problem) = blocked.or(leaving) {
        return Some(problem.message.clone());
    }
    let (path, _) = seen.disks.iter().find(|(path, _)| spec.all_disks().all(|named| named != *path))?;
    let problem = seen.other_disks();
    Some(problem.map_or_else(|| format!("pool {pool} still has {path}"), |problem| problem.message.clone()))
}

impl<'a> Member<'a> {
    fn find(node: &'a Node, disk: &str) -> Option<Self> {
        let disk = spelled_out(disk);
        node.spec.pools.iter().find_map(|(pool, spec)| {
            Some(Self { node, pool, spec, path: spec.disks.iter().find(|path| path.as_str() == disk)? })
        })
    }

    fn way(&self, level: FeatureLevel, is_replaced: bool) -> anyhow::Result<Way> {
        let Self { node, pool, spec, path } = *self;
        ensure!(
            node.liveness.is_live(),
            "its daemon is not connected, so its disks cannot be judged: start it"
        );
        let seen = node.observed.pools.get(pool).and_then(|seen| seen.disks.get(path));
        let has_existed = node.pool_ids.contains_key(pool) || node.replacements.contains_key(pool);
        let is_first = spec.disks.first() == Some(path);
        let has_leftovers = |seen: &basalt_model::PoolObserved| {
            seen.cache.is_some() || seen.disks.keys().any(|path| !spec.disks.contains(path))
        };
        Ok(match () {
            () if !has_existed || (self.runs() && seen.is_some_and(|it| it.is_not_the_pools())) => {
                Way::Unused
            }
            () if spec.disks.len() == 1 => Way::WithPool,
            () if is_first && !is_replaced => Way::Barred("it is the pool's first disk"),
            () if spec.cache.is_some() => Way::Barred("the pool has a cache, which you can remove first"),
            () if level < FeatureLevel::DISK_REMOVAL => Way::Barred("that needs feature level 21"),
            () if !self.runs() => Way::Barred("the pool is not open"),
            () if is_first && !spec.disks.iter().skip(1).all(|path| Self { path, ..*self }.works()) => {
                Way::Barred("it is the pool's first disk, and another one does not work")
            }
            () if is_first && node.pool(pool).is_some_and(has_leftovers) => {
                Way::Barred("it is the pool's first disk, and a former disk or cache has not left yet")
            }
            () => Way::Alone,
        })
    }

    /// Returns true if the pool is open.
    fn runs(&self) -> bool {
        let seen = self.node.pool(self.pool);
        seen.is_some_and(|seen| matches!(seen.health, PoolHealth::Online | PoolHealth::ReadOnly))
    }

    /// Returns true if the pool serves from this disk.
    fn works(&self) -> bool {
        let seen = self.node.pool(self.pool).and_then(|seen| seen.disks.get(self.path));
        self.runs() && seen.is_some_and(|it| matches!(it.health, DiskHealth::Online | DiskHealth::Suspected))
    }

    /// Returns true if the pool has a replica of a volume or snapshot.
    async fn holds_data(&self, editor: &Editor<'_>) -> anyhow::Result<bool> {
        let is_here = |at: &Placement| at.node == self.node.name && at.pool == *self.pool;
        let client = editor.client;
        Ok(client.volumes().all().await?.items.iter().any(|it| it.placements().any(is_here))
            || client.snapshots().all().await?.items.iter().any(|it| it.placements().any(is_here)))
    }
}

/// Returns true if a pool still has this disk, which it no longer names. A missing disk has no path.
fn may_be_leaving(node: &Node, disk: &str) -> bool {
    node.spec.pools.iter().any(|(pool, spec)| {
        let seen = node.observed.pools.get(pool).into_iter().flat_map(|seen| seen.disks.keys());
        let unnamed = Vec::from_iter(seen.filter(|path| spec.all_disks().all(|named| named != *path)));
        obstacle(node, pool).is_some()
            && (unnamed.is_empty() || unnamed.iter().any(|path| path.as_str() == spelled_out(disk)))
    })
}

fn no_such_disk(node: &Node, disk: &str) -> String {
    format!("no pool has the disk {disk}; `kubectl basalt nodes {} -o json` lists their disks", node.name)
}

/// Puts `new` in the place of a disk, or leaves that out. A pool goes with its last disk.
fn substitute(pools: &mut Vec<Value>, old: &str, new: Option<&str>) -> anyhow::Result<()> {
    let pool = pools.iter_mut().find(|pool| has_disk(pool, old));
    let pool = pool.with_context(|| format!("spec.pools no longer has {old}: look at its status"))?;
    let is_old = |disk: &Value| disk.as_str().map(spelled_out) == Some(spelled_out(old));
    let stays = |disk: Value| if is_old(&disk) { new.map(|new| json!(new)) } else { Some(disk) };
    pool["disks"] = list(&pool["disks"]).into_iter().filter_map(stays).collect();
    pools.retain(|pool| !list(&pool["disks"]).is_empty());
    Ok(())
}

/// Empties a pool. The edit cannot be made before that, so this waits also without `--wait`. The drain ends
/// with the pool.
async fn drain(editor: &Editor<'_>, pool: &PoolName) -> anyhow::Result<()> {
    let (client, name) = (editor.client, &editor.node.name);
    if editor.options.dry_run {
        return Ok(());
    }
    let drain = Drain::Pool(pool.clone());
    client
        .change_once(&Mutation::SetDrain { node: name.clone(), drain: drain.clone(), active: true })
        .await?;
    let mut last_hope = Instant::now();
    let poll = async || {
        let mut node = client.get_node(name).await?.context("it was deleted meanwhile")?;
        node.drains.retain(|other| *other == drain);
        let (volumes, snapshots) =
            (client.volumes().all().await?.items, client.snapshots().all().await?.items);
        let blocked = node.drain_obstacles(&volumes, &snapshots);
        if blocked.is_empty() || blocked.len() < node.undrained(&volumes, &snapshots).0.len() {
            last_hope = Instant::now();
        } else if last_hope.elapsed() > BLOCKED_MAX {
            bail!(
                "pool {pool} cannot be emptied ({}): add a node, or if each volume has other replicas, pull the \
                 disk and replace it as a dead one",
                blocked[0]
            );
        }
        crate::repair::left_to_move(client, &node).await
    };
    let cancel = format!("kubectl basalt drain {name} --pool {pool} --cancel");
    let waited = editor.options.wait.or(true).until(&format!("pool {pool} is empty"), poll).await;
    waited.map_err(|error| anyhow!("{error:#}; the drain holds until `{cancel}`"))
}

/// Refuses a pool that has the last replica of deleted data. A drain does not move that.
async fn check_trash(editor: &Editor<'_>, pool: &PoolName) -> anyhow::Result<()> {
    let name = &editor.node.name;
    let trash = crate::trash::lost_with(editor.client, name, Some(std::slice::from_ref(pool))).await?;
    let Some(first) = trash.first() else { return Ok(()) };
    bail!(
        "pool {pool} holds the trash of {}, which would be lost: restore or purge what `kubectl basalt trash \
         list --lost-with {name}/{pool}` lists",
        first.name
    )
}

#[cfg(test)]
mod tests {
    use basalt_model::{Liveness, PoolId, Problem, Timestamp};

    use super::*;
    use crate::document::tests::a_node;

    /// Returns a node whose pool `fast` runs on `/dev/x` and `/dev/y`.
    fn running() -> (Node, PoolName) {
        let mut node = Node { liveness: Liveness::Live { since: Timestamp(1) }, ..a_node() };
        let (pool, id): (PoolName, _) = ("fast".parse().unwrap(), PoolId::from_random(1));
        node.pool_ids.insert(pool.clone(), id);
        node.spec.pools.get_mut(&pool).unwrap().disks.push("/dev/y".parse().unwrap());
        let seen = node.observed.pools.get_mut(&pool).unwrap();
        (seen.id, seen.health, seen.problem) = (Some(id), PoolHealth::Online, None);
        let disk = seen.disks.values().next().unwrap().clone();
        seen.disks.insert("/dev/y".parse().unwrap(), disk);
        (node, pool)
    }

    #[test]
    fn a_disk_of_an_open_pool_leaves_alone_and_the_first_only_for_a_new_one() {
        let (mut node, pool) = running();
        let at = |node: &Node, disk, level| Member::find(node, disk).unwrap().way(level, false);
        let way = |node: &Node, disk| at(node, disk, FeatureLevel::SUPPORTED).unwrap();
        assert_eq!(way(&node, "/dev/y"), Way::Alone);
        assert_eq!(way(&node, "/dev/x"), Way::Barred("it is the pool's first disk"));
        assert!(matches!(at(&node, "/dev/y", FeatureLevel::RELEASE_0_3), Ok(Way::Barred(_))));
        let replaced = |node: &Node| Member::find(node, "/dev/x").unwrap().way(FeatureLevel::SUPPORTED, true);
        for (health, is_alone) in [(DiskHealth::Online, true), (DiskHealth::Faulted, false)] {
            let seen = node.observed.pools.get_mut(&pool).unwrap();
            seen.disks.values_mut().for_each(|disk| disk.health = health);
            assert_eq!(replaced(&node).unwrap() == Way::Alone, is_alone);
        }
        node.observed.pools.get_mut(&pool).unwrap().health = PoolHealth::Faulted;
        assert_eq!(way(&node, "/dev/y"), Way::Barred("the pool is not open"));
        node.spec.pools.get_mut(&pool).unwrap().disks.pop();
        assert_eq!(way(&node, "/dev/x"), Way::WithPool);
        node.pool_ids.clear();
        assert_eq!(way(&node, "/dev/x"), Way::Unused);
        node.liveness = Liveness::Never;
        assert!(at(&node, "/dev/x", FeatureLevel::SUPPORTED).is_err());
    }

    #[test]
    fn a_wait_lasts_until_the_node_has_let_the_disk_go() {
        let (mut node, pool) = running();
        assert_eq!(obstacle(&node, &pool), None);
        let gone = node.spec.pools.get_mut(&pool).unwrap().disks.pop().unwrap();
        assert_eq!(obstacle(&node, &pool).unwrap(), "pool fast still has /dev/y");
        assert!(may_be_leaving(&node, "/dev/y") && !may_be_leaving(&node, "/dev/typo"));
        let seen = node.observed.pools.get_mut(&pool).unwrap();
        seen.disks.remove(&gone);
        seen.problem = Some(Problem { reason: "DiskLeaving".into(), message: "leaving".into() });
        assert_eq!(obstacle(&node, &pool).unwrap(), "leaving");
        node.observed.pools.get_mut(&pool).unwrap().problem = None;
        assert_eq!(obstacle(&node, &pool), None);
    }

    #[test]
    fn a_new_disk_takes_the_old_ones_position_and_a_pool_goes_with_its_last_disk() {
        let mut pools = vec![json!({"disks": ["/a", "5e:00.0", "/c"]}), json!({"disks": ["/d"]})];
        substitute(&mut pools, "pci:0000:5e:00.0", Some("/b")).unwrap();
        substitute(&mut pools, "/d", None).unwrap();
        assert_eq!(pools, [json!({"disks": ["/a", "/b", "/c"]})]);
        assert!(substitute(&mut pools, "/d", None).is_err());
    }
}
