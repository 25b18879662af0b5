#!/bin/bash
# firecracker.sh STEAD RUNS compares `stead machine run` with Firecracker alone, which boots the same kernel with the same
# parameters to a busybox init. Each line of output has the microseconds until both guests have printed a word.
#
# The script needs only the image `base`, firecracker, jq and a static busybox, so it also runs on the reference host.
set -euo pipefail

stead=${1:?usage: firecracker.sh STEAD RUNS} runs=${2:?usage: firecracker.sh STEAD RUNS}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
machine=("$stead" machine run base --backend firecracker --cpus 1 --memory 256MiB --nic none --)

mkdir "$work/root"
cp "$(command -v busybox)" "$work/root/"
printf '#!/busybox sh\necho GUEST-READY\n/busybox reboot -f\n' >"$work/root/init"
chmod +x "$work/root/init"
(cd "$work/root" && printf 'busybox\ninit\n' | busybox cpio -o -H newc 2>/dev/null) >"$work/initrd"
# This also warms the page cache.
parameters=$("${machine[@]}" cat /proc/cmdline </dev/null | tr ' ' '\n' | grep -vE '^(stead|virtio_mmio|root=)' | xargs)
"$stead" image show base --json | jq --arg initrd "$work/initrd" --arg parameters "$parameters" '{
  "boot-source": {kernel_image_path: .paths.vmlinux, initrd_path: $initrd, boot_args: $parameters},
  "machine-config": {vcpu_count: 1, mem_size_mib: 256}, drives: []
}' >"$work/config.json"

until_ready() { # COMMAND...
  local start=${EPOCHREALTIME/[.,]/}
  timeout 300 "$@" </dev/null | { grep -q GUEST-READY && echo $((${EPOCHREALTIME/[.,]/} - start)) && cat >/dev/null; }
}

for ((run = 0; run < runs; run++)); do
  measured=$(until_ready "${machine[@]}" echo GUEST-READY)
  floor=$(until_ready firecracker --no-api --config-file "$work/config.json")
  echo "$measured $floor"
done
