//! Loads kernel modules from the initrd with `finit_module`.
//!
//! The load order is computed when the image is built. Modules outside the initrd are left to the image's `modprobe`.

use rustix::{io::Errno, system::finit_module};
use std::{ffi::CString, fs, fs::File, io, path::Path, sync::Arc};

/// File in the initrd that lists module paths in dependency order, one per line.
pub const ORDER: &str = "/modules.order.stead";

/// A module file, which is held open if it must outlive the initrd.
#[derive(Debug, Clone)]
pub struct Module {
    path: String,
    file: Option<Arc<File>>,
}

impl Module {
    pub fn new(path: impl Into<String>) -> Self {
        Self { path: path.into(), file: None }
    }
    /// Opens the file, so that it can still be loaded after the initrd is freed.
    #[must_use]
    pub fn opened(self) -> Self {
        let file = File::open(&self.path).ok().map(Arc::new);
        Self { file, ..self }
    }
    /// Returns the name that `modprobe` uses: no directory or suffix, and `_` instead of `-`.
    fn name(&self) -> String {
        let file = self.path.rsplit('/').next().unwrap_or(&self.path);
        file.split('.').next().unwrap_or(file).replace('-', "_")
    }
    /// Returns the options that a kernel command line gives this module as `MODULE.OPTION[=VALUE]`. The kernel applies
    /// them only to built-in drivers.
    fn options(&self, command_line: &str) -> String {
        let (name, mut is_quoted) = (self.name(), false);
        let arguments = command_line.split(|c: char| {
            is_quoted ^= c == '"';
            c.is_ascii_whitespace() && !is_quoted
        });
        // The arguments after `--` are for init.
        let own = arguments.take_while(|argument| *argument != "--").filter_map(|argument| {
            let (module, option) = argument.split_once('.')?;
            (module.replace('-', "_") == name).then_some(option)
        });
        own.collect::<Vec<_>>().join(" ")
    }
    fn load(&self, command_line: &str) -> io::Result<()> {
        let options = CString::new(self.options(command_line))?;
        let loaded = match &self.file {
            Some(file) => finit_module(file, &options, 0),
            None => finit_module(File::open(&self.path)?, &options, 0),
        };
        match loaded {
            Err(Errno::EXIST) => Ok(()),
            other => Ok(other?),
        }
    }
}

/// Returns the modules listed in [`ORDER`].
pub fn listed() -> Vec<Module> {
    parse_order(&fs::read_to_string(ORDER).unwrap_or_default()).into_iter().map(Module::new).collect()
}

/// Parses the contents of [`ORDER`] into paths.
pub fn parse_order(text: &str) -> Vec<&str> {
    text.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#')).collect()
}

/// Modules that the root filesystem, the network and the agent do not need. They are loaded after the agent starts
/// listening, because verifying a module's signature takes up to 0.1 s under emulation. If the root is on a disk, they
/// are loaded earlier, because it needs ext4.
const DEFERRED: [&str; 13] = [
    "af_packet",
    "button",
    "crc16",
    "crc32c_generic",
    "crc32c_intel",
    "evdev",
    "ext4",
    "jbd2",
    "loop",
    "mbcache",
    "rng_core",
    "virtio_rng",
    VIRTIO_MMIO,
];

/// The virtio transport of microVMs, which have no PCI.
const VIRTIO_MMIO: &str = "virtio_mmio";

/// Splits the initrd's modules into those to load immediately and those to defer, preserving their order. Unknown
/// modules, such as a recipe's own drivers, are loaded immediately. The MMIO transport is deferred if `virtio_devices`
/// already lists PCI devices.
pub fn split(modules: Vec<Module>, virtio_devices: &Path) -> (Vec<Module>, Vec<Module>) {
    let by_pci = fs::read_dir(virtio_devices).is_ok_and(|mut devices| devices.next().is_some());
    modules.into_iter().partition(|module| {
        let name = module.name();
        (name == VIRTIO_MMIO && !by_pci) || !DEFERRED.contains(&name.as_str())
    })
}

/// Loads modules in order, skipping any that are already loaded. Continues after errors and returns them all, since the
/// boot fails later anyway if a required driver is missing.
pub fn load(modules: &[Module]) -> Vec<String> {
    let command_line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    let failed =
        |module: &Module| module.load(&command_line).err().map(|e| format!("module {}: {e}", module.path));
    modules.iter().filter_map(failed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(modules: &[Module]) -> Vec<&str> {
        modules.iter().map(|m| m.path.as_str()).collect()
    }

    #[test]
    fn modules_the_agent_does_not_need_are_deferred() {
        let order = [
            "/l/virtio_blk.ko",
            "/l/virtio_mmio.ko",
            "/l/crc16.ko",
            "/l/ext4.ko",
            "/l/virtio-rng.ko",
            "/l/my-nic.ko",
        ];
        let modules = || order.into_iter().map(Module::new).collect();
        let found = tempfile::tempdir().unwrap();
        let (now, later) = split(modules(), found.path());
        assert_eq!(paths(&now), [order[0], order[1], order[5]]);
        assert_eq!(paths(&later), [order[2], order[3], order[4]]);
        fs::write(found.path().join("virtio0"), "").unwrap();
        let (now, later) = split(modules(), found.path());
        assert_eq!(paths(&now), [order[0], order[5]]);
        assert_eq!(later.len(), 4);
    }

    #[test]
    fn a_module_gets_only_its_own_options() {
        let line =
            "nvme-core.a=0 nvme.b=1 root=nvme_core.c nvme_core.d=\"x y\" nvme_core.e -- nvme_core.f=1\n";
        assert_eq!(Module::new("/l/nvme-core.ko").options(line), "a=0 d=\"x y\" e");
        assert_eq!(Module::new("/l/ahci.ko").options(line), "");
    }

    #[test]
    fn order_is_kept() {
        assert_eq!(parse_order("/a.ko\n\n# x\n /b.ko \n"), ["/a.ko", "/b.ko"]);
    }

    #[test]
    fn a_missing_module_is_reported_and_skipped() {
        let errors = load(&[Module::new("/nowhere/a.ko"), Module::new("/nowhere/b.ko").opened()]);
        assert_eq!(errors.len(), 2);
        assert!(errors[0].starts_with("module /nowhere/a.ko: "), "{errors:?}");
    }
}
