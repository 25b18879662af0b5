# Kubernetes with CRI-O on xcluster's default topology. The routers spread connections to a Service's external IPs over the
# nodes, and the nodes spread them over the pods. Build kubernetes-crio-node.yaml first.
#
#   stead up external-ip.yaml
#   stead exec external-ip vm-001 -- kubectl apply -f /etc/kubernetes/external-ip.yaml
#   stead exec external-ip vm-001 -- kubectl rollout status deployment/hello
#   stead exec external-ip vm-221 -- count-replies 10.0.0.2 5001 400
#   stead exec external-ip vm-221 -- count-replies 1000::2 5001 400
name: external-ip
image: kubernetes-crio-node
naming: xcluster
nodes: { node: 4, router: 2, tester: 1 }
overlays: [{ path: ./external-ip, portable_modes: true }]
roles:
  node: { routes: [{ to: default, via: router }] }
  router:
    image: base
    routes: [{ to: 10.0.0.0/24, via: node }, { to: "1000::/112", via: node }]
  tester: { image: base, routes: [{ to: default, via: router }] }
kubernetes:
  runtime: crio
  manifests: [../kubernetes/hello.yaml]
