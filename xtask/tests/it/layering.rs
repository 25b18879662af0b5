//! Checks that crates have only the allowed dependencies on each other, and that sibling modules have no import cycles.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// Crates with a common subject. Names omit the prefix `stead-`.
struct Group {
    name: &'static str,
    /// Each crate may use those before it.
    crates: &'static [&'static str],
    /// The earlier groups, or single crates of them, that the crates may also use.
    uses: &'static [&'static str],
}

const GROUPS: &[Group] = &[
    Group { name: "shared", crates: &["core", "os", "http", "files", "incus"], uses: &[] },
    Group {
        name: "existing clusters",
        crates: &["placement", "instance", "fleet", "provision", "one"],
        uses: &["shared"],
    },
    Group {
        name: "between host and node",
        crates: &["spec", "netlink", "agent", "switch"],
        uses: &["shared"],
    },
    Group {
        name: "nodes",
        crates: &["image", "init", "node-incus", "node-kube", "node"],
        uses: &["shared", "between host and node", "instance"],
    },
    Group {
        name: "machines",
        crates: &["supervisor", "network", "machine", "standalone", "pod"],
        uses: &["shared", "between host and node", "image"],
    },
    Group {
        name: "clusters",
        crates: &[
            "cluster-file",
            "metal",
            "cluster",
            "faults",
            "operations",
            "compose",
            "history",
            "scenario",
        ],
        uses: &["shared", "existing clusters", "between host and node", "image", "network", "machine"],
    },
    Group {
        name: "command line",
        crates: &["stead"],
        uses: &[
            "shared",
            "existing clusters",
            "between host and node",
            "image",
            "node",
            "machines",
            "clusters",
        ],
    },
    Group { name: "tests", crates: &["test-macros", "testkit", "host-tests"], uses: &["shared"] },
];

/// Returns whether a crate may depend on another outside its tests.
fn may_use(name: &str, dependency: &str) -> bool {
    let position = |name: &str| {
        let mut groups = GROUPS.iter().enumerate();
        let found =
            groups.find_map(|(at, group)| Some((at, group.crates.iter().position(|own| *own == name)?)));
        found.unwrap_or_else(|| panic!("{name} is in no group"))
    };
    let (own, other) = (position(name), position(dependency));
    let uses = GROUPS[own.0].uses;
    other < own && (other.0 == own.0 || uses.contains(&dependency) || uses.contains(&GROUPS[other.0].name))
}

fn crates() -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(stead_testkit::released::checkout().join("crates")).unwrap().flatten();
    entries.map(|entry| (entry.file_name().into_string().unwrap(), entry.path())).collect()
}

#[test]
fn crates_depend_only_on_what_is_allowed() {
    for (name, dir) in crates() {
        let manifest = fs::read_to_string(dir.join("Cargo.toml")).unwrap();
        let table = manifest.split("\n[").find(|table| table.starts_with("dependencies]")).unwrap_or("");
        let used = table.lines().filter_map(|line| line.strip_prefix("stead-")?.split(['.', ' ']).next());
        let forbidden = Vec::from_iter(used.filter(|used| !may_use(name.trim_start_matches("stead-"), used)));
        assert!(forbidden.is_empty(), "{name} must not depend on {forbidden:?}");
    }
}

#[test]
fn groups_keep_their_subjects_apart() {
    assert!(may_use("fleet", "instance") && may_use("node-incus", "instance"));
    for (name, dependency) in [
        ("instance", "fleet"),
        ("fleet", "spec"),
        ("one", "compose"),
        ("node", "placement"),
        ("pod", "cluster-file"),
        ("cluster", "compose"),
    ] {
        assert!(!may_use(name, dependency), "{name} may use {dependency}");
    }
}

type Module = Vec<String>;

/// The paths that a crate's modules refer to outside tests. All paths are relative to the crate's root.
#[derive(Default)]
struct Imports {
    paths: BTreeMap<Module, Vec<Module>>,
    /// Where each name that a module imports with `use` comes from.
    aliases: BTreeMap<Module, Module>,
}

impl Imports {
    /// Reads a module and its children. `read` returns a module's source.
    fn add(&mut self, module: Module, read: &impl Fn(&[String]) -> String) {
        let tokens = without_tests(read(&module).parse().unwrap());
        let is_declaration = |three: &&[TokenTree]| is(&three[0], "mod") && is(&three[2], ";");
        let children: Vec<String> =
            tokens.windows(3).filter(is_declaration).map(|t| t[1].to_string()).collect();
        self.paths.insert(module.clone(), Vec::new());
        self.scan(&module, &children, &tokens);
        for child in children {
            self.add([&module[..], &[child]].concat(), read);
        }
    }

    fn scan(&mut self, module: &Module, children: &[String], tokens: &[TokenTree]) {
        for (index, token) in tokens.iter().enumerate() {
            let previous = index.checked_sub(1).map(|previous| &tokens[previous]);
            let continues_a_path = index >= 2 && is(&tokens[index - 1], ":") && is(&tokens[index - 2], ":");
            if let TokenTree::Group(group) = token {
                if !continues_a_path {
                    self.scan(module, children, &without_tests(group.stream()));
                }
                continue;
            }
            let is_local = ["crate", "super", "self"].iter().any(|root| is(token, root))
                || children.iter().any(|child| is(token, child));
            if !is_local || continues_a_path || !is_separator(&tokens[index + 1..]) {
                continue;
            }
            for path in expand(&tokens[index..]) {
                let mut absolute = module.clone();
                for segment in path {
                    match segment.as_str() {
                        "crate" => absolute.clear(),
                        "super" => drop(absolute.pop()),
                        "self" => {}
                        _ => absolute.push(segment),
                    }
                }
                if let Some(name) = absolute.last().filter(|_| previous.is_some_and(|word| is(word, "use"))) {
                    self.aliases.insert([&module[..], std::slice::from_ref(name)].concat(), absolute.clone());
                }
                self.paths.get_mut(module).unwrap().push(absolute);
            }
        }
    }

    /// Returns the module that defines the item at `path`, following re-exports.
    fn owner<'a>(&'a self, mut path: &'a [String]) -> &'a [String] {
        loop {
            let length = (0..=path.len()).rfind(|&n| self.paths.contains_key(&path[..n])).unwrap();
            match path.get(..=length).and_then(|item| self.aliases.get(item).filter(|to| **to != item)) {
                Some(origin) => path = origin,
                None => return &path[..length],
            }
        }
    }

    /// Returns the modules that are part of an import cycle with a sibling module. A module's submodules count as part
    /// of that module.
    fn cycles(&self) -> Vec<String> {
        let mut edges: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
        for (from, paths) in &self.paths {
            for to in paths.iter().map(|path| self.owner(path)) {
                if let Some(split) = from.iter().zip(to).position(|(a, b)| a != b) {
                    edges.entry(&from[..=split]).or_default().insert(&to[..=split]);
                }
            }
        }
        let reaches_itself = |start: &&[String]| {
            let (mut seen, mut stack) = (BTreeSet::new(), vec![*start]);
            while let Some(module) = stack.pop() {
                stack.extend(edges.get(module).into_iter().flatten().filter(|next| seen.insert(**next)));
            }
            seen.contains(start)
        };
        edges.keys().copied().filter(reaches_itself).map(|module| module.join("::")).collect()
    }
}

fn is(token: &TokenTree, text: &str) -> bool {
    !matches!(token, TokenTree::Group(_)) && token.to_string() == text
}

fn is_separator(tokens: &[TokenTree]) -> bool {
    matches!(tokens, [first, second, ..] if is(first, ":") && is(second, ":"))
}

/// Expands a path that may end in a `use` tree, such as `a::{b, c::d}`.
fn expand(tokens: &[TokenTree]) -> Vec<Module> {
    match tokens {
        [TokenTree::Ident(name), rest @ ..] => {
            let tails = if is_separator(rest) { expand(&rest[2..]) } else { vec![Vec::new()] };
            tails.into_iter().map(|tail| [vec![name.to_string()], tail].concat()).collect()
        }
        [TokenTree::Group(group), ..] if group.delimiter() == Delimiter::Brace => {
            let tokens: Vec<TokenTree> = group.stream().into_iter().collect();
            tokens.split(|token| is(token, ",")).filter(|item| !item.is_empty()).flat_map(expand).collect()
        }
        _ => vec![Vec::new()],
    }
}

/// Drops the items marked `#[cfg(test)]`.
fn without_tests(stream: TokenStream) -> Vec<TokenTree> {
    let (mut kept, mut tokens) = (Vec::new(), stream.into_iter());
    while let Some(token) = tokens.next() {
        let is_attribute =
            matches!(&token, TokenTree::Group(group) if group.delimiter() == Delimiter::Bracket);
        if is_attribute && token.to_string().replace(' ', "") == "[cfg(test)]" {
            tokens.find(|token| match token {
                TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
                other => is(other, ";") || is(other, ","),
            });
        } else {
            kept.push(token);
        }
    }
    kept
}

fn read_module(src: &Path, module: &[String]) -> String {
    let path = src.join(module.join("/"));
    let files = if module.is_empty() {
        vec![src.join("lib.rs")]
    } else {
        vec![path.with_extension("rs"), path.join("mod.rs")]
    };
    files
        .iter()
        .find_map(|file| fs::read_to_string(file).ok())
        .unwrap_or_else(|| panic!("none of {files:?} exists"))
}

#[test]
fn sibling_modules_form_no_cycles() {
    let mut found = BTreeMap::new();
    for (name, dir) in crates() {
        let mut imports = Imports::default();
        imports.add(Vec::new(), &|module| read_module(&dir.join("src"), module));
        found.insert(name, imports.cycles());
    }
    found.retain(|_, cycles| !cycles.is_empty());
    assert!(found.is_empty(), "these modules are on import cycles: {found:#?}");
}

#[test]
fn a_cycle_is_found_through_a_child_and_a_re_export() {
    let cycles = |b: &str| {
        let mut imports = Imports::default();
        let read = |module: &[String]| match module.join("::").as_str() {
            "" => "mod a; mod b; pub use a::A;".to_owned(),
            "a" => "mod inner; pub struct A;".to_owned(),
            "a::inner" => "use crate::{b::{B, C}}; use super::A;".to_owned(),
            _ => b.to_owned(),
        };
        imports.add(Vec::new(), &read);
        imports.cycles()
    };
    assert_eq!(cycles("fn f(a: crate::A) {}"), ["a", "b"]);
    assert!(cycles("#[cfg(test)] mod tests { use crate::A; }").is_empty());
}
