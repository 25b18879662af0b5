//! Breaks the host in the ways that users' hosts are broken, and runs the commands that `stead doctor` suggests.

use serde_json::Value;
use stead_host_tests::{Host, Login, quote};
use stead_testkit::{parts::Parts, stead_test};

/// Imitates the profile `unprivileged_userns`, which Ubuntu's kernel applies: a namespace can be created, but it has no
/// capabilities. A program that has a profile of its own is exempt.
const RESTRICTED_PROFILE: &str = "abi <abi/4.0>,
profile restricted flags=(attach_disconnected) {
  userns, network, unix, signal, ptrace, mount,
  /{,**} rwlkm,
  /** pix,
}
";
/// Runs its arguments as the user under that profile, with the sysctl that only Ubuntu's kernel has.
const AS_ON_UBUNTU: &str = "set -e
mkdir -p /run/sysctl/random
mount --bind /proc/sys/kernel/random /run/sysctl/random
echo 1 >/run/sysctl/apparmor_restrict_unprivileged_userns
mount --rbind /run/sysctl /proc/sys/kernel
cd ~user/stead-host-tests
exec setpriv --reuid user --regid user --init-groups --reset-env aa-exec --profile restricted -- env \"$@\"
";
const CLUSTER: &str = "name: doc\nimage: base\nnodes: 1\n";

/// The output of `stead doctor --json`.
struct Report(Value);

impl Report {
    /// Runs `stead doctor TASK` through `wrapper`, and checks that the exit code matches the verdicts.
    #[track_caller]
    fn of(login: Login<'_>, wrapper: &str, task: &str) -> Self {
        let output = login.output(&format!("{wrapper} stead doctor {task} --json"));
        let checks: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let has_failed = checks.as_array().unwrap().iter().any(|check| check["ok"] == "fail");
        assert_eq!(output.status.code(), Some(has_failed.into()));
        Self(checks)
    }

    /// Checks a verdict and a part of its explanation, and returns the fix.
    #[track_caller]
    fn expect(&self, name: &str, verdict: &str, detail: &str) -> String {
        let check = self.0.as_array().unwrap().iter().find(|check| check["name"] == name).expect(name);
        assert!(check["ok"] == verdict && check["detail"].as_str().unwrap().contains(detail), "{check}");
        check["fix"].as_str().unwrap_or_default().to_owned()
    }
}

/// Returns the first command that a fix quotes.
#[track_caller]
fn command(fix: &str) -> &str {
    fix.split('`').nth(1).expect(fix)
}

#[stead_test(hosts)]
fn stock_host_passes() {
    let host = Host::fresh();
    for login in [host.root(), host.user()] {
        let report = Report::of(login, "", "all");
        report.expect("backend", "ok", "auto selects qemu: /dev/kvm is accessible");
        report.expect("backend qemu", "ok", "using KVM");
        report.expect("user namespaces", "ok", "created");
    }
}

#[stead_test(hosts)]
fn disabled_user_namespaces() {
    let (host, mut parts) = (Host::disposable(), Parts::new());
    let (root, user) = (host.root(), host.user());
    user.write("doc.yaml", CLUSTER);
    user.write("image.yaml", "name: doc\nkind: container\nbase: {debian: {suite: trixie}}\n");
    for (sysctl, for_root) in
        [("user.max_user_namespaces", "warn"), ("kernel.unprivileged_userns_clone", "ok")]
    {
        parts.run(sysctl, || {
            root.run(&format!("sysctl {sysctl}=0"));
            Report::of(root, "", "create").expect("user namespaces", for_root, "");
            let fix = Report::of(user, "", "images").expect("user namespaces", "fail", sysctl);
            for refused in
                ["stead up doc.yaml", "stead up doc.yaml --dry-run", "stead image build image.yaml"]
            {
                let output = user.fails(1, refused);
                assert!(output.contains(&fix), "{output}");
            }
            user.run(&format!("test ! -e ~/.local/state/stead/clusters/doc; {}", command(&fix)));
            Report::of(user, "", "images").expect("user namespaces", "ok", "");
        });
    }
    parts.end();
}

#[stead_test(hosts)]
fn apparmor_profile_lifts_the_restriction() {
    let host = Host::disposable();
    let (root, user) = (host.root(), host.user());
    user.write("doc.yaml", CLUSTER);
    root.write("restricted", RESTRICTED_PROFILE);
    root.write("as-on-ubuntu", AS_ON_UBUNTU);
    root.run("test ! -e /etc/apparmor.d/stead; apparmor_parser --replace restricted");
    let ubuntu = "unshare --mount bash as-on-ubuntu";

    let fix =
        Report::of(root, ubuntu, "create").expect("user namespaces", "fail", "AppArmor denies capabilities");
    let refused = root.fails(1, &format!("{ubuntu} stead up doc.yaml"));
    assert!(refused.contains(&fix), "{refused}");

    user.run(command(&fix));
    root.run("grep -x 'stead (unconfined)' /sys/kernel/security/apparmor/profiles");
    Report::of(root, ubuntu, "create").expect("user namespaces", "ok", "");
    // A dry run creates the rootless session.
    root.run(&format!("{ubuntu} stead up doc.yaml --dry-run"));
    // passt has a profile of its own, and must still accept Stead's signals.
    user.run("passt --quiet --socket /tmp/passt.sock --pid /tmp/passt.pid; aa-exec --profile stead -- kill $(cat /tmp/passt.pid)");
}

#[stead_test(hosts)]
fn advice_fits_the_device_problem() {
    let (host, mut parts) = (Host::disposable(), Parts::new());
    let (root, user) = (host.root(), host.user());
    parts.run("permissions", || {
        root.run("gpasswd --delete user kvm; modprobe tun; udevadm settle; chmod 600 /dev/net/tun");
        let report = Report::of(user, "", "all");
        let loops = report.expect("loop devices", "warn", "only root can open");
        assert!(loops.starts_with("run stead as root"), "{loops}");
        let kvm = report.expect("kvm", "warn", "you are not in its group, kvm");
        let tun = report.expect("tun", "warn", "permission denied");
        // The new group does not apply to the session that added it.
        let report = Report::of(user, &format!("{}; {};", command(&kvm), command(&tun)), "vms");
        assert_eq!(report.expect("kvm", "warn", "before you joined"), "log out and in again");
        report.expect("tun", "ok", "");
    });
    parts.run("the KVM module is not loaded", || {
        root.run("modprobe --remove kvm_amd");
        user.run(command(&Report::of(user, "", "vms").expect("kvm", "warn", "no such device")));
        root.run("udevadm settle");
        Report::of(user, "", "vms").expect("kvm", "ok", "");
    });
    parts.run("a device cgroup", || {
        let report =
            Report::of(root, "systemd-run --quiet --wait --pipe --property DevicePolicy=closed", "all");
        for name in ["kvm", "tun", "loop devices"] {
            assert!(report.expect(name, "warn", "device cgroup").contains("DeviceAllow=/dev/"));
        }
    });
    parts.run("nested virtualisation is off, and Firecracker is not installed", || {
        root.run("sed 's/ svm / /' /proc/cpuinfo >cpuinfo; rm -f /usr/local/bin/firecracker");
        let mount = quote("mount --bind cpuinfo /proc/cpuinfo && exec \"$@\"");
        let report = Report::of(root, &format!("unshare --mount sh -c {mount} -"), "vms");
        assert!(report.expect("kvm", "warn", "neither vmx nor svm").starts_with("this host is a VM"));
        report.expect("firecracker", "ok", "https://github.com/firecracker-microvm/firecracker/releases");
    });
    parts.end();
}
