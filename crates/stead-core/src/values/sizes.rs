//! Byte sizes, and memory sizes that can also be a percentage of the host's memory.

use crate::{Failure, FailureKind};
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, fmt, str::FromStr};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error(
        "invalid size {0:?}; expected a number with an optional unit (B, KiB, MiB, GiB, TiB, kB, MB, GB, TB)"
    )]
    InvalidSize(String),
    /// A small memory size has no unit, which is probably a mistake.
    #[error("memory size {0:?} has no unit; write {0}MiB for mebibytes or {0}B for bytes")]
    NoUnit(String),
    #[error("invalid percentage {0:?}; expected 1% to 100%")]
    InvalidPercentage(String),
}

impl Failure for SizeError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

/// A size in bytes, written as `512MiB`, `4GiB`, `10GB` or a plain number.
///
/// Units are case-insensitive. `2G` and `2Gi` are binary, as in Docker and Kubernetes, while `2GB` is decimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Bytes(pub u64);

const UNITS: [(&str, u64); 17] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
    ("Ti", 1 << 40),
    ("Gi", 1 << 30),
    ("Mi", 1 << 20),
    ("Ki", 1 << 10),
    ("T", 1 << 40),
    ("G", 1 << 30),
    ("M", 1 << 20),
    ("K", 1 << 10),
    ("B", 1),
];

impl Bytes {
    pub const fn mib(n: u64) -> Self {
        Self(n << 20)
    }
    pub const fn gib(n: u64) -> Self {
        Self(n << 30)
    }
}

impl FromStr for Bytes {
    type Err = SizeError;
    fn from_str(s: &str) -> Result<Self, SizeError> {
        let bad = || SizeError::InvalidSize(s.chars().take(40).collect());
        let text = s.trim();
        let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = match &text[number.len()..] {
            "" => 1,
            name => UNITS.iter().find(|(unit, _)| unit.eq_ignore_ascii_case(name)).ok_or_else(bad)?.1,
        };
        let number = number.trim_end();
        if let Ok(whole) = number.parse::<u64>() {
            return whole.checked_mul(unit).map(Self).ok_or_else(bad);
        }
        if !number.bytes().all(|b| b.is_ascii_digit() || b == b'.') {
            return Err(bad());
        }
        let bytes = number.parse::<f64>().map_err(|_| bad())? * unit as f64;
        if bytes.is_finite() && bytes < u64::MAX as f64 { Ok(Self(bytes as u64)) } else { Err(bad()) }
    }
}
impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, n) in &UNITS[..4] {
            if self.0 != 0 && self.0.is_multiple_of(*n) {
                return write!(f, "{}{unit}", self.0 / n);
            }
        }
        write!(f, "{}", self.0)
    }
}
impl Serialize for Bytes {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}
impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        text_or_number(d, SIZE)?.parse().map_err(serde::de::Error::custom)
    }
}
impl schemars::JsonSchema for Bytes {
    fn schema_name() -> Cow<'static, str> {
        "Bytes".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": ["string", "integer"], "description": "A size in bytes: a number, or a string such as 512MiB, 4GiB or 10GB."
        })
    }
}

/// A machine's memory size: an amount with a unit, or a percentage of the host's memory. In a container, the percentage
/// refers to the cgroup limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Memory {
    Amount(Bytes),
    /// From 1 to 100 percent of the host's memory.
    Percent(u8),
}

impl Memory {
    /// Returns the size on a host with `total` bytes of memory. A percentage is rounded down to a multiple of 1 MiB.
    pub fn resolve(self, total: Bytes) -> Bytes {
        match self {
            Self::Amount(b) => b,
            Self::Percent(p) => Bytes::mib((total.0 >> 20) * u64::from(p) / 100),
        }
    }
    /// Returns the size, unless it is a percentage.
    pub fn amount(self) -> Option<Bytes> {
        match self {
            Self::Amount(b) => Some(b),
            Self::Percent(_) => None,
        }
    }
}
impl FromStr for Memory {
    type Err = SizeError;
    fn from_str(s: &str) -> Result<Self, SizeError> {
        match s.trim().strip_suffix('%') {
            Some(p) => match p.trim().parse() {
                Ok(p @ 1..=100) => Ok(Self::Percent(p)),
                _ => Err(SizeError::InvalidPercentage(s.chars().take(40).collect())),
            },
            None => {
                let amount: Bytes = s.parse()?;
                // A small number such as 2048 probably means MiB, so reject it. Large plain numbers are bytes, and
                // occur in stored cluster records.
                if amount < Bytes::mib(1) && s.trim().ends_with(|c: char| c.is_ascii_digit()) {
                    return Err(SizeError::NoUnit(s.chars().take(40).collect()));
                }
                Ok(Self::Amount(amount))
            }
        }
    }
}
impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Amount(b) => {
                let text = b.to_string();
                let unit = if text.ends_with(|c: char| c.is_ascii_digit()) { "B" } else { "" };
                write!(f, "{text}{unit}")
            }
            Self::Percent(p) => write!(f, "{p}%"),
        }
    }
}
impl Serialize for Memory {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}
impl<'de> Deserialize<'de> for Memory {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        text_or_number(d, SIZE)?.parse().map_err(serde::de::Error::custom)
    }
}
impl schemars::JsonSchema for Memory {
    fn schema_name() -> Cow<'static, str> {
        "Memory".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": ["string", "integer"], "description": "A memory size with a unit, such as 2GiB, or a percentage of the host's memory, such as 25%."
        })
    }
}

/// Describes the expected value in error messages.
const SIZE: &str = "a size such as 512MiB";

/// Deserializes a string or a number as a string. `what` describes the expected value in error messages.
pub fn text_or_number<'de, D: serde::Deserializer<'de>>(
    d: D,
    what: &'static str,
) -> Result<String, D::Error> {
    struct Visitor(&'static str);
    impl serde::de::Visitor<'_> for Visitor {
        type Value = String;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }
        fn visit_str<E: serde::de::Error>(self, v: &str) -> Result<String, E> {
            Ok(v.to_owned())
        }
        fn visit_u64<E: serde::de::Error>(self, v: u64) -> Result<String, E> {
            Ok(v.to_string())
        }
        fn visit_i64<E: serde::de::Error>(self, v: i64) -> Result<String, E> {
            Ok(v.to_string())
        }
        fn visit_f64<E: serde::de::Error>(self, v: f64) -> Result<String, E> {
            Ok(v.to_string())
        }
    }
    d.deserialize_any(Visitor(what))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parses_units() {
        for (text, bytes) in
            [("512MiB", 512 << 20), ("4GiB", 4 << 30), ("10GB", 10_000_000_000), ("7", 7), ("1.5K", 1536)]
        {
            assert_eq!(text.parse::<Bytes>().unwrap().0, bytes, "{text}");
        }
        for text in ["2Gi", "2g", "2G", "2gib", "2 GIB", "2048Mi", "2048m"] {
            assert_eq!(text.parse(), Ok(Bytes::gib(2)), "{text}");
        }
        assert_eq!("2gb".parse(), Ok(Bytes(2_000_000_000)));
        for bad in ["2Gx", "2,5G", "Gi", "", "x", "-1", "1e9GiB", "99999999TiB", "NaN", "inf"] {
            assert!(bad.parse::<Bytes>().is_err(), "{bad:?} was accepted");
        }
        assert_eq!("25%".parse::<Memory>().unwrap().resolve(Bytes::gib(8)), Bytes::gib(2));
        assert!("2048".parse::<Memory>().unwrap_err().to_string().contains("has no unit"));
        // Cluster records store 1GB in this form.
        assert_eq!("1000000000".parse(), Ok(Memory::Amount(Bytes(1_000_000_000))));
        assert_eq!(
            "1.5GB".parse::<Memory>().unwrap().to_string().parse(),
            Ok(Memory::Amount(Bytes(1_500_000_000)))
        );
        for share in ["0%", "101%", "-1%", "%"] {
            assert_eq!(share.parse::<Memory>(), Err(SizeError::InvalidPercentage(share.to_owned())));
        }
    }

    proptest! {
        #[test]
        fn round_trips(n: u64) {
            prop_assert_eq!(Bytes(n).to_string().parse::<Bytes>().unwrap(), Bytes(n));
        }
        #[test]
        fn parsing_never_panics(s in ".{0,30}") {
            let _ = s.parse::<Memory>();
        }
    }
}
