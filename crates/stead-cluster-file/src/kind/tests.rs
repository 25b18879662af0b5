use super::{draft::MAX_SETTINGS, *};
use proptest::{prelude::*, sample::subsequence, test_runner::RngSeed};

const HEAD: &str = "kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\n";

/// Top-level sections that together use every key of kind's file.
const SECTIONS: [&str; 7] = [
    "name: shop\n",
    "featureGates: {InPlacePodVerticalScaling: true}\nruntimeConfig: {api/alpha: \"true\"}\n",
    "networking: {ipFamily: dual, apiServerPort: 7443, podSubnet: '10.1.0.0/16, fd00:1::/56', serviceSubnet: 10.88.0.0/16,
  disableDefaultCNI: true, kubeProxyMode: ipvs, dnsSearch: [example.org]}\n",
    r#"nodes:
- role: worker
  image: kindest/node:v1.35.1
  labels: {tier: 1.10}
  extraMounts: [{hostPath: ./src, containerPath: /src}, {hostPath: /srv/db, containerPath: /db, readOnly: true, propagation: Bidirectional}]
  kubeadmConfigPatches:
  - "kind: JoinConfiguration\nnodeRegistration: {taints: [{key: gpu, effect: NoSchedule}], kubeletExtraArgs: [{name: max-pods, value: '50'}]}"
- image: kindest/node:v1.34.3@sha256:00
  extraMounts: [{hostPath: ./src, containerPath: /src}]
  extraPortMappings:
  - {containerPort: 80, hostPort: 8080}
  - {containerPort: 443, hostPort: 8443, listenAddress: "::1", protocol: tcp}
  - {containerPort: 53, hostPort: 5353, protocol: UDP}
  kubeadmConfigPatches:
  - "kind: InitConfiguration\nnodeRegistration: {kubeletExtraArgs: {node-labels: 'ingress-ready=true,a=b'}}"
"#,
    r#"kubeadmConfigPatches:
- |
  kind: ClusterConfiguration
  imageRepository: example.org
  apiServer:
    extraArgs: {audit-log-maxage: 3, secure-port: "1"}
    extraVolumes: [{name: a, hostPath: /audit, mountPath: /audit}]
  etcd: {local: {extraArgs: {unsafe-no-fsync: "true"}}}
- "kind: KubeletConfiguration\nserializeImagePulls: false"
- "{"
"#,
    r#"kubeadmConfigPatchesJSON6902:
- {group: kubeadm.k8s.io, version: v1beta3, kind: ClusterConfiguration,
   patch: "[{op: add, path: /apiServer/certSANs/-, value: api.example.org}, {op: remove, path: /dns}]"}
"#,
    r#"containerdConfigPatches:
- |
  [plugins."io.containerd.grpc.v1.cri".registry.mirrors."docker.io"]
    endpoint = ["https://mirror.example.org", "http://kind-registry:5000"]
  [debug]
    level = "debug"
"#,
];

fn converted(body: &str) -> Result<Converted, SpecError> {
    let file =
        "name: a\nimage: kubernetes-node\nnodes: 1\nengine: kubernetes\nkubernetes: {control_planes: 1}
networks: [{name: lan, ipv4: 10.88.0.0/24, ipv6: 'fd88::/64', nat: true}]
machine: {backend: namespace, disks: [{name: data, size: 20GiB, role: data}]}";
    let template = Template::from_spec(&ClusterSpec::from_yaml("", file).unwrap()).unwrap();
    convert("kind.yaml", &format!("{HEAD}{body}"), &template, None)
}

fn spec(converted: &Converted) -> ClusterSpec {
    ClusterSpec::from_yaml("cluster.yaml", &converted.text).unwrap()
}

#[test]
fn every_key_is_converted_or_reported() {
    let converted = converted(&SECTIONS.concat()).unwrap();
    assert_eq!(spec(&converted).unused_keys().len(), 0);
    insta::assert_snapshot!(converted.text);
}

#[test]
fn nodes_keep_their_names() {
    let names = |body: &str| {
        let converted = converted(body).unwrap();
        let names: Vec<String> = spec(&converted).node_names().iter().map(ToString::to_string).collect();
        (names.join(" "), converted.changed.len())
    };
    assert_eq!(names(""), ("kind-control-plane".to_owned(), 0));
    assert_eq!(
        names("nodes: [{role: worker}, {}, {role: worker}, {}]"),
        ("kind-control-plane kind-control-plane2 kind-worker kind-worker2".to_owned(), 1)
    );
}

/// Returns the `kubernetes` section for these merge patches and further keys, and the messages about skipped keys.
fn patched(patches: &[&str], more: &str) -> (Value, String) {
    let converted = converted(&format!("kubeadmConfigPatches: {}\n{more}", json!(patches))).unwrap();
    let file: Value = text::from_yaml("", &converted.text).unwrap();
    (file["kubernetes"].clone(), converted.skipped.join("\n"))
}

#[test]
fn patches_of_one_setting_are_combined() {
    let plugins = "{kind: ClusterConfiguration, apiServer: {extraArgs: \
        [{name: enable-admission-plugins, value: A}, {name: enable-admission-plugins, value: B}]}}";
    let two_documents = "kind: KubeletConfiguration\nevictionHard: {a: 1}\n---\nkind: KubeletConfiguration\nevictionHard: {b: 2}";
    let operations = "kubeadmConfigPatchesJSON6902:
- {kind: KubeletConfiguration, patch: '[{op: add, path: /evictionHard/c, value: 3},
    {op: add, path: /allowedUnsafeSysctls/-, value: x}, {op: add, path: /allowedUnsafeSysctls/-, value: z}]'}
- {kind: ClusterConfiguration,
   patch: '[{op: add, path: /apiServer/extraArgs/-, value: {name: enable-admission-plugins, value: C}}]'}
- {kind: InitConfiguration, patch: '[{op: add, path: /nodeRegistration/taints/-, value: {key: a, effect: NoSchedule}},
    {op: add, path: /nodeRegistration/taints/-, value: {key: b, effect: NoSchedule}}]'}";
    let (section, skipped) = patched(&[plugins, two_documents], operations);
    assert_eq!(skipped, "");
    assert_eq!(section["components"]["apiserver"]["arguments"]["enable-admission-plugins"], "A,B,C");
    assert_eq!(
        section["components"]["kubelet"]["configuration"],
        json!({ "evictionHard": { "a": 1, "b": 2, "c": 3 }, "allowedUnsafeSysctls": ["x", "z"] })
    );
    assert_eq!(section["nodes"]["kind-control-plane"]["taints"], json!(["a:NoSchedule", "b:NoSchedule"]));
}

#[test]
fn a_replaced_value_is_reported() {
    let pods = |count: u32| format!("{{kind: KubeletConfiguration, maxPods: {count}}}");
    let (section, skipped) = patched(&[&pods(5), &pods(5), &pods(7)], "");
    assert_eq!(section["components"]["kubelet"]["configuration"]["maxPods"], 7);
    assert_eq!(
        skipped,
        "kubernetes.components.kubelet.configuration.maxPods=5: replaced by kubeadmConfigPatches[2]: maxPods"
    );
}

#[test]
fn values_of_the_wrong_type_are_reported() {
    for (kind, keys, expected) in [
        ("Cluster", "apiServer: a", "apiServer: expected a mapping"),
        ("Cluster", "apiServer: {extraArgs: a}", "apiServer.extraArgs: expected a mapping"),
        ("Cluster", "apiServer: {extraArgs: [{name: a, values: b}]}", "extraArgs[0]: expected the keys"),
        ("Cluster", "apiServer: {certSANs: a}", "certSANs: expected a list"),
        ("Cluster", "apiServer: {extraVolumes: a}", "extraVolumes: expected a list"),
        ("Cluster", "etcd: {locale: {}}", "etcd.locale: Stead has no such setting"),
        ("Cluster", "networking: [a]", "networking: expected a mapping"),
        ("Init", "nodeRegistration: {taints: {key: a}}", "taints: expected a list"),
        ("Kubelet", "evictionHard: {a: null}", "evictionHard.a: null removes"),
    ] {
        let (_, skipped) = patched(&[&format!("{{kind: {kind}Configuration, {keys}}}")], "");
        assert!(skipped.contains(expected), "{keys}: {skipped}");
    }
    let mirror = "containerdConfigPatches: ['plugins.cri.registry.mirrors.\"docker.io\".endpoint = [5000]']";
    assert!(patched(&[], mirror).1.contains("5000 is not a URL"));
    assert!(patched(&[], "networking: {apiServerPort: -2}").1.contains("-2 is not a valid port"));
}

#[test]
fn an_invalid_setting_does_not_separate_the_oidc_arguments() {
    let arguments = "{oidc-issuer-url: 'https://a', oidc-client-id: b, secure-port: '1'}";
    let (section, skipped) =
        patched(&[&format!("{{kind: ClusterConfiguration, apiServer: {{extraArgs: {arguments}}}}}")], "");
    assert_eq!(section["components"]["apiserver"]["arguments"]["oidc-client-id"], "b");
    assert_eq!(skipped.lines().count(), 1, "{skipped}");
}

#[test]
fn a_mount_after_many_repeated_ones_is_kept() {
    let repeated = "{hostPath: /a, containerPath: /a},".repeat(MAX_SETTINGS + 1);
    let body = format!("nodes: [{{extraMounts: [{repeated} {{hostPath: /b, containerPath: /b}}]}}]");
    assert_eq!(spec(&converted(&body).unwrap()).mounts.len(), 2);
}

#[test]
fn bad_input_names_its_line() {
    let many_labels: Vec<String> = (0..=MAX_SETTINGS).map(|n| format!("l{n}: a")).collect();
    let aliases = format!("{{a: &a {}, b: [{}]}}", "x".repeat(10_000), "*a, ".repeat(100));
    for (body, expected) in [
        ("node: []", "kind.yaml:3:1: unknown key"),
        ("name: My_Cluster", "choose another name with --name"),
        ("nodes: [{role: worker}]", "kind.yaml:3: nodes: at least one"),
        (&format!("nodes: [{}]", ["{}"; MAX_NODES + 1].join(",")), "limit of 100"),
        (&format!("nodes: [{{labels: {{{}}}}}]", many_labels.join(",")), "limit of 1024"),
        (&format!("kubeadmConfigPatches: [&p '{aliases}'{}]", ", *p".repeat(5)), "limit of 4 MiB"),
    ] {
        let error = converted(body).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn the_result_is_valid_and_text_stays_text(
        sections in subsequence(SECTIONS[..3].to_vec(), 0..=3),
        text in "[a-z0-9 :#'\"\n\r\u{85}\u{2028}\u{feff}\u{ffff}{}~-]{0,12}",
    ) {
        let patch = json!({ "kind": "ClusterConfiguration", &text: 1, "scheduler": { "extraArgs": { "a": text } } });
        let body = format!("{}kubeadmConfigPatches: [{}]", sections.concat(), json!(draft::quoted_json(&patch.to_string())));
        let converted = converted(&body).unwrap();
        let file = serde_json::to_value(spec(&converted)).unwrap();
        let argument = &file["kubernetes"]["components"]["scheduler"]["arguments"]["a"];
        prop_assert!(*argument == text, "{argument}");
    }
}
