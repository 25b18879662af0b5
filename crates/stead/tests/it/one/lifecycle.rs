//! Tests every driver script over the lifecycle of a VM.

use super::host::*;
use crate::common::eventually;
use std::{thread, time::Duration};
use stead_testkit::parts::Parts;

/// The VM that [`lifecycle`] tests. It has ID 7, one NIC, and root, volatile, swap and context disks.
struct TestVm<'w> {
    host: Host<'w>,
    /// The template sections other than the root disk.
    more: String,
    /// The document for `deploy`. `running` is the document for all other scripts.
    new: String,
    running: String,
}

const DIRECTORY: &str = "/var/lib/one/datastores/0/7";
const CHECKPOINT: &str = "/var/lib/one//datastores/0/7/checkpoint";
const DEPLOY: [&str; 4] = ["/var/lib/one//datastores/0/7/deployment.0", "host", "7", "host"];
const VM7_ARGS: [&str; 4] = ["one-7", "host", "7", "host"];
const ATTACH_NIC: [&str; 8] =
    ["one-7", "02:00:c0:a8:00:02", "onebr0", "-", "ovswitch", "one-7-1", "7", "host"];
const DETACH_NIC: [&str; 4] = ["one-7", "02:00:c0:a8:00:02", "7", "host"];

/// Runs every action in lifecycle order. Each part deploys a fresh VM, so one failure does not mask another.
pub fn lifecycle<'w>(host: &Host<'w>, parts: &mut Parts) {
    let place = if host.local { " called on the frontend" } else { "" };
    let with_disks = |disks: &str| {
        let more = format!(
            "{disks}{SWAP}{NIC}{CONTEXT}<RAW><TYPE>lxd</TYPE><DATA><![CDATA[\"user.mine\": \"kept\"]]></DATA></RAW>"
        );
        TestVm {
            host: *host,
            new: vm(7, "", &more, ""),
            running: action("one-7", &vm(7, "one-7", &more, "")),
            more,
        }
    };
    type Part<'w> = fn(&TestVm<'w>);
    let all: [(&str, Part<'w>); 8] = [
        ("deploy", TestVm::deployed),
        ("hotplug and resize", TestVm::changed),
        ("snapshots and restarts", TestVm::snapshots),
        ("snapshots of a saved VM", TestVm::saved_snapshots),
        ("save and restore", TestVm::saved),
        ("unresponsive guest", TestVm::unresponsive_guest),
        ("guest that stops by itself", TestVm::stopped_guest),
        ("shutdown and cancel", TestVm::ended),
    ];
    // Monitoring is the same wherever the scripts are called.
    for (name, part) in all.into_iter().filter(|(name, _)| !host.local || !name.starts_with("guest")) {
        parts.run(&format!("{name}{place}"), || {
            // A VM with a writable data disk cannot have snapshots.
            let life = with_disks(if name.starts_with("snapshots") { "" } else { VOLATILE });
            life.begin();
            part(&life);
        });
    }
    host.call_ok("cancel", &VM7_ARGS, None);
    host.ok(&["rm", "-rf", DIRECTORY]);
}

impl TestVm<'_> {
    /// Removes anything left by the previous part and deploys the VM with new disks.
    fn begin(&self) {
        let host = &self.host;
        host.call_ok("cancel", &VM7_ARGS, None);
        host.assert_clean();
        host.ok(&["rm", "-rf", DIRECTORY]);
        host.prepare(7);
        context_disk(host, 7, "ETH0_IP=10.0.0.7\n");
        host.ok(&["truncate", "-s", "24M", &format!("{DIRECTORY}/disk.2")]);
        self.deploy();
    }

    fn deploy(&self) {
        assert_eq!(self.host.call_ok("deploy", &DEPLOY, Some(&self.new)), "one-7\n");
    }

    /// Returns the VM's action document with extra template sections.
    fn with(&self, more: &str) -> String {
        action("one-7", &vm(7, "one-7", &format!("{}{more}", self.more), ""))
    }

    fn with_nic(&self) -> String {
        self.with("<NIC><NIC_ID>1</NIC_ID><BRIDGE>onebr0</BRIDGE><MAC>02:00:c0:a8:00:02</MAC><TARGET>one-7-1</TARGET><VN_MAD>ovswitch</VN_MAD><ATTACH>YES</ATTACH></NIC>")
    }

    fn deployed(&self) {
        let Self { host, more, new, .. } = self;
        assert_eq!(host.status("one-7"), "RUNNING");
        assert_eq!(host.setting("one-7", "user.one_status"), "1");
        assert_eq!(host.setting("one-7", "user.mine"), "kept");
        assert_eq!(host.setting("one-7", "limits.memory"), "64MiB");
        assert_eq!(host.inside("one-7", "cat /context/context.sh"), "ETH0_IP=10.0.0.7\n");
        // The instance's root user is mapped to another UID on the host, but still owns the files on all of the
        // instance's disks.
        host.inside("one-7", "touch /written /data/written && ls -ln /data/written | grep -q ' 0  *0 '");
        assert!(host.inside("one-7", "cat /sys/class/net/eth0/address").contains("02:00:c0:a8:00:01"));
        let port = host.ok(&["ip", "-o", "link", "show", "one-7-0"]);
        assert!(port.contains("master onebr0"), "{port}");
        // INBOUND_AVG_BW is 1000 kB/s, which is 8 Mbit/s.
        let class = host.ok(&["tc", "class", "show", "dev", "one-7-0"]);
        assert!(class.contains("rate 8Mbit"), "{class}");

        // Repeating the deploy succeeds without a restart, but deploying a different document fails.
        host.inside("one-7", "echo >/tmp/since-when");
        let same = host.call("deploy", &DEPLOY, Some(new));
        assert_eq!((same.code, same.stdout.as_str()), (0, "one-7\n"), "{}", same.stderr);
        assert!(same.stderr.contains("already running with this document"), "{}", same.stderr);
        host.inside("one-7", "ls /tmp/since-when");
        let nic = "<NIC><NIC_ID>1</NIC_ID><BRIDGE>onebr0</BRIDGE><MAC>02:00:c0:a8:00:09</MAC></NIC>";
        let again = host.call("deploy", &DEPLOY, Some(&vm(7, "", &format!("{more}{nic}"), "")));
        assert_eq!(again.code, 1, "{}", again.stderr);
        assert!(
            again.stderr.contains("ERROR: deploy: instance one-7 is already running"),
            "{}",
            again.stderr
        );
        assert_eq!(host.status("one-7"), "RUNNING");

        monitoring(host);
        // Other host users must not be able to run a setuid binary that the guest leaves on a disk.
        assert_eq!(host.ok(&["stat", "-c", "%a", "/run/stead-one/one-7"]), "700\n");
    }

    /// Tests NIC and disk hotplug, and changes to the context, CPU and memory.
    fn changed(&self) {
        let Self { host, running, .. } = self;
        let with_nic = self.with_nic();
        host.call_ok("attach_nic", &ATTACH_NIC, Some(&with_nic));
        assert!(host.inside("one-7", "cat /sys/class/net/eth1/address").contains("02:00:c0:a8:00:02"));
        ports_dropped(host);
        host.call_ok("detach_nic", &DETACH_NIC, Some(&with_nic));
        assert!(!host.inside("one-7", "ls /sys/class/net").contains("eth1"));
        assert_eq!(ports_dropped(host), "--if-exists del-port onebr0 one-7-1\n");

        host.ok(&["truncate", "-s", "320M", &format!("{DIRECTORY}/disk.4")]);
        let with_disk = self.with("<DISK><DISK_ID>4</DISK_ID><TYPE>fs</TYPE><FS>xfs</FS><DRIVER>raw</DRIVER><SIZE>320</SIZE><TARGET>vdd</TARGET><ATTACH>YES</ATTACH></DISK>");
        let path = "/var/lib/one//datastores/0/7/disk.4";
        let attach_disk = ["one-7", path, "vdd", "3", "PFZNLz4=", "7", "host"];
        host.call_ok("attach_disk", &attach_disk, Some(&with_disk));
        host.inside("one-7", "echo x >/media/4/file");
        // OpenNebula repeats an action if it does not receive the result.
        host.call_ok("attach_disk", &attach_disk, Some(&with_disk));
        assert_eq!(host.inside("one-7", "cat /media/4/file"), "x\n");
        // The transfer drivers do not extend the disk file of a running VM, so Stead's driver must extend it.
        host.call_ok(
            "resize_disk",
            &["one-7", "4", "420", "PFZNLz4=", "host", "7", "host"],
            Some(&with_disk),
        );
        let size = host.inside("one-7", "df -k /media/4 | grep media");
        let size: u64 = size.split_whitespace().nth(1).unwrap().parse().unwrap();
        assert!(size > 330 << 10, "the disk did not grow: {size} KiB");
        // Detaching a disk with open files must fail, because the writer would keep modifying a disk that may be
        // reassigned.
        let detach_disk = ["one-7", path, "vdd", "3", "7", "host"];
        let user = host.inside("one-7", "sleep 300 </media/4/file >/dev/null 2>&1 & echo $!");
        let refused = host.call("detach_disk", &detach_disk, Some(&with_disk));
        assert!(
            refused.code == 1 && refused.stderr.contains("is busy: stop the processes"),
            "{}",
            refused.stderr
        );
        assert_eq!(host.inside("one-7", "cat /media/4/file"), "x\n");
        host.inside("one-7", &format!("kill {}", user.trim()));
        host.call_ok("detach_disk", &detach_disk, Some(&with_disk));
        assert!(!host.inside("one-7", "cat /proc/mounts").contains("/media/4"));

        host.call_ok("prereconfigure", &["one-7", "hda", "7", "host"], Some(running));
        context_disk(host, 7, "ETH0_IP=10.0.0.77\n");
        let reconfigure = ["one-7", "hda", "/var/lib/one//datastores/0/7/disk.1", "7", "host"];
        host.call_ok("reconfigure", &reconfigure, Some(running));
        assert_eq!(host.inside("one-7", "cat /context/context.sh"), "ETH0_IP=10.0.0.77\n");

        self.resize("96");
        assert_eq!(host.setting("one-7", "limits.cpu.allowance"), "75%");
    }

    /// Resizes the VM to `memory` MiB and 0.75 CPUs.
    fn resize(&self, memory: &str) {
        let larger = self
            .running
            .replace("<MEMORY><![CDATA[64]]>", &format!("<MEMORY><![CDATA[{memory}]]>"))
            .replace("[0.5]", "[0.75]");
        self.host.call_ok("resize", &["one-7", "7", "host"], Some(&larger));
        assert_eq!(self.host.setting("one-7", "limits.memory"), format!("{memory}MiB"));
    }

    /// Tests snapshots across a reboot. A revert must keep devices and limits that changed after the snapshot.
    fn snapshots(&self) {
        let host = &self.host;
        host.inside("one-7", "echo before >/state");
        assert_eq!(host.call_ok("snapshot_create", &["one-7", "0", "7", "host"], None), "snap-0\n");
        host.inside("one-7", "echo after >/state");
        restart(host, "reboot");
        assert_eq!(host.inside("one-7", "cat /state"), "after\n");
        // Create a stale interface with the name that the NIC needs.
        host.ok(&["ip", "link", "add", "one-7-1", "type", "veth", "peer", "name", "left-behind"]);
        host.call_ok("attach_nic", &ATTACH_NIC, Some(&self.with_nic()));
        self.resize("128");
        let unknown = host.call("snapshot_revert", &["one-7", "snap-9", "7", "host"], None);
        assert!(unknown.code == 1 && unknown.stderr.contains("has no snapshot snap-9"), "{}", unknown.stderr);
        assert_eq!(host.inside("one-7", "cat /state"), "after\n");
        host.call_ok("snapshot_revert", &["one-7", "snap-0", "7", "host"], None);
        assert_eq!(host.status("one-7"), "RUNNING");
        assert_eq!(host.setting("one-7", "user.one_status"), "1");
        assert_eq!(host.inside("one-7", "cat /state"), "before\n");
        assert_eq!(host.setting("one-7", "limits.memory"), "128MiB");
        assert!(host.inside("one-7", "cat /sys/class/net/eth1/address").contains("02:00:c0:a8:00:02"));
        host.inside("one-7", "touch /root/again && ls -ln /root/again | grep -q ' 0  *0 '");
        // The Open vSwitch port is removed only if OpenNebula configures the network again.
        ports_dropped(host);
        restart(host, "reset");
        let removed = if host.driver == "lxd" { "--if-exists del-port onebr0 one-7-1\n" } else { "" };
        assert_eq!(ports_dropped(host), removed);
        assert!(host.inside("one-7", "ls /sys/class/net").contains("eth1"));

        // A reboot starts an instance that had stopped on its own. This works whether the script is called once or
        // twice.
        host.ok(&[host.client(), "stop", "-f", "one-7"]);
        for _ in 0..if host.driver == "lxd" { 2 } else { 1 } {
            host.call_ok("reboot", &VM7_ARGS, None);
        }
        assert_eq!(host.status("one-7"), "RUNNING");
        assert_eq!(host.setting("one-7", "user.one_status"), "1");
    }

    fn saved_snapshots(&self) {
        let Self { host, running, .. } = self;
        host.inside("one-7", "echo before >/state");
        assert_eq!(host.call_ok("snapshot_create", &["one-7", "0", "7", "host"], None), "snap-0\n");
        // When a VM with snapshots is saved, its stopped instance stays on this host. The status probe omits that
        // instance, but still prints SYNC_STATE.
        host.call_ok("save", &["one-7", CHECKPOINT, "host", "7", "host"], None);
        assert_eq!(host.status("one-7"), "STOPPED");
        let status = probe(host, "vm/status/stead-vm-status.sh");
        assert!(status.contains("SYNC_STATE=yes") && !status.contains("one-7"), "{status}");
        host.assert_clean();
        let snapshot = "<SNAPSHOT><HYPERVISOR_ID>snap-0</HYPERVISOR_ID></SNAPSHOT></TEMPLATE>";
        let with_snapshot = running.replace("</TEMPLATE>", snapshot);
        host.call_ok("restore", &[CHECKPOINT, "host", "one-7", "7", "host"], Some(&with_snapshot));
        host.inside("one-7", "echo later >/state");
        host.call_ok("snapshot_revert", &["one-7", "snap-0", "7", "host"], None);
        assert_eq!(host.inside("one-7", "cat /state"), "before\n");
        host.call_ok("snapshot_delete", &["one-7", "snap-0", "7", "host"], None);
        host.call_ok("snapshot_delete", &["one-7", "snap-0", "7", "host"], None);
    }

    fn saved(&self) {
        let Self { host, running, .. } = self;
        host.inside("one-7", "touch /data/written; echo before >/state");
        // If the save fails, the VM keeps running.
        let taken = "/var/lib/one//datastores/0/7/taken";
        host.ok(&["mkdir", "-p", &format!("{taken}/x")]);
        let failed = host.call("save", &["one-7", taken, "host", "7", "host"], None);
        assert!(failed.code == 1 && failed.stderr.contains("ERROR: save: cannot write"), "{}", failed.stderr);
        assert_eq!(host.status("one-7"), "RUNNING");
        assert_eq!(host.setting("one-7", "user.one_status"), "1");
        let elsewhere = host.call("save", &["one-7", "/etc/checkpoint", "host", "7", "host"], None);
        assert!(
            elsewhere.code == 1 && elsewhere.stderr.contains("is outside the datastore directory"),
            "{}",
            elsewhere.stderr
        );

        // If the process state cannot be saved, the guest's files are still preserved on its disks.
        let saved = host.call("save", &["one-7", CHECKPOINT, "host", "7", "host"], None);
        assert_eq!(saved.code, 0, "{}", saved.stderr);
        assert!(saved.stderr.contains("cannot save the process state"), "{}", saved.stderr);
        assert_eq!(host.status("one-7"), "absent");
        host.assert_clean();
        host.call_ok("restore", &[CHECKPOINT, "host", "one-7", "7", "host"], Some(running));
        assert_eq!(host.inside("one-7", "cat /state"), "before\n");
        assert_eq!(host.inside("one-7", "ls /data"), "lost+found\nwritten\n");
    }

    /// Tests a guest that ignores shutdown requests. The shutdown fails and monitoring still reports the VM as running.
    /// Cancelling the VM succeeds, both after the failed shutdown and while a shutdown is in progress.
    fn unresponsive_guest(&self) {
        let host = &self.host;
        let freeze_init = || {
            let script = format!("kill -STOP $({} info one-7 | sed -n 's/^P[Ii][Dd]: //p')", host.client());
            host.ok(&["sh", "-c", &script]);
        };
        let rc = format!("/var/tmp/one/etc/vmm/{}/lxdrc", host.driver);
        let set = |seconds: u32| {
            let line = format!("s/^:shutdown_timeout:.*/:shutdown_timeout: {seconds}/");
            host.ok(&["sed", "-i", &line, &rc]);
        };
        let status = || probe(host, "vm/status/stead-vm-status.sh");
        let shown = "SYNC_STATE=yes\nMISSING_STATE=POWEROFF\nVM = [ ID=\"7\", DEPLOY_ID=\"one-7\", STATE=\"RUNNING\" ]\n";
        set(2);
        freeze_init();
        let late = host.call("shutdown", &VM7_ARGS, None);
        set(120);
        assert_eq!(late.code, 1, "{}", late.stderr);
        assert_eq!(status(), shown, "{}", late.stderr);
        self.cancelled();
        self.deploy();

        freeze_init();
        let shutdown = format!("/var/tmp/one/vmm/{}/shutdown one-7 host 7 host", host.driver);
        let begin = format!(
            "{shutdown} >/dev/null 2>&1 & while flock -n /run/stead-one/locks/one-7 true; do sleep 0.05; done"
        );
        host.ok(&["sh", "-c", &begin]);
        assert_eq!(status(), shown, "a VM must be reported as running while it shuts down");
        self.cancelled();
    }

    /// OpenNebula calls no script when a guest stops, and copies the disks as soon as monitoring reports POWEROFF.
    fn stopped_guest(&self) {
        let host = &self.host;
        let status = || probe(host, "vm/status/stead-vm-status.sh");
        let poll = || host.call_ok("poll", &VM7_ARGS, None);
        let signal_init = |signal: &str| {
            let script =
                format!("kill -{signal} $({} info one-7 | sed -n 's/^P[Ii][Dd]: //p')", host.client());
            host.ok(&["sh", "-c", &script]);
        };
        let await_boots = |count: usize| {
            let boots = [host.client(), "exec", "one-7", "--", "cat", "/var/boots"];
            eventually("the guest has booted", || {
                assert!(!status().contains("STATE=\"POWEROFF\""));
                host.run(&boots, "").stdout.lines().count() == count
            });
        };
        // Replace the disks with copies, as `undeploy` and `deploy` do.
        let redeploy_from_copies = || {
            assert_eq!(host.leftovers(), "");
            let copy = format!(
                "cp -a {DIRECTORY} {DIRECTORY}.new && rm -r {DIRECTORY} && mv {DIRECTORY}.new {DIRECTORY}"
            );
            host.ok(&["sh", "-c", &copy]);
            self.deploy();
        };

        await_boots(1);
        // LXD 5.0 unmounts the root disk on every start. There, the probe completes the reboot.
        for boots in [2, 3] {
            host.run(&[host.client(), "exec", "one-7", "--", "/bin/busybox", "reboot", "-f"], "");
            await_boots(boots);
        }

        host.inside("one-7", "echo clean >/last; echo clean >/data/last");
        signal_init("PWR");
        eventually("the probe reports POWEROFF", || status().contains("STATE=\"POWEROFF\""));
        redeploy_from_copies();
        assert_eq!(host.inside("one-7", "cat /last /data/last"), "clean\nclean\n");

        // After a crash, a process on the host keeps one disk busy at first.
        host.inside("one-7", "echo crash >/last; echo crash >/data/last");
        let hold = "cd /run/stead-one/one-7/disk.2 && { sleep 600 </dev/null >/dev/null 2>&1 & echo $!; }";
        let holder = host.ok(&["sh", "-c", hold]);
        signal_init("KILL");
        eventually("the guest has crashed", || {
            host.status("one-7") == "STOPPED" && status().contains("UNKNOWN")
        });
        host.ok(&["sh", "-c", &format!("kill {}", holder.trim())]);
        eventually("poll reports POWEROFF", || poll() == "STATE=d\n");
        redeploy_from_copies();
        assert_eq!(host.inside("one-7", "cat /last /data/last"), "crash\ncrash\n");
    }

    fn cancelled(&self) {
        self.host.call_ok("cancel", &VM7_ARGS, None);
        assert_eq!(self.host.status("one-7"), "absent");
        self.host.assert_clean();
    }

    fn ended(&self) {
        let host = &self.host;
        host.inside("one-7", "touch /written");
        host.call_ok("shutdown", &VM7_ARGS, None);
        assert_eq!(host.status("one-7"), "absent");
        host.assert_clean();
        host.ok(&["test", "-s", &format!("{DIRECTORY}/idmaps.lxd")]);

        // Test `cancel`, including for an instance that no longer exists. A stale host interface from the VM's previous
        // run must not block the deploy.
        host.ok(&["ip", "link", "add", "one-7-0", "type", "veth", "peer", "name", "left"]);
        self.deploy();
        // After the redeploy, root still owns its files. This shows that the file owners were not remapped twice.
        host.inside("one-7", "touch /again && ls -ln /written | grep -q ' 0  *0 '");
        host.call_ok("cancel", &VM7_ARGS, None);
        self.cancelled();
        if !host.local {
            reused_images(host);
        }
    }
}

/// Tests that root in the guest owns the files in two cases: a persistent image that another VM used before, and a disk
/// that was replaced by a fresh image.
fn reused_images(host: &Host<'_>) {
    let of_one9 = ["one-9", "host", "9", "host"];
    let deployed = |file: &str| {
        host.call_ok("deploy", &["/x", "host", "9", "host"], Some(&vm(9, "", "", "")));
        host.inside("one-9", &format!("touch /mine && ls -ln /mine {file} | grep -c ' 0  *0 '"))
    };
    let directory = "/var/lib/one/datastores/0/9";
    host.ok(&["mkdir", directory]);
    host.ok(&["mv", "/var/lib/one/datastores/0/7/disk.0", directory]);
    assert_eq!(deployed("/written"), "2\n");
    host.call_ok("shutdown", &of_one9, None);
    host.prepare(9);
    assert_eq!(deployed("/sbin/init"), "2\n");
    host.call_ok("cancel", &of_one9, None);
    // For an image without an init, the error must include the cause from the LXC log.
    host.ok(&["mkfs.ext4", "-qF", &format!("{directory}/disk.0")]);
    let empty = host.call("deploy", &["/x", "host", "9", "host"], Some(&vm(9, "", "", "")));
    assert!(empty.code == 1 && empty.stderr.contains("instance one-9 failed to start: "), "{}", empty.stderr);
    assert!(empty.stderr.contains("Failed to exec \"/sbin/init\""), "{}", empty.stderr);
    host.assert_clean();
    host.ok(&["rm", "-r", directory]);
}

/// Checks CPU pinning and I/O limits against the kernel, and checks that unusable PCI devices are rejected.
pub fn devices(host: &Host<'_>) {
    host.prepare(8);
    host.ok(&["truncate", "-s", "24M", "/var/lib/one/datastores/0/8/disk.2"]);
    let limited = VOLATILE.replace("<TARGET>", "<TOTAL_IOPS_SEC>500</TOTAL_IOPS_SEC><TARGET>");
    let more = format!("{limited}<NUMA_NODE><CPUS>1</CPUS></NUMA_NODE>");
    let deploy = ["/x", "host", "8", "host"];
    host.call_ok("deploy", &deploy, Some(&vm(8, "", &more, "")));
    // The engine would read a single number as a CPU count, so expect a range. LXD 5.0 does not apply pinning on these
    // nodes, so for LXD only the setting is checked.
    assert_eq!(host.setting("one-8", "limits.cpu"), "1-1");
    if host.driver == "incus" {
        eventually("the instance runs on its pinned CPU", || {
            let allowed = host.inside("one-8", "grep Cpus_allowed_list /proc/self/status");
            allowed.trim() == "Cpus_allowed_list:\t1"
        });
    }
    let find = ["find", "/sys/fs/cgroup", "-path", "*payload*one-8/*", "-name"];
    let limits: String = ["blkio.throttle.read_iops_device", "io.max"]
        .iter()
        .flat_map(|file| {
            host.ok(&[&find[..], &[*file]].concat()).lines().map(str::to_owned).collect::<Vec<_>>()
        })
        .map(|path| host.ok(&["cat", &path]))
        .collect();
    assert!(limits.contains("500"), "the I/O limit is not set: {limits:?}");
    // The CPUs of all NUMA nodes are combined.
    host.call_ok("cancel", &["one-8", "host", "8", "host"], None);
    let two = format!("{more}<NUMA_NODE><CPUS>0</CPUS></NUMA_NODE>");
    host.call_ok("deploy", &deploy, Some(&vm(8, "", &two, "")));
    assert_eq!(host.setting("one-8", "limits.cpu"), "0,1");
    host.call_ok("cancel", &["one-8", "host", "8", "host"], None);

    let present = host.ok(&["sh", "-c", "ls /sys/bus/pci/devices 2>/dev/null | head -1"]);
    let present = (!present.is_empty()).then(|| present.trim().to_owned());
    let cases = [
        (present, "its host driver provides no GPU or character device"),
        (Some("0000:ff:1f.7".to_owned()), "not found on this host"),
    ];
    host.allow("{pci: ['*']}");
    for (address, message) in cases {
        let Some(address) = address else { continue };
        let pci = format!("<PCI><ADDRESS>{address}</ADDRESS></PCI>");
        let refused = host.call("deploy", &deploy, Some(&vm(8, "", &pci, "")));
        assert!(refused.code == 1 && refused.stderr.contains(message), "{address}: {}", refused.stderr);
        assert_eq!(host.status("one-8"), "absent");
    }
    host.allow("{}");
    host.assert_clean();
    host.ok(&["rm", "-r", "/var/lib/one/datastores/0/8"]);
}

/// Returns and clears the logged `ovs-vsctl del-port` calls. Other calls come from the engine and are ignored.
fn ports_dropped(host: &Host<'_>) -> String {
    let log = host.ok(&["sh", "-c", "cat /run/ovs-vsctl.log 2>/dev/null; rm -f /run/ovs-vsctl.log"]);
    log.lines().filter(|l| l.contains("del-port")).map(|l| format!("{l}\n")).collect()
}

/// Runs a probe with the path, arguments and stdin that OpenNebula's monitoring client uses (observed with 6.6.3 and
/// 7.4.0).
fn probe(host: &Host<'_>, path: &str) -> String {
    let driver = host.driver;
    let line = format!("/var/tmp/one/im/{driver}.d/../{driver}-probes.d/{path} {driver} 0 host");
    host.ok(&["sh", "-c", &format!("echo '<MONITOR_CONFIGURATION/>' | {line}")])
}

/// Restarts the VM. For the lxd driver the script is called twice, as OpenNebula 5.10 to 6.8 do.
pub fn restart(host: &Host<'_>, script: &str) {
    let count =
        |host: &Host<'_>| host.inside("one-7", "cat /var/boots | wc -l").trim().parse::<u32>().unwrap();
    let before = count(host);
    let of_one7 = ["one-7", "host", "7", "host"];
    host.call_ok(script, &of_one7, None);
    if host.driver == "lxd" {
        assert_eq!(host.status("one-7"), "STOPPED");
        host.call_ok(script, &of_one7, None);
    }
    assert_eq!(host.status("one-7"), "RUNNING");
    eventually("the guest has booted again", || count(host) == before + 1);
    assert_eq!(host.setting("one-7", "user.one_status"), "1");
}

/// Checks the output of `poll` and the probes against the kernel's counters.
pub fn monitoring(host: &Host<'_>) {
    let line = host.call_ok("poll", &["one-7", "host", "7", "host"], None);
    assert!(line.starts_with("STATE=a MEMORY="), "{line}");
    let memory: u64 = line.split("MEMORY=").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    let (version, of_kernel, _) =
        read_cgroup_counter(host, "one-7", ["memory.usage_in_bytes", "memory.current"]);
    println!(
        "{}: reported memory is {memory} KiB, cgroup v{version} shows {} KiB",
        host.driver,
        of_kernel >> 10
    );
    assert!(
        (of_kernel >> 10).abs_diff(memory) < 2048,
        "reported {memory} KiB, but the kernel shows {of_kernel} bytes"
    );
    assert!((100..64 << 10).contains(&memory), "{memory} KiB");
    let probe = |path: &str| probe(host, path);
    let status = probe("vm/status/stead-vm-status.sh");
    assert!(
        status.contains("SYNC_STATE=yes")
            && status.contains("VM = [ ID=\"7\", DEPLOY_ID=\"one-7\", STATE=\"RUNNING\" ]"),
        "{status}"
    );
    assert!(probe("vm/monitor/stead-vm-monitor.sh").contains("VM = [ ID=7, DEPLOY_ID=one-7, MONITOR=\""));
    let system = probe("host/system/stead-host-system.sh");
    for key in ["ARCH=", "TOTALCPU=", "TOTALMEMORY=", "LXD_PROFILES="] {
        assert!(system.contains(key), "{key} is missing:\n{system}");
    }
    assert!(!system.contains("ID=-1"), "{system}");
    assert!(system.contains(&format!("HYPERVISOR={}\n", host.driver)), "{system}");
    assert!(probe("host/monitor/stead-host-usage.sh").contains("FREECPU="));
    // Start a busy loop, which uses up to one core.
    host.ok(&[
        "sh",
        "-c",
        &format!(
            "{} exec one-7 -- /bin/sh -c 'while :; do :; done' >/dev/null 2>&1 & sleep 1",
            host.client()
        ),
    ]);
    let poll = || host.call_ok("poll", &["one-7", "host", "7", "host"], None);
    let cpu_time = || read_cgroup_counter(host, "one-7", ["cpuacct.usage", "cpu.stat"]);
    // The second poll measures the interval between the two polls. Read the kernel's counter around each poll to bound
    // the result.
    let (_, before, began) = cpu_time();
    poll();
    let (_, first, from) = cpu_time();
    thread::sleep(Duration::from_secs(2));
    let (_, last, to) = cpu_time();
    let line = poll();
    let (_, after, ended) = cpu_time();
    let least = (last - first) as f64 * 100.0 / (ended - began) as f64;
    let most = (after - before) as f64 * 100.0 / (to - from) as f64;
    let cpu: f64 = line.trim().split("CPU=").nth(1).unwrap().parse().unwrap();
    println!("{}: reported CPU is {cpu}%, the kernel's counter gives {least:.0}% to {most:.0}%", host.driver);
    let fits = (least - 15.0..most + 15.0).contains(&cpu);
    assert!((5.0..=250.0).contains(&cpu) && fits, "{line}, kernel: {least} to {most}");
}

/// Reads an instance's cgroup counter. Returns the cgroup version, the value in bytes or nanoseconds, and the node's
/// time in nanoseconds.
fn read_cgroup_counter(host: &Host<'_>, instance: &str, files: [&str; 2]) -> (u8, u64, u64) {
    for (version, file) in [1, 2].into_iter().zip(files) {
        let find = ["find", "/sys/fs/cgroup", "-path", &format!("*payload*{instance}/{file}")];
        if let Some(path) = host.run(&find, "").stdout.lines().next() {
            let text = host.ok(&["sh", "-c", &format!("cat '{path}'; date +%s%N")]);
            let at_ns = text.lines().last().unwrap().parse().unwrap();
            // cpu.stat has several fields and counts in microseconds.
            let number = match text.lines().find_map(|l| l.strip_prefix("usage_usec ")) {
                Some(usec) => usec.trim().parse::<u64>().unwrap() * 1000,
                None => text.lines().next().unwrap().trim().parse().unwrap(),
            };
            return (version, number, at_ns);
        }
    }
    panic!("found none of {files:?} for {instance} in /sys/fs/cgroup");
}
