#!/usr/bin/env bash
# The demo of Kubernetes: builds Stead and the image, starts examples/kubernetes.yaml, and reaches two replicas through one
# address over IPv4 and IPv6. Prints how long each step took. A second run reuses what exists.
readonly cluster=demo-k8s
# Everything is there within seconds; two minutes allow for a loaded machine with a cold page cache.
readonly patience_s=120

. "$(dirname "$0")/steps.sh"

situation() { kubectl get pods,services -A -o wide; }

client_environment() { # kubectl's settings, for the steps after this one; the cluster's own kubectl when there is none
  local settings
  settings=$("$stead" env "$cluster")
  eval "$settings"
  if ! command -v kubectl >/dev/null; then
    mkdir -p build/bin
    "$stead" exec -T "$cluster" node1 -- cat /usr/bin/kubectl >build/bin/kubectl
    chmod +x build/bin/kubectl
    PATH=$PWD/build/bin:$PATH
  fi
  kubectl get nodes
}

deploy() {
  kubectl apply -f examples/kubernetes/hello.yaml
  kubectl rollout status deployment/hello --timeout "${patience_s}s"
}

addresses() { kubectl get service hello -o 'jsonpath={.status.loadBalancer.ingress[*].ip}'; }

have_addresses() { [ "$(addresses | wc -w)" = 2 ]; }

# From this host's end of the cluster's network.
ask() { # ADDRESS
  local host=$1
  [[ $host == *:* ]] && host="[$host]"
  ip netns exec "stead-$cluster" curl -sS --max-time 5 "http://$host/"
}

both_answer() { # ADDRESS: each of the two replicas answers some of 20 requests
  [ "$(for _ in {1..20}; do ask "$1" 2>/dev/null; echo; done | sed '/^$/d' | sort -u | wc -l)" = 2 ]
}

reach() {
  until_true "the service has an address of each family" have_addresses
  local address
  for address in $(addresses); do
    until_true "both replicas answer at $address" both_answer "$address"
    echo "both replicas answer at $address"
  done
}

volume() {
  kubectl wait --for=condition=Ready pod/writer --timeout "${patience_s}s"
  kubectl exec writer -- cat /notes/lines
}

chart() { helm upgrade --install greeter examples/kubernetes/chart --wait --timeout "${patience_s}s"; }

echo "The first run compiles Kubernetes, which takes about twenty CPU-minutes. It downloads Go if this host lacks it."
command -v helm >/dev/null ||
  echo "helm is not installed, so the last step, which installs a chart, will be skipped. To include it, put helm on the PATH."

step "packages" tools/deps.sh --no-upgrade build run
step "build" tools/build.sh
step "image kubernetes-node" "$stead" image build images/kubernetes-node.yaml
step "up: a control plane and two workers" "$stead" up examples/kubernetes.yaml
step "client" client_environment
step "two replicas" deploy
step "reach them over IPv4 and IPv6" reach
step "a volume" volume
if command -v helm >/dev/null; then
  step "helm install" chart
else
  printf '\nSkipped the chart. With helm on the PATH, run: helm install greeter examples/kubernetes/chart\n'
fi

summary

cat <<END

Next
  eval "\$($stead env $cluster)"         kubectl, helm and others, on this cluster
  kubectl get pods -A -o wide
  $stead kubernetes kubeconfig $cluster --merge   the same, permanently, in ~/.kube/config
  $stead cluster scale $cluster 5        two workers more
  $stead image load $cluster app.tar     what \`docker save\` wrote, on all nodes
  make demo-k8s-down                     take it all down

To keep using this build, run it from here, or copy both programs to a directory on root's PATH:
  install $stead build/stead-node /usr/local/bin/
END
