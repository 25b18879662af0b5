//! The merged files, in which each value knows the file and the key that it comes from.

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, SeqAccess, Visitor},
};
use std::{
    fmt,
    path::{Path, PathBuf},
};
use stead_core::{KeyError, SpecError, text::Tagged};

#[derive(Debug, PartialEq)]
pub(crate) struct Document {
    pub top: Node,
    /// The first is the file that the user has named.
    pub sources: Vec<Source>,
    /// The names of the override files.
    pub overrides: Vec<String>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Source {
    pub name: String,
    pub text: String,
    /// Where its relative paths start, seen from the first file. Empty for that file's directory.
    pub directory: PathBuf,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Node {
    pub value: Value,
    pub tag: Option<Tag>,
    /// An index of [`Document::sources`].
    pub source: usize,
    /// The path in that source.
    pub key: String,
}

/// The variables of a text have been replaced.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Null,
    Text(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tag {
    /// Removes the key.
    Reset,
    /// Replaces the earlier value instead of merging with it.
    Override,
}

impl Document {
    pub fn locate(&self, KeyError { key, reason }: KeyError) -> SpecError {
        let (mut node, mut rest) = (&self.top, key.as_str());
        while let Some((child, after)) = node.step(rest) {
            (node, rest) = (child, after);
        }
        // The top of the merged files is that of the first file.
        let Source { name, text, .. } = &self.sources[node.source];
        SpecError::for_key(
            name,
            if key.is_empty() { "" } else { text },
            &format!("{}{rest}", node.key),
            reason,
        )
    }
}

impl Source {
    /// Returns a path of this file as the first file would have to write it.
    pub fn path(&self, path: &str) -> String {
        match self.directory.as_os_str().is_empty() || path.starts_with('~') {
            true => path.to_owned(),
            false => self.directory.join(Path::new(path)).components().as_path().display().to_string(),
        }
    }
}

impl Node {
    /// Returns a value with the same origin.
    pub fn with(&self, value: Value) -> Self {
        Self { value, tag: None, source: self.source, key: self.key.clone() }
    }

    pub fn text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    pub fn fields(&self) -> &[(String, Self)] {
        if let Value::Map(fields) = &self.value { fields } else { &[] }
    }

    pub fn get(&self, name: &str) -> Option<&Self> {
        self.fields().iter().find(|(own, _)| own == name).map(|(_, node)| node)
    }

    pub fn get_mut(&mut self, name: &str) -> Option<&mut Self> {
        let Value::Map(fields) = &mut self.value else { return None };
        fields.iter_mut().find(|(own, _)| own == name).map(|(_, node)| node)
    }

    pub fn remove(&mut self, name: &str) -> Option<Self> {
        let Value::Map(fields) = &mut self.value else { return None };
        Some(fields.remove(fields.iter().position(|(own, _)| own == name)?).1)
    }

    /// A single value counts as a list, and null as an empty one.
    pub fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            Value::Null => &[],
            Value::Text(_) | Value::Map(_) => std::slice::from_ref(self),
        }
    }

    /// Returns roughly the memory that the value takes.
    pub fn bytes(&self) -> usize {
        let inner = match &self.value {
            Value::Null => 0,
            Value::Text(text) => text.len(),
            Value::List(items) => items.iter().map(Self::bytes).sum(),
            Value::Map(fields) => fields.iter().map(|(_, node)| node.bytes()).sum(),
        };
        size_of::<Self>() + self.key.len() + inner
    }

    /// Returns the child at which a path starts, and the rest of the path. Names can contain dots.
    fn step<'k>(&self, path: &'k str) -> Option<(&Self, &'k str)> {
        if let (Some(indexed), Value::List(items)) = (path.strip_prefix('['), &self.value) {
            let (index, rest) = indexed.split_once(']')?;
            return Some((items.get(index.parse::<usize>().ok()?)?, rest));
        }
        let path = path.strip_prefix('.').unwrap_or(path);
        let found =
            self.fields().iter().filter_map(|(name, node)| Some((node, path.strip_prefix(name.as_str())?)));
        found
            .filter(|(_, rest)| rest.is_empty() || rest.starts_with(['.', '[']))
            .min_by_key(|(_, rest)| rest.len())
    }
}

/// One file as it was parsed.
pub(super) enum Raw {
    Null,
    Text(String),
    List(Vec<Tagged<Raw>>),
    Map(Vec<(String, Tagged<Raw>)>),
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

macro_rules! visit_scalars {
    ($($method:ident($ty:ty))+) => {$(
        fn $method<E: Error>(self, value: $ty) -> Result<Raw, E> {
            Ok(Raw::Text(value.to_string()))
        }
    )+};
}

impl<'de> Visitor<'de> for RawVisitor {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    visit_scalars! {
        visit_bool(bool) visit_i64(i64) visit_i128(i128) visit_u64(u64) visit_u128(u128) visit_f64(f64) visit_str(&str)
    }

    fn visit_unit<E: Error>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Raw, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Raw::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Raw, A::Error> {
        std::iter::from_fn(|| fields.next_entry().transpose()).collect::<Result<_, _>>().map(Raw::Map)
    }
}
