# Exposes the API by host name through Traefik and through a Gateway, and uses an existing CA.
image: {repository: registry.example.org/stead-pod, tag: "1", pullSecrets: [registry]}
authority: {existingSecret: incus-authority}
ingressRoute: {hosts: [incus.example.org, lab.example.org], entryPoints: [websecure]}
tlsRoute: {hosts: [incus.example.org], parentRefs: [{name: public, namespace: gateways, sectionName: tls}]}
networkPolicy:
  api: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: gateways}}}]
