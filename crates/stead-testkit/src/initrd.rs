//! Builds a minimal initrd from busybox and a shell script.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Creates an initrd in `dir` that runs `script` as init, with all busybox applets on PATH and `/proc`, `/sys` and
/// `/dev` mounted. Panics if busybox is missing.
pub fn from_script(dir: &Path, script: &str) -> PathBuf {
    let tree = dir.join("initrd-tree");
    for sub in ["bin", "proc", "sys", "dev"] {
        fs::create_dir_all(tree.join(sub)).unwrap();
    }
    fs::copy("/bin/busybox", tree.join("bin/busybox")).expect("busybox");
    let mounts = "/bin/busybox --install -s /bin\nexport PATH=/bin\nmount -t proc proc /proc\nmount -t sysfs sysfs /sys\n\
        mount -t devtmpfs dev /dev 2>/dev/null\n";
    fs::write(tree.join("init"), format!("#!/bin/busybox sh\n{mounts}{script}")).unwrap();
    fs::set_permissions(tree.join("init"), fs::Permissions::from_mode(0o755)).unwrap();
    let out = dir.join("initrd");
    let mut cpio = Command::new("busybox")
        .args(["cpio", "-o", "-H", "newc"])
        .current_dir(&tree)
        .stdin(Stdio::piped())
        .stdout(File::create(&out).unwrap())
        .stderr(Stdio::null())
        .spawn()
        .expect("busybox cpio");
    let names = ".\nbin\nproc\nsys\ndev\nbin/busybox\ninit\n";
    cpio.stdin.take().unwrap().write_all(names.as_bytes()).unwrap();
    assert!(cpio.wait().unwrap().success());
    out
}
