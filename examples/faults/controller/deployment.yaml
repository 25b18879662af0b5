apiVersion: v1
kind: ServiceAccount
metadata: { name: controller, namespace: default }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: controller, namespace: default }
rules:
  - { apiGroups: [""], resources: [configmaps], verbs: [get, list, create, update, delete] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: controller, namespace: default }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: controller }
subjects: [{ kind: ServiceAccount, name: controller, namespace: default }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: controller, namespace: default }
spec:
  replicas: 2
  selector: { matchLabels: { app: controller } }
  template:
    metadata: { labels: { app: controller } }
    spec:
      serviceAccountName: controller
      containers: [{ name: controller, image: "localhost/controller:1" }]
