# Each pod of hello.yaml answers a TCP connection to port 8081 with its name.
apiVersion: v1
kind: Service
metadata: { name: external-ip }
spec:
  ipFamilyPolicy: PreferDualStack
  externalIPs: [10.0.0.2, "1000::2"]
  selector: { app: hello }
  ports: [{ port: 5001, targetPort: 8081 }]
