//! Runs the commands of the README and the tutorials as they are written, on real engines.
//!
//! Each page runs in one shell, with its own state directory, in a network namespace that has only a loopback interface.

use super::{
    repository::{assert_no_problems, markdown_files, read},
    transcript::{Run, Step, steps},
};
use crate::common::World;
use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};
use stead_testkit::{binaries, stead_test};

const README: &str = "README.md";
const TEST_CLUSTER: &str = "docs/getting-started/test-cluster.md";
const KUBERNETES: &str = "docs/getting-started/kubernetes.md";
const OPERATE_A_CLUSTER: &str = "docs/getting-started/operate-a-cluster.md";

const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

const PRELUDE: &str = r#"
ip link set lo up || exit
set -o pipefail
shopt -s nullglob
# The real sudo would drop STEAD_STATE_DIR.
sudo() { "$@"; }
# Clusters that remain after a failure are reachable only from inside these namespaces.
clean_up() {
  for cluster in "$STEAD_STATE_DIR"/clusters/*; do
    stead status "${cluster##*/}" -v
    tail -n 20 "$cluster"/nodes/*/console.log </dev/null
    stead down "${cluster##*/}"
  done
}
trap 'clean_up >&2' EXIT
"#;

struct Shell<'w> {
    world: &'w World,
    directory: PathBuf,
    bash: Child,
    exit_codes: BufReader<ChildStdout>,
}

impl<'w> Shell<'w> {
    fn start(world: &'w World) -> Self {
        let directory = world.state.join("home");
        fs::create_dir(&directory).unwrap();
        let programs = Path::new(binaries::stead()).parent().unwrap();
        let mut bash = Command::new("unshare")
            .args(["--net", "--mount", "bash", "--norc"])
            .env_clear()
            .env("PATH", format!("{}:{}", programs.display(), env::var("PATH").unwrap()))
            .env("HOME", &directory)
            .env("STEAD_STATE_DIR", &world.state)
            .current_dir(&directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        bash.stdin.as_ref().unwrap().write_all(PRELUDE.as_bytes()).unwrap();
        let exit_codes = BufReader::new(bash.stdout.take().unwrap());
        Self { world, directory, bash, exit_codes }
    }

    /// Returns a command's exit code, and its stdout and stderr as one text.
    fn execute(&mut self, command: &str) -> (i32, String) {
        fs::write(self.world.state.join("command"), command).unwrap();
        let line = r#"source "$STEAD_STATE_DIR/command" </dev/null &>"$STEAD_STATE_DIR/output"; echo $?"#;
        writeln!(self.bash.stdin.as_ref().unwrap(), "{line}").unwrap();
        let mut exit_code = String::new();
        self.exit_codes.read_line(&mut exit_code).unwrap();
        let output = fs::read(self.world.state.join("output")).unwrap();
        (exit_code.trim().parse().expect("the shell exited"), String::from_utf8_lossy(&output).into_owned())
    }

    fn run(&mut self, run: &Run) -> Result<(), String> {
        println!("$ {}", run.command);
        let start = Instant::now();
        loop {
            let (exit_code, output) = self.execute(&run.command);
            let result = run.check(exit_code, &output);
            if result.is_ok() || !run.retry || start.elapsed() > RETRY_TIMEOUT {
                println!("{output}[{:.1?}]", start.elapsed());
                return result;
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }
}

impl Drop for Shell<'_> {
    fn drop(&mut self) {
        // This closes the shell's input first, so that it runs its trap and exits.
        let _ = self.bash.wait();
    }
}

fn run_page(path: &str) {
    let images: &[&str] =
        if path == KUBERNETES { &["kubernetes-node"] } else { &["incus-node", "debian-12"] };
    let world = World::new(images);
    let mut shell = Shell::start(&world);
    for step in steps(&read(path)).unwrap() {
        match step {
            Step::Write { name, text } => fs::write(shell.directory.join(name), text).unwrap(),
            Step::Run(run) => {
                shell.run(&run).unwrap_or_else(|e| panic!("{path}:{}: {}: {e}", run.line, run.command))
            }
        }
    }
}

#[test]
fn every_tutorial_has_a_test_and_valid_steps() {
    let mut tutorials = markdown_files();
    tutorials.retain(|path| path.starts_with("docs/getting-started/"));
    assert_eq!(tutorials, [KUBERNETES, OPERATE_A_CLUSTER, TEST_CLUSTER]);
    let problems =
        [README, KUBERNETES, TEST_CLUSTER, OPERATE_A_CLUSTER].map(|path| match steps(&read(path)) {
            Ok(steps) => steps.is_empty().then(|| format!("{path}: no command is run")),
            Err(e) => Some(format!("{path}: {e}")),
        });
    assert_no_problems(&problems.into_iter().flatten().collect::<Vec<_>>());
}

// A cluster name can be used only once per host, and two pages use the default name.
#[stead_test(engine, programs("incus", "unshare", "nft"), uses(DevCluster))]
fn readme_runs_as_written() {
    run_page(README);
}

#[stead_test(engine, programs("incus", "unshare", "nft"), uses(DevCluster))]
fn test_cluster_tutorial_runs_as_written() {
    run_page(TEST_CLUSTER);
}

#[stead_test(engine, programs("unshare"), uses(Kubernetes), long)]
fn kubernetes_tutorial_runs_as_written() {
    run_page(KUBERNETES);
}

#[stead_test(engine, programs("jq", "unshare", "nft"))]
fn operating_tutorial_runs_as_written() {
    run_page(OPERATE_A_CLUSTER);
}
