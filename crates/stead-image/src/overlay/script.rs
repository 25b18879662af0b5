//! Diagnoses problems with an overlay's `tar` script. The kernel reports most reasons why it cannot run only as "No
//! such file or directory".

use crate::{
    error::{ImageError, IoContext, Result},
    overlay::{Observed, OverlayKind},
};
use rustix::io::Errno;
use std::{fs::File, io, io::Read, path::Path};

/// Number of bytes that the kernel reads to find a script's interpreter (`BINPRM_BUF_SIZE`).
const HEADER_BYTES: u64 = 256;
/// How many of the last lines of a script's stderr are shown, and how many characters of each.
const STDERR_SHOWN: (usize, usize) = (10, 200);

/// Returns the script's first line, without the line feed.
fn first_line(script: &Path) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    File::open(script)?.take(HEADER_BYTES).read_to_end(&mut header)?;
    Ok(header.split(|byte| *byte == b'\n').next().unwrap_or_default().to_vec())
}

/// Rejects a script that was saved in a Windows format.
pub(crate) fn check(script: &Path) -> Result<()> {
    let line = first_line(script).at("read", script)?;
    let reason = match line[..] {
        [b'#', b'!', .., b'\r'] => "the script has Windows (CRLF) line endings; convert it with dos2unix",
        _ if stead_files::input::has_byte_order_mark(&line) => {
            "the script begins with a byte order mark; convert it with dos2unix"
        }
        _ => return Ok(()),
    };
    Err(ImageError::input(script.display().to_string(), reason))
}

/// Converts a failure to start the script into a more specific error.
pub(crate) fn start_error(script: &Path, source: io::Error) -> ImageError {
    let line = String::from_utf8_lossy(&first_line(script).unwrap_or_default()).into_owned();
    let interpreter = line.strip_prefix("#!").and_then(|rest| rest.split_whitespace().next());
    let reason = match (Errno::from_io_error(&source), interpreter) {
        (Some(Errno::NOENT), Some(interpreter)) => {
            format!("the script's interpreter {interpreter} is not installed")
        }
        (Some(Errno::NOEXEC), None) => "the script has no interpreter line such as #!/bin/sh".to_owned(),
        _ => return ImageError::Io { operation: "start", path: script.to_owned(), source },
    };
    ImageError::input(script.display().to_string(), reason)
}

/// Returns a warning if a directory overlay has a `tar` script that is not executable.
pub(crate) fn not_executable(overlay: &Observed) -> Option<String> {
    let script = overlay.path.join("tar");
    let is_script = overlay.kind == OverlayKind::Directory
        && script.is_file()
        && first_line(&script).is_ok_and(|line| line.starts_with(b"#!"));
    is_script.then(|| {
        format!("{} is not executable, so it is packed as a file instead of being run", script.display())
    })
}

/// Returns a warning if a script that succeeded wrote to stderr. Many scripts continue after a missing file.
pub(crate) fn stderr_warning(overlay: &str, stderr: &[u8]) -> Option<String> {
    let (max_lines, max_characters) = STDERR_SHOWN;
    let text = String::from_utf8_lossy(stderr);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let (omitted, last) = lines.split_at(lines.len().saturating_sub(max_lines));
    let shown = last.iter().map(|line| line.chars().take(max_characters).collect::<String>());
    let shown: Vec<String> = (!omitted.is_empty()).then(|| "…".to_owned()).into_iter().chain(shown).collect();
    let shown = stead_core::text::one_line(shown.join("; "));
    (!last.is_empty()).then(|| format!("overlay {overlay} may be incomplete; its script printed: {shown}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stderr_is_shown_without_control_characters() {
        assert_eq!(stderr_warning("a", b" \n"), None);
        let warning =
            stderr_warning("a", &[&b"early\n".repeat(50)[..], b"cp: \x1b[2Jno etcd\n"].concat()).unwrap();
        assert!(warning.ends_with("no etcd") && !warning.contains('\x1b'), "{warning}");
        assert_eq!(warning.matches("early").count(), 9);
    }
}
