#!/usr/bin/env bash
# The steps of a release that publish to an OCI registry. .github/workflows/release.yml runs them in this order.
#
#   release.sh check TAG              fails unless TAG names the version of the workspace and of the chart
#   release.sh images REGISTRY        builds the images and adds each to the index REGISTRY/NAME:VERSION (root)
#   release.sh chart REGISTRY OUT     packs the chart into OUT, with REGISTRY/pod:VERSION as its default image
#
# Run `images` on a machine of each architecture, one after the other.
# REGISTRY includes the path, as in registry.example/stead. It is the value that users set as STEAD_IMAGE_REGISTRY.
set -euo pipefail
cd "$(dirname "$0")/.."

# The pod images contain node images, so they come last.
read -ra names <<<"${IMAGES:-base incus-node incus7-node lxd-node debian-12 kubernetes-node pod pod-lxd}"
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)

die() { echo "release: $1" >&2; exit 2; }

check_registry() {
  [[ $1 =~ ^[a-z0-9][a-z0-9.:-]*(/[a-z0-9][a-z0-9._-]*)*$ ]] ||
    die "invalid registry \"$1\": expected HOST[:PORT][/PATH] in lower case"
}

check() {
  [ "$1" = "v$version" ] || die "the tag is $1, but Cargo.toml has version $version"
  for key in version appVersion; do
    grep -qxF "$key: $version" charts/stead/Chart.yaml || die "$key in charts/stead/Chart.yaml is not $version"
  done
}

images() {
  check_registry "$1"
  # Nothing is pushed until every image is built.
  for name in "${names[@]}"; do
    build/stead image build "images/$name.yaml"
  done
  for name in "${names[@]}"; do
    build/stead image push --multi-arch "$name" "$1/$name:$version"
  done
}

chart() {
  check_registry "$1"
  copy=$(mktemp -d)
  trap 'rm -rf "$copy"' EXIT
  cp -r charts/stead "$copy/"
  sed -i "/^image:/,/^[a-z]/{s|^  repository: .*|  repository: $1/pod|;s|^  tag: .*|  tag: \"$version\"|}" "$copy/stead/values.yaml"
  "${HELM:-helm}" package --destination "$2" "$copy/stead"
}

case "${1-} $#" in
  'check 2' | 'images 2' | 'chart 3') "$@" ;;
  *) die "usage: tools/release.sh check TAG | images REGISTRY | chart REGISTRY OUT" ;;
esac
