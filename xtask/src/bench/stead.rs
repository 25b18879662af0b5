//! Runs `stead` for the benchmarks, and manages their temporary clusters.

use super::{
    Bench,
    measure::{output, seconds},
};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// A benchmark cluster. It is taken down when dropped.
#[derive(Debug)]
pub struct Cluster<'a> {
    bench: &'a Bench,
    name: &'static str,
    dir: tempfile::TempDir,
}

impl Bench {
    /// Builds a `stead` command that runs in the repository root.
    pub fn stead<I: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = I>) -> Command {
        let mut command = Command::new(&self.stead);
        command.args(args).current_dir(&self.root);
        command
    }

    /// Builds an image, unless it is already up to date.
    pub fn image(&self, name: &str) -> Result<()> {
        output(self.stead(["image", "build"]).arg(self.recipe(name))).map(drop)
    }

    /// Returns the parsed output of `stead image show --json`.
    pub fn show(&self, image: &str) -> Result<Value> {
        let text = output(&mut self.stead(["image", "show", image, "--json"]))?;
        serde_json::from_str(&text).context("stead image show --json printed invalid JSON")
    }

    /// Returns the names and paths of an image's artifacts, such as `vmlinux` and `layer base`.
    pub fn artifacts(&self, image: &str) -> Result<Vec<(String, PathBuf)>> {
        let shown = self.show(image)?;
        let paths = shown["paths"].as_object().context("stead image show --json lists no paths")?;
        Ok(paths
            .iter()
            .filter_map(|(name, path)| Some((name.clone(), PathBuf::from(path.as_str()?))))
            .collect())
    }

    /// Returns the paths of an image's root filesystem layers, lowest first.
    pub fn layers(&self, image: &str) -> Result<Vec<PathBuf>> {
        let shown = self.show(image)?;
        let layers = shown["manifest"]["layers"].as_array().context("the manifest has no layers")?;
        layers
            .iter()
            .map(|l| {
                let name = format!("layer {}", l["name"].as_str().unwrap_or_default());
                let path = shown["paths"][&name].as_str();
                Ok(PathBuf::from(path.with_context(|| format!("{name} has no path"))?))
            })
            .collect()
    }

    /// Returns the process ID of a namespace node's PID 1.
    pub fn machine_pid(&self, cluster: &str, node: &str) -> Result<u64> {
        let state_dir = env::var("STEAD_STATE_DIR").unwrap_or_else(|_| "/var/lib/stead".to_owned());
        let state = fs::read(format!("{state_dir}/clusters/{cluster}/nodes/{node}/state.json"));
        let state: Value = serde_json::from_slice(&state.context("cannot read the node's state")?)?;
        state["machine_pid"].as_u64().with_context(|| format!("{node} is not running"))
    }

    /// Writes a cluster file without starting the cluster, and takes down any leftover cluster with the same name.
    pub fn cluster(&self, name: &'static str, file: &str) -> Result<Cluster<'_>> {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        fs::write(dir.path().join("cluster.yaml"), format!("name: {name}\n{file}"))
            .context("cannot write the cluster file")?;
        let cluster = Cluster { bench: self, name, dir };
        cluster.down()?;
        Ok(cluster)
    }
}

impl Cluster<'_> {
    /// Returns the directory of the cluster file, against which relative overlay paths are resolved.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs `stead up` and returns its duration in seconds.
    pub fn up(&self) -> Result<f64> {
        seconds(|| output(self.bench.stead(["up"]).arg(self.dir.path().join("cluster.yaml"))))
    }

    /// Runs `stead down` and returns its duration in seconds.
    pub fn down(&self) -> Result<f64> {
        seconds(|| output(&mut self.bench.stead(["down", self.name, "--if-exists"])))
    }

    /// Runs `stead` in the directory of the cluster file.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        output(self.bench.stead(arguments).current_dir(self.dir()))
    }

    /// Runs a bash script on a node.
    pub fn on(&self, node: &str, script: &str) -> Result<String> {
        self.run(&["exec", "-T", self.name, node, "--", "bash", "-ec", script])
    }

    /// Runs a bash script on this host, in the directory of the cluster file.
    pub fn on_host(&self, script: &str) -> Result<String> {
        output(Command::new("bash").args(["-eo", "pipefail", "-c", script]).current_dir(self.dir()))
    }

    /// Returns the parsed output of `stead status --json`.
    pub fn status(&self) -> Result<Value> {
        let text = output(&mut self.bench.stead(["status", self.name, "--json"]))?;
        serde_json::from_str(&text).context("stead status --json printed invalid JSON")
    }

    /// Fails unless the cluster has exactly `nodes` running nodes whose engines, if any, are online.
    pub fn check_healthy(&self, nodes: usize) -> Result<()> {
        let status = self.status()?;
        let list = status["nodes"].as_array().context("stead status --json has no nodes")?;
        ensure!(list.len() == nodes, "expected {nodes} nodes, found {}", list.len());
        for node in list {
            ensure!(node["phase"] == "running", "{} is {}", node["name"], node["phase"]);
            let engine = &node["engine"];
            ensure!(
                engine["kind"] == "none" || engine["state"] == "online",
                "the engine on {} is {}",
                node["name"],
                engine["state"]
            );
        }
        Ok(())
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.down() {
            eprintln!("bench: cannot take down cluster {}: {error:#}", self.name);
        }
    }
}
