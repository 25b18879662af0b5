//! Tests with the real apt and dpkg, in a temporary root, that a host upgrade does not install another engine release.

use std::{fs, process::Command};
use stead_fleet::upgrade::host::KEEP_ENGINE_SCRIPT;
use stead_testkit::{root::succeed, stead_test};

#[stead_test(host, programs("apt-get", "dpkg-deb"))]
fn apt_installs_a_new_revision_but_not_a_new_release() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().display();
    for directory in
        ["var/lib/dpkg", "var/cache/apt", "var/lib/apt", "var/log/apt", "etc/apt", "package/DEBIAN"]
    {
        fs::create_dir_all(dir.path().join(directory)).unwrap();
    }
    fs::write(dir.path().join("var/lib/dpkg/status"), "").unwrap();
    let settings = format!(
        "Dir \"{root}/\";\nDir::State::status \"{root}/var/lib/dpkg/status\";\n\
         DPkg::Options {{ \"--root={root}\"; \"--log=/dev/null\"; }};\n"
    );
    fs::write(dir.path().join("apt.conf"), settings).unwrap();
    let install = |name: &str, version: &str| {
        let control = format!(
            "Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: a\nDescription: a\n"
        );
        fs::write(dir.path().join("package/DEBIAN/control"), control).unwrap();
        succeed(Command::new("dpkg-deb").args(["--build", "package", "new.deb"]).current_dir(dir.path()));
        let mut command = Command::new("sh");
        command
            .args(["-c", KEEP_ENGINE_SCRIPT, "sh", "apt-get --yes install ./new.deb"])
            .current_dir(dir.path());
        command
            .env("APT_CONFIG", dir.path().join("apt.conf"))
            .env("DPKG_ADMINDIR", dir.path().join("var/lib/dpkg"));
        let output = command.output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let installed = fs::read_to_string(dir.path().join("var/lib/dpkg/status")).unwrap();
        assert_eq!(installed.contains(&format!("Version: {version}\n")), output.status.success(), "{stderr}");
        output.status.success().then_some(()).ok_or_else(|| stderr.lines().last().unwrap().to_owned())
    };
    for (name, version) in
        [("incus-base", "6.0.4-2"), ("incus-base", "6.0.4-2+deb13u1"), ("a", "1"), ("a", "2")]
    {
        assert_eq!(install(name, version), Ok(()));
    }
    let refused = install("incus-base", "6.0.5-1").unwrap_err();
    assert!(refused.starts_with("apt would upgrade incus-base from 6.0.4-2+deb13u1 to 6.0.5-1"), "{refused}");
}
