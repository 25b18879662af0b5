//! Tests of the faults that wait for a system call or a log line, and of the faults of files and blocks.

use super::Lab;
use crate::common::{World, eventually};
use std::{fs, time::Instant};
use stead_testkit::{parts::Parts, skip::Skip, stead_test};

/// Mounts the disk, and then runs each line that it receives as Perl, and sends back the result.
const PROGRAM: &str = r#"
use IO::Socket::INET;
$| = 1; $SIG{TERM} = sub { print "goodbye\n"; exit };
system 'mkdir -p /data; d=/dev/disk/by-serial/files; mountpoint -q /data || mount $d /data || { mkfs.ext4 -q $d && mount $d /data; }';
sub put { open $file, -e $_[0] ? "+<" : ">", $_[0] or return "$!"; sysseek $file, 0, $_[2] // 2; syswrite($file, $_[1]) ? "written" : "$!" }
sub flush { $file->sync ? "synced" : "$!" }
$server = IO::Socket::INET->new(LocalPort => 7000, Listen => 50, ReuseAddr => 1);
while (1) { $client = $server->accept or next; print $client join(" ", eval <$client>), "\n"; close $client }
"#;

fn start<'a>(w: &'a World, name: &'a str, machine: &str, mounts: &str) -> Lab<'a> {
    let service = |name, program| serde_json::json!({"name": name, "command": ["perl", "-e", program]});
    let mut db = service("db", PROGRAM);
    db["ready"] = serde_json::json!({"tcp_port": 7000});
    let disks = "disks: [{name: files, size: 256MiB}]";
    let file = format!(
        "image: base\nnodes: 2\nmachine: {{{machine}, {disks}}}\nwatch: {{calls: [db]}}\nservices: [{db}, {}]\n\
         mounts: {mounts}",
        service("other", "sleep")
    );
    Lab::up(w, name, &file)
}

impl Lab<'_> {
    /// Returns the service's answer, which is empty if it has died or does not answer in time.
    fn ask(self, perl: &str) -> String {
        let script = format!("exec 3<>/dev/tcp/127.0.0.1/7000; echo '{perl}' >&3; timeout 30 cat <&3");
        self.try_sh("node1", &script).stdout.trim().to_owned()
    }

    fn await_service(self) {
        eventually("the service answers", || self.ask("1") == "1");
    }

    fn status_has(self, text: &str) -> bool {
        self.run("status").stdout.contains(text)
    }
}

fn check_calls(lab: Lab, parts: &mut Parts) {
    parts.run("only the awaited call fails", || {
        lab.ok(
            "fault node1 --service db --when-call write --when-file *.wal --when-nth 2 --fail-call ENOSPC",
        );
        let writes = r#"map { put("/data/$_", "x") } qw(1.wal other 2.wal 2.wal)"#;
        assert_eq!(lab.ask(writes), "written written No space left on device written");
        assert_eq!(lab.sh("node1", "cat /data/2.wal"), "x");
        eventually("status names the call", || lab.status_has("triggered by write of /data/2.wal"));
        lab.heal();
    });
    parts.run("a held call runs late, and healing releases it", || {
        lab.ok("fault node1 --service db --when-call sync --hold 2s");
        let began = Instant::now();
        assert_eq!(lab.ask("flush()"), "synced");
        assert!(began.elapsed().as_secs() >= 2);
        lab.ok("fault node1 --service db --when-call delete --when-file /data/other --hold 1h");
        lab.sh(
            "node1",
            r#"echo 'chdir "/data"; unlink "other"' >/dev/tcp/127.0.0.1/7000; sleep 1; test -e /data/other"#,
        );
        // The held thread must not keep the node from being frozen.
        lab.ok("fault node1 --pause");
        lab.heal();
        assert_eq!(lab.ask(r#"-e "/data/other" ? "there" : "gone""#), "gone");
    });
    parts.run("a signal does not interrupt a held call", || {
        lab.ok("fault node1 --service db --when-call sync --hold 2s --fail-call EIO");
        let interrupted = r#"$SIG{ALRM} = sub {}; alarm 1; flush(), flush(), flush()"#;
        assert_eq!(lab.ask(interrupted), "Input/output error synced synced");
        lab.heal();
    });
    parts.run("a hold must end before its fault", || {
        lab.refuses("fault node1 --service db --when-call sync --hold 2s --kill --for 2s", "shorter than");
    });
    parts.run("missing files and assertions do not use up a trigger", || {
        lab.sh("node1", "mkdir -p /var/log/assertions; touch /var/log/assertions/db.log /data/there");
        lab.ok("fault node1 --service db --when-call delete --fail-call EIO");
        let deletions =
            r#"map { unlink($_) || "$!" } qw(/data/missing /var/log/assertions/db.log /data/there)"#;
        assert_eq!(lab.ask(deletions), "No such file or directory 1 Input/output error");
        lab.heal();
    });
    parts.run("a kill comes before the call, and lasts", || {
        lab.ok(
            "fault node1 --service db --when-call rename --when-file new --when-after write --kill --for 1h",
        );
        assert_eq!(lab.ask(r#"put("/data/tmp", "x"); rename "/data/tmp", "/data/new""#), "");
        lab.sh("node1", "sleep 1; test -e /data/tmp -a ! -e /data/new");
        assert_eq!(lab.ask("1"), "");
        lab.heal();
        lab.await_service();
    });
    parts.run("a power cut at a sync loses that write, and no earlier one", || {
        assert_eq!(lab.ask(r#"put("/data/log", "a"), flush()"#), "written synced");
        lab.ok("fault node1 --when-service db --when-call sync --when-after write --power-cut");
        lab.sh("node1", r#"(sleep 1; echo 'flush(); put("/data/log", "b"); flush()' >/dev/tcp/127.0.0.1/7000) &>/dev/null &"#);
        eventually("the node is off", || lab.try_sh("node1", "true").stderr.contains("power cut"));
        lab.heal();
        assert_eq!(lab.sh("node1", "cat /data/log"), "a");
    });
}

fn check_files(lab: Lab, parts: &mut Parts) {
    parts.run("a power cut keeps some unsynced pages, and all synced ones", || {
        let write = |byte: &str, pages| {
            format!("perl -e 'open F, \"+<\", \"/data/pages\"; syswrite F, \"{byte}\" x 4096 for 1..{pages}'")
        };
        lab.sh(
            "node1",
            &format!("touch /data/pages; {}; sync /data/pages /data; {}", write("o", 256), write("n", 128)),
        );
        lab.ok("fault node1 --power-cut --keep-unsynced 50%");
        lab.heal();
        let pages =
            lab.sh("node1", r#"perl -e '$/ = \4096; print /^(.)\1*$/ ? $1 : "?" while <>' /data/pages"#);
        let (unsynced, synced) = pages.split_at(128);
        assert!((16..112).contains(&unsynced.matches('n').count()) && !unsynced.contains('?'), "{pages}");
        assert_eq!(synced, "o".repeat(128));
    });
    parts.run("damage changes one file, within its data", || {
        lab.sh("node1", "printf %0100d 0 >/data/a.blk; truncate -s 1M /data/a.blk; cp /data/a.blk /data/copy; ln -s /mnt/shared /data/link");
        lab.ok("fault node1 --file *.blk --flip-bits 1");
        assert!(lab.number("node1", "cmp -l /data/a.blk /data/copy | { read at _; ! read _ && echo $at; }") <= 100.0);
        lab.ok("fault node1 --file /data/copy --truncate 30");
        assert_eq!(lab.number("node1", "stat -c %s /data/copy"), 70.0);
        lab.refuses("fault node1,node2 --file /data/copy --truncate 30", "one node at a time");
        lab.refuses("fault node1 --file precious.bin --flip-bits 1", "no file");
    });
}

#[stead_test(host)]
fn faults_wait_for_exact_moments_and_damage_files() {
    let (w, mut parts) = (World::new(&["base"]), Parts::new());
    let shared = tempfile::tempdir().unwrap();
    fs::write(shared.path().join("precious.bin"), "host").unwrap();
    let mounts = format!("[{{source: {}, target: /mnt/shared}}]", shared.path().display());
    let lab = start(&w, "t-moments", "backend: namespace", &mounts);
    check_calls(lab, &mut parts);
    check_files(lab, &mut parts);
    let name = "a failed write fails one sync, and leaves the old data on the disk";
    let check_failed_write = || {
        // The first file is overwritten, and the second has no blocks yet.
        for (file, before, on_disk) in
            [("old", r#"put("/data/old", "o" x 4096); flush();"#, "o"), ("fresh", "", "0")]
        {
            lab.ask(before);
            lab.ok(&format!("fault node1 --service db --when-call sync --when-file {file} --fail-write"));
            let answer = lab.ask(&format!(r#"put("/data/{file}", "n" x 4096, 0), flush(), flush()"#));
            assert_eq!(answer, "written Input/output error synced");
            assert_eq!(lab.sh("node1", &format!("head -c1 /data/{file}")), "n");
            lab.heal();
            assert_eq!(lab.ask(r#"put("/data/later", "x"), flush()"#), "written synced");
            lab.ok("fault node1 --power-cut");
            lab.heal();
            assert_eq!(lab.sh("node1", &format!("head -c1 /data/{file} | tr '\\0' 0")), on_disk);
        }
    };
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    if Vec::from_iter(release.split('.').map_while(|part| part.parse::<u32>().ok())) < vec![6, 5] {
        parts.skip(name, Skip::Other("needs Linux 6.5".into()));
    } else {
        parts.run(name, check_failed_write);
    }
    parts.run("a log line triggers a fault elsewhere", || {
        lab.ok(
            "fault --partition node2 --when-node node1 --when-service db --when-log ^elected.\\d+$ --for 1h",
        );
        lab.ask(r#"print "not elected 1\n""#);
        assert!(lab.pings("node1", "node2"));
        lab.ask(r#"print "elected 2\n""#);
        eventually("the partition starts", || !lab.pings("node1", "node2"));
        lab.ok("heal node1 --service db");
        assert!(lab.pings("node1", "node2") && lab.faults().is_empty());
    });
    parts.run("a restart is graceful", || {
        let before = lab.ask("$$");
        lab.ok("fault node1 --service db --restart --for 1h");
        eventually("the service stops", || lab.ok("logs node1 db").contains("goodbye"));
        lab.sh("node1", "sleep 1");
        assert_eq!(lab.ask("1"), "");
        lab.heal();
        lab.await_service();
        assert_ne!(lab.ask("$$"), before);
    });
    parts.run("a service that is not watched has no filter", || {
        lab.refuses("fault node1 --service other --when-call write --kill", "not watched");
        let filters =
            |path: &str| lab.number("node1", &format!("sed -n 's/^Seccomp_filters:.//p' {path}/status"));
        let of = |service| {
            filters(&format!(
                "/proc/$(cat $(find /sys/fs/cgroup -path '*/services/{service}/cgroup.procs') | head -n1)"
            ))
        };
        assert_eq!([of("other"), of("db") - 1.0], [filters("/proc/1"); 2]);
    });
    parts.end();
    w.down(lab.name);
}

#[stead_test(vm, programs("qemu-system-x86_64"), long)]
fn faults_wait_for_exact_moments_in_vms() {
    let (w, mut parts) = (World::new(&["base"]), Parts::new());
    let lab = start(&w, "t-vmoments", "backend: qemu, cpus: 1, memory: 384MiB", "[]");
    check_calls(lab, &mut parts);
    check_files(lab, &mut parts);
    lab.refuses("fault node1 --service db --when-call sync --fail-write", "single write");
    parts.end();
    w.down(lab.name);
}
