//! Builds the test binaries with cargo, and lists their tests and the needs that each test declares with
//! `#[stead_test]`.

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
};
use stead_testkit::needs::{DESCRIBE, NEEDS_PREFIX, Needs, RUN_VARIABLE, Tier};

/// A built test binary.
#[derive(Debug, PartialEq, Eq)]
pub struct Binary {
    pub package: String,
    /// The crate's directory. Tests run in it, as they do under cargo.
    pub dir: PathBuf,
    /// The workspace root.
    pub workspace: PathBuf,
    /// The executable.
    pub file: PathBuf,
    /// The target name of an integration test binary, usually `it`. `None` for unit tests.
    pub integration: Option<String>,
}

/// One test of a binary.
#[derive(Debug, Clone)]
pub struct Test {
    pub binary: Arc<Binary>,
    /// The test's name within its binary.
    pub name: String,
    pub needs: Needs,
}

impl Test {
    /// Returns `crate::name` for a unit test, or `crate::it::name` for an integration test.
    pub fn full_name(&self) -> String {
        format!("{}{}", self.prefix(), self.name)
    }

    /// Returns the part of the full name that identifies the binary.
    pub fn prefix(&self) -> String {
        let Binary { package, integration, .. } = &*self.binary;
        match integration.as_deref() {
            None => format!("{package}::"),
            Some("it") => format!("{package}::it::"),
            Some("hosts") => "hosts::".to_owned(),
            Some(other) => format!("{package}::it::{other}::"),
        }
    }
}

#[derive(Deserialize)]
struct Message {
    reason: String,
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    executable: Option<PathBuf>,
    profile: Option<Profile>,
}
#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}
#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Builds the tests of a workspace and lists them.
pub fn build(manifest: &Path, profile: &str) -> Result<Vec<Test>> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["test", "--locked", "--workspace", "--no-run", "--profile", profile])
        .args(["--message-format", "json-render-diagnostics", "--manifest-path"])
        .arg(manifest)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    ensure!(output.status.success(), "the tests of {} cannot be built", manifest.display());
    let mut tests = Vec::new();
    let workspace = manifest.canonicalize()?.parent().context("a manifest at the top")?.to_owned();
    for binary in read(&String::from_utf8(output.stdout)?, &workspace)? {
        tests.extend(list(Arc::new(binary))?);
    }
    Ok(tests)
}

/// Extracts the test binaries from cargo's JSON messages.
fn read(messages: &str, workspace: &Path) -> Result<Vec<Binary>> {
    let mut binaries = Vec::new();
    for line in messages.lines() {
        let message: Message = serde_json::from_str(line).with_context(|| format!("cargo printed {line}"))?;
        let (Some(file), Some(manifest), Some(target), Some(Profile { test: true })) =
            (message.executable, message.manifest_path, message.target, message.profile)
        else {
            continue;
        };
        if message.reason != "compiler-artifact" {
            continue;
        }
        let dir = manifest.parent().context("a manifest without a dir")?.to_owned();
        let package = dir.file_name().context("a manifest at the top")?.to_string_lossy().into_owned();
        let integration = (target.kind == ["test"]).then_some(target.name);
        binaries.push(Binary { package, dir, workspace: workspace.to_owned(), file, integration });
    }
    Ok(binaries)
}

/// Lists the tests of a binary with their declarations.
fn list(binary: Arc<Binary>) -> Result<Vec<Test>> {
    let stdout = |arguments: &[&str]| -> Result<String> {
        let output = Command::new(&binary.file)
            .args(arguments)
            .env(RUN_VARIABLE, DESCRIBE)
            .current_dir(&binary.dir)
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot run {}", binary.file.display()))?;
        ensure!(output.status.success(), "{} {} failed", binary.file.display(), arguments.join(" "));
        Ok(String::from_utf8(output.stdout)?)
    };
    // libtest lists `#[stead_test]` tests as ignored. When run in describe mode, each of them prints its needs and
    // returns.
    let mut declared = BTreeMap::new();
    for line in stdout(&["--ignored", "--nocapture"])?.lines() {
        if let Some((name, needs)) = line.strip_prefix(NEEDS_PREFIX).and_then(|line| line.split_once(' ')) {
            declared.insert(name.to_owned(), serde_json::from_str(needs)?);
        }
    }
    let undeclared = Needs::new(if binary.integration.is_some() { Tier::Files } else { Tier::Unit });
    let mut tests = Vec::new();
    for line in stdout(&["--list", "--format", "terse"])?.lines() {
        let Some(name) = line.strip_suffix(": test") else {
            bail!("{} lists {line:?}, which is not a test", binary.file.display());
        };
        let needs = declared.remove(name).unwrap_or_else(|| undeclared.clone());
        tests.push(Test { binary: binary.clone(), name: name.to_owned(), needs });
    }
    ensure!(declared.is_empty(), "declarations without a test: {:?}", declared.keys());
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_binaries_are_found_in_messages() {
        let messages = r#"{"reason":"compiler-artifact","manifest_path":"/w/crates/a/Cargo.toml","target":{"name":"a","kind":["lib"]},"profile":{"test":false},"executable":null}
{"reason":"compiler-artifact","manifest_path":"/w/crates/a/Cargo.toml","target":{"name":"a","kind":["bin"]},"profile":{"test":false},"executable":"/t/a"}
{"reason":"compiler-artifact","manifest_path":"/w/crates/a/Cargo.toml","target":{"name":"a","kind":["lib"]},"profile":{"test":true},"executable":"/t/a-1"}
{"reason":"compiler-artifact","manifest_path":"/w/crates/a/Cargo.toml","target":{"name":"it","kind":["test"]},"profile":{"test":true},"executable":"/t/it-2"}
{"reason":"build-finished","success":true}"#;
        let found = read(messages, Path::new("/w")).unwrap();
        let [unit, it] = &found[..] else { panic!("{found:?}") };
        assert_eq!((unit.file.to_str(), &unit.integration), (Some("/t/a-1"), &None));
        assert_eq!((it.package.as_str(), it.dir.to_str()), ("a", Some("/w/crates/a")));
        let of = |binary| {
            Test { binary: Arc::new(binary), name: "m::t".into(), needs: Needs::files() }.full_name()
        };
        let names: Vec<String> = found.into_iter().map(of).collect();
        assert_eq!(names, ["a::m::t", "a::it::m::t"]);
        assert!(read("not json", Path::new("/w")).is_err());
    }
}
