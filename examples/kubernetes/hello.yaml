# Two replicas behind a dual-stack load balancer, and a volume that outlives its pod.
apiVersion: apps/v1
kind: Deployment
metadata: { name: hello }
spec:
  replicas: 2
  selector: { matchLabels: { app: hello } }
  template:
    metadata: { labels: { app: hello } }
    spec:
      containers:
        - name: hello
          image: localhost/toolbox:1     # responds with its pod's name
          ports: [{ containerPort: 8080 }]
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 1 }
          lifecycle: { preStop: { sleep: { seconds: 3 } } }   # wait until no node routes connections to this pod
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: hello } }
---
# During a drain, keep one replica running until its replacement is ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: hello }
spec:
  minAvailable: 1
  selector: { matchLabels: { app: hello } }
---
apiVersion: v1
kind: Service
metadata: { name: hello }
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  selector: { app: hello }
  ports: [{ port: 80, targetPort: 8080 }]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: notes }
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 16Mi } }
---
apiVersion: v1
kind: Pod
metadata: { name: writer }
spec:
  containers:
    - name: writer
      image: localhost/toolbox:1
      command: [sh, -c, "echo kept >>/notes/lines && exec sleep 1000000"]
      volumeMounts: [{ name: notes, mountPath: /notes }]
  terminationGracePeriodSeconds: 1
  volumes: [{ name: notes, persistentVolumeClaim: { claimName: notes } }]
