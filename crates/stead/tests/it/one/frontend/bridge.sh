#!/bin/sh
# Creates a host's bridge, with an address for the host and one for a peer. Security groups filter only bridged traffic,
# so they apply to the peer but not to the host. The bridges of different hosts are not connected.
set -eu
ip link add onebr0 up type bridge
ip address add 10.70.0.1/24 dev onebr0
ip netns add peer
ip link add peer0 up master onebr0 type veth peer name eth0 netns peer
ip -n peer address add 10.70.0.2/24 dev eth0
ip -n peer link set eth0 up
