//! Checks that only the places listed in docs/contributing/extending.md name a specific backend or engine, that
//! only `stead-http` resolves host names, that few places have an engine delete data, and that each stored type has a fixture.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};
use stead_core::EngineFacts;
use stead_machine::backend::ALL;

/// The files that may name an engine, relative to crates/.
const ENGINES: [&str; 3] =
    ["stead-incus/src/dialect.rs", "stead-core/src/engine.rs", "stead-node/src/engines.rs"];
/// The directory whose files may name a backend, relative to crates/.
const BACKENDS: &str = "stead-machine/src/backend/";

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the source of all crates, keyed by path relative to crates/. Leaves out `#[cfg(test)]` modules, whether
/// they are inline or in separate files.
fn shipped() -> Vec<(String, String)> {
    let crates = top().join("crates");
    let mut files = Vec::new();
    let mut folders: Vec<PathBuf> = fs::read_dir(&crates)
        .expect("crates/")
        .map(|e| e.expect("an entry").path())
        .filter(|path| !path.ends_with("stead-testkit"))
        .map(|path| path.join("src"))
        .collect();
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).expect("a folder of sources").map(|e| e.expect("an entry").path()) {
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                files.push((fs::read_to_string(&path).expect("a source"), path));
            }
        }
    }
    let tests: Vec<PathBuf> = files.iter().flat_map(|(text, path)| test_modules(text, path)).collect();
    files
        .into_iter()
        .filter(|(_, path)| !tests.iter().any(|test| path.with_extension("").starts_with(test)))
        .map(|(text, path)| {
            (path.strip_prefix(&crates).expect("below crates/").display().to_string(), without_tests(&text))
        })
        .collect()
}

/// Returns a file's text up to its trailing test module.
fn without_tests(text: &str) -> String {
    const TEST: &str = "#[cfg(test)]\n";
    let opens = |at: &usize| {
        text[at + TEST.len()..].lines().next().is_some_and(|l| l.contains("mod ") && l.ends_with('{'))
    };
    let end = text.match_indices(TEST).map(|(at, _)| at).find(opens).unwrap_or(text.len());
    text[..end].to_owned()
}

/// Returns the paths, without extension, of the test-only modules that a file declares.
fn test_modules(text: &str, path: &Path) -> Vec<PathBuf> {
    let children = match path.file_stem().and_then(|s| s.to_str()) {
        Some("lib" | "main" | "mod") => path.with_file_name(""),
        _ => path.with_extension(""),
    };
    let declared = text.split("#[cfg(test)]\n").skip(1).filter_map(|rest| {
        let line = rest.lines().next()?;
        if let Some(file) = line.strip_prefix("#[path = \"").and_then(|l| l.strip_suffix("\"]")) {
            return Some(path.with_file_name(file).with_extension(""));
        }
        line.strip_suffix(';')?.split("mod ").nth(1).map(|name| children.join(name))
    });
    declared.collect()
}

/// Returns the source files that contain any of these words.
fn naming(words: &[String]) -> BTreeSet<String> {
    let sources = shipped();
    assert!(sources.len() > 300, "only {} sources", sources.len());
    let names = |code: &String| words.iter().any(|word| code.contains(word.as_str()));
    sources.into_iter().filter(|(_, code)| names(code)).map(|(path, _)| path).collect()
}

#[test]
fn test_modules_are_distinguished_from_shipped_ones() {
    let text = "#[cfg(test)]\npub(crate) mod fixtures;\nmod plan;\n#[cfg(test)]\nmod tests {\n}\n";
    assert_eq!(without_tests(text), "#[cfg(test)]\npub(crate) mod fixtures;\nmod plan;\n");
    assert_eq!(test_modules(text, Path::new("a/src/lib.rs")), [Path::new("a/src/fixtures")]);
    let elsewhere = "#[cfg(test)]\n#[path = \"plan_tests.rs\"]\nmod tests;\n";
    assert_eq!(test_modules(elsewhere, Path::new("a/src/plan.rs")), [Path::new("a/src/plan_tests")]);
    assert_eq!(test_modules(text, Path::new("a/src/check.rs")), [Path::new("a/src/check/fixtures")]);
}

#[test]
fn nothing_else_matches_on_a_backend() {
    let found = naming(&ALL.iter().map(|b| format!("Backend::{b:?}")).collect::<Vec<_>>());
    // Files in `BACKENDS` are exempt, because the macro that defines the backend table there names every backend.
    let elsewhere: Vec<_> = found.iter().filter(|path| !path.starts_with(BACKENDS)).collect();
    assert!(elsewhere.is_empty(), "{elsewhere:?} name a backend");
}

#[test]
fn nothing_else_matches_on_an_engine() {
    let found = naming(&EngineFacts::all().map(|f| format!("EngineKind::{:?}", f.kind)).collect::<Vec<_>>());
    // The engines' own crates are exempt.
    let elsewhere: Vec<_> = found
        .iter()
        .filter(|path| !ENGINES.contains(&path.as_str()) && !path.starts_with("stead-node-"))
        .collect();
    assert!(elsewhere.is_empty(), "{elsewhere:?} name an engine");
    let page = fs::read_to_string(top().join("docs/contributing/extending.md"))
        .expect("docs/contributing/extending.md");
    for place in ENGINES {
        assert!(
            page.contains(&format!("crates/{place}")),
            "docs/contributing/extending.md does not name {place}"
        );
    }
}

/// The files that connect only to IP addresses. A host that may be given by name needs `stead_http::dial`.
const CONNECT_TO_ADDRESSES: [&str; 11] = [
    "stead-agent/src/client/mod.rs",
    "stead-cluster/src/access/dial.rs",
    "stead-cluster/src/access/node_dialer.rs",
    "stead-fleet/src/liveness.rs",
    "stead-http/src/dial.rs",
    "stead-init/src/",
    "stead-network/src/",
    "stead-node-kube/src/",
    "stead-node/src/subcommands/",
    "stead-pod/src/lan/",
    "stead-scenario/src/run/command.rs",
];

#[test]
fn names_are_resolved_in_one_place() {
    let lookups =
        ["lookup_host", "to_socket_addrs", "getaddrinfo", "getpw", "getgrnam", "getgrgid", "home_dir("];
    assert_eq!(Vec::from_iter(naming(&lookups.map(str::to_owned))), ["stead-http/src/resolve.rs"]);
    let mut connecting = naming(&["TcpStream::connect".to_owned()]);
    connecting.retain(|path| !CONNECT_TO_ADDRESSES.iter().any(|allowed| path.starts_with(allowed)));
    assert!(connecting.is_empty(), "{connecting:?} must connect with stead_http::dial");
}

/// The files that may have an engine delete an instance, a snapshot or a volume. docs/concepts/data-safety.md gives the
/// evidence that each of them has.
const DELETE_ON_ENGINES: [&str; 4] = [
    "stead-instance/src/deletion.rs",
    "stead-incus/src/",
    "stead-machine/src/backend/incus/remote.rs",
    "stead-one/src/",
];

#[test]
fn engines_delete_data_only_for_the_listed_files() {
    let calls =
        ["delete_instance(", "delete_snapshot(", "delete_volume(", "rebuild_instance(", "instances::delete("];
    let mut deleting = naming(&calls.map(str::to_owned));
    assert!(deleting.contains(DELETE_ON_ENGINES[0]));
    deleting.retain(|path| !DELETE_ON_ENGINES.iter().any(|allowed| path.starts_with(allowed)));
    assert!(deleting.is_empty(), "{deleting:?} must delete through a function that takes evidence");
}

#[test]
fn every_stored_type_opens_its_fixtures() {
    let read = |path: &str| fs::read_to_string(top().join("crates").join(path)).expect("a source");
    let shared = read("stead/tests/it/interface/stored.rs");
    let mut checked = 0;
    for (path, text) in shipped() {
        let prefix = format!("assert_opens::<{}::", path.split('/').next().unwrap().replace('-', "_"));
        for rest in text.split("Stored for ").skip(1).filter(|rest| !rest.starts_with("Plain<")) {
            let name = rest.split(' ').next().unwrap();
            let is_shared = |line: &str| line.contains(&prefix) && line.contains(&format!("::{name}>"));
            let is_beside = read(&path).contains(&format!("assert_opens::<{name}>"));
            assert!(
                is_beside || shared.lines().any(is_shared),
                "no test opens a fixture of {name} in {path}"
            );
            checked += 1;
        }
    }
    assert!(checked > 50, "found only {checked} stored types");
}
