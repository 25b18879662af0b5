kernel: {image: "linuxkit/kernel:6.6.13", cmdline: "console=tty0"}
init: ["linuxkit/init:v1", "linuxkit/runc:v1", "linuxkit/containerd:v1", "linuxkit/ca-certificates:v1"]
onboot:
  - {name: sysctl, image: "linuxkit/sysctl:v1"}
  - {name: modules, image: "linuxkit/modprobe:v1", command: [modprobe, -a, br_netfilter]}
  - {name: format, image: "linuxkit/format:v1", command: [/usr/bin/format, -label, NODE, -type, xfs]}
  - {name: mount, image: "linuxkit/mount:v1", command: [/usr/bin/mountie, -label, NODE, /var/node]}
services:
  - {name: sshd, image: "linuxkit/sshd@sha256:00", binds: ["/a:/b"]}
  - {name: redis, image: "redis:7-alpine", capabilities: [all]}
files:
  - {path: root/.ssh/authorized_keys, source: ~/.ssh/id_rsa.pub, mode: "0600", optional: true}
  - {path: etc/issue, contents: hello, uid: "100", owner: me}
  - {path: etc/linuxkit.yml, metadata: yaml}
trust: {org: [linuxkit]}
