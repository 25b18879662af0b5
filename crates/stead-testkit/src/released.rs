//! The stored documents of earlier releases, as recorded in `releases/`.
//!
//! A fixture is a document that a release wrote (`<commit>/state/<name>`), or one that follows its definition of the
//! format (`<commit>/written/<name>`). `releases/README.md` explains both.

use serde_json::Value;
use std::{
    env, fs,
    path::{Path, PathBuf},
};
use stead_core::format::{self, FormatError, Stored, VERSION_KEY};

/// Returns the root of this checkout.
pub fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the commit and directory of every recorded release.
fn releases() -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(checkout().join("releases")).expect("releases/ exists").flatten();
    let directories = entries.filter(|entry| entry.path().is_dir());
    directories.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path())).collect()
}

/// Returns the released commits in alphabetical order.
pub fn commits() -> Vec<String> {
    let recorded = releases().into_iter().filter(|(_, directory)| directory.join("state").exists());
    let mut commits: Vec<String> = recorded.map(|(commit, _)| commit).collect();
    commits.sort();
    commits
}

/// A release that is being recorded. During a recording, the tests write the release's record instead of checking this
/// checkout against earlier releases.
#[derive(Debug)]
pub struct Recording {
    /// The release's source tree, with its binaries in `build/`.
    pub checkout: PathBuf,
    directory: PathBuf,
}

impl Recording {
    /// Returns the release named by `STEAD_RECORD_COMMIT` and `STEAD_RECORD_CHECKOUT`, if they are set.
    pub fn requested() -> Option<Self> {
        let commit = env::var_os("STEAD_RECORD_COMMIT")?;
        let source = env::var_os("STEAD_RECORD_CHECKOUT")
            .expect("STEAD_RECORD_CHECKOUT must point to the release's source tree");
        Some(Self { checkout: source.into(), directory: checkout().join("releases").join(commit) })
    }

    /// Writes a file of the release's record.
    pub fn write(&self, name: &str, content: &str) {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("releases/ is writable");
        fs::write(path, content).expect("releases/ is writable");
    }
}

/// Returns the path and content of every fixture whose name starts with `prefix`, from all releases.
#[track_caller]
pub fn fixtures(prefix: &str) -> Vec<(PathBuf, String)> {
    let directories = releases()
        .into_iter()
        .flat_map(|(_, directory)| ["state", "written"].map(|kind| directory.join(kind)));
    let files = directories.filter_map(|directory| fs::read_dir(directory).ok());
    let named =
        files.flatten().flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    let read = |path: PathBuf| (path.clone(), fs::read_to_string(path).expect("a fixture is text"));
    let mut found: Vec<_> = named.map(|entry| read(entry.path())).collect();
    found.sort();
    assert!(!found.is_empty(), "no release has a fixture {prefix}");
    found
}

/// Asserts that every document in the fixtures with this prefix loads as `T` without losing a value. Also asserts that it
/// is rejected if its format version is raised.
#[track_caller]
pub fn assert_opens<T: Stored>(prefix: &str) {
    for (path, text) in fixtures(prefix) {
        let path = path.display();
        // A journal has one document in each line.
        for document in serde_json::Deserializer::from_str(&text).into_iter::<Value>() {
            let mut original = document.expect("the fixture is valid JSON");
            let value: T = format::decode(original.to_string()).unwrap_or_else(|e| panic!("{path}: {e}"));
            T::FORMAT.upgrade(&mut original).expect("the fixture can be migrated");
            let written = format::encode(&value).expect("the value can be encoded");
            assert_eq!(first_loss(&original, &written), None, "{path} lost this value");
            original[VERSION_KEY] = (T::FORMAT.version() + 1).into();
            let newer = format::decode::<T>(original.to_string());
            assert!(matches!(newer, Err(FormatError::Newer(_))), "{path} is accepted with a newer version");
        }
    }
}

/// Returns the path of the first value in `old` that is missing or different in `new`. A value that is `null` or
/// `false` in `old` may be missing from `new`.
pub fn first_loss(old: &Value, new: &Value) -> Option<String> {
    let below = |key: &dyn std::fmt::Display, old, new| Some(format!(".{key}{}", first_loss(old, new)?));
    match old {
        Value::Object(object) => object.iter().find_map(|(key, old)| below(key, old, &new[key])),
        Value::Array(array) => array.iter().enumerate().find_map(|(n, old)| below(&n, old, &new[n])),
        Value::Null => None,
        Value::Bool(false) if new.is_null() => None,
        _ => (old != new).then(|| format!(": {old} became {new}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn lost_and_changed_values_are_found() {
        let old = json!({"a": [{"b": 1}], "c": null, "d": false, "e": []});
        assert_eq!(first_loss(&old, &json!({"a": [{"b": 1, "new": 2}]})), None);
        assert_eq!(first_loss(&old, &json!({"a": [{"b": 2}]})).unwrap(), ".a.0.b: 1 became 2");
        assert_eq!(first_loss(&old, &json!({})).unwrap(), ".a.0.b: 1 became null");
    }
}
