//! Compares a Kubernetes cluster of three nodes with one that kind creates.

use crate::bench::{
    Bench, host,
    measure::{median, output, seconds},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::{Context, Result};
use std::{env, fs, path::Path, process::Command, thread::sleep, time::Duration};
use stead_os::command::find;

/// Each figure's name, unit and bounds, in the order of [`life_cycle`].
const FIGURES: [(&str, &str, Bounds); 3] = [
    ("3 Kubernetes nodes until DNS answers", "s", Bounds::limit(0.45).goal(0.25)),
    ("their idle memory", "MiB", Bounds::limit(0.9).goal(0.7)),
    ("loading a 200 MB image into them", "s", Bounds::limit(1.0)),
];
const IMAGE_BYTES: u64 = 200_000_000;
/// How long a new cluster takes to become idle.
const SETTLING: Duration = Duration::from_secs(30);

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
    bench.image("kubernetes-node")?;
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let archive = super::image_load::random_image(bench, dir.path(), IMAGE_BYTES)?;
    let stead = Stead(bench, bench.cluster(NAME, FILE)?);
    let kind = Kind::new(dir.path())?;
    // A first start pulls kind's node image and warms the page cache.
    for tool in [&stead as &dyn Tool, &kind] {
        tool.create().and_then(|()| tool.delete())?;
    }
    let mut runs = Vec::new();
    for run in 1..=bench.slow_runs() {
        let pair = [life_cycle(&stead, &archive)?, life_cycle(&kind, &archive)?];
        eprintln!("bench:   run {run}: {:.1?}, kind {:.1?}", pair[0], pair[1]);
        runs.push(pair);
    }
    let rows = FIGURES.into_iter().enumerate().map(|(figure, (name, unit, bounds))| {
        let [ours, theirs] = [0, 1].map(|tool| median(runs.iter().map(|pair| pair[tool][figure]).collect()));
        Row::against(name, unit, ours, theirs, bounds)
    });
    Ok(rows.collect())
}

/// Measures each of [`FIGURES`] once.
fn life_cycle(tool: &dyn Tool, archive: &Path) -> Result<[f64; 3]> {
    let empty = host::unreclaimable_mib()?;
    let ready = seconds(|| tool.create().and_then(|()| await_dns(tool)))?;
    sleep(SETTLING);
    let memory = host::unreclaimable_mib()? - empty;
    let load = seconds(|| tool.load(archive))?;
    tool.delete()?;
    Ok([ready, memory, load])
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
