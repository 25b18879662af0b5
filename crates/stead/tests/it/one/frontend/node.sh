#!/bin/sh
# Does on every node what OpenNebula's packages do at installation.
set -eu
useradd --uid 9869 --home-dir /var/lib/one --shell /bin/bash --password '*' oneadmin
mkdir -p /var/lib/one/.ssh /run/sshd /usr/lib/ruby/vendor_ruby
echo 'StrictHostKeyChecking accept-new' >/var/lib/one/.ssh/config
chown -R oneadmin: /var/lib/one
echo 'oneadmin ALL=(ALL) NOPASSWD: /usr/sbin/ip, /usr/sbin/iptables, /usr/sbin/ip6tables, /usr/sbin/ipset, /usr/sbin/nft, /usr/sbin/bridge' \
  >/etc/sudoers.d/opennebula
# The original of this file selects OpenNebula's bundled gems. The nodes have Debian's.
echo "\$LOAD_PATH << '/usr/lib/one/ruby'" >/usr/lib/ruby/vendor_ruby/load_opennebula_paths.rb
sysctl -qw net.bridge.bridge-nf-call-iptables=1
setsid --fork /usr/sbin/sshd -D </dev/null >/dev/null 2>&1
