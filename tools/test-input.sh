#!/usr/bin/env bash
# Prints the path of a test input, and builds it first unless it is cached. The test runner calls this for the inputs that a
# test declares. Exit code 77 means that this machine cannot build the input, and the reason is then printed instead.
#
#   helm           the helm on the PATH, else conda-forge's if micromamba is installed, else that of charts/helm/go.mod
#   docker         a directory with Debian's packages of Docker's engine, unpacked but not installed
#   docker-compose conda-forge's Docker Compose
#   image-NAME     the image store, with the image of images/NAME.yaml; the store caches each step, such as a kernel
#   releases       a directory with COMMIT/stead, COMMIT/stead-node and the store COMMIT/state/images for each release
#   cargo-install  a directory with bin/ from `cargo install --git`, and the file `commit`
set -euo pipefail
cd "$(dirname "$0")/.."

readonly name=${1:?usage: tools/test-input.sh NAME}
readonly user_cache=${XDG_CACHE_HOME:-$HOME/.cache}
readonly cache=$user_cache/stead-test-inputs
# Only the result goes to standard output.
exec 3>&1 >&2

result() { printf '%s\n' "$1" >&3; }
unavailable() { result "$1"; exit 77; }

# Provides the directory $cache/$name/KEY. If it is missing, COMMAND fills a new one, which replaces those of other keys.
cached() { # KEY COMMAND…
  local directory=$cache/$name/$1
  if [ -z "$(ls -A "$directory" 2>/dev/null)" ]; then
    rm -rf --one-file-system "${cache:?}/$name"
    mkdir -p "$directory.new"
    # A daemon of the compiler must keep neither the result's pipe nor the lock.
    "${@:2}" "$directory.new" 3>&- 9>&-
    mv "$directory.new" "$directory"
  fi
}

digest() { sha256sum | cut -c 1-16; }

# The flags are those of the image builds, so that most packages come from Go's build cache.
build_helm() { # GO DIRECTORY
  CGO_ENABLED=0 GOFLAGS='' "$1" build -C charts/helm -mod=readonly -trimpath -buildvcs=false -gcflags=all=-dwarf=false \
    -tags=grpcnotrace -ldflags='-s -w' -o "$2/helm" helm.sh/helm/v4/cmd/helm
}

download() { # PREFIX PROGRAM PACKAGE
  [ -x "$1/bin/$2" ] && return
  command -v micromamba >/dev/null || return
  micromamba create --quiet --yes --prefix "$1" --channel conda-forge "$3" 3>&- 9>&- && return
  rm -rf "$1"
  return 1
}

input_docker_compose() {
  download "$cache/docker-compose" docker-compose 'docker-compose>=5' || unavailable "micromamba cannot install docker-compose"
  result "$cache/docker-compose/bin/docker-compose"
}

# Installing the packages would start their services.
unpack_docker() { # DIRECTORY
  local package
  (cd "$1" && apt-get download docker.io containerd runc tini && { apt-get download docker-cli || true; })
  for package in "$1"/*.deb; do dpkg-deb --extract "$package" "$1"; done
  cp -an "$1"/usr/sbin/{dockerd,docker-proxy} "$1/usr/bin/"
  ln -sf tini-static "$1/usr/bin/docker-init"
}

input_docker() {
  local key
  key=$(apt-cache show --no-all-versions docker.io | digest) || unavailable "apt does not know docker.io"
  cached "$key" unpack_docker
  result "$cache/docker/$key"
}

input_helm() {
  local go key
  command -v helm >&3 && return
  # Compiling takes about ten CPU-minutes.
  if download "$cache/helm-release" helm 'kubernetes-helm>=4'; then
    result "$cache/helm-release/bin/helm"
    return
  fi
  go=$(command -v go || command -v /usr/local/go/bin/go) || unavailable "neither helm nor go is installed"
  key=$(cat charts/helm/go.{mod,sum} | digest)
  cached "$key" build_helm "$go"
  result "$cache/helm/$key/helm"
}

input_image() { # IMAGE
  local store=${STEAD_TEST_STORE:-/var/lib/stead/images}
  [ "$(id -u)" = 0 ] || unavailable "needs root"
  "${STEAD_TEST_BINARIES:-build}/stead" --state-dir "$(dirname "$store")" image build "images/$1.yaml"
  result "$store"
}

# Optimisation would take most of the time, and does not change what a release stores.
build_release() { # COMMIT DIRECTORY
  local work=$cache/work/releases profile
  rm -rf "$work/source"
  mkdir -p "$work/source" "$2"
  git archive "$1" | tar --extract --touch --directory "$work/source"
  (
    cd "$work/source"
    unset PROFILE
    for profile in RELEASE $(sed -n 's/^\[profile\.node\]$/NODE/p' Cargo.toml); do
      export "CARGO_PROFILE_${profile}_"{LTO=false,OPT_LEVEL=0,CODEGEN_UNITS=16}
    done
    # Every release has this script, which leaves both binaries in build/.
    CARGO_TARGET_DIR=$work/target tools/build.sh
    cp build/stead build/stead-node "$2/"
    for image in base kubernetes-node; do
      [ ! -e "images/$image.yaml" ] || "$2/stead" --state-dir "$2/state" image build "images/$image.yaml"
    done
    "$2/stead" --state-dir "$2/state" image build images/incus-node.yaml
  )
}

input_releases() {
  local releases=${STEAD_TEST_RELEASES:-$user_cache/stead-releases} record commit
  for record in releases/*/; do
    [ -d "$record/state" ] || continue
    commit=$(basename "$record")
    # The image is built last, so it marks a complete build.
    [ ! -e "$releases/$commit/state/images/images/incus-node" ] || continue
    [ "$(id -u)" = 0 ] || unavailable "needs root"
    git cat-file -e "$commit^{commit}" || unavailable "commit $commit is not in this clone: run \`git fetch --unshallow\`"
    build_release "$commit" "$releases/$commit" 3>&- 9>&-
  done
  rm -rf "$cache/work/releases"
  result "$releases"
}

# In another directory, because a user does not have the checkout's .cargo/config.toml.
install_with_cargo() { # DIRECTORY
  local source=file://$PWD
  git rev-parse HEAD >"$1/commit"
  # Cargo assumes that the sources of a git checkout never change, and would reuse our crates from another commit.
  rm -rf "$cache"/work/cargo-install/*/build/stead*
  (cd "$1" && cargo install --git "$source" --rev "$(cat commit)" stead --locked --profile "${PROFILE:-ci}" --root . \
    --target-dir "$cache/work/cargo-install")
}

# The key leaves out tests and documentation, so that only a change to the programs builds them again.
input_cargo_install() {
  local key
  git rev-parse HEAD >/dev/null || unavailable "this is not a git checkout"
  key=$({ git ls-tree -r HEAD Cargo.toml Cargo.lock crates images kernels packaging | grep -v /tests/ && rustc -V && echo "${PROFILE:-ci}"; } | digest)
  cached "$key" install_with_cargo
  result "$cache/$name/$key"
}

# Tests run at the same time, so one builds an input while the others wait for it.
mkdir -p "$cache"
exec 9>"$cache/${name//\//}.lock"
flock 9
case $name in
  helm) input_helm ;;
  docker) input_docker ;;
  docker-compose) input_docker_compose ;;
  image-*) input_image "${name#image-}" ;;
  releases) input_releases ;;
  cargo-install) input_cargo_install ;;
  *) echo "test-input: there is no input $name"; exit 2 ;;
esac
