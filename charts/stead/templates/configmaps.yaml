{{- $live := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-pod-file" (include "stead.name" .)) }}
{{- $lan := (dig "data" "pod.yaml" "{}" $live | fromYaml).lan }}
{{- if and $lan (ne $lan .Values.lan) }}
{{- fail (printf "lan: the cluster uses %s, and its subnet cannot be changed to %s" $lan .Values.lan) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "stead.name" . }}-pod-file
  labels:
    {{- include "stead.labels" . | nindent 4 }}
data:
  pod.yaml: |
    {{- include "stead.podFile" . | nindent 4 }}
---
# The pods record their membership here. The template has no data, so that upgrades keep their entries.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "stead.name" . }}
  {{- if and .Values.persistence.enabled (eq .Values.persistence.whenDeleted "Retain") }}
  # Keep it as long as the volumes, or pod 0 could bootstrap a second cluster after losing its own.
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
  labels:
    {{- include "stead.labels" . | nindent 4 }}
