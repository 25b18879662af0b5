//! Checks ARCHITECTURE.md against the code.

use std::{fs, path::Path};
use stead_testkit::released::checkout;

fn append_sources(dir: &Path, sources: &mut String) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            append_sources(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push_str(&fs::read_to_string(path).unwrap());
        }
    }
}

#[test]
fn every_crate_is_described_and_every_invariant_names_existing_tests() {
    let page = fs::read_to_string(checkout().join("ARCHITECTURE.md")).unwrap();
    for entry in fs::read_dir(checkout().join("crates")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(page.contains(&format!("`{name}`")), "{name} is not described");
    }
    let mut sources = String::new();
    for dir in ["crates", "xtask/tests"] {
        append_sources(&checkout().join(dir), &mut sources);
    }
    let lists: Vec<&str> = page.lines().filter_map(|line| line.trim().strip_prefix("Tests: ")).collect();
    assert_eq!(lists.len(), page.matches(". **").count(), "an invariant names no test");
    for test in lists.iter().flat_map(|list| list.split('`').skip(1).step_by(2)) {
        assert!(sources.contains(&format!("fn {test}(")), "there is no test {test}");
    }
}
