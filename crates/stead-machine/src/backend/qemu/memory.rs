//! Saves the state of a QEMU machine that keeps running, as the files of a suspended machine.

use super::{
    Qemu,
    live::{self, MEMORY, NEW_SUSPENDED, SUSPENDED, connect},
    migration_stream, template,
    template::TIMEOUT,
};
use crate::{
    Machine, MachineError,
    backend::{driver::MemoryControl, fault_control::Applied},
};
use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};
use stead_os::PathContext;

const BUFFER_BYTES: usize = 1 << 20;

impl MemoryControl for Qemu {
    fn pause<'a>(&self, vm: &'a Machine) -> Applied<'a> {
        Box::pin(async { live::pause_for_saving(&connect(vm, TIMEOUT).await?, vm).await })
    }

    fn save<'a>(&self, vm: &'a Machine, to: &'a Path) -> Applied<'a> {
        Box::pin(async {
            let qmp = connect(vm, TIMEOUT).await?;
            live::prepare_saving(&qmp, vm, to).await?;
            template::save(&qmp, &vm.dir, NEW_SUSPENDED).await.map_err(MachineError::backend)?;
            let stream = vm.dir.join(NEW_SUSPENDED);
            Ok(fs::rename(&stream, to.join(NEW_SUSPENDED)).at("move", &stream)?)
        })
    }

    fn resume<'a>(&self, vm: &'a Machine) -> Applied<'a> {
        Box::pin(async { live::resume_after_saving(&connect(vm, TIMEOUT).await?, vm).await })
    }

    fn finish(&self, saved: &Path) -> io::Result<Option<String>> {
        let [whole, rest, memory] = [NEW_SUSPENDED, SUSPENDED, MEMORY].map(|name| saved.join(name));
        let create = |path| File::options().write(true).create_new(true).mode(0o600).open(path);
        let stream = BufReader::with_capacity(BUFFER_BYTES, File::open(&whole)?);
        let pages = create(&memory)?;
        let write = |offset, page: &[u8]| pages.write_all_at(page, offset);
        match migration_stream::split(stream, BufWriter::new(create(&rest)?), write) {
            Err(e) if e.kind() == io::ErrorKind::InvalidData => {
                fs::remove_file(&memory)?;
                fs::rename(&whole, &rest).map(|()| Some(e.to_string()))
            }
            size => pages.set_len(size?).and_then(|()| fs::remove_file(&whole)).map(|()| None),
        }
    }
}
