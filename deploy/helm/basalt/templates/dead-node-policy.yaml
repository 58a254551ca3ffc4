{{- if .Values.deletePodsOfDeadNodes }}
# Limit of the operator's patches of a Node's status. RBAC alone would let it change labels, addresses and conditions too.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-dead-nodes}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [nodes/status], operations: [UPDATE]}
  matchConditions:
    - name: operator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:basalt-operator'
  variables:
    - name: parts
      expression: "[dyn(object), dyn(oldObject)].map(o, [o.metadata, o.status])"
    - name: lists
      expression: "[dyn(object), dyn(oldObject)].map(o, o.status.?volumesInUse.orValue([]))"
  validations:
    - expression: >-
        [0, 1].all(i, variables.parts.all(a, variables.parts.all(b,
          a[i].all(key, key in ['managedFields', 'volumesInUse'] || (key in b[i] && a[i][key] == b[i][key])))))
        && variables.lists[0].all(name, name in variables.lists[1])
        && variables.lists[1].all(name, name in variables.lists[0] || name.startsWith('kubernetes.io/csi/basalt.storage^'))
        && dyn(oldObject).status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'Unknown')
      message: the operator may only take Basalt's volumes from status.volumesInUse of an unreachable Node
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-dead-nodes}
spec:
  policyName: basalt-dead-nodes
  validationActions: [Deny]
{{- end }}
