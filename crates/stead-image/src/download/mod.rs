//! Downloads files, with a size limit, retries and resumption. Every file that does not come from a registry, apt or Go
//! passes through [`Download`].

mod curl;
#[cfg(test)]
mod tests;

pub use curl::{curl, from_mirror, invocation};

use crate::{
    digest,
    error::{DownloadProblem, ImageError, IoContext, Result},
    retry::{Backoff, Retryable},
    store::Store,
    tools::{CURL, Canceller},
};
use std::{
    fs,
    fs::File,
    io::{Read, Write},
    path::Path,
    process::ChildStdout,
};
use stead_core::{Bytes, Digest};
use stead_os::Program;

/// Size limit for a download. A full Kubernetes release is about 0.5 GiB.
pub const MAX_BYTES: u64 = 4 << 30;
/// An attempt that gets this much further than all earlier ones does not count as a retry.
const PROGRESS_BYTES: u64 = 64 << 10;
/// Interval between progress messages, in bytes.
const NOTE_EVERY_BYTES: u64 = 4 << 20;

pub struct Download<'a> {
    pub canceller: &'a Canceller,
    /// The curl command that writes the file to stdout.
    pub curl: &'a Program,
    /// The file's name in messages. It must not contain a password.
    pub url: &'a str,
    /// The largest acceptable size, in bytes.
    pub limit: u64,
    /// Receives the progress, and the reason for each retry.
    pub note: &'a dyn Fn(&str),
}

/// A failed run of curl.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
struct Failed {
    error: ImageError,
    /// The server's `Retry-After`, or 0.
    retry_after_s: u64,
}

impl From<ImageError> for Failed {
    fn from(error: ImageError) -> Self {
        Self { error, retry_after_s: 0 }
    }
}

impl Retryable for Failed {
    fn retry_after_s(&self) -> Option<u64> {
        use DownloadProblem::{Temporary, Unreachable};
        matches!(self.error, ImageError::Download { problem: Unreachable | Temporary, .. })
            .then_some(self.retry_after_s)
    }
}

impl Download<'_> {
    /// Downloads a file with a known digest to `to`, which must be on the store's filesystem. Until it is complete, the
    /// data stays in the store, so that a later command resumes it.
    ///
    /// # Errors
    /// Returns [`ImageError::Download`] if curl fails, and [`ImageError::Input`] if the size or digest is wrong.
    pub fn verified(&self, store: &Store, sha256: &Digest, to: &Path) -> Result<()> {
        let _lock = store.lock_download(sha256)?;
        let partial = store.partial_path(sha256)?;
        // Data from an earlier command may be complete, or may have come from a server with another file.
        let is_inherited = store.partial_length(sha256) > 0;
        if is_inherited && digest::of_file(&partial)?.0 == *sha256 {
            return fs::rename(&partial, to).at("create", to);
        }
        let mut may_repeat = true;
        loop {
            let attempts = self.complete(&partial, Some(sha256))?;
            let (found, length) = digest::of_file(&partial)?;
            if found == *sha256 {
                return fs::rename(&partial, to).at("create", to);
            }
            fs::remove_file(&partial).at("remove", &partial)?;
            // The parts of several responses need not belong to one file.
            let is_joined = is_inherited || attempts > 1;
            if !(is_joined && std::mem::take(&mut may_repeat)) {
                let reason = format!(
                    "checksum mismatch: the download ({length} bytes) has SHA-256 {}, but {} was expected; \
                     if the size is wrong, a proxy may have cut or replaced the file",
                    found.hex(),
                    sha256.hex()
                );
                return Err(ImageError::input(self.url, reason));
            }
        }
    }

    /// Completes the file `to`, which may have the start of the download. The caller verifies the result.
    pub fn save(&self, to: &Path) -> Result<()> {
        self.complete(to, None).map(drop)
    }

    /// Returns the number of attempts.
    fn complete(&self, to: &Path, sha256: Option<&Digest>) -> Result<usize> {
        let mut file = File::options().append(true).create(true).open(to).at("create", to)?;
        let mut backoff = Backoff::default();
        let mut furthest = length(&file, to)?;
        let mut was_reached = false;
        let mut attempts = 1;
        while let Err(mut failed) = self.attempt(&mut file, to, sha256) {
            if self.canceller.is_cancelled() {
                return Err(failed.error);
            }
            let received = length(&file, to)?;
            if received >= furthest + PROGRESS_BYTES {
                (backoff, furthest) = (Backoff::default(), received);
            }
            if let ImageError::Download { problem, .. } = &mut failed.error {
                was_reached |= *problem == DownloadProblem::Temporary;
                // A network that has just reached the server does not block it.
                if was_reached && *problem == DownloadProblem::Unreachable {
                    *problem = DownloadProblem::Temporary;
                }
            }
            backoff.wait(failed, &|text| (self.note)(&text)).map_err(|failed| failed.error)?;
            attempts += 1;
            (self.note)(&format!("downloading {}, attempt {attempts}", self.url));
        }
        Ok(attempts)
    }

    /// Requests the rest of the file, and all of it if the server refuses that.
    fn attempt(&self, file: &mut File, path: &Path, sha256: Option<&Digest>) -> Result<(), Failed> {
        let offset = length(file, path)?;
        let Some(mut failure) = self.request(file, path, offset)? else { return Ok(()) };
        if offset > 0 && failure.may_be_due_to_range() {
            // A server also refuses a range that starts at the end of the file.
            if sha256.is_some() && Some(&digest::of_file(path)?.0) == sha256 {
                return Ok(());
            }
            let Some(again) = self.request(file, path, 0)? else { return Ok(()) };
            failure = again;
        }
        Err(Failed { retry_after_s: failure.retry_after_s, error: failure.into_error(self.url) })
    }

    /// Runs curl once, and returns its failure.
    fn request(&self, file: &mut File, path: &Path, offset: u64) -> Result<Option<curl::Failure>> {
        let mut curl = self.curl.clone().args(curl::PRINT_RETRY_AFTER);
        if offset > 0 {
            curl = curl.arg("--continue-at").arg(offset.to_string());
        }
        let copy = |stdout| self.copy(stdout, file, path, offset);
        let (status, stderr) = self.canceller.run(&curl, copy, |_| ())?;
        Ok((!status.success()).then(|| curl::Failure::new(status.code(), &String::from_utf8_lossy(&stderr))))
    }

    /// The file keeps its data after `offset` until new data arrives.
    fn copy(&self, mut from: ChildStdout, to: &mut File, path: &Path, offset: u64) -> Result<()> {
        let mut buffer = vec![0; 256 << 10];
        let mut total = offset;
        let mut noted = total;
        loop {
            let count = from.read(&mut buffer).at("read the output of", CURL.name)?;
            if count == 0 {
                return Ok(());
            }
            if total == offset {
                to.set_len(offset).at("truncate", path)?;
            }
            total += count as u64;
            if total > self.limit {
                to.set_len(0).at("truncate", path)?;
                let reason = format!("the download exceeds the limit of {} bytes", self.limit);
                return Err(ImageError::input(self.url, reason));
            }
            to.write_all(&buffer[..count]).at("write", path)?;
            if total - noted >= NOTE_EVERY_BYTES {
                noted = total;
                (self.note)(&format!("downloaded {} of {}", Bytes(total >> 20 << 20), self.url));
            }
        }
    }
}

fn length(file: &File, path: &Path) -> Result<u64> {
    Ok(file.metadata().at("stat", path)?.len())
}
