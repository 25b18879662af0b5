# A minimal MetalLB for a lab. It has no webhook, and its CRDs neither validate fields nor set their defaults.
apiVersion: v1
kind: Namespace
metadata: { name: metallb-system }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: metallb, namespace: metallb-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: metallb }
rules:
  - { apiGroups: [metallb.io], resources: ["*"], verbs: ["*"] }
  - { apiGroups: [""], resources: [configmaps, namespaces, nodes, pods, secrets, services], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [events, services/status], verbs: [create, patch, update] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: metallb }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: metallb }
subjects: [{ kind: ServiceAccount, name: metallb, namespace: metallb-system }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: controller, namespace: metallb-system }
spec:
  selector: { matchLabels: { app: controller } }
  template:
    metadata: { labels: { app: controller } }
    spec:
      serviceAccountName: metallb
      nodeSelector: { node-role.kubernetes.io/control-plane: "" }
      tolerations: [{ key: node-role.kubernetes.io/control-plane }]
      containers:
        - name: controller
          image: localhost/metallb:1
          command: [controller, --webhook-mode=disabled, --port=0]
          env: [{ name: METALLB_POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: speaker, namespace: metallb-system }
spec:
  selector: { matchLabels: { app: speaker } }
  template:
    metadata: { labels: { app: speaker } }
    spec:
      serviceAccountName: metallb
      hostNetwork: true
      containers:
        - name: speaker
          image: localhost/metallb:1
          command: [speaker-with-frr, --port=0, --bgp-debounce-timeout=500]
          env:
            - { name: METALLB_NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: METALLB_POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          securityContext: { capabilities: { add: [NET_ADMIN, NET_RAW, SYS_ADMIN] } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: bfdprofiles.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: bfdprofiles, kind: BFDProfile }
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: bgpadvertisements.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: bgpadvertisements, kind: BGPAdvertisement }
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: bgppeers.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: bgppeers, kind: BGPPeer }
  versions:
    - name: v1beta2
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
    - name: v1beta1
      served: true
      storage: false
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: communities.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: communities, kind: Community }
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: configurationstates.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: configurationstates, kind: ConfigurationState }
  versions:
    - name: v1beta1
      served: true
      storage: true
      subresources: { status: {} }
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: ipaddresspools.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: ipaddresspools, kind: IPAddressPool }
  versions:
    - name: v1beta1
      served: true
      storage: true
      subresources: { status: {} }
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: l2advertisements.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: l2advertisements, kind: L2Advertisement }
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: servicebgpstatuses.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: servicebgpstatuses, kind: ServiceBGPStatus }
  versions:
    - name: v1beta1
      served: true
      storage: true
      subresources: { status: {} }
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: servicel2statuses.metallb.io }
spec:
  group: metallb.io
  scope: Namespaced
  names: { plural: servicel2statuses, kind: ServiceL2Status }
  versions:
    - name: v1beta1
      served: true
      storage: true
      subresources: { status: {} }
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
