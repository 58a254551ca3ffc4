# Reason of a blocked drain, as a warning to whoever evicts a guard pod. The policy refuses nothing; the guard's disruption budget does.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-drain}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: basalt.storage/v1alpha1, kind: StorageCluster}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods/eviction], operations: [CREATE]}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
  matchConditions:
    - {name: guard, expression: "request.name.startsWith('basalt-guard-')"}
  variables:
    - name: notice
      expression: >-
        dyn(params).metadata.?annotations[?('drain.basalt.storage/' + request.name)].orValue(
          'Basalt has not decided yet whether the node may stop. If this lasts, check that the node is cordoned and that basalt-operator runs')
  validations:
    - {expression: "variables.notice == ''", messageExpression: string(variables.notice)}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-drain}
spec:
  policyName: basalt-drain
  paramRef: {name: basalt, parameterNotFoundAction: Allow}
  validationActions: [Warn]
---
# Hold on the guard of a node that autoscalers may remove. Such a guard gets its budget only when the drain begins.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-hold}
spec:
  paramKind: {apiVersion: basalt.storage/v1alpha1, kind: StorageCluster}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods/eviction], operations: [CREATE]}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
  matchConditions:
    - {name: guard, expression: "request.name.startsWith('basalt-guard-')"}
  validations:
    - expression: "!dyn(params).metadata.?annotations[?('hold.basalt.storage/' + request.name)].hasValue()"
      message: Basalt must move the node's data before the guard may go. Cordon the node, and try again in a few seconds
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-hold}
spec:
  policyName: basalt-hold
  paramRef: {name: basalt, parameterNotFoundAction: Allow}
  validationActions: [Deny]
---
# Limit of the operator's patches of Nodes to the marks for autoscalers and the tests of the firewall.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-node-marks}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [nodes], operations: [UPDATE]}
  matchConditions:
    - name: operator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:basalt-operator'
  variables:
    - name: parts
      expression: "[dyn(object), dyn(oldObject)].map(o, [o.spec, o.metadata, dyn(o.metadata.?annotations.orValue({}))])"
    - name: open
      expression: >-
        [[], ['annotations', 'managedFields'],
         ['basalt.storage/firewall-test', 'basalt.storage/marks',
          'cluster-autoscaler.kubernetes.io/scale-down-disabled', 'karpenter.sh/do-not-disrupt']]
  validations:
    - expression: >-
        [0, 1, 2].all(i, variables.parts.all(a, variables.parts.all(b,
          a[i].all(key, key in variables.open[i] || (key in b[i] && a[i][key] == b[i][key])))))
      message: the operator may change only a Node's marks for autoscalers and the test of its firewall
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-node-marks}
spec:
  policyName: basalt-node-marks
  validationActions: [Deny]
