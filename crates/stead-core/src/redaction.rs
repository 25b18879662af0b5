//! Removes secrets from support bundles, test results and messages.
//!
//! Two methods are combined. Known secrets, such as the values in a cluster file's `environment`, are replaced wherever
//! they occur. Unknown secrets are recognised by their form or by the word in front of them.

use aho_corasick::{AhoCorasick, Input, Match, MatchKind};
use memchr::memmem;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::LazyLock,
};

const REDACTED: &str = "[redacted]";
/// What [`crate::text::excerpt`] puts in place of the middle of a text.
const CUT: &str = "[…]";

/// A shorter secret is replaced only where it is a whole word, and a shorter setting not at all.
const MIN_KNOWN_BYTES: usize = 6;
/// Shorter secrets are not searched for, because they would match ordinary words and numbers.
const MIN_SECRET_BYTES: usize = 4;
/// The shortest run of base64 characters that is treated as a key.
const MIN_BASE64_BYTES: usize = 40;
/// The shortest word that is treated as a token.
const MIN_TOKEN_BYTES: usize = 16;
/// A setting whose name ends in one of these has a secret value.
const SECRET_NAMES: [&str; 13] = [
    "requirepass",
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

#[derive(Debug, Clone, Default)]
pub struct Redactor {
    /// The known secrets, grouped by a hash of their first bytes, the longest first.
    index: BTreeMap<usize, Vec<Known>>,
    /// Whether each group exists. This rules out most positions of a text quickly.
    has_group: Vec<bool>,
    count: usize,
    public: BTreeSet<String>,
}

#[derive(Debug, Clone)]
struct Known {
    text: String,
    /// False for a setting that may just as well be an ordinary word or path.
    is_certain: bool,
    number: usize,
}

/// Returns whether a variable's name, such as `DB_PASS` or `apiToken`, suggests a secret value.
pub fn is_secret_variable(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let (start, last) = name.rsplit_once(['_', '-', '.']).unwrap_or(("", &name));
    let is_about_secret = name.contains("password") || name.contains("secret");
    is_secret_name(&name)
        || (is_about_secret && !["file", "path", "dir", "name"].contains(&last))
        || (!start.is_empty() && ["pass", "pwd", "pw", "salt", "cookie"].contains(&last))
        || name.split(['_', '-', '.']).any(|word| word == "pepper")
}

/// Returns whether a parameter's value is a secret by its name, or contains one by its form, as a URL with a password does.
pub fn is_secret_parameter(name: &str, value: &str) -> bool {
    value.len() >= MIN_SECRET_BYTES && (is_secret_variable(name) || !suspicious(value).is_empty())
}

impl Redactor {
    /// Names a cluster, node or service. A value that is a part of such a name is no longer registered as a secret.
    pub fn publish(&mut self, name: &str) {
        self.public.insert(name.to_owned());
    }

    /// Registers each line of a secret.
    pub fn learn(&mut self, secret: &str) {
        self.register(secret, true);
    }

    /// Registers a value that may be a secret. Only [`Self::text`] replaces it.
    pub fn learn_setting(&mut self, value: &str) {
        self.register(value, false);
    }

    /// Registers the parts of a text that look like secrets.
    pub fn learn_embedded(&mut self, text: &str) {
        for found in suspicious(text).into_iter().map(|range| &text[range]) {
            // The form alone is too little evidence for a short word, such as the one in `password: none`.
            let password = found.split_once(':').map(|(_, password)| password);
            for secret in [found].into_iter().chain(password).filter(|it| it.len() >= MIN_KNOWN_BYTES) {
                self.learn(secret);
            }
        }
    }

    /// Registers a variable's value if its name suggests a secret, and otherwise the secrets in it.
    pub fn learn_variable(&mut self, name: &str, value: &str) {
        self.learn_embedded(value);
        if is_secret_variable(name) {
            self.learn(value);
        }
    }

    /// Registers a file's lines with `learn`, the value of each line that has the form `NAME=VALUE` or `NAME: VALUE`, and
    /// the strings of a JSON file.
    pub fn learn_file(&mut self, text: &str, learn: fn(&mut Self, &str)) {
        learn(self, text);
        let mut pending = Vec::from_iter(serde_json::from_str::<Value>(text));
        while let Some(value) = pending.pop() {
            match value {
                Value::String(text) => self.learn_setting(&text),
                Value::Array(items) => pending.extend(items),
                Value::Object(fields) => pending.extend(fields.into_values()),
                _ => {}
            }
        }
        for (_, value) in text.lines().filter_map(|line| line.split_once(['=', ':'])) {
            self.learn_setting(value.trim_matches([' ', '\t', '"', '\'', ',', ';']));
        }
    }

    fn register(&mut self, secret: &str, is_certain: bool) {
        let shortest = if is_certain { MIN_SECRET_BYTES } else { MIN_KNOWN_BYTES };
        for line in secret.lines().map(str::trim).filter(|line| line.len() >= shortest) {
            // PEM boundaries are not secret, and `text` needs them to find unknown keys.
            let is_ordinary = line.starts_with("-----")
                || ["true", "false", "none", "null"].iter().any(|word| line.eq_ignore_ascii_case(word))
                || self.public.iter().any(|name| name.contains(line));
            if is_ordinary {
                continue;
            }
            self.has_group.resize(1 << u16::BITS, false);
            // Structured logs have a secret as a JSON string.
            let quoted = Value::from(line).to_string();
            for text in [line, &quoted[1..quoted.len() - 1]] {
                self.has_group[bucket(text.as_bytes())] = true;
                let group = self.index.entry(bucket(text.as_bytes())).or_default();
                if let Some(known) = group.iter_mut().find(|known| known.text == text) {
                    known.is_certain |= is_certain;
                    continue;
                }
                self.count += 1;
                let at = group.partition_point(|known| known.text.len() > text.len());
                group.insert(at, Known { text: text.to_owned(), is_certain, number: self.count });
            }
        }
    }

    /// Replaces the secret values in a cluster file or another configuration, and registers them.
    pub fn settings(&mut self, value: &mut Value) {
        self.settings_below(value, None);
    }

    /// `learn` is set below a key whose values are secret.
    fn settings_below(&mut self, value: &mut Value, learn: Option<fn(&mut Self, &str)>) {
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    let is_opaque =
                        OPAQUE_KEYS.iter().any(|k| key == k || (k.ends_with('.') && key.starts_with(k)));
                    // The name of a role, for example, says nothing about its settings.
                    let is_secret =
                        if value.is_object() { is_secret_name(key) } else { is_secret_variable(key) };
                    let learn = match (is_secret, is_opaque) {
                        (true, _) => Some(Self::learn as _),
                        (false, true) => learn.or(Some(Self::learn_setting)),
                        (false, false) => learn,
                    };
                    self.settings_below(value, learn);
                }
            }
            Value::Array(items) => {
                let mut follows_flag = false;
                for item in items {
                    let is_flag =
                        item.as_str().is_some_and(|word| word.starts_with('-') && is_secret_name(word));
                    self.settings_below(item, if follows_flag { Some(Self::learn) } else { learn });
                    follows_flag = is_flag;
                }
            }
            Value::String(_) | Value::Number(_) => {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                self.learn_embedded(&text);
                if let Some(learn) = learn {
                    learn(self, &text);
                    *value = REDACTED.into();
                }
            }
            Value::Null | Value::Bool(_) => {}
        }
    }

    /// Applies [`Self::text`] to every string of a JSON value, which keeps the document valid.
    pub fn json(&self, value: &mut Value) {
        map_strings(value, &|text| self.text(text));
    }

    /// Applies [`Self::message`] to every string of a JSON value.
    pub fn messages(&self, value: &mut Value) {
        map_strings(value, &|text| self.message(text));
    }

    /// Replaces each known secret in a workload's data with its own number, so that different values stay different. Returns
    /// `None` if there is none.
    pub fn data(&self, text: &str) -> Option<String> {
        let (mut redacted, mut done) = (String::new(), 0);
        for (at, known) in self.occurrences(text).filter(|(_, known)| known.is_certain) {
            if at >= done {
                redacted += &format!("{}[redacted {}]", &text[done..at], known.number);
                done = at + known.text.len();
            }
        }
        (done > 0).then(|| redacted + &text[done..])
    }

    /// Redacts what a program has printed. The number of lines stays the same.
    pub fn text(&self, text: &str) -> String {
        self.replace(text, |_| true)
    }

    /// Redacts a text that Stead has written, such as the description of a command. Settings that are not certain to be secrets stay.
    pub fn message(&self, text: &str) -> String {
        self.replace(text, |known| known.is_certain)
    }

    fn replace(&self, text: &str, is_selected: fn(&Known) -> bool) -> String {
        let mut ranges = suspicious(text);
        let found = self.occurrences(text).filter(|(_, known)| is_selected(known));
        ranges.extend(found.map(|(at, known)| at..at + known.text.len()));
        for at in memmem::find_iter(text.as_bytes(), CUT) {
            for known in self.index.values().flatten().filter(|known| is_selected(known)) {
                ranges.extend(parts_around(text, at..at + CUT.len(), &known.text));
            }
        }
        ranges.sort_by_key(|range| range.start);
        let (mut redacted, mut done) = (String::with_capacity(text.len()), 0);
        for range in ranges {
            if range.start >= done {
                redacted += &text[done..range.start];
                redacted += REDACTED;
            }
            if range.end > done {
                redacted.extend(text[done.max(range.start)..range.end].matches('\n'));
                done = range.end;
            }
        }
        redacted + &text[done..]
    }

    /// Returns the known secrets with their positions, in order. They may overlap.
    fn occurrences<'a>(&'a self, text: &'a str) -> impl Iterator<Item = (usize, &'a Known)> {
        let bytes = text.as_bytes();
        let searched = if self.index.is_empty() { &[] } else { bytes };
        let starts = searched.array_windows::<MIN_SECRET_BYTES>().enumerate();
        starts.filter(|(_, start)| self.has_group[bucket(*start)]).flat_map(move |(at, start)| {
            let is_here = move |known: &&Known| {
                bytes[at..].starts_with(known.text.as_bytes())
                    && (known.text.len() >= MIN_KNOWN_BYTES
                        || is_whole_word(bytes, at..at + known.text.len()))
            };
            self.index[&bucket(start)].iter().filter(is_here).map(move |known| (at, known))
        })
    }
}

fn map_strings(value: &mut Value, change: &dyn Fn(&str) -> String) {
    match value {
        Value::String(text) => *text = change(text),
        Value::Array(items) => items.iter_mut().for_each(|item| map_strings(item, change)),
        Value::Object(map) => map.values_mut().for_each(|item| map_strings(item, change)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// A part of a path or of a name such as `test.yaml` is not a whole word.
fn is_whole_word(text: &[u8], word: Range<usize>) -> bool {
    let is_joined = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_/.".contains(byte);
    let after = text[word.end..].strip_prefix(b".").unwrap_or(&text[word.end..]);
    !text[..word.start].last().is_some_and(is_joined) && !after.first().is_some_and(is_joined)
}

/// Finds the start of a secret before a cut, and its end after it.
fn parts_around(text: &str, cut: Range<usize>, secret: &str) -> impl Iterator<Item = Range<usize>> {
    let mut lengths = (MIN_SECRET_BYTES..secret.len()).rev();
    let start = lengths.clone().find(|n| secret.get(..*n).is_some_and(|it| text[..cut.start].ends_with(it)));
    let end =
        lengths.find(|n| secret.get(secret.len() - n..).is_some_and(|it| text[cut.end..].starts_with(it)));
    start.map(|n| cut.start - n..cut.start).into_iter().chain(end.map(|n| cut.end..cut.end + n))
}

/// Hashes the first bytes to 16 bits.
fn bucket(bytes: &[u8]) -> usize {
    let start = bytes.first_chunk::<MIN_SECRET_BYTES>().expect("shorter secrets are not registered");
    (u32::from_le_bytes(*start).wrapping_mul(0x9e37_79b1) >> u16::BITS) as usize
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
    // JSON Web Tokens and the engines' join tokens are JSON in base64.
    let mut found = Vec::from_iter(long_runs(text, MIN_TOKEN_BYTES, is_word_part).filter(|word| {
        let word = &text[word.clone()];
        word.starts_with("eyJ") || is_bootstrap_token(word.trim_end_matches('.'))
    }));
    for word in announcing_words(text) {
        let (name, rest) = (&text[word.clone()], &text[word.end..]);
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
    let base64 = long_runs(text, MIN_BASE64_BYTES, |b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/'));
    found.extend(base64.filter(|run| {
        let count = |is: fn(&u8) -> bool| text.as_bytes()[run.clone()].iter().filter(|b| is(b)).count();
        count(u8::is_ascii_uppercase) * 4 >= run.len() && count(u8::is_ascii_digit) > 0
    }));
    let marker = "PRIVATE KEY-----";
    let mut markers = memmem::find_iter(text.as_bytes(), marker).map(|at| (at, at + marker.len())).peekable();
    while let Some((at, end)) = markers.next() {
        let is_begin = text[..at].rsplit("-----").next().is_some_and(|label| label.starts_with("BEGIN"));
        if is_begin {
            found.push(end..markers.peek().map_or(text.len(), |(next, _)| *next));
        }
    }
    found
}

fn is_word_part(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.')
}

/// Returns the words that a secret may follow: the schemes of URLs, and those that end like a secret name or like `Bearer`.
fn announcing_words(text: &str) -> Vec<Range<usize>> {
    const SCHEME_END: &str = "://";
    // The search uses vector instructions only if it is case-sensitive, and finds the leftmost match. No pattern begins with another.
    static ENDS: LazyLock<AhoCorasick> = LazyLock::new(|| {
        AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostFirst)
            .build(SECRET_NAMES.into_iter().chain(["bearer", SCHEME_END]))
            .expect("the patterns are few")
    });
    let (lower, bytes) = (text.to_ascii_lowercase(), text.as_bytes());
    let word = |found: Match| {
        let end = if &lower[found.range()] == SCHEME_END { found.start() } else { found.end() };
        if bytes.get(end).is_some_and(|next| is_word_part(*next)) {
            return None;
        }
        let length = bytes[..end].iter().rev().take_while(|byte| is_word_part(**byte)).count();
        (length > 0).then_some(end - length..end)
    };
    // Matches can overlap, as in `secretoken`.
    let next = |last: &Match| ENDS.find(Input::new(&lower).range(last.start() + 1..));
    std::iter::successors(ENDS.find(&lower), next).filter_map(word).collect()
}

/// Returns the maximal runs of at least `length` bytes that satisfy `is_part`, which must accept only ASCII. It looks at few of the
/// other bytes.
fn long_runs(text: &str, length: usize, is_part: impl Fn(u8) -> bool) -> impl Iterator<Item = Range<usize>> {
    let (bytes, mut at) = (text.as_bytes(), 0);
    std::iter::from_fn(move || {
        while let Some(gap) = bytes.get(at..at + length)?.iter().rposition(|byte| !is_part(*byte)) {
            at += gap + 1;
        }
        let start = at;
        at += bytes[at..].iter().take_while(|byte| is_part(**byte)).count();
        Some(start..at)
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
            "secretoken=hunter2",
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

    #[test]
    fn short_escaped_and_shortened_secrets_are_removed() {
        let mut redactor = Redactor::default();
        redactor.publish("postgres-1");
        let environment = json!({ "DB_PASS": "test", "A_TOKEN": "a\"b-c-d", "PGPASSWORD": "postgres", "MODE": "careful",
                                  "URL": "db://app:in-the-url@db", "LONG_SECRET": "0123456789abcdefghij" });
        redactor.settings(&mut json!({ "environment": environment }));
        for (text, expected) in [
            ("test.yaml: latest was test.", "test.yaml: latest was [redacted]."),
            (r#"{"got": "a\"b-c-d"}"#, r#"{"got": "[redacted]"}"#),
            ("postgres refused in-the-url", "postgres refused [redacted]"),
            ("x 01234567[…]ghij y", "x [redacted][…][redacted] y"),
            ("careful", "[redacted]"),
        ] {
            assert_eq!(redactor.text(text), expected);
        }
        assert_eq!(redactor.message("careful test"), "careful [redacted]");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn long_runs_are_those_of_a_plain_split(text in "[ab é]{0,40}", length in 1..6usize) {
            let found = long_runs(&text, length, |byte| byte.is_ascii_lowercase()).map(|run| &text[run]);
            let expected = text.split([' ', 'é']).filter(|run| run.len() >= length);
            prop_assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
        }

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
