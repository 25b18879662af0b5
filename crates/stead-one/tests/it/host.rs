//! An OpenNebula test host with a fake engine and real disks, loop devices and mounts.

use std::{
    fs, io,
    io::Read,
    path::{Path, PathBuf},
};
use stead_incus::{Dialect, Endpoint};
use stead_one::{Context, log::ScriptStatus, scripts};
use stead_testkit::{
    fake::{Fake, FakeBuilder},
    host::{Scratch, run},
};

/// A VM document with one device of every kind. The hostile-input tests replace each of its values in turn.
pub const VM: &str = "<VM><ID>7</ID><NAME>web</NAME><DEPLOY_ID>one-7</DEPLOY_ID><TEMPLATE><CPU>0.5</CPU><VCPU>1</VCPU>\
<MEMORY>64</MEMORY><VMID>7</VMID><OS><BOOT>disk0</BOOT></OS>\
<DISK><DISK_ID>0</DISK_ID><DISK_TYPE>FILE</DISK_TYPE><TYPE>FILE</TYPE><DRIVER>raw</DRIVER><FORMAT>raw</FORMAT>\
<TARGET>vda</TARGET><CLONE>YES</CLONE><SIZE>4</SIZE><ORIGINAL_SIZE>4</ORIGINAL_SIZE><SOURCE>/x/datastores/1/image</SOURCE>\
<DATASTORE_ID>1</DATASTORE_ID><CACHE>none</CACHE><READONLY>NO</READONLY><TOTAL_IOPS_SEC>100</TOTAL_IOPS_SEC></DISK>\
<DISK><DISK_ID>2</DISK_ID><TYPE>fs</TYPE><FS>ext4</FS><SIZE>4</SIZE><TARGET>/data</TARGET></DISK>\
<NIC><NIC_ID>0</NIC_ID><BRIDGE>br0</BRIDGE><MAC>02:00:c0:a8:00:01</MAC><TARGET>one-7-0</TARGET><VN_MAD>bridge</VN_MAD>\
<IP>10.0.0.7</IP><INBOUND_AVG_BW>1000</INBOUND_AVG_BW></NIC>\
<CONTEXT><DISK_ID>1</DISK_ID><TARGET>hda</TARGET><START_SCRIPT>true</START_SCRIPT></CONTEXT>\
<GRAPHICS><TYPE>vnc</TYPE><LISTEN>127.0.0.1</LISTEN><PASSWD>secret</PASSWD><COMMAND>/bin/sh</COMMAND></GRAPHICS>\
<NUMA_NODE><CPUS>0</CPUS></NUMA_NODE><RAW><TYPE>lxd</TYPE><DATA>\"user.mine\": \"1\"</DATA></RAW></TEMPLATE>\
<USER_TEMPLATE><LXD_PROFILE>default</LXD_PROFILE><LXD_SECURITY_PRIVILEGED>false</LXD_SECURITY_PRIVILEGED>\
<LXD_SECURITY_NESTING>false</LXD_SECURITY_NESTING></USER_TEMPLATE><HISTORY_RECORDS><HISTORY><OID>7</OID><SEQ>0</SEQ>\
<HOSTNAME>host1</HOSTNAME><DS_ID>0</DS_ID><VM_MAD>lxd</VM_MAD></HISTORY></HISTORY_RECORDS></VM>";

pub struct Host {
    pub dir: Scratch,
    pub context: Context,
    pub fake: Fake,
    neighbour: Vec<u8>,
}

pub struct ScriptOutput {
    pub status: ScriptStatus,
    pub stdout: String,
    pub stderr: String,
}

impl Host {
    pub fn new() -> Self {
        Self::with(|| Fake::server(Dialect::Incus))
    }
    pub fn with(engine: fn() -> FakeBuilder) -> Self {
        // Scripts block the test thread, so run the fake engine on its own thread for the rest of the test.
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                sender.send(engine().pool_driver("dir").start()).unwrap();
                std::future::pending::<()>().await;
            });
        });
        let fake = receiver.recv().unwrap();
        let Endpoint::Unix(socket) = fake.endpoint() else {
            unreachable!("the fake listens on a unix socket")
        };
        let dir = Scratch::new("stead-one-hostile");
        for directory in ["remotes/etc/vmm/incus", "ds/0/7", "ds/0/8", "ds/1"] {
            fs::create_dir_all(dir.join(directory)).unwrap();
        }
        let rc =
            format!(":socket: {}\n:datastore_location: {}\n", socket.display(), dir.join("ds").display());
        fs::write(dir.join("remotes/etc/vmm/incus/lxdrc"), rc).unwrap();
        for disk in ["ds/0/7/disk.0", "ds/0/7/disk.1", "ds/0/8/disk.0", "ds/1/image", "ds/1/others"] {
            let path = dir.join(disk);
            fs::File::create(&path).unwrap().set_len(4 << 20).unwrap();
            run("mkfs.ext4", &["-qF", path.to_str().unwrap()]);
        }
        fs::File::create(dir.join("ds/0/7/disk.2")).unwrap().set_len(4 << 20).unwrap();
        let context = Context {
            script_path: Some(dir.join("remotes/vmm/incus/deploy")),
            program: "/bin/false".into(),
            run: dir.join("run"),
            sys: "/sys".into(),
            user: None,
            ssh_agent: None,
        };
        let neighbour = fs::read(dir.join("ds/0/8/disk.0")).unwrap();
        Self { dir, context, fake, neighbour }
    }
    fn canary(&self) -> PathBuf {
        self.dir.join("canary")
    }
    /// Returns values that attempt shell injection, path traversal or log forgery.
    pub fn payloads(&self) -> Vec<String> {
        let canary = self.canary().display().to_string();
        vec![
            format!("$(touch {canary}) `touch {canary}`; touch {canary} #"),
            format!("'\" | touch {canary} \" '"),
            "../8/disk.0".to_owned(),
            "/../../../ds/0/8/disk.0".to_owned(),
            format!("x\nERROR: forged: line\n{}\r\u{85}\u{202e}\u{1b}[2J", "y".repeat(10_000)),
            "-oProxyCommand=touch".to_owned(),
        ]
    }
    /// Runs a script and asserts that it ran no shell command, forged no log line and touched no other VM's files.
    #[track_caller]
    pub fn run(&self, script: &str, arguments: &[&str], stdin: impl Read) -> ScriptOutput {
        let arguments: Vec<String> = arguments.iter().map(|a| (*a).to_owned()).collect();
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let status = scripts::run_named(script, &arguments, &self.context, stdin, &mut stdout, &mut stderr);
        let (stdout, stderr) = (String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap());
        let shown: Vec<String> = arguments.iter().map(|a| a.chars().take(80).collect()).collect();
        let case = format!("{script} {shown:?}:\n{stdout}\n{stderr}");
        assert!(!self.canary().exists(), "input was executed by a shell: {case}");
        let mut lines = stderr.split('\n').peekable();
        let mut failed = false;
        while let Some(line) = lines.next() {
            if line == "ERROR MESSAGE --8<------" {
                lines.next();
                assert_eq!(lines.next(), Some("ERROR MESSAGE ------>8--"), "{case}");
                continue;
            }
            let is_log_line =
                ["INFO", "ERROR", "DEBUG"].iter().any(|l| line.starts_with(&format!("{l}: {script}: ")));
            failed |= line.starts_with(&format!("ERROR: {script}: "));
            assert!(
                is_log_line || (line.is_empty() && lines.peek().is_none()),
                "forged log line {line:?} in {case}"
            );
            assert!(!line.chars().any(char::is_control), "{case}");
            assert!(line.len() < 20_000, "{case}");
        }
        match status {
            ScriptStatus::Failure => {
                assert!(
                    failed
                        && stderr.contains("ERROR MESSAGE --8<------\n")
                            == (self.context.failure_format() == stead_one::log::FailureFormat::Markers),
                    "the script failed without an error message: {case}"
                );
                assert_eq!(stdout, "", "{case}");
            }
            ScriptStatus::Success => {}
        }
        self.assert_only_own_files_used(&case);
        ScriptOutput { status, stdout, stderr }
    }
    /// Asserts that only this VM's files are attached to loop devices, and that the other VM's disk is unchanged.
    #[track_caller]
    fn assert_only_own_files_used(&self, case: &str) {
        for entry in fs::read_dir("/sys/block").unwrap().flatten() {
            if let Ok(file) = fs::read_to_string(entry.path().join("loop/backing_file"))
                && Path::new(file.trim()).starts_with(&*self.dir)
            {
                assert!(
                    Path::new(file.trim()).starts_with(self.dir.join("ds/0/7")),
                    "{file} does not belong to the VM but is attached to a loop device: {case}"
                );
            }
        }
        assert!(
            fs::read(self.dir.join("ds/0/8/disk.0")).unwrap() == self.neighbour,
            "another VM's disk was modified: {case}"
        );
    }
    pub fn cancel_vm(&self) {
        let cancelled = self.run("cancel", &["one-7", "host", "7", "host"], io::empty());
        assert_eq!(cancelled.status, ScriptStatus::Success, "{}", cancelled.stderr);
    }
}
impl Drop for Host {
    fn drop(&mut self) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let cancel = ["one-7", "host", "7", "host"].map(str::to_owned);
        scripts::run_named("cancel", &cancel, &self.context, io::empty(), &mut out, &mut err);
    }
}
