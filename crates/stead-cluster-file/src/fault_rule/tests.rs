use super::*;
use crate::{ClusterSpec, Topology};

const DISKS: &str = "disks: [{name: state, size: 1GiB, role: data}]";

fn parse(rule: &str, rest: &str) -> Result<ClusterSpec, String> {
    let text = format!("name: d\nimage: base\nnodes: {{node: 3, tester: 1}}\nfaults:\n- {rule}\n{rest}\n");
    ClusterSpec::from_yaml("c.yaml", &text).map_err(|e| e.to_string())
}

#[test]
fn rules_become_faults() {
    for (rule, expected) in [
        ("{partition: [[node, node1], [tester1]]}", "network: partition node1,node2,node3 | tester1"),
        ("{partition: [[node1, node2], [node2, node3]]}", "network: partition node1,node2 | node2,node3"),
        ("{partition: [[node1]], one_way: true, loss: 0%}", "network: one-way partition node1"),
        ("{link: 'node1:eth0', corrupt: 1%, one_way: true}", "node1:lan: from the node: corrupt 1%"),
        (
            "{link: 'node1:lan', down: true, port: 80, peer: node2}",
            "node1:lan: drop of port 80 for peer node2",
        ),
        ("{node: [tester, node2], power_cut: true}", "node2: power cut; tester1: power cut"),
        ("{node: node1, cpu: 5%}", "node1: limited to 5% of a CPU"),
        ("{node: node1, clock: -1.5s}", "node1: clock -1500ms"),
        ("{node: node1, disk: state, iops: 9}", "disk data of node1: limited to 9 IOPS"),
        ("{node: node1, service: etcd, kill: true, every: 9s}", "service etcd on node1: killed"),
        ("{node: node1, service: db, restart: true}", "service db on node1: restarted"),
        (
            "{node: node1, power_cut: true, keep_unsynced: 5%}",
            "node1: power cut that keeps 5% of the unsynced writes",
        ),
        (
            "{node: node1, service: db, when: {call: write, file: '*.wal', nth: 3}, hold: 15ms, kill: true}",
            "service db on node1: at write 3 of *.wal: held for 15ms, then killed",
        ),
        (
            "{node: node1, service: db, when: {call: sync, after: write}, hold: 2s}",
            "service db on node1: at sync after write: held for 2s",
        ),
        (
            "{node: node1, power_cut: true, when: {service: other, log: up}}",
            "service other on node1: at log line \"up\": [node1: power cut]",
        ),
        ("{pod: db-0, pause: true}", "pod default/db-0: paused"),
        ("{pod: db-0, delay: 20ms, one_way: true}", "pod default/db-0: from the pod: delay 20ms"),
        ("{pod: db-0, down: true, api_server: true}", "pod default/db-0: cut off from the API server"),
        ("{pod: a/b, down: true, peer_pod: c}", "pod a/b: cut off from pod default/c"),
        ("{instance: default/web, kill: true}", "instance web: killed"),
    ] {
        let spec = parse(rule, &format!("machine: {{{DISKS}}}\nwatch: {{calls: [db]}}")).unwrap();
        let topology = Topology::from_spec(&spec).unwrap();
        let targets = Targets::new(&spec, &topology);
        let faults = targets.resolve(&spec.faults[0].typed().unwrap()).unwrap();
        assert_eq!(Vec::from_iter(faults.iter().map(ToString::to_string)).join("; "), expected);
        assert!(faults.iter().all(targets.matcher(&spec.faults[0]).unwrap()), "{rule}");
        let other = FaultRule { node: vec!["node3".into()], ..FaultRule::default() };
        assert!(!faults.iter().any(targets.matcher(&other).unwrap()), "{rule}");
    }
}

#[test]
fn invalid_rules_are_refused_with_their_line() {
    let remote = "machine: {backend: incus, remote: far}";
    for (rule, rest, expected) in [
        ("{partition: []}", "", "separates nothing"),
        ("{partition: [[node, tester]]}", "", "separates nothing"),
        ("{partition: [[node, tester], [node1]]}", "", "separates nothing"),
        ("{partition: [[node1], []]}", "", "at least one node"),
        ("{partition: [[node9]]}", "", "the role node9"),
        ("{partition: [[node1]], every: 5s}", "", "requires `for`"),
        ("{partition: [[node1]], loss: 5%}", "", "`loss` does not apply to a partition"),
        ("{partition: [[node], [node2]], one_way: true}", "", "cannot overlap"),
        ("{partition: [[node1]], link: 'node1:lan'}", "", "either `link` or `partition`"),
        ("{down: true}", "", "needs a target"),
        ("{link: 'node1:lan', no_carrier: true, one_way: true}", "", "both directions"),
        ("{link: 'node1:lan', no_carrier: true}", "machine: {backend: firecracker}", "cannot remove"),
        ("{link: 'node1:lan', loss: 1%, port: 80}", "", "require `down`"),
        ("{link: 'node1:lan', down: true, peer: node1}", "", "its own peer"),
        ("{link: 'node1:lan', down: true}", remote, "use a partition"),
        ("{node: node1, pause: true, one_way: true}", "", "`one_way` does not apply to a node"),
        ("{node: node1, pod: x, kill: true}", "", "either `pod` or `node`"),
        ("{node: node1, disk: data, iops: 1}", "", "at least 2"),
        ("{link: 'node1:lan', delay: 0ms}", "", "node1:lan has no fault"),
        ("{node: node1}", "", "the node has no fault"),
        ("{node: node1, pause: true, cpu: 5%}", "", "two faults"),
        ("{node: node1, kill: true}", "", "`kill` does not apply to a node"),
        ("{node: node1, pause: true, for: 0s}", "", "must not be 0"),
        ("{node: node1, clock: 5s}", "machine: {backend: namespace}", "shares the clock"),
        ("{node: node1, clock: 999999h}", "", "ten years"),
        ("{node: node1, disk: other, full: true}", "", "has no disks"),
        ("{node: node1, disk: data, full: true}", remote, "directories"),
        ("{service: etcd, kill: true}", "", "requires `node`"),
        ("{node: node1, service: ../x, kill: true}", "", "not a valid name"),
        ("{node: node1, run: x}", "", "only in a scenario"),
        ("{node: node1, pause: true, keep_unsynced: 5%}", "", "requires `power_cut`"),
        ("{node: node1, file: x, flip_bits: 1, for: 1s}", "", "does not end"),
        ("{node: node1, file: a/b, truncate: 1KiB}", "", "absolute"),
        ("{node: node1, file: x, flip_bits: 1}", remote, "directories"),
        ("{pod: x, api_server: true}", "", "`api_server` requires `down`"),
        ("{pod: x, down: true, peer_pod: default/x}", "", "must differ from `pod`"),
        ("{pod: x, delay: 1s, kill: true}", "", "`kill` cannot be combined"),
        ("{pod: x, delay: 0s}", "", "has no fault"),
        ("{pod: x, restart: true}", "", "`restart` does not apply to a pod"),
        ("{node: node1, service: db, hold: 1s, when: {log: x}}", "", "requires a call"),
        ("{node: node1, service: db, fail_write: true, when: {call: write}}", "", "the call `sync`"),
        ("{node: node1, service: db, kill: true, when: {call: write}}", "", "not watched"),
        ("{node: node1, service: db, kill: true, when: {log: '('}}", "", "regular expression"),
        ("{node: node1, service: db, kill: true, when: {log: x, nth: 0}}", "", "at least 1"),
        ("{node: node1, service: db, fail_call: EIO, when: {service: b, call: sync}}", "", "watched service"),
        ("{node: node1, pause: true, when: {log: x}}", "", "`when.service`"),
        ("{partition: [[node1]], when: {service: db, log: x}}", "", "`when.node`"),
        ("{partition: [[node1]], when: {node: node, service: db, log: x}}", "", "one node"),
        (
            "{node: node1, service: db, fail_write: true, when: {call: sync}}",
            "machine: {backend: qemu}\nwatch: {calls: ['*']}",
            "single write",
        ),
        ("{pod: x, kill: true}", "engine: incus", "require Kubernetes"),
    ] {
        let error = parse(rule, rest).unwrap_err();
        assert!(error.contains("c.yaml:5") && error.contains(expected), "{rule}: {error}");
    }
}
