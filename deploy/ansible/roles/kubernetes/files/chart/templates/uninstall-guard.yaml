# The operator keeps a ConfigMap of this name while volumes are attached. Helm deletes it before it creates the hook, and the policy
# below refuses that. A failing Job would leave the release "uninstalling", where it cannot be upgraded; this refusal comes before
# Helm records anything (Helm 4.0, pkg/action/hooks.go).
apiVersion: v1
kind: ConfigMap
metadata:
  name: basalt-uninstall-guard
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# Other tools delete no hook: Argo CD takes one that exists for a success (controller/hook.go). So the operator also marks the ClusterRole
# that owns all pods, and the CSIDriver. A finalizer would not do: a foreground deletion removes the pods first.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-uninstall-guard}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [configmaps], resourceNames: [basalt-uninstall-guard], operations: [DELETE]}
      - {apiGroups: [rbac.authorization.k8s.io], apiVersions: [v1], resources: [clusterroles], resourceNames: [basalt-installer], operations: [DELETE]}
      - {apiGroups: [storage.k8s.io], apiVersions: [v1], resources: [csidrivers], resourceNames: [basalt.storage], operations: [DELETE]}
  variables:
    - name: attached
      expression: >-
        request.resource.resource == 'configmaps' ? dyn(oldObject).?data.?attached.orValue('') :
        oldObject.metadata.?annotations[?'basalt.storage/attached'].orValue('')
  validations:
    - expression: >-
        variables.attached == '' || (request.resource.resource == 'configmaps' && has(namespaceObject.metadata.deletionTimestamp)) ||
        request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:basalt-operator'
      messageExpression: >-
        'Basalt is not uninstalled while volumes are attached: ' + string(variables.attached) +
        '. Stop their pods first; kubectl get pv shows their claims. Stop virtual machines too, and empty spec.vhost.nodes. ' +
        'If the operator is gone, delete the ValidatingAdmissionPolicyBinding basalt-uninstall-guard'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-uninstall-guard}
spec:
  policyName: basalt-uninstall-guard
  validationActions: [Deny]
