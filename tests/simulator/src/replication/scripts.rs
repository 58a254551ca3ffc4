//! Scripts: episodes for the hazards of the protocol that chance would seldom put together. Each begins with
//! two members or more.

use super::episodes::Cue::{Copy, Epoch, Mark, Request, Serving, Set, Whole};
use super::episodes::Step::{self, Act, Ask, Await, Do, Inspect, Load, OneOf, Quiet, Served, Sleep, Strike};
use super::episodes::Victim::{Member, Other, Outsider, Same, Standby, Target};
use super::faults::Fault::{
    self, Blackout, ClockLeap, ControlCut, DamagedData, DelayedData, Freeze, HostAbort, HostCut,
    HungRequests, Isolation, Kill, LeaderCrash, Loss, Outage, Pause, PeersCut, PowerFailure, ReadErrors,
    Reset, Rot, SlowDisk, SlowLinks, StorageCut, SyncErrors, Termination, WriteErrors,
};
use super::users::Action::{Count, Drain, FillPool, Grow, Move, Replicas, Restore, Snapshot};
use super::world::World;
use crate::data::volume::Ask::{Discard, Flush, Write};

const CRASH: &[Fault] = &[Kill, PowerFailure];
const ABSENCE: &[Fault] = &[Kill, PowerFailure, Pause, Isolation];
const ANY_PROCESS: &[Fault] = &[Kill, PowerFailure, Pause, LeaderCrash, Outage];

const FAILOVER: Step = Served("I/O goes on after the loss of a node", 10_000);
const OUTAGE: Step = Served("I/O goes on while the control plane is down", 2_000);

const WRITE: Step = Ask(Write { fua: false });
const WRITE_ONCE: Step = Do(World::write_once);
/// Time in which the dirty marks of idle regions are cleared.
const CLEAN: Step = Sleep(4_200);

const COPY_ASIDE: Step = Do(World::copy_aside);
const RESTORE: Step = Do(World::restore_control);
const RAISE: Step = Do(World::raise_level);
const ROTATE: Step = Do(World::rotate_links);
const REKEY: Step = Await(Mark("key-replaced"));
const REGISTER: Step = Do(World::register);
const REATTACH: Step = Do(World::reattach);

/// Episode with fixed steps.
#[derive(Clone)]
pub(super) struct Script {
    pub(super) name: &'static str,
    /// Planted bugs that it is meant to show.
    pub(super) bugs: &'static [&'static str],
    pub(super) steps: &'static [Step],
}

#[rustfmt::skip]
pub(super) const SCRIPTS: &[Script] = &[
    Script {
        name: "failover",
        bugs: &["failover-keeps-epoch"],
        steps: &[Load, OneOf(ABSENCE, Target, 11_000), FAILOVER],
    },
    Script {
        name: "loss of a node for good",
        bugs: &["failover-copy-deleted-early"],
        steps: &[Load, Strike(Loss, Member, 0), FAILOVER],
    },
    Script {
        name: "outage of the control plane",
        bugs: &[],
        steps: &[Strike(Outage, Target, 6_000), Sleep(3_500), Load, OUTAGE],
    },
    Script {
        name: "drop that cannot be committed",
        bugs: &["mirror-acknowledge-before-commit", "mirror-lease-checked-only-at-submit"],
        steps: &[
            Strike(Outage, Target, 4_000), Load, Load, Strike(PeersCut, Standby, 3_000), Load, Strike(Reset, Target, 0), Sleep(20),
            Inspect,
        ],
    },
    Script {
        name: "request of a deposed target",
        bugs: &["failover-request-not-compared"],
        steps: &[Load, Strike(PeersCut, Target, 9_000), Strike(ControlCut, Target, 6_000), Load],
    },
    Script {
        name: "death in a fan-out",
        bugs: &["mirror-no-resync", "mirror-read-before-resync", "member-record-not-persisted"],
        steps: &[
            Quiet, Load, Sleep(15), Strike(DelayedData, Target, 5_000), Load, Strike(Kill, Target, 20), Await(Epoch),
            Strike(SlowLinks, Target, 3_000), Await(Serving), Inspect, Sleep(100), Inspect, Sleep(3_000), Await(Whole),
            // Now a write reaches only the target's replica. That stays a member only if all restart.
            WRITE_ONCE, Strike(PeersCut, Target, 20), WRITE_ONCE, Strike(Kill, Target, 20), Strike(Kill, Standby, 20),
            Strike(Kill, Other, 20), Await(Epoch), Await(Serving),
            // The cut holds the resync up while hosts read.
            Strike(PeersCut, Target, 300), Inspect, Sleep(200), Inspect,
        ],
    },
    Script {
        name: "death in the first write to a region",
        bugs: &["mirror-write-before-dirty-mark"],
        steps: &[Quiet, CLEAN, Strike(PeersCut, Target, 6_000), Strike(SlowDisk, Target, 100), Load, Strike(Kill, Target, 4_000)],
    },
    Script {
        name: "power failure of the target",
        bugs: &["mirror-boot-id-ignored", "member-boot-id-ignored"],
        steps: &[
            Load, Quiet, WRITE, Strike(PowerFailure, Target, 10), Await(Epoch), Await(Serving), Act(Replicas(3), Target),
            Await(Whole),
            // Now all processes restart, and only the boot id tells the intact member from the majority.
            Load, WRITE_ONCE, Strike(Kill, Standby, 10), Strike(PowerFailure, Other, 10), Strike(PowerFailure, Target, 10),
            Await(Epoch), Await(Serving), Strike(PeersCut, Target, 100), Inspect,
        ],
    },
    Script {
        name: "two failovers",
        bugs: &[],
        steps: &[Load, Load, Strike(Kill, Target, 4_000), Await(Epoch), Await(Serving), Inspect, OneOf(CRASH, Target, 1_000)],
    },
    Script {
        name: "write that hangs over a fence",
        bugs: &["member-fence-without-drain"],
        steps: &[
            Load, Sleep(15), Strike(HungRequests, Standby, 2_500), Load, Act(Move, Standby), Await(Epoch), Await(Serving),
            Load, Load, Quiet,
        ],
    },
    Script {
        name: "delayed write of an old target",
        bugs: &[],
        steps: &[Load, Strike(DelayedData, Target, 4_000), Load, OneOf(&[Reset, Kill], Target, 50)],
    },
    Script {
        name: "delayed write of a host",
        bugs: &[],
        steps: &[Load, Strike(HostCut, Target, 9_000), Load, Act(Move, Standby), Sleep(8_000), Act(Move, Standby)],
    },
    Script {
        name: "target that does not know its successor",
        bugs: &[
            "mirror-lease-never-expires", "member-lease-not-awaited", "member-pair-grant-not-awaited",
            "mirror-unanswered-pair-renewal-counts",
        ],
        steps: &[Quiet, OneOf(&[Isolation, Isolation, ControlCut], Target, 4_500), Act(Move, Standby), Await(Epoch), Await(Serving), Inspect],
    },
    Script {
        name: "deposed target of two volumes",
        bugs: &["link-unanswered-renewal-counts"],
        steps: &[
            Act(Snapshot, Target), Sleep(1_000), Act(Restore, Target), Sleep(2_500), Do(World::gather_targets), Sleep(1_000),
            Await(Mark("pair-shared")), Quiet,
            OneOf(&[Isolation, Isolation, ControlCut], Target, 4_500), Act(Move, Standby), Await(Epoch), Await(Serving), Inspect,
        ],
    },
    Script {
        name: "restart of the members under a lease",
        bugs: &["member-forgets-lease"],
        steps: &[
            Quiet, Strike(Isolation, Target, 4_500), Strike(Kill, Standby, 5), Strike(Kill, Other, 5), Sleep(230), Act(Move, Standby),
            Await(Epoch), Await(Serving), Inspect,
        ],
    },
    Script {
        name: "power failure after a flush",
        bugs: &["mirror-flush-on-one-member"],
        steps: &[Quiet, Strike(Outage, Target, 500), WRITE, Ask(Flush), Strike(PowerFailure, Standby, 10), Sleep(200), Inspect],
    },
    Script {
        name: "power failure after a write with FUA",
        bugs: &["mirror-fua-ignored", "link-fua-dropped"],
        steps: &[
            Quiet, Strike(Outage, Target, 500), Ask(Flush), Ask(Write { fua: true }), Strike(PowerFailure, Standby, 10), Sleep(200),
            Inspect,
        ],
    },
    Script {
        name: "power failure of a clean member",
        bugs: &["mirror-dirty-cleared-before-flush", "mirror-cached-write-taken-for-durable"],
        steps: &[Load, Quiet, WRITE, CLEAN, Strike(PowerFailure, Standby, 10), OneOf(&[Kill, HostAbort], Target, 300)],
    },
    Script {
        name: "power failure of all",
        bugs: &[],
        steps: &[Load, Ask(Flush), Load, Load, Quiet, Strike(Blackout, Target, 1_000)],
    },
    Script {
        name: "fault in a drop",
        bugs: &["failover-readmits-stale-replica"],
        steps: &[Load, OneOf(CRASH, Standby, 2_000), Await(Set), Load, Load, OneOf(CRASH, Target, 300)],
    },
    Script {
        name: "fault in a rebuild",
        bugs: &[
            "mirror-rebuild-skips-dirty", "mirror-stale-replica-readmitted", "mirror-rebuild-skips-unflushed-chunks",
            "mirror-compares-first-page-only",
        ],
        steps: &[Load, OneOf(CRASH, Standby, 500), Await(Set), Load, Await(Copy), Load, Load, OneOf(CRASH, Outsider, 100)],
    },
    Script {
        name: "slow rebuild",
        bugs: &["mirror-rebuild-without-range-lock", "mirror-rebuild-misses-new-writes"],
        steps: &[
            Load, Strike(Kill, Standby, 300), Await(Set), Load, Await(Copy), Strike(SlowDisk, Same, 2_000), Load, Sleep(150),
            Load, Sleep(150), Load, Sleep(150), Load, Quiet,
        ],
    },
    Script {
        name: "trim without a member",
        bugs: &["mirror-copies-one-sides-changes", "mirror-missed-writes-not-logged", "mirror-missed-chunks-not-logged"],
        steps: &[Quiet, CLEAN, Strike(Kill, Standby, 4_500), Await(Set), Ask(Discard), Load],
    },
    Script {
        name: "move without a member",
        bugs: &["mirror-handover-omits-written-chunks", "mirror-handover-hides-missed-chunks"],
        steps: &[
            Quiet, Act(Replicas(3), Target), Await(Whole), Strike(Kill, Standby, 6_000), Await(Set), Load,
            WRITE, Do(World::await_flush), Load, Strike(ControlCut, Target, 1_000),
            Act(Move, Standby), Load, Sleep(20), Load, Await(Serving),
        ],
    },
    Script {
        name: "crash after a move without a member",
        bugs: &["member-keeps-old-handover"],
        steps: &[
            Quiet, Strike(Kill, Standby, 8_000), Await(Set), WRITE, Act(Move, Standby), Await(Epoch), Await(Serving), WRITE, Load,
            Load, Sleep(100), Strike(Outage, Target, 300), Strike(Kill, Target, 5),
        ],
    },
    Script {
        name: "fault in a handover",
        bugs: &[],
        steps: &[
            Load, OneOf(&[DelayedData, SlowDisk, ControlCut], Target, 1_000), Load, Act(Move, Standby), Load,
            Await(Mark("handover-inherited")), OneOf(&[Kill, PowerFailure, Blackout, Reset], Member, 300), Load,
        ],
    },
    Script {
        name: "fault in a join",
        bugs: &["mirror-rebuild-without-flush"],
        steps: &[
            Strike(Kill, Standby, 1_500), Await(Set), Load, Quiet, WRITE, Await(Mark("join-requested")),
            OneOf(&[Reset, PowerFailure, PowerFailure], Same, 100), Load,
        ],
    },
    Script {
        name: "failing disk",
        bugs: &[],
        steps: &[Load, OneOf(&[ReadErrors, WriteErrors, SyncErrors], Member, 300), Load, Ask(Flush), Load],
    },
    Script {
        name: "damaged data",
        bugs: &[],
        steps: &[Strike(DamagedData, Target, 100), Load, Load],
    },
    Script {
        name: "host that aborts",
        bugs: &["mirror-writes-in-two-orders"],
        steps: &[Load, Strike(SlowDisk, Member, 50), Load, Load, Quiet, Strike(HostAbort, Target, 0)],
    },
    Script {
        name: "snapshot under load",
        bugs: &["mirror-snapshot-without-freeze"],
        steps: &[Load, Act(Snapshot, Target), Load, Load, Load, Load, Load, Sleep(1_000), Act(Restore, Target)],
    },
    Script {
        name: "aborted snapshot",
        bugs: &["member-keeps-aborted-snapshot"],
        steps: &[Strike(ControlCut, Standby, 2_500), Act(Snapshot, Target), Sleep(100), Load],
    },
    Script {
        name: "fault in a snapshot",
        bugs: &[],
        steps: &[Act(Snapshot, Target), Load, Await(Mark("snapshot-prepared")), OneOf(CRASH, Member, 1_000), Load],
    },
    Script {
        name: "snapshot and growth without a member",
        bugs: &[],
        steps: &[OneOf(CRASH, Standby, 2_000), Await(Set), Act(Snapshot, Target), Act(Grow, Target), Load],
    },
    Script {
        name: "full pool",
        bugs: &[],
        steps: &[Quiet, Act(Snapshot, Target), Sleep(600), Act(FillPool, Member), Sleep(600), Load, Load, Sleep(1_000)],
    },
    Script {
        name: "full pools",
        bugs: &["mirror-refused-write-stays"],
        steps: &[Quiet, Act(Snapshot, Target), Sleep(600), Act(FillPool, Standby), Act(FillPool, Other), Sleep(600), Load, Sleep(10_500), Load, Sleep(500)],
    },
    Script {
        name: "rot of metadata",
        bugs: &[],
        steps: &[Load, Strike(Rot, Member, 100)],
    },
    Script {
        name: "leap of a clock",
        bugs: &[],
        steps: &[Load, Strike(ClockLeap, Member, 2_000), Load],
    },
    Script {
        name: "fault in a change of the count",
        bugs: &[],
        steps: &[Act(Count, Target), Load, OneOf(ABSENCE, Member, 2_000), Load, Act(Count, Target), Await(Set), OneOf(CRASH, Target, 100)],
    },
    Script {
        name: "fault in a drain",
        bugs: &[],
        steps: &[Act(Snapshot, Target), Act(Drain, Member), Await(Copy), Act(Grow, Target), Load, OneOf(ABSENCE, Member, 2_000)],
    },
    Script {
        name: "rolling restart",
        bugs: &[],
        steps: &[Load, Strike(Termination, Target, 500), FAILOVER, Load, Strike(Termination, Target, 500), FAILOVER],
    },
    Script {
        name: "target that only the control plane reaches",
        bugs: &[],
        steps: &[Sleep(2_500), Load, Strike(StorageCut, Target, 14_000), Served("an isolated target gives way", 12_000)],
    },
    Script {
        name: "power failure while the intact members are cut off",
        bugs: &["mirror-overrules-intact-member", "mirror-cached-write-not-recorded"],
        steps: &[
            Quiet, Load, Load, WRITE, Strike(Isolation, Standby, 14_000), Strike(Isolation, Other, 14_000),
            Strike(PowerFailure, Target, 10), Sleep(12_500), Ask(Flush), Inspect,
        ],
    },
    Script {
        name: "power failure of the standbys while the target is cut off",
        bugs: &["mirror-verdict-overrules-intact-member"],
        steps: &[
            Quiet, Load, Load, WRITE, Do(World::rely_on_target), Strike(Isolation, Target, 9_000),
            Strike(PowerFailure, Standby, 10), Strike(PowerFailure, Other, 10), Sleep(7_500), Ask(Flush), Inspect,
        ],
    },
    Script {
        name: "power failure of all, and one never returns",
        bugs: &[],
        steps: &[Load, Load, Strike(Loss, Standby, 0), Strike(Blackout, Target, 500)],
    },
    Script {
        name: "power failure after a drop",
        bugs: &["mirror-drop-without-flush"],
        steps: &[
            Quiet, Load, Load, WRITE, Strike(Kill, Standby, 3_000), Strike(Kill, Other, 3_000), Await(Request), Sleep(8),
            Strike(PowerFailure, Target, 10),
        ],
    },
    Script {
        name: "power failure after a departure",
        bugs: &["mirror-departure-without-flush"],
        steps: &[
            Quiet, Load, Load, WRITE, Act(Replicas(1), Target), Await(Set), Strike(PowerFailure, Target, 10), Await(Whole),
            Act(Replicas(3), Target),
        ],
    },
    Script {
        name: "failed flush that a restart forgets",
        bugs: &["member-forgets-failed-flush"],
        steps: &[Quiet, Load, Sleep(15), Ask(Flush), Strike(Outage, Target, 600), Load, Load, WRITE, Do(World::lose_flush)],
    },
    Script {
        name: "paused virtual machine",
        bugs: &[],
        steps: &[Load, Strike(Freeze, Target, 6_000), Load, Await(Epoch), Await(Serving), Load, Sleep(1_000), Inspect],
    },
    Script {
        name: "restore while replicas are half built",
        bugs: &["member-relabelled-by-old-order"],
        steps: &[
            COPY_ASIDE, Act(Replicas(1), Target), Await(Whole), Act(Replicas(3), Target), Await(Whole), Act(Move, Standby), Await(Epoch),
            Load, Act(Replicas(1), Target), Await(Whole), Load, Act(Replicas(3), Target), Await(Copy), RESTORE,
        ],
    },
    Script {
        name: "restore after the roles have changed",
        bugs: &["failover-old-roles-believed", "failover-older-copy-accepted", "failover-loser-deleted"],
        steps: &[
            Act(Replicas(3), Target), Await(Whole), Strike(Kill, Standby, 1_200), Await(Set), COPY_ASIDE, Await(Whole),
            Strike(Kill, Target, 5_000), Await(Epoch), Await(Serving), Load, Load, Quiet, WRITE, Ask(Flush), Strike(Loss, Standby, 0), RESTORE,
        ],
    },
    Script {
        name: "restore that does not know the last member",
        bugs: &["failover-unknown-replica-ignored"],
        steps: &[
            Act(Replicas(1), Target), Await(Whole), COPY_ASIDE, Act(Replicas(2), Target), Await(Set), Strike(Kill, Target, 5_000),
            Await(Epoch), Await(Serving), Load, Load, Strike(ControlCut, Target, 9_000), RESTORE,
        ],
    },
    Script {
        name: "restore after a drain and growth",
        bugs: &[],
        steps: &[COPY_ASIDE, Act(Drain, Member), Act(Grow, Target), Load, Await(Set), OneOf(ABSENCE, Member, 2_000), Load, RESTORE],
    },
    Script {
        name: "restore after changes of access",
        bugs: &["failover-access-rolled-back"],
        steps: &[
            REGISTER, REATTACH, COPY_ASIDE, Strike(ControlCut, Standby, 1_800), REGISTER, REATTACH, Load, RESTORE,
            OneOf(CRASH, Member, 500),
        ],
    },
    Script {
        name: "failover in a change of access",
        bugs: &[],
        steps: &[REGISTER, REATTACH, OneOf(ABSENCE, Standby, 3_000), REGISTER, REATTACH, OneOf(ABSENCE, Target, 3_000), REATTACH, REGISTER],
    },
    Script {
        name: "recovery from the disks",
        bugs: &["failover-recovery-drops-logins"],
        steps: &[
            REGISTER, REATTACH, Act(Count, Target), Load, OneOf(CRASH, Member, 800), Await(Set), Load, Do(World::recover_from_disks),
            Load,
        ],
    },
    Script {
        name: "loss of the last member",
        bugs: &[],
        steps: &[
            Load, Strike(Kill, Standby, 4_000), Await(Set), Load, Strike(Kill, Other, 4_000), Load, Sleep(500), Load,
            Strike(Loss, Target, 0),
        ],
    },
    Script {
        name: "return from the trash",
        bugs: &[],
        steps: &[Load, OneOf(&[Kill, ControlCut], Standby, 1_500), Load, Do(World::trash), OneOf(CRASH, Member, 700), Sleep(300), Do(World::restore_volume)],
    },
    Script {
        name: "pool that stays full",
        bugs: &[],
        steps: &[
            Load, Quiet, Act(FillPool, Member), Sleep(19_000), Await(Mark("pool-relieved")), Load, Await(Copy), Load,
            OneOf(ABSENCE, Member, 2_000), Load, Sleep(3_000),
        ],
    },
    Script {
        name: "rebalance",
        bugs: &["failover-move-drops-source-early"],
        steps: &[
            Load, Do(World::rebalance), Await(Copy), Load, Sleep(300), OneOf(ANY_PROCESS, Outsider, 2_000), Load, Await(Set),
            Do(World::consider_cancelling), OneOf(ANY_PROCESS, Member, 1_000), Load,
        ],
    },
    Script {
        name: "evacuation of a worn disk",
        bugs: &[],
        steps: &[
            Load, Quiet, Do(World::wear_disk), Load, Await(Copy), Load, OneOf(ANY_PROCESS, Member, 2_000), Load,
            Do(World::finish_evacuation),
        ],
    },
    Script {
        name: "replacement of a dead disk",
        bugs: &[],
        steps: &[Load, Do(World::replace_disk), Load, Sleep(1_000), OneOf(&[Kill, LeaderCrash, Outage], Outsider, 1_000), Load],
    },
    Script {
        name: "pod on another node",
        bugs: &[],
        steps: &[
            Load, Quiet, Do(World::start_pod), Sleep(19_000), Await(Mark("follows-pod")), Load, Await(Copy), Load,
            OneOf(ANY_PROCESS, Member, 2_000), Load, Do(World::finish_pod),
        ],
    },
    Script {
        name: "move of a clone",
        bugs: &["member-clone-taken-for-origin"],
        steps: &[
            Load, Act(Snapshot, Target), Sleep(1_000), Act(Restore, Target), Sleep(2_500), Load, Ask(Discard), Load, Quiet,
            Act(Count, Target), Act(Drain, Member), Await(Mark("begins-as-origin")), Load, OneOf(ABSENCE, Member, 2_000),
        ],
    },
    Script {
        name: "crash of the target beside a full pool",
        bugs: &[],
        steps: &[Act(Snapshot, Target), Sleep(600), Act(FillPool, Standby), Sleep(600), Load, OneOf(CRASH, Target, 500), Load],
    },
];

/// Scripts that raise the feature level, or rotate the keys of links. They need no redundancy.
#[rustfmt::skip]
pub(super) const UPGRADES: &[Script] = &[
    Script {
        name: "upgrade and rotation without a fault",
        bugs: &["link-rekey-keeps-epoch", "link-rekey-keeps-key", "link-former-key-stays"],
        steps: &[Load, Do(World::upgrade_calmly), Do(World::rotate_links_calmly)],
    },
    Script {
        name: "fault in a rekey",
        bugs: &[],
        steps: &[
            Act(Snapshot, Target), Load, Sleep(300), RAISE, ROTATE, Load, REKEY,
            OneOf(&[Kill, PowerFailure, Pause, ControlCut, PeersCut, Reset, LeaderCrash], Member, 4_000), Load, Await(Serving), Load,
        ],
    },
    Script {
        name: "rekey in a rebuild",
        bugs: &[],
        steps: &[Load, OneOf(CRASH, Standby, 500), Await(Set), Load, Await(Copy), RAISE, ROTATE, Load, REKEY, Load],
    },
    Script {
        name: "rotation without a fault",
        bugs: &[],
        steps: &[Load, Do(World::rotate_links_calmly)],
    },
    Script {
        name: "start of a stopped old cluster",
        bugs: &[],
        steps: &[
            Act(Snapshot, Target), Load, Sleep(300), Load, Do(World::restart_as_old_release), Sleep(2_100),
            OneOf(&[Kill, Pause, ControlCut, LeaderCrash], Member, 12_000), REKEY, Load,
        ],
    },
    Script {
        name: "restore from before a rekey",
        bugs: &[],
        steps: &[COPY_ASIDE, RAISE, ROTATE, Load, REKEY, Load, Await(Serving), Load, RESTORE],
    },
    Script {
        name: "restore of an adopted volume from before the upgrade",
        bugs: &[],
        steps: &[
            Do(World::trash), Sleep(300), Do(World::restore_volume), Await(Whole), COPY_ASIDE, RAISE, Load,
            Sleep(1_500), RESTORE,
        ],
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_name_bugs_that_exist() {
        for bug in SCRIPTS.iter().chain(UPGRADES).flat_map(|script| script.bugs) {
            assert!(crate::catalogue::bugs().any(|(name, _)| name == *bug), "{bug} is not hunted");
        }
    }
}
