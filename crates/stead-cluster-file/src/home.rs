//! Expands `~` in a cluster file. Every key that holds a host path must be listed here.

use crate::{ClusterSpec, Nodes};
use stead_core::Home;
use stead_spec::{oci::ImageSource, recipe::OverlaySource};

impl ClusterSpec {
    pub fn expand_home(&mut self, home: Home<'_>) {
        let expand_overlays =
            |all: &mut [OverlaySource]| home.expand_all(all.iter_mut().flat_map(OverlaySource::host_paths));
        expand_overlays(&mut self.overlays);
        home.expand_all(self.mounts.iter_mut().map(|mount| &mut mount.source));
        self.roles.values_mut().for_each(|role| expand_overlays(&mut role.overlays));
        if let Nodes::List(nodes) = &mut self.nodes {
            nodes.iter_mut().for_each(|node| expand_overlays(&mut node.overlays));
        }
        if let Some(kubernetes) = &mut self.kubernetes {
            home.expand_all(kubernetes.data_files_mut());
            home.expand_all(kubernetes.from.iter_mut().chain(&mut kubernetes.cni_plugins));
            home.expand_all(kubernetes.images.iter_mut().flat_map(ImageSource::host_paths));
            for registry in kubernetes.registries.values_mut() {
                home.expand_all(&mut registry.credentials);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::text;

    #[test]
    fn every_host_path_is_expanded() {
        let yaml = "name: a\nimage: a\nnodes: [{name: a, overlays: [~/p]}]\nroles: {r: {overlays: [~/p]}}\noverlays: [~/p]\n\
             kubernetes: {manifests: [~/p], registries: {a: {ca: ~/p, credentials: ~/p}}, images: [{oci: ~/p}], cni: {manifests: [~/p]}, \
             clusters: {a: {manifests: [~/p], cni: {manifests: [~/p]}}}}\n";
        let mut file: ClusterSpec = text::from_yaml("f", yaml).unwrap();
        file.expand_home(Home(std::path::Path::new("/home/u")));
        let json = serde_json::to_string(&file).unwrap();
        assert_eq!(json.matches("/home/u/p").count(), 10, "{json}");
    }
}
