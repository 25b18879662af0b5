apiVersion: apps/v1
kind: DaemonSet            # one pod on each worker
metadata: { name: web, namespace: default }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      containers:
        - name: web
          image: localhost/toolbox:1     # responds with its pod's name
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 1 }
---
apiVersion: v1
kind: Service
metadata: { name: web, namespace: default }
spec:
  type: LoadBalancer
  loadBalancerIP: 10.88.0.200
  selector: { app: web }
  ports: [{ port: 80, targetPort: 8080 }]
