//! Patterns that select files on a node.

use glob::{MatchOptions, Pattern};
use serde::{Deserialize, Serialize};
use std::{fmt, path::Path};

/// The longest pattern, in bytes. It is Linux's limit for a path.
const MAX_BYTES: usize = 4096;
/// The matcher backtracks, so each wildcard multiplies its worst case.
const MAX_WILDCARDS: usize = 16;
/// A shorter word in mixed case is taken to be a name, and not a random ID.
const MIN_RANDOM_ID_BYTES: usize = 6;

/// A shell pattern for a file's name, such as `*.wal`, or for its absolute path, such as `/data/**/db`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct FilePattern(Pattern);

impl FilePattern {
    /// Returns the pattern for all files that differ from `path` only in their numbers and random IDs.
    pub fn resembling(path: &Path) -> Option<Self> {
        let text = path.to_str()?;
        let words = text.as_bytes().chunk_by(|a, b| a.is_ascii_alphanumeric() == b.is_ascii_alphanumeric());
        let parts = words.map(|word| generalise(&String::from_utf8_lossy(word)));
        parts.collect::<String>().try_into().ok()
    }

    pub fn matches(&self, path: &Path) -> bool {
        let subject = match self.0.as_str().starts_with('/') {
            true => path,
            false => Path::new(path.file_name().unwrap_or_default()),
        };
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        self.0.matches_path_with(subject, options)
    }

    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

/// `word` has either only letters and digits, or none.
fn generalise(word: &str) -> String {
    let count = |is_of_class: fn(&u8) -> bool| word.bytes().filter(is_of_class).count();
    let is_number = count(u8::is_ascii_digit) > 0 && count(u8::is_ascii_hexdigit) == word.len();
    let has_mixed_case = count(u8::is_ascii_uppercase) > 1 && count(u8::is_ascii_lowercase) > 0;
    if is_number || has_mixed_case && word.len() >= MIN_RANDOM_ID_BYTES {
        return "*".to_owned();
    }
    let runs = word.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    let replace = |run: &[u8]| match run[0].is_ascii_digit() {
        true => "*".to_owned(),
        false => Pattern::escape(&String::from_utf8_lossy(run)),
    };
    runs.map(replace).collect()
}

impl TryFrom<String> for FilePattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text.is_empty() || text.len() > MAX_BYTES {
            return Err(format!("a pattern must have 1 to {MAX_BYTES} bytes"));
        }
        if text.matches('*').count() > MAX_WILDCARDS {
            return Err(format!("a pattern has at most {MAX_WILDCARDS} wildcards"));
        }
        if text.contains('/') && !text.starts_with('/') {
            return Err("a pattern with `/` must be an absolute path, such as `/data/**/db`".to_owned());
        }
        Pattern::new(&text).map(Self).map_err(|error| format!("invalid pattern: {}", error.msg))
    }
}

impl From<FilePattern> for String {
    fn from(pattern: FilePattern) -> Self {
        pattern.as_str().to_owned()
    }
}

impl fmt::Display for FilePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_matches_in_any_directory_and_a_path_only_as_a_whole() {
        let matches = |pattern: &str| {
            FilePattern::try_from(pattern.to_owned()).unwrap().matches(Path::new("/a/b/1.wal"))
        };
        assert!(["*.wal", "/a/*/?.wal", "/a/**", "/**/1.wal"].map(matches) == [true; 4]);
        assert!(["b", "/a/*", "/a/b", "*.wa"].map(matches) == [false; 4]);
        for bad in ["", "b/*.wal", "[a", "a**"] {
            assert!(FilePattern::try_from(bad.to_owned()).is_err(), "{bad}");
        }
    }

    #[test]
    fn numbers_and_random_ids_become_wildcards() {
        for (path, expected) in [
            ("/data/wal/0000000000000000-00000000000000af.wal", "/data/wal/*-*.wal"),
            ("/data/$G/S-R3F-xKqTzbWe/msgs/12.blk", "/data/$G/S-R*F-*/msgs/*.blk"),
            ("/data/ib_logfile0", "/data/ib_logfile*"),
            ("/data/[é]/db", "/data/[[]é[]]/db"),
        ] {
            assert_eq!(FilePattern::resembling(Path::new(path)).unwrap().as_str(), expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn a_path_matches_the_pattern_that_resembles_it(path in "(/[a-fA-H0-9*?é_\\[\\]-]{1,5}){1,3}") {
            let path = Path::new(&path);
            proptest::prop_assert!(FilePattern::resembling(path).unwrap().matches(path));
        }
    }
}
