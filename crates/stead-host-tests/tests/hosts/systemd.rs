//! Supervisors in transient scopes, delegated cgroups, and the packaged units.

use stead_host_tests::{Host, Login};
use stead_testkit::{parts::Parts, stead_test};

const SCOPE: &str = "stead-cluster-lab.scope";
const CGROUP: &str = "/sys/fs/cgroup/machine.slice/stead-cluster-lab.scope";

/// Writes `lab.yaml`. At each clean shutdown, a node appends a line to /root/stops if DNS still answers a second later.
fn write_cluster(login: Login, backend: &str, nodes: u32, memory: &str) {
    let file = format!(
        r#"name: lab
image: base
nodes: {nodes}
machine:
  backend: {backend}
  cpus: 1
  memory: {memory}
  disks: [{{name: data, size: 256MiB, role: data}}]
  persistent_root: true
services:
  - name: witness
    ready: {{path: /run/witness}}
    command:
      - bash
      - -c
      - |
        trap 'sleep 1; true </dev/tcp/10.88.0.1/53 && echo clean >>/root/stops; exit' TERM
        touch /run/witness
        sleep infinity & wait
"#
    );
    login.write("lab.yaml", &file);
}

/// Prints how often node1 has shut down cleanly.
const CLEAN_STOPS: &str = "stead exec lab node1 -- grep -c clean /root/stops";

/// Fails if Stead has left a process, mount, cgroup or unit.
const NO_LEFTOVERS: &str = r#"bash "$SHARE/leftovers.sh""#;

#[stead_test(hosts)]
fn clusters_of_root_run_in_delegated_scopes() {
    let host = Host::disposable();
    host.share("tools/leftovers.sh");
    let root = host.root();
    write_cluster(root, "namespace", 2, "128MiB");
    let mut parts = Parts::new();

    parts.run("a cluster outlives its service", || {
        root.run(r#"systemd-run --quiet --wait --pipe --collect --unit job stead up "$PWD/lab.yaml""#);
        let units = root.run(
            "stead exec lab --all -- true
             test ! -e /sys/fs/cgroup/stead
             systemctl list-units --plain --no-legend job.service 'stead*' | cut -d ' ' -f 1",
        );
        assert_eq!(units, SCOPE);
    });
    parts.run("limits hold after a reload", || {
        let limits = root.run(&format!(
            "systemctl daemon-reload
             cat {CGROUP}/stead/lab/node2/{{cpu,memory}}.max {CGROUP}/pids.max"
        ));
        assert_eq!(limits, "100000 100000\n134217728\nmax");
        root.fails(137, "stead exec lab node2 -- dd if=/dev/zero of=/dev/null bs=200M count=1");
        root.run(&format!("systemctl is-active {SCOPE}; stead exec lab --all -- true"));
    });
    parts.run("stopping the scope stops the cluster in order", || {
        root.run(&format!("systemctl stop {SCOPE}; {NO_LEFTOVERS}"));
        assert_eq!(root.run(&format!("stead up --all >&2; {CLEAN_STOPS}")), "1");
    });
    parts.run("a locked cluster also stops in order", || {
        root.run(&format!(
            "flock /var/lib/stead/clusters/.lock-lab systemctl stop {SCOPE}
             grep -r --include supervisor.log 'locked by another command' /var/lib/stead/clusters/lab"
        ));
        assert_eq!(root.run(&format!("stead up lab >&2; {CLEAN_STOPS}")), "2");
    });
    parts.run("down leaves no unit or cgroup", || {
        root.run(&format!("stead down lab; test ! -e {CGROUP}; {NO_LEFTOVERS}"));
    });
    parts.run("a standalone machine has its own scope", || {
        root.run(
            "systemd-run --quiet --wait --pipe --collect stead machine run -d base --name web --backend namespace
             stead machine exec web -- sh -c 'echo kept >/root/file'
             test ! -e /sys/fs/cgroup/stead
             systemctl is-active 'stead-machine-web-*.scope'
             systemctl stop 'stead-machine-web-*.scope'",
        );
        let state = root.json("cat /var/lib/stead/machines/web/state.json");
        assert!(state["phase"] == "stopped" && state["error"].is_null(), "{state}");
        assert_eq!(root.run("stead machine start web >&2; stead machine exec web -- cat /root/file"), "kept");
        root.run(&format!("stead machine rm --force web; {NO_LEFTOVERS}"));
    });
    // Earlier releases used the same cgroups as a cluster without a scope.
    parts.run("a cluster without a bus works, and mixes with a scope", || {
        root.run(
            "mount --bind /dev/null /run/dbus/system_bus_socket
             trap 'umount /run/dbus/system_bus_socket' EXIT
             stead up lab.yaml
             grep 'cannot enter' /var/lib/stead/clusters/lab/nodes/node1/supervisor.log",
        );
        let limits = root.run(&format!(
            "{{ stead node stop lab node2; stead node start lab node2; stead exec lab --all -- true; }} >&2
             cat /sys/fs/cgroup/stead/lab/node1/memory.max {CGROUP}/stead/lab/node2/memory.max"
        ));
        assert_eq!(limits, "134217728\n134217728");
        root.run(&format!("stead down lab; {NO_LEFTOVERS}"));
    });
    parts.end();
}

#[stead_test(hosts)]
fn clusters_survive_a_logout_and_a_reboot() {
    let host = Host::disposable();
    host.share("tools/leftovers.sh");
    let (root, user) = (host.root(), host.user());
    write_cluster(root, "namespace", 1, "128MiB");
    write_cluster(user, "qemu", 1, "256MiB");
    let mut parts = Parts::new();

    parts.run("without lingering, a login that keeps its processes is not left", || {
        user.run(
            "stead up lab.yaml --dry-run
             diff /proc/self/cgroup /proc/$(jq .supervisor_pid ~/.local/state/stead/session/state.json)/cgroup",
        );
        root.wait("! pgrep --uid user --exact stead");
    });
    root.run(
        r"mkdir -p /etc/systemd/logind.conf.d
          printf '[Login]\nKillUserProcesses=yes\n' >/etc/systemd/logind.conf.d/kill.conf
          systemctl restart systemd-logind",
    );
    parts.run("the note about lingering is printed once, and its command works", || {
        let notes = user.run(
            r#"{ stead up lab.yaml; stead up lab.yaml; } 2>&1 | tee log >&2
               eval "$(grep -o 'sudo loginctl[^`]*' log)"
               grep -c enable-linger log"#,
        );
        assert_eq!(notes, "1");
        root.wait(
            "! grep -qs . /sys/fs/cgroup/user.slice/user-$(id -u user).slice/session-*.scope/cgroup.procs",
        );
        user.run(
            "stead exec lab node1 -- sh -c 'echo user >/root/file'
             grep /stead-cluster-lab.scope/ /proc/$(pgrep --uid user qemu)/cgroup
             systemctl --user is-active 'stead-session-*.scope'",
        );
    });
    parts.run("the packaged units restore clusters after a reboot", || {
        user.run("systemctl --user enable --now stead");
        root.run(
            "systemctl enable --now stead
             stead up lab.yaml
             stead exec lab node1 -- sh -c 'echo root >/root/file'
             stead machine run -d base --name web --backend namespace",
        );
        host.reboot();
        root.run("systemctl is-active stead");
        // The command waits for the start job that is already running.
        user.run("systemctl --user start stead; systemctl --user show stead -P Result | grep -x success");
        for (login, name) in [(root, "root"), (user, "user")] {
            let files = login.run("stead exec lab node1 -- cat /root/file /root/stops");
            assert_eq!(files, format!("{name}\nclean"));
        }
        // No unit stops standalone machines, so the scope has done that.
        let state = root.json("cat /var/lib/stead/machines/web/state.json");
        assert!(state["phase"] == "stopped" && state["error"].is_null(), "{state}");
    });
    parts.run("stopping a session stops its clusters first", || {
        user.run(
            "systemctl --user stop 'stead-session-*.scope'
             grep -r --include supervisor.log 'cluster lab is down' ~/.local/state/stead/clusters/lab
             ! systemctl --user list-units --all --no-legend 'stead-*.scope' | grep .",
        );
    });
    parts.run("stopping the system unit leaves nothing", || {
        root.run(&format!("systemctl stop stead; {NO_LEFTOVERS}; ! systemctl is-failed stead"));
    });
    parts.end();
}

#[stead_test(hosts)]
fn the_generated_unit_runs_from_a_path_with_special_characters() {
    Host::disposable().root().run(
        r#"dir="/opt/it's \$HOME 5%"
        mkdir "$dir"; cp -l /usr/bin/stead "$dir"
        "$dir/stead" --state-dir "$dir/state" up --all --unit >/etc/systemd/system/odd.service
        systemctl start odd; systemctl stop odd
        [ $(systemctl show --value -p Result odd) = success ]"#,
    );
}
