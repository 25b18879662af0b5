//! Saves the state of a Firecracker machine that keeps running, as the files of a suspended machine.
//!
//! The state names the drives and the vsock socket relative to the machine's directory, and the taps within the cluster's
//! network namespace, so each copy opens its own. Copies map the memory file copy-on-write.

use super::{
    Firecracker, api,
    api::{API_SOCKET, MEMORY, NEW_SNAPSHOT, Request, SNAPSHOT},
    client,
    error::FirecrackerError,
    live::{SUSPENDING, send, undo_suspend},
};
use crate::{
    Machine,
    backend::{driver::MemoryControl, fault_control::Applied},
};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use serde::Deserialize;
use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
};
use stead_os::{PathContext, ignore_missing};

/// The smallest hole in a memory file. Holes of single pages would fragment it.
const HOLE_BYTES: usize = 64 << 10;

/// The part of the API's `FullVmConfiguration` that Stead reads.
#[derive(Deserialize)]
struct Configuration {
    drives: Vec<OpenDrive>,
}

#[derive(Deserialize)]
struct OpenDrive {
    path_on_host: PathBuf,
}

impl MemoryControl for Firecracker {
    fn pause<'a>(&self, vm: &'a Machine) -> Applied<'a> {
        Box::pin(async {
            check_drive_paths(&vm.dir).await?;
            let marker = vm.dir.join(SUSPENDING);
            fs::write(&marker, "").at("write", marker)?;
            send(&vm.dir, &[Request::pause()]).await
        })
    }

    fn save<'a>(&self, vm: &'a Machine, to: &'a Path) -> Applied<'a> {
        Box::pin(async {
            // Firecracker overwrites an existing file in place, and an interrupted restore can leave a link to a snapshot.
            let memory = vm.dir.join(MEMORY);
            ignore_missing(fs::remove_file(&memory)).at("remove", &memory)?;
            send(&vm.dir, &[api::save()]).await?;
            for (written, file) in [(vm.dir.join(NEW_SNAPSHOT), SNAPSHOT), (memory, MEMORY)] {
                fs::set_permissions(&written, Permissions::from_mode(0o600))
                    .and_then(|()| fs::rename(&written, saved_path(to, file)))
                    .at("move", &written)?;
            }
            Ok(())
        })
    }

    fn resume<'a>(&self, vm: &'a Machine) -> Applied<'a> {
        Box::pin(async {
            // Firecracker 1.16.1 blocks vsock after a resume that follows no snapshot, so send none needlessly.
            match vm.dir.join(SUSPENDING).exists() {
                true => undo_suspend(&vm.dir).await,
                false => Ok(()),
            }
        })
    }

    fn finish(&self, saved: &Path) -> io::Result<Option<String>> {
        let memory = File::options().read(true).write(true).open(saved_path(saved, MEMORY))?;
        punch_holes(&memory).map(|()| None)
    }
}

fn saved_path(saved: &Path, file: &str) -> PathBuf {
    saved.join(Path::new(file).file_name().unwrap_or_default())
}

/// Fails if the running Firecracker has opened a drive by an absolute path, which a restore cannot override.
async fn check_drive_paths(dir: &Path) -> Result<(), FirecrackerError> {
    let Configuration { drives } =
        client::get(&dir.join(API_SOCKET), "/vm/config").await.map_err(FirecrackerError::Api)?;
    match drives.iter().all(|drive| drive.path_on_host.is_relative()) {
        true => Ok(()),
        false => Err(FirecrackerError::AbsoluteDrivePaths),
    }
}

/// Frees the blocks that contain only zeros, if the filesystem can. Firecracker also writes the unused memory.
fn punch_holes(file: &File) -> io::Result<()> {
    let punch = |start: u64, end: u64| {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match (start < end).then(|| fallocate(file, flags, start, end - start)) {
            None | Some(Err(Errno::OPNOTSUPP)) => Ok(()),
            Some(punched) => punched,
        }
    };
    let step = HOLE_BYTES as u64;
    let end = file.metadata()?.len() / step * step;
    let zeros = vec![0; HOLE_BYTES];
    let mut chunk = zeros.clone();
    let mut hole_start = 0;
    for offset in (0..end).step_by(HOLE_BYTES) {
        file.read_exact_at(&mut chunk, offset)?;
        if chunk != zeros {
            punch(hole_start, offset)?;
            hole_start = offset + step;
        }
    }
    Ok(punch(hole_start, end)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Accelerator, stored};
    use http_body_util::Full;
    use hyper::{
        Response,
        body::{Bytes, Incoming},
    };
    use std::os::unix::fs::MetadataExt;
    use stead_http::server::{Limits, serve_connection};
    use tokio::net::UnixListener;

    #[test]
    fn holes_keep_the_content() {
        let mut content = vec![0; 64 * HOLE_BYTES + 1];
        for at in [HOLE_BYTES, 3 * HOLE_BYTES - 1, 9 * HOLE_BYTES + 5, 64 * HOLE_BYTES] {
            content[at] = 1;
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, &content).unwrap();
        punch_holes(file.as_file()).unwrap();
        assert!(fs::read(&file).unwrap() == content);
        assert!(file.as_file().metadata().unwrap().blocks() * 512 < 8 * HOLE_BYTES as u64);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn machine_with_an_absolute_drive_path_is_not_paused() {
        let dir = tempfile::tempdir().unwrap();
        let vm = Machine { dir: dir.path().into(), ..stored::tests::machine(Accelerator::Kvm) };
        fs::create_dir(vm.dir.join(api::RUN)).unwrap();
        let listener = UnixListener::bind(vm.dir.join(API_SOCKET)).unwrap();
        let drives = r#"{"drives": [{"path_on_host": "run/drive0"}, {"path_on_host": "/data.raw"}]}"#;
        let answer = async |_: hyper::Request<Incoming>| Response::new(Full::<Bytes>::from(drives));
        let serve =
            async { serve_connection(listener.accept().await.unwrap().0, Limits::default(), answer).await };
        let (paused, _) = tokio::join!(Firecracker.pause(&vm), serve);
        assert!(paused.unwrap_err().to_string().contains("earlier release"));
        assert!(!vm.dir.join(SUSPENDING).exists());
    }
}
