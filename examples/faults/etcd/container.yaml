name: etcd-container
kind: container
description: etcd for the StatefulSet
base: { debian: { suite: trixie, packages: [etcd-server] } }
container: { names: ["localhost/etcd:1"], entrypoint: [/usr/bin/etcd] }
