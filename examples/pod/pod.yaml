# The pod file for the members in compose.yaml. `stead tool schema pod` lists the keys.
cluster: stead
memory: 1GiB
peers: [stead-0, stead-1, stead-2]
authority: /authority
