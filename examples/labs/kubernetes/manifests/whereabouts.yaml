# A minimal whereabouts for a lab: the plugin and its credentials on each node. It does not reclaim the addresses of deleted pods.
apiVersion: v1
kind: ServiceAccount
metadata: { name: whereabouts, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: whereabouts }
rules:
  - { apiGroups: [whereabouts.cni.cncf.io], resources: ["*"], verbs: ["*"] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [whereabouts], verbs: [get, update] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: whereabouts }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: whereabouts }
subjects: [{ kind: ServiceAccount, name: whereabouts, namespace: kube-system }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: whereabouts, namespace: kube-system }
spec:
  selector: { matchLabels: { app: whereabouts } }
  template:
    metadata: { labels: { app: whereabouts } }
    spec:
      serviceAccountName: whereabouts
      hostNetwork: true
      tolerations: [{ operator: Exists, effect: NoSchedule }]
      terminationGracePeriodSeconds: 1
      initContainers:
        - name: install
          image: localhost/whereabouts:1
          command: [busybox, sh, -ec]
          args:
            - |
              install /usr/local/bin/whereabouts /opt/cni/bin
              cd /etc/cni/net.d/whereabouts.d
              umask 077
              cp /var/run/secrets/kubernetes.io/serviceaccount/ca.crt /var/run/secrets/kubernetes.io/serviceaccount/token .
              cat >kubeconfig <<END
              clusters: [{ name: lab, cluster: { server: "https://${KUBERNETES_PORT#tcp://}", certificate-authority: ca.crt } }]
              users: [{ name: lab, user: { tokenFile: token } }]
              contexts: [{ name: lab, context: { cluster: lab, user: lab, namespace: kube-system } }]
              current-context: lab
              END
              # The default lease of 1.5 s can expire on a busy host.
              cat >whereabouts.conf <<END
              { "kubernetes": { "kubeconfig": "$PWD/kubeconfig" }, "log_level": "error",
                "leader_lease_duration": 15000, "leader_renew_deadline": 10000 }
              END
          volumeMounts:
            - { name: plugins, mountPath: /opt/cni/bin }
            - { name: configuration, mountPath: /etc/cni/net.d/whereabouts.d }
      # The token is valid for as long as this pod exists.
      containers: [{ name: idle, image: "localhost/whereabouts:1", command: [busybox, sleep, inf] }]
      volumes:
        - { name: plugins, hostPath: { path: /opt/cni/bin } }
        - { name: configuration, hostPath: { path: /etc/cni/net.d/whereabouts.d, type: DirectoryOrCreate } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: ippools.whereabouts.cni.cncf.io }
spec:
  group: whereabouts.cni.cncf.io
  scope: Namespaced
  names: { plural: ippools, kind: IPPool }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: overlappingrangeipreservations.whereabouts.cni.cncf.io }
spec:
  group: whereabouts.cni.cncf.io
  scope: Namespaced
  names: { plural: overlappingrangeipreservations, kind: OverlappingRangeIPReservation }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
