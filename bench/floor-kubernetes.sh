#!/bin/bash
# The floor for `stead up` of Kubernetes: the same programs with the same arguments, certificates and objects in bare
# namespaces, started by hand. Prints the seconds from the first process until all nodes are Ready and CoreDNS answers.
#
#   floor-kubernetes.sh FILES TREE   TREE: a root of kubernetes-node; FILES has, of nodes that Stead made:
#     nodeN.tar      /etc/kubernetes, /etc/cni, containerd's files, the kubelet's certificates, and /commands: a program with
#                    its arguments a line; node1 is the control plane
#     objects.json   what the cluster had besides what Kubernetes makes itself
#
# Nothing that Stead does besides is in it: no certificates are made, nobody joins, nothing is followed.
set -euo pipefail
. "$(dirname "$(realpath "$0")")/nodes.sh"

files=$(realpath "${1:?usage: floor-kubernetes.sh FILES TREE}")
tree=$(realpath "${2:?usage: floor-kubernetes.sh FILES TREE}")

serve() { # The first process of a node: its files on descriptor 3, the cluster's objects on 4, its moment of success on 5.
    export PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 HOME=/root
    local directory line image subnet via host=$((${HOSTNAME#node} + 1))
    local -A commands
    # An overlay takes no overlay on top of it.
    for directory in containerd kubelet etcd; do
        mkdir -p "/var/lib/$directory"
        mount -t tmpfs "$directory" "/var/lib/$directory"
    done
    tar -x -C / <&3
    # The way to the API, which a node of Stead's has itself.
    sed -i s/127.0.0.1:6444/10.88.0.2:6443/ /etc/kubernetes/*.conf
    mount --make-rshared /
    ln -s null /dev/kmsg
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
    # The kubelet looks for the addresses that it is told, and the runtime for files that pods get copies of.
    ip address add "fd88::$host/64" dev eth0 nodad
    while read -r subnet via; do
        [ "${via##*[.:]}" = "$host" ] || ip route add "$subnet" via "$via"
    done <<<"$routes"
    touch /etc/hosts
    echo nameserver 10.88.0.1 >/etc/resolv.conf
    echo "$HOSTNAME" >/etc/hostname
    while read -r line; do
        directory=${line%% *}
        commands[${directory##*/}]=$line
    done </commands
    set -f
    begin() { ${commands[$1]} >"/var/log/$1.log" 2>&1 & }
    pause() { read -r -t 0.02 <> <(:) || :; }
    begin containerd
    if [ "${commands[etcd]-}" ]; then begin etcd; begin kube-apiserver; fi
    until [ -S /run/containerd/containerd.sock ]; do pause; done
    set +f
    for image in /usr/lib/stead/containers/*; do
        ctr --namespace=k8s.io images import --local --no-unpack "$image"
    done >/var/log/images.log 2>&1 &
    set -f
    # A kubelet that finds no API tries again only seconds later.
    export KUBECONFIG=/etc/kubernetes/kubelet.conf
    until kubectl get --raw /readyz; do pause; done >/dev/null 2>&1
    begin kubelet
    begin kube-proxy
    if [ "${commands[etcd]-}" ]; then
        begin kube-controller-manager
        begin kube-scheduler
        export KUBECONFIG=/etc/kubernetes/admin.conf
        kubectl create -f - <&4 >/var/log/objects.log 2>&1
        local all=()
        while read -r line; do all+=("node/$line"); done </nodes
        kubectl wait --for=create "${all[@]}" --timeout=60s
        kubectl wait --for=condition=Ready "${all[@]}" --timeout=60s
        kubectl --namespace=kube-system rollout status deployment/coredns --timeout=60s
        echo "$EPOCHREALTIME" >&5
    fi >/var/log/floor.log 2>&1
    wait
}

addresses=()
names=()
for tar in "$files"/node*.tar; do
    names+=("node$((${#names[@]} + 1))")
    addresses+=("10.88.0.$((${#names[@]} + 1))")
done
make_nodes "${addresses[@]}"
# Pods have the addresses that they had with Stead.
routes=$(
    for n in "${!nodes[@]}"; do
        tar -xOf "$files/${names[n]}.tar" --wildcards 'etc/cni/net.d/*' | jq -r '.. | .subnet? // empty' |
            while read -r subnet; do
                case $subnet in *:*) echo "$subnet fd88::$((n + 2))" ;; *) echo "$subnet ${nodes[n]}" ;; esac
            done
    done
)
export routes
ready=$(mktemp)
trap 'rm -f "$ready"; clean_up' EXIT

start=$EPOCHREALTIME
for n in "${!nodes[@]}"; do
    start_node "$tree" "$n" bash -c "$(declare -f serve); serve" \
        3<"$files/${names[n]}.tar" 4<"$files/objects.json" 5>>"$ready"
done
until [ -s "$ready" ]; do
    nap
    [ $((${EPOCHREALTIME%.*} - ${start%.*})) -lt 180 ] || { echo "floor: not ready after 180 s" >&2; exit 1; }
done
print_since "$start" "$(<"$ready")"
