//! Tests egress next to nftables.service, Docker, ufw and firewalld, and under the AppArmor profiles of pasta and passt.

use stead_host_tests::{Host, Login};
use stead_testkit::{parts::Parts, stead_test};

/// Succeeds in a guest that resolves the server's name and receives its greeting.
const FETCH: &str = "bash -c 'grep -q hello </dev/tcp/www.example.test/80'";
const ALLOW: &str = "stead net firewall allow";
/// Docker rewrites its rules in the background after firewalld has reloaded. This prints each change to them.
const AWAIT_STABLE_RULES: &str = "iptables -S >old; SECONDS=0
    while ((SECONDS < 10)); do iptables -S >new; diff old new || SECONDS=0; mv new old; done";
/// A ruleset like those in guides for servers.
const NFTABLES_CONF: &str = "flush ruleset
table inet filter {
  chain forward { type filter hook forward priority filter; policy drop; }
}
";

fn host_with_internet() -> Host {
    let host = Host::disposable();
    host.root().run(include_str!("internet.sh"));
    host
}

fn up(login: Login<'_>, machine: &str, more: &str) {
    let networks = "[{name: lan, ipv4: 10.88.0.0/24, nat: true}]";
    let file = format!("name: fw\nimage: base\nnodes: 1\nmachine: {machine}\nnetworks: {networks}\n{more}");
    login.write("fw.yaml", &file);
    login.run("stead up fw.yaml");
}

#[track_caller]
fn assert_open(login: Login<'_>) {
    login.wait(&format!("stead exec fw node1 -- timeout 60 {FETCH}"));
    assert_eq!(login.run("stead up fw --dry-run"), "cluster fw: nothing to do");
}

/// Asserts that names resolve, that connections fail, and that `status` names the firewall.
#[track_caller]
fn assert_blocked(root: Login<'_>, firewall: &str) {
    let script = format!(
        "stead exec fw node1 -- getent hosts www.example.test\nstead exec fw node1 -- timeout 3 {FETCH} || echo blocked"
    );
    assert!(root.run(&script).ends_with("blocked"));
    let warnings = root.json("stead status fw --json")["warnings"].to_string();
    assert!(warnings.contains(&format!("({firewall}, ")) && warnings.contains(ALLOW), "{warnings}");
}

/// Opens a firewall that blocks the cluster, runs `reload`, and closes the firewall again.
#[track_caller]
fn allow_and_revoke(root: Login<'_>, firewall: &str, reload: &str) {
    assert_blocked(root, firewall);
    root.run(ALLOW);
    assert_open(root);
    root.run(reload);
    assert_open(root);
    root.run("stead net firewall revoke");
    assert_blocked(root, firewall);
    root.run(
        "! grep -rs 'stead-[+*]' /etc/systemd/system /etc/firewalld /etc/ufw/user.rules /etc/ufw/user6.rules",
    );
}

/// Returns whether the node's certificate arrives through the published port.
fn reaches_port(root: Login<'_>, prefix: &str, address: &str, timeout_s: u32) -> bool {
    let curl = format!("{prefix} curl -skv --max-time {timeout_s} https://{address}:8484 2>&1 || true");
    root.run(&curl).contains("Certificate (11)")
}

/// Asserts that the published port works locally, and from other hosts only after `open`.
#[track_caller]
fn assert_port_needs(root: Login<'_>, open: &str) {
    let outside = "ip netns exec internet";
    assert!(reaches_port(root, "", "127.0.0.1", 120));
    assert!(!reaches_port(root, outside, "192.0.2.2", 3));
    root.run(open);
    assert!(reaches_port(root, outside, "192.0.2.2", 120));
}

#[stead_test(hosts)]
fn egress_works_next_to_other_firewalls() {
    let host = host_with_internet();
    let root = host.root();
    up(root, "{backend: namespace}", "publish: ['0.0.0.0:8484:node1:8484']\n");
    assert_open(root);
    let boot_id = || root.run("stead status fw --json | jq -er '.nodes[0].agent.boot_id'");
    let first_boot = boot_id();

    let mut parts = Parts::new();
    parts.run("nftables_restart_is_repaired", || {
        let found = root.run("systemctl restart nftables; stead up fw --dry-run; stead status fw 2>&1");
        assert!(found.contains("repair the network (nftables table stead_fw"));
        assert!(found.contains("the network is broken"));
        root.run("stead up fw");
        assert_open(root);
    });
    parts.run("nftables", || {
        root.write("/etc/nftables.conf", NFTABLES_CONF);
        root.run("systemctl restart nftables; stead up fw");
        allow_and_revoke(
            root,
            "nftables",
            "systemctl restart nftables; systemctl reload nftables; stead up fw",
        );
    });
    root.run("systemctl stop nftables; stead up fw");
    parts.run("docker", || {
        root.run("systemctl start docker");
        assert!(reaches_port(root, "ip netns exec internet", "192.0.2.2", 120));
        // This is the state of the kernel after a reboot.
        let restart = "systemctl stop docker; nft flush ruleset; echo 0 >/proc/sys/net/ipv4/ip_forward
                       systemctl start docker; stead up fw";
        allow_and_revoke(root, "Docker", restart);
    });
    parts.run("ufw_with_docker", || {
        root.run("ufw allow 22/tcp; ufw --force enable");
        allow_and_revoke(root, "ufw", "ufw reload");
        assert_port_needs(root, "ufw allow 8484/tcp");
    });
    root.run("ufw disable; systemctl stop docker.socket docker; nft flush ruleset; stead up fw");
    parts.run("firewalld", || {
        root.run("systemctl start firewalld; firewall-cmd --state");
        allow_and_revoke(root, "firewalld", "firewall-cmd --reload");
        assert_port_needs(root, "firewall-cmd --add-port=8484/tcp");
    });
    parts.run("firewalld_with_docker", || {
        root.run("echo 0 >/proc/sys/net/ipv4/ip_forward; systemctl start docker");
        for reload in [ALLOW, "firewall-cmd --reload"] {
            root.run(&format!("{reload}\n{AWAIT_STABLE_RULES}"));
            assert_open(root);
        }
    });
    parts.run("node_was_not_restarted", || assert_eq!(boot_id(), first_boot));
    parts.end();
}

#[stead_test(hosts)]
fn user_mode_networks_work_under_apparmor() {
    let host = host_with_internet();
    let (root, user) = (host.root(), host.user());
    root.run("grep -x 'pasta (enforce)' /sys/kernel/security/apparmor/profiles");
    // The profiles allow no files in /var/tmp.
    user.run("mkdir -m 755 /var/tmp/state");
    root.run("iptables -P FORWARD DROP");

    let mut parts = Parts::new();
    parts.run("rootless_nat", || {
        up(user, "{backend: qemu, cpus: 1}", "");
        assert_open(user);
        user.run("stead down fw");
    });
    let run = format!("machine run base --nic user -- {FETCH}");
    parts.run("passt_as_root", || root.run(&format!("stead {run}")));
    parts.run("passt_as_user_in_another_state_directory", || {
        user.run(&format!(
            "ln -s /var/lib/stead/images /var/tmp/state/; stead --state-dir /var/tmp/state {run}"
        ))
    });
    parts.end();
}
