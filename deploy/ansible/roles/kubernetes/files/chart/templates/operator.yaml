{{- $pod := (include "basalt.pods" . | fromJson).operator | default dict }}
{{- $vault := dig "encryption" "vault" dict .Values.AsMap }}
{{- $limits := dig "resources" "limits" dict $pod }}
{{- $requests := dig "resources" "requests" dict $pod }}
{{- range $name, $amount := dict "cpu" "100m" "memory" "128Mi" }}
{{- if not (or (hasKey $limits $name) (hasKey $requests $name)) }}{{ $_ := set $requests $name $amount }}{{ end }}
{{- end -}}
# Environment of the members. The operator writes their addresses into it.
apiVersion: v1
kind: ConfigMap
metadata: {name: basalt-release, namespace: {{ quote .Release.Namespace }}}
---
# Addresses that each node keeps its pods away from. The operator writes them.
apiVersion: v1
kind: ConfigMap
metadata: {name: basalt-firewall, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: basalt-operator
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: basalt, app.kubernetes.io/component: operator}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: basalt, app.kubernetes.io/component: operator}
  template:
    metadata:
      labels: {app.kubernetes.io/name: basalt, app.kubernetes.io/component: operator}
      annotations:
        # Helm cannot create an object in the release that defines its kind, so the operator applies it.
        # It travels with the pod: no operator sees the spec of a newer version.
        basalt.storage/storage-cluster: |
          {{- include "basalt.storageCluster" . | nindent 10 }}
    spec:
      serviceAccountName: basalt-operator
      priorityClassName: system-cluster-critical
      enableServiceLinks: false
      nodeSelector: {{ include "basalt.texts" (merge (dict "kubernetes.io/os" "linux") ($pod.nodeSelector | default dict) (.Values.controllerNodeSelector | default dict)) }}
      # No volume leaves a dead node while this pod is on it; by default it would stay for five minutes.
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        {{- range $pod.tolerations }}
        - {{ toJson . }}
        {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      containers:
        - name: basalt-operator
          image: {{ .Values.image.repository }}/basalt-operator:{{ include "basalt.tag" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --storage-cluster=/etc/basalt/storage-cluster.yaml
            - --lease-namespace={{ .Release.Namespace }}
            - --lease-seconds=15
            - --metrics-listen=[::]:9464
            {{- if .Values.deletePodsOfDeadNodes }}
            - --delete-pods-of-dead-nodes
            {{- end }}
            {{- if .Values.restartPodsOfFailedMounts }}
            - --restart-pods-of-failed-mounts
            {{- end }}
            - --key-namespace={{ .Release.Namespace }}
            {{- if $vault.address }}
            - {{ print "--vault-address=" $vault.address | quote }}
            - {{ print "--vault-mount=" ($vault.mount | default "transit") | quote }}
            - --vault-token-file=/var/run/vault/token
            - --vault-ca=/var/run/vault/ca.crt
            {{- end }}
          env:
            - {name: BASALT_IDENTITY, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: metrics, containerPort: 9464}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5}
          resources:
            requests: {{ toJson $requests }}
            {{- with $limits }}
            limits: {{ toJson . }}
            {{- end }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: manifest, mountPath: /etc/basalt, readOnly: true}
            - {name: certificate, mountPath: /tmp}
            {{- if $vault.address }}
            - {name: vault, mountPath: /var/run/vault, readOnly: true}
            {{- end }}
      volumes:
        - name: manifest
          downwardAPI:
            items:
              - {path: storage-cluster.yaml, fieldRef: {fieldPath: "metadata.annotations['basalt.storage/storage-cluster']"}}
        - {name: certificate, emptyDir: {medium: Memory}}
        {{- if $vault.address }}
        - {name: vault, secret: {secretName: {{ $vault.secret | default "basalt-vault" | quote }}}}
        {{- end }}
