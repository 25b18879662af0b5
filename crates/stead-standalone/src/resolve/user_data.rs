//! Gives a machine its cloud-init user data, on a read-only NoCloud drive in the machine's directory.

use super::params::MachineParams;
use crate::error::{Result, StandaloneError};
use std::{fmt, path::PathBuf};
use stead_files::{input, state};
use stead_image::boot_media::nocloud;
use stead_machine::machine::Drive;

const SERIAL: &str = "cidata";

/// A NoCloud drive that has not been written yet.
pub(super) struct Seed {
    path: PathBuf,
    /// The filesystem. It may contain secrets.
    bytes: Vec<u8>,
}

impl Seed {
    /// Reads the machine's user data. Returns `None` if it has none.
    pub(super) fn read(params: MachineParams<'_>) -> Result<Option<Self>> {
        let Some(file) = &params.file.user_data else { return Ok(None) };
        let (what, path) = ("user data", params.base.join(file));
        // The file is read at every start, which a pipe does not allow.
        if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(StandaloneError::NotAFile { what, path });
        }
        let user_data = input::read(&path, nocloud::MAX_USER_DATA)
            .map_err(|source| StandaloneError::Unreadable { what, path, source })?;
        // cloud-init ignores user data whose first line follows a byte order mark.
        let user_data = input::decode_if_text(user_data);
        Ok(Some(Self {
            path: params.dir.join("cidata.raw"),
            bytes: nocloud::seed(params.name.as_str(), &user_data)?,
        }))
    }

    pub(super) fn drive(&self) -> Drive {
        Drive { serial: SERIAL.to_owned(), path: self.path.clone(), read_only: true, ..Drive::default() }
    }

    pub(super) fn write(&self) -> Result<()> {
        state::write(&self.path, &self.bytes)?;
        Ok(())
    }
}

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seed").field("path", &self.path).finish_non_exhaustive()
    }
}
