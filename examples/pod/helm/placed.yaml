# Scheduling constraints, labels and security settings that a shared cluster may require.
replicas: 5
topologySpreadConstraints: [{topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}]
affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: gpu, operator: DoesNotExist}]}]}}}
priorityClassName: important
runtimeClassName: crun
labels: {team: lab}
podLabels: {billing: "17"}
podAnnotations: {prometheus.io/scrape: "true", prometheus.io/port: "8080"}
env: [{name: TZ, value: Europe/Berlin}]
securityContext: {readOnlyRootFilesystem: false}
persistence: {whenDeleted: Delete}
