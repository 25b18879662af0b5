//! Finds a project's files, replaces their variables, follows `extends` and `include`, and merges them into one document.

mod document;
pub(crate) mod dotenv;
pub(crate) mod interpolation;
mod merge;
mod variables;

pub(crate) use document::{Document, Node, Value};
pub(crate) use variables::Environment;

use crate::{PathKind, Surroundings};
use document::{Raw, Source, Tag};
use interpolation::{Variables, interpolate};
use merge::{apply_tags, expand, merge};
use std::{
    collections::BTreeMap,
    io,
    path::{Component, Path, PathBuf},
    rc::Rc,
};
use stead_core::{
    KeyError, SpecError,
    text::{self, MAX_ENTRIES, MAX_TEXT_BYTES, Tagged},
};

/// The limit for all files and values of a project together, after aliases, variables and `extends` have been expanded.
pub(crate) const MAX_TOTAL_BYTES: usize = 16 * MAX_TEXT_BYTES;
/// How many `extends` or `include` may follow each other.
const MAX_DEPTH: usize = 32;
/// The files that Docker Compose reads if it is given none, and the override files that it then looks for.
const DEFAULT_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

type Result<T> = std::result::Result<T, SpecError>;

pub(crate) struct Loaded<'a> {
    pub document: Document,
    pub environment: Environment<'a>,
    /// The project's name.
    pub name: String,
    /// False if the name is that of the file's directory.
    pub is_named: bool,
    pub warnings: Vec<KeyError>,
}

struct Loader<'a> {
    environment: Environment<'a>,
    /// The first file, as the user named it.
    first: &'a Path,
    sources: Vec<Source>,
    /// The files that `extends` has named, by their paths.
    bases: BTreeMap<PathBuf, Rc<Node>>,
    bytes: usize,
}

/// `file` is the name of the first file in errors.
pub(crate) fn load<'a>(file: &'a str, yaml: &str, host: &'a dyn Surroundings) -> Result<Loaded<'a>> {
    let (environment, first) = (Environment::new(host), Path::new(file));
    let mut loader = Loader { environment, first, sources: Vec::new(), bases: BTreeMap::new(), bytes: 0 };
    let mut parsed = vec![loader.parse(file.to_owned(), yaml.to_owned(), PathBuf::new())?];
    let env_files = loader.environment.list("COMPOSE_ENV_FILES", ",");
    loader
        .add_variables(&env_files, Path::new(""))
        .map_err(|reason| SpecError::for_key(file, "", ".env", reason))?;
    let mut warnings = Vec::new();
    for path in loader.override_files(&mut warnings) {
        parsed.push(loader.open(Path::new(&path), PathBuf::new(), (0, "COMPOSE_FILE"))?);
    }
    let overrides = loader.sources[1..].iter().map(|source| source.name.clone()).collect();

    let given_name = loader.given_name(&parsed)?;
    let is_named = given_name.is_some();
    let name = given_name.unwrap_or_else(|| host.directory_name()).to_lowercase();
    let name = name.replace(|char: char| !char.is_ascii_alphanumeric() && !"_-".contains(char), "");
    loader.environment.defaults.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());

    let mut top = loader.project(parsed, 0)?;
    (top.source, top.key) = (0, String::new());
    let Loader { environment, sources, .. } = loader;
    Ok(Loaded { document: Document { top, sources, overrides }, environment, name, is_named, warnings })
}

/// Removes each `.`, and starts a relative path with one.
fn normal(path: &Path) -> PathBuf {
    let parts = path.components().filter(|part| *part != Component::CurDir);
    [Component::CurDir].into_iter().chain(parts).collect()
}

fn directory_of(file: &Path) -> PathBuf {
    normal(file).parent().filter(|parent| *parent != Path::new(".")).map(Path::to_owned).unwrap_or_default()
}

impl Loader<'_> {
    fn error(&self, node: &Node, reason: impl Into<String>) -> SpecError {
        self.error_at(node.source, &node.key, reason)
    }

    fn error_at(&self, source: usize, key: &str, reason: impl Into<String>) -> SpecError {
        let Source { name, text, .. } = &self.sources[source];
        SpecError::for_key(name, text, key, reason)
    }

    fn account(&mut self, bytes: usize, source: usize, key: &str) -> Result<()> {
        self.bytes += bytes;
        match self.bytes > MAX_TOTAL_BYTES {
            true => Err(self.error_at(
                source,
                key,
                format!("the values together exceed the limit of {MAX_TOTAL_BYTES} bytes"),
            )),
            false => Ok(()),
        }
    }

    /// Adds the variables of `files`, or else those of `.env` in `directory`. Earlier variables keep their values.
    fn add_variables(&mut self, files: &[String], directory: &Path) -> std::result::Result<(), String> {
        let earlier = self.environment.defaults.clone();
        let default = files.is_empty().then(|| directory.join(".env"));
        for path in files.iter().map(PathBuf::from).chain(default) {
            let text = match self.environment.host.read(&path) {
                // Python's virtual environments often have the name `.env`.
                Err(e)
                    if files.is_empty()
                        && matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) =>
                {
                    continue;
                }
                text => text.map_err(|error| format!("cannot read {}: {error}", path.display()))?,
            };
            let named = |reason| {
                if path == Path::new(".env") { reason } else { format!("{}, {reason}", path.display()) }
            };
            let variables = dotenv::parse(&text, &self.environment).map_err(named)?;
            self.environment
                .defaults
                .extend(variables.into_iter().filter(|(name, _)| !earlier.contains_key(name)));
        }
        Ok(())
    }

    /// Returns the files to merge into the first one.
    fn override_files(&self, warnings: &mut Vec<KeyError>) -> Vec<String> {
        let separator = self.environment.get("COMPOSE_PATH_SEPARATOR").filter(|text| !text.is_empty());
        let mut listed = self.environment.list("COMPOSE_FILE", separator.as_deref().unwrap_or(":"));
        let own_name = self.first.file_name().unwrap_or_default();
        match listed.first() {
            Some(first) if Path::new(first).file_name() == Some(own_name) => listed.split_off(1),
            Some(first) => {
                warnings.push(KeyError::new(
                    "",
                    format!("COMPOSE_FILE has no effect, because it starts with {first}"),
                ));
                Vec::new()
            }
            None if DEFAULT_NAMES.iter().any(|name| own_name == *name) => {
                let exists = |name: &&str| self.environment.host.kind(Path::new(name)) != PathKind::Missing;
                Vec::from_iter(OVERRIDE_NAMES.into_iter().find(exists).map(str::to_owned))
            }
            None => Vec::new(),
        }
    }

    fn given_name(&self, files: &[(usize, Raw)]) -> Result<Option<String>> {
        let mut name = None;
        for (source, raw) in files {
            if let Raw::Map(fields) = raw
                && let Some((_, Tagged(Raw::Text(text), _))) = fields.iter().find(|(key, _)| key == "name")
            {
                let text = interpolate(text, &self.environment)
                    .map_err(|reason| self.error_at(*source, "name", reason))?;
                name = Some(text).filter(|text| !text.is_empty()).or(name);
            }
        }
        Ok(self.environment.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty()).or(name))
    }

    /// Returns the index of the new source too. `directory` is where its relative paths start, and `key` has named it.
    fn open(
        &mut self,
        path: &Path,
        directory: PathBuf,
        (source, key): (usize, &str),
    ) -> Result<(usize, Raw)> {
        let plain = path.strip_prefix(".").unwrap_or(path);
        let name = self.first.with_file_name(plain).display().to_string();
        let text = match self.environment.host.read(plain) {
            Ok(_) if self.sources.len() == MAX_ENTRIES => {
                Err(format!("a project can have at most {MAX_ENTRIES} files"))
            }
            text => text.map_err(|error| format!("cannot read {name}: {error}")),
        };
        let text = text.map_err(|reason| self.error_at(source, key, reason))?;
        self.parse(name, text, directory)
    }

    fn parse(&mut self, name: String, text: String, directory: PathBuf) -> Result<(usize, Raw)> {
        let (raw, bytes, source) = (text::from_foreign_yaml(&name, &text)?, text.len(), self.sources.len());
        self.sources.push(Source { name, text, directory });
        self.account(bytes, source, "")?;
        Ok((source, raw))
    }

    /// Replaces the variables.
    fn node(&mut self, Tagged(raw, tag): Tagged<Raw>, source: usize, key: String) -> Result<Node> {
        let count = match &raw {
            Raw::List(items) => items.len(),
            Raw::Map(fields) => fields.len(),
            Raw::Null | Raw::Text(_) => 0,
        };
        text::check_count(&key, "entries", count, MAX_ENTRIES)
            .map_err(|error| self.error_at(source, &key, error.reason))?;
        self.account(size_of::<Node>() + key.len(), source, &key)?;
        let value = match raw {
            Raw::Null => Value::Null,
            Raw::Text(text) => {
                let text = interpolate(&text, &self.environment)
                    .map_err(|reason| self.error_at(source, &key, reason))?;
                self.account(text.len(), source, &key)?;
                Value::Text(text)
            }
            Raw::List(items) => {
                let nodes = items
                    .into_iter()
                    .enumerate()
                    .map(|(index, item)| self.node(item, source, format!("{key}[{index}]")));
                Value::List(nodes.collect::<Result<_>>()?)
            }
            Raw::Map(fields) => {
                let separator = if key.is_empty() { "" } else { "." };
                let nodes = fields.into_iter().map(|(name, field)| {
                    let node = self.node(field, source, format!("{key}{separator}{name}"))?;
                    Ok((name, node))
                });
                Value::Map(nodes.collect::<Result<_>>()?)
            }
        };
        let tag = match tag.as_deref() {
            Some("!reset") => Some(Tag::Reset),
            Some("!override") => Some(Tag::Override),
            Some(other) if other.starts_with('!') && !other.starts_with("!!") => {
                return Err(self.error_at(
                    source,
                    &key,
                    format!("the tag {other} is not !reset or !override"),
                ));
            }
            _ => None,
        };
        Ok(Node { value, tag, source, key })
    }

    /// Merges files in order.
    fn project(&mut self, files: Vec<(usize, Raw)>, depth: usize) -> Result<Node> {
        let mut merged = Node { value: Value::Null, tag: None, source: 0, key: String::new() };
        for (source, raw) in files {
            let mut top = self.node(Tagged(raw, None), source, String::new())?;
            if !matches!(top.value, Value::Map(_) | Value::Null) {
                return Err(self.error(&top, "expected a mapping"));
            }
            for entry in top.remove("include").iter().flat_map(Node::items) {
                let included = self.include(entry, depth)?;
                merge(&mut merged, included, &[]);
            }
            self.extend_services(&mut top, &merged)?;
            merge(&mut merged, top, &[]);
            apply_tags(&mut merged);
        }
        Ok(merged)
    }

    /// Loads an entry of `include`, which is a project with its own directory and `.env`.
    fn include(&mut self, entry: &Node, depth: usize) -> Result<Node> {
        if depth == MAX_DEPTH {
            return Err(self.error(entry, "the included files form a cycle"));
        }
        let paths = |node: Option<&Node>| {
            let items = node.into_iter().flat_map(Node::items).filter_map(Node::text);
            Vec::from_iter(items.map(|path| self.sources[entry.source].path(path)))
        };
        let files = paths(entry.get("path").or(Some(entry)));
        let Some(first) = files.first() else { return Err(self.error(entry, "the key `path` is missing")) };
        let directory = match paths(entry.get("project_directory")).first() {
            Some(directory) => normal(Path::new(directory)),
            None => directory_of(Path::new(first)),
        };
        let env_files = paths(entry.get("env_file"));

        let outer = (self.environment.defaults.clone(), std::mem::take(&mut self.bases));
        self.add_variables(&env_files, &directory).map_err(|reason| self.error(entry, reason))?;
        let mut parsed = Vec::new();
        for file in &files {
            parsed.push(self.open(Path::new(file), directory.clone(), (entry.source, &entry.key))?);
        }
        let mut project = self.project(parsed, depth + 1)?;
        self.inherit_variables(&mut project)?;
        (self.environment.defaults, self.bases) = outer;
        project.remove("name");
        Ok(project)
    }

    /// Gives each name in `environment` that has no value that of the current variable.
    fn inherit_variables(&mut self, project: &mut Node) -> Result<()> {
        let Some(Node { value: Value::Map(services), .. }) = project.get_mut("services") else {
            return Ok(());
        };
        for environment in services.iter_mut().filter_map(|(_, service)| service.get_mut("environment")) {
            expand(environment, &["services", "", "environment"]);
            let Value::Map(variables) = &mut environment.value else { continue };
            for (name, node) in variables.iter_mut().filter(|(_, node)| node.value == Value::Null) {
                node.value = self.environment.get(name).map_or(Value::Null, Value::Text);
                self.account(node.bytes(), node.source, &node.key)?;
            }
        }
        Ok(())
    }

    /// `earlier` has the files that were included or merged before this one.
    fn extend_services(&mut self, top: &mut Node, earlier: &Node) -> Result<()> {
        let services = top.get("services").map_or(&[][..], Node::fields);
        let mut extended = Vec::new();
        for (name, service) in services.iter().filter(|(_, service)| service.get("extends").is_some()) {
            extended.push((name.clone(), self.extended(service, &[top, earlier], 0)?));
        }
        for (name, service) in extended {
            if let Some(own) = top.get_mut("services").and_then(|services| services.get_mut(&name)) {
                *own = service;
            }
        }
        Ok(())
    }

    /// Returns a service with everything that it extends. `files` are searched for a base that has no `file`.
    fn extended(&mut self, service: &Node, files: &[&Node], depth: usize) -> Result<Node> {
        self.account(service.bytes(), service.source, &service.key)?;
        let mut own = service.clone();
        let Some(extends) = own.remove("extends") else { return Ok(own) };
        if depth == MAX_DEPTH {
            return Err(self.error(&extends, "the services extend each other"));
        }
        let name = extends.get("service").unwrap_or(&extends).text();
        let name = name.ok_or_else(|| self.error(&extends, "the key `service` is missing"))?;
        let path =
            extends.get("file").map(|file| file.text().ok_or_else(|| self.error(file, "expected a path")));
        let file = path.transpose()?.map(|path| self.base_file(&extends, path)).transpose()?;
        let files = file.as_deref().map_or_else(|| files.to_vec(), |file| vec![file]);
        let base = files.iter().find_map(|file| file.get("services")?.get(name));
        let base = base.ok_or_else(|| self.error(&extends, format!("the file has no service {name}")))?;
        if !matches!(base.value, Value::Map(_) | Value::Null) {
            return Err(self.error(base, "expected a mapping"));
        }
        let mut merged = self.extended(base, &files, depth + 1)?;
        apply_tags(&mut merged);
        let tag = own.tag.take();
        merge(&mut merged, own, &["services", name]);
        Ok(Node { value: merged.value, tag, ..service.with(Value::Null) })
    }

    fn base_file(&mut self, extends: &Node, path: &str) -> Result<Rc<Node>> {
        let path = normal(Path::new(&self.sources[extends.source].path(path)));
        if let Some(known) = self.bases.get(&path) {
            return Ok(Rc::clone(known));
        }
        let (source, raw) = self.open(&path, directory_of(&path), (extends.source, &extends.key))?;
        let file = Rc::new(self.node(Tagged(raw, None), source, String::new())?);
        self.bases.insert(path, Rc::clone(&file));
        Ok(file)
    }
}
