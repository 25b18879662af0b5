//! A release creates a Kubernetes cluster with workloads, and the current build operates and upgrades it.

use super::{CONTENT, Upgrade, assert_current_agents};
use crate::{
    common::{World, eventually},
    kubernetes::client::Kube,
};
use stead_testkit::{
    parts::Parts,
    released::{self, checkout},
    stead_test,
};

const NAME: &str = "rel-kube";
const CLUSTER: &str = "name: rel-kube\nimage: kubernetes-node\nnodes: 2\n\
                       machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}\n\
                       networks: [{name: lan, ipv4: 10.88.0.0/24, nat: false}]\n";

#[stead_test(engine, long, uses(Kubernetes), inputs("releases"))]
fn a_kubernetes_cluster_is_upgraded() {
    let mut parts = Parts::new();
    // The first release has no Kubernetes.
    for commit in released::commits().into_iter().filter(|commit| commit != "0b7e180") {
        let world = World::new(&["kubernetes-node"]);
        let upgrade = Upgrade::prepare(&world, &commit, "kubernetes-node");
        let file = world.file(NAME, CLUSTER);
        upgrade.old(&["up", &file]);

        let kube = Kube::new(&world, NAME);
        kube.ok(&["apply", "-f", checkout().join("examples/kubernetes/hello.yaml").to_str().unwrap()]);
        kube.ok(&["wait", "--for=condition=Ready", "pod/writer", "--timeout=180s"]);
        kube.ok(&["exec", "writer", "--", "sh", "-c", "printf %s \"$0\" >/notes/file", CONTENT]);
        // A drain deletes a pod that has no owner, so the volume is read through a new one.
        let assert_whole = || {
            eventually("the volume has its file", || {
                kube.run(&[
                    "apply",
                    "-f",
                    checkout().join("examples/kubernetes/hello.yaml").to_str().unwrap(),
                ]);
                kube.run(&["exec", "writer", "--", "cat", "/notes/file"]).stdout == CONTENT
            });
            world.ok(&["cluster", "wait", NAME]);
            eventually("both replicas answer behind the load balancer", || {
                kube.addresses("hello").first().is_some_and(|address| kube.answers(*address, 20).len() == 2)
            });
        };

        parts.run(&format!("{commit}: an unchanged file"), || {
            upgrade.take_over(&world, NAME, &file);
            assert_whole();
        });
        parts.run(&format!("{commit}: a worker joins and leaves with the old image"), || {
            world.ok(&["cluster", "scale", NAME, "3"]);
            assert_eq!(kube.ready().len(), 3);
            world.ok(&["cluster", "scale", NAME, "2"]);
            assert_whole();
        });
        parts.run(&format!("{commit}: the old image boots with the current agent"), || {
            world.ok(&["down", NAME, "--keep-disks"]);
            world.ok(&["up", &file]);
            assert_current_agents(&world, NAME);
            assert_whole();
        });
        parts.run(&format!("{commit}: rolling up"), || {
            upgrade.replace_image(&world, NAME, &file);
            assert_whole();
        });
        if parts.any_failed() {
            world.dump_diagnostics(NAME);
        }
        world.down(NAME);
    }
    parts.end();
}
