#!/bin/sh
# Configures OpenNebula for the test, and starts it as its systemd units do.
set -eu
# oned requires the marketplace driver. With no valid type, the driver contacts no marketplace.
sed -i '/^MARKET_MAD *=/,/]/s/-m [^"]*/-m none/' /etc/one/oned.conf
grep -q -e '-m none' /etc/one/oned.conf
sed -i -E 's/^( *MONITOR_VM *=) *[0-9]+/\1 10/' /etc/one/monitord.conf
# At their default priority, the drivers starve on a busy machine.
sed -i 's/^PRIORITY=.*/PRIORITY=0/' /etc/one/defaultrc

# Where the kernel cannot mount ISO 9660, the context disk is a squashfs of the same files.
if ! grep -q iso9660 /proc/filesystems; then
  sed -i 's/xorriso -as mkisofs -o \([^ ]*\) .* \([^ ]*\)$/mksquashfs \2 \1 -e \1/' /var/lib/one/remotes/tm/*/context
fi

install -d -o oneadmin -g oneadmin /run/one /run/one/ssh-socks /run/lock/one /var/log/one
runuser --login oneadmin <<'END'
set -eu
mkdir .one
echo "oneadmin:$(mcookie)" >.one/one_auth
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
eval "$(ssh-agent)"
ssh-add -q
setsid oned -f </dev/null >/var/log/one/oned.out 2>&1 &
END
