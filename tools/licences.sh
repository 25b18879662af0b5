#!/usr/bin/env bash
# Prints the licence notices of everything that is linked into the binaries: crates with their bundled C code, Rust's
# standard library, the GNU C Library and GCC's runtime library. Identical texts are printed once.
# The argument is the architecture of the binaries, by default that of this machine.
set -euo pipefail
export LC_ALL=C
cd "$(dirname "$0")/.."

readonly registry=${CARGO_HOME:-$HOME/.cargo}/registry/src
host=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
architecture=${1:-$host}
triple=x86_64-unknown-linux-gnu libc=libc6-dev
[ "$architecture" != arm64 ] || triple=aarch64-unknown-linux-gnu
[ "$architecture" = "$host" ] || libc=libc6-dev-$architecture-cross

heading() { printf '\n%s\n%s\n%s\n\n' "$rule" "$1" "$rule"; }
printf -v rule '=%.0s' {1..78}

# One line for each third-party crate: "NAME VERSION LICENCE". Workspace crates are followed by their path.
crates=$("${CARGO:-cargo}" tree --quiet --locked --package stead --target "$triple" --edges normal,no-proc-macro \
  --prefix none --format '{p} {l}' |
  sed -e 's/ (\*)$//' -e '/^[^ ]* [^ ]* (\//d' -e 's/ v/ /' | sort -u)

echo "Stead's binaries are linked statically and contain the following components."
heading "Rust crates, whose source is on crates.io"
echo "$crates"
printf '\nA crate that has no section below ships no notice of its own, and is used under the Apache License.\n'

# The GPL texts that are left out cover build scripts of xz, and the alternative licence of zstd.
declare -A users=() file_of=()
order=()
while read -r name version _; do
  sources=("$registry"/*/"$name-$version")
  [ -d "${sources[0]}" ] || { echo "licences: the source of $name $version is not in $registry" >&2; exit 1; }
  while read -r digest file; do
    [ -n "${file_of[$digest]-}" ] || { order+=("$digest"); file_of[$digest]=$file; }
    users[$digest]+=$'\n'"$name $version: ${file#"${sources[0]}/"}"
  done < <(find "${sources[0]}" -maxdepth 4 -type f -regextype posix-extended \
    -iregex '.*/(licen[cs]e|unlicense|copying|copyright|notice)[^/]*' ! -name '*.rs' ! -name '*.sh' \
    ! -name '*GPLv*' ! -path '*/zstd/COPYING' \
    -exec sha256sum {} + | sort -k 2)
done <<<"$crates"
for digest in "${order[@]}"; do
  heading "${users[$digest]#$'\n'}"
  tr -d '\r' <"${file_of[$digest]}"
done

heading "Rust's standard library"
echo "Copyright The Rust Project Developers. Licensed under the MIT licence or the Apache License, Version 2.0."
heading "GCC's runtime library"
echo "Copyright Free Software Foundation, Inc. Licensed under the GPL, version 3, with the GCC Runtime Library Exception."
if package=$(dpkg-query -W -f '${source:Package} ${source:Version}' "$libc" 2>/dev/null); then
  heading "The GNU C Library: Debian source package $package"
  notices=(/usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1)
else
  heading "The GNU C Library: $(getconf GNU_LIBC_VERSION), as packaged by the system that built Stead"
  # The locations on Fedora and on Arch Linux.
  notices=(/usr/share/licenses/glibc/* /usr/share/licenses/spdx/LGPL-2.1-or-later.txt)
fi
echo "To link Stead with a modified C library, build Stead from its source on a system that has that library."
echo
echo "The library is licensed under the GNU Lesser General Public License, version 2.1 or later."
for notice in "${notices[@]}"; do
  [ ! -f "$notice" ] || cat "$notice"
done
