# A router or tester of a network lab. BIRD is installed but does not start: add it to the role's `services`, with a
# configuration from an overlay.
name: lab
extends: base.yaml
description: Debian 13 router or tester with network tools and BIRD
base:
  debian:
    packages: [bird2, conntrack, iperf3, nftables, tcpdump]
