# Warning for a size that probably lacks its unit. The rules of a CRD can only refuse.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: basalt-size}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - {apiGroups: [basalt.storage], apiVersions: [v1alpha1], resources: [volumes], operations: [CREATE]}
  variables:
    - {name: asked, expression: string(dyn(object).spec.size)}
  validations:
    - expression: "!variables.asked.matches('^[0-9.]+$') || double(variables.asked) >= 1048576.0"
      messageExpression: >-
        'spec.size ' + variables.asked + ' has no unit, so it counts bytes and the volume gets 1Mi: ' +
        'for gibibytes, write ' + variables.asked + 'Gi'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: basalt-size}
spec:
  policyName: basalt-size
  validationActions: [Warn]
