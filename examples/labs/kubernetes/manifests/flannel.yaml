# A minimal flannel for a lab. It connects Stead's default pod ranges with VXLAN, over the nodes' eth1.
apiVersion: v1
kind: ServiceAccount
metadata: { name: flannel, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: flannel }
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: flannel }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: flannel }
subjects: [{ kind: ServiceAccount, name: flannel, namespace: kube-system }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: flannel, namespace: kube-system }
data:
  net-conf.json: |
    {
      "Network": "10.244.0.0/16",
      "EnableIPv6": true,
      "IPv6Network": "fd00:10:244::/56",
      "EnableNFTables": true,
      "Backend": { "Type": "vxlan" }
    }
  10-flannel.conflist: |
    { "cniVersion": "1.0.0", "name": "flannel", "plugins": [{ "type": "flannel", "delegate": { "isDefaultGateway": true, "hairpinMode": true } }] }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: flannel, namespace: kube-system }
spec:
  selector: { matchLabels: { app: flannel } }
  template:
    metadata: { labels: { app: flannel } }
    spec:
      serviceAccountName: flannel
      hostNetwork: true
      tolerations: [{ operator: Exists, effect: NoSchedule }]
      initContainers:
        - name: install
          image: localhost/flannel:1
          command: [sh, -ec, "install /usr/local/bin/flannel /opt/cni/bin; cp /etc/kube-flannel/*.conflist /etc/cni/net.d"]
          volumeMounts:
            - { name: configuration, mountPath: /etc/kube-flannel }
            - { name: plugins, mountPath: /opt/cni/bin }
            - { name: networks, mountPath: /etc/cni/net.d }
      containers:
        - name: flannel
          image: localhost/flannel:1
          command: [flanneld, --kube-subnet-mgr, --ip-masq, --iface=eth1]
          env: [{ name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
          securityContext: { capabilities: { add: [NET_ADMIN, NET_RAW] } }
          volumeMounts: [{ name: configuration, mountPath: /etc/kube-flannel }, { name: run, mountPath: /run/flannel }]
      volumes:
        - { name: configuration, configMap: { name: flannel } }
        - { name: plugins, hostPath: { path: /opt/cni/bin } }
        - { name: networks, hostPath: { path: /etc/cni/net.d, type: DirectoryOrCreate } }
        - { name: run, hostPath: { path: /run/flannel, type: DirectoryOrCreate } }
