//! Checks of a machine file that run before its image is built or any of its files is opened.

use crate::error::{Result, StandaloneError};
use std::{os::unix::fs::FileTypeExt, path::Path};
use stead_machine::backend;
use stead_network::passt;
use stead_spec::{BackendChoice, MachineFile, machine::PublishArg};

/// Fails if a disk, kernel or initrd is a named pipe, because opening it would block.
pub fn check_no_pipes(file: &MachineFile, base: &Path) -> Result<()> {
    let disks = file.disks.iter().map(|disk| &disk.path);
    let mut paths =
        disks.chain(&file.kernel).chain(&file.initrd).chain(&file.keep).map(|path| base.join(path));
    let pipe = paths.find(|path| path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()));
    pipe.map_or(Ok(()), |path| Err(StandaloneError::NamedPipe(path)))
}

/// Returns whether a published port depends on a version of passt that drops connections after 80 s.
pub fn may_drop_connections(file: &MachineFile) -> bool {
    // A management NIC takes over the loopback ports of an image.
    let has_no_workaround =
        !file.boots_node() || matches!(file.backend, BackendChoice::Fixed(one) if backend::uses_vsock(one));
    let uses_passt = |port: &PublishArg| !port.udp && (has_no_workaround || !port.listen.ip().is_loopback());
    file.publish.iter().any(uses_passt) && !passt::keeps_connections()
}
