{{- /* Members, daemons and initiators run as basalt-host, without a token. operator/controller/tests/integration/real_apiserver/permissions.txt lists the result. */}}
{{- range list "basalt-operator" "basalt-csi-controller" "basalt-csi-node" "basalt-share" "basalt-host" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ . }}
  namespace: {{ quote $.Release.Namespace }}

{{ include "basalt.role" (list $ (print . "-openshift") . $.Release.Namespace) }}
  # OpenShift's default constraint allows neither a fixed user nor the node's files. Elsewhere this rule has no effect.
  - apiGroups: [security.openshift.io]
    resources: [securitycontextconstraints]
    resourceNames: [{{ has . (list "basalt-csi-node" "basalt-share" "basalt-host") | ternary "privileged" "nonroot-v2" }}]
    verbs: [use]
{{- end }}

---
# The web identity of backup targets. It has no rights here, and no pod runs as it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: basalt-backups
  namespace: {{ quote .Release.Namespace }}
automountServiceAccountToken: false

{{ include "basalt.role" (list . "basalt-operator" "basalt-operator" "") }}
  - {apiGroups: [basalt.storage], resources: [storagenodes, volumes, snapshots], verbs: [get, list, watch, patch]}
  - {apiGroups: [basalt.storage], resources: [storagenodes/status, volumes/status, snapshots/status], verbs: [patch]}
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [storagenodes.basalt.storage, backups.basalt.storage, volumes.basalt.storage, snapshots.basalt.storage]
    verbs: [get]
  - {apiGroups: [basalt.storage], resources: [backuptargets], verbs: [list, watch, patch]}
  - {apiGroups: [basalt.storage], resources: [backups], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [basalt.storage], resources: [backuptargets/status, backups/status], verbs: [patch]}
  # Schedules select volumes by their claims, and spare the snapshots that a VolumeSnapshotContent names.
  - {apiGroups: [basalt.storage], resources: [schedules], verbs: [list]}
  - {apiGroups: [basalt.storage], resources: [schedules/status], verbs: [patch]}
  - {apiGroups: [basalt.storage], resources: [snapshots], verbs: [create, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [list]}
  # A snapshot waits only for nodes that can sync its volume.
  - {apiGroups: [""], resources: [nodes], verbs: [list]}
  # Group snapshots. Their members are Snapshots.
  - {apiGroups: [basalt.storage], resources: [groupsnapshots], verbs: [list, patch]}
  - {apiGroups: [basalt.storage], resources: [groupsnapshots/status], verbs: [patch]}
  - {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], resourceNames: [groupsnapshots.basalt.storage], verbs: [get]}
  # Events on claims are in the namespaces of those.
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create]}
  {{- if or .Values.deletePodsOfDeadNodes .Values.restartPodsOfFailedMounts }}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [get]}
  {{- end }}
  {{- if .Values.deletePodsOfDeadNodes }}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, delete]}
  # The patches release the volumes of a dead node; dead-node-policy.yaml allows no other.
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
  {{- end }}

{{ include "basalt.role" (list . "basalt-operator" "basalt-operator" "default") }}
  # Events about objects without a namespace are in this one.
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}

{{ include "basalt.role" (list . "basalt-installer" "basalt-operator" "") }}
  # The control plane keeps a record of each claim, for `kubectl basalt adopt --all`.
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [list, watch]}
  - {apiGroups: [basalt.storage], resources: [storageclusters], verbs: [get, list, watch, create, patch]}
  - {apiGroups: [basalt.storage], resources: [storageclusters/status], verbs: [update]}
  # The patches are the marks for autoscalers and the tests of the firewall; drain-policy.yaml allows no other.
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch, patch]}
  # The rule nodes.claimDisks creates StorageNodes, and spares the disks of PersistentVolumes.
  - {apiGroups: [basalt.storage], resources: [storagenodes], verbs: [create]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
  # The companions of shares; share-policy.yaml allows no other.
  - {apiGroups: [basalt.storage], resources: [volumes], verbs: [create, delete]}
  # This role owns all that the operator makes: its deletion is the uninstall. The patches are the marks of uninstall-guard.yaml.
  - {apiGroups: [rbac.authorization.k8s.io], resources: [clusterroles], resourceNames: [basalt-installer], verbs: [get, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csidrivers], resourceNames: [basalt.storage], verbs: [patch]}

{{ include "basalt.role" (list . "basalt-installer" "basalt-operator" .Release.Namespace) }}
  - {apiGroups: [apps], resources: [daemonsets], verbs: [list, create, patch, delete]}
  - {apiGroups: [apps], resources: [deployments], verbs: [list, create, patch]}
  - {apiGroups: [""], resources: [pods, services], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, create, patch, delete]}
  - {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [list, create, patch, delete]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [basalt-backups], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [basalt-release, basalt-firewall], verbs: [get, update]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [basalt-uninstall-guard], verbs: [create, patch, delete]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, create, update, patch, delete]}

{{ include "basalt.role" (list . "basalt-csi-controller" "basalt-csi-controller" "") }}
  - {apiGroups: [basalt.storage], resources: [volumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [basalt.storage], resources: [backups], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [basalt.storage], resources: [snapshots], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [basalt.storage], resources: [storagenodes], verbs: [list]}
  - {apiGroups: [basalt.storage], resources: [backuptargets], verbs: [get]}
  - {apiGroups: [basalt.storage], resources: [groupsnapshots], verbs: [get, list, watch, create, delete]}
  # The sidecars' needs (deploy/kubernetes in their repositories), without Secrets and pods, and with fewer verbs on events and leases.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  # The provisioner puts a finalizer on a snapshot while it restores from it.
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  {{- if (.Values.groupSnapshotClass).create }}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents/status], verbs: [update, patch]}
  {{- end }}

{{ include "basalt.role" (list . "basalt-csi-controller" "basalt-csi-controller" .Release.Namespace) }}
  # Capacity tracking. The rules stay without it: the old pod needs them until an upgrade has replaced it.
  - {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [apps], resources: [replicasets], verbs: [get]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}

{{ include "basalt.role" (list . "basalt-csi-node" "basalt-csi-node" "") }}
  - {apiGroups: [basalt.storage], resources: [volumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [basalt.storage], resources: [storagenodes], verbs: [get]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, patch]}

{{ include "basalt.role" (list . "basalt-csi-node" "basalt-csi-node" .Release.Namespace) }}
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [basalt-firewall], verbs: [list, watch]}

{{ include "basalt.role" (list . "basalt-share" "basalt-share" "") }}
  - {apiGroups: [basalt.storage], resources: [volumes], verbs: [get, list, watch]}

{{ include "basalt.role" (list . "basalt-share" "basalt-share" .Release.Namespace) }}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, patch]}
