//! Faults under our own multipath host.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use basalt_e2e::fabric::{DEADLINE, Fabric, Fault, LinkFault, MEMBERS, Node, Writers};
use basalt_e2e::warnings::Warnings;
use rustix::process::Signal;
use serde_json::json;

use crate::copies;

/// Raises a volume in use from one replica to three, and strikes its nodes once in each way.
pub(crate) fn short(fabric: &Fabric) -> Result<()> {
    let name = "short";
    let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 1)?)?;
    fabric.volume(name, Writers::SIZE, 3)?;
    survive(fabric, name, &mut writers, Fault::Kill, fabric.target(name)?)?;

    fabric.apply("Snapshot", name, &json!({"volume": name}))?;
    fabric
        .cluster
        .wait("snapshots", name, DEADLINE, "ready", |object| object["status"]["phase"] == "Ready")?;
    fabric.volume(name, "48Mi", 3)?;
    survive(fabric, name, &mut writers, Fault::Pause, fabric.target(name)?.next())?;
    survive(fabric, name, &mut writers, Fault::Link(LinkFault::Mute), fabric.target(name)?)?;
    fabric.cluster.basalt(&["volume", "move", name])?;
    eprintln!("planned move: hosts waited {:.2?}", writers.go_on()?);
    fabric.healthy(name)?;
    copies::compare(fabric, name, &writers.stop()?)?;
    fabric.delete("snapshots", name)?;
    fabric.delete("volumes", name)
}

/// Strikes targets and other members in every way, for twenty minutes. Each round has a volume of its own.
pub(crate) fn long(fabric: &Fabric) -> Result<()> {
    let started = Instant::now();
    for round in (0..).take_while(|_| started.elapsed() < Duration::from_secs(20 * 60)) {
        let name = &format!("round-{round}");
        let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 3)?)?;
        let victim = || fabric.target(name).map(|target| [target, target.next()][round % 2]);
        let links = [
            LinkFault::Cut,
            LinkFault::Deaf,
            LinkFault::Mute,
            LinkFault::StorageCut,
            LinkFault::Lossy,
            LinkFault::Delayed,
        ];
        for fault in [Fault::FullDisk, Fault::Kill, Fault::Pause].into_iter().chain(links.map(Fault::Link)) {
            survive(fabric, name, &mut writers, fault, victim()?)?;
        }
        let target = fabric.target(name)?;
        survive(fabric, name, &mut writers, Fault::Link(LinkFault::CutFrom(target)), target.next())?;
        with_one_node(fabric, &mut writers, fabric.target(name)?)?;
        fabric.healthy(name)?;
        without_control_plane(fabric, &mut writers)?;
        copies::compare(fabric, name, &writers.stop()?)?;
        fabric.delete("volumes", name)?;
    }
    Ok(())
}

/// Drains the target's node under load: that of a single copy, then that of two replicas. Nothing warns.
pub(crate) fn drained(fabric: &Fabric) -> Result<()> {
    let (name, before) = ("drained", Warnings::of(&fabric.cluster)?);
    let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 1)?)?;
    for replicas in [2, 3] {
        let node = &fabric.target(name)?.to_string();
        fabric.cluster.basalt(&["drain", node])?;
        fabric.cluster.wait("volumes", name, DEADLINE, "off the drained node", |object| {
            let listed = object["status"]["replicas"].as_array();
            listed.is_some_and(|listed| listed.iter().all(|replica| replica["node"] != *node))
        })?;
        eprintln!("drain of {node}: hosts waited {:.2?}", writers.go_on()?);
        fabric.cluster.basalt(&["drain", node, "--cancel"])?;
        fabric.volume(name, Writers::SIZE, replicas)?;
    }
    Warnings::of(&fabric.cluster)?.check_since(&before)?;
    copies::compare(fabric, name, &writers.stop()?)?;
    fabric.delete("volumes", name)
}

/// Checks that I/O goes on while a fault lasts, and that redundancy returns after it.
fn survive(fabric: &Fabric, volume: &str, writers: &mut Writers, fault: Fault, node: Node) -> Result<()> {
    let started = Instant::now();
    let waited =
        fabric.outage(volume, writers, fault, node).with_context(|| format!("{fault:?} of {node}"))?;
    eprintln!("{fault:?} of {node}: hosts waited {waited:.2?}; healthy after {:.1?}", started.elapsed());
    Ok(())
}

/// Kills the target and another member at once.
fn with_one_node(fabric: &Fabric, writers: &mut Writers, target: Node) -> Result<()> {
    let dead = [target, target.next()];
    dead.into_iter().try_for_each(|node| Fault::Kill.strike(fabric, node))?;
    eprintln!("two nodes killed: hosts waited {:.2?}", writers.go_on()?);
    dead.into_iter().try_for_each(|node| Fault::Kill.heal(fabric, node))
}

/// Checks that I/O goes on without a control plane, for the length of several leases.
fn without_control_plane(fabric: &Fabric, writers: &mut Writers) -> Result<()> {
    MEMBERS.iter().try_for_each(|member| fabric.signal(member, Signal::KILL))?;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(8) {
        writers.go_on()?;
    }
    MEMBERS.iter().try_for_each(|member| fabric.restart(member))
}
