//! Tests the build script of the `stead` package on a tiny crate, because compiling Stead itself takes too long.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};
use stead_testkit::{released::checkout, root::succeed, stead_test};

const MANIFEST: &str = "[package]\nname = \"tiny\"\nversion = \"1.2.3\"\nedition = \"2024\"\n\
                        build = \"build/main.rs\"\n[workspace]\n";
/// Uses threads, unwinding and libm, which come from different system libraries.
const MAIN: &str = r#"fn main() {
    assert!(std::thread::spawn(|| std::panic::resume_unwind(Box::new(()))).join().is_err());
    assert!((std::env::args().count() as f64).sin() > 0.8);
    print!("{}", env!("STEAD_BUILD_VERSION"));
}"#;

/// A source tree with the same layout as this one, but without .cargo/config.toml.
struct Tree(PathBuf);

impl Tree {
    fn new(top: &Path) -> Self {
        let package = top.join("crates/stead");
        fs::create_dir_all(package.join("src")).unwrap();
        let shared = ["crates/stead/build", "packaging/commit.txt", ".gitattributes"];
        succeed(Command::new("cp").args(["-r", "--parents"]).args(shared).arg(top).current_dir(checkout()));
        // The checkout may itself be a source archive, in which the placeholders are already replaced.
        fs::write(top.join("packaging/commit.txt"), "$Format:%H %ct$\n").unwrap();
        fs::write(package.join("Cargo.toml"), MANIFEST).unwrap();
        fs::write(package.join("src/main.rs"), MAIN).unwrap();
        Self(top.to_owned())
    }

    fn git(&self, arguments: &[&str]) -> String {
        let mut git = Command::new("git");
        git.args(["-c", "user.name=Test", "-c", "user.email=test@example.org"]).args(arguments);
        succeed(git.env("GIT_CONFIG_GLOBAL", "/dev/null").current_dir(&self.0))
    }

    /// Makes a commit and returns the version that a build of it must report.
    fn commit(&self) -> String {
        self.git(&["commit", "--allow-empty", "--message", "Change nothing"]);
        format!("1.2.3 ({})", &self.git(&["rev-parse", "HEAD"])[..12])
    }

    fn binary(&self) -> PathBuf {
        self.0.join("target/debug/tiny")
    }

    /// Builds the program and returns the version that it reports.
    fn version(&self) -> String {
        let mut cargo = Command::new("cargo");
        cargo.args(["build", "--offline", "--target-dir"]).arg(self.0.join("target"));
        succeed(cargo.env("RUSTFLAGS", "").current_dir(self.0.join("crates/stead")));
        succeed(&mut Command::new(self.binary()))
    }
}

#[stead_test(files, programs("git", "readelf"))]
fn binaries_are_static_and_know_their_commit() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::new(&dir.path().join("repository"));
    tree.git(&["init"]);
    tree.git(&["add", "."]);
    assert_eq!(tree.commit(), tree.version());
    let headers = succeed(Command::new("readelf").arg("-l").arg(tree.binary()));
    assert!(headers.contains("EXEC") && !headers.contains("INTERP"), "{headers}");

    let modified = || fs::metadata(tree.binary()).unwrap().modified().unwrap();
    let built = modified();
    tree.version();
    assert_eq!(modified(), built, "an unchanged tree was rebuilt");

    let second = tree.commit();
    tree.git(&["pack-refs", "--all"]);
    assert_eq!(second, tree.version());
    let third = tree.commit();
    assert_eq!(third, tree.version());

    let archive = Tree(dir.path().join("archive"));
    tree.git(&["archive", "--prefix", "archive/", "--output", "../source.tar", "HEAD"]);
    succeed(Command::new("tar").args(["-xf", "source.tar"]).current_dir(dir.path()));
    assert_eq!(third, archive.version());

    tree.git(&["worktree", "add", "../linked"]);
    let linked = Tree(dir.path().join("linked"));
    assert_eq!(linked.commit(), linked.version());

    let copy_in_another_repository = Tree::new(&tree.0.join("vendor"));
    assert_eq!(copy_in_another_repository.version(), "1.2.3 (unknown commit)");
}
