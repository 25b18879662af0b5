apiVersion: apps/v1
kind: StatefulSet
metadata: { name: etcd, namespace: default }
spec:
  replicas: 3
  serviceName: etcd
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: etcd } }
  template:
    metadata: { labels: { app: etcd } }
    spec:
      tolerations: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }]
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: etcd } } }
      enableServiceLinks: false      # etcd would take the variables ETCD_* for settings
      containers:
        - name: etcd
          image: localhost/etcd:1
          env: [{ name: NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }]
          args:
            - --name=$(NAME)
            - --data-dir=/data/etcd
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(NAME).etcd:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(NAME).etcd:2380
            - --initial-cluster=etcd-0=http://etcd-0.etcd:2380,etcd-1=http://etcd-1.etcd:2380,etcd-2=http://etcd-2.etcd:2380
          ports: [{ containerPort: 2379, hostPort: 12379 }]     # each process of the client uses one member
          readinessProbe: { httpGet: { path: /health, port: 2379 }, periodSeconds: 2 }
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
---
apiVersion: v1
kind: Service
metadata: { name: etcd, namespace: default }
spec: { clusterIP: None, publishNotReadyAddresses: true, selector: { app: etcd } }
