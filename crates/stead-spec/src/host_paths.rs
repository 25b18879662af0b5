//! Lists the paths on the host that recipes and machine files name, so that `~` can be expanded. Every key that holds
//! such a path must be listed here.

use crate::{
    MachineFile, Recipe,
    machine::NicKind,
    oci::{ImageSource, OciBase},
    programs::Programs,
    recipe::{Base, OverlaySource},
};
use stead_core::Home;

impl Programs {
    fn host_paths(&mut self) -> impl Iterator<Item = &mut String> {
        self.path.iter_mut().chain(self.go.as_mut().and_then(|go| go.dir.as_mut()))
    }
}

impl OverlaySource {
    pub fn host_paths(&mut self) -> Vec<&mut String> {
        match self {
            Self::Path(path) => vec![path],
            Self::Full(options) => {
                let mut paths = vec![&mut options.path];
                paths.extend(options.inputs.iter_mut().chain(&mut options.search));
                paths.extend(options.programs.iter_mut().flat_map(Programs::host_paths));
                paths
            }
        }
    }
}

impl ImageSource {
    pub fn host_paths(&mut self) -> impl Iterator<Item = &mut String> {
        self.recipe.iter_mut().chain(self.oci.as_mut().map(|oci| &mut oci.path))
    }
}

impl Recipe {
    pub fn host_paths(&mut self) -> Vec<&mut String> {
        let mut paths = Vec::new();
        match &mut self.base {
            Base::Tar(path) | Base::Oci(OciBase { path, .. }) => paths.push(path),
            Base::Debian(_) | Base::Scratch => {}
        }
        if let Some(kernel) = &mut self.kernel {
            paths.extend(kernel.path.iter_mut().chain(&mut kernel.modules_path));
            paths.extend(kernel.source.as_mut().and_then(|source| source.path_mut()));
            paths.extend(&mut kernel.patches);
            let fragments = kernel.build.iter_mut().flat_map(|fragments| &mut fragments.0);
            paths.extend(fragments.filter(|fragment| !matches!(fragment.as_str(), "minimal" | "full")));
        }
        paths.extend(self.files.iter_mut().filter_map(|file| file.source.as_mut()));
        paths.extend(self.programs.iter_mut().flat_map(Programs::host_paths));
        paths.extend(self.overlays.iter_mut().flat_map(OverlaySource::host_paths));
        paths.extend(self.images.iter_mut().flat_map(ImageSource::host_paths));
        paths
    }

    pub fn expand_home(&mut self, home: Home<'_>) {
        home.expand_all(self.host_paths());
    }
}

impl MachineFile {
    pub fn expand_home(&mut self, home: Home<'_>) {
        home.expand_all(self.container.as_mut().map(|container| &mut container.path));
        let single = [
            &mut self.kernel,
            &mut self.initrd,
            &mut self.keep,
            &mut self.metadata,
            &mut self.vsock,
            &mut self.user_data,
        ];
        single.into_iter().flatten().for_each(|path| home.expand(path));
        self.mounts.iter_mut().for_each(|mount| home.expand(&mut mount.source));
        self.disks.iter_mut().for_each(|disk| home.expand(&mut disk.path));
        for nic in self.nics.iter_mut().flatten() {
            if let NicKind::Switch(socket) = &mut nic.kind {
                home.expand(socket);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::text;

    #[test]
    fn every_path_of_a_recipe_is_expanded() {
        let yaml = "name: a\nbase: {tar: ~/p}\nkernel: {path: ~/p, modules_path: ~/p, build: [~/p]}\n\
             files: [{path: /a, source: ~/p}]\nprograms: [{path: ~/p}, {go: {dir: ~/p, packages: [.]}}]\n\
             overlays: [~/p, {path: ~/p, inputs: [~/p], search: [~/p], programs: [{path: ~/p}]}]\n\
             images: [{recipe: ~/p}, {oci: ~/p}]\n";
        let mut file: Recipe = text::from_yaml("f", yaml).unwrap();
        file.expand_home(Home(std::path::Path::new("/home/u")));
        let json = serde_json::to_string(&file).unwrap();
        assert_eq!(json.matches("/home/u/p").count(), 14, "{json}");
    }

    #[test]
    fn every_path_of_a_machine_file_is_expanded() {
        let yaml = "container: ~/p\nkernel: ~/p\ninitrd: ~/p\nkeep: ~/p\nmetadata: ~/p\nvsock: ~/p\ndisks: ['~/p:ro']\n\
             nics: ['switch:~/p']\n";
        let mut file: MachineFile = text::from_yaml("f", yaml).unwrap();
        file.expand_home(Home(std::path::Path::new("/home/u")));
        let json = serde_json::to_string(&file).unwrap();
        assert_eq!(json.matches("/home/u/p").count(), 8, "{json}");
    }
}
