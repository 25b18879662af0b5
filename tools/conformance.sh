#!/usr/bin/env bash
# Runs upstream's end-to-end tests on a Stead cluster: those that count for a certificate, or
# those whose names match $FOCUS. The cluster is taken down afterwards, unless KEEP=1. Results are in build/conformance/.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly stead=build/stead out=$PWD/build/conformance cluster=conformance
readonly focus=${FOCUS-'\[Conformance\]'}
# This test expects an error message of another shell than the one in our image. Ginkgo runs serial tests last, one at a time.
skip=${SKIP-'should not write to root filesystem'}

[ "$(id -u)" = 0 ] || { echo "conformance: the namespace backend needs root" >&2; exit 1; }
version() { awk '$1 == "k8s.io/kubernetes" { print $2 } $2 == "k8s.io/kubernetes" { print $3 }' "$1/go.mod"; }
version=$(version conformance)
[ "$version" = "$(version images/kubernetes)" ] || {
  echo "conformance: the tests are those of $version, the nodes have $(version images/kubernetes): change conformance/go.mod" >&2
  exit 1
}
if ! curl --silent --max-time 10 --output /dev/null https://registry.k8s.io/v2/; then
  echo "conformance: registry.k8s.io cannot be reached: two tests whose images are always pulled are left out" >&2
  skip="$skip|pod and pull policy of Always|client pods to establish an mTLS connection"
fi

mkdir -p "$out"
# With the flags of the image's programs, from which most packages are compiled already.
IFS=. read -r major minor _ <<<"${version#v}"
stamp=k8s.io/component-base/version
flags=(
  -mod=readonly -trimpath -buildvcs=false -gcflags=all=-dwarf=false -tags=grpcnotrace
  # Tests ask themselves which version they are of.
  "-ldflags=-s -w -X $stamp.gitMajor=$major -X $stamp.gitMinor=$minor -X $stamp.gitVersion=$version"
)
(
  cd conformance
  export CGO_ENABLED=0 GOFLAGS=
  echo "conformance: compiling the tests"
  go test -c "${flags[@]}" -o "$out/e2e.test" .
  go build "${flags[@]}" -o "$out/ginkgo" github.com/onsi/ginkgo/v2/ginkgo
  go build "${flags[@]}" -o nnp k8s.io/kubernetes/test/images/nonewprivs
)

[ -e conformance/localhost.crt ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 \
  -subj /CN=localhost -keyout conformance/localhost.key -out conformance/localhost.crt
"$stead" image build images/kubernetes-node.yaml
archives=()
for recipe in agnhost busybox etcd kitten nautilus nginx nonewprivs pause sample-apiserver; do
  name=$(sed -n 's/^name: //p' "conformance/$recipe.yaml")
  "$stead" image build "conformance/$recipe.yaml"
  archives+=("$("$stead" image show "$name" --json | jq -er '.paths.container')")
done

[ -n "${KEEP-}" ] || trap '"$stead" down $cluster' EXIT
"$stead" up conformance/cluster.yaml
"$stead" image load $cluster "${archives[@]}"
"$stead" kubernetes kubeconfig $cluster >"$out/kubeconfig"
"$out/ginkgo" --procs="${PROCS:-4}" --focus="$focus" --skip="$skip" --timeout=4h --silence-skips "$out/e2e.test" -- \
  --provider=skeleton --kubeconfig="$out/kubeconfig" --report-dir="$out" --disable-log-dump "$@"
