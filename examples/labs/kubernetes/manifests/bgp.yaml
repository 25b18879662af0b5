# MetalLB's addresses, and a session with each router in each IP family.
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: { name: services, namespace: metallb-system }
spec: { addresses: [10.32.100.1-10.32.100.254, "fd32:100::1-fd32:100::ff"] }
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: { name: services, namespace: metallb-system }
spec: { ipAddressPools: [services] }
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: { name: router1-ipv4, namespace: metallb-system }
spec: { myASN: 64513, peerASN: 64512, peerAddress: 10.32.1.201, connectTime: 2s }
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: { name: router1-ipv6, namespace: metallb-system }
spec: { myASN: 64513, peerASN: 64512, peerAddress: "fd32:0:0:1::c9", connectTime: 2s }
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: { name: router2-ipv4, namespace: metallb-system }
spec: { myASN: 64513, peerASN: 64512, peerAddress: 10.32.1.202, connectTime: 2s }
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: { name: router2-ipv6, namespace: metallb-system }
spec: { myASN: 64513, peerASN: 64512, peerAddress: "fd32:0:0:1::ca", connectTime: 2s }
---
# Each node serves this Service from its own pod, so only BGP has to notice a node's failure. The Service `web` keeps sending
# connections to a failed node's pod until Kubernetes notices the failure too.
apiVersion: v1
kind: Service
metadata:
  name: web-local
  annotations: { metallb.io/loadBalancerIPs: "10.32.100.80,fd32:100::80" }
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  ipFamilyPolicy: RequireDualStack
  selector: { app: web }
  ports: [{ port: 80, targetPort: 8080 }]
