//! A minimal system container image: busybox with a shell script as init. It can start, run commands and shut down.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The two files of an image, for [`stead_incus::Client::upload_image`].
#[derive(Debug, Clone)]
pub struct TinyImage {
    /// A tar archive containing `metadata.yaml`.
    pub metadata: PathBuf,
    /// A tar archive of the root filesystem.
    pub rootfs: PathBuf,
}

/// The path of busybox in Debian's `busybox-static` package.
const BUSYBOX: &str = "/bin/busybox";

/// An init that exits on SIGPWR, the signal that the engines use to shut a container down.
const INIT: &str = "#!/bin/sh\ntrap 'exit 0' PWR TERM\necho tiny > /dev/console\nwhile true; do sleep 86400 & wait $!; done\n";

/// Like [`INIT`], but also requests an address by DHCP and sends the container's hostname in the request.
const NETWORKED: &str = r#"#!/bin/sh
trap 'exit 0' PWR TERM
ip link set lo up
ip link set eth0 up
udhcpc -f -S -t 9 -A 1 -i eth0 -x "hostname:$(hostname)" -s /etc/lease &
while true; do sleep 86400 & wait $!; done
"#;

/// The udhcpc script that applies a lease.
const LEASE: &str = r#"#!/bin/sh
[ "$1" = bound ] || [ "$1" = renew ] || exit 0
ip address replace "$ip/$mask" dev eth0
ip route replace default via "$router"
printf 'search %s\nnameserver %s\n' "$domain" "$dns" >/etc/resolv.conf
"#;

/// The busybox applets that tests run in the image.
const APPLETS: &[&str] = &[
    "sh", "sleep", "cat", "echo", "ls", "id", "pwd", "env", "stty", "true", "false", "wc", "head", "kill",
    "stat", "hostname", "ip", "nslookup", "ping", "udhcpc",
];

/// Creates an image's files in `directory`. `flavour` is written into the image, so that each flavour has a different
/// fingerprint. Requires busybox.
pub fn tiny(directory: &Path, flavour: &str) -> io::Result<TinyImage> {
    with_init(directory, flavour, INIT)
}

/// Like [`tiny`], but the container gets an address by DHCP.
pub fn networked(directory: &Path, flavour: &str) -> io::Result<TinyImage> {
    with_init(directory, flavour, NETWORKED)
}

fn with_init(directory: &Path, flavour: &str, init: &str) -> io::Result<TinyImage> {
    let metadata = directory.join(format!("{flavour}-metadata.tar"));
    let rootfs = directory.join(format!("{flavour}-rootfs.tar"));
    let mut tar = tar::Builder::new(fs::File::create(&metadata)?);
    let yaml = format!(
        "architecture: x86_64\ncreation_date: 1735689600\nproperties:\n  description: {flavour}\n  os: Busybox\n"
    );
    file(&mut tar, "metadata.yaml", 0o644, yaml.as_bytes())?;
    tar.into_inner()?.sync_all()?;

    let mut tar = tar::Builder::new(fs::File::create(&rootfs)?);
    for name in ["bin", "sbin", "dev", "proc", "sys", "tmp", "etc", "root", "run", "var", "var/lib"] {
        let mut header = header(0o755, 0);
        header.set_entry_type(tar::EntryType::Directory);
        tar.append_data(&mut header, name, io::empty())?;
    }
    file(&mut tar, "bin/busybox", 0o755, &fs::read(BUSYBOX)?)?;
    for name in APPLETS {
        let mut header = header(0o777, 0);
        header.set_entry_type(tar::EntryType::Symlink);
        tar.append_link(&mut header, format!("bin/{name}"), "busybox")?;
    }
    file(&mut tar, "sbin/init", 0o755, init.as_bytes())?;
    file(&mut tar, "etc/lease", 0o755, LEASE.as_bytes())?;
    file(
        &mut tar,
        "etc/passwd",
        0o644,
        b"root:x:0:0:root:/root:/bin/sh\nuser:x:1000:1000:user:/tmp:/bin/sh\n",
    )?;
    file(&mut tar, "etc/group", 0o644, b"root:x:0:\nuser:x:1000:\n")?;
    file(&mut tar, "etc/flavour", 0o644, flavour.as_bytes())?;
    tar.into_inner()?.sync_all()?;
    Ok(TinyImage { metadata, rootfs })
}

fn header(mode: u32, size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1_735_689_600);
    header
}
fn file(tar: &mut tar::Builder<fs::File>, path: &str, mode: u32, contents: &[u8]) -> io::Result<()> {
    tar.append_data(&mut header(mode, contents.len() as u64), path, contents)
}
