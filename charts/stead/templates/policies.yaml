{{- $name := include "stead.name" . }}
{{- if and .Values.podDisruptionBudget.enabled (gt (int .Values.replicas) 1) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "stead.selector" . | nindent 6 }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "stead.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The tap modes carry the LAN in VXLAN, which has no authentication of its own.
    - ports: [{port: agent}, {port: lan}, {port: 8485, protocol: UDP}]
      from:
        - podSelector:
            matchLabels:
              {{- include "stead.selector" . | nindent 14 }}
    - ports: [{port: api}]
      {{- with .Values.networkPolicy.api }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    # The health port exposes no secrets.
    - ports: [{port: health}]
{{- end }}
