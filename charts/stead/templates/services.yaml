{{- $name := include "stead.name" . }}
# Peer discovery, including pods that are not ready yet.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "stead.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "stead.selector" . | nindent 4 }}
  ports:
    - {name: agent, port: 8484, targetPort: agent}
    - {name: lan, port: 8485, targetPort: lan}
---
# The engine's API, served by any ready member.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerClass }}
  loadBalancerClass: {{ . }}
  {{- end }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "stead.selector" . | nindent 4 }}
  ports:
    - {name: api, port: {{ .Values.service.port }}, targetPort: api}
