//! Tests the OpenNebula driver against real engines on Stead nodes, calling its scripts the way `one_vmm_exec` does.

mod console;
pub mod disks;
mod frontend;
pub mod host;
mod lifecycle;
mod members;
pub mod migration;
mod networks;
mod new_host;
mod protection;
pub mod quorum;
mod snapshots;
mod states;
mod tenants;
mod vlans;

use crate::common::World;
use host::*;
use std::{
    fs,
    ops::Range,
    process::Command,
    thread,
    time::{Duration, Instant},
};
use stead_testkit::{
    parts::Parts,
    skip::{Skip, require_programs, skip},
    stead_test,
};

fn every_script(host: &Host<'_>) {
    let mut parts = Parts::new();
    parts.run("devices", || lifecycle::devices(host));
    parts.run("the engine's client", || protection::from_the_client(host));
    parts.run("frozen guest", || states::frozen(host));
    parts.run("stopped monitor", || states::stopped_monitor(host));
    parts.run("permissions", || tenants::permissions(host));
    parts.run("saved with privileges", || tenants::saved_with_privileges(host));
    parts.run("disk that cannot grow", || tenants::disk_that_cannot_grow(host));
    parts.run("NICs and CPUs", || tenants::nics_and_cpus(host));
    parts.run("guest API", || tenants::guest_api(host));
    parts.run("snapshots with data disks", || snapshots::data_disks(host));
    parts.run("snapshots of partitions", || snapshots::partitions(host));
    parts.run("saved with unused space", || snapshots::saved_with_unused_space(host));
    parts.run("snapshots in a full pool", || snapshots::full_pool(host));
    lifecycle::lifecycle(host, &mut parts);
    lifecycle::lifecycle(&Host { local: true, ..*host }, &mut parts);
    parts.end();
}

#[stead_test(engine, uses(OneDatastores))]
fn every_script_on_incus() {
    with_host("one-incus", "incus", "6.6.0", every_script);
}

#[stead_test(engine, uses(OneDatastores), long)]
fn every_script_on_lxd() {
    with_host("one-lxd", "lxd", "6.6.0", every_script);
}

#[stead_test(engine, uses(OneDatastores), long)]
fn twenty_concurrent_deploys_with_some_failures() {
    with_host("one-many", "incus", "6.6.0", |host| {
        let mut parts = Parts::new();
        let together = parts.run("concurrent deploys", || deploy_concurrently(host));
        for id in MANY {
            host.act("cancel", id);
        }
        parts.run("sequential deploys", || {
            let began = Instant::now();
            for id in MANY.take(4) {
                host.deploy(id);
            }
            let (single, count) = (began.elapsed().as_secs_f64() / 4.0, MANY.count());
            for id in MANY.take(4) {
                host.act("cancel", id);
            }
            if let Some(together) = together {
                let (together, sequential) = (together.as_secs_f64(), single * count as f64);
                println!(
                    "{count} concurrent deploys took {together:.1} s and a single one takes {single:.2} s, a \
                 speedup of {:.1} over sequential deploys",
                    sequential / together
                );
            }
        });
        parts.run("locks", || locks(host));
        host.assert_clean();
        parts.end();
    });
}

/// The VM IDs for [`twenty_concurrent_deploys_with_some_failures`].
const MANY: Range<u32> = 100..120;

/// Deploys 20 VMs concurrently, three of which have a blank root disk. Returns the total time.
fn deploy_concurrently(host: &Host<'_>) -> Duration {
    let broken = |id: u32| id.is_multiple_of(7);
    for id in MANY {
        host.prepare(id);
        if broken(id) {
            // A blank root disk makes the deploy fail after the instance has been created.
            host.ok(&["truncate", "-s", "24M", "/tmp/blank"]);
            host.ok(&["cp", "/tmp/blank", &format!("/var/lib/one/datastores/0/{id}/disk.0")]);
        }
    }
    let began = Instant::now();
    let outputs: Vec<(u32, CommandOutput)> = thread::scope(|scope| {
        let started: Vec<_> = MANY
            .map(|id| {
                let call = move || {
                    let number = id.to_string();
                    let arguments = ["/var/lib/one//datastores/0/x", "host", number.as_str(), "host"];
                    host.call("deploy", &arguments, Some(&vm(id, "", "", "")))
                };
                (id, scope.spawn(call))
            })
            .collect();
        started.into_iter().map(|(id, t)| (id, t.join().unwrap())).collect()
    });
    let together = began.elapsed();
    for (id, output) in &outputs {
        let name = format!("one-{id}");
        if broken(*id) {
            assert_eq!(output.code, 1, "{name}: {}", output.stderr);
            assert!(output.stderr.contains("disk 0 has no filesystem"), "{}", output.stderr);
            assert_eq!(host.status(&name), "absent");
        } else {
            assert_eq!((output.code, output.stdout.trim()), (0, name.as_str()), "{}", output.stderr);
            assert_eq!(host.status(&name), "RUNNING");
            host.inside(&name, &format!("echo {id} >/mine"));
        }
    }
    // Time the monitor probe. Run it twice, because the first run has no saved reading and takes longer.
    let probe = ["bash", "-c", "time -p /var/tmp/one/im/incus-probes.d/vm/monitor/stead-vm-monitor.sh"];
    host.run(&probe, "");
    let timed = host.run(&probe, "");
    assert_eq!(timed.stdout.lines().count(), 17, "{}", timed.stdout);
    println!("monitoring 17 running instances, including process startup: {}", timed.stderr);
    // Each VM has its own disk.
    for id in MANY.filter(|id| !broken(*id)) {
        assert_eq!(host.inside(&format!("one-{id}"), "cat /mine"), format!("{id}\n"));
    }
    together
}

/// Tests that a VM's lock blocks scripts for that VM only.
fn locks(host: &Host<'_>) {
    let hold = "touch $0; flock --no-fork $0 sh -c 'echo $$; exec sleep 300' &"
        .replace("$0", "/run/stead-one/locks/one-100");
    let holder = host.ok(&["sh", "-c", &format!("({hold}) 2>&1 </dev/null | head -1")]);
    thread::scope(|scope| {
        let waits = scope.spawn(|| {
            host.deploy(100);
            Instant::now()
        });
        thread::sleep(Duration::from_millis(300));
        let began = Instant::now();
        host.deploy(101);
        let took = began.elapsed();
        println!("deploying while another VM is locked took {:.2} s", took.as_secs_f64());
        assert!(!waits.is_finished(), "the deploy did not wait for its VM's lock");
        let released = Instant::now();
        host.ok(&["sh", "-c", &format!("kill {}", holder.trim())]);
        assert!(waits.join().unwrap() > released, "the deploy finished before its VM's lock was released");
    });
    for id in [100, 101] {
        host.act("cancel", id);
    }
}

/// Kills a deploy at successive points in time. Each time, the next deploy must succeed and leave nothing behind.
#[stead_test(engine, uses(OneDatastores))]
fn killed_deploy_can_be_retried() {
    with_host("one-kill", "incus", "6.6.0", |host| {
        host.prepare(7);
        host.ok(&["truncate", "-s", "24M", "/var/lib/one/datastores/0/7/disk.2"]);
        context_disk(host, 7, "A=1\n");
        let graphics = "<GRAPHICS><TYPE>vnc</TYPE><PORT>5907</PORT><PASSWD>secret</PASSWD></GRAPHICS>";
        let document = vm(7, "", &format!("{VOLATILE}{NIC}{CONTEXT}{graphics}"), "");
        host.run(&["sh", "-c", "cat >/run/document"], &document);
        let deploy = ["/x", "host", "7", "host"];
        let of_one7 = ["one-7", "host", "7", "host"];
        let mut killed = 0;
        for tenths in 0.. {
            // Use 40 ms steps, so that some kills happen while the disks are being mapped.
            let seconds = format!("{:.2}", f64::from(tenths) * 0.04);
            let script = format!(
                "/var/tmp/one/vmm/incus/deploy /x host 7 host </run/document >/dev/null 2>&1 & p=$!; sleep {seconds}; \
                 kill -9 $p 2>/dev/null; wait $p; echo $?"
            );
            let code = host.ok(&["sh", "-c", &script]);
            if code.trim() == "0" {
                break;
            }
            assert!(tenths < 200, "the deploy never finished before it was killed");
            killed += 1;
            let again = host.call("deploy", &deploy, Some(&document));
            assert!(again.code == 0, "killed after {seconds} s: {}", again.stderr);
            assert_eq!(host.status("one-7"), "RUNNING");
            assert_eq!(host.setting("one-7", "user.one_status"), "1");
            host.inside("one-7", "touch /data/written && cat /context/context.sh");
            host.call_ok("cancel", &of_one7, None);
            host.assert_clean();
        }
        println!("killed the deploy {killed} times");
        assert!(killed > 3);
        host.call_ok("cancel", &of_one7, None);
        // Cancelling after a killed deploy also cleans up.
        let kill = "/var/tmp/one/vmm/incus/deploy /x host 7 host </run/document >/dev/null 2>&1 & p=$!; sleep 0.5; kill -9 $p; wait $p";
        host.run(&["sh", "-c", kill], "");
        host.call_ok("cancel", &of_one7, None);
        assert_eq!(host.status("one-7"), "absent");
        host.assert_clean();
    });
}

#[stead_test(engine, uses(OneDatastores))]
fn wild_instances_are_imported_and_never_deleted() {
    with_host("one-wild", "incus", "6.6.0", |host| {
        let mut parts = Parts::new();
        parts.run("imported", || imported(host));
        parts.run("unmanaged instance with a VM's name", || {
            host.ok(&["incus", "init", "--empty", "one-50"]);
            let output = host.call("deploy", &["/x", "host", "50", "host"], Some(&vm(50, "", "", "")));
            let expected = "was not created by OpenNebula";
            assert!(output.code == 1 && output.stderr.contains(expected), "{}", output.stderr);
            host.call_ok("cancel", &["one-50", "host", "50", "host"], None);
            assert_eq!(host.status("one-50"), "STOPPED");
            host.ok(&["incus", "delete", "one-50"]);
            host.assert_clean();
        });
        parts.run("installed and uninstalled", || installed_and_uninstalled(host));
        parts.end();
    });
}

/// Imports an existing instance that OpenNebula does not manage, but whose name looks like that of an OpenNebula VM, as
/// VM 42. Then stops it, starts it, hotplugs a NIC and cancels it.
fn imported(host: &Host<'_>) {
    host.ok(&["incus", "init", "--empty", "one-9-copy", "-c", "limits.memory=128MiB", "-c", "limits.cpu=1"]);
    let root = "/var/lib/incus/storage-pools/default/containers/one-9-copy/rootfs";
    host.ok(&["sh", "-c", &format!("mkdir -p {root} /mnt && mount -o loop /var/lib/one/image /mnt && cp -a /mnt/. {root}/ && umount /mnt")]);
    host.ok(&["incus", "start", "one-9-copy"]);
    let system = host.ok(&["sh", "-c", "/var/tmp/one/im/incus-probes.d/host/system/stead-host-system.sh"]);
    assert!(
        system.contains("VM = [ ID=-1, DEPLOY_ID=one-9-copy, VM_NAME=one-9-copy, IMPORT_TEMPLATE=\""),
        "{system}"
    );
    let imported = vm(42, "one-9-copy", &NIC.replace("one-7-", "one-42-"), "");
    let document = action("one-9-copy", &imported);
    let of_it = ["one-9-copy", "host", "42", "host"];
    // Before 5.12, every user can name an instance in IMPORT_VM_ID.
    host.ok(&["sh", "-c", "echo 5.10.0 >/var/tmp/one/VERSION"]);
    host.call("cancel", &of_it, None).assert_refused(":imports:");
    assert_eq!(host.status("one-9-copy"), "RUNNING");
    host.allow("{imports: [one-9-copy]}");
    host.call_ok("shutdown", &of_it, None);
    host.allow("{}");
    host.ok(&["sh", "-c", "echo 6.6.0 >/var/tmp/one/VERSION"]);
    assert_eq!(host.status("one-9-copy"), "STOPPED");
    let deployed = host.call_ok("deploy", &["/x", "host", "42", "host"], Some(&imported));
    assert_eq!((deployed.as_str(), host.status("one-9-copy").as_str()), ("one-9-copy\n", "RUNNING"));
    let nic = ["one-9-copy", "02:00:c0:a8:00:01", "onebr0", "-", "bridge", "one-42-0", "42", "host"];
    host.call_ok("attach_nic", &nic, Some(&document));
    host.call_ok("detach_nic", &["one-9-copy", "02:00:c0:a8:00:01", "42", "host"], Some(&document));
    host.call_ok("reboot", &of_it, None);
    assert_eq!(host.status("one-9-copy"), "RUNNING");
    for (script, arguments) in [
        ("save", &["one-9-copy", "/var/lib/one/datastores/0/x", "host", "42", "host"][..]),
        ("attach_disk", &["one-9-copy", "/x", "vdb", "1", "x", "42", "host"][..]),
        ("resize_disk", &["one-9-copy", "0", "99", "x", "host", "42", "host"][..]),
    ] {
        let output = host.call(script, arguments, Some(&document));
        assert!(output.code == 1 && output.stderr.contains("imported"), "{script}: {}", output.stderr);
    }
    host.call_ok("cancel", &of_it, None);
    assert_eq!(host.status("one-9-copy"), "STOPPED");
    host.ok(&["incus", "delete", "one-9-copy"]);
    host.assert_clean();
}

/// Tests that a second install changes nothing, and that uninstall restores OpenNebula's remotes directory.
fn installed_and_uninstalled(host: &Host<'_>) {
    let one = ["/usr/local/bin/stead", "one"];
    let remotes = ["--remotes", "/var/tmp/one"];
    let again = host.ok(&[&one[..], &["install"], &remotes].concat());
    assert_eq!(again, "the driver is already installed and up to date\n");
    let check = host.run(&[&one[..], &["check", "--driver", "incus"], &remotes].concat(), "").stdout;
    for line in
        ["engine", "storage pool", "datastores", "loop devices", "qcow2", "ceph", "context disk", "sudo"]
    {
        assert!(check.lines().any(|l| l.starts_with(line)), "{line} is missing:\n{check}");
    }
    assert!(check.contains("oneadmin ALL=(root) NOPASSWD: /usr/local/bin/stead one run *"), "{check}");
    // An administrator's sudo says nothing about oneadmin's.
    let check = host.run(&[&["env", "SUDO_USER=admin"], &one[..], &["check"], &remotes].concat(), "").stdout;
    assert!(check.contains("oneadmin is not allowed to run the driver"), "{check}");
    let networks = || {
        let check = host.run(&[&one[..], &["check"], &remotes].concat(), "").stdout;
        check.lines().find_map(|l| l.strip_prefix("networks")).unwrap().trim().to_owned()
    };
    assert!(networks().starts_with("good"), "{}", networks());
    host.ok(&[&one[..], &["uninstall"], &remotes].concat());
    assert!(networks().starts_with("limited"), "{}", networks());
    let twice = host.ok(&[&one[..], &["uninstall"], &remotes].concat());
    assert_eq!(twice, "the driver is not installed\n");
    assert_eq!(host.ok(&["sh", "-c", Host::REMOTES]), host.ok(&["cat", "/var/lib/one/remotes"]));
}

/// Runs the scripts as oneadmin through the real sudo, with only the sudoers rule that `stead one check` prints.
#[stead_test(engine, uses(OneDatastores), long)]
fn oneadmin_runs_scripts_through_sudo() {
    with_host("one-sudo", "incus", "6.6.0", |host| {
        // The image does not include sudo, so download Debian's package.
        let packages = host.world.state.join("packages");
        fs::create_dir(&packages).unwrap();
        let got = Command::new("timeout")
            .args(["60", "apt-get", "download", "sudo"])
            .current_dir(&packages)
            .output();
        let package = fs::read_dir(&packages).unwrap().flatten().next();
        let Some(package) = package.filter(|_| got.is_ok_and(|o| o.status.success())) else {
            skip(Skip::Unreachable("the Debian mirror".into()));
        };
        host.put(&package.path(), "/run/sudo.deb");
        host.ok(&["dpkg", "--install", "/run/sudo.deb"]);
        host.ok(&["useradd", "--system", "--home-dir", "/var/lib/one", "oneadmin"]);
        host.prepare(7);
        host.ok(&["chown", "-R", "oneadmin:", "/var/lib/one/datastores"]);
        let admin = |command: &str, input: &str| {
            let path = "PATH=/usr/local/bin:/usr/bin:/bin";
            host.run(&["runuser", "-u", "oneadmin", "--", "env", "-i", path, "sh", "-c", command], input)
        };
        let deploy = "/var/tmp/one/vmm/incus/deploy /x host 7 host";
        // Without the rule the script fails. It must not exit with 42, which would make OpenNebula copy the scripts
        // again.
        let refused = admin(deploy, &vm(7, "", NIC, ""));
        assert!(refused.code == 1 && refused.stdout.is_empty(), "{}: {}", refused.code, refused.stderr);
        assert!(refused.stderr.contains("sudo: "), "{}", refused.stderr);
        let check = "/usr/local/bin/stead one check --driver incus";
        let output = admin(check, "").stdout;
        let (_, rule) = output.split_once("add this rule to /etc/sudoers.d/stead-one: ").unwrap();
        let rule = format!("{}\n", rule.lines().next().unwrap().trim());
        host.run(&["sh", "-c", "umask 227; cat >/etc/sudoers.d/stead-one"], &rule);
        host.ok(&["visudo", "--check", "--strict"]);

        let deployed = admin(deploy, &vm(7, "", NIC, ""));
        assert_eq!((deployed.code, deployed.stdout.as_str()), (0, "one-7\n"), "{}", deployed.stderr);
        assert_eq!(host.status("one-7"), "RUNNING");
        assert!(admin("/var/tmp/one/vmm/incus/poll one-7 host 7 host", "").stdout.starts_with("STATE=a "));
        let probe = admin("/var/tmp/one/im/incus-probes.d/vm/status/stead-vm-status.sh", "");
        assert!(probe.stdout.contains("STATE=\"RUNNING\""), "{}\n{}", probe.stdout, probe.stderr);
        let sudo = admin(check, "").stdout;
        assert!(sudo.lines().any(|l| l.starts_with("sudo") && l.contains("good")), "{sudo}");
        for other in ["stead --version", "stead one install --remotes /tmp/x", "id"] {
            let other = admin(&format!("sudo -n {other}"), "");
            assert!(other.code == 1 && other.stdout.is_empty(), "{}", other.stdout);
        }
        let cancelled = admin("/var/tmp/one/vmm/incus/cancel one-7 host 7 host", "");
        assert_eq!(cancelled.code, 0, "{}", cancelled.stderr);
        host.assert_clean();
    });
}

/// Runs the datastore tests on Debian's kernel, which has nbd and ISO 9660, with the storage tools installed.
fn disks_of_every_kind(cluster: &'static str, driver: &'static str) {
    require_programs(&["qemu-system-x86_64"]);
    let w = World::new(&[&format!("{driver}-node")]);
    let image = disks::build(&w, "one-disks", driver, &disks::PACKAGES);
    with_node(&w, cluster, driver, "6.6.0", &image, disks::NODES, disks::every_kind);
}

#[stead_test(vm, long)]
fn disks_of_every_kind_of_datastore_on_incus() {
    // This takes seven minutes under emulation. CI instead tests raw disks on namespace nodes, and tests LVM in the
    // cgroup v2 test below.
    disks_of_every_kind("one-disks", "incus");
}

#[stead_test(vm, long)]
fn disks_of_every_kind_of_datastore_on_lxd() {
    // This takes another 15 minutes under emulation, and the raw disk tests already cover file ownership on LXD.
    disks_of_every_kind("one-disks-lxd", "lxd");
}

/// Runs on Debian's kernel, because namespace nodes may lack pure cgroup v2 and device mapper.
#[stead_test(vm, programs("qemu-system-x86_64"), long)]
fn values_of_cgroup_v2_and_logical_volumes_on_a_kernel_of_its_own() {
    with_machine("one-qemu", "incus", "6.6.0", "backend: qemu, memory: 1GiB", |host| {
        host.ok(&["test", "-e", "/sys/fs/cgroup/cgroup.controllers"]);
        host.prepare(7);
        // Create the volume as the LVM transfer driver does, with two levels of symlinks to the device.
        let volume = "set -e; truncate -s 64M /var/lib/one/volume; l=$(losetup -f --show /var/lib/one/volume); \
                      dmsetup create vg--one--0-lv--one--7--2 --table \"0 65536 linear $l 0\" && dmsetup mknodes; \
                      mkdir /dev/vg-one-0; ln -s ../mapper/vg--one--0-lv--one--7--2 /dev/vg-one-0/lv-one-7-2; \
                      ln -s /dev/vg-one-0/lv-one-7-2 /var/lib/one/datastores/0/7/disk.2; echo $l";
        let device = host.ok(&["sh", "-c", volume]).trim().to_owned();
        let disk = "<DISK><DISK_ID>2</DISK_ID><TYPE>fs</TYPE><DISK_TYPE>BLOCK</DISK_TYPE><TARGET>/data</TARGET>\
                    <TOTAL_IOPS_SEC>500</TOTAL_IOPS_SEC></DISK>";
        host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&vm(7, "", disk, "")));
        host.inside("one-7", "touch /data/written && ls -ln /data/written | grep -q ' 0  *0 '");
        lifecycle::monitoring(host);
        let limits = host.ok(&["sh", "-c", "cat /sys/fs/cgroup/lxc.payload.one-7/io.max"]);
        assert!(limits.contains("riops=500 wiops=500"), "{limits}");
        let grow = format!(
            "v=vg--one--0-lv--one--7--2; dmsetup reload $v --table '0 131072 linear {device} 0' && dmsetup suspend $v && dmsetup resume $v"
        );
        host.ok(&["sh", "-c", &grow]);
        let document = action("one-7", &vm(7, "one-7", disk, ""));
        host.call_ok("resize_disk", &["one-7", "2", "64", "x", "host", "7", "host"], Some(&document));
        let size = host.inside("one-7", "df -k /data | grep data");
        let size: u64 = size.split_whitespace().rev().nth(4).unwrap().parse().unwrap();
        assert!(size > 48 << 10, "the volume's filesystem did not grow: {size} KiB");
        host.call_ok("cancel", &["one-7", "host", "7", "host"], None);
        // The driver must leave the volume unused, so that the transfer driver can remove it.
        host.ok(&["dmsetup", "remove", "vg--one--0-lv--one--7--2"]);
        host.ok(&["losetup", "--detach", &device]);
        host.assert_clean();
    });
}
