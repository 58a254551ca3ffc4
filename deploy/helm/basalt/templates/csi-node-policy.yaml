# Limit of the node service's patches. Its token is on every node, and RBAC alone would let it open any volume to any host.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-csi-node}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [nodes], operations: [UPDATE]}
      - {apiGroups: [basalt.storage], apiVersions: [v1alpha1], resources: [volumes], operations: [UPDATE]}
  matchConditions:
    - name: node-service
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:basalt-csi-node'
  variables:
    - name: parts
      expression: >-
        [dyn(object), dyn(oldObject)].map(o, [o.spec, o.metadata, dyn(o.metadata.?labels.orValue({})), dyn(o.metadata.?annotations.orValue({}))])
    - name: open
      expression: >-
        ['^(initialized|logins)$', '^(labels|annotations|managedFields|generation)$', '^attach[.]basalt[.]storage/', '^(connected|attach)[.]basalt[.]storage/']
    - name: logins
      expression: >-
        [dyn(object), dyn(oldObject)].map(o, o.spec.?logins.orValue({}))
    # The apiserver takes the node from the pod that the token is bound to (ServiceAccountTokenPodNodeInfo).
    - name: nodes
      expression: >-
        request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
  validations:
    - expression: >-
        [0, 1, 2, 3].all(i, variables.parts.all(a, variables.parts.all(b,
          a[i].all(key, key.matches(variables.open[i]) || (key in b[i] && a[i][key] == b[i][key])))))
      message: the node service may change only spec.initialized, and its own login, labels and annotations
      reason: Forbidden
    - expression: >-
        variables.logins.all(a, variables.logins.all(b, a.all(key, key in variables.nodes || (key in b && a[key] == b[key]))))
      message: the node service may change only the entry of its own node in spec.logins
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-csi-node}
spec:
  policyName: basalt-csi-node
  validationActions: [Deny]
