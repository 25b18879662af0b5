//! The Helm chart on a Kubernetes node that has only cgroup v2, and offers `/dev/kvm` and `/dev/net/tun` through a
//! device plugin.

use std::{fs, process::Command};
use stead_host_tests::{
    Guest, Host,
    pod::{assert_restricted, share_images},
};
use stead_testkit::{inputs, parts::Parts, released::checkout, stead_test};

const CLUSTER: &str = "
name: kube
image: kubernetes-node
nodes: 1
machine: { backend: namespace, memory: 5GiB, disks: [{ name: data, size: 12GiB, role: data }] }
mounts: [{ source: generic-device-plugin, target: /generic-device-plugin, read_only: true }]
";

/// The plugin has the arguments of docs/guides/pods.md.
const PLUGIN: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: plugin, namespace: kube-system }
spec:
  containers:
    - name: plugin
      image: localhost/toolbox:1
      command:
        - /plugin
        - --domain=devic.es
        - '--device={"name": "kvm", "groups": [{"count": 10, "paths": [{"path": "/dev/kvm"}]}]}'
        - '--device={"name": "tun", "groups": [{"count": 10, "paths": [{"path": "/dev/net/tun"}]}]}'
      securityContext: { privileged: true }
      volumeMounts:
        - { name: program, mountPath: /plugin }
        - { name: sockets, mountPath: /var/lib/kubelet/device-plugins }
  volumes:
    - { name: program, hostPath: { path: /generic-device-plugin } }
    - { name: sockets, hostPath: { path: /var/lib/kubelet/device-plugins } }
"#;

/// The liveness probe allows many failures, because the control plane and the nested VM share one emulated CPU.
const VALUES: &str = "kvm.resource=devic.es/kvm,cpus=1,memory=1GiB,grace=300,resources.requests.cpu=100m,\
    resources.requests.memory=1Gi,data.size=2Gi,storage.size=2Gi,probes.liveness.failureThreshold=60,\
    image.repository=localhost/test-pod,authority.existingSecret=lab-authority";

const FIRECRACKER: &str = "backend=firecracker,tun.resource=devic.es/tun";

/// Renders the chart on this machine as `$SHARE/chart.yaml`.
fn render(host: &Host, arguments: &[&str]) {
    let mut command = Command::new(inputs::path("helm"));
    command.args(["template", "lab", "charts/stead", "--set", VALUES]).args(arguments);
    let output = command.current_dir(checkout()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    fs::write(host.shared("chart.yaml"), output.stdout).unwrap();
}

#[stead_test(hosts, inputs("helm"))]
fn a_device_plugin_gives_members_kvm() {
    let host = Host::fresh();
    host.require_programs(&["generic-device-plugin", "firecracker"]);
    share_images(&host, "pod", "programs: [{path: bin/firecracker}]\n");
    let (root, mut parts) = (host.root(), Parts::new());
    let node = Guest::node(root, "kube", "node1");
    let apply = node.command("kubectl apply -f -");
    root.write("kube.yaml", CLUSTER);
    root.write("plugin.yaml", PLUGIN);
    root.run("cp $(command -v generic-device-plugin) .; stead up kube.yaml");
    root.run(&format!("{apply} <plugin.yaml"));
    node.wait("kubectl get node node1 -o jsonpath={.status.allocatable} | grep devic.es/kvm");
    root.run("stead image load kube $SHARE/pod.tar");
    fs::remove_file(host.shared("pod.tar")).unwrap();
    let secret =
        "cd /tmp; tar -x; kubectl create secret tls lab-authority --cert ca/tls.crt --key ca/tls.key";
    root.run(&format!("stead pod authority ca; tar -c ca | {}", node.command(secret)));

    // Returns the log of the pod that starts last.
    let deploy = |standard: &str, pod: &str| {
        node.run(&format!(
            "kubectl label --overwrite namespace default pod-security.kubernetes.io/enforce={standard}"
        ));
        root.run(&format!("{apply} <$SHARE/chart.yaml"));
        node.run(&format!(
            "trap 'kubectl get events; kubectl logs --tail 200 {pod}' EXIT
             kubectl rollout status statefulset/lab --timeout=400s"
        ))
    };
    let deploy_vm = |standard: &str, pod: &str, backend: &str, capabilities: &str| {
        let log = deploy(standard, pod);
        assert!(log.contains(&format!("in mode vm on {backend}")), "{log}");
        let status = node.run(&format!("kubectl exec {pod} -- busybox cat /proc/1/status"));
        assert_restricted(&status, capabilities);
    };
    let incus =
        |arguments: &str| node.run(&format!("kubectl exec lab-0 -- stead pod shell incus {arguments}"));
    parts.run("QEMU runs a member under the restricted Pod Security Standard", || {
        render(&host, &["--set", &format!("kvm.group={}", node.run("stat -c %g /dev/kvm"))]);
        deploy_vm("restricted", "lab-0", "qemu", "0");
        incus("config set user.mark=kept");
    });
    parts.run("Firecracker runs the same member with only NET_ADMIN", || {
        render(&host, &["--set", FIRECRACKER]);
        deploy_vm("privileged", "lab-0", "firecracker", "1000");
        assert_eq!(incus("config get user.mark"), "kept");
        // The pod does not inherit IP forwarding here, because it is off on the host.
        let response = node.run(
            r"service=$(kubectl get service lab -o jsonpath={.spec.clusterIP})
              printf 'GET /1.0 HTTP/1.0\r\n\r\n' | socat -t 60 - OPENSSL:$service:8443,verify=0,shut-none",
        );
        assert!(response.starts_with("HTTP/1.0 200 OK"), "{response}");
    });
    parts.run("a second member joins", || {
        render(&host, &["--set", FIRECRACKER, "--set", "replicas=2"]);
        deploy_vm("privileged", "lab-1", "firecracker", "1000");
        node.wait(
            "[ $(kubectl exec lab-1 -- stead pod shell incus cluster list -f csv | grep -c ONLINE) = 2 ]",
        );
    });
    parts.run("a member without a VM runs a container with a memory limit", || {
        node.run(
            "kubectl delete statefulset lab --cascade=orphan
             kubectl delete pods --all --grace-period=1
             kubectl delete pvc,configmap --all",
        );
        render(&host, &["--set", "mode=nested,kvm.resource="]);
        let log = deploy("privileged", "lab-0");
        assert!(log.contains("in mode nested"), "{log}");
        let import = "cd /tmp; tar -x; incus image import pod-metadata.tar pod-rootfs.tar --alias tiny";
        let import = node.command(&format!("kubectl exec -i lab-0 -- stead pod shell sh -ec '{import}'"));
        root.run(&format!("tar -cC $SHARE pod-metadata.tar pod-rootfs.tar | {import}"));
        incus("launch tiny c1 -c limits.memory=64MiB");
        assert_eq!(incus("exec c1 -- cat /sys/fs/cgroup/memory.max"), (64 << 20).to_string());
    });
    parts.end();
}
