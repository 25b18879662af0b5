//! Versioning for stored formats: state files, journal entries, image manifests and the records in `user.stead.*` keys.
//!
//! A stored document is JSON, and its top-level `schema` key holds its version. A document without that key has
//! version 1. [`decode`] migrates older versions and rejects newer ones with [`FormatError::Newer`]. A caller that gets
//! this error must not overwrite or delete the document, or treat it as missing.
//!
//! To change a format, either add an optional key, or append a [`Migration`]. Each migration increments the version.
//! `docs/reference/formats.md` lists all formats. File I/O is left to `stead-files`.

use crate::Failure;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};
use std::{error::Error, io};

/// The top-level key that holds a document's version.
pub const VERSION_KEY: &str = "schema";

/// Maximum number of characters of a parser message to include in an error.
const MAX_DETAIL: usize = 200;

/// Converts a document from one version to the next.
pub type Migration = fn(&mut Map<String, Value>);

/// How a document stores its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tag {
    /// [`encode`] adds the key and [`decode`] removes it.
    Added,
    /// The type has its own `schema` field.
    Field,
    /// Like [`Tag::Added`], but version 1 is written without the key.
    Implicit,
}

/// The name, version and migrations of a stored format.
#[derive(Debug, Clone, Copy)]
pub struct Format {
    name: &'static str,
    tag: Tag,
    migrations: &'static [Migration],
}

impl Format {
    /// Declares a format whose documents get a `schema` key when written. `name` is used in error messages.
    pub const fn new(name: &'static str) -> Self {
        Self { name, tag: Tag::Added, migrations: &[] }
    }

    /// Declares a format whose type has its own `schema` field.
    pub const fn with_field(name: &'static str) -> Self {
        Self { tag: Tag::Field, ..Self::new(name) }
    }

    /// Declares a format whose version 1 is written without the `schema` key. Use this for documents that a supervisor,
    /// node or command from an earlier release may read, because those releases reject unknown keys.
    pub const fn implicit(name: &'static str) -> Self {
        Self { tag: Tag::Implicit, ..Self::new(name) }
    }

    /// Sets the migrations. The first converts version 1 to version 2, and so on.
    #[must_use]
    pub const fn migrations(self, migrations: &'static [Migration]) -> Self {
        Self { migrations, ..self }
    }

    /// Returns the format version that this build writes. It is also the newest version that this build can read.
    pub const fn version(&self) -> u32 {
        self.migrations.len() as u32 + 1
    }

    /// Fails if `found` is newer than [`Format::version`].
    pub fn check(&self, found: u64) -> Result<(), NewerFormat> {
        let supported = self.version();
        if found > u64::from(supported) {
            return Err(NewerFormat::Version { format: self.name, found, supported });
        }
        Ok(())
    }

    /// Migrates a document to the current version. Fails if the document is newer than that version. The `schema` key
    /// is removed unless the type has its own `schema` field.
    pub fn upgrade(&self, document: &mut Value) -> Result<(), NewerFormat> {
        let Some(object) = document.as_object_mut() else { return Ok(()) };
        let stated = object.get(VERSION_KEY).and_then(Value::as_u64).filter(|version| *version > 0);
        let found = stated.unwrap_or(1);
        self.check(found)?;
        if stated.is_some() {
            object.shift_remove(VERSION_KEY);
        }
        for migration in self.migrations.iter().skip(found as usize - 1) {
            migration(object);
        }
        if self.tag == Tag::Field {
            object.entry(VERSION_KEY).or_insert(self.version().into());
        }
        Ok(())
    }

    /// Classifies a parse error. An unknown key or enum value means that a later release wrote the document without
    /// changing the version, because keys and enum values are never removed from a format.
    fn error(&self, source: &serde_json::Error) -> FormatError {
        let message = source.to_string();
        let short = |text: &str| text.chars().take(MAX_DETAIL).collect();
        if message.starts_with("unknown field") || message.starts_with("unknown variant") {
            let unknown = message.split(", ").next().unwrap_or_default();
            return NewerFormat::Content { format: self.name, unknown: short(unknown) }.into();
        }
        FormatError::Invalid { format: self.name, detail: short(&message) }
    }
}

/// A type that is stored on disk and must remain readable by later releases.
#[diagnostic::on_unimplemented(
    note = "stored types need a format version: implement `crate::format::Stored`, or wrap a list or string in `Plain`"
)]
pub trait Stored: Serialize + DeserializeOwned {
    const FORMAT: Format;
}

/// A stored string, list or map. Such a value has no place for a version number, so any future version of its format
/// must be an object with a `schema` key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Plain<T>(pub T);

impl<T: Serialize + DeserializeOwned> Stored for Plain<T> {
    const FORMAT: Format = Format::implicit("state file");
}

/// A document was written by a newer release of Stead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NewerFormat {
    /// The document has a newer format version.
    #[error(
        "the {format} was written by a newer Stead (format version {found}, this release reads up to {supported}): upgrade Stead"
    )]
    Version {
        format: &'static str,
        found: u64,
        /// The newest version that this build can read.
        supported: u32,
    },
    /// The document has a key or enum value that this build does not recognize.
    #[error("the {format} was written by a newer Stead ({unknown}): upgrade Stead")]
    Content {
        format: &'static str,
        /// The parser's description, such as ``unknown field `later` ``.
        unknown: String,
    },
}

impl NewerFormat {
    /// Searches an error chain for a `NewerFormat` error, including one that is wrapped in an I/O error.
    pub fn find<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e Self> {
        if let Some(FormatError::Newer(newer)) = error.downcast_ref() {
            return Some(newer);
        }
        let payload = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        error.downcast_ref().or_else(|| match payload {
            Some(payload) => Self::find(payload),
            None => Self::find(error.source()?),
        })
    }
}

impl Failure for NewerFormat {}

/// A stored document cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    /// The document is not valid JSON or does not match the format.
    #[error("invalid {format}: {detail}")]
    Invalid {
        format: &'static str,
        /// The parser's message, truncated.
        detail: String,
    },
}

impl Failure for FormatError {}

impl From<FormatError> for io::Error {
    fn from(error: FormatError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Parses a document of the current or any earlier version.
///
/// # Errors
/// Fails if the document is invalid or was written by a newer release.
pub fn decode<T: Stored>(json: impl AsRef<[u8]>) -> Result<T, FormatError> {
    let mut document: Value = serde_json::from_slice(json.as_ref()).map_err(|e| T::FORMAT.error(&e))?;
    T::FORMAT.upgrade(&mut document)?;
    T::deserialize(&document).map_err(|e| T::FORMAT.error(&e))
}

/// Serializes a value as a document of the current version. Call `to_string()` on the result for compact JSON.
///
/// # Errors
/// Fails if the value cannot be represented in JSON, such as a path that is not UTF-8.
pub fn encode<T: Stored>(value: &T) -> serde_json::Result<Value> {
    let mut document = serde_json::to_value(value)?;
    let version = T::FORMAT.version();
    if let Some(object) = document.as_object_mut()
        && (T::FORMAT.tag != Tag::Implicit || version > 1)
    {
        object.shift_insert(0, VERSION_KEY.to_owned(), version.into());
    }
    Ok(document)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Version 1 had `gib`, version 2 `mib`, and version 3 has `kib`.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Disk {
        kib: u64,
    }

    fn rescale(object: &mut Map<String, Value>, from: &str, to: &str) {
        if let Some(size) = object.shift_remove(from).as_ref().and_then(Value::as_u64) {
            object.insert(to.to_owned(), (size * 1024).into());
        }
    }

    impl Stored for Disk {
        const FORMAT: Format =
            Format::new("disk").migrations(&[|o| rescale(o, "gib", "mib"), |o| rescale(o, "mib", "kib")]);
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct WithField {
        schema: u32,
    }

    impl Stored for WithField {
        const FORMAT: Format = Format::with_field("record");
    }

    #[test]
    fn every_earlier_version_is_migrated() {
        for json in [r#"{"gib":1}"#, r#"{"schema":2,"mib":1024}"#, r#"{"schema":3,"kib":1048576}"#] {
            assert_eq!(decode::<Disk>(json), Ok(Disk { kib: 1 << 20 }), "{json}");
        }
        assert_eq!(encode(&Disk { kib: 1 }).unwrap().to_string(), r#"{"schema":3,"kib":1}"#);
    }

    #[test]
    fn newer_version_or_unknown_key_requires_an_upgrade() {
        let message = |json: &str| decode::<Disk>(json).unwrap_err().to_string();
        assert_eq!(
            message(r#"{"schema":4,"kib":1}"#),
            "the disk was written by a newer Stead (format version 4, this release reads up to 3): upgrade Stead"
        );
        assert_eq!(
            message(r#"{"schema":3,"kib":1,"later":1}"#),
            "the disk was written by a newer Stead (unknown field `later`): upgrade Stead"
        );
        assert!(matches!(decode::<WithField>(r#"{"schema":2}"#), Err(FormatError::Newer(_))));
        assert!(matches!(decode::<Plain<String>>(r#"{"schema":2}"#), Err(FormatError::Newer(_))));
    }

    #[test]
    fn corruption_is_not_reported_as_a_newer_version() {
        for json in ["", "{", "[]", r#"{"schema":3}"#, r#"{"schema":3,"kib":"x"}"#] {
            assert!(matches!(decode::<Disk>(json), Err(FormatError::Invalid { .. })), "{json}");
        }
        let long = format!(r#"{{"schema":3,"kib":"{}"}}"#, "x".repeat(1 << 20));
        assert!(decode::<Disk>(long).unwrap_err().to_string().len() < 300);
    }

    #[test]
    fn fields_and_plain_values_keep_their_shape() {
        assert_eq!(encode(&WithField { schema: 1 }).unwrap().to_string(), r#"{"schema":1}"#);
        assert_eq!(decode::<WithField>(r#"{"schema":1}"#), Ok(WithField { schema: 1 }));
        let map = Plain(std::collections::BTreeMap::from([("schema".to_owned(), "a name".to_owned())]));
        let json = encode(&map).unwrap().to_string();
        assert_eq!(json, r#"{"schema":"a name"}"#);
        assert_eq!(decode(json), Ok(map));
    }

    #[test]
    fn newer_format_is_found_in_an_error_chain() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot read")]
        struct Outer(#[source] io::Error);
        let wrapped = |json: &str| Outer(decode::<Disk>(json).unwrap_err().into());
        assert!(NewerFormat::find(&wrapped(r#"{"schema":9}"#)).is_some());
        assert!(NewerFormat::find(&wrapped("{")).is_none());
    }

    proptest! {
        #[test]
        fn only_later_versions_are_newer(version in prop_oneof![0..6u64, any::<u64>()]) {
            let read = decode::<Disk>(format!(r#"{{"schema":{version},"kib":1}}"#));
            let is_newer = matches!(read, Err(FormatError::Newer(NewerFormat::Version { .. })));
            prop_assert_eq!(is_newer, version > 3);
        }
    }
}
