//! Damage in the files of running pools (docs/internals/checksums.md).
//!
//! Only [`evacuated`] may damage so many blocks that a disk is suspected. All others together do not.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use basalt_e2e::fabric::{DEADLINE, Fabric, Fault, Node, Writers};
use basalt_e2e::guest::{Guest, Image};
use basalt_e2e::pods::wait_until;
use basalt_e2e::process::succeeded;
use basalt_nvme_wire::Status;
use basalt_nvmf_tcp::host::blocking::BlockingError;
use basalt_wait::pause;
use serde_json::{Value, json};

use crate::blocks::{BLOCK_BYTES, BLOCKS, Damage, Host, Stored, Tag, offset};

/// Damages a block that a host reads, and one that only a scrub reads.
pub(crate) fn repaired(fabric: &Fabric) -> Result<()> {
    let (volume, tag) = (Volume { fabric, name: "rot-short" }, Tag(b"repaired"));
    let host = Host::connect(&volume.apply(json!({"replicas": 3}))?)?;
    host.fill(tag)?;
    let target = fabric.target(volume.name)?;
    let (local, remote) = (Stored::find(fabric, target, tag)?, Stored::find(fabric, target.next(), tag)?);

    local.damage(3, Damage::Flipped)?;
    host.check(tag, 0..8)?;
    wait_until("the read has repaired its block", || local.check())?;

    remote.damage(200, Damage::Misplaced)?;
    volume.scrub()?;
    remote.check()?;
    volume.shows(&[
        ("foundBlocks", 2),
        ("repairedBlocks", 1),
        ("lostBlocks", 0),
        ("conflictingBlocks", 0),
    ])?;
    volume.wait("scrubbed", |status| status["integrity"]["lastScrubbed"].is_string())?;
    volume.has_event("CorruptionFound", &[])?;
    volume.delete()
}

/// Damages another block on each holder of a snapshot, and restores it as a thick volume with one replica.
/// No mirror can repair that copy afterwards.
pub(crate) fn before_a_restore(fabric: &Fabric) -> Result<()> {
    let [origin, copy] = ["rot-origin", "rot-copy"].map(|name| Volume { fabric, name });
    let tag = Tag(b"restored");
    Host::connect(&origin.apply(json!({"replicas": 3}))?)?.fill(tag)?;
    fabric.apply("Snapshot", origin.name, &json!({"volume": origin.name}))?;
    fabric
        .cluster
        .wait("snapshots", origin.name, DEADLINE, "ready", |it| it["status"]["phase"] == "Ready")?;
    for (node, block) in Node::ALL.into_iter().zip(10..) {
        Stored::find(fabric, node, tag)?.damage(block, Damage::Flipped)?;
    }
    let nqn = copy.apply(json!({"replicas": 1, "thin": false, "source": {"snapshot": origin.name}}))?;
    Host::connect(&nqn)?.check(tag, 0..BLOCKS)?;
    copy.delete()?;
    fabric.delete("snapshots", origin.name)?;
    origin.delete()
}

/// Runs guest/rot.sh. Every replica gets every kind of damage, and one block keeps a single good copy.
pub(crate) fn under_linux(fabric: &Fabric) -> Result<()> {
    let (volume, old, new) = (Volume { fabric, name: "rot-linux" }, Tag(b"fioFirst"), Tag(b"fioLater"));
    let nqn = volume.apply(json!({"replicas": 3}))?;
    let (target, mut replicas) = (fabric.target(volume.name)?, Vec::new());
    let mut act = |words: &[&str]| match words {
        ["damage"] => {
            let mut blocks = (0..).step_by(17);
            for node in [target, target.next(), target.next().next()] {
                let stored = Stored::find(fabric, node, new)?;
                let kinds = [Damage::Flipped, Damage::Dropped, Damage::Stale(old), Damage::Misplaced];
                kinds
                    .into_iter()
                    .zip(&mut blocks)
                    .try_for_each(|(kind, block)| stored.damage(block, kind))?;
                replicas.push(stored);
            }
            // Two equal, wrong copies must not outvote the verified one.
            replicas[..2].iter().try_for_each(|stored| stored.damage(BLOCKS - 1, Damage::Stale(old)))
        }
        ["scrub"] => volume.scrub().and_then(|()| replicas.iter().try_for_each(Stored::check)),
        other => bail!("the script asks for {other:?}"),
    };
    let image = Image::ensure(&mut |_| ())?;
    let outcome = Guest::new(&image)
        .env("ADDRESS", &target.address().ip().to_string())
        .env("PORT", &target.address().port().to_string())
        .env("NQN", &nqn)
        .env("OLD", std::str::from_utf8(old.0)?)
        .env("NEW", std::str::from_utf8(new.0)?)
        .deadline(Duration::from_secs(600))
        .hook("rot", |words| act(words).inspect_err(|error| eprintln!("{error:#}")).is_err().into())
        .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/rot.sh")))?;
    eprintln!("{}", outcome.output);
    ensure!(outcome.status == 0, "the guest's script failed");
    volume.shows(&[("foundBlocks", 3 * 4 + 2), ("lostBlocks", 0), ("conflictingBlocks", 0)])?;
    volume.delete()
}

/// Adds checksums to a volume with a snapshot, and damages blocks that only the snapshot has.
pub(crate) fn in_snapshot(fabric: &Fabric) -> Result<()> {
    let (name, old, new) = ("rot-late", Tag(b"snapshot"), Tag(b"rewrites"));
    let volume = Volume { fabric, name };
    let host = Host::connect(&volume.apply(json!({"replicas": 3, "checksums": false}))?)?;
    host.fill(old)?;
    fabric.apply("Snapshot", name, &json!({"volume": name}))?;
    fabric
        .cluster
        .wait("snapshots", name, DEADLINE, "ready", |object| object["status"]["phase"] == "Ready")?;
    let holders: Vec<_> =
        Node::ALL.into_iter().map(|node| Stored::find(fabric, node, old)).collect::<Result<_>>()?;
    host.fill(new)?;
    ensure!(fabric.healthy(name)?["integrity"].is_null(), "the volume has checksums against its spec");

    volume.apply(json!({"replicas": 3, "checksums": true}))?;
    volume.is_sound()?;
    holders.iter().zip(10..).try_for_each(|(stored, block)| stored.damage(block, Damage::Flipped))?;
    volume.scrub()?;
    holders.iter().try_for_each(Stored::check)?;
    host.check(new, 0..BLOCKS)?;
    fabric.delete("snapshots", name)?;
    volume.delete()
}

/// Damages the only copy of a block. The loss is reported, is copied to a new replica, and ends with a write.
pub(crate) fn on_last_copy(fabric: &Fabric) -> Result<()> {
    const LOST: u64 = 77;
    let (name, tag) = ("rot-last", Tag(b"lastcopy"));
    let volume = Volume { fabric, name };
    let nqn = volume.apply(json!({"replicas": 1}))?;
    let lacks_one_block = || {
        let host = Host::connect(&nqn)?;
        expect_media_error(&host, LOST)?;
        host.check(tag, (0..BLOCKS).filter(|block| *block != LOST))?;
        volume.wait("damaged", |status| status["integrity"]["lostOffsets"] == json!([offset(LOST)]))
    };
    Host::connect(&nqn)?.fill(tag)?;
    let first = fabric.target(name)?;
    // A crash raises no alarm, and ends no protection.
    Fault::Kill.strike(fabric, first)?;
    Fault::Kill.heal(fabric, first)?;
    volume.is_sound()?;

    Stored::find(fabric, first, tag)?.damage(LOST, Damage::Flipped)?;
    lacks_one_block()?;
    volume.has_event("DataLost", &[name, &offset(LOST).to_string()])?;

    volume.apply(json!({"replicas": 2}))?;
    fabric.cluster.basalt(&["volume", "move", name])?;
    volume.wait("on its new replica", |status| status["targetNode"] != first.to_string())?;
    lacks_one_block()?;

    let host = Host::connect(&nqn)?;
    host.write(tag, LOST)?;
    host.check(tag, 0..BLOCKS)?;
    volume.shows(&[("lostBlocks", 0)])?;
    volume.scrub()?;
    volume.delete()
}

/// Writes volumes of one and two replicas, lets their regions close, and opens them again by writes to
/// neighbours. Then it kills all daemons, and damages the old data.
pub(crate) fn after_a_crash(fabric: &Fabric) -> Result<()> {
    // Blocks that are damaged on the first replica alone, and on all.
    const ONE: u64 = 11;
    const ALL: u64 = 99;
    let (frozen, single, pair, near) =
        (Tag(b"snapped!"), Tag(b"solitary"), Tag(b"twocopys"), Tag(b"neighbor"));
    let [lone, both, neighbour] = ["rot-lone", "rot-both", "rot-near"].map(|name| Volume { fabric, name });
    let nqns = [lone.apply(json!({"replicas": 1}))?, both.apply(json!({"replicas": 2}))?];
    let neighbour_nqn = neighbour.apply(json!({"replicas": 3}))?;
    Host::connect(&nqns[0])?.fill(frozen)?;
    fabric.apply("Snapshot", lone.name, &json!({"volume": lone.name}))?;
    fabric.cluster.wait("snapshots", lone.name, DEADLINE, "ready", |it| it["status"]["phase"] == "Ready")?;
    Host::connect(&nqns[0])?.fill(single)?;
    Host::connect(&nqns[1])?.fill(pair)?;
    Host::connect(&neighbour_nqn)?.fill(near)?;
    let (home, first) = (fabric.target(lone.name)?, fabric.target(both.name)?);
    let replicas = fabric.healthy(both.name)?["replicas"].to_string();
    let second = Node::ALL.into_iter().find(|node| *node != first && replicas.contains(&node.to_string()));
    let second = second.context("no second replica")?;
    let stored = [(home, frozen), (home, single), (first, pair), (second, pair)];
    let stored =
        stored.into_iter().map(|(node, tag)| Stored::find(fabric, node, tag)).collect::<Result<Vec<_>>>()?;

    pause("an idle region closes within this time", Duration::from_secs(30));
    Host::connect(&neighbour_nqn)?.fill(near)?;
    Node::ALL.into_iter().try_for_each(|node| Fault::Kill.strike(fabric, node))?;
    stored[..3].iter().try_for_each(|stored| stored.damage(ALL, Damage::Flipped))?;
    stored[2].damage(ONE, Damage::Flipped)?;
    stored[3].damage(ALL, Damage::Misplaced)?;
    // The first replica is alone until the set version has changed, and it has looked for its suspects.
    Node::ALL
        .into_iter()
        .filter(|node| *node != second)
        .try_for_each(|node| Fault::Kill.heal(fabric, node))?;
    fabric.degraded(both.name)?;
    both.shows(&[("unverifiedBlocks", 2)])?;
    Fault::Kill.heal(fabric, second)?;

    for (volume, nqn, tag) in [(&lone, &nqns[0], single), (&both, &nqns[1], pair)] {
        fabric.healthy(volume.name)?;
        let host = Host::connect(nqn)?;
        expect_media_error(&host, ALL)?;
        host.check(tag, (0..BLOCKS).filter(|block| *block != ALL))?;
        ensure!(volume.scrub().is_err(), "the scrub of {} finds nothing", volume.name);
    }
    // The volume and its snapshot have lost one block each.
    lone.shows(&[("lostBlocks", 2)])?;
    both.shows(&[("conflictingBlocks", 1)])?;
    Host::connect(&nqns[1])?.write(pair, ALL)?;
    both.scrub()?;
    stored[2..].iter().try_for_each(Stored::check)?;
    fabric.delete("snapshots", lone.name)?;
    [lone, both, neighbour].iter().try_for_each(Volume::delete)
}

fn expect_media_error(host: &Host, block: u64) -> Result<()> {
    match host.read(block, 1).map(drop) {
        Err(BlockingError::Status { status, .. }) if status.bare() == Status::UNRECOVERED_READ => Ok(()),
        other => bail!("the read of block {block} ended with {other:?}"),
    }
}

/// Kills the target, and then all daemons, under writes. A restart resets the counts, so each is checked.
pub(crate) fn not_after_sigkill(fabric: &Fabric) -> Result<()> {
    const STEP: usize = 8;
    for (name, replicas) in [("rot-none-1", 1), ("rot-none-3", 3)] {
        let volume = Volume { fabric, name };
        let nqn = volume.apply(json!({"replicas": replicas}))?;
        let mut writers = Writers::start(&nqn)?;
        for victims in [&[fabric.target(name)?][..], &Node::ALL] {
            // Enough writes that some overwrite others.
            (0..10).try_for_each(|_| writers.go_on().map(drop))?;
            victims.iter().try_for_each(|node| Fault::Kill.strike(fabric, *node))?;
            victims.iter().try_for_each(|node| Fault::Kill.heal(fabric, *node))?;
            writers.go_on()?;
            fabric.healthy(name)?;
            volume.is_sound()?;
        }
        let (model, host) = (writers.stop()?, Host::connect(&nqn)?);
        for (block, due) in (0..).step_by(STEP).zip(model.chunks(STEP * BLOCK_BYTES)) {
            ensure!(host.read(block, STEP.try_into()?)? == due, "the blocks from {block} on are wrong");
        }
        for reason in ["CorruptionFound", "DataLost", "ReplicasDiffer"] {
            let events = volume.events(reason)?;
            ensure!(events.is_empty(), "false alarm: {events}");
        }
        volume.delete()?;
    }
    Ok(())
}

/// Damages one disk again after each repair, until its replica moves to the spare node.
pub(crate) fn evacuated(fabric: &Fabric) -> Result<()> {
    // Three replicas in the trash could not leave the pool.
    fabric.cluster.basalt(&["trash", "purge", "--all", "--wait"])?;
    let (volume, tag) = (Volume { fabric, name: "rot-disk" }, Tag(b"evacuate"));
    let host = Host::connect(&volume.apply(json!({"replicas": 2}))?)?;
    host.fill(tag)?;
    let node = fabric.target(volume.name)?;
    let (stored, node_name) = (Stored::find(fabric, node, tag)?, node.to_string());
    let wait = |what, holds: fn(&Value) -> bool| {
        fabric.cluster.wait("storagenodes", &node_name, DEADLINE, what, |object| holds(&object["status"]))
    };
    for mut blocks in [0..24, 24..48, 48..72] {
        blocks.try_for_each(|block| stored.damage(block, Damage::Flipped))?;
        volume.scrub()?;
        stored.check()?;
    }
    wait("suspected", |status| status["disks"][0]["state"] == "Suspected")?;
    wait("evacuated", |status| has_reason(status, "Evacuated"))?;
    volume.wait("off the disk", |status| !status["replicas"].to_string().contains(&node_name))?;
    fabric.healthy(volume.name)?;
    host.check(tag, 0..BLOCKS)?;
    volume.delete()?;

    // Later scenarios need the pool.
    fabric.cluster.basalt(&["drain", &node_name, "--pool=pool-0", "--cancel"])?;
    Fault::Kill.strike(fabric, node)?;
    Fault::Kill.heal(fabric, node)?;
    wait("in use again", |status| {
        status["disks"][0]["state"] == "Online" && !has_reason(status, "Evacuated")
    })?;
    Ok(())
}

fn has_reason(status: &Value, reason: &str) -> bool {
    status["conditions"].as_array().into_iter().flatten().any(|condition| condition["reason"] == reason)
}

/// Commands of a user for one Volume.
struct Volume<'a> {
    fabric: &'a Fabric,
    name: &'static str,
}

impl Volume<'_> {
    /// Applies a Volume with these fields, thin by default. Waits until it is healthy, and returns its NQN.
    fn apply(&self, mut spec: Value) -> Result<String> {
        (spec["size"], spec["thin"]) = (json!(Writers::SIZE), json!(spec["thin"] != false));
        (spec["allowedHosts"], spec["trashRetention"]) = (json!(["*"]), json!(0));
        self.fabric.apply("Volume", self.name, &spec)?;
        Ok(self.fabric.healthy(self.name)?["nqn"].as_str().context("no NQN")?.to_owned())
    }

    /// Runs a scrub to its end. It fails if blocks are lost or in conflict.
    fn scrub(&self) -> Result<()> {
        let timeout = format!("--timeout={}s", DEADLINE.as_secs());
        Ok(self.fabric.cluster.basalt(&["volume", "scrub", self.name, "--wait", &timeout]).map(drop)?)
    }

    /// Checks that a scrub finds nothing, and that all blocks are verified afterwards.
    fn is_sound(&self) -> Result<()> {
        self.scrub()?;
        // The resource may still show the state before the scrub, so the control plane is asked.
        let listed = self.fabric.cluster.basalt(&["--output=json", "volumes", self.name])?;
        let integrity = &serde_json::from_str::<Value>(&listed)?["volumes"][0]["integrity"];
        ensure!(integrity["foundBlocks"] == 0, "false alarm: {integrity}");
        self.shows(&[
            ("unverifiedBlocks", 0),
            ("foundBlocks", 0),
            ("lostBlocks", 0),
            ("conflictingBlocks", 0),
        ])
    }

    /// Waits until `status.integrity` has these counts.
    fn shows(&self, counts: &[(&str, u64)]) -> Result<()> {
        self.wait(&format!("at {counts:?}"), |status| {
            counts.iter().all(|(field, count)| status["integrity"][*field] == *count)
        })
    }

    fn wait(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
        self.fabric.cluster.wait("volumes", self.name, DEADLINE, what, |object| holds(&object["status"]))?;
        Ok(())
    }

    /// Waits for a warning with these words.
    fn has_event(&self, reason: &str, words: &[&str]) -> Result<()> {
        wait_until(&format!("an event {reason} says {words:?}"), || {
            let events = self.events(reason)?;
            ensure!(!events.is_empty() && words.iter().all(|word| events.contains(word)), "{events:?}");
            Ok(())
        })
    }

    /// Returns the messages of the warnings with this reason.
    fn events(&self, reason: &str) -> Result<String> {
        let selector =
            format!("--field-selector=involvedObject.name={},type=Warning,reason={reason}", self.name);
        let args = ["get", "events", "--all-namespaces", &selector, "--output=jsonpath={.items[*].message}"];
        Ok(succeeded("kubectl", &self.fabric.cluster.kubectl(&args, "")?)?)
    }

    fn delete(&self) -> Result<()> {
        self.fabric.healthy(self.name)?;
        self.fabric.delete("volumes", self.name)
    }
}
