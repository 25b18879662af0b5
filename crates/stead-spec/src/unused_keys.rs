//! Finds the keys of recipes and machine files that have no effect.

use crate::{
    BackendChoice, MachineFile, Recipe,
    machine::{NicKind, RngArg},
    recipe::RecipeKind,
};
use stead_core::unused::{UnusedKey, UnusedKeys};

impl Recipe {
    /// Returns the keys that have no effect in this recipe.
    pub fn unused_keys(&self) -> Vec<UnusedKey> {
        let mut found = UnusedKeys::default();
        if let Some(kernel) = &self.kernel {
            let is_unused = kernel.modules_path.is_some() && kernel.path.is_none();
            found.when(is_unused, "kernel.modules_path", "it applies only with `kernel.path`");
        }
        for (i, file) in self.files.iter().enumerate() {
            let is_unused = file.optional && file.source.is_none();
            found.when(is_unused, format_args!("files[{i}].optional"), "it applies only with `source`");
            let is_unused = file.mode.is_some() && file.symlink.is_some();
            found.when(is_unused, format_args!("files[{i}].mode"), "a symbolic link has no mode");
        }
        let system = &self.system;
        for (i, disk) in system.disks.iter().enumerate() {
            let is_unused = !disk.binds.is_empty() && disk.mount.is_none();
            found.when(is_unused, format_args!("disks[{i}].binds"), "it applies only with `mount`");
        }
        for (key, is_absent) in [
            ("sysctl", system.sysctl.is_empty()),
            ("onboot", system.onboot.is_empty()),
            ("services", system.services.is_empty()),
            ("disks", system.disks.is_empty()),
            ("engine", system.engine.is_none()),
        ] {
            let reason = "an instance image boots its own init system, not stead-node";
            found.when(self.kind == RecipeKind::Instance && !is_absent, key, reason);
        }
        found.0
    }
}

impl MachineFile {
    /// Returns the keys that have no effect on this machine. A `detached` machine always stores its changes in a file.
    pub fn unused_keys(&self, detached: bool) -> Vec<UnusedKey> {
        let mut found = UnusedKeys::default();
        let shares_kernel = matches!(self.backend, BackendChoice::Fixed(backend) if !backend.has_kernel());
        found.when(shares_kernel && self.cmdline.is_some(), "cmdline", "this backend uses the host's kernel");
        let is_unused = self.keep_size.is_some() && self.keep.is_none() && !detached;
        found.when(is_unused, "keep_size", "changes stay in memory without --keep or --detach");
        let nics = self.nics();
        let is_unused = shares_kernel && self.metadata.is_some() && nics.is_empty();
        found.when(
            is_unused,
            "metadata",
            "this backend serves metadata over a NIC, and the machine has none",
        );
        let is_unused = self.metadata.is_none() && nics.iter().any(|nic| nic.has_metadata);
        found.when(is_unused, "nics", "/allow-mmds requires `metadata`");
        let is_unused = nics.iter().any(|nic| nic.has_metadata && matches!(nic.kind, NicKind::Tap(_)))
            && !matches!(self.backend, BackendChoice::Fixed(backend) if backend.serves_metadata_on_taps());
        found.when(is_unused, "nics", "only Firecracker supports /allow-mmds on a tap device");
        let has_burst = matches!(self.rng, Some(RngArg::Limited(rate)) if rate.burst > 0);
        let bursts = matches!(self.backend, BackendChoice::Fixed(backend) if backend.supports_bursts());
        found.when(has_burst && !bursts, "rng", "only Firecracker supports a burst after `+`");
        found.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(unused: Vec<UnusedKey>) -> Vec<String> {
        unused.into_iter().map(|unused| unused.key).collect()
    }

    #[test]
    fn keys_of_recipes_are_found() {
        let yaml =
            "name: a\nkind: instance\nbase: {tar: a}\nhostname: a\nservices: [{name: a, command: [a]}]\n";
        assert_eq!(keys(Recipe::from_yaml("r", yaml).unwrap().unused_keys()), ["services"]);
        let yaml = "name: a\nbase: {tar: a}\n\
            disks: [{name: d, match: {serial: d}, filesystem: ext4, label: d, binds: {a: /a}}]\n";
        assert_eq!(keys(Recipe::from_yaml("r", yaml).unwrap().unused_keys()), ["disks[0].binds"]);
    }

    #[test]
    fn keys_of_machine_files_are_found() {
        let machine = MachineFile::from_yaml("m", "image: a\nkeep_size: 1GiB\ncmdline: a\n").unwrap();
        assert_eq!(keys(machine.unused_keys(false)), ["keep_size"]);
        assert!(machine.unused_keys(true).is_empty());
        for (backend, count) in [("qemu", 1), ("firecracker", 0)] {
            let yaml = format!("image: a\nbackend: {backend}\nmetadata: m.json\nnics: [tap0/allow-mmds]\n");
            assert_eq!(MachineFile::from_yaml("m", &yaml).unwrap().unused_keys(false).len(), count);
        }
    }
}
