//! Decides whether a change touches the area of a test. The answer orders a run, and determines whether a pass is stale.

/// The code that a module of `stead`'s integration tests or of the host tests mainly exercises, as prefixes of paths below
/// crates/. The first matching row applies, and the last row matches every module.
const AREAS: [(&[&str], &[&str]); 14] = [
    (
        &["fleet"],
        &["stead-fleet/", "stead-instance/", "stead-placement/", "stead-incus/", "stead/src/commands/fleet/"],
    ),
    (
        &["soak"],
        &[
            "stead-cluster/",
            "stead-faults/",
            "stead-operations/",
            "stead-fleet/",
            "stead-node",
            "stead-init/",
            "stead-testkit/src/sequences/",
        ],
    ),
    (&["client"], &["stead-incus/"]),
    (&["one"], &["stead-one/", "stead-incus/"]),
    (&["pod", "chart"], &["stead-pod/", "stead/src/commands/pod/"]),
    (&["provision"], &["stead-provision/", "stead-fleet/"]),
    (
        &["scenarios"],
        &["stead-scenario/", "stead-history/", "stead-cluster/", "stead-faults/", "stead-operations/"],
    ),
    (
        &["kubernetes"],
        &["stead-cluster/", "stead-faults/", "stead-operations/", "stead-node", "stead-init/", "stead-pod/"],
    ),
    (
        &["metal"],
        &[
            "stead-metal/",
            "stead-cluster/",
            "stead-faults/",
            "stead-operations/",
            "stead-node",
            "stead-init/",
            "stead-image/",
        ],
    ),
    (&["kernel", "rootless_build"], &["stead-image/", "stead-machine/"]),
    (&["package"], &["stead-image/", "stead/build/", "stead/Cargo.toml"]),
    (
        &["labs", "links", "switch"],
        &[
            "stead-network/",
            "stead-netlink/",
            "stead-switch/",
            "stead-cluster/",
            "stead-faults/",
            "stead-operations/",
        ],
    ),
    (
        &["devices", "machine", "qemu", "firecracker", "virtual_machines"],
        &["stead-machine/", "stead-standalone/", "stead-supervisor/", "stead-node", "stead-init/"],
    ),
    (
        &[""],
        &[
            "stead-cluster/",
            "stead-faults/",
            "stead-operations/",
            "stead-machine/",
            "stead-network/",
            "stead-netlink/",
            "stead-node",
            "stead-init/",
        ],
    ),
];

/// The directories outside crates/ that belong to a module's area.
const OTHER_AREAS: [(&str, &str); 6] = [
    ("package", "packaging/"),
    ("kernel", "kernels/"),
    ("kubernetes", "charts/"),
    ("docs", "docs/"),
    ("suites", "integrations/"),
    ("releases", "releases/"),
];

/// Returns whether `file`, a path in the repository, is in the area of the test with this full name.
pub fn contains(test: &str, file: &str) -> bool {
    let in_crates = |prefix: &str| file.strip_prefix("crates/").is_some_and(|path| path.starts_with(prefix));
    let (tests, module) = match Vec::from_iter(test.split("::"))[..] {
        ["stead", "it", module, ..] => ("stead/tests/it", module),
        ["hosts", module, ..] => ("stead-host-tests/tests/hosts", module),
        [package, ..] => return in_crates(&format!("{package}/")),
        [] => return false,
    };
    let row = AREAS.iter().find(|(modules, _)| modules.iter().any(|prefix| module.starts_with(prefix)));
    in_crates(&format!("{tests}/{module}"))
        || row.is_some_and(|(_, prefixes)| prefixes.iter().any(|prefix| in_crates(prefix)))
        || OTHER_AREAS.iter().any(|(of, directory)| *of == module && file.starts_with(directory))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::released::checkout;

    #[test]
    fn an_area_is_the_test_and_the_code_that_it_exercises() {
        for (test, file, expected) in [
            ("stead::it::fleet::ceph::t", "crates/stead-fleet/src/lib.rs", true),
            ("stead::it::fleet::ceph::t", "crates/stead/tests/it/fleet/mod.rs", true),
            ("stead::it::fleet::ceph::t", "crates/stead-one/src/lib.rs", false),
            ("stead::it::machine_faults::t", "crates/stead-machine/src/lib.rs", true),
            ("stead::it::new_module::t", "crates/stead-cluster/src/lib.rs", true),
            ("hosts::systemd::t", "crates/stead-host-tests/tests/hosts/systemd.rs", true),
            ("stead::it::package::install::t", "packaging/control", true),
            ("stead-pod::lan::tests::t", "crates/stead-pod/src/lib.rs", true),
            ("stead-pod::lan::tests::t", "README.md", false),
        ] {
            assert_eq!(contains(test, file), expected, "{test}, {file}");
        }
    }

    #[test]
    fn every_path_exists() {
        let in_crates = AREAS.iter().flat_map(|(_, paths)| *paths).map(|path| format!("crates/{path}"));
        for path in in_crates.chain(OTHER_AREAS.map(|(_, path)| path.to_owned())) {
            assert!(checkout().join(&path).exists(), "{path}");
        }
    }
}
