//! Tests a recipe's programs, built with the real Go toolchain or copied from directories.
//!
//! Tests that need a Go module proxy are skipped if it is unreachable. Downloads are covered by the unit tests in
//! `programs` and by the command-line tests.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};
use stead_core::Failure;
use stead_image::{BuildOutcome, BuildRequest, ImageError, Progress, Store, build, plan};
use stead_spec::GoVersion;
use stead_testkit::{
    skip::{Skip, require_programs, skip},
    stead_test,
};

const SQUASHFS: [&str; 2] = ["mksquashfs", "unsquashfs"];
const WITH_GO: [&str; 3] = ["mksquashfs", "unsquashfs", "go"];

/// A Go program that prints the name it was invoked as and its version.
const MAIN: &str = "package main\n\nimport (\n\t\"os\"\n\t\"path/filepath\"\n\n\t\"example.com/multi/internal/words\"\n)\n\n\
    var version = \"none\"\n\nfunc main() { print(words.Join(filepath.Base(os.Args[0]), version)) }\n";
const WORDS: &str = "package words\n\nfunc Join(a, b string) string { return a + \" \" + b + \"\\n\" }\n";

struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let fixture = Self { dir: tempfile::tempdir().unwrap() };
        let mut builder = tar::Builder::new(Vec::new());
        for path in ["etc/os-release", "usr/bin/sh"] {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o755);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(2);
            builder.append_data(&mut header, path, &b"#!"[..]).unwrap();
        }
        fixture.write("base.tar", builder.into_inner().unwrap());
        let mut elf = vec![0; 64];
        elf[..6].copy_from_slice(b"\x7fELF\x02\x01");
        elf[0x12] = crate::ELF_MACHINE;
        fixture.write("stead-node", elf);
        fixture.write("multi/go.mod", "module example.com/multi\n\ngo 1.21\n");
        fixture.write("multi/main.go", MAIN);
        fixture.write("multi/internal/words/words.go", WORDS);
        fixture
    }
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }
    fn program(&self, name: &str, contents: impl AsRef<[u8]>) {
        self.write(name, contents);
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    fn recipe(&self, programs: &str) {
        self.write("t.yaml", format!("name: t\nbase: {{tar: base.tar}}\nprograms:\n{programs}"));
    }
    fn request(&self) -> BuildRequest {
        BuildRequest::new(self.path("t.yaml"), self.path("stead-node"))
    }
    fn store(&self, name: &str) -> Store {
        Store::open(&self.path(name)).unwrap()
    }
    fn build(&self, store: &Store) -> Result<BuildOutcome, ImageError> {
        build(store, &self.request(), &mut |_| ())
    }
    fn error(&self, programs: &str) -> ImageError {
        self.recipe(programs);
        self.build(&self.store("s")).unwrap_err()
    }
}

fn rebuilt_steps(outcome: &BuildOutcome) -> Vec<&str> {
    outcome.steps.iter().filter(|s| !s.cached).map(|s| s.step.as_str()).collect()
}

fn layer(store: &Store, outcome: &BuildOutcome) -> PathBuf {
    let layer = outcome.manifest.layers.iter().find(|l| l.name == "programs").unwrap();
    store.blob(&layer.artifact.digest)
}

fn unpacked(squashfs: &Path, to: &Path) {
    let out = Command::new("unsquashfs").args(["-no-progress", "-d"]).arg(to).arg(squashfs).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

/// Prints the version of the C library that it was compiled against, and calls another library.
const CGO: &str = "package main\n\n// #cgo LDFLAGS: -lacl\n// #include <features.h>\n// #include <sys/acl.h>\nimport \"C\"\n\n\
    func main() { println(C.__GLIBC__, C.__GLIBC_MINOR__, C.acl_init(1) != nil) }\n";

#[stead_test(host, programs("go", "gcc", "mmdebstrap", "mksquashfs", "unsquashfs"), long)]
fn a_cgo_program_is_built_against_the_suite_of_its_image() {
    let fixture = Fixture::new();
    fixture.write("acl/go.mod", "module example.com/acl\n\ngo 1.21\n");
    fixture.write("acl/main.go", CGO);
    let programs = "- go: {dir: acl, packages: [{path: ., name: acl}], cgo: [libacl1-dev]}\n  to: /opt\n";
    fixture.recipe(programs);
    let refused = fixture.build(&fixture.store("tar")).unwrap_err();
    assert!(refused.to_string().contains("requires a recipe with a Debian base"), "{refused}");

    let build_for = |suite: &str, store: &str| {
        let base = format!("{{debian: {{suite: {suite}, packages: [libacl1]}}}}");
        fixture.write("t.yaml", format!("name: t\nbase: {base}\nprograms:\n{programs}"));
        let (store, root) = (fixture.store(store), fixture.path(&format!("root-{store}")));
        let built = fixture.build(&store).unwrap();
        unpacked(&layer(&store, &built), &root);
        (store.blob(&built.manifest.layers[0].artifact.digest), root)
    };
    for (suite, expected, loader) in
        [("bookworm", "2 36 true\n", "lib"), ("trixie", "2 41 true\n", "usr/lib")]
    {
        let (base, root) = build_for(suite, suite);
        let libraries = root.join("base");
        unpacked(&base, &libraries);
        let directory = libraries.join(loader).join(format!("{}-linux-gnu", std::env::consts::ARCH));
        let is_loader = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with("ld-linux");
        let loader =
            fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).find(is_loader).unwrap();
        let output = Command::new(loader)
            .arg("--library-path")
            .arg(&directory)
            .arg(root.join("opt/acl"))
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), expected);
    }
    let program = |root: PathBuf| fs::read(root.join("opt/acl")).unwrap();
    assert!(
        program(build_for("trixie", "again").1) == program(fixture.path("root-trixie")),
        "the builds differ"
    );
}

#[stead_test(files)]
fn a_go_module_becomes_a_layer_with_all_names_of_its_program() {
    require_programs(&WITH_GO);
    let fixture = Fixture::new();
    let recipe = "- go:\n    dir: multi\n    packages: [{path: ., name: control, links: [api, etcd]}]\n    \
        variables: {main.version: v1.2.3}\n  to: /opt/bin\n";
    fixture.recipe(recipe);
    let (one, two) = (fixture.store("one"), fixture.store("two"));
    let steps: Vec<(String, bool)> = plan(&one, &fixture.request())
        .unwrap()
        .steps
        .into_iter()
        .filter(|s| s.name.starts_with("programs"))
        .map(|s| (format!("{}: {} {}", s.name, s.what, s.argv.join(" ")), s.cached))
        .collect();
    let argv = "go build -mod=readonly -trimpath -buildvcs=false -v -gcflags=all=-dwarf=false -ldflags=-s -w -buildid= -X main.version=v1.2.3 -o PROGRAM -- .";
    let first = (format!("programs:multi: build 1 program from Go module multi {argv}"), false);
    assert_eq!(steps, [first, ("programs: pack the programs ".into(), false)]);

    let first = fixture.build(&one).unwrap();
    let names: Vec<&str> = first.manifest.layers.iter().map(|l| l.name.as_str()).collect();
    assert_eq!(names, ["base", "programs", "files"]);
    assert_eq!(first.warnings, Vec::<String>::new());
    let root = fixture.path("root");
    unpacked(&layer(&one, &first), &root);
    for name in ["control", "api", "etcd"] {
        let out = Command::new(root.join("opt/bin").join(name)).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&out.stderr), format!("{name} v1.2.3\n"));
    }
    let meta = fs::symlink_metadata(root.join("opt/bin/control")).unwrap();
    assert_eq!(meta.permissions().mode() & 0o7777, 0o755);
    assert_eq!(fs::read_link(root.join("opt/bin/api")).unwrap(), Path::new("control"));

    // Building the module from another directory gives the same layer.
    fs::rename(fixture.path("multi"), fixture.path("moved")).unwrap();
    fixture.recipe(&recipe.replace("dir: multi", "dir: moved"));
    let second = fixture.build(&two).unwrap();
    assert_eq!(layer(&two, &second).file_name(), layer(&one, &first).file_name());

    // A second build is fully cached. Renaming a link only repacks the layer, but changing the source recompiles.
    assert_eq!(rebuilt_steps(&fixture.build(&two).unwrap()), Vec::<&str>::new());
    assert!(plan(&two, &fixture.request()).unwrap().is_done());
    fixture.recipe(&recipe.replace("dir: multi", "dir: moved").replace("etcd", "scheduler"));
    assert_eq!(rebuilt_steps(&fixture.build(&two).unwrap()), ["programs"]);
    fixture.write("moved/internal/words/words.go", WORDS.replace("\" \"", "\"-\""));
    assert_eq!(rebuilt_steps(&fixture.build(&two).unwrap()), ["programs:moved", "programs"]);
    // Garbage collection keeps the cached steps.
    two.gc(&Default::default()).unwrap();
    assert_eq!(rebuilt_steps(&fixture.build(&two).unwrap()), Vec::<&str>::new());
}

#[stead_test(files)]
fn go_module_errors_are_explained() {
    require_programs(&WITH_GO);
    let fixture = Fixture::new();
    let go = |keys: &str| format!("- go: {{dir: multi, {keys}}}\n");
    let fails_with = |programs: &str, expected: &str| {
        let e = fixture.error(programs);
        let chain = stead_os::chain(&e).to_string();
        assert!(e.is_bad_input() && chain.contains(expected), "{programs}: {chain}");
    };
    fixture.write("multi/cmd/broken/main.go", "package main\n\nfunc main() { x := 1 }\n");
    fails_with(
        &go("packages: [./cmd/broken]"),
        "cannot build Go package example.com/multi/cmd/broken: cmd/broken/main.go:3:15: declared and not used: x",
    );
    fails_with(&go("packages: [./cmd/none]"), "cannot build Go package ./cmd/none: ");
    fails_with(&go("packages: [./internal/words]"), "not a main package");
    fails_with(
        &go("packages: [.], variables: {main.v: {version_of: a.b/c}}"),
        "go.mod does not specify a version of a.b/c",
    );
    fails_with("- go: {dir: nowhere, packages: [.]}\n", "not a directory");
    fails_with(
        "- go: {module: a.b/c, version: v1.0.0, packages: [.]}\n",
        "go mod download -json a.b/c@v1.0.0",
    );

    fixture.write("multi/go.mod", "module example.com/multi\ngo 1.21\nrequire a.b/c v1.0.0\n");
    fails_with(&go("packages: [.]"), "go.sum is missing");
    fixture.write("multi/go.sum", "");
    fixture.write("multi/cmd/needs/main.go", "package main\n\nimport _ \"a.b/c\"\n\nfunc main() {}\n");
    fails_with(&go("packages: [./cmd/needs]"), "go mod tidy");
    fixture.write("multi/go.mod", "module example.com/multi\ngo 1.21\nreplace a.b/c => ../c\n");
    fails_with(&go("packages: [.]"), "a.b/c is replaced by ../c, which is outside the module's directory");
    fixture.write("multi/go.mod", "module example.com/multi\ngo 1.21\n");
    std::os::unix::fs::symlink("/etc/hostname", fixture.path("multi/l")).unwrap();
    fails_with(&go("packages: [.]"), "symlinks are not allowed");
    fs::remove_file(fixture.path("multi/l")).unwrap();

    // An outdated Go is a host problem, not bad input. Planning already detects it.
    fixture.write("multi/go.mod", "module example.com/multi\ngo 1.999\n");
    fixture.recipe(&go("packages: [.]"));
    let e = plan(&fixture.store("s"), &fixture.request()).unwrap_err();
    assert!(
        matches!(&e, ImageError::ToolTooOld { needed, .. } if needed == "1.999") && !e.is_bad_input(),
        "{e}"
    );
}

/// Go and its children are interrupted when another step fails.
#[stead_test(files)]
fn failed_base_cancels_the_go_build() {
    require_programs(&WITH_GO);
    let fixture = Fixture::new();
    // Compiling this many functions takes a while, whereas the base fails immediately.
    let many: String =
        (0..200_000).map(|n| format!("func F{n}(x int) int {{ return x*{n} + F0(x) }}\n")).collect();
    fixture.write("multi/big/big.go", format!("package big\n\n{many}"));
    fixture.write(
        "multi/main.go",
        "package main\n\nimport \"example.com/multi/big\"\n\nfunc main() { println(big.F1(1)) }\n",
    );
    fixture.write("base.tar", "no tar");
    fixture.recipe("- go: {dir: multi, packages: [.]}\n");
    let (mut started, mut done) = (false, false);
    let result = build(&fixture.store("s"), &fixture.request(), &mut |p| match p {
        Progress::Started { step, .. } => started |= step == "programs:multi",
        Progress::Done(report) => done |= report.step == "programs:multi",
        _ => {}
    });
    let e = result.unwrap_err();
    assert!(stead_os::chain(&e).to_string().contains("base.tar"), "{e}");
    assert!(started && !done, "the Go build was not interrupted");
}

#[stead_test(files)]
fn programs_of_a_path_are_checked() {
    require_programs(&SQUASHFS);
    let fixture = Fixture::new();
    fixture.program("bin/script", "#!/bin/sh\n");
    fixture.program("bin/python", "#!/usr/bin/python9 -u\n");
    fixture.write("bin/README", "not a program\n");
    fixture.recipe("- {path: bin}\n- {path: bin, members: [script], to: /opt/x}\n- {path: bin/script, name: other, links: [o]}\n");
    let store = fixture.store("s");
    let outcome = fixture.build(&store).unwrap();
    assert_eq!(
        outcome.warnings,
        ["/usr/local/bin/python will not run: it requires /usr/bin/python9, which is not in the image"]
    );
    let root = fixture.path("root");
    unpacked(&layer(&store, &outcome), &root);
    let names = |dir: &str| {
        let mut names: Vec<String> = fs::read_dir(root.join(dir))
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    };
    assert_eq!(names("usr/local/bin"), ["o", "other", "python", "script"]);
    assert_eq!(names("opt/x"), ["script"]);
    let again = fixture.build(&store).unwrap();
    assert_eq!(
        (rebuilt_steps(&again), again.warnings.len()),
        (Vec::new(), 1),
        "a cached build must repeat the warning"
    );

    let fails_with = |programs: &str, expected: &str| {
        let e = fixture.error(programs);
        assert!(e.is_bad_input() && e.to_string().contains(expected), "{programs}: {e}");
    };
    fails_with("- {path: nowhere}\n", "does not exist");
    fails_with("- {path: bin, members: [none]}\n", "listed in \"members\" but is not a regular file");
    fails_with("- {path: bin/README}\n", "not a 64-bit ELF executable or a script");
    fails_with(
        "- {path: bin}\n- {path: bin/script, name: python}\n",
        "more than one program is installed as /usr/local/bin/python",
    );
    let mut elf = vec![0; 64];
    elf[..6].copy_from_slice(b"\x7fELF\x02\x01");
    elf[0x12] = 243;
    fixture.program("riscv/x", &elf);
    fails_with("- {path: riscv}\n", "built for another architecture");
    fs::create_dir(fixture.path("empty")).unwrap();
    fails_with("- {path: empty}\n", "contains no executable files");
}

#[stead_test(files)]
fn an_instance_has_its_programs_in_its_root() {
    require_programs(&SQUASHFS);
    let fixture = Fixture::new();
    fixture.program("bin/tool", "#!/bin/sh\n");
    fixture.program("bin/snake", "#!/usr/bin/python9\n");
    fixture.recipe("- {path: bin}\n");
    let text = fs::read_to_string(fixture.path("t.yaml")).unwrap();
    fixture.write("t.yaml", text.replace("name: t\n", "name: t\nkind: instance\n"));
    let store = fixture.store("s");
    let outcome = fixture.build(&store).unwrap();
    let root = fixture.path("root");
    unpacked(&store.blob(&outcome.manifest.instance.as_ref().unwrap().rootfs.digest), &root);
    assert_eq!(fs::read_to_string(root.join("usr/local/bin/tool")).unwrap(), "#!/bin/sh\n");
    // This base has no /bin symlink, so the shell exists only in /usr/bin.
    assert_eq!(outcome.warnings.len(), 2, "{:?}", outcome.warnings);
    fs::write(fixture.path("bin/tool"), "#!/usr/bin/sh\n").unwrap();
    let outcome = fixture.build(&store).unwrap();
    assert_eq!(outcome.warnings.len(), 1, "{:?}", outcome.warnings);
}

/// Checks that the shipped recipes match their go.mod files, and can be built with the Go version that `stead doctor`
/// requires.
#[stead_test(files)]
fn shipped_recipes_agree_with_their_modules() {
    let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../images");
    let text = fs::read_to_string(images.join("kubernetes/go.mod")).unwrap();
    let module = stead_image::programs::gomod::parse(&text);
    let needed: GoVersion = stead_spec::go::MIN_FOR_BUILT_IN_RECIPES.parse().unwrap();
    for name in ["containerd", "kubernetes", "pause", "toolbox"] {
        let text = fs::read_to_string(images.join(name).join("go.mod")).unwrap();
        assert!(stead_image::programs::gomod::parse(&text).go.unwrap() <= needed, "{name}");
    }
    // Each Kubernetes staging module must be v0.X.Y for Kubernetes v1.X.Y.
    let version = &module.require["k8s.io/kubernetes"];
    let expected = format!("v0.{}", version.strip_prefix("v1.").unwrap());
    assert!(module.replace.len() > 30);
    for (part, (by, of)) in &module.replace {
        assert!(
            part == by && of.as_ref() == Some(&expected),
            "{part} => {by} {of:?} does not match Kubernetes {version}"
        );
    }
    require_programs(&["go"]);
    let fixture = Fixture::new();
    let pause = BuildRequest::new(images.join("pause.yaml"), fixture.path("stead-node"));
    let container = build(&fixture.store("s"), &pause, &mut |_| ()).unwrap().manifest.container.unwrap();
    assert_eq!(container.names, ["localhost/pause:1"]);
    let request = BuildRequest::new(images.join("kubernetes-node.yaml"), fixture.path("stead-node"));
    match plan(&fixture.store("s"), &request) {
        Err(ImageError::ToolTooOld { found, .. }) => skip(Skip::Other(format!("Go {found} is too old"))),
        planned => {
            let steps = planned.unwrap().steps;
            let argv = steps.iter().find(|s| s.name == "programs:kubernetes").unwrap().argv.join(" ");
            assert!(argv.contains(&format!("version.gitVersion={version} ")), "{argv}");
        }
    }
}

/// The module and its dependencies come from the proxy and are pinned by checksums.
#[stead_test(files)]
fn a_published_module_is_built_as_it_was_pinned() {
    require_programs(&WITH_GO);
    const MODULE: &str = "rsc.io/quote";
    let download = Command::new("go")
        .args(["mod", "download", "-json", "rsc.io/quote@v1.5.2"])
        .current_dir("/")
        .output()
        .unwrap();
    if !download.status.success() {
        skip(Skip::Unreachable("the Go module proxy".into()));
    }
    let fixture = Fixture::new();
    // rsc.io/quote has no usable main package, so build a local module that depends on it.
    fixture.write("dep/go.mod", "module example.com/dep\n\ngo 1.21\n\nrequire rsc.io/quote v1.5.2\n\nrequire (\n\t\
        golang.org/x/text v0.0.0-20170915032832-14c0d48ead0c // indirect\n\trsc.io/sampler v1.3.0 // indirect\n)\n");
    let sums = "golang.org/x/text v0.0.0-20170915032832-14c0d48ead0c h1:qgOY6WgZOaTkIIMiVjBQcw93ERBE4m30iBm00nkL0i8=\n\
        golang.org/x/text v0.0.0-20170915032832-14c0d48ead0c/go.mod h1:NqM8EUOU14njkJ3fqMW+pc6Ldnwhi/IjpwHt7yyuwOQ=\n\
        rsc.io/quote v1.5.2 h1:w5fcysjrx7yqtD/aO+QwRjYZOKnaM9Uh2b40tElTs3Y=\n\
        rsc.io/quote v1.5.2/go.mod h1:LzX7hefJvL54yjefDEDHNONDjII0t9xZLPXsUe+TKr0=\n\
        rsc.io/sampler v1.3.0 h1:7uVkIFmeBqHfdjD+gZwtXXI+RODJ2Wc4O7MPEh/QiW4=\n\
        rsc.io/sampler v1.3.0/go.mod h1:T1hPZKmBbMNahiBKFy5HrXp6adAjACjK9JXDnKaTXpA=\n";
    fixture.write("dep/go.sum", sums);
    fixture.write(
        "dep/main.go",
        "package main\n\nimport \"rsc.io/quote\"\n\nvar of string\n\nfunc main() { print(of, quote.Go()) }\n",
    );
    fixture.recipe("- go: {dir: dep, packages: [.], variables: {main.of: {version_of: rsc.io/quote}}}\n");
    let store = fixture.store("one");
    let first = fixture.build(&store).unwrap();
    let root = fixture.path("root");
    unpacked(&layer(&store, &first), &root);
    let stderr = Command::new(root.join("usr/local/bin/dep")).output().unwrap().stderr;
    assert!(
        String::from_utf8_lossy(&stderr).starts_with("v1.5.2Don't communicate"),
        "{}",
        String::from_utf8_lossy(&stderr)
    );
    let two = fixture.store("two");
    assert_eq!(layer(&two, &fixture.build(&two).unwrap()).file_name(), layer(&store, &first).file_name());

    fixture.write("dep/go.sum", sums.replace("h1:w5fcysjrx7", "h1:x5fcysjrx7"));
    let e = fixture.build(&store).unwrap_err();
    assert!(e.is_bad_input() && e.to_string().contains("does not match go.sum"), "{e}");
    let other = format!(
        "- go: {{module: {MODULE}, version: v1.5.2, sum: \"h1:{}=\", packages: [.]}}\n",
        "A".repeat(43)
    );
    let e = fixture.error(&other);
    assert!(e.is_bad_input() && e.to_string().contains("has sum h1:w5fcysjrx7yqtD/"), "{e}");
}

#[stead_test(files)]
fn progress_is_reported_while_go_compiles() {
    require_programs(&WITH_GO);
    let fixture = Fixture::new();
    fixture.recipe("- go: {dir: multi, packages: [.]}\n");
    // Add a unique constant, so that Go's build cache cannot have the package.
    let nonce = format!("{:?}", std::time::SystemTime::now());
    fixture.write("multi/internal/words/words.go", format!("{WORDS}\nconst Nonce = {nonce:?}\n"));
    let mut notes = Vec::new();
    let store = fixture.store("s");
    build(&store, &fixture.request(), &mut |p| {
        if let Progress::Note { step, text } = p {
            notes.push(format!("{step}: {text}"));
        }
    })
    .unwrap();
    let compiled =
        |n: &String| n.starts_with("programs:multi: .: compiled example.com/multi/internal/words (");
    assert!(notes.iter().any(compiled), "{notes:?}");
    assert_eq!(notes.last().unwrap(), "programs:multi: verifying the Go modules");
}
