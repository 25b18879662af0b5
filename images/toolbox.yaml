# For trying out a cluster: a shell with common tools, a server that responds with its hostname, and a client that
# counts the responses. It also serves as the helper that prepares directories for local volumes.
name: toolbox
kind: container
description: Shell, network tools and a server that says its name
base:
  debian:
    suite: trixie
    essential: false
    packages: [busybox-static]
programs:
  - go: {dir: toolbox, packages: [{path: ., name: host-name}]}
    to: /usr/bin
files:
  - {path: /bin, symlink: usr/bin}
  - {path: /usr/bin/sh, symlink: busybox}
  - {path: /usr/bin/cat, symlink: busybox}
  - {path: /usr/bin/cp, symlink: busybox}
  - {path: /usr/bin/date, symlink: busybox}
  - {path: /usr/bin/dd, symlink: busybox}
  - {path: /usr/bin/env, symlink: busybox}
  - {path: /usr/bin/grep, symlink: busybox}
  - {path: /usr/bin/head, symlink: busybox}
  - {path: /usr/bin/hostname, symlink: busybox}
  - {path: /usr/bin/id, symlink: busybox}
  - {path: /usr/bin/ip, symlink: busybox}
  - {path: /usr/bin/kill, symlink: busybox}
  - {path: /usr/bin/ls, symlink: busybox}
  - {path: /usr/bin/mkdir, symlink: busybox}
  - {path: /usr/bin/mv, symlink: busybox}
  - {path: /usr/bin/nc, symlink: busybox}
  - {path: /usr/bin/nslookup, symlink: busybox}
  - {path: /usr/bin/ping, symlink: busybox}
  - {path: /usr/bin/ps, symlink: busybox}
  - {path: /usr/bin/rm, symlink: busybox}
  - {path: /usr/bin/seq, symlink: busybox}
  - {path: /usr/bin/sleep, symlink: busybox}
  - {path: /usr/bin/sync, symlink: busybox}
  - {path: /usr/bin/tail, symlink: busybox}
  - {path: /usr/bin/tar, symlink: busybox}
  - {path: /usr/bin/test, symlink: busybox}
  - {path: /usr/bin/touch, symlink: busybox}
  - {path: /usr/bin/vi, symlink: busybox}
  - {path: /usr/bin/wc, symlink: busybox}
  - {path: /usr/bin/wget, symlink: busybox}
  - {path: /tmp, directory: true, mode: "1777"}
container:
  names: ["localhost/toolbox:1"]
  command: [/usr/bin/host-name, serve]
