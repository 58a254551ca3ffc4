# What basalt-operator may do in Kubernetes. Its Deployment runs as this service account.
# docs/operate/operator.md says which permissions are optional.
apiVersion: v1
kind: ServiceAccount
metadata: {name: basalt-operator, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: basalt-operator}
rules:
  - apiGroups: [basalt.storage]
    resources: [storagenodes, volumes, snapshots]
    verbs: [get, list, watch, patch]
  - apiGroups: [basalt.storage]
    resources: [storagenodes/status, volumes/status, snapshots/status]
    verbs: [patch]
  # Without it no deletion is carried out: nobody could tell `kubectl delete bv NAME` from `kubectl delete crd`.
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: basalt-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: basalt-operator}
subjects: [{kind: ServiceAccount, name: basalt-operator, namespace: kube-system}]
---
# Events about objects without a namespace are in this one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: basalt-operator, namespace: default}
rules:
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: basalt-operator, namespace: default}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: basalt-operator}
subjects: [{kind: ServiceAccount, name: basalt-operator, namespace: kube-system}]
---
# The namespace of --lease-namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: basalt-operator, namespace: kube-system}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: basalt-operator, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: basalt-operator}
subjects: [{kind: ServiceAccount, name: basalt-operator, namespace: kube-system}]
---
# The namespace of --key-namespace, for the wrapping keys of encrypted volumes, the sealing key and the Secrets of hosts.
apiVersion: v1
kind: Namespace
metadata: {name: basalt-keys}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: basalt-operator, namespace: basalt-keys}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch, create, patch, delete]
  - {apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [basalt-backups], verbs: [create]}
---
# The web identity of backup targets.
apiVersion: v1
kind: ServiceAccount
metadata: {name: basalt-backups, namespace: basalt-keys}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: basalt-operator, namespace: basalt-keys}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: basalt-operator}
subjects: [{kind: ServiceAccount, name: basalt-operator, namespace: kube-system}]
