//! Tests QEMU devices: hotplug, the device options of a machine file, and suspending with hotplugged devices.

use crate::{
    common::{World, decode_output, faults::kill_after},
    machine::{assert_no_leftovers, command, phase, prepared},
};
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::UnixListener,
    process::{Command, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use stead_testkit::{
    needs::repetitions,
    random::Random,
    stead_test,
    wait::{EMULATED, within},
};

#[stead_test(vm)]
fn suspend_keeps_hotplugged_devices_on_pc() {
    check_suspend_with_hotplug("pc");
}

/// q35 is the default machine type with KVM. Here it is emulated.
#[stead_test(vm, long)]
fn suspend_keeps_hotplugged_devices_on_q35() {
    check_suspend_with_hotplug("q35");
}

fn check_suspend_with_hotplug(machine_type: &str) {
    let (w, _) = prepared();
    let metadata = w.file("metadata", "{\"a\": \"told\"}");
    let first = w.file("first", &" ".repeat(512));
    let options = ["--metadata", &metadata, "--screen", "--machine-type", machine_type, "--disk", &first];
    w.ok(&[&["machine", "run", "-d", "base", "--name", "plug"], &options[..]].concat());
    let exec = |command: &str| w.ok(&["machine", "exec", "-T", "plug", "--", "bash", "-c", command]);
    // Detach a disk to leave a device slot empty. The devices in later slots must not move into that slot on resume.
    w.ok(&["machine", "detach", "plug", "--disk", &first, "--force"]);
    let disk = w.state.join("a,b.img");
    fs::File::create(&disk).unwrap().set_len(16 << 20).unwrap();
    let disk = disk.to_str().unwrap();
    let device = w.ok(&["machine", "attach", "plug", "--disk", disk]);
    let device = device.trim();
    assert!(device.starts_with("/dev/vd"), "{device}");
    let twice = w.stead(&["machine", "attach", "plug", "--disk", disk]);
    assert!(twice.code == 2 && twice.stderr.contains("already"), "{twice:?}");
    exec(&format!(
        "mkfs.ext4 -q /dev/disk/by-serial/disk0 && mount {device} /mnt && echo written >/mnt/file"
    ));
    let used = w.stead(&["machine", "detach", "plug", "--disk", disk]);
    assert!(used.code == 2 && used.stderr.contains("in use"), "{used:?}");
    let fixed = w.stead(&["machine", "adjust", "plug", "--disk", &format!("{disk}:ro")]);
    assert!(fixed.code == 0 && fixed.stderr.contains("no effect"), "{fixed:?}");
    // Change a rate limit while the machine is running.
    w.ok(&["machine", "adjust", "plug", "--disk", &format!("{disk}:bytes=1MiB/s")]);
    let slow = format!(
        "a=$(date +%s%N); dd if={device} of=/dev/null bs=1M count=4 iflag=direct 2>/dev/null; echo $(( ($(date +%s%N) - a) / 1000000 ))"
    );
    let took: u64 = exec(&slow).trim().parse().unwrap();
    assert!(took > 1500, "4 MiB at 1 MiB a second took {took} ms");
    // Grow the disk, and check that the file system grows too.
    fs::File::options().write(true).open(disk).unwrap().set_len(64 << 20).unwrap();
    w.ok(&["machine", "adjust", "plug", "--disk", disk]);
    within(EMULATED, "the filesystem is larger", || {
        exec("df --output=size /mnt | tail -n 1").trim().parse::<u64>().unwrap() > 40 << 10
    });
    // Memory, mounts, processes and the disk survive a suspend.
    exec("echo in memory >/run/file; sleep 1000 >/dev/null 2>&1 </dev/null &");
    w.ok(&["machine", "suspend", "plug"]);
    w.ok(&["machine", "suspend", "plug"]);
    assert_eq!(phase(&w, "plug"), "suspended");
    let failed = w.stead(&["machine", "exec", "-T", "plug", "--", "true"]);
    assert!(failed.stderr.contains("it is suspended"), "{failed:?}");
    let refused = w.stead(&["machine", "detach", "plug", "--disk", disk]);
    assert!(refused.code == 2 && refused.stderr.contains("is suspended"), "{refused:?}");
    std::thread::sleep(Duration::from_secs(3));
    // Simulate a write to the disk while the machine is suspended.
    let disk_file = fs::File::options().write(true).open(disk).unwrap();
    let written = disk_file.metadata().unwrap().modified().unwrap();
    disk_file.set_modified(SystemTime::now()).unwrap();
    let refused = w.stead(&["machine", "start", "plug"]);
    assert!(refused.code == 2 && refused.stderr.contains("was changed or removed after"), "{refused:?}");
    disk_file.set_modified(written).unwrap();
    w.ok(&["machine", "start", "plug"]);
    assert_eq!(
        exec("cat /run/file /mnt/file; cat /proc/[0-9]*/comm | grep -c sleep"),
        "in memory\nwritten\n1\n"
    );
    within(EMULATED, "the guest clock is correct again", || {
        let theirs: u64 = exec("date +%s").trim().parse().unwrap();
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().abs_diff(theirs) <= 2
    });
    let asks = "exec 3<>/dev/tcp/169.254.169.254/80; printf 'PUT /latest/api/token HTTP/1.1\\r\\nX-metadata-token-ttl-seconds: 60\\r\\n\\r\\n' >&3; \
        t=$(tail -c 64 <&3); exec 3<>/dev/tcp/169.254.169.254/80; printf \"GET /a HTTP/1.1\\r\\nX-metadata-token: $t\\r\\n\\r\\n\" >&3; tail -n 1 <&3";
    assert_eq!(exec(asks), "told");
    exec("umount /mnt");
    // Retry, because the detach fails if the guest is slow to report whether the disk is in use.
    within(EMULATED, "the disk is detached", || {
        w.stead(&["machine", "detach", "plug", "--disk", disk]).code == 0
    });
    assert_eq!(exec(&format!("test -e {device}; echo $?")), "1\n");
    // Attach a NIC, send a frame through it, and detach it.
    let switch = w.state.join("lan");
    let (listener, nic) =
        (UnixListener::bind(&switch).unwrap(), format!("switch:{}/02:00:00:00:00:07", switch.display()));
    w.ok(&["machine", "attach", "plug", "--nic", &nic]);
    let named = || exec("ip -o link | grep 02:00:00:00:00:07 | cut -d: -f2").trim().to_owned();
    within(EMULATED, "the guest has the interface", || !named().is_empty());
    exec(&format!("ip link set {0} up; ip neigh replace 10.9.0.1 dev {0} use", named()));
    let (mut wire, _) = listener.accept().unwrap();
    let mut first = [0; 4 + 12];
    wire.set_read_timeout(Some(EMULATED)).and_then(|()| wire.read_exact(&mut first)).unwrap();
    assert_eq!(first[4 + 6..], [2, 0, 0, 0, 0, 7], "wrong source MAC address in the first frame");
    w.ok(&["machine", "detach", "plug", "--nic", &nic]);
    assert_eq!(named(), "");
    let picture = w.state.join("screen.png");
    w.ok(&["machine", "screenshot", "plug", picture.to_str().unwrap()]);
    assert!(fs::read(picture).unwrap().starts_with(b"\x89PNG"));
    w.ok(&["machine", "rm", "--force", "plug"]);
    assert_no_leftovers(&w);
}

/// Generates a random valid machine file.
fn random_machine_file(w: &World, random: &mut Random, kernel: &str, switch: &str) -> Value {
    let mut file = json!({ "kernel": kernel, "cpus": 1 + random.below(8), "memory": format!("{}MiB", 64 + random.below(400)) });
    let mut pick = |options: &[&str]| options[random.below(options.len() as u64) as usize].to_owned();
    file["cmdline"] = pick(&["", "quiet a=\"b c\" x=1,2", "root=/dev/vda ro"]).into();
    file["name"] = pick(&["a", "machine-1"]).into();
    let names = ["plain", "two words", "com,ma", "quo\"te", "back\\slash", "ümlaut", "colon:ro"];
    let mut disks = Vec::new();
    for at in 0..pick(&["0", "1", "3", "9"]).parse::<usize>().unwrap() {
        let path = w.state.join(format!("{at}{}", pick(&names)));
        fs::File::create(&path).unwrap().set_len(1 << 20).unwrap();
        let (mode, limits) =
            (pick(&["ro", "rw"]), pick(&["", ":bytes=1MiB/s", ":ops=10/100ms:async", ":bytes=5KiB:ops=7"]));
        disks.push(format!("{}:{mode}{limits}", path.display()));
    }
    file["disks"] = disks.into();
    let switch = format!("switch:{switch}");
    file["nics"] = match pick(&["none", "switch", "both"]).as_str() {
        "none" => json!([]),
        "switch" => json!([format!("{switch}/02:00:00:00:00:07:mtu=1400")]),
        _ => json!([switch.clone(), switch]),
    };
    if pick(&["y", "n"]) == "y" {
        let metadata = w.state.join("meta,data.json");
        fs::write(&metadata, "{}").unwrap();
        file["metadata"] = metadata.to_str().unwrap().into();
    }
    file["rng"] = pick(&["none", "1KiB/s", "64KiB/100ms"]).into();
    if pick(&["y", "n"]) == "y" {
        file["balloon"] = "16MiB".into();
    }
    file["machine_type"] = pick(&["pc", "q35"]).into();
    file["screen"] = (pick(&["y", "n"]) == "y").into();
    file
}

#[stead_test(vm)]
fn qemu_accepts_random_machine_files() {
    let (w, kernel) = prepared();
    let (mut random, dir) = (Random::new(), w.state.join("q"));
    fs::create_dir_all(&dir).unwrap();
    let switch = dir.join("switch");
    let _switch = UnixListener::bind(&switch).unwrap();
    for _ in 0..20 {
        let file = random_machine_file(&w, &mut random, &kernel, switch.to_str().unwrap());
        let text = file.to_string();
        let shown = decode_output(
            command(&w, &["machine", "run", "--dry-run", "--spec", &w.file("any", &text)]).output().unwrap(),
        );
        assert_eq!(shown.code, 0, "{text}: {shown:?}");
        let shown: Value = serde_json::from_str(&shown.stdout).unwrap();
        let words = shown["commands"].as_array().unwrap().last().unwrap().as_array().unwrap();
        let words = words.iter().map(|word| match word.as_str().unwrap() {
            // Replace the options that refer to inherited file descriptors, because this QEMU process does not inherit
            // them.
            console if console.starts_with("socket,id=console,fd=") => "null,id=console".to_owned(),
            network if network.starts_with("stream,") => {
                let id = network.split(',').nth(1).unwrap();
                format!("stream,{id},server=off,addr.type=unix,addr.path={}", switch.display())
            }
            word => word.to_owned(),
        });
        let words: Vec<String> = words.collect();
        let mut qemu = Command::new(&words[0])
            .args(&words[1..])
            .args(["-S", "-qmp", "stdio"])
            .current_dir(&dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        qemu.stdin
            .take()
            .unwrap()
            .write_all(b"{\"execute\":\"qmp_capabilities\"}\n{\"execute\":\"quit\"}\n")
            .unwrap();
        let greeting = BufReader::new(qemu.stdout.take().unwrap()).lines().next();
        let done = qemu.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&done.stderr);
        assert!(greeting.is_some() && done.status.success(), "{text}: {words:?}: {stderr}");
    }
}

/// Killing `suspend` at a random moment leaves the machine running or suspended, with its memory intact.
#[stead_test(vm, long, soak)]
fn killed_suspend_preserves_memory() {
    let (w, _) = prepared();
    // Start from a boot snapshot, because its format differs from the state that `suspend` saves.
    w.ok(&["machine", "run", "-d", "base", "--name", "web", "--fork"]);
    let exec = |command: &str| w.stead(&["machine", "exec", "-T", "web", "--", "sh", "-c", command]);
    assert_eq!(exec("echo mine >/run/file").code, 0);
    let mut random = Random::new();
    for _ in 0..repetitions(3, 30) {
        kill_after(&w, &["machine", "suspend", "web"], Duration::from_millis(100 + random.below(1500)));
        within(EMULATED, "the machine is running with its memory intact", || {
            // Resume, in case the suspend completed.
            w.stead(&["machine", "start", "web"]);
            phase(&w, "web") == "running" && exec("cat /run/file").stdout == "mine\n"
        });
    }
    w.ok(&["machine", "suspend", "web"]);
    w.ok(&["machine", "start", "web"]);
    within(EMULATED, "the machine resumes", || exec("cat /run/file").stdout == "mine\n");
    w.ok(&["machine", "rm", "--force", "web"]);
    assert_no_leftovers(&w);
}

#[stead_test(vm, long, soak)]
fn killed_fork_leaves_no_partial_or_paused_machine() {
    let (w, _) = prepared();
    w.ok(&["machine", "run", "-d", "base", "--name", "web"]);
    let exec = |command: &str| w.stead(&["machine", "exec", "-T", "web", "--", "sh", "-c", command]);
    assert_eq!(exec("dd if=/dev/urandom of=/root/much bs=1M count=200 && sync").code, 0);
    let mut random = Random::new();
    for _ in 0..repetitions(3, 30) {
        kill_after(&w, &["machine", "fork", "web"], Duration::from_millis(50 + random.below(400)));
        within(EMULATED, "the source machine is running", || exec("true").code == 0);
        if phase(&w, "web-1") != "none" {
            // If the fork exists, it must be complete.
            w.ok(&["machine", "start", "web-1"]);
            let whole = "test $(stat -c %s /root/much) = 209715200";
            within(EMULATED, "the fork has the complete file", || {
                w.stead(&["machine", "exec", "-T", "web-1", "--", "sh", "-c", whole]).code == 0
            });
            w.ok(&["machine", "rm", "--force", "web-1"]);
        }
    }
    w.ok(&["machine", "rm", "--force", "web"]);
    assert_no_leftovers(&w);
    let left = fs::read_dir(w.state.join("machines")).unwrap().flatten().map(|entry| entry.file_name());
    assert_eq!(left.collect::<Vec<_>>(), [".lock"]);
}

#[stead_test(host)]
fn an_image_gets_kernel_arguments() {
    let (w, _) = prepared();
    let shown = decode_output(
        command(&w, &["machine", "run", "base", "--cmdline", "from=test", "--dry-run"]).output().unwrap(),
    );
    let shown: Value = serde_json::from_str(&shown.stdout).unwrap();
    let qemu = shown["commands"].as_array().unwrap().last().unwrap().as_array().unwrap();
    assert!(qemu.iter().any(|word| word.as_str().unwrap().ends_with("quiet from=test")), "{qemu:?}");
}
