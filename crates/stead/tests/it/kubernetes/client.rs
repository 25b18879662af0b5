//! Accesses a Kubernetes cluster as a user would: with kubectl and the kubeconfig from `stead`, and with connections
//! from the host side of the cluster's network.

use crate::common::{CommandOutput, World, decode_output};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    path::PathBuf,
    process::{Command, Stdio},
    thread,
};

/// A kubectl for one cluster. The binary is copied from a node, so that the versions match.
pub struct Kube {
    pub cluster: &'static str,
    pub config: PathBuf,
    kubectl: PathBuf,
}

impl Kube {
    /// Sets up kubectl for a running cluster.
    pub fn new(w: &World, cluster: &'static str) -> Self {
        Self::with_options(w, cluster, "node1", &[])
    }

    /// Like [`Self::new`], for one cluster of a lab.
    pub fn selected(w: &World, lab: &'static str, name: &str) -> Self {
        Self::with_options(w, lab, &format!("{name}1"), &["--select", name])
    }

    fn with_options(w: &World, cluster: &'static str, node: &str, options: &[&str]) -> Self {
        let config = w.state.join(format!("kubeconfig-{cluster}{}", options.concat()));
        let dir = w.state.join(format!("bin{}", options.concat()));
        fs::write(&config, w.ok(&[&["kubernetes", "kubeconfig", cluster], options].concat())).unwrap();
        fs::create_dir_all(&dir).unwrap();
        // kubectl is a multi-call binary, so the file name matters.
        let kubectl = dir.join("kubectl");
        let copy = fs::File::create(&kubectl).unwrap();
        let cat =
            w.command(&["exec", "-T", cluster, node, "--", "cat", "/usr/bin/kubectl"]).stdout(copy).status();
        assert!(cat.unwrap().success());
        Command::new("chmod").arg("755").arg(&kubectl).status().unwrap();
        Self { cluster, config, kubectl }
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.kubectl);
        command.args(args).env("KUBECONFIG", &self.config).stdin(Stdio::null());
        command
    }

    pub fn run(&self, args: &[&str]) -> CommandOutput {
        decode_output(self.command(args).output().unwrap())
    }

    #[track_caller]
    pub fn ok(&self, args: &[&str]) -> String {
        let said = self.run(args);
        assert!(said.code == 0, "kubectl {args:?}: exit {}\n{}\n{}", said.code, said.stdout, said.stderr);
        said.stdout
    }

    pub fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ok(&[args, &["-o", "json"]].concat())).unwrap()
    }

    /// Returns the names of the Ready nodes.
    pub fn ready(&self) -> BTreeSet<String> {
        let nodes = self.json(&["get", "nodes"]);
        let ready = |n: &&Value| {
            let conditions = n["status"]["conditions"].as_array().unwrap();
            conditions.iter().any(|c| c["type"] == "Ready" && c["status"] == "True")
        };
        let ready = nodes["items"].as_array().unwrap().iter().filter(ready);
        ready.map(|n| n["metadata"]["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns a Service's load balancer addresses.
    pub fn addresses(&self, service: &str) -> Vec<IpAddr> {
        let service = self.json(&["get", "service", service]);
        let given = service["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        given.map(|i| i["ip"].as_str().unwrap().parse().unwrap()).collect()
    }

    /// Opens `count` connections from the host side of the cluster's network, and counts the responses by pod name.
    pub fn answers(&self, address: IpAddr, count: usize) -> BTreeMap<String, usize> {
        let netns = format!("stead-{}", self.cluster);
        let ask = || {
            stead_network::netns::enter_thread(&netns).unwrap();
            let mut answers = Vec::new();
            for _ in 0..count / 4 {
                let timeout = std::time::Duration::from_secs(5);
                let stream = std::net::TcpStream::connect_timeout(&(address, 80).into(), timeout);
                answers.push(stream.and_then(|mut stream| {
                    use std::io::{Read as _, Write as _};
                    stream.set_read_timeout(Some(std::time::Duration::from_secs(5)))?;
                    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
                    let mut text = String::new();
                    stream.read_to_string(&mut text)?;
                    Ok(text.lines().next_back().unwrap_or_default().trim().to_owned())
                }));
            }
            answers
        };
        let answers: Vec<_> = thread::scope(|s| {
            let all = [(); 4].map(|()| s.spawn(ask));
            all.into_iter().flat_map(|t| t.join().unwrap()).collect()
        });
        let mut counts = BTreeMap::new();
        for answer in answers {
            *counts.entry(answer.unwrap_or_else(|e| format!("error: {e}"))).or_default() += 1;
        }
        counts
    }

    /// Returns the Ready pods of a Deployment.
    pub fn replicas(&self, app: &str) -> BTreeSet<String> {
        let pods = self.json(&["get", "pods", "-l", &format!("app={app}")]);
        let ready = |p: &&Value| p["status"]["containerStatuses"][0]["ready"] == true;
        let ready = pods["items"].as_array().unwrap().iter().filter(ready);
        ready.map(|p| p["metadata"]["name"].as_str().unwrap().to_owned()).collect()
    }
}
