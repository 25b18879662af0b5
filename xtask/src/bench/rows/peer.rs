//! Compares a Kubernetes cluster of three nodes with one that kind creates, over its whole life cycle.
//!
//! Without `kind` on the PATH, the baseline is Stead with `bootstrap: kubeadm`, and no goal applies.

use crate::bench::{
    Bench, host,
    measure::{median, output, seconds},
    row::Row,
    stead::{Cluster, needs_root},
};
use anyhow::{Context, Result};
use std::{
    env, fs,
    io::{self, Read},
    path::{Path, PathBuf},
    process::Command,
    thread::sleep,
    time::Duration,
};
use stead_os::command::find;

/// Each figure's name, its unit, and its maximum ratio to kind's, in the order of [`life_cycle`].
const FIGURES: [(&str, &str, Option<f64>); 5] = [
    ("3 nodes until DNS answers", "s", Some(0.25)),
    ("idle memory", "MiB", Some(0.7)),
    ("idle CPU usage", "%", None),
    ("loading a 200 MB image", "s", None),
    ("teardown", "s", None),
];
const IMAGE_BYTES: u64 = 200_000_000;
/// How long a new cluster takes to become idle. Usage is then measured over [`SAMPLE_PERIOD`].
const SETTLING: Duration = Duration::from_secs(30);
const SAMPLE_PERIOD: Duration = Duration::from_secs(20);

const NAME: &str = "bench-peer";
/// The nodes have disks, because those of kind also keep etcd and their images on disk.
const FILE: &str = "image: kubernetes-node\nnodes: 3\nmachine:\n  backend: namespace\n  \
                    disks: [{name: data, size: 8GiB, role: data}]\n";
const KIND_FILE: &str = "kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\n\
                         nodes: [{role: control-plane}, {role: worker}, {role: worker}]\n";
const KIND_NODES: [&str; 3] = ["control-plane", "worker", "worker2"];

/// Asks the DNS server `$1` for the address of its own Service until the response has an answer (RFC 1035, 4.1). It
/// uses only programs that both node images have.
const AWAIT_DNS: &str = r#"until (
  exec 3<>"/dev/udp/$1/53" &&
    printf '\0\1\1\0\0\1\0\0\0\0\0\0\10kube-dns\13kube-system\3svc\7cluster\5local\0\0\1\0\1' >&3 &&
    timeout 0.3 head -c 8 <&3 | od -An -tx1 -j6 | grep -q '00 01'
); do sleep 0.1; done"#;

/// A tool that runs a cluster.
trait Tool {
    fn create(&self) -> Result<()>;
    /// Returns a command that runs its further arguments on a node. Node 0 is the control plane.
    fn exec(&self, node: usize) -> Command;
    /// Loads an image archive into all nodes.
    fn load(&self, archive: &Path) -> Result<()>;
    fn delete(&self) -> Result<()>;
}

struct Stead<'a>(&'a Bench, Cluster<'a>);

impl Tool for Stead<'_> {
    fn create(&self) -> Result<()> {
        self.1.up().map(drop)
    }

    fn exec(&self, node: usize) -> Command {
        self.0.stead(["exec", NAME, &format!("node{}", node + 1), "--"])
    }

    fn load(&self, archive: &Path) -> Result<()> {
        output(self.0.stead(["image", "load", NAME]).arg(archive)).map(drop)
    }

    fn delete(&self) -> Result<()> {
        self.1.down().map(drop)
    }
}

/// kind's cluster, which is deleted when dropped.
struct Kind<'a> {
    /// Holds the configuration and the kubeconfig, so that the user's kubeconfig stays unchanged.
    dir: &'a Path,
    /// The container engine's program.
    provider: String,
}

impl<'a> Kind<'a> {
    const PROVIDER: &'static str = "KIND_EXPERIMENTAL_PROVIDER";

    fn new(dir: &'a Path) -> Result<Self> {
        fs::write(dir.join("kind.yaml"), KIND_FILE)?;
        let default = |_| if find("docker").is_some() { "docker" } else { "podman" }.to_owned();
        let kind = Self { dir, provider: env::var(Self::PROVIDER).unwrap_or_else(default) };
        kind.delete()?;
        Ok(kind)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kind");
        command.args(arguments).args(["--name", NAME]).current_dir(self.dir);
        command.env(Self::PROVIDER, &self.provider).env("KUBECONFIG", self.dir.join("kubeconfig"));
        command
    }
}

impl Tool for Kind<'_> {
    fn create(&self) -> Result<()> {
        let image = env::var("KIND_IMAGE").map(|image| format!("--image={image}"));
        output(self.command(&["create", "cluster", "--config", "kind.yaml"]).args(image)).map(drop)
    }

    fn exec(&self, node: usize) -> Command {
        let mut command = Command::new(&self.provider);
        command.args(["exec", &format!("{NAME}-{}", KIND_NODES[node])]);
        command
    }

    fn load(&self, archive: &Path) -> Result<()> {
        output(self.command(&["load", "image-archive"]).arg(archive)).map(drop)
    }

    fn delete(&self) -> Result<()> {
        output(&mut self.command(&["delete", "cluster"])).map(drop)
    }
}

impl Drop for Kind<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.delete() {
            eprintln!("bench: cannot delete kind's cluster {NAME}: {error:#}");
        }
    }
}

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    bench.image("kubernetes-node")?;
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let archive = random_image(bench, dir.path())?;
    let stead = Stead(bench, bench.cluster(NAME, FILE)?);
    let has_kind = find("kind").is_some();
    let (baseline, peer): (&str, Box<dyn Tool>) = if has_kind {
        ("kind", Box::new(Kind::new(dir.path())?))
    } else {
        eprintln!("bench:   kind is not on the PATH; the baseline is Stead with kubeadm");
        let file = format!("{FILE}kubernetes: {{bootstrap: kubeadm}}\n");
        ("kubeadm", Box::new(Stead(bench, bench.cluster(NAME, &file)?)))
    };
    // A first start pulls kind's node image and warms the page cache.
    for tool in [&stead, &*peer] {
        tool.create().and_then(|()| tool.delete())?;
    }
    let mut runs = Vec::new();
    for run in 1..=bench.slow_runs() {
        let pair = [life_cycle(&stead, &archive)?, life_cycle(&*peer, &archive)?];
        eprintln!("bench:   run {run}: {:.1?}, {baseline} {:.1?}", pair[0], pair[1]);
        runs.push(pair);
    }
    let rows = FIGURES.into_iter().enumerate().map(|(figure, (name, unit, goal))| {
        let [ours, theirs] = [0, 1].map(|tool| median(runs.iter().map(|pair| pair[tool][figure]).collect()));
        let name = format!("{name}, against {baseline}");
        match goal.filter(|_| has_kind) {
            Some(goal) => Row::against(name, unit, ours, theirs, goal),
            None => Row::compared(name, unit, ours, theirs),
        }
    });
    Ok(rows.collect())
}

/// Measures each of [`FIGURES`] once. CPU usage is a percentage of one core.
fn life_cycle(tool: &dyn Tool, archive: &Path) -> Result<[f64; 5]> {
    let empty = host::unreclaimable_mib()?;
    let ready = seconds(|| tool.create().and_then(|()| await_dns(tool)))?;
    sleep(SETTLING);
    let busy = host::busy_ms()?;
    sleep(SAMPLE_PERIOD);
    let cpu = (host::busy_ms()? - busy) / SAMPLE_PERIOD.as_millis() as f64 * 100.0;
    let memory = host::unreclaimable_mib()? - empty;
    Ok([ready, memory, cpu, seconds(|| tool.load(archive))?, seconds(|| tool.delete())?])
}

/// Waits until every node can resolve a name through the Service of CoreDNS.
fn await_dns(tool: &dyn Tool) -> Result<()> {
    let query =
        ["kubectl", "-n", "kube-system", "get", "service/kube-dns", "-o", "jsonpath={.spec.clusterIP}"];
    let address = output(tool.exec(0).args(query))?;
    (0..KIND_NODES.len()).try_for_each(|node| {
        output(tool.exec(node).args(["timeout", "180", "bash", "-c", AWAIT_DNS, "dns", &address])).map(drop)
    })
}

/// Writes the archive of a container image with one incompressible file.
fn random_image(bench: &Bench, dir: &Path) -> Result<PathBuf> {
    fs::create_dir(dir.join("root"))?;
    let mut random = fs::File::open("/dev/urandom")?.take(IMAGE_BYTES);
    io::copy(&mut random, &mut fs::File::create(dir.join("root/data"))?)?;
    let recipe = "name: random\nkind: container\nbase: scratch\noverlays: [root]\n";
    fs::write(dir.join("random.yaml"), recipe)?;
    for arguments in [&["build", "random.yaml"][..], &["export", "random", "-o", "random.tar"]] {
        output(
            bench.stead(["image"]).args(arguments).current_dir(dir).env("STEAD_STATE_DIR", dir.join("state")),
        )?;
    }
    Ok(dir.join("random.tar"))
}
