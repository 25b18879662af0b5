//! Tests of whole racks of emulated machines that boot over the network.

use super::{
    KERNEL_ARGUMENTS, Lan, Machine, QEMU, Server, in_netns,
    operation::{json, stead},
    stead_in_netns,
};
use crate::common::{
    World, decode_output,
    slow_clock::{SLOW_COMPONENTS, SlowClock},
};
use serde_json::Value;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    fs::File,
    process::Stdio,
    time::Duration,
};
use stead_testkit::{
    host::run,
    stead_test,
    wait::{EMULATED, within},
};

/// A cluster file with the nodes `n1`, `n2`, …, and their network and machines.
struct Rack<'a> {
    w: &'a World,
    machines: RefCell<BTreeMap<u32, Machine>>,
    lan: Lan,
    /// The rest of the cluster file.
    settings: String,
    memory_mib: &'static str,
    cpus: &'static str,
}

impl<'a> Rack<'a> {
    fn new(w: &'a World, name: &'static str, memory_mib: &'static str, settings: &str) -> Self {
        Self {
            w,
            machines: RefCell::default(),
            lan: Lan::new(name),
            settings: settings.to_owned(),
            memory_mib,
            cpus: "1",
        }
    }

    /// Slows the machines' clocks. Otherwise an idle control plane occupies a whole host CPU.
    fn slowed(mut self) -> Self {
        self.lan.clock = Some(SlowClock::start());
        self
    }

    fn write(&self, image: &str, nodes: u32) -> String {
        let Self { lan: Lan { name, .. }, settings, .. } = self;
        let nodes: String =
            (1..=nodes).map(|n| format!("- {{name: n{n}, mac: '52:54:00:00:00:0{n}'}}\n")).collect();
        let machine = "machine: {backend: metal, disks: [{name: data, size: 8GiB, role: data}]}";
        let networks = "networks: [{name: lan, ipv4: 10.99.0.0/24}]";
        self.w.file(
            name,
            &format!("name: {name}\nimage: {image}\n{machine}\n{networks}\n{settings}\nnodes:\n{nodes}"),
        )
    }

    fn serve(&self, file: &str) -> Server {
        let serve =
            ["cluster", "serve", file, "--listen", Lan::SERVER, "--cmdline", KERNEL_ARGUMENTS, "--json"];
        Server::start(self.w, stead_in_netns(self.w, self.lan.name, &serve))
    }

    fn power_on(&self, n: u32) {
        let disk = self.w.state.join(format!("disk{n}.raw"));
        File::options().create(true).append(true).open(&disk).unwrap().set_len(8 << 30).unwrap();
        // The last `-m` option wins.
        let options = ["-boot", "n", "-m", self.memory_mib, "-smp", self.cpus, "-action", "reboot=reset"];
        self.machines.borrow_mut().insert(n, self.lan.machine(self.w, n, &disk, &options));
    }

    fn cut_power(&self, n: u32) {
        self.machines.borrow_mut().remove(&n);
    }

    #[track_caller]
    fn ok(&self, arguments: &[&str]) -> String {
        let output = stead(self.w, &self.lan, arguments);
        println!("--- {arguments:?}\n{}{}", output.stderr, output.stdout);
        assert_eq!(output.code, 0, "{arguments:?}");
        output.stdout
    }

    #[track_caller]
    fn sh(&self, n: u32, script: &str) -> String {
        self.ok(&["exec", "-T", self.lan.name, &format!("n{n}"), "--", "sh", "-c", script])
    }

    fn nodes(&self) -> Vec<Value> {
        json(self.w, &self.lan, &["status", self.lan.name, "--json"])["nodes"].as_array().unwrap().clone()
    }

    fn await_online(&self, count: usize) {
        let online = || self.nodes().iter().filter(|node| node["engine"]["state"] == "online").count();
        within(EMULATED * 4, "the members are online", || {
            std::thread::sleep(Duration::from_secs(2));
            online() == count
        });
    }

    /// Builds an image that has the file `/etc/next`.
    fn build_next(&self, parent: &str) -> String {
        let name = format!("{}-next", self.lan.name);
        let recipe =
            format!("name: {name}\nextends: {parent}\nfiles: [{{path: /etc/next, contents: next}}]\n");
        self.w.ok(&["image", "build", &self.w.file("next", &recipe)]);
        name
    }
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq"), alone, long)]
fn an_incus_rack_forms_by_itself_and_is_updated_and_scaled() {
    let w = World::new(&["incus-node"]);
    w.ok(&["image", "build", "incus-metal"]);
    let rack = Rack::new(&w, "t-rack", "2048", "");
    let next = rack.build_next("incus-metal");
    let server = rack.serve(&rack.write("incus-metal", 2));
    (1..=2).for_each(|n| rack.power_on(n));
    rack.await_online(2);
    assert!(rack.ok(&["up", "t-rack"]).contains("nothing to do"));
    let env = rack.ok(&["env", "t-rack"]);
    let dir = env.trim().strip_prefix("export INCUS_CONF=").unwrap().trim_matches('\'');
    assert!(fs::read_to_string(format!("{dir}/config.yml")).unwrap().contains("https://10.99.0.2:8443"));
    assert!(rack.ok(&["fleet", "status", "--cluster", "t-rack"]).contains("n2"));
    rack.sh(1, "incus profile create kept");

    // A killed update is resumed, and a node that has the new image is not rebooted again.
    let file = rack.write(&next, 2);
    let mut up = stead_in_netns(&w, "t-rack", &["up", &file]).stderr(Stdio::null()).spawn().unwrap();
    let boots = || server.events().iter().filter(|event| event["event"] == "loading").count();
    within(EMULATED, "a machine reboots", || boots() == 3);
    up.kill().unwrap();
    up.wait().unwrap();
    rack.ok(&["up", &file]);
    assert_eq!(boots(), 4);
    assert!((1..=2).all(|n| rack.sh(n, "cat /etc/next && incus profile show kept").starts_with("next")));

    // Without a server, a rebooted machine would not come back.
    drop(server);
    let refused = stead(&w, &rack.lan, &["up", &rack.write("incus-metal", 2)]);
    assert!(
        refused.code == 2 && refused.stderr.contains("start `stead cluster serve FILE --state-dir "),
        "{refused:?}"
    );
    rack.ok(&["cluster", "scale", "t-rack", "1"]);
    assert_eq!(rack.sh(1, "incus cluster list -f csv -c n").trim(), "n1");
    rack.machines.borrow_mut().get_mut(&2).unwrap().wait_for_reboot();
    w.ok(&["image", "rm", &next]);
}

/// The Kubernetes API of a rack, as an operator on its network reaches it.
struct Api {
    netns: &'static str,
    server: String,
    /// The directory with the CA and the client's certificate.
    credentials: String,
}

impl Api {
    const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

    fn connect(rack: &Rack<'_>) -> Self {
        let name = rack.lan.name;
        let printed = stead(rack.w, &rack.lan, &["kubernetes", "kubeconfig", name]);
        assert_eq!(printed.code, 0, "{}", printed.stderr);
        let config: Value = stead_core::text::from_yaml("kubeconfig", &printed.stdout).unwrap();
        let (cluster, user) = (&config["clusters"][0]["cluster"], &config["users"][0]["user"]);
        let credentials = rack.w.state.display().to_string();
        for (file, data) in [
            ("ca.crt", &cluster["certificate-authority-data"]),
            ("client.crt", &user["client-certificate-data"]),
            ("client.key", &user["client-key-data"]),
        ] {
            let path = format!("{credentials}/{file}");
            fs::write(&path, data.as_str().unwrap()).unwrap();
            fs::write(&path, run("base64", &["--decode", &path])).unwrap();
        }
        Self { netns: name, server: cluster["server"].as_str().unwrap().to_owned(), credentials }
    }

    /// Returns `null` if there is no response.
    fn request(&self, path: &str, options: &[&str]) -> Value {
        let mut curl = in_netns(self.netns, "curl");
        curl.current_dir(&self.credentials).args(["-s", "-m", "30", "--noproxy", "*"]).args(options);
        curl.args(["--cacert", "ca.crt", "--key", "client.key", "--cert", "client.crt"]);
        let output = curl.arg(format!("{}{path}", self.server)).output().unwrap();
        std::thread::sleep(Duration::from_secs(1));
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    fn has(&self, config_map: &str) -> bool {
        let mut response = Value::Null;
        within(EMULATED, "the API responds", || {
            response = self.request(&format!("{}/{config_map}", Self::CONFIG_MAPS), &[]);
            response["kind"] == "ConfigMap" || response["reason"] == "NotFound"
        });
        response["kind"] == "ConfigMap"
    }

    fn create(&self, config_map: &str) {
        let body = format!(r#"{{"metadata":{{"name":"{config_map}"}}}}"#);
        within(EMULATED, "the API accepts a write", || {
            self.request(Self::CONFIG_MAPS, &["--json", &body]);
            self.has(config_map)
        });
    }
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "curl"), alone, long)]
fn a_single_control_plane_is_updated_and_restored() {
    let w = World::new(&["kubernetes-node"]);
    let rack = Rack::new(&w, "t-single", "2560", "").slowed();
    let next = rack.build_next("kubernetes-node");
    let _server = rack.serve(&rack.write("kubernetes-node", 1));
    rack.power_on(1);
    rack.ok(&["up", "t-single"]);
    let (api, backup) = (Api::connect(&rack), format!("{}/backup.tar", w.state.display()));
    api.create("before");
    rack.ok(&["kubernetes", "backup", "t-single", &backup]);
    api.create("after");

    rack.ok(&["up", &rack.write(&next, 1)]);
    assert!(rack.sh(1, "cat /etc/next") == "next" && api.has("after"));
    rack.ok(&["kubernetes", "restore", "t-single", &backup]);
    assert!(api.has("before") && !api.has("after"));
    w.ok(&["image", "rm", &next]);
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "curl"), alone, long)]
fn a_worker_joins_and_returns_after_a_power_cut() {
    let w = World::new(&["kubernetes-node"]);
    let rack = Rack::new(&w, "t-worker", "2560", &format!("kubernetes:{SLOW_COMPONENTS}")).slowed();
    let file = rack.write("kubernetes-node", 2);
    let _server = rack.serve(&file);
    (1..=2).for_each(|n| rack.power_on(n));
    rack.ok(&["up", &file]);
    let api = Api::connect(&rack);
    let await_worker = || {
        let boot = rack.sh(2, "cat /proc/sys/kernel/random/boot_id");
        within(EMULATED, "the worker is ready", || {
            let status = &api.request("/api/v1/nodes/n2", &[])["status"];
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            status["nodeInfo"]["bootID"] == boot.trim()
                && conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        });
    };
    await_worker();

    rack.cut_power(2);
    rack.power_on(2);
    rack.ok(&["up", &file]);
    await_worker();
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "curl"), alone, long)]
fn a_kubernetes_rack_survives_a_failure_an_update_and_a_power_cut() {
    let w = World::new(&["kubernetes-node"]);
    let settings = format!("kubernetes:\n  control_planes: 3\n  api_address: 10.99.0.50{SLOW_COMPONENTS}");
    let rack = Rack::new(&w, "t-krack", "2560", &settings).slowed();
    let next = rack.build_next("kubernetes-node");
    let file = rack.write("kubernetes-node", 3);
    let server = rack.serve(&file);
    (1..=3).for_each(|n| rack.power_on(n));
    rack.ok(&["up", &file]);

    let api = Api::connect(&rack);
    assert_eq!(api.server, "https://10.99.0.50:6443");
    api.create("before");

    let lease =
        api.request("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/stead-api-address", &[]);
    let holder: u32 = lease["spec"]["holderIdentity"].as_str().unwrap()[1..].parse().unwrap();
    rack.cut_power(holder);
    api.create("without-one");
    rack.power_on(holder);
    rack.power_on(4);
    rack.ok(&["up", &rack.write("kubernetes-node", 4)]);

    let boots = |server: &Server| {
        let events = server.events().into_iter().filter(|event| event["event"] == "loading");
        events.map(|event| event["node"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let before = boots(&server).len();
    let file = rack.write(&next, 4);
    rack.ok(&["up", &file]);
    let order = boots(&server).split_off(before);
    assert!(order.len() == 4 && BTreeSet::from_iter(&order).len() == 4 && order[3] == "n4", "{order:?}");
    assert!((1..=4).all(|n| rack.sh(n, "cat /etc/next") == "next"));
    rack.ok(&["kubernetes", "backup", "t-krack", &format!("{}/backup.tar", w.state.display())]);

    // The power cut includes the server, and no command is needed afterwards.
    drop(server);
    (1..=4).for_each(|n| rack.cut_power(n));
    let _server = rack.serve(&file);
    (1..=4).for_each(|n| rack.power_on(n));
    rack.await_online(4);
    api.create("after");
    assert!(api.has("before") && api.has("without-one"));
    assert!(!rack.ok(&["up", &file, "--dry-run"]).contains("start"));
    w.ok(&["image", "rm", &next]);
}

/// Forms a cluster with nothing but SSH, as on a distribution that has no agent.
#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "ssh", "ssh-keygen"), alone, long)]
fn netbooted_machines_run_kubeadm_from_two_files_written_over_ssh() {
    let w = World::new(&["kubernetes-node"]);
    w.ok(&["image", "build", "kubernetes-metal"]);
    let key = w.state.join("key").display().to_string();
    run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &key]);
    let public = fs::read_to_string(format!("{key}.pub")).unwrap();
    let rack = Rack::new(&w, "t-ssh", "3072", &format!("engine: none\nssh_authorized_keys: [{public:?}]"));
    // kubeadm refuses a control plane with one CPU.
    let rack = Rack { cpus: "2", ..rack }.slowed();
    let _server = rack.serve(&rack.write("kubernetes-metal", 2));
    (1..=2).for_each(|n| rack.power_on(n));
    let ssh = |n: u32, script: &str| {
        let mut ssh = in_netns("t-ssh", "ssh");
        ssh.args(["-F", "none", "-oBatchMode=yes", "-oIdentitiesOnly=yes", "-oStrictHostKeyChecking=no"]);
        ssh.args(["-oUserKnownHostsFile=/dev/null", "-i", &key, &format!("root@10.99.0.{}", n + 1), script]);
        decode_output(ssh.output().unwrap())
    };
    let eventually = |n: u32, script: &str| {
        within(EMULATED * 3, script, || {
            std::thread::sleep(Duration::from_secs(5));
            ssh(n, script).code == 0
        });
    };
    let kubeadm = |n: u32, action: &str, config: &str| {
        let config = format!("apiVersion: kubeadm.k8s.io/v1beta4\n{config}");
        eventually(n, &format!("echo '{config}' >/run/kubeadm.yaml && echo {action} >/run/kubeadm-run"));
        let kubectl = "kubectl --kubeconfig /etc/kubernetes/admin.conf";
        eventually(1, &format!("{kubectl} wait --for=condition=Ready node/n{n} --timeout=20s"));
    };
    kubeadm(1, "init", "kind: ClusterConfiguration");
    let command = ssh(1, "kubeadm token create --print-join-command");
    let [_, _, endpoint, _, token, _, hash] = command.stdout.split_whitespace().collect::<Vec<_>>()[..]
    else {
        panic!("{command:?}")
    };
    let token = format!("{{token: {token}, apiServerEndpoint: \"{endpoint}\", caCertHashes: [\"{hash}\"]}}");
    kubeadm(2, "join", &format!("kind: JoinConfiguration\ndiscovery: {{bootstrapToken: {token}}}"));
}
