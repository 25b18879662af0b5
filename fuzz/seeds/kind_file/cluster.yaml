kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
networking: {ipFamily: dual, apiServerPort: 7443}
nodes:
- extraPortMappings: [{containerPort: 80, hostPort: 8080}]
  extraMounts: [{hostPath: /srv, containerPath: /srv}]
- {role: worker, labels: {a: b}}
kubeadmConfigPatches: ["{kind: JoinConfiguration, nodeRegistration: {kubeletExtraArgs: {node-labels: c=d}}}"]
kubeadmConfigPatchesJSON6902: [{kind: ClusterConfiguration, patch: "[{op: add, path: /apiServer/certSANs/-, value: a}]"}]
containerdConfigPatches: ["plugins.cri.registry.mirrors.a.endpoint = ['https://example.org']"]
