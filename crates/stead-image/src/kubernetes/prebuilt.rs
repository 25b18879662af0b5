//! Replaces what a built-in Kubernetes recipe compiles with upstream's releases of the same versions.
//!
//! The versions come from the recipe's Go modules. Each download is checked against the checksum file that its project
//! publishes next to it. Stead's own `pause` and `toolbox` have no release, and are still compiled.

use super::release;
use crate::{builtin, error::Result, programs::gomod, store::Store, tools::Canceller};
use stead_core::Architecture;
use stead_spec::{
    Recipe,
    oci::ImageSource,
    programs::{
        Pick, Programs,
        kubernetes::{ALL, Mirror},
    },
};

/// A tar archive in a GitHub release. In its names, `{v}` is the version without `v`, and `{a}` is the architecture.
struct Archive {
    /// The Go module whose version the release has.
    module: &'static str,
    repository: &'static str,
    file: &'static str,
    /// The checksum file. A name that starts with a dot is a suffix for `file`.
    checksums: &'static str,
    /// The directory of the programs in the archive.
    directory: &'static str,
    programs: &'static [&'static str],
}

const ARCHIVES: [Archive; 4] = [
    Archive {
        module: "go.etcd.io/etcd/server/v3",
        repository: "etcd-io/etcd",
        file: "etcd-v{v}-linux-{a}.tar.gz",
        checksums: "SHA256SUMS",
        directory: "etcd-v{v}-linux-{a}",
        programs: &["etcd", "etcdctl", "etcdutl"],
    },
    Archive {
        module: "sigs.k8s.io/cri-tools",
        repository: "kubernetes-sigs/cri-tools",
        file: "crictl-v{v}-linux-{a}.tar.gz",
        checksums: ".sha256",
        directory: ".",
        programs: &["crictl"],
    },
    Archive {
        module: "github.com/containerd/containerd/v2",
        repository: "containerd/containerd",
        file: "containerd-{v}-linux-{a}.tar.gz",
        checksums: ".sha256sum",
        directory: "bin",
        programs: &["containerd", "containerd-shim-runc-v2", "ctr"],
    },
    Archive {
        module: "github.com/containernetworking/plugins",
        repository: "containernetworking/plugins",
        file: "cni-plugins-linux-{a}-v{v}.tgz",
        checksums: ".sha256",
        directory: ".",
        programs: &[
            "dhcp",
            "host-local",
            "static",
            "bridge",
            "dummy",
            "host-device",
            "ipvlan",
            "loopback",
            "macvlan",
            "ptp",
            "tap",
            "vlan",
            "bandwidth",
            "firewall",
            "portmap",
            "sbr",
            "tuning",
            "vrf",
        ],
    },
];

/// Container recipes, each with its upstream image and the name that the nodes' manifests use.
const IMAGES: [(&str, &str, &str); 2] = [
    ("coredns.yaml", "registry.k8s.io/coredns/coredns:v1.14.6", "localhost/coredns:v1.14.6"),
    (
        "local-path-provisioner.yaml",
        "docker.io/rancher/local-path-provisioner:v0.0.37",
        "localhost/local-path-provisioner:v0.0.37",
    ),
];

/// The downloads that replace a recipe's programs, with their checksums.
#[derive(Debug, Clone, PartialEq)]
pub struct Prebuilt(Vec<Programs>);

impl Prebuilt {
    /// Downloads only the checksums, so it fails early if a release is unavailable. `warn` receives each retry.
    pub fn find(store: &Store, recipe: &Recipe, mirror: &Mirror, warn: &dyn Fn(&str)) -> Result<Self> {
        let _shared = store.lock_shared()?;
        let scratch = store.scratch()?;
        let mut programs = Vec::new();
        for (mut source, checksums) in downloads(recipe, mirror) {
            let digest =
                release::checksum(&Canceller::default(), &scratch, &checksums, source.label(), warn)?;
            source.sha256 = Some(digest.hex().to_owned());
            programs.push(source);
        }
        Ok(Self(programs))
    }

    pub(crate) fn apply(&self, recipe: &mut Recipe) {
        recipe.programs.clone_from(&self.0);
        for (file, upstream, name) in IMAGES {
            let is_compiled =
                |image: &&mut ImageSource| image.recipe.as_ref().is_some_and(|path| path.ends_with(file));
            for image in recipe.images.iter_mut().filter(is_compiled) {
                image.recipe = None;
                image.registry = Some(upstream.to_owned());
                image.name = Some(name.to_owned());
            }
        }
    }
}

/// Returns the downloads for the recipe's Go programs, each with the URL of its checksum file.
fn downloads(recipe: &Recipe, mirror: &Mirror) -> Vec<(Programs, String)> {
    let mut all = Vec::new();
    for source in &recipe.programs {
        let Some(dir) = source.go.as_ref().and_then(|go| go.dir.as_ref()) else { continue };
        let versions = gomod::parse(builtin::file(&format!("{dir}/go.mod")).unwrap_or_default()).require;
        let installs = |name: &str| {
            source
                .program_names()
                .iter()
                .any(|it| it.name == name || it.links.iter().any(|link| link == name))
        };
        let download = |url: String, members: Vec<Pick>| Programs {
            go: None,
            url: Some(url),
            members,
            ..source.clone()
        };
        if let Some(version) = versions.get(stead_spec::kubernetes::MODULE).and_then(|text| text.parse().ok())
        {
            for name in ALL.into_iter().filter(|name| installs(name)) {
                let url = mirror.url(&version, Architecture::HOST, name);
                all.push((download(url.clone(), Vec::new()), url + ".sha256"));
            }
        }
        for archive in ARCHIVES.iter().filter(|archive| installs(archive.programs[0])) {
            let Some(tag) = versions.get(archive.module) else { continue };
            let fill = |name: &str| {
                name.replace("{v}", tag.trim_start_matches('v')).replace("{a}", Architecture::HOST.name())
            };
            let url = |file: &str| mirror.github_url(archive.repository, tag, &fill(file));
            let checksums = match archive.checksums.starts_with('.') {
                true => url(archive.file) + archive.checksums,
                false => url(archive.checksums),
            };
            let member = |name| Pick {
                path: format!("{}/{name}", fill(archive.directory)),
                name: None,
                links: Vec::new(),
            };
            all.push((download(url(archive.file), archive.programs.iter().map(member).collect()), checksums));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin_recipe;
    use std::collections::BTreeSet;

    fn paths(recipe: &Recipe) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for source in &recipe.programs {
            for program in source.program_names() {
                // A multi-call binary is only run through its links.
                let own = program.links.is_empty().then_some(program.name);
                let names = program.links.iter().map(String::as_str).chain(own);
                paths.extend(names.map(|name| format!("{}/{name}", source.install_dir())));
            }
        }
        paths
    }

    #[test]
    fn every_compiled_program_has_a_download() {
        let recipes = builtin::names().filter_map(builtin_recipe);
        for compiled in recipes.filter(|recipe| recipe.system.engine.has_control_planes()) {
            let programs = downloads(&compiled, &Mirror::default()).into_iter().map(|(source, _)| source);
            let mut downloaded = compiled.clone();
            Prebuilt(programs.collect()).apply(&mut downloaded);
            assert_eq!(paths(&downloaded), paths(&compiled), "{}", compiled.name);
            let mut built = downloaded.images.iter().filter_map(|image| image.recipe.as_deref());
            assert!(built.all(|file| file.starts_with("toolbox") || file == "pause.yaml"));
        }
    }

    /// Upstream's binary has this file capability, and cannot be executed without it.
    #[test]
    fn coredns_keeps_the_capability_of_its_upstream_image() {
        assert!(
            builtin::file("manifests/10-coredns.json").unwrap().contains(r#""add": ["NET_BIND_SERVICE"]"#)
        );
    }

    #[test]
    fn the_reference_lists_what_a_mirror_needs() {
        let page = include_str!("../../../../docs/reference/kubernetes.md")
            .replace("amd64", Architecture::HOST.name());
        for (source, _) in
            downloads(&builtin_recipe("kubernetes-node").unwrap(), &"file:///m".parse().unwrap())
        {
            let url = source.url.unwrap();
            let (dir, file) = url["file:///m/".len()..].rsplit_once('/').unwrap();
            assert!(page.contains(dir) && page.contains(file), "{url}");
        }
        assert!(IMAGES.iter().all(|(_, upstream, _)| page.contains(upstream)));
    }

    #[test]
    fn upstream_images_have_the_versions_of_their_recipes() {
        for (file, upstream, name) in IMAGES {
            assert_eq!(
                builtin_recipe(file.trim_end_matches(".yaml")).unwrap().container.unwrap().names,
                [name]
            );
            assert_eq!(upstream.rsplit('/').next(), name.rsplit('/').next());
        }
    }
}
