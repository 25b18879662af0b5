//! A value of the compose file together with its key, so that each error and warning names its place.

use super::values;
use crate::load::{Document, Environment, MAX_TOTAL_BYTES, Node, Value, interpolation::Variables};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};
use stead_core::{
    KeyError,
    text::{MAX_ENTRIES, check_count},
};

pub(super) type Result<T> = std::result::Result<T, KeyError>;

/// The state of reading one project.
pub(super) struct Reader<'a> {
    document: &'a Document,
    pub environment: &'a Environment<'a>,
    pub warnings: RefCell<Vec<KeyError>>,
    pub test_warnings: RefCell<Vec<KeyError>>,
    pub only_in_tests: RefCell<Vec<KeyError>>,
    /// Those of the service that is being read.
    pub refusals: RefCell<Vec<KeyError>>,
    /// The keys that have been looked up. Any other has no effect.
    seen: RefCell<BTreeSet<String>>,
    bytes: Cell<usize>,
}

#[derive(Clone)]
pub(super) struct Entry<'a> {
    pub reader: &'a Reader<'a>,
    /// The path from the top of the merged files, such as `services.db.ports[0]`.
    pub key: String,
    node: &'a Node,
}

impl<'a> Reader<'a> {
    pub fn new(document: &'a Document, environment: &'a Environment<'a>) -> Self {
        Self {
            document,
            environment,
            warnings: RefCell::default(),
            test_warnings: RefCell::default(),
            only_in_tests: RefCell::default(),
            refusals: RefCell::default(),
            seen: RefCell::default(),
            bytes: Cell::new(0),
        }
    }

    pub fn top(&'a self) -> Entry<'a> {
        Entry { reader: self, key: String::new(), node: &self.document.top }
    }
}

impl<'a> Entry<'a> {
    pub fn error(&self, reason: impl ToString) -> KeyError {
        KeyError::new(&self.key, reason)
    }

    pub fn warn(&self, reason: impl ToString) {
        self.reader.warnings.borrow_mut().push(self.error(reason));
    }

    /// Refuses this key for `stead up`. A test has only copies, so there it is a warning.
    pub fn only_in_tests(&self, reason: &str) {
        self.reader.only_in_tests.borrow_mut().push(self.error(reason));
        self.reader.test_warnings.borrow_mut().push(self.error(reason));
    }

    /// Keeps the service from running, because Stead cannot give it this.
    pub fn refuse(&self, what: &str) {
        self.reader.refusals.borrow_mut().push(self.error(format!("Stead cannot reproduce {what}")));
    }

    pub fn is_mapping(&self) -> bool {
        matches!(self.node.value, Value::Map(_))
    }

    pub fn is_list(&self) -> bool {
        matches!(self.node.value, Value::List(_))
    }

    fn child(&self, name: &str, node: &'a Node) -> Self {
        let key = if self.key.is_empty() { name.to_owned() } else { format!("{}.{name}", self.key) };
        Self { reader: self.reader, key, node }
    }

    /// Returns the value of a key, unless it is missing or null.
    pub fn get(&self, name: &str) -> Option<Self> {
        let child = self.child(name, self.node.get(name)?);
        self.reader.seen.borrow_mut().insert(child.key.clone());
        (child.node.value != Value::Null).then_some(child)
    }

    /// Accepts keys that make no difference to what a service does.
    pub fn ignore(&self, names: &[&str]) {
        for name in names {
            self.get(name);
        }
    }

    /// Returns false if the key is missing.
    pub fn is_set(&self, name: &str) -> Result<bool> {
        Ok(self.read(name, Self::flag)? == Some(true))
    }

    /// Returns a path that this value has, as the project's first file would have to write it.
    pub fn resolve(&self, path: &str) -> String {
        self.reader.document.sources[self.node.source].path(path)
    }

    pub fn path(&self) -> Result<String> {
        Ok(self.resolve(&self.text()?))
    }

    pub fn require(&self, name: &str) -> Result<Self> {
        self.get(name).ok_or_else(|| self.error(format!("the key `{name}` is missing")))
    }

    /// Reads the value of a key, if it has one.
    pub fn read<T>(&self, name: &str, read: impl FnOnce(&Self) -> Result<T>) -> Result<Option<T>> {
        self.get(name).as_ref().map(read).transpose()
    }

    /// Warns of each key of this mapping that has not been looked up, except extensions.
    pub fn warn_of_other_keys(&self) {
        for (name, node) in self.node.fields() {
            let child = self.child(name, node);
            if !name.starts_with("x-") && !self.reader.seen.borrow().contains(&child.key) {
                child.warn(format!("`{name}` has no effect"));
            }
        }
    }

    pub fn fields(&self) -> Result<Vec<(&'a str, Self)>> {
        let Value::Map(fields) = &self.node.value else { return Err(self.error("expected a mapping")) };
        check_count(&self.key, "keys", fields.len(), MAX_ENTRIES)?;
        Ok(fields.iter().map(|(name, value)| (name.as_str(), self.child(name, value))).collect())
    }

    /// Returns the items of the list with this key. A single value counts as a list.
    pub fn items(&self, name: &str) -> Result<Vec<Self>> {
        let Some(list) = self.get(name) else { return Ok(Vec::new()) };
        let Value::List(items) = &list.node.value else { return Ok(vec![list]) };
        check_count(&list.key, "entries", items.len(), MAX_ENTRIES)?;
        let item = |(index, node)| Self { reader: self.reader, key: format!("{}[{index}]", list.key), node };
        Ok(items.iter().enumerate().map(item).collect())
    }

    pub fn texts(&self, name: &str) -> Result<Vec<String>> {
        self.items(name)?.iter().map(Self::text).collect()
    }

    pub fn text(&self) -> Result<String> {
        let text = self.node.text().ok_or_else(|| self.error("expected a string"))?;
        self.account(text)?;
        Ok(text.to_owned())
    }

    /// Checks a text that becomes a part of the project.
    pub fn account(&self, text: &str) -> Result<()> {
        self.reader.bytes.set(self.reader.bytes.get() + text.len());
        if self.reader.bytes.get() > MAX_TOTAL_BYTES {
            return Err(
                self.error(format!("the values together exceed the limit of {MAX_TOTAL_BYTES} bytes"))
            );
        }
        match text.contains('\0') {
            true => Err(self.error("the value contains a NUL character")),
            false => Ok(()),
        }
    }

    /// Converts a scalar. `expected` describes the valid ones.
    pub fn convert<T>(&self, expected: &str, convert: impl FnOnce(&str) -> Option<T>) -> Result<T> {
        let text = self.text()?;
        convert(&text).ok_or_else(|| self.error(format!("{text:?} is not {expected}")))
    }

    pub fn number<T: FromStr>(&self) -> Result<T> {
        self.convert("a number in the valid range", |text| text.parse().ok())
    }

    pub fn duration_us(&self) -> Result<u64> {
        self.convert("a duration of at most 24h, such as 1m30s", values::duration_us)
    }

    pub fn flag(&self) -> Result<bool> {
        self.convert("true or false", |text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        })
    }

    /// Reads a command that is a list, or a string that is split into words.
    pub fn command(&self, name: &str) -> Result<Option<Vec<String>>> {
        self.read(name, |command| {
            if command.is_list() {
                return self.texts(name);
            }
            let split = values::split_words(&command.text()?).map_err(|reason| command.error(reason))?;
            if let Some(operator) = split.operator {
                command.warn(format!(
                    "the command ends at `{operator}`, as with Docker, because no shell runs it"
                ));
            }
            Ok(split.words)
        })
    }

    /// Reads a mapping, or a list of `NAME=VALUE`. A name without a value takes that of the variable, if it is set.
    pub fn assignments(&self, name: &str) -> Result<BTreeMap<String, Option<String>>> {
        let mut result = BTreeMap::new();
        let mut assign = |entry: &Self, name: &str, value: Option<String>| {
            if name.is_empty() || name.contains(['=', '\0']) {
                return Err(entry.error(format!("{name:?} is not a valid name")));
            }
            let value = value.or_else(|| self.reader.environment.get(name));
            entry.account(value.as_deref().unwrap_or_default())?;
            result.insert(name.to_owned(), value);
            Ok(())
        };
        if let Some(mapping) = self.get(name).filter(Self::is_mapping) {
            for (name, entry) in mapping.fields()? {
                let value = (entry.node.value != Value::Null).then(|| entry.text()).transpose()?;
                assign(&entry, name, value)?;
            }
        } else {
            for item in self.items(name)? {
                let text = item.text()?;
                match text.split_once('=') {
                    Some((name, value)) => assign(&item, name, Some(value.to_owned()))?,
                    None => assign(&item, &text, None)?,
                }
            }
        }
        Ok(result)
    }
}
