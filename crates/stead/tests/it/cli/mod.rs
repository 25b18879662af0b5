//! In-process tests of the command line that need no cluster and no root: help, bad input, schemas and man pages.

mod fleet;
mod input;
mod naming;
mod runtime;
mod tree;

use serde_json::Value;
use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};
use stead::{Context, Output, Terminals};

#[derive(Debug, PartialEq)]
struct CommandOutput {
    code: u8,
    stdout: String,
    stderr: String,
}

/// A temporary state directory and working directory.
struct Sandbox(tempfile::TempDir);

impl Sandbox {
    fn new() -> Self {
        let sandbox = Self(tempfile::tempdir().unwrap());
        fs::create_dir(sandbox.path("cwd")).unwrap();
        sandbox
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a file in the working directory.
    fn file(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path("cwd").join(name), content).unwrap();
    }

    /// Writes the record of a cluster that is not running.
    fn cluster(&self, name: &str, nodes: u32) {
        let spec = stead_cluster_file::ClusterSpec::from_yaml(
            "c.yaml",
            &format!("name: {name}\nimage: base\nnodes: {nodes}\n"),
        )
        .unwrap();
        let record = stead_cluster::Record {
            schema: 1,
            engine: stead_core::EngineKind::None,
            members: Default::default(),
            leaving: Default::default(),
            restoring: None,
            resetting: None,
            restoring_cluster: None,
            stopped: false,
            machine_resources: false,
            default_disks: false,
            unlisted: None,
            original_dir: None,
            image: format!("sha256:{}", "0".repeat(64)).parse().unwrap(),
            base_dir: self.path("cwd"),
            spec,
        };
        let layout = stead_cluster::Layout::new(&self.path("state"), &name.parse().unwrap());
        record.save(&layout).unwrap();
    }

    fn line(&self, line: &str) -> CommandOutput {
        self.run(&Vec::from_iter(line.split(' ')))
    }

    #[track_caller]
    fn refuses(&self, line: &str, message: &str) {
        let output = self.line(line);
        assert!(output.code == 2 && output.stderr.contains(message), "{line}: {output:?}");
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        let context = Context {
            log_filter: None,
            exe: "/usr/bin/stead".into(),
            directory: self.path("cwd"),
            state_dir: Some(self.path("state")),
            home: Some(self.path("home")),
            temp_dir: self.0.path().to_owned(),
            terminal_type: None,
            editor: None,
            sudo_user: None,
            sudo_caller: None,
            user: None,
            kubeconfig: None,
            ssh_agent: None,
            registry: Default::default(),
            image_registry: None,
            kubernetes_mirror: None,
            config_files: vec![self.path("cwd").join("config.yaml")],
            is_root: true,
            terminals: Terminals::default(),
            columns: Some(100),
        };
        let (output, read) = Output::captured();
        let arguments = ["stead"].iter().chain(args).map(OsString::from);
        let code = stead::run(arguments, context, output);
        CommandOutput { code, stdout: read.stdout(), stderr: read.stderr() }
    }
}

fn stead(args: &[&str]) -> CommandOutput {
    Sandbox::new().run(args)
}

/// Appends the `--help` of a command and all its visible subcommands to `all`.
fn help(args: &[&str], all: &mut String) {
    let result = stead(&[args, &["--help"]].concat());
    assert_eq!((result.code, result.stderr.as_str()), (0, ""), "{args:?}");
    all.push_str(&format!("## stead {}\n\n{}\n", args.join(" "), result.stdout));
    // The top-level help groups its commands under several headings.
    let lists_commands = |heading: &str| heading == "Commands" || (args.is_empty() && heading != "Options");
    let sections = result.stdout.split("\n\n").filter_map(|section| section.split_once(":\n"));
    for line in sections.filter(|(heading, _)| lists_commands(heading)).flat_map(|(_, list)| list.lines()) {
        if let Some(command) = line
            .strip_prefix("  ")
            .and_then(|l| l.split(' ').next())
            .filter(|v| !v.is_empty() && *v != "help")
        {
            help(&[args, &[command]].concat(), all);
        }
    }
}

#[test]
fn every_command_has_help() {
    let mut all = String::new();
    help(&[], &mut all);
    assert!(!all.contains("supervise"), "hidden commands appear in the help");
    // docs/reference/cli records the text of each command.
    insta::assert_snapshot!("help", stead(&["--help"]).stdout);
}

/// Each file under `commands/` defines the command of the same name.
#[test]
fn each_command_file_defines_a_command() {
    fn visit(dir: &Path, words: &[&str]) -> usize {
        let mut count = 0;
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap().replace('_', "-");
            // Some files only hold code that several commands share.
            let is_shared = fs::read_to_string(&path).is_ok_and(|source| !source.contains(" Run for "));
            if name == "mod" || is_shared {
                continue;
            }
            let words = [words, &[&name]].concat();
            let result = stead(&[&words[..], &["--help"]].concat());
            let usage = format!("Usage: stead {}", words.join(" "));
            assert!(result.stdout.contains(&usage), "{}: no such command\n{}", path.display(), result.stderr);
            count += 1;
            if path.is_dir() {
                count += visit(&path, &words);
            }
        }
        count
    }
    let commands = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/commands");
    assert!(visit(&commands, &[]) >= 34);
}

#[test]
fn usage_mistakes_exit_with_2() {
    for (args, want) in [
        (&["frobnicate"][..], "unrecognized subcommand"),
        (&[], "Usage: stead"),
        (&["image"], "Usage: stead image"),
        (&["up"], "no clusters exist"),
        (&["status", "No_Such"], "cluster name \"No_Such\" must contain only"),
        (&["image", "show", "../x"], "image name \"../x\" must contain only"),
        (&["image", "rm", "_"], "image name \"_\""),
        (&["cluster", "scale", "demo", "0"], "0 is not in 1..=1000"),
        (&["up", "a.yaml", "--all"], "cannot be used with"),
        (&["up", "--unit"], "--all"),
        (&["up", "r.yaml", "--unit"], "--all"),
        (&["down", "--all"], "--keep-disks"),
        (&["net", "fault", "lab", "node1:lan"], "--delay"),
        (&["net", "trace", "lab", "node1"], "<TO>"),
        (&["net", "capture", "lab"], "<LINK|FILTER>"),
        (&["exec", "demo", "node1", "-e", "X", "true"], "expected KEY=VALUE"),
        (&["node", "reboot", "demo", "node1", "--image", "x", "--no-wait"], "cannot be used with"),
        (&["cluster", "serve", "rack.yaml", "--proxy-dhcp", "eth0"], "--tftp"),
        (&["fleet", "rebalance", "--window", "6-8"], "a range of two times of day"),
        (&["fleet", "rebalance", "--window", "06:00-06:00"], "starts and ends at the same time"),
        (&["fleet", "rebalance", "--no-wait"], "--window"),
        (&["fleet", "plan", "--remote", "../x"], "must contain only"),
        (&["fleet", "plan", "--remote", "a", "--cluster", "b"], "cannot be used with"),
        (&["fleet", "plan", "--snapshot", "a", "--cluster", "b"], "cannot be used with"),
        (&["fleet", "place"], "<NAME>"),
        (&["fleet", "place", "a", "-c", "memory"], "expected KEY=VALUE"),
        (&["fleet", "place", "a", "-d", "size=1GiB"], "expected DEVICE,KEY=VALUE"),
        (&["fleet", "scriptlet", "--install", "--remove"], "cannot be used with"),
        (&["fleet", "evacuate"], "<MEMBER>"),
        (&["fleet", "upgrade"], "--reboot"),
        (&["fleet", "upgrade", "--image", "base"], "--cluster"),
        (&["fleet", "sysctl"], "Usage: stead fleet sysctl"),
        (&["fleet", "channel", "set", "a b", "x"], "a channel name may contain only"),
        (&["fleet", "channel", "sync"], "--from"),
        (&["fleet", "health", "--watch", "0"], "0 is not in 1.."),
        (&["fleet", "frontend", "haproxy"], "--address"),
        (&["fleet", "frontend", "nginx", "--address", "10.0.0.9/24"], "keepalived, haproxy"),
        (&["fleet", "provision"], "<INSTANCE>"),
        (&["fleet", "provision", "web1", "--again"], "--bootstrap"),
        (&["fleet", "provision", "web1", "--", "-v"], "--ansible"),
        (&["fleet", "health", "--metrics", "--json"], "cannot be used with"),
        (&["net", "switch", "run", "lan", "--size", "1"], "1 is not in 2..=512"),
        (&["net", "switch", "fault", "lan", "1"], "--delay"),
        (&["net", "switch", "fault", "lan", "1", "--up", "--down"], "cannot be used with"),
        (&["net", "switch", "fault", "lan", "1", "--delay", "20"], "expected a duration with a unit"),
        (&["net", "switch", "fault", "lan", "1", "--loss", "101%"], "101% is not between"),
        (&["net", "switch", "fault", "lan", "1", "--rate", "fast"], "expected a bit rate"),
    ] {
        let result = stead(args);
        assert!(result.code == 2 && result.stdout.is_empty(), "{args:?}: {}", result.code);
        assert!(result.stderr.contains(want), "{args:?}: {}", result.stderr);
    }
}

/// The plan shows values as unknown if only a server could supply them.
#[test]
fn a_plan_from_a_snapshot_needs_no_server() {
    let member = |name: &str| {
        format!(
            r#"{{"name": "{name}", "architectures": ["x86_64"], "state": "online", "schedulable": "all",
                "memory_mib": 8192, "cpu_milli": 4000}}"#
        )
    };
    let instance = |name: &str, size: &str| {
        format!(
            r#"{{"workload": {{"id": {{"project": "default", "name": "{name}"}}, "kind": "container", "architecture": "x86_64",
                "limits": {{"memory_mib": 2048}}}},
                "member": "node1", "running": true, "migration": "stopped", "size_mib": {size}, "terraform": true}}"#
        )
    };
    let sandbox = Sandbox::new();
    sandbox.file(
        "lab.json",
        format!(
            r#"{{"members": [{}, {}], "instances": [{}, {}]}}"#,
            member("node1"),
            member("node2"),
            instance("db1", "null"),
            instance("db2", "null")
        ),
    );
    let result = sandbox.run(&["fleet", "plan", "--snapshot", "lab.json"]);
    assert_eq!(result.code, 0, "{}", result.stderr);
    assert_eq!(
        result.stdout,
        "INSTANCE  FROM   TO     COPIES   IMBALANCE     WHY\n\
         db1       node1  node2  unknown  2.00 -> 1.00  balance\n\n\
         Terraform manages db1: if the Terraform configuration sets a target, the next apply may destroy and \
         recreate a moved instance; set user.stead.pin in that configuration to prevent the move\n\
         1 move; imbalance 2.00 -> 1.00 (lower bound 1.00)\n"
    );
    assert!(result.stderr.starts_with("this plan is offline"), "{}", result.stderr);
}

#[test]
fn a_plan_shows_what_its_extra_moves_achieve() {
    let member = |name: &str| {
        serde_json::json!({ "name": name, "architectures": ["x86_64"], "state": "online", "schedulable": "all",
            "memory_mib": 8192, "cpu_milli": 4000 })
    };
    // Memory is the most used resource and is even. CPU is not.
    let instances = [("a", "node1", 2000), ("b", "node1", 2000), ("c", "node2", 100), ("d", "node2", 100)].map(
        |(name, member, cpu_milli)| {
            serde_json::json!({ "workload": { "id": { "project": "default", "name": name }, "kind": "container",
                "architecture": "x86_64", "limits": { "memory_mib": 2048, "cpu_milli": cpu_milli } },
                "member": member, "running": true, "migration": "stopped", "size_mib": 100 })
        },
    );
    let sandbox = Sandbox::new();
    let snapshot =
        serde_json::json!({ "members": [member("node1"), member("node2")], "instances": instances });
    sandbox.file("lab.json", snapshot.to_string());
    let even = sandbox.run(&["fleet", "plan", "--snapshot", "lab.json"]).stdout;
    assert!(even.contains("\n2 moves; "), "{even}");
    assert!(even.contains("\npeak load 50% -> 50%; `--objective peak` reaches 50% with 0 moves"), "{even}");
    let peak = sandbox.run(&["fleet", "plan", "--snapshot", "lab.json", "--objective", "peak"]).stdout;
    assert_eq!(peak, "nothing to move; imbalance 1.00\n");
}

/// Checks the message and exit code 2 for bad input to each command, as text and as JSON.
#[test]
fn bad_input_exits_with_2() {
    let sandbox = Sandbox::new();
    sandbox.cluster("demo", 2);
    sandbox.file("bytes.yaml", [0xff, 0xfe, 0x00]);
    sandbox.file("list.yaml", "name: [\n");
    sandbox.file("key.yaml", "name: demo\nimage: x\nnodes: 3\nnetwrks: []\n");
    sandbox.file("nodes.yaml", "name: demo\nimage: x\nnodes: many\n");
    sandbox.file("empty.yaml", "");
    sandbox.file("name.yaml", "name: ../../etc\nimage: x\nnodes: 1\n");
    sandbox.file("size.yaml", "name: demo\nimage: x\nnodes: 1\nmachine: { memory: lots }\n");
    sandbox.file("image.yaml", "name: new\nimage: nosuch\nnodes: 1\n");
    sandbox.file("policy.yaml", "wieght: 3\n");
    sandbox.file("modules.config", "CONFIG_MODULES=y\n");
    let mut listed = String::new();
    for args in [
        &["up", "nosuch.yaml"][..],
        &["up", "bytes.yaml"],
        &["up", "list.yaml"],
        &["up", "key.yaml"],
        &["up", "nodes.yaml"],
        &["up", "empty.yaml"],
        &["up", "name.yaml"],
        &["up", "size.yaml"],
        &["up", "image.yaml"],
        &["up", "--dry-run", "image.yaml"],
        &["image", "build", "nosuch.yaml"],
        &["image", "build", "list.yaml"],
        &["image", "build", "--dry-run", "key.yaml"],
        &["image", "show", "nosuch"],
        &["image", "rm", "nosuch"],
        &["image", "load", "demo", "nosuch.tar"],
        &["image", "load", "demo", "empty.yaml"],
        &["image", "load", "demo", "app:1"],
        &["image", "export", "nosuch"],
        &["image", "disk", "nosuch"],
        &["image", "iso", "nosuch"],
        &["image", "pxe", "nosuch"],
        &["image", "import-linuxkit", "nosuch.yml"],
        &["image", "import-linuxkit", "key.yaml"],
        &["image", "push", "nosuch", "localhost:1/app:1"],
        &["image", "push", "empty.yaml", "localhost:1/app:1"],
        &["image", "push", "nosuch", "localhost:1/app"],
        &["cluster", "serve", "nosuch.yaml"],
        &["cluster", "serve", "key.yaml"],
        &["cluster", "serve", "image.yaml"],
        &["cluster", "serve", "."],
        &["kubernetes", "kubeconfig", "nosuch"],
        &["kubernetes", "kubeconfig", "demo"],
        &["kubernetes", "token", "demo"],
        &["status", "nosuch"],
        &["down", "nosuch"],
        &["cluster", "scale", "nosuch", "3"],
        &["cluster", "scale", "demo", "3", "--role", "router"],
        &["up", "--from", "nosuch"],
        &["cluster", "save", "nosuch", "file"],
        &["cluster", "save", "demo", "key.yaml"],
        &["net", "graph", "nosuch"],
        &["net", "trace", "demo", "node1", "node9"],
        &["net", "fault", "demo", "node9:lan", "--down"],
        &["net", "fault", "demo", "node1:eth7", "--down"],
        &["net", "capture", "demo", "node9:lan"],
        &["node", "cp", "-", "demo/:/etc"],
        &["node", "cp", "demo/:/etc", "-"],
        &["env", "nosuch"],
        &["env", "--unset", "nosuch"],
        &["env", "demo"],
        &["shell", "nosuch"],
        &["exec", "nosuch", "node1", "true"],
        &["exec", "demo", "node9", "true"],
        &["shell", "demo", "node9"],
        &["logs", "demo", "node9"],
        &["node", "console", "demo", "node9"],
        &["node", "reboot", "demo", "node9"],
        &["node", "cp", "demo/node9:/etc/hostname", "."],
        &["node", "cp", "demo/node1:etc", "."],
        &["node", "cp", "No_Such/node1:/etc", "."],
        &["node", "cp", "a", "b"],
        &["node", "cp", "demo/node1:/a", "demo/node2:/b"],
        &["machine", "supervise", "nosuch.json"],
        &["machine", "run", "nosuch"],
        &["machine", "run", "empty.yaml", "--cpus", "0"],
        &["machine", "run", "empty.yaml", "--memory", "101%"],
        &["machine", "run", "empty.yaml", "--memory", "1e9GiB"],
        &["machine", "run", "empty.yaml", "--backend", "namespace"],
        &["machine", "run", "empty.yaml", "--disk", "nosuch.img"],
        &["machine", "run", "empty.yaml", "--nic", "nosuch"],
        &["machine", "run", "empty.yaml", "--disk", "empty.yaml:byte=10MiB/s"],
        &["machine", "run", "empty.yaml", "--nic", "user:rx=fast"],
        &["machine", "run", "empty.yaml", "--rng", "some"],
        &["machine", "run", "empty.yaml", "--jail=root"],
        &["machine", "adjust", "web"],
        &["machine", "run", "empty.yaml", "--nic", "none", "--publish", "8080:80"],
        &["machine", "run", "--spec", "key.yaml"],
        &["machine", "run", "-d", "empty.yaml"],
        &["machine", "run", "empty.yaml", "--keep", "kept"],
        &["machine", "start", "nosuch"],
        &["machine", "stop", "nosuch"],
        &["machine", "rm", "nosuch"],
        &["machine", "exec", "nosuch", "true"],
        &["machine", "cp", "nosuch:/etc", "."],
        &["machine", "cp", "a", "b"],
        &["machine", "ssh-config", "nosuch"],
        &["network", "run", "empty.yaml"],
        &["net", "switch", "run", "empty.yaml"],
        &["net", "switch", "run", "nosuch/lan"],
        &["net", "switch", "status", "nosuch"],
        &["net", "switch", "fault", "nosuch", "1", "--down"],
        &["image", "kernel", "check", "nosuch"],
        &["image", "kernel", "check", "key.yaml"],
        &["image", "kernel", "check", "demo/node9"],
        &["image", "kernel", "diff", "empty.yaml", "no such"],
        &["image", "kernel", "build", "--config", "nosuch"],
        &["image", "kernel", "build", "--config", "modules.config"],
        &["image", "kernel", "build", "--suite", "no such"],
        &["image", "kernel", "config", "--config", "key.yaml"],
        &["one", "frobnicate"],
        &["one", "install", "--remotes", "nosuch"],
        &["fleet", "plan", "--remote", "nosuch"],
        &["fleet", "plan", "--cluster", "nosuch"],
        &["fleet", "plan", "--cluster", "demo"],
        &["fleet", "plan", "--socket", "nosuch.socket"],
        &["fleet", "plan", "--policy", "nosuch.yaml"],
        &["fleet", "plan", "--policy", "policy.yaml"],
        &["fleet", "plan", "--snapshot", "nosuch.json"],
        &["fleet", "plan", "--snapshot", "key.yaml"],
        &["fleet", "rebalance", "--remote", "nosuch"],
        &["fleet", "snapshot", "--remote", "nosuch"],
        &["fleet", "health", "--remote", "nosuch"],
        &["fleet", "health", "--socket", "nosuch.socket"],
        &["fleet", "evacuate", "node1", "--remote", "nosuch"],
        &["fleet", "restore", "node1", "--policy", "policy.yaml"],
        &["fleet", "frontend", "haproxy", "--address", "10.0.0.9/24", "--remote", "nosuch"],
        &["fleet", "provision", "web1", "--remote", "nosuch"],
        &["fleet", "provision", "web1", "--bootstrap", "nosuch.sh"],
        &["fleet", "provision", "web1", "--ssh-key", "empty.yaml"],
        &["fleet", "provision", "web1", "--ansible", "nosuch.yml"],
        &["fleet", "upgrade", "--reboot", "--cluster", "nosuch"],
        &["fleet", "upgrade-engine", "--image", "nosuch", "--cluster", "demo"],
        &["fleet", "upgrade-engine", "--run", "true", "--remote", "nosuch"],
        &["fleet", "backup", "--remote", "nosuch"],
        &["fleet", "recover", "--cluster", "nosuch"],
        &["fleet", "scriptlet", "--remote", "nosuch"],
        &["fleet", "sysctl", "status", "--remote", "nosuch"],
        &["fleet", "channel", "status", "--cluster", "nosuch"],
        &["fleet", "place", "a", "-c", "limits.memory=lots"],
        &["fleet", "place", "a", "-d", "root,size=big"],
        &["fleet", "trust", "lab", "--token", "nosuch"],
        &["fleet", "trust", "lab", "--token", "/dev/null"],
        &["fleet", "trust", "lab", "--token", "empty.yaml"],
        &["fleet", "trust", "lab", "--token", "policy.yaml"],
        &["fleet", "forget", "nosuch"],
        &["tool", "man", "empty.yaml"],
    ] {
        let result = sandbox.run(args);
        assert_eq!((result.code, result.stdout.as_str()), (2, ""), "{args:?}: {}", result.stderr);
        assert!(result.stderr.starts_with("error: "), "{args:?}: {}", result.stderr);
        let root = sandbox.0.path().to_str().unwrap();
        listed.push_str(&format!(
            "$ stead {}\n{}\n",
            args.join(" "),
            result.stderr.replace(root, "/tmp/place")
        ));
        // The JSON form carries the same message.
        let takes_json = sandbox.run(&[args, &["--json"]].concat());
        if !takes_json.stderr.contains("unexpected argument") && !args.contains(&"exec") && args[0] != "one" {
            assert_eq!((takes_json.code, takes_json.stdout.as_str()), (2, ""), "{args:?}");
            let object: Value = serde_json::from_str(&takes_json.stderr).unwrap();
            assert_eq!(object["error"]["kind"], "bad-input", "{args:?}");
            assert_eq!(object["error"]["exit_code"], 2, "{args:?}");
            let text = result.stderr.split("\nhint: ").next().unwrap();
            let message = object["error"]["message"].as_str().unwrap();
            // A usage line repeats the flags that were given.
            let expected = format!("error: {message}");
            assert_eq!(text.trim_end().replace(" --json", ""), expected.replace(" --json", ""), "{args:?}");
        }
    }
    insta::assert_snapshot!("bad_input", listed);
}

/// The request is valid but the cluster is not up, so this is not bad input.
#[test]
fn stopped_cluster_fails_with_1_and_a_hint() {
    let sandbox = Sandbox::new();
    sandbox.cluster("demo", 2);
    for args in [
        &["exec", "demo", "node1", "true"][..],
        &["shell", "demo"],
        &["logs", "demo", "node1"],
        &["node", "reboot", "demo", "node2"],
        &["node", "cp", "demo/node1:/etc/hostname", "."],
    ] {
        let result = sandbox.run(args);
        assert_eq!(result.code, 1, "{args:?}: {}", result.stderr);
        assert!(result.stderr.contains("\nhint: run `stead up "), "{args:?}: {}", result.stderr);
    }
}

#[test]
fn usage_errors_are_json_with_the_json_flag() {
    for args in [
        &["status", "No_Such", "--json"][..],
        &["up", "--json"],
        &["cluster", "scale", "--json", "demo", "0"],
    ] {
        let result = stead(args);
        assert_eq!((result.code, result.stdout.as_str()), (2, ""), "{args:?}");
        let object: Value = serde_json::from_str(&result.stderr).unwrap();
        assert_eq!(object["error"]["kind"], "bad-input", "{args:?}");
        assert!(!object["error"]["message"].as_str().unwrap().starts_with("error:"), "{args:?}");
    }
    // A flag after `--` belongs to the remote command.
    let result = stead(&["exec", "No_Such", "node1", "--", "list", "--json"]);
    assert!(result.code == 2 && result.stderr.starts_with("error: "), "{}", result.stderr);
}

#[test]
fn schemas_completions_and_man_pages_are_generated() {
    for of in ["recipe", "cluster", "node", "manifest"] {
        let schema: Value = serde_json::from_str(&stead(&["tool", "schema", of]).stdout).unwrap();
        assert!(schema["properties"].is_object(), "{of}");
    }
    for shell in ["bash", "zsh", "fish"] {
        let text = stead(&["tool", "completions", shell]).stdout;
        assert!(text.contains("rebalance") && text.contains("if-exists"), "{shell}");
        assert!(!text.contains("ssh-server"), "{shell}");
    }
    let sandbox = Sandbox::new();
    assert_eq!(sandbox.run(&["tool", "man", "pages/here"]).code, 0);
    let page = |name: &str| fs::read_to_string(sandbox.path("cwd/pages/here").join(name)).unwrap();
    assert!(page("stead-up.1").contains("cluster") && page("stead-image-build.1").contains("recipe"));
    assert!(page("stead.1").contains("stead\\-fleet(1)"));
}

#[test]
fn an_empty_host_is_no_error() {
    assert_eq!(stead(&["ls", "--json"]).stdout, "[]\n");
    assert_eq!(stead(&["machine", "ls", "--json"]).stdout, "[]\n");
    assert_eq!(stead(&["image", "ls", "--json"]).stdout, "[]\n");
    let result = stead(&["fleet", "remotes"]);
    assert!(result.code == 0 && result.stdout.starts_with("NAME"), "{}", result.stderr);
    assert_eq!(stead(&["down", "nosuch", "--if-exists"]).code, 0);
}

#[test]
fn kernels_are_judged_by_their_configuration() {
    let sandbox = Sandbox::new();
    sandbox.file("small", "CONFIG_NF_TABLES=m\nCONFIG_NF_TABLES_IPV4=y\n# CONFIG_IP_VS is not set\n");
    sandbox.file("more", "CONFIG_NF_TABLES=y\n");
    let result = sandbox.run(&["image", "kernel", "check", "small", "--for", "proxy-nftables"]);
    insta::assert_snapshot!(format!("{}{}", result.stdout, result.code));
    // Without --for, missing options are not an error.
    assert_eq!(sandbox.run(&["image", "kernel", "check", "small"]).code, 0);
    let found: Value =
        serde_json::from_str(&sandbox.run(&["image", "kernel", "check", "small", "--json"]).stdout).unwrap();
    let ipvs = found.as_array().unwrap().iter().find(|f| f["option"] == "IP_VS").unwrap();
    assert_eq!((&ipvs["purpose"], &ipvs["found"]), (&"proxy-ipvs".into(), &"not set".into()));
    let result = sandbox.run(&["image", "kernel", "diff", "small", "more"]);
    insta::assert_snapshot!(format!("{}{}", result.stdout, result.code));
    let result = sandbox.run(&["image", "kernel", "merge", "small", "more"]);
    insta::assert_snapshot!(format!("{}{}", result.stderr, result.stdout));
}

#[test]
fn state_directory_comes_from_flag_or_environment() {
    let sandbox = Sandbox::new();
    sandbox.cluster("demo", 2);
    assert!(sandbox.run(&["ls"]).stdout.contains("demo"));
    assert!(sandbox.run(&["--state-dir", "../state", "ls"]).stdout.contains("demo"));
    assert!(!sandbox.run(&["ls", "--state-dir", "elsewhere"]).stdout.contains("demo"));
}
