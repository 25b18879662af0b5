//! Generates the table of built-in files from the `images` directory of the repository.

use std::{
    env,
    fmt::Write,
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

fn main() -> io::Result<()> {
    let variable = |name| PathBuf::from(env::var_os(name).expect("set by Cargo"));
    println!("cargo::rerun-if-changed=../../images");
    let mut rows = String::new();
    list(&variable("CARGO_MANIFEST_DIR").join("../../images"), "", &mut rows)?;
    fs::write(variable("OUT_DIR").join("builtin.rs"), format!("&[\n{rows}]\n"))
}

/// Appends a row for everything under `root/prefix`, in name order and with each directory before its contents.
fn list(root: &Path, prefix: &str, rows: &mut String) -> io::Result<()> {
    let mut entries = fs::read_dir(root.join(prefix))?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let metadata = entry.metadata()?;
        let content = if metadata.is_dir() {
            "Directory".to_owned()
        } else if metadata.is_symlink() {
            format!("Symlink({:?})", fs::read_link(entry.path())?.to_string_lossy())
        } else {
            let mode = if metadata.permissions().mode() & 0o100 == 0 { 0o644 } else { 0o755 };
            let source = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/../../images/\", {path:?})");
            format!("File {{ mode: {mode:#o}, bytes: include_bytes!({source}) }}")
        };
        writeln!(rows, "({path:?}, Content::{content}),").expect("writing to a string");
        if metadata.is_dir() {
            list(root, &format!("{path}/"), rows)?;
        }
    }
    Ok(())
}
