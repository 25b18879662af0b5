# xcluster's default topology: nodes from vm-001, routers from vm-201, testers from vm-221, this host 250, on nets 0 (maintenance),
# 1 (the cluster) and 2 (outside).
name: xcluster
image: base
naming: xcluster
nodes: { node: 4, router: 2, tester: 1 }
roles:
  node: { routes: [{ to: default, via: router }] }
  tester: { routes: [{ to: default, via: router }] }
engine: none
