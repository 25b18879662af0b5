//! Tests the Firecracker backend with real guests, as root and as an ordinary user.

use stead_host_tests::{Guest, Host, Login, quote};
use stead_testkit::{parts::Parts, stead_test};

const RUN: &str = "stead machine run base --backend firecracker --memory 256MiB --grace 300";
/// A guest script that answers each connection to TCP port 80 and vsock port 52 with a line. 40 is `AF_VSOCK`.
const SERVERS: &str = r#"serve() {
        setsid perl -e 'socket S, $ARGV[0], 1, 0; bind S, eval $ARGV[1] or die; listen S, 5;
            while (accept C, S) { print C "$ARGV[2]\n"; close C }' "$@" </dev/null >/dev/null 2>&1 &
    }
    serve 2 'pack "Snx12", 2, 80' over-tcp
    serve 40 'pack "SSLLx4", 40, 0, 52, 0xffffffff' over-vsock"#;
/// A guest script that prints the metadata. Use it only in a machine without egress, where nothing but the machine's
/// own metadata service can answer.
const READ_METADATA: &str = r#"ip route replace 169.254.169.254 dev eth0
    request() {
        exec 3<>/dev/tcp/169.254.169.254/80
        printf '%s HTTP/1.1\r\n%s\r\nAccept: application/json\r\n\r\n' "$1" "$2" >&3
        while read -r name value <&3 && [ "$name" != $'\r' ]; do
            [ "$name" != Content-Length: ] || length=${value%$'\r'}
        done
        head -c "$length" <&3
    }
    request 'GET /' "X-metadata-token: $(request 'PUT /latest/api/token' 'X-metadata-token-ttl-seconds: 600')""#;
const METADATA: &str = r#"{"colour":"green"}"#;
/// A rate at which the 2 MiB that the tests transfer take half a minute.
const SLOW: &str = "64KiB/s";

fn host() -> Host {
    let host = Host::fresh();
    host.require_programs(&["firecracker"]);
    host
}

/// Returns a host script that runs `script` while `$address:18099` on the host sends zeros to every client.
fn with_server(script: &str) -> String {
    format!(
        "address=$(hostname -I | cut -d ' ' -f 1)
        socat -U TCP-LISTEN:18099,bind=$address,reuseaddr,fork OPEN:/dev/zero >/dev/null 2>&1 &
        trap \"kill $!\" EXIT
        until ss -Hltn 'sport = 18099' | grep -q .; do sleep 0.2; done
        {script}"
    )
}

/// Returns a host script that types into `command` on a terminal until the guest's shell has answered, and then presses
/// Ctrl-].
fn type_into(command: &str) -> String {
    format!(
        r#": >screen
        {{ until grep -q 'answer 42' screen; do echo 'echo answer $((6 * 7))'; sleep 3; done; printf '\035'; }} |
            timeout 900 script --quiet --return --flush --command {} screen >/dev/null
        cat screen"#,
        quote(command)
    )
}

fn assert_no_vmm(login: Login<'_>) {
    login.fails(1, "pgrep -u $(id -u) -x 'firecracker|passt.*'");
}

#[stead_test(hosts)]
fn rootless_machine() {
    let (host, mut parts) = (host(), Parts::new());
    let user = host.user();
    user.run(&format!(
        "truncate -s 4M disk.img
        {RUN} -d --name web --publish 18080:80 --vsock v.sock --disk disk.img:bytes={SLOW} --nic user:rx={SLOW}"
    ));
    let web = Guest::machine(user, "web");
    parts.run("exec, cp and logs", || {
        assert_eq!(user.fails(7, &format!("echo in | {}", web.command("cat; exit 7"))), "in\n");
        user.run(
            "head -c 3M /dev/urandom >sent
            stead machine cp sent web:/root/kept; stead machine cp web:/root/kept received; cmp sent received",
        );
        assert!(user.run("stead machine logs web").contains("agent listening"));
    });
    parts.run("published port and vsock", || {
        web.run(SERVERS);
        user.wait("socat -u TCP:127.0.0.1:18080 - | grep over-tcp");
        user.wait("echo CONNECT 52 | socat -T 60 -,ignoreeof UNIX:v.sock | grep over-vsock");
    });
    parts.run("another machine cannot take the vsock socket", || {
        assert!(user.fails(2, &format!("{RUN} -d --name other --vsock v.sock")).contains("is in use"));
    });
    parts.run("interactive console", || drop(user.run(&type_into("stead machine console web"))));
    parts.run("a disk's rate limit holds until it is adjusted", || {
        let read = "dd if=/dev/disk/by-serial/disk0 of=/dev/null bs=32k count=64 iflag=direct";
        user.fails(124, &web.command(&format!("timeout 5 {read}")));
        user.run("truncate -s 8M disk.img; stead machine adjust web --disk disk.img");
        web.run(read);
        user.wait(&web.command("[ $(blockdev --getsize64 /dev/disk/by-serial/disk0) = 8388608 ]"));
    });
    parts.run("egress has a rate limit until it is adjusted", || {
        let download = |limit: u32| {
            let script = format!("timeout {limit} head -c 2M </dev/tcp/$0/18099 | wc -c");
            let bytes = user.run(&with_server(&format!("{} $address", web.command(&script))));
            bytes.parse::<u32>().unwrap()
        };
        assert!(download(5) < 1 << 20);
        user.run("stead machine adjust web --nic user");
        assert_eq!(download(600), 2 << 20);
    });
    parts.run("a resumed machine has its processes and the right time", || {
        // Setting the clock back stands in for a long suspend.
        web.run("date -s '-1 hour'");
        user.run("stead machine suspend web");
        assert_no_vmm(user);
        user.run("stead machine start web");
        web.assert_right_time();
        user.wait("socat -u TCP:127.0.0.1:18080 - | grep over-tcp");
        user.run(
            "stead machine boot-report web --json | jq -e '.[0] | .what == \"kernel\" and .took_ms > 0'",
        );
    });
    parts.run("a clean shutdown keeps unsynced data", || {
        web.run("echo last words >/root/unsynced");
        user.run("stead machine stop web; stead machine console web | grep 'services stopped'");
        assert_no_vmm(user);
        user.run("stead machine detach web --disk disk.img");
    });
    parts.run("forks have the data, their own identity and the right time", || {
        user.run("stead machine fork web -n 2");
        let forks = ["web-1", "web-2"].map(|name| {
            user.run(&format!("stead machine console {name} | grep 'restored from a boot snapshot'"));
            let fork = Guest::machine(user, name);
            assert_eq!(fork.run("cat /root/unsynced"), "last words");
            fork.assert_right_time();
            fork
        });
        forks[0].assert_differs_from(&forks[1]);
        let download = forks[1].command("head -c 1000 </dev/tcp/$0/18099 | wc -c");
        assert_eq!(user.run(&with_server(&format!("{download} $address"))), "1000");
    });
    parts.run("a guest powers itself off", || {
        user.run("stead machine rm --force web web-1");
        user.output(&Guest::machine(user, "web-2").command("kill -TERM 1"));
        user.wait("! pgrep -u $(id -u) -x firecracker");
        user.wait("stead machine ls | grep 'web-2.*stopped'");
    });
    parts.end();
}

#[stead_test(hosts)]
fn killed_machines() {
    let (host, mut parts) = (host(), Parts::new());
    let user = host.user();
    let web = Guest::machine(user, "web");
    user.run(&format!("{RUN} -d --name web --vsock v.sock --nic none"));
    web.run("echo kept >/root/kept; sync");
    let vmm = "$(pgrep -u $(id -u) -x firecracker)";
    parts.run("a machine that is killed while it is being suspended boots again", || {
        user.run(&format!(
            "vmm={vmm}; memory=$(readlink /proc/$vmm/cwd)/run/memory
             stead machine suspend web &
             until [ -e $memory ]; do :; done
             kill -9 $vmm
             if wait $!; then exit 1; fi
             until stead machine ls | grep -v running | grep web; do sleep 1; done
             stead machine start web
             [ ! -e $memory ]"
        ));
        assert_eq!(web.run("cat /root/kept"), "kept");
    });
    parts.run("nothing is left after the supervisor is killed", || {
        user.run(&format!("kill -9 $(ps -o ppid= -p {vmm})"));
        user.wait("! pgrep -u $(id -u) -x firecracker");
        assert_eq!(user.run("stead machine rm web >/dev/null; ls"), "");
    });
    parts.end();
}

#[stead_test(hosts)]
fn foreground_machines() {
    let (host, mut parts) = (host(), Parts::new());
    parts.run("a command has its streams, exit code and devices", || {
        let script = "cat /sys/class/net/eth0/mtu - /dev/disk/by-serial/disk0 | head -c 12; exit 5";
        let devices =
            "--nic user:mtu=1400 --disk d.img:async --rng 64KiB/s --balloon 16MiB --console-rate 1MiB/s";
        let command = format!(
            "echo disk >d.img; truncate -s 4K d.img; echo in | {RUN} {devices} -- sh -c {} 2>errors",
            quote(script)
        );
        assert_eq!(host.user().fails(5, &command), "1400\nin\ndisk");
        assert_no_vmm(host.user());
    });
    parts.run("the console is a shell, and Ctrl-] shuts down", || {
        assert!(host.root().run(&type_into(RUN)).contains("services stopped"));
        assert_no_vmm(host.root());
    });
    parts.end();
}

#[stead_test(hosts)]
fn jailed_machines() {
    let (host, mut parts) = (host(), Parts::new());
    let root = host.root();
    root.write("metadata.json", METADATA);
    let guest = Guest::machine(root, "jailed");
    let run = format!("{RUN} -d --name jailed --jail=61234:61235 --metadata metadata.json");
    let assert_jailed = || {
        let seen =
            root.run("pid=$(pgrep -u 61234); grep -E '^(Gid|CapEff)' /proc/$pid/status; ls /proc/$pid/root");
        assert!(seen.contains("61235") && seen.contains("0000000000000000"), "{seen}");
        assert!(seen.contains("drive0") && !seen.contains("usr"), "{seen}");
    };
    parts.run("the jailer, with a switch, metadata and suspend", || {
        host.require_programs(&["jailer"]);
        root.run(&format!(
            "stead net switch run lan >/dev/null 2>&1 &
            trap \"kill $!\" EXIT
            until [ -S lan ]; do sleep 0.2; done
            {run} --nic switch:lan:address=10.0.0.1/24
            stead machine suspend jailed
            stead machine start jailed"
        ));
        assert_jailed();
        guest.assert_right_time();
        assert_eq!(guest.run(READ_METADATA), METADATA);
    });
    root.output("stead machine rm --force jailed");
    parts.run("the built-in jail, with a tap and metadata", || {
        // Hide the jailer in a private mount namespace. The guest gets no route beyond its tap.
        let script = format!(
            "jailer=$(command -v jailer) && mount --bind /dev/null $jailer
            ip tuntap add stead-fc mode tap user 61234
            ip address add 198.18.77.2/30 dev stead-fc; ip link set stead-fc up
            {run} --nic stead-fc:address=198.18.77.1/30"
        );
        root.run(&format!("unshare --mount bash -ec {}", quote(&script)));
        guest.run("ping -c 1 -w 60 198.18.77.2");
        assert_eq!(guest.run(READ_METADATA), METADATA);
        assert_jailed();
        root.run("stead machine stop jailed; stead machine console jailed | grep 'services stopped'");
        root.fails(1, "pgrep -u 61234");
    });
    root.output("ip link delete stead-fc");
    parts.end();
}

#[stead_test(hosts)]
fn clusters() {
    let (host, mut parts) = (host(), Parts::new());
    let up = |login: Login<'_>, fork: bool| {
        let machine = format!("{{backend: firecracker, cpus: 1, memory: 256MiB, fork: {fork}}}");
        login.write("fc.yaml", &format!("name: fc\nimage: base\nnodes: 2\nmachine: {machine}\n"));
        login.run("stead up fc.yaml");
        login.wait(&Guest::node(login, "fc", "node1").command("ping -c 1 -W 10 -s 60000 node2"));
    };
    parts.run("two nodes as root", || up(host.root(), false));
    parts.run("down as root", || {
        host.root().run("stead down fc");
        assert_no_vmm(host.root());
    });
    parts.run("two forks as an ordinary user", || {
        up(host.user(), true);
        host.user().run("stead node console fc node2 | grep 'restored from a boot snapshot'");
        Guest::node(host.user(), "fc", "node2").assert_right_time();
    });
    parts.run("down as an ordinary user", || {
        host.user().run("stead down fc");
        assert_no_vmm(host.user());
    });
    parts.end();
}
