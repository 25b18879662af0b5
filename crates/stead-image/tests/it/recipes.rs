//! Tests built-in recipes, `extends` across files, and the check for a recipe's engine.

use crate::container::Fixture;
use std::{fs, path::Path, process::Command};
use stead_core::Failure;
use stead_image::{BuildPlan, BuildRequest, ImageError, Store, build, builtin, builtin_recipe, plan};
use stead_testkit::stead_test;

/// Returns a directory with an empty root filesystem, a placeholder for stead-node, and a store.
fn fixture() -> (Fixture, Store) {
    let fixture = Fixture::new();
    crate::store::write_stead_node(&fixture.path("stead-node"), "");
    write(&fixture, "root.tar", tar_with("etc/os-release"));
    let store = Store::open(&fixture.path("store")).unwrap();
    (fixture, store)
}

fn tar_with(path: &str) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(2);
    builder.append_data(&mut header, path, &b"#!"[..]).unwrap();
    builder.into_inner().unwrap()
}

fn write(fixture: &Fixture, name: &str, contents: impl AsRef<[u8]>) -> BuildRequest {
    let path = fixture.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, contents).unwrap();
    BuildRequest::new(path, fixture.path("stead-node"))
}

fn refusal(error: ImageError) -> String {
    assert!(error.is_bad_input(), "{error}");
    stead_os::chain(&error).to_string()
}

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

#[test]
fn every_built_in_recipe_is_valid_and_named_after_its_image() {
    assert!(builtin::contains("incus-node") && !builtin::contains("kubernetes"));
    for name in builtin::names() {
        assert_eq!(builtin_recipe(name).expect(name).name.as_str(), name);
    }
}

#[stead_test(files, programs("mksquashfs", "unsquashfs"))]
fn a_checkout_has_the_cache_keys_of_the_built_in_recipes_under_any_umask() {
    let (fixture, store) = fixture();
    for carried in ["incus-node", "lxd-node"] {
        let request = write(&fixture, "r.yaml", format!("name: {carried}\nbase: {{tar: root.tar}}\n"));
        build(&store, &request, &mut |_| ()).unwrap();
    }
    write(&fixture, "build/stead", "the binary");
    let images = fixture.path("images");
    run(Command::new("cp")
        .arg("-a")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../images"))
        .arg(&images));
    let keys = |plan: BuildPlan| (plan.recipe, plan.steps.into_iter().map(|s| s.inputs).collect::<Vec<_>>());
    for modes in ["go=", "ug=rwX,o=rX"] {
        run(Command::new("chmod").args(["-R", modes]).arg(&images));
        // Planning a kernel build requires the kernel's toolchain.
        for name in builtin::names().filter(|name| !["base-minimal", "base-full"].contains(name)) {
            let mut request = BuildRequest::builtin(name, fixture.path("stead-node"));
            request.stead = Some(fixture.path("build/stead"));
            let built_in = plan(&store, &request).unwrap();
            assert!(!built_in.steps.iter().any(|step| step.what.contains("/store/")), "{built_in:?}");
            let file = BuildRequest::new(images.join(format!("{name}.yaml")), fixture.path("stead-node"));
            assert_eq!(keys(built_in), keys(plan(&store, &file).unwrap()), "{name} with {modes}");
        }
    }
    assert_eq!(fs::read_dir(store.dir().join("tmp")).unwrap().count(), 0);
}

#[stead_test(files, programs("mksquashfs"))]
fn portable_modes_give_the_layer_of_a_checkout_with_umask_022() {
    let (fixture, store) = fixture();
    write(&fixture, "o/etc/a", "a");
    fs::copy(fixture.path("pause"), fixture.path("o/run-me")).unwrap();
    std::os::unix::fs::symlink("a", fixture.path("o/etc/b")).unwrap();
    let layer = |store: &Store, modes: &str, portable: bool| {
        run(Command::new("chmod").args(["-R", modes]).arg(fixture.path("o")));
        let yaml = format!(
            "name: a\nbase: {{tar: root.tar}}\noverlays: [{{path: o, portable_modes: {portable}}}]\n"
        );
        build(store, &write(&fixture, "r.yaml", yaml), &mut |_| ()).unwrap().manifest.layers.pop()
    };
    let other = Store::open(&fixture.path("other")).unwrap();
    assert_eq!(layer(&store, "u=rwX,go=rX", false), layer(&other, "go=", true));
}

#[test]
fn inherited_paths_start_from_the_file_that_names_them() {
    let (fixture, store) = fixture();
    let child =
        write(&fixture, "c/c.yaml", "name: c\nextends: ../p/p.yaml\nfiles: [{path: /c, source: f}]\n");
    write(&fixture, "c/f", "child");
    write(&fixture, "p/p.yaml", "name: p\nextends: g/g.yaml\nfiles: [{path: /p, source: f}]\n");
    write(&fixture, "p/f", "parent");
    let top = "name: g\nbase: {tar: ../../root.tar}\nfiles: [{path: /g, symlink: p, mode: '0600'}]\n";
    write(&fixture, "p/g/g.yaml", top);
    let first = plan(&store, &child).unwrap();
    assert!(matches!(&first.warnings[..], [one] if one.contains("g.yaml: files[0].mode")), "{first:?}");
    let mut seen = vec![first.recipe];
    for (file, contents) in [("c/f", "1"), ("p/f", "2"), ("p/g/g.yaml", &format!("{top}hostname: h\n"))] {
        write(&fixture, file, contents);
        let digest = plan(&store, &child).unwrap().recipe;
        assert!(!seen.contains(&digest), "the change to {file} was not detected");
        seen.push(digest);
    }
}

#[test]
fn three_lines_add_a_package_to_a_built_in_recipe() {
    let (fixture, store) = fixture();
    let yaml = "name: mine\nextends: incus-node\nbase: {debian: {packages: [htop]}}\n";
    let planned = plan(&store, &write(&fixture, "r.yaml", yaml)).unwrap();
    assert_eq!([&planned.steps[0].name, &planned.steps[1].name], ["base:incus-node", "base"]);
    let argv = planned.steps[1].argv.join(" ");
    assert!(argv.contains("--setup-hook=unsquashfs"), "{argv}");
    assert!(argv.contains("--include=incus-base,") && argv.contains(",htop "), "{argv}");
}

#[test]
fn bad_parents_are_refused_with_their_file_and_line() {
    let (fixture, store) = fixture();
    write(&fixture, "typo.yaml", "name: p\nbase: {tar: root.tar}\nfile: []\n");
    write(&fixture, "loop.yaml", "name: p\n\nextends: ./r.yaml\n");
    for n in 0..20 {
        write(&fixture, &format!("{n}.yaml"), format!("name: p\nextends: {}.yaml\n", n + 1));
    }
    for (parent, place, reason) in [
        ("typo.yaml", "typo.yaml:3:1: ", "unknown key"),
        ("loop.yaml", "loop.yaml:3: ", "cycle"),
        ("0.yaml", "15.yaml:2: ", "limit of 16"),
        ("none.yaml", "r.yaml:2: ", "cannot read"),
        ("incus", "r.yaml:2: ", "not a built-in recipe (base, "),
    ] {
        let request = write(&fixture, "r.yaml", format!("name: c\nextends: {parent}\n"));
        let error = refusal(plan(&store, &request).unwrap_err());
        assert!(error.contains(place) && error.contains(reason), "{parent}: {error}");
    }
}

#[stead_test(files, programs("mksquashfs", "unsquashfs"))]
fn an_engine_needs_its_service_and_programs() {
    let (fixture, store) = fixture();
    let service = "services: [{name: incusd, command: [/opt/incusd]}]";
    let request = |keys: &str| write(&fixture, "r.yaml", format!("name: a\n{keys}\n"));
    for (keys, reason) in [
        ("engine: lxd\nbase: {tar: root.tar}", "requires a service that runs lxd"),
        (&format!("engine: incus\nbase: {{debian: {{suite: trixie}}}}\n{service}"), "requires incusd"),
        ("engine: kubernetes\nextends: base", "requires kubelet"),
    ] {
        let error = refusal(plan(&store, &request(keys)).unwrap_err());
        assert!(error.contains("r.yaml:2: ") && error.contains(reason), "{error}");
    }
    let built =
        |keys: &str| build(&store, &request(&format!("base: {{tar: root.tar}}\n{keys}")), &mut |_| ());
    let incus = format!("engine: incus\n{service}");
    assert!(refusal(built(&incus).unwrap_err()).contains("lacks incusd"));
    let kubernetes = "engine: kubernetes\nprograms: [{path: pause, name: kubelet, to: /bin}]";
    assert!(refusal(built(kubernetes).unwrap_err()).contains("lacks /usr/bin/containerd;"));
    assert!(store.list().unwrap().is_empty());

    write(&fixture, "root.tar", tar_with("opt/incusd"));
    built(&incus).unwrap();
    write(&fixture, "root.tar", tar_with("usr/bin/containerd"));
    assert!(built(kubernetes).unwrap().warnings.iter().any(|warning| warning.contains("/usr/bin/etcd")));
}
