{{- $name := include "stead.name" . }}
{{- $disks := list "data" "storage" }}
{{- $folders := list }}
{{- $devices := list }}
{{- range $disk := $disks }}
{{- if and $.Values.persistence.enabled (eq (get $.Values $disk).volumeMode "Block") }}
{{- $devices = append $devices $disk }}
{{- else }}
{{- $folders = append $folders $disk }}
{{- end }}
{{- end }}
{{- $firecracker := include "stead.firecracker" . | empty | not }}
{{- $taps := or $firecracker (hasSuffix "-tap" .Values.mode) }}
{{- if $firecracker }}
{{- if not (has .Values.mode (list "auto" "vm" "vm-tap")) }}
{{- fail (printf "backend firecracker does not support mode %s; use vm or vm-tap" .Values.mode) }}
{{- end }}
{{- if not (or .Values.kvm.resource .Values.kvm.privileged) }}
{{- fail "backend firecracker needs /dev/kvm; set kvm.resource to a device plugin's resource name, or set kvm.privileged" }}
{{- end }}
{{- if and (not (hasSuffix "%" (toString .Values.cpus))) (gt (int .Values.cpus) 32) }}
{{- fail "cpus: backend firecracker supports at most 32 CPUs" }}
{{- end }}
{{- end }}
{{- if and (hasPrefix "vm" .Values.mode) (not .Values.kvm.resource) (not .Values.kvm.privileged) }}
{{- fail "modes vm and vm-tap need /dev/kvm; set kvm.resource to a device plugin's resource name, or set kvm.privileged" }}
{{- end }}
{{- if and (eq .Values.mode "nested") (not .Values.hostUsers) }}
{{- fail "mode nested needs hostUsers: disks cannot be mounted in a user namespace" }}
{{- end }}
{{- /* Each pod gets at least 16 addresses in the LAN's upper half. The last 16 are unused. */}}
{{- $shares := 1 }}
{{- range until (sub 27 (splitList "/" .Values.lan | last | int) | int) }}
{{- $shares = mul $shares 2 }}
{{- end }}
{{- if ge (int .Values.replicas) (int $shares) }}
{{- fail (printf "lan: %s fits only %d pods; use a larger subnet" .Values.lan (sub $shares 1)) }}
{{- end }}
{{- /* A VM needs no privileges. */}}
{{- $user := dict "runAsNonRoot" true "runAsUser" 1000 "runAsGroup" 1000 "fsGroup" 1000 "fsGroupChangePolicy" "OnRootMismatch" }}
{{- with without (list .Values.kvm.group (ternary .Values.diskGroup nil (gt (len $devices) 0))) nil }}
{{- $_ := set $user "supplementalGroups" . }}
{{- end }}
{{- $rights := dict "allowPrivilegeEscalation" false "capabilities" (dict "drop" (list "ALL")) "readOnlyRootFilesystem" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if $taps }}
{{- /* Only root keeps added capabilities. The group stays, so that the volumes remain readable after a change of mode. */}}
{{- $_ := set $user "runAsNonRoot" false }}
{{- $_ := set $user "runAsUser" 0 }}
{{- $_ := set $rights "capabilities" (dict "drop" (list "ALL") "add" (list "NET_ADMIN")) }}
{{- end }}
{{- if or (eq .Values.mode "nested") .Values.kvm.privileged }}
{{- $user = dict }}
{{- $rights = dict "privileged" true }}
{{- end }}
{{- range $key, $value := .Values.podSecurityContext }}
{{- $_ := set $user $key $value }}
{{- end }}
{{- range $key, $value := .Values.securityContext }}
{{- $_ := set $rights $key $value }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "stead.labels" . | nindent 4 }}
  annotations:
    stead/replicas: {{ .Values.replicas | int | quote }}
spec:
  replicas: {{ include "stead.replicas" . }}
  serviceName: {{ $name }}-peers
  # The pods can start and join in any order.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "stead.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "stead.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Changing the pod file triggers a rolling update.
        checksum/pod-file: {{ include "stead.podFile" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ include "stead.references" . }}
      {{- end }}
      # Time to move the instances, to shut down the node, and for the pod's own shutdown.
      terminationGracePeriodSeconds: {{ add .Values.drainTimeout .Values.grace 30 }}
      # A Service named stead would add STEAD_* variables, which collide with Stead's settings.
      enableServiceLinks: false
      {{- if not .Values.hostUsers }}
      hostUsers: false
      {{- end }}
      {{- with $user }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: stead
          {{- include "stead.image" . | nindent 10 }}
          env:
            # A non-root user's machine state is stored under HOME.
            - {name: HOME, value: /tmp}
            # Identifies the pod in the events that it publishes.
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          securityContext:
            {{- toYaml $rights | nindent 12 }}
          ports:
            - {name: api, containerPort: 8443}
            - {name: agent, containerPort: 8484}
            - {name: lan, containerPort: 8485}
            - {name: health, containerPort: 8080}
          {{- range $probe, $path := dict "startup" "/startupz" "liveness" "/livez" "readiness" "/readyz" }}
          {{ $probe }}Probe:
            httpGet: {path: {{ $path }}, port: health}
            {{- with get $.Values.probes $probe }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          {{- $plugged := dict }}
          {{- range list .Values.kvm.resource (ternary .Values.tun.resource "" $taps) | compact }}
          {{- $_ := set $plugged . 1 }}
          {{- end }}
          {{- $device := ternary (dict "limits" $plugged) (dict) (gt (len $plugged) 0) }}
          resources:
            {{- toYaml (merge (deepCopy (.Values.resources | default dict)) $device) | nindent 12 }}
          volumeMounts:
            - {name: settings, mountPath: /etc/stead, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $taps }}
            # Root's machine state.
            - {name: tmp, mountPath: /var/lib/stead/machines, subPath: machines}
            - {name: tmp, mountPath: /var/lib/stead/pods, subPath: pods}
            {{- end }}
            {{- if and $taps (not .Values.tun.resource) }}
            - {name: tun, mountPath: /dev/net/tun}
            {{- end }}
            {{- range $disk := $folders }}
            - {name: {{ $disk }}, mountPath: /{{ $disk }}}
            {{- end }}
          {{- with $devices }}
          volumeDevices:
            {{- range . }}
            - {name: {{ . }}, devicePath: /dev/{{ . }}}
            {{- end }}
          {{- end }}
      volumes:
        - name: settings
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: {{ $name }}-pod-file}
              - secret:
                  name: {{ include "stead.authority" . }}
                  items: [{key: tls.crt, path: authority/tls.crt}, {key: tls.key, path: authority/tls.key}]
        - {name: tmp, emptyDir: {}}
        {{- if and $taps (not .Values.tun.resource) }}
        - {name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        {{- range $disk := $disks }}
        - {name: {{ $disk }}, emptyDir: {sizeLimit: {{ (get $.Values $disk).size }}}}
        {{- end }}
        {{- end }}
      {{- $selector := include "stead.selector" . | fromYaml }}
      {{- $others := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
      {{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $others)) }}
      {{- if .Values.onePerNode }}
      {{- $apart = dict "requiredDuringSchedulingIgnoredDuringExecution" (list $others) }}
      {{- end }}
      affinity:
        {{- toYaml (merge (deepCopy (.Values.affinity | default dict)) (dict "podAntiAffinity" $apart)) | nindent 8 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ toYaml (merge (deepCopy .) (dict "labelSelector" (dict "matchLabels" $selector))) | indent 10 | trim }}
        {{- end }}
      {{- end }}
      {{- range $key := list "nodeSelector" "tolerations" "priorityClassName" "runtimeClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
  {{- if .Values.persistence.enabled }}
  persistentVolumeClaimRetentionPolicy:
    whenScaled: Retain
    whenDeleted: {{ .Values.persistence.whenDeleted }}
  volumeClaimTemplates:
    {{- range $disk := $disks }}
    {{- with get $.Values $disk }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ $disk }}
        labels:
          {{- include "stead.selector" $ | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        volumeMode: {{ .volumeMode }}
        {{- with .storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: {requests: {storage: {{ .size }}}}
    {{- end }}
    {{- end }}
  {{- end }}
