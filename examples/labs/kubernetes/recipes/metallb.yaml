# MetalLB's own BGP implementation announces only IPv4, so the speaker uses Debian's FRR.
name: metallb
kind: container
description: MetalLB's controller and speaker, with FRR
base:
  debian:
    suite: trixie
    packages: [frr, frr-pythontools]
programs:
  - go:
      dir: go
      packages: [go.universe.tf/metallb/controller, go.universe.tf/metallb/speaker]
      tags: [grpcnotrace]
      variables:
        go.universe.tf/metallb/internal/version.version: { version_of: go.universe.tf/metallb }
files:
  - { path: /etc/frr/daemons, contents: "bgpd=yes\nbgpd_options=\"-p 0\"\nvtysh_enable=yes\n" }
  - path: /usr/local/bin/speaker-with-frr
    mode: "0755"
    contents: |
      #!/bin/bash
      # The speaker writes FRR's configuration, and then sends SIGHUP to the process in reloader.pid.
      set -eu
      /usr/lib/frr/frrinit.sh start
      mkdir -p /etc/frr_reloader
      printf %s $$ >/etc/frr_reloader/reloader.pid
      trap '/usr/lib/frr/frr-reload.py --reload --stdout /etc/frr_reloader/frr.conf' HUP
      trap exit TERM
      speaker "$@" &
      while kill -0 $!; do wait $! || true; done
container:
  names: ["localhost/metallb:1"]
  environment: { METALLB_BGP_TYPE: frr }
