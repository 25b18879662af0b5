//! Programs that a recipe installs in addition to its base packages. They are built from Go modules, downloaded or
//! copied from a path.

pub mod kubernetes;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_untagged::UntaggedEnumVisitor;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::{Architecture, Digest, KeyError, ParseError, names::is_debian_name};

/// The default installation directory for programs.
pub const DEFAULT_DIR: &str = "/usr/local/bin";

/// Programs to install from one source. Set exactly one of `go`, `url` and `path`. The files are owned by root and have
/// mode 0755.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Programs {
    /// Build the programs from a Go module.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub go: Option<GoSource>,
    /// Download the programs from this HTTPS URL. It is a single program, or a tar archive (plain, gz, xz or zst) if
    /// `members` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The SHA-256 checksum of the download, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    /// Copy the programs from this file or directory. The path is relative to the recipe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The files to take from the archive or directory. For a directory, defaults to all executable files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Pick>,
    /// The name to install a single program as. Defaults to the last component of its URL or path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Additional names for a single program, created as symlinks in the same directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<String>,
    /// The installation directory. Defaults to `/usr/local/bin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Install the programs only in images for this architecture. Use one entry for each architecture's download.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<Architecture>,
}

/// A Go module to build programs from. Set either `dir`, or `module` with `version` and `sum`.
///
/// In both cases, all sources are pinned: by the `go.sum` in `dir`, or by `sum`, which covers the module's own
/// `go.sum`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GoSource {
    /// A local directory with `go.mod` and `go.sum`. The path is relative to the recipe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// The path of a published module, such as `github.com/containernetworking/plugins`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
    /// The module version, such as `v1.10.0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The module's checksum in `go.sum` format: `h1:…`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sum: Option<String>,
    /// The main packages to build, one per program. Use a path relative to the module (`.`, `./cmd/x`) or an import
    /// path.
    pub packages: Vec<Pick>,
    /// Go build tags.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Enable cgo, with these Debian packages for headers and libraries, such as `libacl1-dev`. They come
    /// from the suite of the recipe's base. List the libraries that the program needs at run time in the
    /// base's packages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cgo: Option<Vec<String>>,
    /// String variables for the linker to set, as `package.name: value`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, Variable>,
}

/// Selects one program from a source, optionally with a different name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Pick {
    /// A Go package, or a file in an archive or directory.
    pub path: String,
    /// The name to install the program as. Defaults to the last component of `path`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Additional names, created as symlinks in the same directory. Use these for multi-call binaries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<String>,
}

impl Pick {
    fn names(&self) -> ProgramNames<'_> {
        ProgramNames {
            name: self.name.as_deref().unwrap_or_else(|| last_part(&self.path)),
            links: &self.links,
        }
    }
}

impl<'de> Deserialize<'de> for Pick {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("a path, or a mapping with `path`, `name` and `links`")
            .string(|path| Ok(Self { path: path.to_owned(), name: None, links: Vec::new() }))
            .map(|keys| {
                let PickKeys { path, name, links } = keys.deserialize()?;
                Ok(Self { path, name, links })
            })
            .deserialize(deserializer)
    }
}

/// One program from a source, with options.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PickKeys {
    /// A Go package, or a file in an archive or directory.
    path: String,
    /// The name to install the program as. Defaults to the last component of `path`.
    #[serde(default)]
    name: Option<String>,
    /// Additional names, created as symlinks in the same directory. Use these for multi-call binaries.
    #[serde(default)]
    links: Vec<String>,
}

impl JsonSchema for Pick {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Pick".into()
    }
    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let keys = generator.subschema_for::<PickKeys>();
        schemars::json_schema!({
            "description": "One program from a source: a path, or a mapping that also sets its name and links.",
            "anyOf": [{ "type": "string" }, keys]
        })
    }
}

/// The value of a linker variable: a string, or the version of a dependency.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Variable {
    /// A literal string.
    Text(String),
    /// A module version from go.mod.
    VersionOf(VersionOf),
}

impl<'de> Deserialize<'de> for Variable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("a quoted string, or a mapping with `version_of`")
            .string(|text| Ok(Self::Text(text.to_owned())))
            .map(|keys| keys.deserialize().map(Self::VersionOf))
            .deserialize(deserializer)
    }
}

/// The version of a Go module, or one component of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VersionOf {
    /// The path of a module that go.mod requires.
    pub version_of: String,
    /// The version component to use. Defaults to the full version, such as `v1.37.2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<VersionPart>,
}

/// A component of a version number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VersionPart {
    /// The major version: `1` for `v1.37.2`.
    Major,
    /// The minor version: `37` for `v1.37.2`.
    Minor,
}

/// The names that a program is installed under.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramNames<'a> {
    pub name: &'a str,
    /// Symlinks to the program.
    pub links: &'a [String],
}

impl Programs {
    /// Returns the absolute installation directory.
    pub fn install_dir(&self) -> &str {
        self.to.as_deref().unwrap_or(DEFAULT_DIR)
    }

    /// Returns a label for progress output and error messages: the last component of the source's directory, module,
    /// URL or path.
    pub fn label(&self) -> &str {
        let go = self.go.as_ref();
        let of = go
            .and_then(|g| g.dir.as_deref().or(g.module.as_deref()))
            .or(self.name.as_deref())
            .or(self.url.as_deref())
            .or(self.path.as_deref())
            .unwrap_or_default();
        last_part(of)
    }

    /// Returns the programs that the recipe names, in order. The contents of a directory without `members` are not
    /// known at this point.
    pub fn program_names(&self) -> Vec<ProgramNames<'_>> {
        match &self.go {
            Some(go) => go
                .packages
                .iter()
                .map(|pick| match (&pick.name, pick.path.as_str()) {
                    // The root package is named after the module.
                    (None, "." | "./") => ProgramNames { name: self.label(), links: &pick.links },
                    _ => pick.names(),
                })
                .collect(),
            None if !self.members.is_empty() => self.members.iter().map(Pick::names).collect(),
            None if self.url.is_some() || self.name.is_some() || !self.links.is_empty() => {
                vec![ProgramNames {
                    name: self.name.as_deref().unwrap_or_else(|| self.label()),
                    links: &self.links,
                }]
            }
            None => Vec::new(),
        }
    }

    /// Validates the combination of keys.
    pub fn check(&self) -> Result<(), KeyError> {
        let err = |key: &str, reason: String| Err(KeyError::new(key, reason));
        let sources = [self.go.is_some(), self.url.is_some(), self.path.is_some()];
        if sources.iter().filter(|w| **w).count() != 1 {
            return err("", "set exactly one of `go`, `url` and `path`".into());
        }
        if let Some(url) = &self.url {
            check_url(url).map_err(|reason| KeyError::new("url", reason))?;
            if self.sha256.is_none() {
                return err("sha256", "a checksum is required for downloads".into());
            }
        }
        if let Some(sum) = &self.sha256 {
            if self.url.is_none() {
                return err("sha256", "a checksum is valid only with `url`".into());
            }
            if format!("sha256:{sum}").parse::<Digest>().is_err() {
                return err("sha256", format!("{sum:?} is not 64 lowercase hexadecimal digits"));
            }
        }
        if let Some(go) = &self.go {
            if !self.members.is_empty() {
                return err(
                    "members",
                    "this key is valid only with `url` or `path`; use `packages` for a Go module".into(),
                );
            }
            go.check().map_err(|KeyError { key, reason }| KeyError::new(format!("go.{key}"), reason))?;
        }
        if let Some(path) = &self.path
            && !is_path(path)
        {
            return err(
                "path",
                format!("{path:?} is not valid; it must have 1 to 4095 bytes and no control characters"),
            );
        }
        for (key, set) in [("name", self.name.is_some()), ("links", !self.links.is_empty())] {
            if set && (self.go.is_some() || !self.members.is_empty()) {
                let reason =
                    "this key is valid only for a single program; set it next to each entry's `path` instead";
                return err(key, reason.into());
            }
        }
        for member in &self.members {
            let relative = is_path(&member.path)
                && !member.path.starts_with('/')
                && member.path.split('/').all(|p| p != "..");
            if !relative {
                let reason = format!("{:?} must be a relative path without \"..\"", member.path);
                return err("members", reason);
            }
        }
        let to = self.install_dir();
        if !to.starts_with('/') || !is_path(to) || to.split('/').any(|p| p == "..") {
            return err("to", format!("{to:?} must be an absolute path without \"..\""));
        }
        for program in self.program_names() {
            for name in std::iter::once(program.name).chain(program.links.iter().map(String::as_str)) {
                if !is_name(name) {
                    return err("name", format!("{name:?} is not a valid program name"));
                }
            }
        }
        Ok(())
    }
}

impl GoSource {
    fn check(&self) -> Result<(), KeyError> {
        let err = |key: &str, reason: String| Err(KeyError::new(key, reason));
        match (&self.dir, &self.module) {
            (Some(_), Some(_)) | (None, None) => {
                return err("dir", "set exactly one of `dir` and `module`".into());
            }
            (Some(dir), None) => {
                if self.version.is_some() || self.sum.is_some() {
                    return err(
                        "dir",
                        "`version` and `sum` cannot be used with `dir`, which takes its versions from go.mod and go.sum".into(),
                    );
                }
                if !is_path(dir) {
                    return err("dir", format!("{dir:?} is not a valid path"));
                }
            }
            (None, Some(module)) => {
                if !is_import_path(module) {
                    return err("module", format!("{module:?} is not a valid module path"));
                }
                let version = self.version.as_deref().unwrap_or_default();
                if !is_version(version) {
                    let reason = format!(
                        "{version:?} is not a fixed version such as v1.2.3; branches and \"latest\" are \
                         not reproducible"
                    );
                    return err("version", reason);
                }
                if let Some(sum) = &self.sum
                    && !is_sum(sum)
                {
                    return err(
                        "sum",
                        format!("{sum:?} is not a go.sum hash; expected h1: followed by 44 characters"),
                    );
                }
            }
        }
        if self.packages.is_empty() {
            return err("packages", "the list is empty; add the main packages to build".into());
        }
        for pick in &self.packages {
            let local = pick.path == "." || pick.path.starts_with("./");
            let inside = pick.path.split('/').all(|p| p != ".." && p != "...");
            if !inside || !(local || is_import_path(&pick.path)) {
                let reason =
                    format!("{:?} must be relative to the module (./cmd/x) or an import path", pick.path);
                return err("packages", reason);
            }
        }
        let word = |b: u8| b.is_ascii_alphanumeric() || b"_.".contains(&b);
        if let Some(bad) = self.tags.iter().find(|t| t.is_empty() || !t.bytes().all(word)) {
            return err("tags", format!("{bad:?} is not a valid build tag"));
        }
        if let Some(bad) = self.cgo.iter().flatten().find(|package| !is_debian_name(package)) {
            return err("cgo", format!("{bad:?} is not a valid Debian package name"));
        }
        for (name, value) in &self.variables {
            let named = name.rsplit_once('.').is_some_and(|(package, variable)| {
                (package == "main" || is_import_path(package))
                    && !variable.is_empty()
                    && variable.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
            });
            if !named {
                return err(
                    "variables",
                    format!("{name:?} is not a package-qualified variable such as main.version"),
                );
            }
            // Linker flags are passed as one string, so reject anything that would need quoting.
            let plain = |b: u8| b.is_ascii_graphic() && !b"'\"\\".contains(&b);
            match value {
                Variable::Text(text) if !text.bytes().all(plain) => {
                    return err(
                        "variables",
                        format!(
                            "the value {text:?} of {name} must be printable ASCII without spaces, quotes or backslashes"
                        ),
                    );
                }
                Variable::VersionOf(of) if !is_import_path(&of.version_of) => {
                    return err(
                        "variables",
                        format!("variable {name}: {:?} is not a valid module path", of.version_of),
                    );
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Validates each source, and checks that no two programs are installed at the same path.
///
/// `taken` maps each path that the rest of the recipe uses to the recipe key that uses it. An error includes the index
/// of the offending source.
pub fn check_all(all: &[Programs], taken: &BTreeMap<String, String>) -> Result<(), (usize, KeyError)> {
    let mut seen = BTreeSet::new();
    for (n, programs) in all.iter().enumerate() {
        programs.check().map_err(|error| (n, error))?;
        for program in programs.program_names() {
            for name in std::iter::once(program.name).chain(program.links.iter().map(String::as_str)) {
                let path = image_path(programs.install_dir(), name);
                if let Some(what) = taken.get(&path) {
                    return Err((n, KeyError::new("name", format!("{path} is also listed in {what}"))));
                }
                let mut targets = Architecture::ALL
                    .into_iter()
                    .filter(|it| programs.architecture.is_none_or(|only| only == *it));
                if !targets.all(|it| seen.insert((it, path.clone()))) {
                    return Err((n, KeyError::new("name", format!("{path} is installed twice"))));
                }
            }
        }
    }
    Ok(())
}

/// Returns the normalized absolute path of a file in the image. `/bin`, `/sbin` and `/lib` are resolved to their `/usr`
/// equivalents.
pub fn image_path(dir: &str, name: &str) -> String {
    let mut parts = dir.split('/').chain(name.split('/')).filter(|p| !p.is_empty() && *p != ".").peekable();
    let merged = parts.peek().is_some_and(|p| ["bin", "sbin", "lib", "lib64"].contains(p));
    parts.fold(if merged { "/usr".to_owned() } else { String::new() }, |path, part| path + "/" + part)
}

/// Returns the last component of a path, URL or Go package, skipping a major version suffix such as `/v2`.
fn last_part(path: &str) -> &str {
    let major =
        |p: &str| p.strip_prefix('v').is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()));
    let path = path.split(['?', '#']).next().unwrap_or(path).trim_end_matches('/');
    match path.rsplit_once('/') {
        Some((above, last)) if major(last) => above.rsplit('/').next().unwrap_or(above),
        Some((_, last)) => last,
        None => path,
    }
}

fn is_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..")
        && name.len() <= 255
        && !name.starts_with('-')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.+@".contains(&b))
}

fn is_path(path: &str) -> bool {
    !path.is_empty() && path.len() < 4096 && !path.chars().any(char::is_control)
}

/// Returns whether `path` is a valid Go import path: components of letters, digits and `-._~` that do not start with
/// `.` or `-`.
fn is_import_path(path: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._~".contains(&b);
    path.len() < 1024
        && path.split('/').all(|p| !p.is_empty() && !p.starts_with(['.', '-']) && p.bytes().all(is_allowed))
}

fn is_version(version: &str) -> bool {
    let Some(rest) = version.strip_prefix('v') else { return false };
    let end = rest.find(['-', '+']).unwrap_or(rest.len());
    let numbers: Vec<&str> = rest[..end].split('.').collect();
    numbers.len() == 3
        && numbers.iter().all(|n| !n.is_empty() && n.len() < 20 && n.bytes().all(|b| b.is_ascii_digit()))
        && rest[end..].bytes().all(|b| b.is_ascii_alphanumeric() || b"-+.".contains(&b))
}

fn is_sum(sum: &str) -> bool {
    let base64 = |b: u8| b.is_ascii_alphanumeric() || b"+/=".contains(&b);
    sum.strip_prefix("h1:").is_some_and(|h| h.len() == 44 && h.ends_with('=') && h.bytes().all(base64))
}

pub(crate) fn check_url(url: &str) -> Result<(), ParseError> {
    let Some(rest) = url.strip_prefix("https://") else {
        return Err(ParseError(format!("{url:?} must start with https://")));
    };
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    if host.contains('@') {
        return Err(ParseError(
            "the URL must not contain credentials, because the recipe is stored with the image".into(),
        ));
    }
    if host.is_empty()
        || host.starts_with(':')
        || url.len() > 4096
        || !url.bytes().all(|b| b.is_ascii_graphic())
    {
        return Err(ParseError(format!("{url:?} is not a valid URL")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::Recipe;

    fn recipe(programs: &str) -> Result<Recipe, String> {
        let yaml = format!(
            "name: x\nbase: {{tar: b}}\nfiles: [{{path: /bin/taken, contents: x}}]\nprograms:\n{programs}"
        );
        Recipe::from_yaml("r.yaml", &yaml).map_err(|e| e.to_string())
    }

    const SHA: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    const SUM: &str = "h1:4lwzpgsn5NdIneXrag/EEfKzhNSriJc1zTxZxfdfPLQ=";

    #[test]
    fn every_source_names_its_programs() {
        let read = recipe(&format!(
            "- {{go: {{dir: k8s, packages: [{{path: ., name: control, links: [kubelet, etcd-server]}}, ./cmd/worker], tags: [a_b],\n  \
             variables: {{main.version: v1, k8s.io/x/version.gitMinor: {{version_of: k8s.io/x, part: minor}}}}}}}}\n\
             - {{go: {{module: example.com/cni/v2, version: v1.10.0-rc.1+incompatible, sum: \"{SUM}\", packages: [., ./plugins/bridge]}}, to: /opt/cni/bin}}\n\
             - {{url: \"https://host/dl/kubectl?x=1\", sha256: {SHA}, links: [k]}}\n\
             - {{url: \"https://host/etcd.tar.gz\", sha256: {SHA}, members: [etcd-v3/etcd, {{path: etcd-v3/etcdctl, name: ctl}}]}}\n\
             - {{path: ../out/tool}}\n- {{path: bin, members: [a]}}\n"
        ))
        .unwrap();
        let names: Vec<Vec<&str>> =
            read.programs.iter().map(|p| p.program_names().into_iter().map(|p| p.name).collect()).collect();
        let expected: [&[&str]; 6] =
            [&["control", "worker"], &["cni", "bridge"], &["kubectl"], &["etcd", "ctl"], &[], &["a"]];
        assert_eq!(names, expected);
        let labels: Vec<&str> = read.programs.iter().map(super::Programs::label).collect();
        assert_eq!(labels, ["k8s", "cni", "kubectl", "etcd.tar.gz", "tool", "bin"]);
        assert_eq!(read.programs[1].install_dir(), "/opt/cni/bin");
        assert_eq!(serde_json::from_str::<Recipe>(&serde_json::to_string(&read).unwrap()).unwrap(), read);
    }

    #[test]
    fn validation_errors_report_line_and_key() {
        let url = format!("url: \"https://h/a\", sha256: {SHA}");
        let go = "packages: [.]";
        for (programs, expected) in [
            (
                "- {path: a}\n- {to: /x}\n".to_owned(),
                "r.yaml:6:3: programs[1]: set exactly one of `go`, `url` and `path`",
            ),
            (format!("- {{path: a, {url}}}\n"), "r.yaml:5:3: programs[0]: set exactly one"),
            (
                "- {path: a}\n- {url: \"http://h/a\"}\n".into(),
                "r.yaml:6:3: programs[1].url: \"http://h/a\" must start with https://",
            ),
            ("- {url: \"https://u:p@h/a\"}\n".into(), "must not contain credentials"),
            ("- {url: \"https://h/a\"}\n".into(), "programs[0].sha256: a checksum is required"),
            ("- {url: \"https://h/a\", sha256: AB}\n".into(), "is not 64 lowercase hexadecimal digits"),
            (
                format!("- {{go: {{dir: d, module: a.b/c, {go}}}}}\n"),
                "programs[0].go.dir: set exactly one of `dir` and `module`",
            ),
            (
                format!("- {{go: {{module: a.b/c, version: latest, {go}}}}}\n"),
                "\"latest\" is not a fixed version such as v1.2.3",
            ),
            (format!("- {{go: {{module: a.b/c, version: v1.0.0, sum: x, {go}}}}}\n"), "is not a go.sum hash"),
            (
                "- {go: {dir: d, packages: [-x]}}\n".into(),
                "must be relative to the module (./cmd/x) or an import path",
            ),
            ("- {go: {dir: d, packages: [./...]}}\n".into(), "must be relative to the module"),
            ("- {go: {dir: d, packages: []}}\n".into(), "programs[0].go.packages: the list is empty"),
            (
                format!("- {{go: {{dir: d, variables: {{main.v: \"a b\"}}, {go}}}}}\n"),
                "without spaces, quotes or backslashes",
            ),
            (
                format!("- {{go: {{dir: d, variables: {{-X: a}}, {go}}}}}\n"),
                "is not a package-qualified variable",
            ),
            (format!("- {{{url}, to: usr/bin}}\n"), "programs[0].to: \"usr/bin\" must be an absolute path"),
            (format!("- {{{url}, name: a/b}}\n"), "\"a/b\" is not a valid program name"),
            (format!("- {{{url}, members: [../x]}}\n"), "must be a relative path without \"..\""),
            (format!("- {{{url}, members: [x], name: y}}\n"), "valid only for a single program"),
            (
                format!("- {{{url}}}\n- {{{url}, name: b, links: [a]}}\n"),
                "r.yaml:6:3: programs[1].name: /usr/local/bin/a is installed twice",
            ),
            (
                format!("- {{{url}, to: /usr/bin, name: taken}}\n"),
                "/usr/bin/taken is also listed in \"files\"",
            ),
            ("- {pat: a}\n".into(), "did you mean \"path\"?"),
        ] {
            let error = recipe(&programs).unwrap_err();
            assert!(error.contains(expected), "{programs}: {error}");
        }
    }
}
