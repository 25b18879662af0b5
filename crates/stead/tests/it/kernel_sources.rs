//! Tests kernel patches and sources with a tiny source tree, whose "kernel" is an ELF header followed by its C files.

use crate::common::{CommandOutput, decode_output};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::{MetadataExt, symlink},
    path::PathBuf,
    process::{Child, Command, Stdio},
};
use stead_testkit::{binaries, skip::require_programs, stead_test};

/// The targets that Stead uses. Like kbuild, it refuses to build from a configured tree.
const MAKEFILE: &str = "\
allnoconfig:
\ttest ! -e .config
\tcp $(KCONFIG_ALLCONFIG) $(O)/.config
bzImage:
\t! grep error src/*.c
\ttest ! -e src/stop -o -e $(O)/stopped || { touch $(O)/stopped; kill -9 $$PPID; }
\tmkdir -p $(O)/arch/x86/boot $(O)/include/config
\tcat header src/*.c >$(O)/arch/x86/boot/bzImage
\techo 6.0.0-stead >$(O)/include/config/kernel.release
\ttouch $(O)/modules.builtin $(O)/modules.builtin.modinfo
mrproper:
\trm -f .config src/generated.c
";

/// Returns the smallest ELF file with a PVH entry point.
fn elf_header() -> Vec<u8> {
    let mut elf = b"\x7fELF\x02\x01".to_vec();
    elf.resize(120, 0);
    // One program header at offset 64, of type PT_NOTE, with 20 bytes at offset 120.
    for (at, byte) in [(0x20, 64), (0x36, 56), (0x38, 1), (64, 4), (72, 120), (96, 20)] {
        elf[at] = byte;
    }
    [&elf[..], b"\x04\0\0\0\x04\0\0\0\x12\0\0\0Xen\0\0\0\0\x01"].concat()
}

fn diff(file: &str, old: &str, new: &str) -> String {
    format!("--- a/{file}\n+++ b/{file}\n@@ -1 +1 @@\n-{old}\n+{new}\n")
}

/// A working directory with the source tree `linux` and the state directory `state`.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new() -> Self {
        require_programs(&["make", "gcc", "flex", "bison", "bc", "patch", "depmod", "mksquashfs"]);
        let fixture = Self(tempfile::tempdir().unwrap());
        fixture.write("linux/Makefile", MAKEFILE);
        fixture.write("linux/Kconfig", "");
        fixture.write("linux/header", elf_header());
        fixture.write("linux/src/a.c", "one\n");
        symlink("a.c", fixture.path("linux/src/link")).unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), contents).unwrap();
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(self.0.path()).output();
        let output = decode_output(output.unwrap());
        assert_eq!(output.code, 0, "{script}: {output:?}");
        output.stdout
    }

    /// Returns a listing that changes if anything under `linux` is written, linked or removed.
    fn fingerprint(&self) -> String {
        self.sh("find linux -printf '%p %m %n %T@ %C@\n' | sort")
    }

    fn stead(&self, args: &str) -> CommandOutput {
        let mut command = Command::new(binaries::stead());
        command.args(["--state-dir", "state"]).args(args.split_whitespace()).current_dir(self.0.path());
        command.env("CURL_CA_BUNDLE", self.path("server.crt")).env("no_proxy", "*");
        decode_output(command.stdin(Stdio::null()).output().unwrap())
    }

    #[track_caller]
    fn json(&self, args: &str) -> Value {
        let output = self.stead(&format!("{args} --json"));
        assert_eq!(output.code, 0, "{args}: {output:?}");
        serde_json::from_str(&output.stdout).unwrap()
    }

    /// Builds a kernel and returns the text of the C files that it was built from.
    #[track_caller]
    fn build(&self, args: &str) -> String {
        let built = self.json(&format!("image kernel build {args}"));
        let kernel = fs::read(self.0.path().join(built["paths"]["vmlinux"].as_str().unwrap())).unwrap();
        String::from_utf8(kernel[elf_header().len()..].to_vec()).unwrap()
    }

    #[track_caller]
    fn is_cached(&self, args: &str) -> bool {
        self.json(&format!("image kernel build --dry-run {args}")).as_array().unwrap().last().unwrap()["cached"]
            == true
    }

    /// Asserts that a build fails with this exit code and message, and leaves no tree of its own in the store.
    #[track_caller]
    fn fails(&self, args: &str, code: i32, expected: &str) {
        let output = self.stead(&format!("image kernel build {args}"));
        assert!(output.code == code && output.stderr.contains(expected), "{args}: {output:?}");
        assert_eq!(self.sh("find . -path '*/images/tmp/*' -o -path '*/kernels/build-*'"), "", "{args}");
    }
}

#[stead_test(files)]
fn patches_and_source_contents_are_the_cache_key() {
    let f = Fixture::new();
    f.write("1.patch", diff("src/a.c", "one", "two"));
    f.write("2.patch", diff("src/a.c", "two", "three"));
    let before = f.fingerprint();
    assert_eq!(f.build("--source linux"), "one\n");
    assert!(!f.is_cached("--source linux --patch 1.patch"));
    assert_eq!(f.build("--source linux --patch 1.patch --patch 2.patch"), "three\n");
    assert_eq!(f.fingerprint(), before);

    // Names, timestamps, the umask and compression do not count.
    f.sh("cp -r linux copy; chmod -R go= copy; mkdir all; cp 1.patch all; gzip <2.patch >all/2.patch");
    assert!(f.is_cached("--source copy --patch all"));
    f.write("2.patch", diff("src/a.c", "two", "four"));
    assert_eq!(f.build("--source linux --patch 1.patch --patch 2.patch"), "four\n");
    f.write("linux/src/a.c", "1\n");
    assert_eq!(f.build("--source linux"), "1\n");
}

#[stead_test(files)]
fn patches_never_change_the_shared_source() {
    let f = Fixture::new();
    f.sh("tar -czf linux.tar.gz linux; tar -C linux -cf flat.tar .");
    f.write("all/1.patch", diff("src/a.c", "one", "two"));
    f.write("all/2.patch", "diff --git a/header b/header\nold mode 100644\nnew mode 100755\n");
    f.write("all/3.patch", "--- /dev/null\n+++ b/src/b.c\n@@ -0,0 +1 @@\n+new\n");
    assert_eq!(f.build("--source linux.tar.gz --patch all"), "two\nnew\n");
    assert_eq!(f.build("--source linux.tar.gz"), "one\n");
    let header = f.sh("ls state/images/kernels/source-*/header");
    assert_eq!(f.path(header.trim()).metadata().unwrap().mode() & 0o111, 0);
    assert_eq!(f.build("--source flat.tar"), "one\n");
}

#[stead_test(files)]
fn a_failed_patch_is_named_with_its_file() {
    let f = Fixture::new();
    f.write("good.patch", diff("src/a.c", "one", "two"));
    let before = f.fingerprint();
    for (patch, expected) in [
        (diff("src/a.c", "zero", "three"), "src/a.c: hunk 1 does not match at line 1"),
        (diff("src/a.c", "one", "two"), "src/a.c: the change is already applied"),
        (diff("src/a.c", "two", "three") + &diff("src/z.c", "a", "b"), "src/z.c: no such file in the source"),
        (
            "--- /dev/null\n+++ b/src/a.c\n@@ -0,0 +1 @@\n+new\n".into(),
            "src/a.c: the new file already exists",
        ),
        ("no diff\n".into(), "Only garbage was found"),
    ] {
        f.write("bad.patch", patch);
        let expected = format!("bad.patch does not apply\n  {expected}");
        f.fails("--source linux --patch good.patch --patch bad.patch", 2, &expected);
    }
    assert_eq!(f.fingerprint(), before);
    f.write("bad.patch", diff("src/a.c", "one", "error"));
    f.fails("--source linux --patch bad.patch", 1, "bzImage] Error 1");
}

#[stead_test(files)]
fn an_interrupted_build_resumes_without_patching_again() {
    let f = Fixture::new();
    f.write("linux/src/stop", "");
    f.write("1.patch", diff("src/a.c", "one", "two"));
    assert_eq!(f.stead("image kernel build --source linux --patch 1.patch").code, 1);
    assert_eq!(f.build("--source linux --patch 1.patch"), "two\n");
}

#[stead_test(files)]
fn unusable_sources_are_bad_input() {
    let f = Fixture::new();
    f.sh("tar -cf src.tar linux/src; tar -cz linux | head -c 200 >cut.tar.gz; cp linux/Makefile linux/Kconfig .");
    for (args, expected) in [
        ("--source missing", "missing: No such file"),
        ("--source linux/src", "src: not a Linux source tree"),
        ("--source src.tar", "src.tar: not a Linux source tree"),
        ("--source cut.tar.gz", "truncated"),
        ("--source linux/header", "cannot use archive"),
        ("--source .", "contains the image store"),
        ("--source linux --patch missing", "missing: No such file"),
        ("--source linux --suite sid", "cannot be used with"),
        ("--source linux --sha256 00", "only if --source is a URL"),
        ("--source https://localhost/linux.tar", "requires a checksum"),
        ("--source https://localhost/linux.tar --sha256 00", "hexadecimal digits"),
    ] {
        f.fails(args, 2, expected);
    }
}

#[stead_test(files, programs("git"))]
fn dirty_and_configured_trees_are_built_as_they_are() {
    let f = Fixture::new();
    f.write("linux/.config", "CONFIG_A=y\n");
    f.write("linux/src/generated.c", "stale\n");
    let before = f.fingerprint();
    assert_eq!(f.build("--source linux"), "one\n");
    assert_eq!(f.fingerprint(), before);

    f.write("linux/.gitignore", ".config\ngenerated.c\n");
    f.write("linux/src/deleted.c", "deleted\n");
    f.sh("cd linux; git init -q; git add .; rm src/deleted.c; echo edited >src/a.c; echo untracked >src/b.c");
    let before = f.fingerprint();
    assert_eq!(f.build("--source linux"), "edited\nuntracked\n");
    assert_eq!(f.fingerprint(), before);
    f.sh("cd linux; git add .; echo again >src/generated.c");
    assert!(f.is_cached("--source linux"));
}

#[stead_test(files)]
fn inherited_paths_are_relative_to_the_parent_recipe() {
    let f = Fixture::new();
    f.write("parent/fix.patch", diff("src/a.c", "one", "two"));
    f.write("child/deep/fix.patch", diff("src/a.c", "two", "three"));
    f.write("parent/root.tar", "");
    let kernel = "kernel: {build: minimal, source: ../linux, patches: [fix.patch]}";
    f.write("parent/r.yaml", format!("name: p\nbase: {{tar: root.tar}}\n{kernel}\n"));
    f.write("child/deep/r.yaml", "name: c\nextends: ../../parent/r.yaml\nkernel: {patches: [fix.patch]}\n");
    let kernel_step = || {
        let plan = f.json("image build --dry-run child/deep/r.yaml");
        plan["steps"].as_array().unwrap().iter().find(|step| step["name"] == "kernel").unwrap().clone()
    };
    let step = kernel_step();
    assert!(step["cached"] == false && step["what"].to_string().contains("linux with 2 patches"), "{step}");
    assert_eq!(f.build("--source linux --patch parent/fix.patch --patch child/deep/fix.patch"), "three\n");
    assert_eq!(kernel_step()["cached"], true);
}

/// An HTTPS server that is stopped when it is dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[stead_test(files, programs("curl", "openssl"))]
fn a_download_is_verified_and_fetched_once() {
    let f = Fixture::new();
    f.write("1.patch", diff("src/a.c", "one", "two"));
    f.sh("openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key -x509 -days 2 \
          -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1 -out server.crt");
    let sha256 = &f.sh("tar -cJf linux.tar.xz linux; sha256sum linux.tar.xz")[..64];
    let mut serve = Command::new("openssl");
    serve.args("s_server -WWW -accept 127.0.0.1:0 -cert server.crt -key server.key".split(' '));
    serve.current_dir(f.0.path()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut server = Server(serve.spawn().unwrap());
    let mut lines = BufReader::new(server.0.stdout.take().unwrap()).lines();
    let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("ACCEPT ")?.to_owned())).unwrap();
    let source = format!("--source https://{address}/linux.tar.xz --sha256");
    f.fails(&format!("{source} {}", "0".repeat(64)), 2, "checksum mismatch");
    assert_eq!(f.build(&format!("{source} {sha256}")), "one\n");
    drop(server);
    assert_eq!(f.build(&format!("{source} {sha256} --patch 1.patch")), "two\n");
    assert!(f.is_cached("--source linux.tar.xz"));
}
