//! Packs a machine's layers into an Incus or LXD image.
//!
//! A container cannot mount squashfs, so the image holds each layer as a directory and uses `stead-node` as its init.
//! `stead-node` assembles the root from the layers, as it does on the namespace backend, so the instance's own disk
//! never changes.

use super::objects::{LAYERS_DIR, SPEC_DIR, cluster_name};
use crate::machine::{Hosting, Machine};
use sha2::{Digest, Sha256};
use std::{
    fs,
    fs::Permissions,
    io,
    os::unix::{ffi::OsStrExt, fs::PermissionsExt},
    path::{Path, PathBuf},
    process::Stdio,
};
use stead_os::{PathContext, PathError, Program, command::output_tail};
use stead_supervisor::{sys, sys::ChildSetup};

/// Returns the alias prefix shared by all images of a cluster.
pub(super) fn prefix(hosting: &Hosting) -> String {
    format!("stead/{}/", hosting.owner)
}

/// Returns the alias of a machine's image. Hashing only the file names is enough, because each file in the image store
/// is named after the digest of its content.
pub(super) fn alias(spec: &Machine, hosting: &Hosting) -> String {
    let mut sum = Sha256::new();
    for file in spec.layers().chain(&spec.stead_node) {
        sum.update(file.file_name().unwrap_or_default().as_bytes());
    }
    prefix(hosting) + &sum.finalize()[..6].iter().map(|byte| format!("{byte:02x}")).collect::<String>()
}

/// Packs the image in an empty, private directory and returns the paths of its metadata and root filesystem.
/// Cancel-safe.
pub(super) async fn pack(spec: &Machine, alias: &str, dir: &Path) -> Result<[PathBuf; 2], PathError> {
    let root = dir.join("root");
    let at = |path: &str| root.join(path.trim_start_matches('/'));
    for subdir in ["", "/dev", "/etc", "/proc", "/sys", "/tmp", "/sbin", "/machine", LAYERS_DIR, SPEC_DIR] {
        let mode = Permissions::from_mode(if subdir == SPEC_DIR { 0o700 } else { 0o755 });
        let path = at(subdir);
        fs::create_dir(&path).and_then(|()| fs::set_permissions(&path, mode)).at("create", &path)?;
    }
    let init = at("/sbin/init");
    fs::copy(spec.stead_node.clone().unwrap_or_default(), &init)
        .and_then(|_| fs::set_permissions(&init, Permissions::from_mode(0o755)))
        .at("write", &init)?;
    for (n, layer) in spec.layers().enumerate() {
        let unpack = tool("unsquashfs").arg("-dest").arg(at(LAYERS_DIR).join(n.to_string())).arg(layer);
        run(&unpack).await.at("unpack", layer)?;
    }
    let (metadata, packed) = (dir.join("metadata.tar"), dir.join("root.squashfs"));
    let pack = Program::new("mksquashfs").package("squashfs-tools").arg(&root).arg(&packed);
    run(&pack.args(["-quiet", "-no-progress", "-comp", "zstd", "-Xcompression-level", "1"]))
        .await
        .at("write", &packed)?;
    metadata_tar(spec, alias).and_then(|tar| fs::write(&metadata, tar)).at("write", &metadata)?;
    Ok([metadata, packed])
}

fn tool(name: &str) -> Program {
    Program::new(name).package("squashfs-tools").args(["-quiet", "-no-progress"])
}

async fn run(program: &Program) -> io::Result<()> {
    let mut command = program.command().map_err(io::Error::other)?;
    sys::prepare(&mut command, ChildSetup { die_with_parent: true, ..ChildSetup::default() })?;
    let mut command = tokio::process::Command::from(command);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "{}: {}",
            program.name(),
            output_tail(&output.stderr, &output.stdout)
        ))),
    }
}

/// Returns a tar archive containing `metadata.yaml`. The file is written as JSON, which is valid YAML.
fn metadata_tar(spec: &Machine, alias: &str) -> io::Result<Vec<u8>> {
    let text = serde_json::json!({
        "architecture": std::env::consts::ARCH,
        "creation_date": 1,
        "properties": { "description": format!("nodes of Stead's cluster {}", cluster_name(spec)), "name": alias },
    })
    .to_string();
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_data(&mut header, "metadata.yaml", text.as_bytes())?;
    tar.into_inner()
}
