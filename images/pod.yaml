# A member of an Incus cluster in a pod: `stead pod run`, QEMU, and the node that runs in it.
name: pod
kind: container
description: Incus in a pod, in a virtual machine of its own
base:
  debian:
    suite: trixie
    essential: false
    packages:
      - base-passwd
      - busybox-static
      - ca-certificates
      - nftables
      - passt
      - qemu-system-arm [arm64]
      - qemu-system-x86 [amd64]
carries: [incus-node]
files:
  - {path: /usr/bin/stead, source: ../build/stead, mode: "0755"}
  - {path: /bin, symlink: usr/bin}
  - {path: /lib, symlink: usr/lib}
  - {path: /lib64, symlink: usr/lib64}
  - {path: /sbin, symlink: usr/sbin}
  - {path: /usr/bin/sh, symlink: busybox}
  - {path: /etc/passwd, contents: "root:x:0:0:root:/root:/usr/bin/sh\nnobody:x:65534:65534:nobody:/:/usr/sbin/nologin\n"}
  - {path: /etc/group, contents: "root:x:0:\nnogroup:x:65534:\n"}
  - {path: /tmp, directory: true, mode: "1777"}
container:
  names: ["localhost/stead-pod:latest"]
  entrypoint: [/usr/bin/stead, pod, run]
