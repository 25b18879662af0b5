//! Kubernetes in namespace nodes on cgroup v2. `confinement` runs Incus and LXD in the same way.

use stead_host_tests::{Guest, Host};
use stead_testkit::{parts::Parts, stead_test};

/// The development host may lack IPVS, which a distribution's kernel has as modules.
const CLUSTER: &str = "
name: kube
image: kubernetes-node
nodes: 1
kubernetes: { proxy: ipvs, components: { proxy: { arguments: { ipvs-scheduler: wrr } } } }
machine: { backend: namespace, memory: 3GiB, disks: [{ name: data, size: 4GiB, role: data }] }
";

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
spec: { type: NodePort, selector: { app: server }, ports: [{ port: 81, targetPort: 8080, nodePort: 30081 }] }
"#;

#[stead_test(hosts)]
fn kubernetes_runs_a_pod_with_limits() {
    let host = Host::fresh();
    host.share("tools/leftovers.sh");
    let (root, mut parts) = (host.root(), Parts::new());
    let node = Guest::node(root, "kube", "node1");
    let kubectl = |arguments: &str| node.command(&format!("kubectl {arguments}"));
    let service_answers = || root.wait(&kubectl("exec server -- wget -qO- -T10 http://web:81 | grep server"));
    root.write("kube.yaml", CLUSTER);
    root.write("workload.yaml", WORKLOAD);
    root.run("stead up kube.yaml");
    root.run(&format!("{} <workload.yaml", kubectl("apply -f -")));
    root.run(&kubectl("wait --for=condition=Ready pod/server --timeout=240s"));
    parts.run("the host's AppArmor profiles do not attach to the node's programs", || {
        root.run("grep '^:stead-kube.node1' /proc/$(pgrep -x containerd)/attr/current");
    });
    parts.run("the pod and the node have their memory limits", || {
        assert_eq!(
            root.run(&kubectl("exec server -- cat /sys/fs/cgroup/memory.max")),
            (64 << 20).to_string()
        );
        assert_eq!(root.run(&kubectl("get node node1 -o jsonpath={.status.capacity.memory}")), "3Gi");
    });
    parts.run("a Service answers through IPVS, also on its node port", || {
        service_answers();
        node.run("grep ':0051 wrr' /proc/net/ip_vs");
        let address = root.run(&kubectl("get pod server -o jsonpath={.status.hostIP}"));
        root.wait(&kubectl(&format!("exec server -- wget -qO- -T10 http://{address}:30081 | grep server")));
    });
    parts.run("stopping the scope leaves nothing, and the pod returns", || {
        root.run(r#"systemctl stop stead-cluster-kube.scope; bash "$SHARE/leftovers.sh"; stead up kube"#);
        service_answers();
    });
    parts.run("the Service answers on a second node", || {
        root.run("stead cluster scale kube 2");
        let placement =
            r#"--overrides '{"spec": {"nodeName": "node2", "terminationGracePeriodSeconds": 1}}'"#;
        root.run(&kubectl(&format!("run client --image localhost/toolbox:1 {placement}")));
        root.wait(&kubectl("exec client -- wget -qO- -T10 http://web:81 | grep server"));
        Guest::node(root, "kube", "node2").run("grep ':0051 wrr' /proc/net/ip_vs");
    });
    root.run(r#"stead down kube; bash "$SHARE/leftovers.sh""#);
    parts.end();
}
