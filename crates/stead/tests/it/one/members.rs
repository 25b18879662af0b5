//! Tests two members of one engine cluster with shared datastores. The driver on one member must not damage or leak an
//! instance on the other member.

use super::{host::*, migration::NAMES};
use crate::common::eventually;

const ROOT: &str = "/var/lib/incus/storage-pools/default/containers/one-8/rootfs";

/// Calls every script for a running VM on the host that does not run it. Then the guest powers itself off, and
/// OpenNebula does not notify the driver. The other host must then be able to deploy, cancel or clean up the VM.
pub fn another_members_instance(hosts: &[Host<'_>; 2]) {
    let [one, two] = hosts;
    let [a, b] = NAMES;
    one.prepare(8);
    let nic = NIC.replace("one-7-", "one-8-");
    let document = vm(8, "", &nic, "");
    let running = action("one-8", &vm(8, "one-8", &nic, ""));
    let down = "/var/lib/one/datastores/ssh/down";
    one.call_ok("deploy", &["/x", a, "8", a], Some(&document));
    assert_eq!(one.setting("one-8", "boot.autostart"), "false");
    one.inside("one-8", "echo precious >/precious");

    every_script_is_refused(one, two, &document, &running);

    // Move the VM twice in each direction.
    for (from, to, name) in [(one, two, b), (two, one, a), (one, two, b), (two, one, a)] {
        power_off(from);
        // If the old host is unreachable, nothing is deleted and the error includes the command to run there.
        from.ok(&["touch", down]);
        let refused = to.call("deploy", &["/x", name, "8", name], Some(&document));
        let expected = format!("instance one-8 is stopped on cluster member {}", from.node);
        assert!(refused.code == 1 && refused.stderr.contains(&expected), "{}", refused.stderr);
        assert!(refused.stderr.contains("/vmm/incus/release one-8 "), "{}", refused.stderr);
        assert_eq!(from.ok(&["cat", &format!("{ROOT}/precious")]), "precious\n");
        from.ok(&["rm", down]);
        to.call_ok("deploy", &["/x", name, "8", name], Some(&document));
        assert_eq!(
            to.inside("one-8", "cat /precious; touch /again && ls -ln /again | grep -c ' 0  *0 '"),
            "precious\n1\n"
        );
        from.assert_clean();
    }
    // `release` fails for a running instance.
    let held = one.call("release", &["one-8", one.node, a, "8", a], None);
    assert!(held.code == 1 && held.stderr.contains("instance one-8 is already running"), "{}", held.stderr);

    // A saved VM with a snapshot stays on its member. Restoring it on the other host works, but drops the snapshot.
    one.call_ok("snapshot_create", &["one-8", "0", "8", a], None);
    let checkpoint = "/var/lib/one//datastores/0/8/checkpoint";
    one.call_ok("save", &["one-8", checkpoint, a, "8", a], None);
    two.call_ok("restore", &[checkpoint, b, "one-8", "8", b], Some(&running));
    assert_eq!(two.inside("one-8", "cat /precious"), "precious\n");

    // Cancelling a stopped instance from another host releases its resources on the member that holds it.
    power_off(two);
    one.call_ok("cancel", &["one-8", a, "8", a], None);
    assert_eq!(one.status("one-8"), "absent");
    two.assert_clean();

    // When the VM is terminated after the guest powered off, OpenNebula deletes its directory without calling a script.
    two.call_ok("deploy", &["/x", b, "8", b], Some(&document));
    power_off(two);
    let cleanup = "echo '<x/>' | /var/tmp/one/im/incus.d/../incus-probes.d/host/system/stead-vm-remains.sh";
    two.ok(&["rm", "-r", "/var/lib/one/datastores/0/8"]);
    let run_cleanup = || hosts.iter().map(|host| host.ok(&["sh", "-c", cleanup])).collect::<String>();
    assert_eq!((run_cleanup(), two.status("one-8").as_str()), (String::new(), "STOPPED"));
    // Backdate the file that records when the VM disappeared, so that the grace period has expired.
    two.ok(&["touch", "-d", "1 hour ago", "/run/stead-one/gone/one-8"]);
    assert_eq!((run_cleanup(), two.status("one-8").as_str()), (String::new(), "absent"));
    two.assert_clean();
}

/// Powers off the instance from inside the guest. The signal is repeated because init may not have a handler yet, and
/// the exec may fail as the guest exits.
fn power_off(host: &Host<'_>) {
    // During shutdown, the engine reports the instance as stopped, then as running, and then as stopped again. Only
    // `volatile.last_state.power` shows the final state.
    let is_off = || {
        host.run(&[host.client(), "exec", "one-8", "--", "/bin/sh", "-c", "kill -PWR 1"], "");
        host.setting("one-8", "volatile.last_state.power") == "STOPPED" && host.status("one-8") == "STOPPED"
    };
    eventually("the guest has powered itself off", is_off);
    host.ok(&["mountpoint", "-q", ROOT]);
}

fn every_script_is_refused(one: &Host<'_>, two: &Host<'_>, document: &str, running: &str) {
    let [_, b] = NAMES;
    let state = || one.ok(&["incus", "query", "/1.0/instances/one-8"]);
    let before = state();
    one.inside("one-8", "touch /tmp/since-when");
    let disk = "<DISK><DISK_ID>4</DISK_ID><TYPE>fs</TYPE><SIZE>24</SIZE><TARGET>vdd</TARGET><ATTACH>YES</ATTACH></DISK>";
    let hotplug = action("one-8", &vm(8, "one-8", &format!("{NIC}{disk}"), ""));
    let checkpoint = "/var/lib/one//datastores/0/8/checkpoint";
    let path = "/var/lib/one//datastores/0/8/disk.4";
    let calls: &[(&str, &[&str], Option<&str>)] = &[
        ("deploy", &["/x", b], Some(document)),
        ("shutdown", &["one-8", b], None),
        ("cancel", &["one-8", b], None),
        ("reboot", &["one-8", b], None),
        ("reset", &["one-8", b], None),
        ("save", &["one-8", checkpoint, b], None),
        ("migrate", &["one-8", "host-a", b], Some(running)),
        ("release", &["one-8", two.node, b], None),
        ("attach_disk", &["one-8", path, "vdd", "3", "x"], Some(&hotplug)),
        ("detach_disk", &["one-8", path, "vdd", "3"], Some(&hotplug)),
        ("attach_nic", &["one-8", "02:00:c0:a8:00:01", "onebr0", "-", "bridge", "one-8-0"], Some(running)),
        ("detach_nic", &["one-8", "02:00:c0:a8:00:01"], Some(running)),
        ("prereconfigure", &["one-8", "hda"], Some(running)),
        ("reconfigure", &["one-8", "hda", "/var/lib/one//datastores/0/8/disk.1"], Some(running)),
        ("snapshot_create", &["one-8", "0"], None),
        ("snapshot_revert", &["one-8", "snap-0"], None),
        ("snapshot_delete", &["one-8", "snap-0"], None),
        ("resize_disk", &["one-8", "0", "48", "x", b], Some(running)),
        ("resize", &["one-8"], Some(running)),
    ];
    for (script, own, stdin) in calls {
        let arguments = [own, &["8", b][..]].concat();
        let refused = two.call(script, &arguments, *stdin);
        let expected = [
            "instance one-8 is on cluster member node1",
            "instance one-8 is running on cluster member node1",
        ];
        assert!(refused.code == 1, "{script}: {}{}", refused.stdout, refused.stderr);
        assert!(expected.iter().any(|s| refused.stderr.contains(s)), "{script}: {}", refused.stderr);
        assert_eq!(state(), before, "{script} modified the instance");
    }
    // Monitoring on the other host does not report the instance.
    assert_eq!(two.call_ok("poll", &["one-8", b, "8", b], None), "STATE=-\n");
    assert!(!two.call_ok("poll", &["-t"], None).contains("one-8"));
    assert_eq!(one.inside("one-8", "cat /precious; ls /tmp"), "precious\nsince-when\n");
}
