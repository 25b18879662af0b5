//! The SHA-256 digest that identifies images, layers and other content.

use crate::ParseError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{fmt, path::Path, str::FromStr};

/// A SHA-256 digest, written as `sha256:` followed by 64 hexadecimal digits.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(transparent)]
pub struct Digest(String);

impl Digest {
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        use fmt::Write;
        let mut s = String::with_capacity(71);
        s.push_str("sha256:");
        for b in bytes {
            let _ = write!(s, "{b:02x}");
        }
        Self(s)
    }
    /// Returns the 64 hexadecimal digits without the prefix. The result is safe to use as a file name.
    pub fn hex(&self) -> &str {
        &self.0[7..]
    }
    /// Returns the first 16 bytes of the digest.
    pub fn prefix_bytes(&self) -> [u8; 16] {
        let byte = |at: usize| u8::from_str_radix(&self.hex()[2 * at..2 * at + 2], 16).unwrap_or_default();
        std::array::from_fn(byte)
    }
    /// Returns the digest of a blob in the image store from its file name, or `None` if the file is not a blob.
    pub fn from_blob_path(path: &Path) -> Option<Self> {
        format!("sha256:{}", path.file_name()?.to_str()?).parse().ok()
    }
    /// Returns the first 12 digits, for display.
    pub fn short(&self) -> &str {
        &self.0[7..19]
    }
    /// Returns the full digest, including the `sha256:` prefix.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
impl FromStr for Digest {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        match s.strip_prefix("sha256:") {
            Some(h) if h.len() == 64 && h.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) => {
                Ok(Self(s.to_owned()))
            }
            _ => Err(ParseError(format!(
                "invalid digest {:?}; expected sha256: followed by 64 hexadecimal digits",
                s.chars().take(80).collect::<String>()
            ))),
        }
    }
}
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
impl Serialize for Digest {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&self.0)
    }
}
impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
    }
}
