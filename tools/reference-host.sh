#!/usr/bin/env bash
# A disposable host for `make test-hosts`: Debian 13 with systemd, cgroup v2, AppArmor, an ordinary user and a working
# /dev/kvm. QEMU emulates a CPU with AMD's SVM, so the real machine needs no hardware virtualisation. The host shows
# whether something works, never how fast it is.
set -euo pipefail

usage() {
  cat <<'END'
usage: tools/reference-host.sh COMMAND

  build          build the host from Debian's packages, unless it is up to date (root)
  boot           start it from a fresh copy of its disk, and wait for SSH
  run CMD...     run a shell command there as root, in a new login session
  user CMD...    the same as the ordinary user "user", who is in the groups kvm and sudo
  save           save its memory and disk
  restore        return it to the saved state
  reboot         reboot it, keeping its disk, and wait for SSH
  monitor CMD... run a command of QEMU's monitor
  stop           stop it and discard its disk

$REFERENCE_DIR/share is mounted read-only at /mnt/share. The host has no internet access. SSH comes in through a free
port on the real machine's loopback interface.

REFERENCE_DIR     the state of this host (default: ~/.cache/stead-reference-host/running)
REFERENCE_BUILD   the built host, which several running hosts can share (default: ~/.cache/stead-reference-host/ARCH)
REFERENCE_ARCH    amd64 (default) or arm64. The arm64 host has no KVM; build it with tools/with-binfmt.sh
REFERENCE_CPUS    default 1
REFERENCE_MEMORY  default 6G
REFERENCE_SLOWDOWN  how many real seconds a second of the host's clock takes (default: 4)
END
}
die() { echo "reference-host: $1" >&2; exit "${2:-1}"; }

readonly cache=${XDG_CACHE_HOME:-$HOME/.cache}/stead-reference-host
readonly arch=${REFERENCE_ARCH:-amd64}
readonly built=${REFERENCE_BUILD:-$cache/$arch} dir=${REFERENCE_DIR:-$cache/running}
readonly cpus=${REFERENCE_CPUS:-1} memory=${REFERENCE_MEMORY:-6G} slowdown=${REFERENCE_SLOWDOWN:-4}
readonly tree=$built/tree
# A boot takes about two minutes on an idle core.
readonly timeout_s=900
readonly booted='systemctl is-system-running --wait | grep -qE "running|degraded"'

packages=(
  # an ordinary server
  "linux-image-$arch" systemd-sysv udev dbus dbus-user-session libpam-systemd apparmor sudo openssh-server procps
  util-linux-extra
  # what the .deb depends on, recommends and suggests
  iproute2 nftables dnsmasq-base kmod passt uidmap e2fsprogs xfsprogs btrfs-progs squashfs-tools ca-certificates gpg
  mmdebstrap unzip xz-utils zstd
  # what the tests use
  incus-client jq curl iputils-ping busybox-static socat strace
)
case $arch in
  amd64) packages+=(qemu-system-x86 qemu-utils virtiofsd iptables ufw firewalld docker.io docker-cli docker-compose
    podman kexec-tools) ;;
  # Packages are installed under emulation, so this host has only what its tests need.
  arm64) packages=(linux-image-arm64 systemd-sysv udev dbus libpam-systemd apparmor sudo openssh-server procps iproute2
    nftables dnsmasq-base kmod passt e2fsprogs squashfs-tools ca-certificates gpg mmdebstrap unzip xz-utils zstd
    debian-archive-keyring incus-client jq curl qemu-system-arm) ;;
  *) die "REFERENCE_ARCH must be amd64 or arm64" 2 ;;
esac

bootstrap() {
  local newest_kernel=()
  # The host boots the kernel that /vmlinuz links to. Tests switch to the newest one with kexec.
  # shellcheck disable=SC2016 # mmdebstrap passes the root to hooks as $1
  [ "$arch" != amd64 ] || newest_kernel=(
    --customize-hook='echo "do_symlinks = no" >"$1/etc/kernel-img.conf"'
    --customize-hook='echo "deb http://deb.debian.org/debian trixie-backports main" >"$1/etc/apt/sources.list.d/backports.list"'
    --customize-hook='chroot "$1" apt-get update'
    --customize-hook='chroot "$1" apt-get install --yes --no-install-recommends linux-image-amd64/trixie-backports'
  )
  # shellcheck disable=SC2016 # mmdebstrap passes the root to hooks as $1
  unshare --mount mmdebstrap --variant=important --architectures="$arch" --include="${packages[*]}" \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --essential-hook='mkdir -p "$1/etc/initramfs-tools/conf.d" "$1/usr/share/initramfs-tools/modules.d"' \
    --essential-hook='printf "MODULES=list\nCOMPRESS=gzip\n" >"$1/etc/initramfs-tools/conf.d/small"' \
    --essential-hook='printf "virtio_pci\nvirtio_blk\next4\n" >"$1/usr/share/initramfs-tools/modules.d/root"' \
    --customize-hook='chroot "$1" useradd --create-home --shell /bin/bash --groups sudo,kvm user' \
    --customize-hook='chroot "$1" systemctl enable systemd-networkd' \
    "${newest_kernel[@]}" trixie "$tree"
}

configure() {
  rm -f "$built/key"
  ssh-keygen -q -t ed25519 -N '' -C reference-host -f "$built/key"
  install -D -m 644 "$built/key.pub" "$tree/etc/ssh/keys"
  echo 'AuthorizedKeysFile /etc/ssh/keys' >"$tree/etc/ssh/sshd_config.d/reference.conf"
  echo 'user ALL=(ALL) NOPASSWD: ALL' >"$tree/etc/sudoers.d/user"
  echo reference >"$tree/etc/hostname"
  printf '127.0.0.1 localhost\n127.0.1.1 reference\n::1 localhost\n' >"$tree/etc/hosts"
  # mmdebstrap copies the real machine's resolver. This one does not answer, and neither does the gateway.
  echo 'nameserver 192.168.77.3' >"$tree/etc/resolv.conf"
  printf '[Match]\nName=enp0s*\n[Network]\nAddress=192.168.77.15/24\nGateway=192.168.77.2\n' \
    >"$tree/etc/systemd/network/uplink.network"
  mkdir -p "$tree/mnt/share"
  cat >"$tree/etc/fstab" <<END
/dev/vda / ext4 defaults 0 0
share /mnt/share 9p ro,trans=virtio,msize=512000,nofail 0 0
END
  # Periodic jobs would take the only CPU in the middle of a test.
  systemctl --quiet --root "$tree" mask apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap.service \
    fstrim.timer dpkg-db-backup.timer logrotate.timer
  # The tests that need these services start them.
  find "$tree/etc/systemd/system" -type l -regextype egrep \
    -regex '.*\.wants/(docker|containerd|firewalld|podman|netavark)[^/]*' -delete
}

build() {
  local recipe
  recipe=$({ echo "${packages[*]}"; declare -f bootstrap configure; } | sha256sum)
  mkdir -p "$built"
  exec 9>"$built/lock"
  flock 9
  [ "$(cat "$built/recipe" 2>/dev/null)" != "$recipe" ] || return 0
  [ "$(id -u)" = 0 ] || die "building the host requires root"
  ! running || die "the host is running; stop it first"
  rm -rf --one-file-system "$built/recipe" "$tree" "$built/disk.raw" "$built"/booted-*
  bootstrap
  configure
  mke2fs -q -t ext4 -E lazy_itable_init=0,lazy_journal_init=0 -N 600000 -d "$tree" "$built/disk.raw" 32G
  echo "$recipe" >"$built/recipe"
}

# Runs the emulator with slow clocks. The host and its guests then see a CPU of ordinary speed, so that the timeouts
# of Stead, systemd and the engines apply unchanged, and their periodic work does not take all of the CPU.
slowed() {
  local library=(/usr/lib/*/faketime/libfaketimeMT.so.1)
  [ -e "${library[0]}" ] || die "libfaketime is not installed; run \`tools/deps.sh hosts\`"
  LD_PRELOAD=${library[0]} FAKETIME="+0 x$(jq -n "1 / $slowdown")" \
    FAKETIME_CACHE_DURATION=100000 NO_FAKE_STAT=1 "$@" &
  wait $!
  # libfaketime leaves these behind when a process turns into a daemon.
  rm -f "/dev/shm/faketime_shm_$!" "/dev/shm/sem.faketime_sem_$!"
}

# Runs the QEMU of the amd64 tree with that tree's libraries, so that every machine uses the same version.
emulate_amd64() {
  local libraries=$tree/usr/lib/x86_64-linux-gnu
  # Kernels choose mitigations by CPU family, and this family needs few. QEMU cannot emulate the removed features.
  local cpu=${REFERENCE_CPU:-EPYC,+svm,+npt,family=15,model=107,-fxsr-opt,-misalignsse,-osvw,-topoext,-nrip-save,-xsavec}
  QEMU_MODULE_DIR=$libraries/qemu slowed "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" \
    "$tree/usr/bin/qemu-system-x86_64" -L "$tree/usr/share/qemu" -L "$tree/usr/share/seabios" \
    -machine q35 -cpu "$cpu" -append "root=/dev/vda rw console=ttyS0 mitigations=off kvm.halt_poll_ns=0" "$@"
}

emulate_arm64() {
  slowed qemu-system-aarch64 -machine virt -cpu cortex-a72 -append "root=/dev/vda rw console=ttyAMA0 mitigations=off" "$@"
}

# The process ID counts only while that process has this host's disk.
running() { [ -s "$dir/pid" ] && grep -qsF "$dir/disk.qcow2" "/proc/$(<"$dir/pid")/cmdline"; }

login() { # USER COMMAND...
  local user=$1
  shift
  running || die "the host is not running"
  ssh -F none -i "$built/key" -p "$(<"$dir/port")" -o IdentitiesOnly=yes -o BatchMode=yes -o ConnectTimeout=120 \
    -o LogLevel=error -o ServerAliveInterval=30 -o ServerAliveCountMax=10 -o StrictHostKeyChecking=no \
    -o UserKnownHostsFile=/dev/null -o KexAlgorithms=curve25519-sha256 "$user@127.0.0.1" "$@"
}

# Runs a command of QEMU's human monitor, and prints its output.
monitor() {
  local request reply
  request=$(jq -cn --arg line "$1" '{execute: "human-monitor-command", arguments: {"command-line": $line}, id: 1}')
  coproc QMP { exec socat - "UNIX-CONNECT:$dir/qmp"; }
  printf '{"execute":"qmp_capabilities"}\n%s\n' "$request" >&"${QMP[1]}"
  reply=$(grep -m 1 '"id": 1' <&"${QMP[0]}") || die "the emulator did not answer \"$1\""
  kill "$QMP_PID"
  wait "$QMP_PID" || true
  jq -j '.return // .error.desc' <<<"$reply"
}

# Runs a monitor command that prints nothing when it succeeds.
control() {
  local output
  output=$(monitor "$1")
  [ -z "$output" ] || die "$1: $output"
}

await() { # COMMAND: waits until it succeeds in the host
  local end=$((SECONDS + timeout_s))
  until (login root "$1") </dev/null 2>/dev/null; do
    running || die "the emulator has exited; see $dir/console.log"
    [ "$SECONDS" -lt "$end" ] || die "no answer to SSH after $timeout_s s; see $dir/console.log"
    sleep 2
  done
}

boot() {
  [ -e "$built/recipe" ] || die "the host is not built; run \`$0 build\`"
  ! running || die "the host is already running"
  mkdir -p "$dir/share"
  chmod 700 "$dir"
  # Only the first boot is a real one. Later ones resume from its saved state.
  local first=$built/booted-$cpus-$memory-$slowdown.qcow2
  if [ -e "$first" ]; then
    cp "$first" "$dir/disk.qcow2"
    start -loadvm saved
    resume
  else
    qemu-img create -q -f qcow2 -F raw -b "$built/disk.raw" "$dir/disk.qcow2"
    start
    await "$booted"
    save
    control stop
    cp "$dir/disk.qcow2" "$first.$$"
    mv "$first.$$" "$first"
    control cont
  fi
}

start() {
  "emulate_$arch" "$@" -nodefaults -no-user-config -display none -daemonize -pidfile "$dir/pid" -accel tcg \
    -smp "$cpus" -m "$memory" -kernel "$tree/vmlinuz" -initrd "$tree/initrd.img" \
    -serial "file:$dir/console.log" -qmp "unix:$dir/qmp,server=on,wait=off" \
    -drive "file=$dir/disk.qcow2,format=qcow2,if=virtio,cache=unsafe,discard=unmap" -device virtio-rng-pci \
    -netdev user,id=net,restrict=on,net=192.168.77.0/24,hostfwd=tcp:127.0.0.1:0-192.168.77.15:22 \
    -device virtio-net-pci,netdev=net,romfile= \
    -virtfs "local,path=$dir/share,mount_tag=share,security_model=none,readonly=on,multidevs=remap" \
    -d cpu_reset -D "$dir/emulator.log"
  ss -Hltnp | awk -v pid="pid=$(<"$dir/pid")," 'index($0, pid) { sub(/.*:/, "", $4); print $4 }' >"$dir/port"
}

# QEMU cannot save or restore a machine that has a 9p filesystem mounted.
resume() { login root "mount /mnt/share && date --set @$(date +%s) >/dev/null" </dev/null; }

save() {
  login root 'umount /mnt/share && sync && echo 1 >/proc/sys/vm/drop_caches' </dev/null
  control 'savevm saved'
  resume
}

restore() {
  # A reset also unmounts the share, whatever state a test has left the host in.
  control stop
  control system_reset
  control 'loadvm saved'
  control cont
  resume
}

reboot() {
  local id
  id=$(login root cat /proc/sys/kernel/random/boot_id </dev/null)
  login root systemctl reboot </dev/null || true
  await "! grep -q $id /proc/sys/kernel/random/boot_id && { $booted; }"
}

stop() {
  if running; then kill "$(<"$dir/pid")"; fi
  while running; do sleep 0.2; done
  rm -f "$dir/disk.qcow2"
}

verb=${1-}
shift || true
case $verb in
  build | boot | save | restore | reboot | stop) "$verb" ;;
  run) login root "$@" ;;
  user) login user "$@" ;;
  monitor) monitor "$*" ;;
  -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
