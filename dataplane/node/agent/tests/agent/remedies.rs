//! Problems of pools, disks and volumes end when a user does what their remedies say.

use basalt_agent::{DesiredNode, DesiredVolume, NodeReport, Reason, VolumeHealth};
use basalt_lvol::id::{Epoch, Generation};
use basalt_reactor::DiskError;

use crate::node::{Node, eventually, on_disks, settled, wanted, with_one_volume, with_volume};
use crate::support::{Bytes, MIB, ram, run};

/// Change of the machine or of its desired state.
type Step = fn(&Node, &mut DesiredNode);

/// Reason, its cause, and the action that its remedy asks for. Each case begins with volume 1 on `/disk`,
/// the blank disk `/spare`, and a file system on `/xfs`.
const CASES: &[(Reason, Step, Step)] = &[
    (
        Reason::DiskTooSmall,
        |node, state| {
            node.disks.borrow_mut().insert("/small".into(), Ok(ram(MIB)));
            name_second_pool(state, "/small");
        },
        |_, state| name_second_pool(state, "/spare"),
    ),
    (
        Reason::DiskHoldsForeignData,
        |_, state| name_second_pool(state, "/xfs"),
        |_, state| name_second_pool(state, "/spare"),
    ),
    (
        Reason::DiskFailed,
        |node, state| {
            node.disks.borrow_mut().insert("/spare".into(), Err(DiskError::PermissionDenied));
            name_second_pool(state, "/spare");
        },
        |node, _| drop(node.disks.borrow_mut().insert("/spare".into(), Ok(ram(32 * MIB)))),
    ),
    (
        Reason::PoolUnknown,
        |_, state| state.volumes.push(DesiredVolume { pool: "second".into(), ..wanted(2, MIB) }),
        |_, state| name_second_pool(state, "/spare"),
    ),
    (Reason::Fenced, |_, state| set_incarnation(state, 0), |_, state| set_incarnation(state, 2)),
];

fn name_second_pool(state: &mut DesiredNode, disk: &str) {
    let mut pool = on_disks(1, None, &[disk]).pools.remove(0);
    pool.name = "second".into();
    state.pools.truncate(1);
    state.pools.push(pool);
}

/// Gives the volume the epoch of a control plane that has had this many lives. A recovery begins a new one.
fn set_incarnation(state: &mut DesiredNode, incarnation: u64) {
    let volume = &mut state.volumes[0];
    volume.epoch = Epoch { incarnation, counter: 1 };
    volume.generation = Generation(volume.generation.0 + 1);
}

fn reasons(report: &NodeReport) -> Vec<Reason> {
    let pools = report.pools.iter().flat_map(|pool| &pool.problem);
    let disks = report.pools.iter().flat_map(|pool| &pool.disks).flat_map(|disk| &disk.problem);
    let volumes = report.volumes.iter().filter_map(|volume| match &volume.health {
        VolumeHealth::Unavailable(problem) | VolumeHealth::Faulted(problem) => Some(problem),
        VolumeHealth::Creating | VolumeHealth::Online => volume.shortfall.as_ref(),
    });
    report.problems.iter().chain(pools).chain(disks).chain(volumes).map(|problem| problem.reason).collect()
}

#[test]
fn following_its_remedy_clears_each_problem() {
    for &(reason, cause, action) in CASES {
        run(1, move |handle| async move {
            let ((node, agent, id), xfs) = (with_one_volume(&handle).await, ram(32 * MIB));
            let mut sector = [0; 4096];
            sector[..4].copy_from_slice(b"XFSB");
            Bytes::open(&handle, &*xfs).write(0, &sector).await.unwrap();
            node.disks.borrow_mut().insert("/xfs".into(), Ok(xfs));
            node.disks.borrow_mut().insert("/spare".into(), Ok(ram(32 * MIB)));
            let mut state = with_volume(2, id, &["/disk"]);
            cause(&node, &mut state);
            agent.apply(state.clone()).await.unwrap();
            let found = reasons(&settled(&handle, &agent).await);
            assert!(found.contains(&reason), "{reason:?}: {found:?}");

            action(&node, &mut state);
            state.revision.index += 1;
            agent.apply(state).await.unwrap();
            settled(&handle, &agent).await;
            let is_well = |report: &NodeReport| {
                reasons(report).is_empty()
                    && report.volumes.iter().all(|it| it.health == VolumeHealth::Online)
            };
            eventually(&handle, &agent, is_well).await;
        });
    }
}
