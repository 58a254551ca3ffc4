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
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-uninstall-guard}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [configmaps], resourceNames: [basalt-uninstall-guard], operations: [DELETE]}
  validations:
    - expression: >-
        !has(oldObject.data) || has(namespaceObject.metadata.deletionTimestamp) ||
        request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:basalt-operator'
      messageExpression: >-
        'Basalt is not uninstalled while volumes are attached: ' + oldObject.data.attached +
        '. Stop their pods first; kubectl get pv shows their claims. Stop virtual machines too, and empty spec.vhost.nodes'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-uninstall-guard}
spec:
  policyName: basalt-uninstall-guard
  validationActions: [Deny]
