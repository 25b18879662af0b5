//! Expands `~` in the host paths of input files. Every key that holds a host path must be listed here, or in
//! [`Recipe::host_paths`].
//!
//! Paths inside an image or a node are not expanded.

use crate::{
    ClusterSpec, MachineFile, PodFile, Recipe,
    cluster::{Cni, Nodes},
    machine::NicKind,
    oci::ImageSource,
    programs::Programs,
    recipe::OverlaySource,
};
use std::path::{Path, PathBuf};

/// The home directory that a leading `~` expands to.
#[derive(Debug, Clone, Copy)]
pub struct Home<'a>(pub &'a Path);

impl Home<'_> {
    /// Replaces a leading `~` component. `~user` and `./~` are not expanded.
    pub fn expand(self, path: &mut PathBuf) {
        if let Ok(rest) = path.strip_prefix("~") {
            *path = self.0.join(rest);
        }
    }

    fn strings<'p>(self, paths: impl IntoIterator<Item = &'p mut String>) {
        for path in paths {
            if let Ok(rest) = Path::new(path).strip_prefix("~") {
                *path = self.0.join(rest).to_string_lossy().into_owned();
            }
        }
    }

    fn programs(self, all: &mut [Programs]) {
        for programs in all {
            self.strings(&mut programs.path);
            self.strings(programs.go.as_mut().and_then(|go| go.dir.as_mut()));
        }
    }

    fn overlays(self, all: &mut [OverlaySource]) {
        for overlay in all {
            match overlay {
                OverlaySource::Path(path) => self.strings([path]),
                OverlaySource::Full(options) => {
                    self.strings([&mut options.path]);
                    self.strings(options.inputs.iter_mut().chain(&mut options.search));
                    self.programs(&mut options.programs);
                }
            }
        }
    }

    fn images(self, all: &mut [ImageSource]) {
        for image in all {
            self.strings(image.recipe.iter_mut().chain(image.oci.as_mut().map(|oci| &mut oci.path)));
        }
    }

    /// Expands the paths of a recipe.
    pub fn recipe(self, recipe: &mut Recipe) {
        self.strings(recipe.host_paths());
    }

    /// Expands the paths of a cluster file.
    pub fn cluster(self, spec: &mut ClusterSpec) {
        self.overlays(&mut spec.overlays);
        self.strings(spec.mounts.iter_mut().map(|mount| &mut mount.source));
        spec.roles.values_mut().for_each(|role| self.overlays(&mut role.overlays));
        if let Nodes::List(nodes) = &mut spec.nodes {
            nodes.iter_mut().for_each(|node| self.overlays(&mut node.overlays));
        }
        if let Some(kubernetes) = &mut spec.kubernetes {
            self.strings(&mut kubernetes.manifests);
            self.strings(&mut kubernetes.from);
            self.images(&mut kubernetes.images);
            for registry in kubernetes.registries.values_mut() {
                self.strings(registry.ca.iter_mut().chain(&mut registry.credentials));
            }
            if let Cni::Installed(plugin) = &mut kubernetes.cni {
                self.strings(&mut plugin.manifests);
            }
        }
    }

    /// Expands the paths of a machine file.
    pub fn machine(self, file: &mut MachineFile) {
        self.strings(file.container.as_mut().map(|container| &mut container.path));
        let single = [
            &mut file.kernel,
            &mut file.initrd,
            &mut file.keep,
            &mut file.metadata,
            &mut file.vsock,
            &mut file.user_data,
        ];
        single.into_iter().flatten().for_each(|path| self.expand(path));
        file.mounts.iter_mut().for_each(|mount| self.expand(&mut mount.source));
        file.disks.iter_mut().for_each(|disk| self.expand(&mut disk.path));
        for nic in file.nics.iter_mut().flatten() {
            if let NicKind::Switch(socket) = &mut nic.kind {
                self.expand(socket);
            }
        }
    }

    /// Expands the paths of a pod file.
    pub fn pod(self, file: &mut PodFile) {
        let volumes = [&mut file.data.path, &mut file.storage.path];
        volumes.into_iter().chain(&mut file.authority).for_each(|path| self.expand(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that every `~/` was replaced with the home directory.
    fn check<T>(yaml: &str, expand: fn(Home<'static>, &mut T))
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        let mut file: T = crate::text::from_yaml("f", yaml).unwrap();
        expand(Home(Path::new("/home/u")), &mut file);
        let json = serde_json::to_string(&file).unwrap();
        assert_eq!(json.matches("/home/u/p").count(), yaml.matches("~/p").count(), "{json}");
    }

    #[test]
    fn every_host_path_is_expanded() {
        check(
            "name: a\nbase: {tar: ~/p}\nkernel: {path: ~/p, modules_path: ~/p, build: [~/p]}\n\
             files: [{path: /a, source: ~/p}]\nprograms: [{path: ~/p}, {go: {dir: ~/p, packages: [.]}}]\n\
             overlays: [~/p, {path: ~/p, inputs: [~/p], search: [~/p], programs: [{path: ~/p}]}]\n\
             images: [{recipe: ~/p}, {oci: ~/p}]\n",
            Home::recipe,
        );
        check(
            "name: a\nimage: a\nnodes: [{name: a, overlays: [~/p]}]\nroles: {r: {overlays: [~/p]}}\noverlays: [~/p]\n\
             kubernetes: {manifests: [~/p], registries: {a: {ca: ~/p, credentials: ~/p}}, images: [{oci: ~/p}], cni: {manifests: [~/p]}}\n",
            Home::cluster,
        );
        check(
            "container: ~/p\nkernel: ~/p\ninitrd: ~/p\nkeep: ~/p\nmetadata: ~/p\nvsock: ~/p\ndisks: ['~/p:ro']\n\
             nics: ['switch:~/p']\n",
            Home::machine,
        );
        check("data: {path: ~/p}\nstorage: {path: ~/p}\nauthority: ~/p\n", Home::pod);
    }

    #[test]
    fn other_tildes_are_not_expanded() {
        for name in ["~user/p", "./~/p", "a/~", "p~"] {
            let mut path = PathBuf::from(name);
            Home(Path::new("/home/u")).expand(&mut path);
            assert_eq!(path, Path::new(name));
        }
    }
}
