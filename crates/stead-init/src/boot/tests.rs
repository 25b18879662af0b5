//! Checks for arbitrary inputs that a boot plan never uses a path before creating it.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn facts(mode: Mode, layers: usize, disk: bool, v1: bool, serials: &[String]) -> Facts {
    let device = |n: usize| Device {
        name: format!("vd{}", (b'a' + n as u8) as char),
        block: true,
        major: 254,
        minor: 16 * n as u32,
        mode: 0o660,
    };
    Facts {
        mode,
        layers: (0..layers).map(|n| PathBuf::from(format!("/source/{n}"))).collect(),
        layer_keys: (0..layers).map(|n| n.to_string()).collect(),
        staging: "/stage".into(),
        upper: if disk { Upper::Disk("/dev/vdz".into()) } else { Upper::Tmpfs(Some(1 << 20)) },
        cgroups: if v1 {
            Layout { v1: vec![vec!["cpu".into(), "cpuacct".into()], vec!["name=systemd".into()]], v2: true }
        } else {
            Layout::unified()
        },
        disks: serials.iter().enumerate().map(|(n, s)| (s.clone(), device(n))).collect(),
        volumes: BTreeMap::new(),
        devices: vec![Device { name: "kvm".into(), block: false, major: 10, minor: 232, mode: 0o660 }],
        console: None,
        has_volumes: false,
        shadowed_sysctls: vec!["vm/max_map_count".into()],
        apparmor_namespace: false,
    }
}

/// Simulates a plan while tracking which paths exist. A missing path is an error, as it would be in the kernel.
fn check(facts: &Facts, plan: &BootPlan) -> Result<(), String> {
    let mut existing: BTreeSet<PathBuf> = [facts.staging.clone(), "/dev".into(), "/".into()].into();
    let mut cwd = PathBuf::from("/");
    let mut switched = false;
    let has = |existing: &BTreeSet<PathBuf>, p: &Path| {
        existing.contains(p).then_some(()).ok_or(format!("{p:?} is used before it is created"))
    };
    for Planned { step, .. } in &plan.0 {
        if switched {
            return Err(format!("{step:?} comes after the root was changed"));
        }
        match step {
            Step::Directory { path } | Step::Private { path } => {
                existing.extend(path.ancestors().map(Path::to_owned))
            }
            Step::Enter { path } => {
                has(&existing, path)?;
                cwd.clone_from(path);
            }
            Step::Mount { target, data, filesystem, .. } => {
                has(&existing, target)?;
                // A mount hides everything below its target.
                existing.retain(|p| p == target || !p.starts_with(target));
                if filesystem == "overlay" {
                    for option in data.split(',') {
                        let (_, dirs) = option.split_once('=').ok_or("overlay option without value")?;
                        for dir in dirs.split(':') {
                            has(&existing, &cwd.join(dir))?;
                        }
                    }
                    // Every image has these directories.
                    existing.extend(["dev", "proc", "sys"].map(|d| target.join(d)));
                }
            }
            Step::DataDisk { target, tools, .. } => {
                has(&existing, target)?;
                has(&existing, tools)?;
            }
            Step::AdoptLayers { data, layers, .. } => {
                has(&existing, &data.join("upper"))?;
                layers.iter().try_for_each(|layer| has(&existing, layer))?;
            }
            // Paths inside proc and sysfs either exist or are skipped.
            Step::Bind { target: path, .. }
            | Step::Expose { target: path, .. }
            | Step::ReadOnly { path }
            | Step::Shadow { path, .. }
                if ["proc", "sys"].iter().any(|d| path.starts_with(facts.staging.join("root").join(d))) => {}
            Step::Bind { target: path, .. }
            | Step::Expose { target: path, .. }
            | Step::ReadOnly { path }
            | Step::Shadow { path, .. } => {
                has(&existing, path)?;
            }
            Step::Unmount { path } => {
                has(&existing, path)?;
                existing.retain(|p| p == path || !p.starts_with(path));
            }
            Step::File { path } | Step::InstallSelf { path } | Step::Symlink { path, .. } => {
                has(&existing, path.parent().ok_or("no parent")?)?;
                existing.insert(path.clone());
            }
            Step::Node { dir: folder, device } => {
                has(&existing, folder.join(&device.name).parent().ok_or("no parent")?)?;
            }
            Step::PivotRoot { root } | Step::MoveRoot { root } => {
                for needed in ["proc", "sys", "dev", "run/stead", "tmp"] {
                    has(&existing, &root.join(needed))?;
                }
                if facts.mode == Mode::Namespace {
                    has(&existing, &root.join("run/stead/stead-node"))?;
                }
                switched = true;
            }
            Step::MakePrivate | Step::FreeInitrd => {}
        }
    }
    if switched { Ok(()) } else { Err("the root is never changed".into()) }
}

proptest! {
    #[test]
    fn paths_are_created_before_use(
        vm: bool, layers in 0usize..30, disk: bool, v1: bool,
        serials in proptest::collection::vec("[a-z0-9./]{0,12}", 0..4),
    ) {
        let mode = if vm { Mode::Vm } else { Mode::Namespace };
        let facts = facts(mode, layers, disk, v1, &serials);
        let plan = plan(&facts).unwrap();
        prop_assert_eq!(check(&facts, &plan), Ok(()));
        // The plan round-trips through JSON.
        let text = serde_json::to_string(&plan).unwrap();
        prop_assert_eq!(serde_json::from_str::<BootPlan>(&text).unwrap(), plan);
    }

    #[test]
    fn last_layer_is_topmost(vm: bool, layers in 1usize..60) {
        let facts = facts(if vm { Mode::Vm } else { Mode::Namespace }, layers, false, false, &[]);
        let plan = plan(&facts).unwrap();
        // Map each `layer/N` to its source.
        let shown: Vec<(PathBuf, PathBuf)> = plan.0.iter().filter_map(|p| match &p.step {
            Step::Mount { source, target, filesystem, .. } if filesystem == "squashfs" => Some((target.clone(), source.into())),
            Step::Bind { source, target } if source.starts_with("/source") => Some((target.clone(), source.clone())),
            _ => None,
        }).collect();
        let lower = plan.0.iter().find_map(|p| match &p.step {
            Step::Mount { source, data, .. } if source == "stead-root" => Some(data.clone()),
            _ => None,
        }).unwrap();
        let lower = lower.strip_prefix("lowerdir=").unwrap().split(',').next().unwrap().to_owned();
        let from_top: Vec<PathBuf> = lower.split(':').map(|d| {
            shown.iter().find(|(t, _)| *t == facts.staging.join(d)).unwrap().1.clone()
        }).collect();
        let mut expected = facts.layers.clone();
        expected.reverse();
        prop_assert_eq!(from_top, expected);
    }

    #[test]
    fn plan_only_writes_under_the_staging_directory(layers in 0usize..5, disk: bool, v1: bool) {
        let facts = facts(Mode::Namespace, layers, disk, v1, &["data".to_owned()]);
        let plan = plan(&facts).unwrap();
        prop_assert_eq!(&plan.0[0].step, &Step::MakePrivate);
        for p in &plan.0 {
            let written = match &p.step {
                Step::Mount { target, .. } | Step::Bind { target, .. } | Step::Expose { target, .. } => target,
                Step::Directory { path } | Step::Private { path } | Step::File { path } | Step::Symlink { path, .. }
                | Step::InstallSelf { path } | Step::ReadOnly { path } | Step::Shadow { path, .. } => path,
                Step::Node { dir: folder, .. } => folder,
                _ => continue,
            };
            prop_assert!(written.starts_with(&facts.staging), "{:?}", p);
        }
    }
}

#[test]
fn overlay_options_fit_a_page_with_a_hundred_layers() {
    let plan = plan(&facts(Mode::Vm, 100, true, false, &[])).unwrap();
    for p in &plan.0 {
        if let Step::Mount { data, .. } = &p.step {
            assert!(data.len() < 4095, "{} bytes", data.len());
        }
    }
    assert_eq!(super::plan(&facts(Mode::Vm, 501, false, false, &[])), Err(PlanError::TooManyLayers(501)));
}

#[test]
fn the_disk_is_prepared_between_layers_and_overlay() {
    let plan = plan(&facts(Mode::Vm, 2, true, false, &[])).unwrap();
    let at = |wanted: fn(&Step) -> bool| plan.0.iter().position(|p| wanted(&p.step)).unwrap();
    let disk = at(|s| matches!(s, Step::DataDisk { .. }));
    assert!(at(|s| matches!(s, Step::Mount { source, .. } if source == "stead-tools")) < disk);
    let adopt = at(|s| matches!(s, Step::AdoptLayers { .. }));
    assert!(disk < adopt);
    assert!(adopt < at(|s| matches!(s, Step::Mount { source, .. } if source == "stead-root")));
}

#[test]
fn malicious_serial_creates_no_symlink() {
    let plan = plan(&facts(Mode::Vm, 1, false, false, &["../../etc/x".to_owned(), "..".to_owned()])).unwrap();
    assert!(
        !plan.0.iter().any(
            |p| matches!(&p.step, Step::Symlink { path, .. } if path.starts_with("/stage/root/dev/disk"))
        )
    );
}
