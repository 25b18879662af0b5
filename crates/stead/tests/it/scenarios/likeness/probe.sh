#!/bin/sh
# Prints what a service sees, without the values that differ between two correct runs.
say() { echo "$1: $(shift; "$@" 2>/dev/null | xargs)"; }
can() { name=$1; shift; if "$@" >/dev/null 2>&1; then echo "$name: yes"; else echo "$name: no"; fi; }
flags() { awk -v at="$1" '$2 == at { found = $3 " " $4 } END { print found }' /proc/mounts | tr ', ' '\n' | grep -E '^(tmpfs|r[ow]|noexec|nosuid|size=.*)$'; }
limit() { cat "/sys/fs/cgroup/$2" "/sys/fs/cgroup/$1/$3" | sed 's/ .*//; s/^max$\|^-1$\|^922337.*/none/'; }
found() { timeout 1 nslookup -type=a "$1." 127.0.0.11 | grep -q '^Name:'; }
report() {
  echo "process 1: $([ $$ = 1 ] && echo yes || echo no)"
  say user id
  say privileges grep -E '^(Cap(Eff|Bnd)|NoNewPrivs|Seccomp):' /proc/self/status
  say signals grep -E '^Sig(Blk|Ign):' /proc/self/status
  say variables sh -c "env | cut -d= -f1 | grep -v '^STEAD_' | sort"
  say directory pwd
  say "open files" sh -c "[ -z '$LIMITED' ] || ulimit -n"
  say memory limit memory memory.max memory.limit_in_bytes
  say cpu limit cpu cpu.max cpu.cfs_quota_us
  for at in /dev/shm /scratch; do say "$at" flags $at; done
  for path in /new /run/new /tmp/new /data/new /proc/sys/net/ipv4/ip_forward /.dockerenv; do can "writes $path" sh -c "echo 0 >>$path"; done
  say files stat -c '%n %a %u' /etc/inline /run/secrets/token
  say "lowest port" cat /proc/sys/net/ipv4/ip_unprivileged_port_start
  say interfaces sh -c "ip -o -4 address | awk '{ print \$2 }' | sort"
  say "fixed address" sh -c "ip -o -4 address | grep -o '10\.55\.0\.[0-9]*/24'"
  can "default route" sh -c 'ip route | grep -q ^default'
  say resolver sh -c "ip link show eth0 >/dev/null && grep ^nameserver /etc/resolv.conf"
  for name in plain plain.likeness_default front-alias hidden sql nobody; do can "resolves $name" found $name; done
  say "extra host" sh -c "awk '\$2 == \"extra\" { print \$1 }' /etc/hosts"
  can "reaches the database" timeout 2 wget -q -O- http://10.55.0.9/
  can "reaches a local server" timeout 2 wget -q -O- http://127.0.0.1:81/
  can "writes to the log of process 1" sh -c "echo >/proc/1/fd/1"
  can "has a mount table" test -s /etc/mtab -o -L /etc/mtab
  say "behind a link" flags /run/lock
  say "shared file" cat /data/prepared
}
# All servers start first.
sleep 4
report >/dev/shm/report.new
mv /dev/shm/report.new /dev/shm/report
trap exit TERM
sleep 600 &
wait
