#!/bin/sh
# Creates a network, and shared datastores in addition to OpenNebula's default ones, which copy disks over SSH.
set -eu
onedatastore create <<END
NAME = shared-system
TYPE = SYSTEM_DS
TM_MAD = shared
END
onedatastore create <<END
NAME = shared-images
DS_MAD = fs
TM_MAD = shared
END
echo 'COMPATIBLE_SYS_DS = 0' | onedatastore update default --append
echo "SSH_PUBLIC_KEY = \"$(cat .ssh/id_ed25519.pub)\"" | oneuser update oneadmin --append
onevnet create <<END
NAME = lan
VN_MAD = fw
BRIDGE = onebr0
NETWORK_MASK = 255.255.255.0
DNS = 10.70.0.1
FILTER_IP_SPOOFING = YES
CONF = "keep_empty_bridge=true"
AR = [ TYPE = IP4, IP = 10.70.0.10, SIZE = 100 ]
END
