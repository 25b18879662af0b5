# One server on each node, behind a load balancer. Each answers with its pod's name, on TCP port 80 and UDP port 81.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: web }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      tolerations: [{ key: node-role.kubernetes.io/control-plane }]
      containers: [{ name: web, image: "localhost/toolbox:1" }]
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  selector: { app: web }
  ports:
    - { name: http, port: 80, targetPort: 8080 }
    - { name: datagrams, port: 81, targetPort: 8081, protocol: UDP }
