# promtool test rules dashboards/tests/alerts.yaml
rule_files: [../rules/basalt.yaml]
evaluation_interval: 15s
tests:
- name: a drain that is blocked, one that ends, and a released node that is needed
  interval: 1m
  input_series:
  - {series: 'basalt_node_drain_blocked{node="blocked"}', values: '1x40'}
  - {series: 'basalt_node_released{node="blocked"}', values: '0x40'}
  - {series: 'basalt_node_drain_blocked{node="needed"}', values: '1x10 0x20 1x9'}
  - {series: 'basalt_node_released{node="needed"}', values: '0x10 1x30'}
  alert_rule_test:
  - {alertname: BasaltDrainBlocked, eval_time: 29m, exp_alerts: []}
  - {alertname: BasaltReleasedNodeNeeded, eval_time: 29m, exp_alerts: []}
  - eval_time: 36m
    alertname: BasaltDrainBlocked
    exp_alerts:
    - exp_labels: {severity: warning, node: blocked}
      exp_annotations:
        summary: The drain of node blocked has been blocked for 30 minutes
        description: The node is cordoned, and must not stop. `kubectl basalt status` names the volume or member, and the remedy.
  - eval_time: 36m
    alertname: BasaltReleasedNodeNeeded
    exp_alerts:
    - exp_labels: {severity: critical, node: needed}
      exp_annotations:
        summary: Node needed was released for a drain, and is needed again
        description: Do not stop it, or bring it back. `kubectl basalt status` names the volume or member that needs it.
- name: all is well, nothing fires
  interval: 15s
  input_series:
  - {series: 'basalt_control_has_leader{instance="a"}', values: '1x200'}
  - {series: 'basalt_control_term{instance="a"}', values: '2x200'}
  - {series: 'basalt_control_members{instance="a"}', values: '1x200'}
  - {series: 'basalt_control_refused{instance="a"}', values: '0x200'}
  - {series: 'basalt_control_commit_index{instance="a"}', values: '100+10x200'}
  - {series: 'basalt_control_applied_index{instance="a"}', values: '95+10x200'}
  - {series: 'basalt_control_turn_seconds_bucket{instance="a",le="0.1"}', values: '0+10x200'}
  - {series: 'basalt_control_turn_seconds_bucket{instance="a",le="+Inf"}', values: '0+10x200'}
  - {series: 'basalt_node_up{node="n"}', values: '1x200'}
  - {series: 'basalt_node_pool_online{node="n",pool="p"}', values: '1x200'}
  - {series: 'basalt_node_pool_capacity_bytes{node="n",pool="p"}', values: '100x200'}
  - {series: 'basalt_node_pool_committed_bytes{node="n",pool="p"}', values: '85x200'}
  - {series: 'basalt_daemon_node_info{instance="d",node="n"}', values: '1x200'}
  - {series: 'basalt_pool_capacity_bytes{instance="d",pool="p"}', values: '100x200'}
  - {series: 'basalt_pool_used_bytes{instance="d",pool="p"}', values: '85x200'}
  - {series: 'basalt_pool_provisioned_bytes{instance="d",pool="p"}', values: '300x200'}
  - {series: 'basalt_pool_snapshots{instance="d",pool="p"}', values: '3x200'}
  - {series: 'basalt_pool_full{instance="d",pool="p"}', values: '0x200'}
  - {series: 'basalt_pool_reserve_missing_bytes{instance="d",pool="p"}', values: '0x200'}
  - {series: 'basalt_pool_capacity_bytes{instance="d",pool="thick"}', values: '100x200'}
  - {series: 'basalt_pool_used_bytes{instance="d",pool="thick"}', values: '100x200'}
  - {series: 'basalt_pool_provisioned_bytes{instance="d",pool="thick"}', values: '100x200'}
  - {series: 'basalt_pool_snapshots{instance="d",pool="thick"}', values: '0x200'}
  - {series: 'basalt_pool_full{instance="d",pool="thick"}', values: '1x200'}
  - {series: 'basalt_pool_metadata_capacity_bytes{instance="d",pool="p"}', values: '100x200'}
  - {series: 'basalt_pool_metadata_used_bytes{instance="d",pool="p"}', values: '85x200'}
  - {series: 'basalt_pool_scrub_open_findings{instance="d",pool="p"}', values: '0x200'}
  - {series: 'basalt_pool_scrub_repairs_total{instance="d",pool="p"}', values: '3x200'}
  - {series: 'basalt_disk_io_errors_total{instance="d",disk="/x",kind="read"}', values: '7x200'}
  - {series: 'basalt_volume_online{volume="v",node="n"}', values: '1x200'}
  - {series: 'basalt_volumes{phase="Faulted"}', values: '0x200'}
  - {series: 'basalt_volume_info{volume="v",node="n",volume_id="i"}', values: '1x200'}
  - {series: 'basalt_volume_io_errors_total{instance="d",volume_id="i",kind="read"}', values: '7x200'}
  - {series: 'basalt_volume_io_errors_total{instance="d",volume_id="i",kind="write"}', values: '0x200'}
  - {series: 'basalt_reactor_busy_seconds_total{instance="d"}', values: '0+10x200'}
  - {series: 'basalt_reactor_idle_seconds_total{instance="d"}', values: '0+5x200'}
  - {series: 'basalt_target_connections_refused_total{instance="d"}', values: '3x200'}
  - {series: 'basalt_operator_leader{instance="o"}', values: '1x200'}
  - {series: 'basalt_operator_leader{instance="p"}', values: '0x200'}
  - {series: 'basalt_operator_control_plane_connected{instance="o"}', values: '1x200'}
  - {series: 'basalt_operator_reconciles_total{kind="volume",result="error"}', values: '7x200'}
  - {series: 'basalt_operator_waiting_objects{instance="o"}', values: '0x200'}
  promql_expr_test:
  - {expr: 'ALERTS', eval_time: 45m, exp_samples: []}

- name: the control plane is gone
  interval: 15s
  input_series:
  - {series: 'basalt_operator_leader{instance="o"}', values: '1x200'}
  - {series: 'basalt_operator_control_plane_connected{instance="o"}', values: '0x200'}
  alert_rule_test:
  - {alertname: BasaltNoLeader, eval_time: 15s, exp_alerts: []}
  - eval_time: 1m
    alertname: BasaltNoLeader
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: The control plane has no leader
        description: >-
          Nothing can be created, changed or moved. Volumes that are served go on. A majority of the members must run and
          reach each other; when their disks are lost, see `basalt-control recover`.
  - eval_time: 2m
    alertname: BasaltOperatorWithoutControlPlane
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: The operator does not reach the control plane
        description: Statuses show what was seen last. /readyz of the operator says why.

- name: members come and go
  interval: 15s
  input_series:
  - {series: 'basalt_control_has_leader{instance="a"}', values: '1x200'}
  - {series: 'basalt_control_members{instance="a"}', values: '3x200'}
  - {series: 'basalt_control_term{instance="a"}', values: '2x40 8x160'}
  - {series: 'basalt_control_term{instance="b"}', values: '2x40 8x160'}
  - {series: 'basalt_control_refused{instance="b"}', values: '0x40 1x160'}
  - {series: 'basalt_control_commit_index{instance="b"}', values: '5000x200'}
  - {series: 'basalt_control_applied_index{instance="b"}', values: '3000x200'}
  - {series: 'basalt_control_turn_seconds_bucket{instance="a",le="0.25"}', values: '0+1x200'}
  - {series: 'basalt_control_turn_seconds_bucket{instance="a",le="0.5"}', values: '0+10x200'}
  - {series: 'basalt_control_turn_seconds_bucket{instance="a",le="+Inf"}', values: '0+10x200'}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="BasaltMemberDown",alertstate="firing"}', eval_time: 30s, exp_samples: []}
  - expr: 'ALERTS{alertname="BasaltMemberDown",alertstate="firing"}'
    eval_time: 2m
    exp_samples: [{labels: 'ALERTS{alertname="BasaltMemberDown",alertstate="firing",severity="warning"}', value: 1}]
  - expr: 'ALERTS{alertname="BasaltMemberRefused",alertstate="firing"}'
    eval_time: 15m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltMemberRefused",alertstate="firing",instance="b",severity="critical"}', value: 1}
  - expr: 'ALERTS{alertname="BasaltMemberBehind",alertstate="firing"}'
    eval_time: 5m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltMemberBehind",alertstate="firing",instance="b",severity="warning"}', value: 1}
  - expr: 'ALERTS{alertname="BasaltLeaderChanges",alertstate="firing"}'
    eval_time: 15m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltLeaderChanges",alertstate="firing",severity="warning"}', value: 1}
  - {expr: 'ALERTS{alertname="BasaltLeaderChanges"}', eval_time: 30m, exp_samples: []}
  - expr: 'ALERTS{alertname="BasaltLogSlow",alertstate="firing"}'
    eval_time: 15m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltLogSlow",alertstate="firing",instance="a",severity="warning"}', value: 1}

- name: a quota that is nearly used, one of 0, and none
  interval: 1m
  input_series:
  - {series: 'basalt_namespace_used_bytes{claim_namespace="shop"}', values: '95x20 50x20'}
  - {series: 'basalt_namespace_quota_bytes{claim_namespace="shop"}', values: '100x40'}
  - {series: 'basalt_namespace_used_bytes{claim_namespace="closed"}', values: '10x40'}
  - {series: 'basalt_namespace_quota_bytes{claim_namespace="closed"}', values: '0x40'}
  - {series: 'basalt_namespace_used_bytes{claim_namespace="free"}', values: '500x40'}
  alert_rule_test:
  - {alertname: BasaltQuotaNearlyUsed, eval_time: 10m, exp_alerts: []}
  - eval_time: 18m
    alertname: BasaltQuotaNearlyUsed
    exp_alerts:
    - exp_labels: {severity: warning, claim_namespace: shop}
      exp_annotations:
        summary: Namespace shop uses 95% of its quota
        description: >-
          New claims, growth and snapshots that do not fit are refused. Writes go on. Delete snapshots or claims, or raise
          the quota with `kubectl basalt quota set`.
  - {alertname: BasaltQuotaNearlyUsed, eval_time: 30m, exp_alerts: []}

- name: the data plane is not well
  interval: 15s
  input_series:
  - {series: 'basalt_node_up{node="n"}', values: '1x20 0x180'}
  - {series: 'basalt_node_pool_online{node="n",pool="p"}', values: '1x20 0x180'}
  - {series: 'basalt_node_pool_capacity_bytes{node="n",pool="p"}', values: '100x200'}
  - {series: 'basalt_node_pool_committed_bytes{node="n",pool="p"}', values: '90x200'}
  - {series: 'basalt_volume_online{volume="v",node="n"}', values: '1x20 0x180'}
  - {series: 'basalt_volume_online{volume="w",node="n"}', values: '1x20 0x4 1x176'}
  - {series: 'basalt_volumes{phase="Faulted"}', values: '0x20 2x180'}
  - {series: 'basalt_reactor_busy_seconds_total{instance="d"}', values: '0+15x200'}
  - {series: 'basalt_reactor_idle_seconds_total{instance="d"}', values: '0x200'}
  - {series: 'basalt_target_connections_refused_total{instance="d"}', values: '0+1x200'}
  alert_rule_test:
  - {alertname: BasaltNodeDown, eval_time: 5m, exp_alerts: []}
  - {alertname: BasaltVolumeNotServed, eval_time: 6m, exp_alerts: []}
  - eval_time: 10m
    alertname: BasaltVolumeNotServed
    exp_alerts:
    - exp_labels: {severity: critical, volume: v, node: n}
      exp_annotations:
        summary: Volume v on node n is not served
        description: Its hosts wait. `kubectl get bv v -o wide` says why.
  - eval_time: 10m
    alertname: BasaltNodeDown
    exp_alerts:
    - exp_labels: {severity: critical, node: n}
      exp_annotations:
        summary: Node n is not connected to the control plane
        description: >-
          Its volumes may be served still, but nothing is known of them. See that the machine runs, that basaltd runs on it, and
          what its log says. `kubectl get bsn n -o wide`
  - eval_time: 10m
    alertname: BasaltPoolNearFull
    exp_alerts:
    - exp_labels: {severity: warning, node: n, pool: p}
      exp_annotations:
        summary: Pool p of node n is promised to 90%
        description: New volumes will soon find no room. Add a pool or a node, or delete volumes.
  - eval_time: 5m15s
    alertname: BasaltVolumeFaulted
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: 2 volumes have lost data
        description: '`kubectl get bv -o wide` says which and why.'
  promql_expr_test:
  - expr: 'ALERTS{alertname="BasaltPoolNotOnline",alertstate="firing"}'
    eval_time: 10m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltPoolNotOnline",alertstate="firing",node="n",pool="p",severity="critical"}', value: 1}
  - {expr: 'ALERTS{alertname="BasaltReactorSaturated",alertstate="firing"}', eval_time: 10m, exp_samples: []}
  - expr: 'ALERTS{alertname="BasaltReactorSaturated",alertstate="firing"}'
    eval_time: 30m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltReactorSaturated",alertstate="firing",instance="d",severity="warning"}', value: 1}
  - expr: 'ALERTS{alertname="BasaltConnectionsRefused",alertstate="firing"}'
    eval_time: 20m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltConnectionsRefused",alertstate="firing",instance="d",severity="warning"}', value: 1}

- name: hosts get errors, also of volumes whose names nobody tells
  interval: 15s
  input_series:
  - {series: 'basalt_volume_info{instance="a",volume="v",node="n",volume_id="i"}', values: '1x200'}
  - {series: 'basalt_volume_io_errors_total{instance="d",volume_id="i",kind="read"}', values: '0x40 1x160'}
  - {series: 'basalt_volume_io_errors_total{instance="d",volume_id="i",kind="write"}', values: '0x40 1x160'}
  - {series: 'basalt_volume_io_errors_total{instance="e",volume_id="j",kind="write"}', values: '0x40 0+1x160'}
  - {series: 'basalt_volume_io_errors_total{instance="e",volume_id="k",kind="write"}', values: '5x200'}
  alert_rule_test:
  - {alertname: BasaltVolumeErrors, eval_time: 9m, exp_alerts: []}
  - eval_time: 12m
    alertname: BasaltVolumeErrors
    exp_alerts:
    - exp_labels: {severity: critical, volume: v, volume_id: i}
      exp_annotations:
        summary: Requests of hosts to volume v fail
        description: &errors >-
          A disk below the volume fails or is gone. Hosts were told; what was acknowledged is not concerned. See the kernel's log
          on the volume's node for the disk, and `kubectl get bsn -o wide`.
    - exp_labels: {severity: critical, volume_id: j}
      exp_annotations:
        summary: Requests of hosts to volume j fail
        description: *errors
  promql_expr_test:
  - expr: 'ALERTS{alertname="BasaltVolumeErrors",alertstate="firing"}'
    eval_time: 20m
    exp_samples:
    - labels: 'ALERTS{alertname="BasaltVolumeErrors",alertstate="firing",severity="critical",volume_id="j"}'
      value: 1

- name: the operator is not well
  interval: 15s
  input_series:
  - {series: 'basalt_control_has_leader{instance="a"}', values: '1x200'}
  - {series: 'basalt_operator_leader{instance="o"}', values: '1x20 0x60 1x120'}
  - {series: 'basalt_operator_leader{instance="p"}', values: '0x100 1x100'}
  - {series: 'basalt_operator_reconciles_total{kind="volume",result="error"}', values: '0+10x200'}
  - {series: 'basalt_operator_waiting_objects{instance="o"}', values: '3x200'}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="BasaltOperatorNotLeading"}', eval_time: 5m, exp_samples: []}
  - expr: 'ALERTS{alertname="BasaltOperatorNotLeading",alertstate="firing"}'
    eval_time: 8m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltOperatorNotLeading",alertstate="firing",severity="critical"}', value: 1}
  - {expr: 'ALERTS{alertname="BasaltTwoOperatorsLead"}', eval_time: 22m, exp_samples: []}
  - expr: 'ALERTS{alertname="BasaltTwoOperatorsLead",alertstate="firing"}'
    eval_time: 30m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltTwoOperatorsLead",alertstate="firing",severity="warning"}', value: 1}
  - expr: 'ALERTS{alertname="BasaltReconcileErrors",alertstate="firing"}'
    eval_time: 20m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltReconcileErrors",alertstate="firing",kind="volume",severity="warning"}', value: 1}
  - expr: 'ALERTS{alertname="BasaltObjectsWait",alertstate="firing"}'
    eval_time: 20m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltObjectsWait",alertstate="firing",severity="warning"}', value: 1}

- name: a problem lasts and gets worse, and another one ends
  interval: 1m
  input_series:
  - {series: 'basalt_problems{severity="warning"}', values: '0x20'}
  - {series: 'basalt_problems{severity="warning",reason="NoRoom"}', values: '1x10 stale'}
  - {series: 'basalt_problems{severity="warning",reason="DiskErrors"}', values: '1x10 stale'}
  - {series: 'basalt_problems{severity="critical",reason="DiskErrors"}', values: '_x11 1x9'}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="BasaltProblem",alertstate="firing"}', eval_time: 14m, exp_samples: []}
  - expr: 'ALERTS{alertname="BasaltProblem"}'
    eval_time: 16m
    exp_samples:
    - {labels: 'ALERTS{alertname="BasaltProblem",alertstate="firing",reason="DiskErrors",severity="warning"}', value: 1}

- name: a cluster without Kubernetes misses no operator
  interval: 1m
  input_series:
  - {series: 'basalt_problems{instance="c",severity="warning"}', values: '0x5'}
  - {series: 'basalt_node_up{instance="c",node="n"}', values: '1x5'}
  alert_rule_test:
  - {alertname: BasaltOperatorNotLeading, eval_time: 4m, exp_alerts: []}

- name: metadata of a pool rots
  interval: 15s
  input_series:
  - {series: 'basalt_daemon_node_info{instance="d",node="n"}', values: '1x200'}
  - {series: 'basalt_pool_scrub_open_findings{instance="d",pool="p"}', values: '0x20 1x180'}
  - {series: 'basalt_pool_scrub_repairs_total{instance="d",pool="p"}', values: '0x40 2x160'}
  alert_rule_test:
  - {alertname: BasaltPoolMetadataDamaged, eval_time: 4m, exp_alerts: []}
  - {alertname: BasaltPoolMetadataRots, eval_time: 9m, exp_alerts: []}
  - eval_time: 6m
    alertname: BasaltPoolMetadataDamaged
    exp_alerts:
    - exp_labels: {severity: critical, instance: d, node: n, pool: p}
      exp_annotations:
        summary: Metadata of pool p of node n is damaged
        description: >-
          A scrub found it and could not make it good; volumes are served as long as the daemon runs. The daemon's log and
          `kubectl get bsn n -o wide` say what it is. Copy the data elsewhere before the daemon is restarted.
  - eval_time: 15m
    alertname: BasaltPoolMetadataRots
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: p}
      exp_annotations:
        summary: A disk of pool p of node n does not keep what was written
        description: >-
          A scrub found metadata that had changed and made it good. Data may have changed too, so scrub the pool's volumes.
          See the daemon's log for the disk, and replace it.

- name: a pool fills up
  interval: 15s
  input_series:
  - {series: 'basalt_daemon_node_info{instance="d",node="n"}', values: '1x200'}
  - {series: 'basalt_pool_capacity_bytes{instance="d",pool="p"}', values: '100x200'}
  - {series: 'basalt_pool_used_bytes{instance="d",pool="p"}', values: '96x200'}
  - {series: 'basalt_pool_provisioned_bytes{instance="d",pool="p"}', values: '300x200'}
  - {series: 'basalt_pool_snapshots{instance="d",pool="p"}', values: '0x200'}
  - {series: 'basalt_pool_full{instance="d",pool="p"}', values: '1x200'}
  - {series: 'basalt_pool_reserve_missing_bytes{instance="d",pool="p"}', values: '5x200'}
  - {series: 'basalt_pool_metadata_capacity_bytes{instance="d",pool="p"}', values: '100x200'}
  - {series: 'basalt_pool_metadata_used_bytes{instance="d",pool="p"}', values: '90x200'}
  - {series: 'basalt_disk_io_errors_total{instance="d",disk="/x",kind="read"}', values: '7x20 8x180'}
  alert_rule_test:
  - {alertname: BasaltPoolSpaceLow, eval_time: 4m, exp_alerts: []}
  - eval_time: 6m
    alertname: BasaltPoolSpaceLow
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: p}
      exp_annotations:
        summary: Pool p of node n is 96% full
        description: >-
          Its volumes may still want space. At 95 % first writes are refused (Capacity Exceeded), at 90 % rebuilds onto it stop. Trim file
          systems, delete snapshots or volumes, or grow the pool.
  - eval_time: 2m
    alertname: BasaltPoolFull
    exp_alerts:
    - exp_labels: {severity: critical, instance: d, node: n, pool: p}
      exp_annotations:
        summary: Pool p of node n has no space for first writes
        description: >-
          Hosts get Capacity Exceeded where a thin volume has no space yet, and for its first write after a snapshot. Overwrites and reads
          go on. Deleting and trimming work: do that, or grow the pool.
  - eval_time: 6m
    alertname: BasaltPoolReserveMissing
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: p}
      exp_annotations:
        summary: Pool p of node n cannot cover its thick volumes
        description: Overwrites of thick volumes with snapshots may fail. Delete snapshots or volumes, trim file systems, or grow the pool.
  - eval_time: 6m
    alertname: BasaltPoolMetadataLow
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: p}
      exp_annotations:
        summary: Metadata of pool p of node n is 90% full
        description: Many snapshots or scattered writes. Delete snapshots, or grow the pool.
  - eval_time: 6m
    alertname: BasaltDiskErrors
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, disk: /x}
      exp_annotations:
        summary: Requests to disk /x of node n fail
        description: See the kernel's log there, and `kubectl get bsn n -o wide`. Volumes with one replica have no second copy.

- name: replicas are lost and rebuilt
  interval: 1m
  input_series:
  - {series: 'basalt_volume_replicas_wanted{volume="whole"}', values: '3x40'}
  - {series: 'basalt_volume_replicas_in_sync{volume="whole"}', values: '3x40'}
  - {series: 'basalt_volume_replicas_rebuilding{volume="whole"}', values: '0x40'}
  - {series: 'basalt_volume_info{volume="whole",volume_id="w"}', values: '1x40'}
  - {series: 'basalt_mirror_rebuilt_bytes_total{volume_id="w"}', values: '0x40'}
  - {series: 'basalt_volume_replicas_wanted{volume="lowered"}', values: '1x40'}
  - {series: 'basalt_volume_replicas_in_sync{volume="lowered"}', values: '1x40'}
  - {series: 'basalt_volume_replicas_wanted{volume="repaired"}', values: '3x40'}
  - {series: 'basalt_volume_replicas_in_sync{volume="repaired"}', values: '2x20 3x19'}
  - {series: 'basalt_volume_replicas_rebuilding{volume="repaired"}', values: '1x20 0x19'}
  - {series: 'basalt_volume_info{volume="repaired",volume_id="r"}', values: '1x40'}
  - {series: 'basalt_mirror_rebuilt_bytes_total{volume_id="r"}', values: '0+100x20 2000x19'}
  - {series: 'basalt_volume_replicas_wanted{volume="stuck"}', values: '3x40'}
  - {series: 'basalt_volume_replicas_in_sync{volume="stuck"}', values: '1x40'}
  - {series: 'basalt_volume_replicas_min_in_sync{volume="stuck"}', values: '2x40'}
  - {series: 'basalt_volume_replicas_min_in_sync{volume="repaired"}', values: '2x40'}
  - {series: 'basalt_volume_replicas_rebuilding{volume="stuck"}', values: '1x40'}
  - {series: 'basalt_volume_info{volume="stuck",volume_id="s"}', values: '1x40'}
  - {series: 'basalt_mirror_rebuilt_bytes_total{volume_id="s"}', values: '500x40'}
  # All volumes draw epochs from one counter, so the size of a step means nothing.
  - {series: 'basalt_volume_epoch{volume="whole"}', values: '1 1 900x38'}
  - {series: 'basalt_volume_epoch{volume="stuck",node="a"}', values: '1 2 3 stale'}
  - {series: 'basalt_volume_epoch{volume="stuck",node="b"}', values: '_ _ _ 4 5 6 7x34'}
  alert_rule_test:
  - {alertname: BasaltVolumeDegraded, eval_time: 29m, exp_alerts: []}
  - eval_time: 31m
    alertname: BasaltVolumeDegraded
    exp_alerts:
    - exp_labels: {severity: warning, volume: stuck}
      exp_annotations:
        summary: Volume stuck has lacked a replica for 30 minutes
        description: A rebuild is slow, or no node can take a replica. `kubectl basalt volume show stuck` says which.
  - {alertname: BasaltVolumeNoRedundancy, eval_time: 4m, exp_alerts: []}
  - eval_time: 6m
    alertname: BasaltVolumeNoRedundancy
    exp_alerts:
    - exp_labels: {severity: critical, volume: stuck}
      exp_annotations:
        summary: Volume stuck has no second replica in sync
        description: One more failure stops it, or loses its data. Stop no node before `kubectl basalt volume show stuck` lists two.
  - eval_time: 2m
    alertname: BasaltVolumeBelowMinInSync
    exp_alerts:
    - exp_labels: {severity: critical, volume: stuck}
      exp_annotations:
        summary: Writes to volume stuck wait for a replica
        description: Fewer replicas are in sync than its minInSync. Bring one back or lower that number; `kubectl basalt volume show stuck` lists them.
  - {alertname: BasaltRebuildStalled, eval_time: 9m, exp_alerts: []}
  - eval_time: 15m
    alertname: BasaltRebuildStalled
    exp_alerts:
    - exp_labels: {severity: warning, volume: stuck}
      exp_annotations:
        summary: The rebuild of volume stuck copies nothing
        description: The target cannot reach or write the replica. `kubectl basalt volume show stuck` has the last failure.
  - {alertname: BasaltEpochChurn, eval_time: 30m, exp_alerts: []}
  - eval_time: 10m
    alertname: BasaltEpochChurn
    exp_alerts:
    - exp_labels: {severity: warning, volume: stuck}
      exp_annotations:
        summary: The target of volume stuck changed 6 times in 15 minutes
        description: Hosts wait at each change. A daemon restarts, or a link comes and goes; `kubectl describe bv stuck` has the events.
- name: a full pool refuses the writes of one volume
  interval: 15s
  input_series:
  - {series: 'basalt_volume_out_of_space{volume="full",node="n"}', values: '1x20'}
  - {series: 'basalt_volume_out_of_space{volume="fine",node="n"}', values: '0x20'}
  alert_rule_test:
  - {alertname: BasaltVolumeOutOfSpace, eval_time: 30s, exp_alerts: []}
  - eval_time: 2m
    alertname: BasaltVolumeOutOfSpace
    exp_alerts:
    - exp_labels: {severity: critical, volume: full}
      exp_annotations:
        summary: Writes to volume full that need new space are refused
        description: The pool of one of its replicas is full. `kubectl describe bv full` says which. Hosts get errors unless the volume can go on without that replica.
- name: caches that are lost, offline, stuck, at their limit, and at rest
  interval: 1m
  input_series:
  - {series: 'basalt_daemon_node_info{instance="d",node="n"}', values: '1x70'}
  - {series: 'basalt_cache_state{instance="d",pool="lost",state="lost"}', values: '1x70'}
  - {series: 'basalt_cache_dirty_bytes{instance="d",pool="lost"}', values: '99x70'}
  - {series: 'basalt_cache_dirty_limit_bytes{instance="d",pool="lost"}', values: '100x70'}
  - {series: 'basalt_cache_cleaned_bytes_total{instance="d",pool="lost"}', values: '0x70'}
  - {series: 'basalt_cache_state{instance="d",pool="offline",state="offline"}', values: '1x70'}
  - {series: 'basalt_cache_dirty_bytes{instance="d",pool="offline"}', values: '0x70'}
  - {series: 'basalt_cache_dirty_limit_bytes{instance="d",pool="offline"}', values: '100x70'}
  - {series: 'basalt_cache_cleaned_bytes_total{instance="d",pool="offline"}', values: '0x70'}
  - {series: 'basalt_cache_state{instance="d",pool="stuck",state="draining"}', values: '1x70'}
  - {series: 'basalt_cache_dirty_bytes{instance="d",pool="stuck"}', values: '5x70'}
  - {series: 'basalt_cache_dirty_limit_bytes{instance="d",pool="stuck"}', values: '100x70'}
  - {series: 'basalt_cache_cleaned_bytes_total{instance="d",pool="stuck"}', values: '7x70'}
  - {series: 'basalt_cache_state{instance="d",pool="busy",state="online"}', values: '1x70'}
  - {series: 'basalt_cache_dirty_bytes{instance="d",pool="busy"}', values: '99x70'}
  - {series: 'basalt_cache_dirty_limit_bytes{instance="d",pool="busy"}', values: '100x70'}
  - {series: 'basalt_cache_cleaned_bytes_total{instance="d",pool="busy"}', values: '0+9x70'}
  - {series: 'basalt_cache_state{instance="d",pool="calm",state="online"}', values: '1x70'}
  - {series: 'basalt_cache_dirty_bytes{instance="d",pool="calm"}', values: '5x70'}
  - {series: 'basalt_cache_dirty_limit_bytes{instance="d",pool="calm"}', values: '100x70'}
  - {series: 'basalt_cache_cleaned_bytes_total{instance="d",pool="calm"}', values: '7x70'}
  - {series: 'basalt_cache_state{instance="d",pool="calm",state="lost"}', values: '0x70'}
  - {series: 'basalt_cache_state{instance="d",pool="calm",state="offline"}', values: '0x70'}
  alert_rule_test:
  - {alertname: BasaltCacheLost, eval_time: 30s, exp_alerts: []}
  - eval_time: 2m
    alertname: BasaltCacheLost
    exp_alerts:
    - exp_labels: {severity: critical, instance: d, node: n, pool: lost}
      exp_annotations:
        summary: The cache of pool lost of node n is lost with dirty data
        description: The pool serves nothing. Bring the cache disks back, or abandon the pool.
  - {alertname: BasaltCacheOffline, eval_time: 4m, exp_alerts: []}
  - eval_time: 6m
    alertname: BasaltCacheOffline
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: offline}
      exp_annotations:
        summary: The cache of pool offline of node n is offline
        description: The pool serves from its slow disks. `kubectl basalt status` says why.
  - {alertname: BasaltCacheNotCleaned, eval_time: 9m, exp_alerts: []}
  - eval_time: 20m
    alertname: BasaltCacheNotCleaned
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: stuck}
      exp_annotations:
        summary: The cache of pool stuck of node n is not being cleaned
        description: Dirty data is due, and none reaches the slow disks. Check them and the daemon's log.
  - {alertname: BasaltCacheDirtyLimitReached, eval_time: 59m, exp_alerts: []}
  - eval_time: 62m
    alertname: BasaltCacheDirtyLimitReached
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: busy}
      exp_annotations:
        summary: The cache of pool busy of node n stays at its dirty limit
        description: Hosts write faster than the slow disks take the data. Add disks, or move volumes away.

- name: data is corrupt, lost, in conflict or not scrubbed, and then well again
  interval: 1m
  input_series:
  - {series: 'basalt_daemon_node_info{instance="d",node="n"}', values: '1x150'}
  - {series: 'basalt_disk_checksum_errors_total{instance="d",pool="p",disk="good"}', values: '0x150'}
  - {series: 'basalt_disk_checksum_errors_total{instance="d",pool="p",disk="early"}', values: '2x150'}
  - {series: 'basalt_disk_checksum_errors_total{instance="d",pool="p",disk="late"}', values: '0x70 3x79'}
  - {series: 'basalt_orphaned_snapshot_blocks_lost', values: '0x9 1x9'}
  - {series: 'basalt_volume_blocks_lost{volume="v",node="n"}', values: '0x9 1x70 0x69'}
  - {series: 'basalt_volume_blocks_lost{volume="good",node="n"}', values: '0x150'}
  - {series: 'basalt_volume_blocks_conflicting{volume="v",node="n"}', values: '0x9 1x70 0x69'}
  - {series: 'basalt_volume_blocks_conflicting{volume="good",node="n"}', values: '0x150'}
  - {series: 'basalt_volume_scrub_overdue{volume="v",node="n"}', values: '0x9 1x70 0x69'}
  - {series: 'basalt_volume_scrub_overdue{volume="good",node="n"}', values: '0x150'}
  alert_rule_test:
  - eval_time: 5m
    alertname: BasaltCorruptionFound
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: p, disk: early}
      exp_annotations:
        summary: Disk early of node n has returned corrupt data
        description: No host got it. Scrub the volumes of its pool. See docs/operate/corruption.md#corruption-was-found.
  - {alertname: BasaltCorruptionFound, eval_time: 65m, exp_alerts: []}
  - eval_time: 75m
    alertname: BasaltCorruptionFound
    exp_alerts:
    - exp_labels: {severity: warning, instance: d, node: n, pool: p, disk: late}
      exp_annotations:
        summary: Disk late of node n has returned corrupt data
        description: No host got it. Scrub the volumes of its pool. See docs/operate/corruption.md#corruption-was-found.
  - {alertname: BasaltCorruptionFound, eval_time: 140m, exp_alerts: []}
  - {alertname: BasaltDataLost, eval_time: 10m, exp_alerts: []}
  - eval_time: 12m
    alertname: BasaltDataLost
    exp_alerts:
    - exp_labels: {severity: critical, volume: v}
      exp_annotations:
        summary: Volume v or its snapshots have lost blocks
        description: Reads of them fail. The volume's status has the remedy. See docs/operate/corruption.md#blocks-are-lost.
  - {alertname: BasaltDataLost, eval_time: 85m, exp_alerts: []}
  - {alertname: BasaltReplicasDiffer, eval_time: 9m, exp_alerts: []}
  - eval_time: 11m
    alertname: BasaltReplicasDiffer
    exp_alerts:
    - exp_labels: {severity: critical, volume: v}
      exp_annotations:
        summary: The replicas of volume v differ
        description: Reads of these blocks fail. Restore their data. See docs/operate/corruption.md#replicas-differ.
  - {alertname: BasaltReplicasDiffer, eval_time: 85m, exp_alerts: []}
  - {alertname: BasaltScrubOverdue, eval_time: 69m, exp_alerts: []}
  - eval_time: 72m
    alertname: BasaltScrubOverdue
    exp_alerts:
    - exp_labels: {severity: warning, volume: v}
      exp_annotations:
        summary: No scrub of volume v has ended for two intervals
        description: Corruption may go unnoticed. See docs/operate/corruption.md#a-scrub-is-overdue.
  - {alertname: BasaltScrubOverdue, eval_time: 85m, exp_alerts: []}
  - {alertname: BasaltSnapshotDataLost, eval_time: 10m, exp_alerts: []}
  - eval_time: 12m
    alertname: BasaltSnapshotDataLost
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: Snapshots of deleted volumes have lost blocks
        description: '`kubectl basalt status` names them. See docs/operate/corruption.md#blocks-are-lost.'
- name: schedules that are late, fail or cannot run until they recover, and a suspended one
  interval: 1m
  input_series:
  - {series: 'basalt_schedule_next_run_timestamp_seconds{schedule="late"}', values: '300x20 7200x9'}
  - {series: 'basalt_schedule_next_run_timestamp_seconds{schedule="failing"}', values: '60+60x30'}
  - {series: 'basalt_schedule_last_run_failed{schedule="failing"}', values: '1x20 0x9'}
  - {series: 'basalt_schedule_last_run_failed{schedule="paused"}', values: '1x30'}
  - {series: 'basalt_schedule_ready{schedule="invalid"}', values: '0x20 1x9'}
  - {series: 'basalt_schedule_ready{schedule="paused"}', values: '0x30'}
  - {series: 'basalt_schedule_suspended{schedule="failing"}', values: '0x30'}
  - {series: 'basalt_schedule_suspended{schedule="invalid"}', values: '0x30'}
  - {series: 'basalt_schedule_suspended{schedule="paused"}', values: '1x30'}
  alert_rule_test:
  - {alertname: BasaltScheduleLate, eval_time: 15m, exp_alerts: []}
  - eval_time: 17m
    alertname: BasaltScheduleLate
    exp_alerts:
    - exp_labels: {severity: warning, schedule: late}
      exp_annotations:
        summary: A run of schedule late is more than 10 minutes late
        description: The run has not begun. See docs/operate/schedules.md#a-schedule-is-late.
  - {alertname: BasaltScheduleLate, eval_time: 25m, exp_alerts: []}
  - {alertname: BasaltScheduleFailing, eval_time: 4m, exp_alerts: []}
  - eval_time: 6m
    alertname: BasaltScheduleFailing
    exp_alerts:
    - exp_labels: {severity: warning, schedule: failing}
      exp_annotations:
        summary: The last run of schedule failing has failed
        description: Some volumes were not snapshotted, backed up or trimmed. See docs/operate/schedules.md#a-run-has-failed.
  - {alertname: BasaltScheduleFailing, eval_time: 25m, exp_alerts: []}
  - {alertname: BasaltScheduleNotReady, eval_time: 14m, exp_alerts: []}
  - eval_time: 16m
    alertname: BasaltScheduleNotReady
    exp_alerts:
    - exp_labels: {severity: warning, schedule: invalid}
      exp_annotations:
        summary: Schedule invalid cannot run
        description: Its condition Ready says why. See docs/operate/schedules.md#a-schedule-is-not-ready.
  - {alertname: BasaltScheduleNotReady, eval_time: 25m, exp_alerts: []}
# The clock of a test begins at 0, so old timestamps are negative.
- name: backups, targets, restores and standbys that fail or fall behind until they recover
  interval: 5m
  input_series:
  - {series: 'basalt_backup_target_ready{target="far"}', values: '0x4 1'}
  - {series: 'basalt_backup_target_ready{target="near"}', values: '1x5'}
  - {series: 'basalt_backups_damaged{target="far"}', values: '0 0 3 3 0 0'}
  - {series: 'basalt_backups_unreadable{target="far"}', values: '0 0 0 0 1 0'}
  - {series: 'basalt_backups_unreadable{target="near"}', values: '0x5'}
  - {series: 'basalt_backups_damaged{target="near"}', values: '0x5'}
  - {series: 'basalt_backup_failing{target="far",volume="db"}', values: '1x4 0'}
  - {series: 'basalt_backup_failing{target="near",volume="db"}', values: '0x5'}
  - {series: 'basalt_backup_unfinished_since_timestamp_seconds{target="far",volume="db"}', values: '-21000x4 stale'}
  - {series: 'basalt_backup_unfinished_since_timestamp_seconds{target="near",volume="db"}', values: '0+300x5'}
  - {series: 'basalt_restore_failing{target="far",volume="db"}', values: '1x4 0'}
  - {series: 'basalt_restore_failing{target="near",volume="db"}', values: '0x5'}
  - {series: 'basalt_standby_data_timestamp_seconds{target="far",volume="db"}', values: '-107400x4 1500'}
  - {series: 'basalt_standby_data_timestamp_seconds{target="near",volume="db"}', values: '0x5'}
  alert_rule_test:
  - {alertname: BasaltBackupTargetUnavailable, eval_time: 10m, exp_alerts: []}
  - eval_time: 20m
    alertname: BasaltBackupTargetUnavailable
    exp_alerts:
    - exp_labels: {severity: warning, target: far}
      exp_annotations:
        summary: Backup target far cannot be used
        description: Backups and restores wait. See docs/operate/backups.md#a-target-is-unavailable.
  - {alertname: BasaltBackupTargetUnavailable, eval_time: 26m, exp_alerts: []}
  - {alertname: BasaltBackupFailing, eval_time: 10m, exp_alerts: []}
  - eval_time: 20m
    alertname: BasaltBackupFailing
    exp_alerts:
    - exp_labels: {severity: warning, target: far, volume: db}
      exp_annotations:
        summary: The newest backup of volume db to far fails
        description: Its condition Ready says why. See docs/operate/backups.md#a-backup-fails.
  - {alertname: BasaltBackupFailing, eval_time: 26m, exp_alerts: []}
  - {alertname: BasaltBackupDamaged, eval_time: 10m, exp_alerts: []}
  - eval_time: 20m
    alertname: BasaltBackupDamaged
    exp_alerts:
    - exp_labels: {severity: warning, target: far}
      exp_annotations:
        summary: Backups in far are damaged, missing or unreadable
        description: Their conditions say why. See docs/operate/backups.md#a-backup-is-damaged.
  - {alertname: BasaltBackupDamaged, eval_time: 26m, exp_alerts: []}
  - {alertname: BasaltBackupLate, eval_time: 10m, exp_alerts: []}
  - eval_time: 20m
    alertname: BasaltBackupLate
    exp_alerts:
    - exp_labels: {severity: warning, target: far, volume: db}
      exp_annotations:
        summary: A backup of volume db to far is unfinished after 6 hours
        description: It is slow, or waits. See docs/operate/backups.md#a-backup-is-late.
  - {alertname: BasaltBackupLate, eval_time: 26m, exp_alerts: []}
  - {alertname: BasaltRestoreFailing, eval_time: 10m, exp_alerts: []}
  - eval_time: 20m
    alertname: BasaltRestoreFailing
    exp_alerts:
    - exp_labels: {severity: warning, target: far, volume: db}
      exp_annotations:
        summary: Volume db cannot fetch its backup from far
        description: Its status.restore says why. See docs/operate/backups.md#a-restore-fails.
  - {alertname: BasaltRestoreFailing, eval_time: 26m, exp_alerts: []}
  - {alertname: BasaltStandbyOld, eval_time: 10m, exp_alerts: []}
  - eval_time: 20m
    alertname: BasaltStandbyOld
    exp_alerts:
    - exp_labels: {severity: warning, target: far, volume: db}
      exp_annotations:
        summary: The data of standby db is more than 30 hours old, or dated in the future
        description: A promotion loses all later writes. See docs/operate/backups.md#a-standby-is-old.
  - {alertname: BasaltStandbyOld, eval_time: 26m, exp_alerts: []}
- name: a standby whose data has the date of a clock that was a day ahead
  interval: 5m
  input_series:
  - {series: 'basalt_standby_data_timestamp_seconds{target="far",volume="db"}', values: '86400x2 1500'}
  alert_rule_test:
  - eval_time: 10m
    alertname: BasaltStandbyOld
    exp_alerts:
    - exp_labels: {severity: warning, target: far, volume: db}
      exp_annotations:
        summary: The data of standby db is more than 30 hours old, or dated in the future
        description: A promotion loses all later writes. See docs/operate/backups.md#a-standby-is-old.
  - {alertname: BasaltStandbyOld, eval_time: 16m, exp_alerts: []}
- name: a standby without data, and an unavailable key
  interval: 5m
  input_series:
  - {series: 'basalt_standby_data_timestamp_seconds{target="far",volume="db"}', values: '0x73 1500'}
  - {series: basalt_operator_keys_unavailable, values: '0 2x2 0'}
  alert_rule_test:
  - {alertname: BasaltStandbyEmpty, eval_time: 5h, exp_alerts: []}
  - eval_time: 365m
    alertname: BasaltStandbyEmpty
    exp_alerts:
    - exp_labels: {severity: warning, target: far, volume: db}
      exp_annotations:
        summary: Standby db has had no data for 6 hours
        description: It cannot be promoted. See docs/operate/backups.md#a-standby-is-old.
  - {alertname: BasaltStandbyEmpty, eval_time: 371m, exp_alerts: []}
  - {alertname: BasaltKeyUnavailable, eval_time: 6m, exp_alerts: []}
  - eval_time: 15m
    alertname: BasaltKeyUnavailable
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: The operator cannot unwrap the keys of encrypted volumes
        description: A restart locks them. See docs/guide/encryption.md#a-wrapping-key-is-lost.
  - {alertname: BasaltKeyUnavailable, eval_time: 21m, exp_alerts: []}
- name: a share that is down, one that moves, and one without clients
  interval: 1m
  input_series:
  - {series: 'basalt_share_serving{volume="down"}', values: '1 0x3 1'}
  - {series: 'basalt_share_clients{volume="down"}', values: '2x5'}
  - {series: 'basalt_share_serving{volume="moves"}', values: '1x2 0 0 1'}
  - {series: 'basalt_share_clients{volume="moves"}', values: '2x5'}
  - {series: 'basalt_share_serving{volume="ends"}', values: '0x5'}
  - {series: 'basalt_share_clients{volume="ends"}', values: '0x5'}
  alert_rule_test:
  - eval_time: 4m
    alertname: BasaltShareDown
    exp_alerts:
    - exp_labels: {severity: critical, volume: down}
      exp_annotations:
        summary: The NFS server of volume down does not serve
        description: The I/O of its pods waits. See docs/guide/shares.md#troubleshooting.
  - {alertname: BasaltShareDown, eval_time: 5m, exp_alerts: []}
- name: an alert names the claim of its volume, and fires without one
  interval: 1m
  input_series:
  - {series: 'basalt_volume_online{volume="pvc-1",node="n"}', values: '0x5'}
  - {series: 'basalt_volume_info{volume="pvc-1",volume_id="1",claim="shop/db"}', values: '1x5'}
  - {series: 'basalt_volume_online{volume="plain",node="n"}', values: '0x5'}
  - {series: 'basalt_volume_info{volume="plain",volume_id="2"}', values: '1x5'}
  - {series: 'basalt_volume_io_errors_total{volume_id="3"}', values: '0+1x5'}
  alert_rule_test:
  - eval_time: 5m
    alertname: BasaltVolumeNotServed
    exp_alerts:
    - exp_labels: {severity: critical, volume: pvc-1, node: n}
      exp_annotations:
        summary: Volume pvc-1 (claim shop/db) on node n is not served
        description: Its hosts wait. `kubectl get bv pvc-1 -o wide` says why.
    - exp_labels: {severity: critical, volume: plain, node: n}
      exp_annotations:
        summary: Volume plain on node n is not served
        description: Its hosts wait. `kubectl get bv plain -o wide` says why.
  - eval_time: 5m
    alertname: BasaltVolumeErrors
    exp_alerts:
    - exp_labels: {severity: critical, volume_id: '3'}
      exp_annotations:
        summary: Requests of hosts to volume 3 fail
        description: >-
          A disk below the volume fails or is gone. Hosts were told; what was acknowledged is not concerned. See the kernel's log
          on the volume's node for the disk, and `kubectl get bsn -o wide`.
