//! Kubernetes in a namespace node on cgroup v2. `confinement` runs Incus and LXD in the same way.

use stead_host_tests::{Host, quote};
use stead_testkit::stead_test;

const WORKLOAD: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: server, labels: { app: server } }
spec:
  terminationGracePeriodSeconds: 1
  containers: [{ name: c, image: "localhost/toolbox:1", resources: { limits: { memory: 64Mi } } }]
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: server }, ports: [{ port: 81, targetPort: 8080 }] }
"#;

#[stead_test(hosts)]
fn kubernetes_runs_a_pod_with_limits() {
    let host = Host::fresh();
    host.share("tools/leftovers.sh");
    let root = host.root();
    let kubectl = |arguments: &str| {
        let script = format!("KUBECONFIG=/etc/kubernetes/admin.conf kubectl {arguments}");
        format!("stead exec -T kube node1 -- sh -ec {}", quote(&script))
    };
    root.write("kube.yaml", "name: kube\nimage: kubernetes-node\nnodes: 1\nmachine: {backend: namespace}\n");
    root.write("workload.yaml", WORKLOAD);
    root.run("stead up kube.yaml");
    // The host's AppArmor profiles must not attach to the programs of pods.
    root.run("grep '^:stead-kube.node1' /proc/$(pgrep -x containerd)/attr/current");
    // Pods are refused until the default service account exists.
    root.wait(&format!("{} <workload.yaml", kubectl("apply -f -")));
    root.run(&kubectl("wait --for=condition=Ready pod/server --timeout=240s"));
    assert_eq!(root.run(&kubectl("exec server -- cat /sys/fs/cgroup/memory.max")), (64 << 20).to_string());
    root.wait(&format!("{} | grep server", kubectl("exec server -- wget -qO- -T10 http://web:81")));
    root.run(r#"stead down kube; bash "$SHARE/leftovers.sh""#);
}
