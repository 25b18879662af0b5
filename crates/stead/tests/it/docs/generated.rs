//! Keeps a directory of generated pages current.

use super::repository::{assert_no_problems, root};
use std::{collections::BTreeMap, fs, path::Path};

const UPDATE: &str = "INSTA_UPDATE=always cargo test -p stead --test it docs::";

/// The pages of one directory, by file name.
pub type Pages = BTreeMap<String, String>;

/// Fails unless `directory` contains exactly `pages`. With `INSTA_UPDATE=always`, rewrites it instead.
pub fn assert_current(directory: &str, pages: Pages) {
    let notice = format!("<!-- Generated from the code. Do not edit. To update, run: {UPDATE} -->\n\n");
    let pages: Pages = pages.into_iter().map(|(name, text)| (name, format!("{notice}{text}"))).collect();
    let path = root().join(directory);
    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        rewrite(&path, &pages);
    }
    let describe = |name| format!("{directory}/{name} is stale, missing or orphaned; run `{UPDATE}`");
    assert_no_problems(&differences(&path, &pages).into_iter().map(describe).collect::<Vec<_>>());
}

/// Returns the names of the files that are stale, missing or orphaned.
fn differences(directory: &Path, pages: &Pages) -> Vec<String> {
    let existing = fs::read_dir(directory).into_iter().flatten();
    let existing = existing.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let is_stale =
        |name: &&String| fs::read_to_string(directory.join(name)).ok().as_ref() != pages.get(*name);
    pages.keys().filter(is_stale).cloned().chain(existing.filter(|name| !pages.contains_key(name))).collect()
}

fn rewrite(directory: &Path, pages: &Pages) {
    fs::create_dir_all(directory).unwrap();
    for name in differences(directory, pages) {
        match pages.get(&name) {
            Some(text) => fs::write(directory.join(name), text).unwrap(),
            None => fs::remove_file(directory.join(name)).unwrap(),
        }
    }
}

#[test]
fn stale_missing_and_orphaned_pages_are_found_and_rewritten() {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in [("current", "new"), ("stale", "old"), ("orphaned", "old")] {
        fs::write(directory.path().join(name), text).unwrap();
    }
    let pages = Pages::from(["current", "missing", "stale"].map(|name| (name.to_owned(), "new".to_owned())));
    assert_eq!(differences(directory.path(), &pages), ["missing", "stale", "orphaned"]);
    rewrite(directory.path(), &pages);
    assert_no_problems(&differences(directory.path(), &pages));
}
