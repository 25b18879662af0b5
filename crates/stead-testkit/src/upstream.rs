//! A local fake of the servers from which Stead downloads Kubernetes. It has upstream's layout, and the programs
//! and container images of a compiled `kubernetes-node`.

use crate::{root::succeed, wait::eventually};
use serde_json::Value;
use std::{
    fs,
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Fills `mirror` from the unpacked layers in `root`, and pushes the container images with `$STEAD` to `$REGISTRY`.
const PUBLISH: &str = r#"
bin=$PWD/root/usr/bin
version() { "$@" 2>&1 | grep -oE '[0-9]+\.[0-9]+\.[0-9]+' | head -n 1; }
release=mirror/release/v$(version "$bin/kubelet" --version)/bin/linux/$ARCH
mkdir -p "$release"
for name in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubeadm kubectl; do
  ln -L "$bin/$name" "$release/"
  sha256sum <"$bin/$name" | head -c 64 >"$release/$name.sha256"
done
archive() { # REPOSITORY FILE CHECKSUMS TAR-ARGUMENTS...
  local dir=mirror/github.com/$1/releases/download/v$v
  mkdir -p "$dir"
  tar --create --dereference --hard-dereference "${@:4}" | zstd -1 >"$dir/$2"
  (cd "$dir" && sha256sum "$2" >"${3/#./$2.}")
}
v=$(version "$bin/etcd" --version)
archive etcd-io/etcd "etcd-v$v-linux-$ARCH.tar.gz" SHA256SUMS -C "$bin" --transform "s,^,etcd-v$v-linux-$ARCH/," etcd{,ctl,utl}
v=$(version "$bin/crictl" --version)
archive kubernetes-sigs/cri-tools "crictl-v$v-linux-$ARCH.tar.gz" .sha256 -C "$bin" crictl
v=$(version "$bin/containerd" --version)
archive containerd/containerd "containerd-$v-linux-$ARCH.tar.gz" .sha256sum -C root/usr bin/{ctr,containerd{,-shim-runc-v2}}
v=$(version root/opt/cni/bin/bridge)
archive containernetworking/plugins "cni-plugins-linux-$ARCH-v$v.tgz" .sha256 -C root/opt/cni/bin .
for image in registry.k8s.io/coredns/coredns docker.io/rancher/local-path-provisioner; do
  name=${image##*/}
  mkdir "$name"
  tar -xf "$(find root -name "*-$name.tar")" -C "$name"
  "$STEAD" --state-dir state image push "$name/" "$REGISTRY/${image#*/}:v$(version cat "$name/index.json")"
  printf '[[registry]]\nprefix = "%s"\nlocation = "%s"\n' "${image%%/*}" "$REGISTRY" >>registries.conf
done
"#;

/// A mirror and a registry, which are removed when dropped.
#[derive(Debug)]
pub struct Upstream {
    dir: tempfile::TempDir,
    registry: Child,
}

impl Upstream {
    /// `shown` is the output of `stead image show kubernetes-node --json`.
    pub fn start(stead: &Path, shown: &Value) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let config = dir.path().join("registry.yaml");
        fs::write(&config, crate::root::registry_config(dir.path(), &address.to_string())).unwrap();
        let mut serve = Command::new("docker-registry");
        serve.arg("serve").arg(config).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let upstream = Self { dir, registry: serve.spawn().unwrap() };
        for layer in ["layer programs", "layer images"] {
            let file = shown["paths"][layer].as_str().unwrap();
            succeed(Command::new("unsquashfs").args(["-f", "-d", "root", file]).current_dir(&upstream.dir));
        }
        eventually("the registry listens", || TcpStream::connect(address).is_ok());
        let mut publish = Command::new("bash");
        publish.args(["-euc", PUBLISH]).current_dir(&upstream.dir);
        publish.env("STEAD", stead).env("REGISTRY", address.to_string());
        succeed(publish.env("ARCH", stead_core::Architecture::HOST.name()));
        upstream
    }

    /// Returns the directory that `kubernetes_mirror` names.
    pub fn mirror(&self) -> PathBuf {
        self.dir.path().join("mirror")
    }

    /// Points a `stead` command at the mirror and the registry.
    pub fn configure<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command
            .env("STEAD_KUBERNETES_MIRROR", format!("file://{}", self.mirror().display()))
            .env("CONTAINERS_REGISTRIES_CONF", self.dir.path().join("registries.conf"))
            .env("STEAD_IMAGE_REGISTRY", "")
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        let _ = self.registry.kill().and_then(|()| self.registry.wait());
    }
}
