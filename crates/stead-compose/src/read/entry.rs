//! A value of the compose file together with its key, so that each error and warning names its place.

use super::{
    Surroundings,
    interpolation::{Variables, interpolate},
    values,
};
use serde_json::Value;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};
use stead_core::{
    KeyError,
    redaction::is_secret_variable,
    text::{MAX_ENTRIES, MAX_TEXT_BYTES, check_count},
};

/// The limit for all texts of a project together, after variables have been replaced.
const MAX_TOTAL_BYTES: usize = 4 * MAX_TEXT_BYTES;

pub(super) type Result<T> = std::result::Result<T, KeyError>;

/// The state of reading one file.
pub(super) struct Reader<'a> {
    pub host: &'a dyn Surroundings,
    /// The variables of `.env`, and the project's name.
    pub defaults: RefCell<BTreeMap<String, String>>,
    pub unset: RefCell<BTreeSet<String>>,
    pub warnings: RefCell<Vec<KeyError>>,
    pub test_warnings: RefCell<Vec<KeyError>>,
    pub only_in_tests: RefCell<Vec<KeyError>>,
    pub secrets: RefCell<BTreeSet<String>>,
    /// The keys that have been looked up. Any other has no effect.
    seen: RefCell<BTreeSet<String>>,
    bytes: Cell<usize>,
}

#[derive(Clone)]
pub(super) struct Entry<'a> {
    pub reader: &'a Reader<'a>,
    /// The path from the top of the file, such as `services.db.ports[0]`.
    pub key: String,
    value: &'a Value,
}

impl<'a> Reader<'a> {
    pub fn new(host: &'a dyn Surroundings) -> Self {
        Self {
            host,
            defaults: RefCell::default(),
            unset: RefCell::default(),
            warnings: RefCell::default(),
            test_warnings: RefCell::default(),
            only_in_tests: RefCell::default(),
            secrets: RefCell::default(),
            seen: RefCell::default(),
            bytes: Cell::new(0),
        }
    }

    pub fn top(&'a self, value: &'a Value) -> Entry<'a> {
        Entry { reader: self, key: String::new(), value }
    }
}

impl Variables for Reader<'_> {
    fn get(&self, name: &str) -> Option<String> {
        let value = self.host.variable(name).or_else(|| self.defaults.borrow().get(name).cloned())?;
        if is_secret_variable(name) && !value.is_empty() {
            self.secrets.borrow_mut().insert(value.clone());
        }
        Some(value)
    }

    fn report_unset(&self, name: &str) {
        self.unset.borrow_mut().insert(name.to_owned());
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

    pub fn is_mapping(&self) -> bool {
        self.value.is_object()
    }

    pub fn is_list(&self) -> bool {
        self.value.is_array()
    }

    fn child(&self, name: &str, value: &'a Value) -> Self {
        let key = if self.key.is_empty() { name.to_owned() } else { format!("{}.{name}", self.key) };
        Self { reader: self.reader, key, value }
    }

    /// Returns the value of a key, unless it is missing or null.
    pub fn get(&self, name: &str) -> Option<Self> {
        let child = self.child(name, self.value.get(name)?);
        self.reader.seen.borrow_mut().insert(child.key.clone());
        (!child.value.is_null()).then_some(child)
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
        for (name, value) in self.value.as_object().into_iter().flatten() {
            let child = self.child(name, value);
            if !name.starts_with("x-") && !self.reader.seen.borrow().contains(&child.key) {
                child.warn(format!("`{name}` has no effect"));
            }
        }
    }

    pub fn fields(&self) -> Result<Vec<(&'a str, Self)>> {
        let fields = self.value.as_object().ok_or_else(|| self.error("expected a mapping"))?;
        check_count(&self.key, "keys", fields.len(), MAX_ENTRIES)?;
        Ok(fields.iter().map(|(name, value)| (name.as_str(), self.child(name, value))).collect())
    }

    /// Returns the items of the list with this key. A single value counts as a list.
    pub fn items(&self, name: &str) -> Result<Vec<Self>> {
        let Some(list) = self.get(name) else { return Ok(Vec::new()) };
        let Some(items) = list.value.as_array() else { return Ok(vec![list]) };
        check_count(&list.key, "entries", items.len(), MAX_ENTRIES)?;
        let item =
            |(index, value)| Self { reader: self.reader, key: format!("{}[{index}]", list.key), value };
        Ok(items.iter().enumerate().map(item).collect())
    }

    pub fn texts(&self, name: &str) -> Result<Vec<String>> {
        self.items(name)?.iter().map(Self::text).collect()
    }

    /// Returns a scalar, with its variables replaced.
    pub fn text(&self) -> Result<String> {
        let text = match self.value {
            Value::String(text) => interpolate(text, self.reader).map_err(|reason| self.error(reason))?,
            Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or_default().to_string(),
            Value::Number(_) | Value::Bool(_) => self.value.to_string(),
            Value::Null | Value::Array(_) | Value::Object(_) => return Err(self.error("expected a string")),
        };
        self.account(&text)?;
        Ok(text)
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
            let value = value.or_else(|| self.reader.get(name));
            result.insert(name.to_owned(), value);
            Ok(())
        };
        if let Some(mapping) = self.get(name).filter(Self::is_mapping) {
            for (name, entry) in mapping.fields()? {
                let value = (!entry.value.is_null()).then(|| entry.text()).transpose()?;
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
