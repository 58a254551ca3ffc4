# Alert rules of Basalt. `promtool test rules dashboards/tests/alerts.yaml` shows when each fires and when it does not.
# A summary looks the claim of its volume up, so that no alert depends on that series or changes its labels with it.
groups:
- name: basalt-control-plane
  rules:
  - alert: BasaltNoLeader
    expr: (max(basalt_control_has_leader) or vector(0)) == 0
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: The control plane has no leader
      description: >-
        Nothing can be created, changed or moved. Volumes that are served go on. A majority of the members must run and
        reach each other; when their disks are lost, see `basalt-control recover`.
  - alert: BasaltMemberDown
    expr: count(basalt_control_term) < max(basalt_control_members)
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: '{{ $value }} members of the control plane answer, fewer than there are'
      description: Start the member that is gone, or replace it if its disk is lost, before another one goes.
  - alert: BasaltMemberRefused
    expr: basalt_control_refused == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.instance }} is refused by the other members'
      description: >-
        It was removed from the group, or its disk belongs to another cluster. Its log says which. Never start it again with
        this disk; add a new member with an empty one.
  - alert: BasaltMemberBehind
    expr: basalt_control_commit_index - basalt_control_applied_index > 1000
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} is {{ $value }} entries behind'
      description: The member is overloaded, or its disk is slow.
  - alert: BasaltLeaderChanges
    expr: max(basalt_control_term) - max(basalt_control_term offset 10m) > 3
    labels: {severity: warning}
    annotations:
      summary: The leader of the control plane changed {{ $value }} times in 10 minutes
      description: Members lose each other, or are stalled by slow disks or too little processor time.
  - alert: BasaltLogSlow
    expr: histogram_quantile(0.99, sum by (le, instance) (rate(basalt_control_turn_seconds_bucket[5m]))) > 0.25
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'A turn of {{ $labels.instance }} takes {{ $value | humanizeDuration }} (p99)'
      description: The disk of its log syncs too slowly; elections will follow.
- name: basalt-data-plane
  rules:
  - alert: BasaltNodeDown
    expr: max by (node) (basalt_node_up) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'Node {{ $labels.node }} is not connected to the control plane'
      description: >-
        Its volumes may be served still, but nothing is known of them. See that the machine runs, that basaltd runs on it, and
        what its log says. `kubectl get bsn {{ $labels.node }} -o wide`
  - alert: BasaltDrainBlocked
    expr: max by (node) (basalt_node_drain_blocked) == 1
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: 'The drain of node {{ $labels.node }} has been blocked for 30 minutes'
      description: The node is cordoned, and must not stop. `kubectl basalt status` names the volume or member, and the remedy.
  - alert: BasaltReleasedNodeNeeded
    expr: max by (node) (basalt_node_drain_blocked * basalt_node_released) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'Node {{ $labels.node }} was released for a drain, and is needed again'
      description: Do not stop it, or bring it back. `kubectl basalt status` names the volume or member that needs it.
  - alert: BasaltPoolNotOnline
    expr: max by (node, pool) (basalt_node_pool_online) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'Pool {{ $labels.pool }} of node {{ $labels.node }} is not in service'
      description: A disk is missing or faulty. `kubectl get bsn {{ $labels.node }} -o wide` says which.
  - alert: BasaltPoolNearFull
    expr: >-
      max by (node, pool) (basalt_node_pool_committed_bytes) / max by (node, pool) (basalt_node_pool_capacity_bytes) > 0.85
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'Pool {{ $labels.pool }} of node {{ $labels.node }} is promised to {{ $value | humanizePercentage }}'
      description: New volumes will soon find no room. Add a pool or a node, or delete volumes.
  - alert: BasaltQuotaNearlyUsed
    expr: >-
      max by (claim_namespace) (basalt_namespace_used_bytes) / (max by (claim_namespace) (basalt_namespace_quota_bytes) > 0) > 0.9
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'Namespace {{ $labels.claim_namespace }} uses {{ $value | humanizePercentage }} of its quota'
      description: >-
        New claims, growth and snapshots that do not fit are refused. Writes go on. Delete snapshots or claims, or raise
        the quota with `kubectl basalt quota set`.
  # A pool whose volumes have all their space already may be as full as it likes.
  - alert: BasaltPoolSpaceLow
    expr: >-
      (basalt_pool_used_bytes / basalt_pool_capacity_bytes > 0.85
      and on (instance, pool) (basalt_pool_provisioned_bytes > basalt_pool_used_bytes or basalt_pool_snapshots > 0))
      * on (instance) group_left (node) basalt_daemon_node_info
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'Pool {{ $labels.pool }} of node {{ $labels.node }} is {{ $value | humanizePercentage }} full'
      description: >-
        Its volumes may still want space. At 95 % first writes are refused (Capacity Exceeded), at 90 % rebuilds onto it stop. Trim file
        systems, delete snapshots or volumes, or grow the pool.
  - alert: BasaltPoolFull
    expr: >-
      ((basalt_pool_full == 1)
      and on (instance, pool) (basalt_pool_provisioned_bytes > basalt_pool_used_bytes or basalt_pool_snapshots > 0))
      * on (instance) group_left (node) basalt_daemon_node_info
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'Pool {{ $labels.pool }} of node {{ $labels.node }} has no space for first writes'
      description: >-
        Hosts get Capacity Exceeded where a thin volume has no space yet, and for its first write after a snapshot. Overwrites and reads
        go on. Deleting and trimming work: do that, or grow the pool.
  - alert: BasaltPoolReserveMissing
    expr: basalt_pool_reserve_missing_bytes * on (instance) group_left (node) basalt_daemon_node_info > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'Pool {{ $labels.pool }} of node {{ $labels.node }} cannot cover its thick volumes'
      description: Overwrites of thick volumes with snapshots may fail. Delete snapshots or volumes, trim file systems, or grow the pool.
  - alert: BasaltPoolMetadataLow
    expr: >-
      basalt_pool_metadata_used_bytes / basalt_pool_metadata_capacity_bytes
      * on (instance) group_left (node) basalt_daemon_node_info > 0.85
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'Metadata of pool {{ $labels.pool }} of node {{ $labels.node }} is {{ $value | humanizePercentage }} full'
      description: Many snapshots or scattered writes. Delete snapshots, or grow the pool.
  - alert: BasaltPoolMetadataDamaged
    expr: basalt_pool_scrub_open_findings * on (instance) group_left (node) basalt_daemon_node_info > 0
    labels: {severity: critical}
    annotations:
      summary: 'Metadata of pool {{ $labels.pool }} of node {{ $labels.node }} is damaged'
      description: >-
        A scrub found it and could not make it good; volumes are served as long as the daemon runs. The daemon's log and
        `kubectl get bsn {{ $labels.node }} -o wide` say what it is. Copy the data elsewhere before the daemon is restarted.
  - alert: BasaltPoolMetadataRots
    expr: >-
      sum by (instance, pool) (increase(basalt_pool_scrub_repairs_total[1h]))
      * on (instance) group_left (node) basalt_daemon_node_info > 0
    labels: {severity: warning}
    annotations:
      summary: 'A disk of pool {{ $labels.pool }} of node {{ $labels.node }} does not keep what was written'
      description: >-
        A scrub found metadata that had changed and made it good. Data may have changed too, so scrub the pool's volumes.
        See the daemon's log for the disk, and replace it.
  - alert: BasaltCacheLost
    expr: >-
      (max by (instance, pool) (basalt_cache_state{state="lost"}) == 1)
      * on (instance) group_left (node) basalt_daemon_node_info
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'The cache of pool {{ $labels.pool }} of node {{ $labels.node }} is lost with dirty data'
      description: The pool serves nothing. Bring the cache disks back, or abandon the pool.
  - alert: BasaltCacheOffline
    expr: >-
      (max by (instance, pool) (basalt_cache_state{state="offline"}) == 1)
      * on (instance) group_left (node) basalt_daemon_node_info
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'The cache of pool {{ $labels.pool }} of node {{ $labels.node }} is offline'
      description: The pool serves from its slow disks. `kubectl basalt status` says why.
  - alert: BasaltCacheNotCleaned
    expr: >-
      (basalt_cache_dirty_bytes > 0 and increase(basalt_cache_cleaned_bytes_total[5m]) == 0
      and on (instance, pool) (basalt_cache_dirty_bytes > 0.9 * basalt_cache_dirty_limit_bytes
      or basalt_cache_state{state="draining"} == 1)
      unless on (instance, pool) basalt_cache_state{state="lost"} == 1)
      * on (instance) group_left (node) basalt_daemon_node_info
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'The cache of pool {{ $labels.pool }} of node {{ $labels.node }} is not being cleaned'
      description: Dirty data is due, and none reaches the slow disks. Check them and the daemon's log.
  - alert: BasaltCacheDirtyLimitReached
    expr: >-
      (basalt_cache_dirty_bytes > 0.9 * basalt_cache_dirty_limit_bytes
      and on (instance, pool) basalt_cache_state{state="online"} == 1)
      * on (instance) group_left (node) basalt_daemon_node_info
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: 'The cache of pool {{ $labels.pool }} of node {{ $labels.node }} stays at its dirty limit'
      description: Hosts write faster than the slow disks take the data. Add disks, or move volumes away.
  - alert: BasaltDiskErrors
    expr: >-
      sum by (instance, disk) (increase(basalt_disk_io_errors_total[5m]))
      * on (instance) group_left (node) basalt_daemon_node_info > 0
    labels: {severity: warning}
    annotations:
      summary: 'Requests to disk {{ $labels.disk }} of node {{ $labels.node }} fail'
      description: See the kernel's log there, and `kubectl get bsn {{ $labels.node }} -o wide`. Volumes with one replica have no second copy.
  - alert: BasaltVolumeNotServed
    expr: max by (volume, node) (basalt_volume_online) == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: 'Volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} on node {{ $labels.node }} is not served'
      description: Its hosts wait. `kubectl get bv {{ $labels.volume }} -o wide` says why.
  - alert: BasaltVolumeOutOfSpace
    expr: max by (volume) (basalt_volume_out_of_space) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'Writes to volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} that need new space are refused'
      description: The pool of one of its replicas is full. `kubectl describe bv {{ $labels.volume }}` says which. Hosts get errors unless the volume can go on without that replica.
  - alert: BasaltVolumeFaulted
    expr: sum(basalt_volumes{phase="Faulted"}) > 0
    labels: {severity: critical}
    annotations:
      summary: '{{ $value }} volumes have lost data'
      description: '`kubectl get bv -o wide` says which and why.'
  - alert: BasaltVolumeErrors
    # Without the control plane nobody knows the volume's name; its id must do then.
    expr: >-
      sum by (volume_id) (increase(basalt_volume_io_errors_total[5m]))
      * on (volume_id) group_left (volume) max by (volume_id, volume) (basalt_volume_info) > 0
      or on (volume_id) sum by (volume_id) (increase(basalt_volume_io_errors_total[5m])) > 0
    labels: {severity: critical}
    annotations:
      summary: 'Requests of hosts to volume {{ or $labels.volume $labels.volume_id }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} fail'
      description: >-
        A disk below the volume fails or is gone. Hosts were told; what was acknowledged is not concerned. See the kernel's log
        on the volume's node for the disk, and `kubectl get bsn -o wide`.
  - alert: BasaltReactorSaturated
    expr: >-
      rate(basalt_reactor_busy_seconds_total[5m])
      / (rate(basalt_reactor_busy_seconds_total[5m]) + rate(basalt_reactor_idle_seconds_total[5m])) > 0.95
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'The reactor of {{ $labels.instance }} is busy all the time'
      description: The core is the limit. Give the node more cores, or place new volumes elsewhere.
  - alert: BasaltConnectionsRefused
    expr: rate(basalt_target_connections_refused_total[5m]) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} refuses connections of hosts because of a limit'
      description: A host opens too many queues, or does not close the ones that it leaves.
- name: basalt-replication
  rules:
  - alert: BasaltVolumeDegraded
    expr: max by (volume) (basalt_volume_replicas_in_sync) < max by (volume) (basalt_volume_replicas_wanted)
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: 'Volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} has lacked a replica for 30 minutes'
      description: A rebuild is slow, or no node can take a replica. `kubectl basalt volume show {{ $labels.volume }}` says which.
  - alert: BasaltVolumeNoRedundancy
    expr: max by (volume) (basalt_volume_replicas_in_sync) < 2 and max by (volume) (basalt_volume_replicas_wanted) > 1
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: 'Volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} has no second replica in sync'
      description: One more failure stops it, or loses its data. Stop no node before `kubectl basalt volume show {{ $labels.volume }}` lists two.
  - alert: BasaltVolumeBelowMinInSync
    expr: max by (volume) (basalt_volume_replicas_in_sync) < (max by (volume) (basalt_volume_replicas_min_in_sync) > 1)
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'Writes to volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} wait for a replica'
      description: Fewer replicas are in sync than its minInSync. Bring one back or lower that number; `kubectl basalt volume show {{ $labels.volume }}` lists them.
  - alert: BasaltRebuildStalled
    expr: >-
      max by (volume) (basalt_volume_replicas_rebuilding) > 0
      unless on (volume) sum by (volume_id) (increase(basalt_mirror_rebuilt_bytes_total[5m]))
      * on (volume_id) group_left (volume) max by (volume_id, volume) (basalt_volume_info) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'The rebuild of volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} copies nothing'
      description: The target cannot reach or write the replica. `kubectl basalt volume show {{ $labels.volume }}` has the last failure.
  - alert: BasaltEpochChurn
    expr: changes(max by (volume) (basalt_volume_epoch)[15m:15s]) > 5
    labels: {severity: warning}
    annotations:
      summary: 'The target of volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} changed {{ $value }} times in 15 minutes'
      description: Hosts wait at each change. A daemon restarts, or a link comes and goes; `kubectl describe bv {{ $labels.volume }}` has the events.
- name: basalt-integrity
  rules:
  # The second term is for a counter that is above 0 at its first scrape.
  - alert: BasaltCorruptionFound
    expr: >-
      (increase(basalt_disk_checksum_errors_total[1h]) > 0
      or (basalt_disk_checksum_errors_total > 0 unless last_over_time(basalt_disk_checksum_errors_total[1h] offset 1h)))
      * on (instance) group_left (node) basalt_daemon_node_info
    labels: {severity: warning}
    annotations:
      summary: 'Disk {{ $labels.disk }} of node {{ $labels.node }} has returned corrupt data'
      description: No host got it. Scrub the volumes of its pool. See docs/operate/corruption.md#corruption-was-found.
  - alert: BasaltDataLost
    expr: max by (volume) (basalt_volume_blocks_lost) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'Volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} or its snapshots have lost blocks'
      description: Reads of them fail. The volume's status has the remedy. See docs/operate/corruption.md#blocks-are-lost.
  - alert: BasaltSnapshotDataLost
    expr: max(basalt_orphaned_snapshot_blocks_lost) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: Snapshots of deleted volumes have lost blocks
      description: '`kubectl basalt status` names them. See docs/operate/corruption.md#blocks-are-lost.'
  - alert: BasaltReplicasDiffer
    expr: max by (volume) (basalt_volume_blocks_conflicting) > 0
    labels: {severity: critical}
    annotations:
      summary: 'The replicas of volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} differ'
      description: Reads of these blocks fail. Restore their data. See docs/operate/corruption.md#replicas-differ.
  - alert: BasaltScrubOverdue
    expr: max by (volume) (basalt_volume_scrub_overdue) == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: 'No scrub of volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} has ended for two intervals'
      description: Corruption may go unnoticed. See docs/operate/corruption.md#a-scrub-is-overdue.
- name: basalt-operator
  rules:
  - alert: BasaltOperatorNotLeading
    # The control plane counts the problems only if its nodes have no operator.
    expr: (sum(basalt_operator_leader) or vector(0)) == 0 unless on () (basalt_problems and on (instance) basalt_node_up)
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: No operator leads
      description: >-
        Objects are stored and nothing is done about them. See that the operator runs and that it reaches the apiserver: its
        /readyz says what it waits for.
  - alert: BasaltTwoOperatorsLead
    expr: sum(basalt_operator_leader) > 1
    for: 30s
    labels: {severity: warning}
    annotations:
      summary: '{{ $value }} operators say that they lead'
      description: They use different leases or different apiservers. Two operators of one cluster must share a lease.
  - alert: BasaltOperatorWithoutControlPlane
    expr: max(basalt_operator_control_plane_connected) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: The operator does not reach the control plane
      description: Statuses show what was seen last. /readyz of the operator says why.
  - alert: BasaltReconcileErrors
    expr: sum by (kind) (rate(basalt_operator_reconciles_total{result="error"}[5m])) > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'Reconciliations of {{ $labels.kind }} objects fail'
      description: The apiserver does not take what the operator writes. Its log says why.
  - alert: BasaltObjectsWait
    expr: sum(basalt_operator_waiting_objects) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: '{{ $value }} objects cannot be put into effect'
      description: '`kubectl get basalt` shows which; their conditions say why.'
- name: basalt-problems
  rules:
  - alert: BasaltProblem
    expr: sum by (reason) (basalt_problems) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'The cluster has a problem with the reason {{ $labels.reason }}'
      description: '`kubectl basalt status` names its cause, what it affects, and the remedy.'
- name: basalt-shares
  rules:
  - alert: BasaltShareDown
    expr: max by (volume) (basalt_share_serving) == 0 and on (volume) basalt_share_clients > 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: 'The NFS server of volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} does not serve'
      description: The I/O of its pods waits. See docs/guide/shares.md#troubleshooting.
- name: basalt-schedules
  rules:
  - alert: BasaltScheduleLate
    expr: time() - max by (schedule) (basalt_schedule_next_run_timestamp_seconds) > 600
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: 'A run of schedule {{ $labels.schedule }} is more than 10 minutes late'
      description: The run has not begun. See docs/operate/schedules.md#a-schedule-is-late.
  - alert: BasaltScheduleFailing
    expr: max by (schedule) (basalt_schedule_last_run_failed) == 1 unless on (schedule) basalt_schedule_suspended == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'The last run of schedule {{ $labels.schedule }} has failed'
      description: Some volumes were not snapshotted, backed up or trimmed. See docs/operate/schedules.md#a-run-has-failed.
  - alert: BasaltScheduleNotReady
    expr: max by (schedule) (basalt_schedule_ready) == 0 unless on (schedule) basalt_schedule_suspended == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'Schedule {{ $labels.schedule }} cannot run'
      description: Its condition Ready says why. See docs/operate/schedules.md#a-schedule-is-not-ready.
- name: basalt-backups
  rules:
  - alert: BasaltBackupTargetUnavailable
    expr: max by (target) (basalt_backup_target_ready) == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'Backup target {{ $labels.target }} cannot be used'
      description: Backups and restores wait. See docs/operate/backups.md#a-target-is-unavailable.
  - alert: BasaltBackupFailing
    expr: max by (target, volume) (basalt_backup_failing) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'The newest backup of volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} to {{ $labels.target }} fails'
      description: Its condition Ready says why. See docs/operate/backups.md#a-backup-fails.
  - alert: BasaltBackupDamaged
    expr: max by (target) (basalt_backups_damaged + basalt_backups_unreadable) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'Backups in {{ $labels.target }} are damaged, missing or unreadable'
      description: Their conditions say why. See docs/operate/backups.md#a-backup-is-damaged.
  - alert: BasaltBackupLate
    expr: time() - max by (target, volume) (basalt_backup_unfinished_since_timestamp_seconds != 0) > 6 * 3600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'A backup of volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} to {{ $labels.target }} is unfinished after 6 hours'
      description: It is slow, or waits. See docs/operate/backups.md#a-backup-is-late.
  - alert: BasaltRestoreFailing
    expr: max by (target, volume) (basalt_restore_failing) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'Volume {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} cannot fetch its backup from {{ $labels.target }}'
      description: Its status.restore says why. See docs/operate/backups.md#a-restore-fails.
  - alert: BasaltStandbyOld
    expr: time() - max by (target, volume) (basalt_standby_data_timestamp_seconds != 0) > 30 * 3600 or max by (target, volume) (basalt_standby_data_timestamp_seconds) > time() + 3600
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'The data of standby {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} is more than 30 hours old, or dated in the future'
      description: A promotion loses all later writes. See docs/operate/backups.md#a-standby-is-old.
  - alert: BasaltStandbyEmpty
    expr: max by (target, volume) (basalt_standby_data_timestamp_seconds) == 0
    for: 6h
    labels: {severity: warning}
    annotations:
      summary: 'Standby {{ $labels.volume }}{{ with printf "basalt_volume_info{volume=%q,claim=~`.+`}" $labels.volume | query }} (claim {{ first . | label "claim" }}){{ end }} has had no data for 6 hours'
      description: It cannot be promoted. See docs/operate/backups.md#a-standby-is-old.
- name: basalt-keys
  rules:
  - alert: BasaltKeyUnavailable
    expr: max(basalt_operator_keys_unavailable) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: The operator cannot unwrap the keys of encrypted volumes
      description: A restart locks them. See docs/guide/encryption.md#a-wrapping-key-is-lost.
