//! Checks the packages without installing them.

use super::stead;
use std::{collections::BTreeSet, fs, process::Command};
use stead_testkit::{
    released::checkout,
    root::{Packages, succeed},
    stead_test,
};

#[test]
fn the_demo_installs_what_the_package_depends_on() {
    let read = |file| fs::read_to_string(checkout().join(file)).unwrap();
    let (control, list) = (read("packaging/deb/control"), read("tools/debian-packages.txt"));
    let depends = control.lines().find_map(|line| line.strip_prefix("Depends: ")).unwrap();
    let depends: BTreeSet<&str> = depends.split(", ").filter_map(|entry| entry.split(' ').next()).collect();
    let group = list.lines().skip_while(|line| *line != "[run]").skip(1).take_while(|line| !line.is_empty());
    assert_eq!(depends, group.filter_map(|line| line.split(' ').next()).chain(["apt"]).collect());
}

#[stead_test(files, programs("dpkg-deb", "rpmbuild", "lintian"), long)]
fn packages_are_complete_reproducible_and_pass_lintian() {
    let [first, second] = [(); 2].map(|()| Packages::pack(stead(), &[]));
    let sums = |packages: &Packages| fs::read_to_string(packages.file("SHA256SUMS")).unwrap();
    assert_eq!(sums(&first), sums(&second));
    let checked = succeed(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(&*first.0));
    assert_eq!(checked.lines().count(), 4);

    let deb = format!("_{}.deb", stead_core::Architecture::HOST);
    let run = |program, option, suffix| succeed(Command::new(program).arg(option).arg(first.file(suffix)));
    for listing in
        [run("dpkg-deb", "-c", deb.as_str()), run("rpm", "-qlp", ".rpm"), run("tar", "-tf", ".tar.gz")]
    {
        let expected = [
            "/bin/stead\n",
            "/bin/stead-node\n",
            "/man1/stead-up.1.gz",
            "/completions/stead\n",
            "/_stead\n",
            "/stead.fish",
            "/systemd/system/stead.service",
            "/systemd/system/stead-fleet-backup.timer",
            "/systemd/system/stead-fleet-replicate.timer",
            "/systemd/user/stead.service",
            "/stead/prometheus/alerts.yml",
            "/stead/apparmor/stead",
            "/THIRD-PARTY-LICENSES",
        ];
        assert_eq!(expected.into_iter().find(|file| !listing.contains(file)), None, "{listing}");
        assert!(!listing.contains("/var/") && !listing.contains("/etc/"), "{listing}");
    }
    assert_eq!(succeed(Command::new("rpm").args(["-qp", "--scripts"]).arg(first.file(".rpm"))), "");
    // The packages of tests are not compressed.
    let expected =
        "--suppress-tags=uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball";
    assert_eq!(run("lintian", expected, deb.as_str()), "");
    assert_eq!(run("lintian", expected, "_all.deb"), "");
    let opennebula = run("dpkg-deb", "-c", "_all.deb");
    assert!(
        opennebula.lines().any(|l| l.starts_with("-r--r-----") && l.ends_with("sudoers.d/stead-one")),
        "{opennebula}"
    );
}
