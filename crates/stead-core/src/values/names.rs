//! Validated types for names and MAC addresses.

use crate::{Failure, FailureKind};
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, fmt, str::FromStr};

/// A name or MAC address is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {value:?} {reason}")]
pub struct NameError {
    /// The type of value, such as "cluster name".
    pub kind: &'static str,
    /// The invalid value, truncated.
    pub value: String,
    /// The violated rule, such as "is empty".
    pub reason: Cow<'static, str>,
}

impl Failure for NameError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

fn check_label(what: &'static str, value: &str, max_length: usize) -> Result<(), NameError> {
    let fail_with = |reason| Err(NameError { kind: what, value: value.chars().take(80).collect(), reason });
    let fail = |reason: &'static str| fail_with(reason.into());
    if value.is_empty() {
        return fail("is empty");
    }
    let length = value.chars().count();
    if length > max_length {
        return fail_with(format!("has {length} characters, but the maximum is {max_length}").into());
    }
    if !value.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') {
        return fail("must contain only a-z, 0-9 and '-'");
    }
    if value.starts_with('-') || value.ends_with('-') {
        return fail("must not start or end with '-'");
    }
    if value.bytes().all(|b| b.is_ascii_digit()) {
        return fail("must not consist only of digits");
    }
    Ok(())
}

macro_rules! name {
    ($(#[$doc:meta])* $ty:ident, $what:literal, $longest:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(transparent)]
        pub struct $ty(String);

        impl $ty {
            /// Validates that `value` is a DNS label within the length limit.
            pub fn new(value: impl Into<String>) -> Result<Self, NameError> {
                let value = value.into();
                check_label($what, &value, $longest)?;
                Ok(Self(value))
            }
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $ty {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
        impl FromStr for $ty {
            type Err = NameError;
            fn from_str(s: &str) -> Result<Self, NameError> {
                Self::new(s)
            }
        }
        impl AsRef<str> for $ty {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }
        impl<'de> Deserialize<'de> for $ty {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                Self::new(String::deserialize(d)?).map_err(serde::de::Error::custom)
            }
        }
        impl schemars::JsonSchema for $ty {
            fn schema_name() -> Cow<'static, str> {
                stringify!($ty).into()
            }
            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({
                    "type": "string", "pattern": "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$", "maxLength": $longest
                })
            }
        }
    };
}

name!(
    /// A cluster name: a DNS label of at most 32 characters. It also names the DNS domain, network namespace and
    /// cgroup.
    ClusterName,
    "cluster name",
    32
);
name!(
    /// The name of a cluster's snapshot: a DNS label of at most 48 characters.
    SnapshotName,
    "snapshot name",
    48
);
name!(
    /// A node name: a DNS label of at most 48 characters. It is also the hostname and the engine member name.
    NodeName,
    "node name",
    48
);
name!(
    /// The name of a recipe and its image: a DNS label of at most 48 characters.
    ImageName,
    "image name",
    48
);
name!(
    /// The local name for a remote cluster: a DNS label of at most 63 characters.
    RemoteName,
    "remote name",
    63
);

/// A MAC address, written as `02:00:00:00:00:01`. Hyphens are also accepted as separators.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MacAddress(pub [u8; 6]);

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}
impl fmt::Debug for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
impl FromStr for MacAddress {
    type Err = NameError;
    fn from_str(s: &str) -> Result<Self, NameError> {
        let bad = || NameError {
            kind: "MAC address",
            value: s.chars().take(80).collect(),
            reason: "is not six hexadecimal bytes separated by colons".into(),
        };
        let mut out = [0u8; 6];
        let mut parts = s.split(if s.contains(':') { ':' } else { '-' });
        for byte in &mut out {
            let part = parts.next().filter(|p| p.len() == 2).ok_or_else(bad)?;
            *byte = u8::from_str_radix(part, 16).map_err(|_| bad())?;
        }
        if parts.next().is_some() { Err(bad()) } else { Ok(Self(out)) }
    }
}
impl Serialize for MacAddress {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}
impl<'de> Deserialize<'de> for MacAddress {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
    }
}
impl schemars::JsonSchema for MacAddress {
    fn schema_name() -> Cow<'static, str> {
        "MacAddress".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": "string", "pattern": "^([0-9a-fA-F]{2}:){5}[0-9a-fA-F]{2}$" })
    }
}

/// Returns whether `text` is a valid Debian package, suite or component name.
pub fn is_debian_name(text: &str) -> bool {
    !text.is_empty()
        && !text.starts_with('-')
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.:_~=*/".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn names_follow_dns_labels() {
        assert!(ClusterName::new("demo").is_ok());
        for bad in ["", "-a", "a-", "A", "a.b", "../x", "1234", "a b", &"x".repeat(33)] {
            assert!(ClusterName::new(bad).is_err(), "{bad:?} was accepted");
        }
        let long = ClusterName::new("x".repeat(33)).unwrap_err().to_string();
        assert!(long.ends_with("has 33 characters, but the maximum is 32"), "{long}");
        assert_eq!(
            NodeName::new("a/b").unwrap_err().to_string(),
            "node name \"a/b\" must contain only a-z, 0-9 and '-'"
        );
    }

    #[test]
    fn mac_address_accepts_hyphens() {
        assert_eq!("52-54-00-AB-00-01".parse(), Ok(MacAddress([0x52, 0x54, 0, 0xab, 0, 1])));
        assert!("52-54:00-AB-00-01".parse::<MacAddress>().is_err());
    }

    proptest! {
        #[test]
        fn mac_round_trips(bytes: [u8; 6]) {
            prop_assert_eq!(MacAddress(bytes).to_string().parse::<MacAddress>().unwrap(), MacAddress(bytes));
        }
        #[test]
        fn parsing_never_panics(s in ".{0,40}") {
            let _ = s.parse::<MacAddress>();
            let _ = NodeName::new(s);
        }
    }
}
