{{- /* Creates the CA Secret in a hook. If Helm owned the Secret, an upgrade could replace it. */}}
{{- if not .Values.authority.existingSecret }}
{{- $name := include "stead.authority" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.hookLabels" . | nindent 4 }}
  annotations:
    {{- include "stead.hook" 0 | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.hookLabels" . | nindent 4 }}
  annotations:
    {{- include "stead.hook" 0 | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.hookLabels" . | nindent 4 }}
  annotations:
    {{- include "stead.hook" 0 | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.hookLabels" . | nindent 4 }}
  annotations:
    {{- include "stead.hook" 1 | nindent 4 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 3
  template:
    metadata:
      labels:
        {{- /* A service mesh sidecar would keep the Job from completing. */}}
        {{- $own := merge (include "stead.hookLabels" . | fromYaml) (dict "sidecar.istio.io/inject" "false") }}
        {{- toYaml (merge $own (.Values.podLabels | default dict)) | nindent 8 }}
      annotations:
        {{- toYaml (merge (dict "linkerd.io/inject" "disabled") (.Values.podAnnotations | default dict)) | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ include "stead.references" . }}
      {{- end }}
      enableServiceLinks: false
      containers:
        - name: authority
          {{- include "stead.image" . | nindent 10 }}
          command: [/usr/bin/stead, pod, authority, --cluster={{ include "stead.name" . }}, --secret={{ $name }}]
          securityContext:
            runAsNonRoot: true
            runAsUser: {{ (.Values.podSecurityContext).runAsUser | default 65534 | int }}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 64Mi}
      {{- range $key := list "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
{{- end }}
