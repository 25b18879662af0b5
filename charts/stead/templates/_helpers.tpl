{{/* Name of all objects. It is also the cluster name, which limits its length. */}}
{{- define "stead.name" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name -}}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,30}[a-z0-9])?$" $name) -}}
{{- fail (printf "%q cannot be the name of a cluster: use 1 to 32 characters from a-z, 0-9 and '-', starting with a letter; set fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* Selector labels of the member pods. Never change them: a StatefulSet's selector is immutable. */}}
{{- define "stead.selector" -}}
app.kubernetes.io/name: stead
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "stead.labels" -}}
{{ include "stead.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- with .Values.labels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "stead.image" -}}
{{- /* Helm parses an all-digit tag as a number. */}}
{{- $tag := .Values.image.tag }}
image: {{ printf "%s:%s" .Values.image.repository (kindIs "string" $tag | ternary $tag (int64 $tag | toString)) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end -}}

{{/*
The number of pods. Helm 4 fails on a field that `kubectl scale` has changed, so the current number is kept until `replicas` changes.
*/}}
{{- define "stead.replicas" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "stead.name" .) }}
{{- $applied := dig "metadata" "annotations" "stead/replicas" "" $live }}
{{- if and (semverCompare ">=4.0.0-0" .Capabilities.HelmVersion.Version) (eq $applied (.Values.replicas | int | toString)) }}
{{- $live.spec.replicas | int }}
{{- else }}
{{- .Values.replicas }}
{{- end }}
{{- end -}}

{{/* Converts a list of names to object references. */}}
{{- define "stead.references" -}}
[{{ range $n, $name := . }}{{ if $n }}, {{ end }}{name: {{ $name }}}{{ end }}]
{{- end -}}

{{/* Name of the Secret that holds the cluster CA. */}}
{{- define "stead.authority" -}}
{{- .Values.authority.existingSecret | default (printf "%s-authority" (include "stead.name" .)) -}}
{{- end -}}

{{/* Not empty if the pods use Firecracker. With `helm upgrade --reuse-values`, the value may be missing. */}}
{{- define "stead.firecracker" -}}
{{- if eq (.Values.backend | default "qemu") "firecracker" }}true{{ end -}}
{{- end -}}

{{/* A disk entry of the pod file. Takes a volume's name, size and mode. */}}
{{- define "stead.disk" -}}
{{- if eq .mode "Block" -}}
path: /dev/{{ .name }}
{{- else -}}
path: /{{ .name }}
{{- $number := regexFind "[0-9]+" .size | int64 }}
{{- $mib := get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (regexFind "[MGT]i" .size) | int64 }}
size: {{ div (mul $number $mib 9) 10 }}MiB
{{- end -}}
{{- end -}}

{{- define "stead.podFile" -}}
{{- $name := include "stead.name" . -}}
cluster: {{ $name }}
{{- /* Without KVM, auto would run a privileged pod's node on the kernel of the host. */}}
mode: {{ and .Values.kvm.privileged (eq .Values.mode "auto") | ternary "vm" .Values.mode }}
{{- if include "stead.firecracker" . }}
backend: firecracker
{{- end }}
cpus: {{ .Values.cpus }}
memory: {{ .Values.memory }}
{{- range $disk := list "data" "storage" }}
{{- $volume := get $.Values $disk }}
{{ $disk }}:
  {{- $mode := ternary $volume.volumeMode "Filesystem" $.Values.persistence.enabled }}
  {{- include "stead.disk" (dict "name" $disk "size" $volume.size "mode" $mode) | nindent 2 }}
  {{- if not $.Values.persistence.enabled }}
  ephemeral: true
  {{- end }}
{{- end }}
lan: {{ .Values.lan }}
peers:
  services: [{{ $name }}-peers]
authority: /etc/stead/authority
{{- with .Values.engine }}
engine:
  {{- toYaml . | nindent 2 }}
{{- end }}
drain: {{ .Values.drain }}
grace: {{ .Values.grace | int64 }}
{{- end -}}

{{/* Labels of the hook that creates the CA. They must not match the selector of any Service. */}}
{{- define "stead.hookLabels" -}}
app.kubernetes.io/name: stead-authority
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- with .Values.labels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Annotations of a hook that runs before an install or upgrade and is deleted afterwards. Takes the hook weight. */}}
{{- define "stead.hook" -}}
helm.sh/hook: pre-install,pre-upgrade
helm.sh/hook-weight: {{ . | quote }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end -}}
