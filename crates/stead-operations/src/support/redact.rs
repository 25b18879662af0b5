//! Removes secrets from the text of a support bundle.
//!
//! Two methods are combined. Known secrets, such as the values in a cluster file's `environment`, are replaced wherever
//! they occur. Unknown secrets are recognised by their form or by the word in front of them.

use serde_json::Value;
use std::{collections::BTreeSet, ops::Range};

pub(super) const REDACTED: &str = "[redacted]";

/// Shorter secrets are not searched for, because they would match ordinary words and numbers.
const MIN_KNOWN_BYTES: usize = 6;
/// The shortest run of base64 characters that is treated as a key.
const MIN_BASE64_BYTES: usize = 40;
/// A setting whose name ends in one of these has a secret value.
const SECRET_NAMES: [&str; 12] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "credentials",
    "authorization",
    "apikey",
    "_key",
    "-key",
    ".key",
    "key_pem",
];
/// All values below these keys of a cluster file are treated as secret. They hold users' scripts and variables.
const OPAQUE_KEYS: [&str; 5] = ["environment", "user.", "cloud-init.", "environment.", "raw."];

#[derive(Debug, Default)]
pub(super) struct Redactor {
    known: BTreeSet<String>,
    /// The known secrets, grouped by their first two bytes.
    index: Vec<Vec<String>>,
}

impl Redactor {
    /// Registers each line of a secret.
    pub(super) fn learn(&mut self, secret: &str) {
        self.index.resize(1 << 16, Vec::new());
        // PEM boundaries are not secret, and `text` needs them to find unknown keys.
        let is_searchable = |line: &&str| line.len() >= MIN_KNOWN_BYTES && !line.starts_with("-----");
        for line in secret.lines().map(str::trim).filter(is_searchable) {
            if self.known.insert(line.to_owned()) {
                self.index[bucket(line.as_bytes())].push(line.to_owned());
            }
        }
    }

    /// Replaces the secret values in a cluster file or another configuration, and registers them.
    pub(super) fn settings(&mut self, value: &mut Value) {
        self.settings_below(value, false);
    }

    fn settings_below(&mut self, value: &mut Value, is_secret: bool) {
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    let is_opaque =
                        OPAQUE_KEYS.iter().any(|k| key == k || (k.ends_with('.') && key.starts_with(k)));
                    self.settings_below(value, is_secret || is_opaque || is_secret_name(key));
                }
            }
            Value::Array(items) => {
                let mut follows_flag = false;
                for item in items {
                    let is_flag =
                        item.as_str().is_some_and(|word| word.starts_with('-') && is_secret_name(word));
                    self.settings_below(item, is_secret || follows_flag);
                    follows_flag = is_flag;
                }
            }
            Value::String(text) if !is_secret => {
                for range in suspicious(text) {
                    self.learn(&text[range]);
                }
            }
            Value::String(_) | Value::Number(_) if is_secret => {
                self.learn(&value.as_str().map_or_else(|| value.to_string(), str::to_owned));
                *value = REDACTED.into();
            }
            _ => {}
        }
    }

    /// Redacts every string of a JSON value, which keeps the document valid.
    pub(super) fn json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.text(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.json(item)),
            Value::Object(map) => map.values_mut().for_each(|item| self.json(item)),
            _ => {}
        }
    }

    pub(super) fn text(&self, text: &str) -> String {
        let (bytes, mut ranges) = (text.as_bytes(), suspicious(text));
        if !self.known.is_empty() {
            for at in 0..bytes.len().saturating_sub(1) {
                for secret in &self.index[bucket(&bytes[at..])] {
                    if bytes[at..].starts_with(secret.as_bytes()) {
                        ranges.push(at..at + secret.len());
                    }
                }
            }
        }
        ranges.sort_by_key(|range| range.start);
        let (mut redacted, mut done) = (String::with_capacity(text.len()), 0);
        for range in ranges {
            if range.start >= done {
                redacted += &text[done..range.start];
                redacted += REDACTED;
            }
            done = done.max(range.end);
        }
        redacted + &text[done..]
    }
}

fn bucket(bytes: &[u8]) -> usize {
    usize::from(bytes[0]) << 8 | usize::from(bytes[1])
}

fn is_secret_name(name: &str) -> bool {
    let name = name.as_bytes();
    let ends_with = |end: &&str| {
        name.len() >= end.len() && name[name.len() - end.len()..].eq_ignore_ascii_case(end.as_bytes())
    };
    SECRET_NAMES.iter().any(ends_with)
}

/// Returns the parts of `text` that look like secrets. The ranges may overlap.
fn suspicious(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    for word in runs(text, |b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.')) {
        let (name, rest) = (&text[word.clone()], &text[word.end..]);
        // JSON Web Tokens and the engines' join tokens are JSON in base64.
        if (name.starts_with("eyJ") && name.len() >= 16) || is_bootstrap_token(name.trim_end_matches('.')) {
            found.push(word.clone());
        }
        let value = if rest.starts_with("://") {
            url_credentials(rest)
        } else if name == "Bearer"
            || (name.len() > 2 && rest.starts_with(['=', ':', '"', '\\', '\'', ' ']) && is_secret_name(name))
        {
            assigned_value(rest, name == "Bearer" || name.starts_with('-'))
        } else {
            None
        };
        found.extend(value.map(|value| word.end + value.start..word.end + value.end));
    }
    // Hexadecimal digests and paths have few capital letters. Random base64 has about 40%.
    let base64 = runs(text, |b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/'));
    found.extend(base64.filter(|run| {
        let count = |is: fn(&u8) -> bool| text.as_bytes()[run.clone()].iter().filter(|b| is(b)).count();
        run.len() >= MIN_BASE64_BYTES
            && count(u8::is_ascii_uppercase) * 4 >= run.len()
            && count(u8::is_ascii_digit) > 0
    }));
    let mut markers =
        text.match_indices("PRIVATE KEY-----").map(|(at, marker)| (at, at + marker.len())).peekable();
    while let Some((at, end)) = markers.next() {
        let is_begin = text[..at].rsplit("-----").next().is_some_and(|label| label.starts_with("BEGIN"));
        if is_begin {
            found.push(end..markers.peek().map_or(text.len(), |(next, _)| *next));
        }
    }
    found
}

/// Returns the maximal runs of bytes that satisfy `is_part`, which must accept only ASCII.
fn runs(text: &str, is_part: fn(u8) -> bool) -> impl Iterator<Item = Range<usize>> {
    let (bytes, mut at) = (text.as_bytes(), 0);
    std::iter::from_fn(move || {
        while at < bytes.len() && !is_part(bytes[at]) {
            at += 1;
        }
        let start = at;
        while at < bytes.len() && is_part(bytes[at]) {
            at += 1;
        }
        (at > start).then_some(start..at)
    })
}

/// Matches Kubernetes bootstrap tokens: `[a-z0-9]{6}\.[a-z0-9]{16}`.
fn is_bootstrap_token(word: &str) -> bool {
    let is_valid =
        |(at, b): (usize, u8)| if at == 6 { b == b'.' } else { b.is_ascii_lowercase() || b.is_ascii_digit() };
    word.len() == 23 && word.bytes().enumerate().all(is_valid)
}

/// Finds `USER:PASSWORD` in text that starts with `://`.
fn url_credentials(rest: &str) -> Option<Range<usize>> {
    let authority = rest[3..].split(|c: char| c == '/' || c == '"' || c.is_whitespace()).next()?;
    Some(3..3 + authority.rfind('@')?)
}

/// Finds the value in the text that follows a name: `=VALUE`, `: VALUE` or `": "VALUE"`. After a flag, a space
/// is enough.
fn assigned_value(rest: &str, is_flag: bool) -> Option<Range<usize>> {
    let after_name = rest.trim_start_matches(['\\', '"', '\'', ' ']);
    let value = match after_name.strip_prefix(['=', ':']) {
        Some(value) => value,
        None if is_flag && rest.starts_with(' ') => rest,
        None => return None,
    };
    let value = value.trim_start_matches([' ', '\\']);
    let quote = value.chars().next().filter(|c| matches!(c, '"' | '\''));
    let value = &value[quote.map_or(0, char::len_utf8)..];
    let value = ["Basic ", "Bearer "].iter().find_map(|scheme| value.strip_prefix(scheme)).unwrap_or(value);
    let ends = |c: char| c == '\n' || quote.map_or(c.is_whitespace(), |quote| c == quote);
    let (start, length) = (rest.len() - value.len(), value.find(ends).unwrap_or(value.len()));
    (length > 0).then_some(start..start + length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};
    use serde_json::json;

    #[test]
    fn unknown_secrets_are_recognised() {
        for line in [
            "DB_PASSWORD=hunter2 next",
            "password: hunter2",
            r#"{"client_secret": "a hunter2 b"}"#,
            r#"msg="{\"token\":\"hunter2\"}""#,
            "kubeadm join --certificate-key hunter2",
            "Authorization: Basic hunter2",
            "sent Bearer hunter2",
            "proxy https://user:hunter2@proxy:3128/",
            "joined with abcdef.hunter2890123456.",
            "got eyJhbGciOiJFUzI1NiJ9.hunter2.c2ln",
            "-----BEGIN EC PRIVATE KEY-----\nhunter2\n-----END EC PRIVATE KEY-----",
            "-----BEGIN PRIVATE KEY-----\\nhunter2",
            "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQghunter2",
        ] {
            let redacted = Redactor::default().text(line);
            assert!(!redacted.contains("hunter2") && redacted.contains(REDACTED), "{redacted}");
        }
    }

    #[test]
    fn ordinary_log_lines_are_unchanged() {
        let log = "pulled sha256:28326d16f2db8a0dcb4e6d8929f03a53ed97ba04b621c281e6014750f14b4fe0\n\
                   the token has expired; see https://example.org/a@b and /var/lib/kubernetes/pki/etcd/server1/ca\n";
        assert_eq!(Redactor::default().text(log), log);
    }

    #[test]
    fn secrets_of_a_cluster_file_are_also_removed_from_logs() {
        let mut file = json!({
            "services": [{ "environment": { "DB": "first-1" }, "command": ["app", "--token", "second-2", "-v"] }],
            "preseed": { "core.trust_password": 33_333_333, "user.note": "fourth-4", "url": "http://u:fifth-5@h" },
        });
        let mut redactor = Redactor::default();
        redactor.settings(&mut file);
        redactor.json(&mut file);
        assert_eq!(file["services"][0]["command"], json!(["app", "--token", REDACTED, "-v"]));
        let log = redactor.text("first-1 second-2 33333333 fourth-4 u:fifth-5 app");
        assert_eq!(log, format!("{} app", [REDACTED; 5].join(" ")));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_known_secret_never_survives(
            before in "(token|[=:\"' é\n@]|://|PRIVATE KEY-----|-----BEGIN |eyJ){0,8}",
            secret in "[0-9ü]{6,12}",
            after in "(.|\n){0,20}",
        ) {
            let mut redactor = Redactor::default();
            redactor.learn(&secret);
            let text = format!("{before}{secret}{after}");
            prop_assert!(!redactor.text(&text).contains(&secret));
        }
    }
}
