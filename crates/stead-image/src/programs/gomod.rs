//! Reads the Go version and the module versions from a go.mod file. Go itself validates everything else.

use std::collections::{BTreeMap, BTreeSet};
use stead_spec::{
    GoVersion,
    programs::{VersionOf, VersionPart},
};

/// Size limit for a go.mod file. The one in Kubernetes is 20 KiB.
pub const MAX_BYTES: usize = 1 << 20;

/// The parts of a go.mod file that Stead uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GoMod {
    /// The module path.
    pub module: String,
    /// The minimum Go version.
    pub go: Option<GoVersion>,
    /// Required modules and their versions.
    pub require: BTreeMap<String, String>,
    /// The required modules that are not marked `// indirect`.
    pub direct: BTreeSet<String>,
    /// The packages in `tool` directives.
    pub tools: Vec<String>,
    /// Maps each replaced module to its replacement: a module path and version, or a directory with no version.
    pub replace: BTreeMap<String, (String, Option<String>)>,
}

/// Parses a go.mod file. Unknown lines are ignored, since Go reports them.
pub fn parse(text: &str) -> GoMod {
    let mut out = GoMod::default();
    let mut block: Option<&str> = None;
    for line in text.lines() {
        let (line, comment) = line.split_once("//").unwrap_or((line, ""));
        let indirect = comment.trim() == "indirect";
        let words: Vec<&str> = line.split_whitespace().map(|w| w.trim_matches(['"', '`'])).collect();
        match (block, &words[..]) {
            (_, []) => {}
            (Some(_), [")"]) => block = None,
            (None, [directive, "("]) => block = Some(directive),
            (None, [directive, rest @ ..]) => out.line(directive, rest, indirect),
            (Some(directive), rest) => out.line(directive, rest, indirect),
        }
    }
    out
}

impl GoMod {
    fn line(&mut self, directive: &str, words: &[&str], indirect: bool) {
        match (directive, words) {
            ("module", [path]) => self.module = (*path).to_owned(),
            ("go", [version]) => self.go = version.parse().ok(),
            ("require", [path, version]) => {
                self.require.insert((*path).to_owned(), (*version).to_owned());
                if !indirect {
                    self.direct.insert((*path).to_owned());
                }
            }
            ("tool", [package]) => self.tools.push((*package).to_owned()),
            ("replace", _) => {
                let arrow = words.iter().position(|w| *w == "=>");
                if let Some((old, new)) = arrow.map(|at| (&words[..at], &words[at + 1..]))
                    && let (Some(old), Some(path)) = (old.first(), new.first())
                {
                    let version = new.get(1).map(|v| (*v).to_owned());
                    self.replace.insert((*old).to_owned(), ((*path).to_owned(), version));
                }
            }
            _ => {}
        }
    }

    /// Returns the version of a dependency, or only its major or minor number. Returns `None` if go.mod does not
    /// specify the version.
    pub fn version_of(&self, of: &VersionOf) -> Option<String> {
        let version = match self.replace.get(&of.version_of) {
            Some((_, version)) => version.as_ref()?,
            None => self.require.get(&of.version_of)?,
        };
        part(version, of.part)
    }

    /// Returns the direct dependencies and the modules that provide tools, with their versions.
    pub fn direct_dependencies(&self) -> BTreeMap<String, String> {
        let tool = |module: &str| {
            self.tools
                .iter()
                .any(|t| t.strip_prefix(module).is_some_and(|r| r.is_empty() || r.starts_with('/')))
        };
        let named = self.require.keys().filter(|module| self.direct.contains(*module) || tool(module));
        let version = |module: &String| {
            let of = VersionOf { version_of: module.clone(), part: None };
            Some((module.clone(), self.version_of(&of)?))
        };
        named.filter_map(version).collect()
    }

    /// Returns the `replace` directives that point to local directories, as (module, directory).
    pub fn local_replacements(&self) -> impl Iterator<Item = (&str, &str)> {
        self.replace.iter().filter(|(_, (_, version))| version.is_none()).map(|(m, (p, _))| (&m[..], &p[..]))
    }
}

/// Returns the major or minor number of a version such as `v1.37.2`, or the full version if `part` is `None`.
pub fn part(version: &str, part: Option<VersionPart>) -> Option<String> {
    let mut numbers = version.strip_prefix('v')?.split(['.', '-', '+']);
    match part {
        None => Some(version.to_owned()),
        Some(VersionPart::Major) => numbers.next().map(str::to_owned),
        Some(VersionPart::Minor) => numbers.nth(1).map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "module example.com/k // comment\n\ngo 1.26.8\n\nrequire (\n\tk8s.io/kubernetes v1.37.2\n\tk8s.io/api \
     v0.0.0 // indirect\n)\nrequire a.b/c v1.0.0\nreplace (\n\tk8s.io/api => k8s.io/api v0.37.2\n\ta.b/c \
     v1.0.0 => ../c\n)\ntool (\n\tx/y\n)\n";

    #[test]
    fn reads_versions() {
        let m = parse(TEXT);
        assert_eq!(
            (m.module.as_str(), m.go.clone().unwrap().to_string()),
            ("example.com/k", "1.26.8".into())
        );
        let of = |module: &str, part| m.version_of(&VersionOf { version_of: module.into(), part });
        assert_eq!(of("k8s.io/kubernetes", None).as_deref(), Some("v1.37.2"));
        assert_eq!(of("k8s.io/kubernetes", Some(VersionPart::Minor)).as_deref(), Some("37"));
        assert_eq!(of("k8s.io/api", None).as_deref(), Some("v0.37.2"));
        assert_eq!(of("k8s.io/api", Some(VersionPart::Major)).as_deref(), Some("0"));
        assert_eq!((of("a.b/c", None), of("no.such", None)), (None, None));
        assert_eq!(m.local_replacements().collect::<Vec<_>>(), [("a.b/c", "../c")]);
        let parts = |text: &str| {
            parse(text).direct_dependencies().into_iter().map(|(m, v)| format!("{m} {v}")).collect::<Vec<_>>()
        };
        assert_eq!(parts(TEXT), ["k8s.io/kubernetes v1.37.2"]);
        assert_eq!(
            parts(&TEXT.replace("x/y", "k8s.io/api/cmd/x")),
            ["k8s.io/api v0.37.2", "k8s.io/kubernetes v1.37.2"]
        );
    }
}
