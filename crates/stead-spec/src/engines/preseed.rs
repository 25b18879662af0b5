//! Parses the user's preseed, which has the format of the engines' `admin init --preseed`.
//!
//! Each scalar is preserved exactly as written. The meaning of a plain scalar such as `1.50` or `yes` depends on the
//! engine and its version (Incus 6.0 keeps the text, while LXD applies YAML 1.1), so the node interprets it later.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_saphyr::Spanned;
use std::collections::BTreeMap;
use stead_core::{
    KeyError,
    engine::EngineKind,
    text::{self, SpecError},
};

/// A preseed scalar as it was written. In JSON, it is stored as a string. A scalar that a YAML parser could read as
/// another type is stored as `{"plain": "1.50"}` instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RawScalar {
    /// A value that every YAML parser treats as a string: quoted, a block scalar or ordinary words.
    Text(String),
    /// An unquoted value that could be a number, a boolean or a date.
    Plain(String),
}

impl RawScalar {
    /// Classifies an unquoted scalar.
    pub fn plain(text: String) -> Self {
        const WORDS: [&str; 9] = ["y", "yes", "on", "true", "n", "no", "off", "false", "~"];
        let number = text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c));
        match number || WORDS.iter().any(|word| text.eq_ignore_ascii_case(word)) {
            true => Self::Plain(text),
            false => Self::Text(text),
        }
    }

    /// Returns the original text.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Text(s) | Self::Plain(s) => s,
        }
    }
}

impl Serialize for RawScalar {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Text(text) => s.serialize_str(text),
            Self::Plain(text) => s.collect_map([("plain", text)]),
        }
    }
}

/// Accepts both serialized forms, as well as JSON numbers and booleans.
impl<'de> Deserialize<'de> for RawScalar {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct V;
        impl<'de> serde::de::Visitor<'de> for V {
            type Value = RawScalar;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a string, number or boolean")
            }
            fn visit_str<E: serde::de::Error>(self, v: &str) -> Result<RawScalar, E> {
                Ok(RawScalar::Text(v.to_owned()))
            }
            fn visit_bool<E: serde::de::Error>(self, v: bool) -> Result<RawScalar, E> {
                Ok(RawScalar::plain(v.to_string()))
            }
            fn visit_u64<E: serde::de::Error>(self, v: u64) -> Result<RawScalar, E> {
                Ok(RawScalar::plain(v.to_string()))
            }
            fn visit_u128<E: serde::de::Error>(self, v: u128) -> Result<RawScalar, E> {
                Ok(RawScalar::plain(v.to_string()))
            }
            fn visit_i64<E: serde::de::Error>(self, v: i64) -> Result<RawScalar, E> {
                Ok(RawScalar::plain(v.to_string()))
            }
            fn visit_i128<E: serde::de::Error>(self, v: i128) -> Result<RawScalar, E> {
                Ok(RawScalar::plain(v.to_string()))
            }
            fn visit_f64<E: serde::de::Error>(self, v: f64) -> Result<RawScalar, E> {
                Ok(RawScalar::plain(v.to_string()))
            }
            fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<RawScalar, A::Error> {
                let other =
                    || serde::de::Error::custom("expected a string, number or boolean, found a mapping");
                let (key, text) = map.next_entry::<String, String>()?.ok_or_else(other)?;
                match key.as_str() {
                    "plain" if map.next_key::<String>()?.is_none() => Ok(RawScalar::Plain(text)),
                    _ => Err(other()),
                }
            }
        }
        d.deserialize_any(V)
    }
}

/// A scalar and its position in the cluster file. The position is used to determine whether the scalar was quoted.
#[derive(Deserialize)]
#[serde(transparent)]
struct SpannedScalar {
    scalar: Spanned<String>,
    #[serde(skip)]
    plain: bool,
}

impl Serialize for SpannedScalar {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let text = self.scalar.value.clone();
        let written = if self.plain { RawScalar::plain(text) } else { RawScalar::Text(text) };
        written.serialize(s)
    }
}

/// Visits all scalars in a value.
trait Scalars {
    fn for_each(&mut self, visit: &mut dyn FnMut(&mut SpannedScalar));
}
impl Scalars for SpannedScalar {
    fn for_each(&mut self, visit: &mut dyn FnMut(&mut SpannedScalar)) {
        visit(self);
    }
}

/// A scalar that is always treated as a string.
#[derive(Deserialize, Serialize)]
#[serde(transparent)]
struct Label<S>(S);
impl<S> Scalars for Label<S> {
    fn for_each(&mut self, _: &mut dyn FnMut(&mut SpannedScalar)) {}
}
/// Scalars in an untyped value are not visited.
impl Scalars for Value {
    fn for_each(&mut self, _: &mut dyn FnMut(&mut SpannedScalar)) {}
}
impl<T: Scalars> Scalars for Option<T> {
    fn for_each(&mut self, visit: &mut dyn FnMut(&mut SpannedScalar)) {
        self.iter_mut().for_each(|v| v.for_each(visit));
    }
}
impl<T: Scalars> Scalars for Vec<T> {
    fn for_each(&mut self, visit: &mut dyn FnMut(&mut SpannedScalar)) {
        self.iter_mut().for_each(|v| v.for_each(visit));
    }
}
impl<T: Scalars> Scalars for BTreeMap<String, T> {
    fn for_each(&mut self, visit: &mut dyn FnMut(&mut SpannedScalar)) {
        self.values_mut().for_each(|v| v.for_each(visit));
    }
}

/// Configuration keys. A `null` value removes a generated key.
type Settings<S> = BTreeMap<String, Option<S>>;

/// Distinguishes an explicit `null`, which removes the generated value, from a missing key.
fn explicit_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    d: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(d).map(Some)
}

macro_rules! parts {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$attribute:meta])* $field:ident: $ty:ty,)* })*) => { $(
        $(#[$doc])*
        #[derive(Deserialize, Serialize)]
        #[serde(deny_unknown_fields, bound(deserialize = "S: Deserialize<'de>"))]
        struct $name<S> {
            $(
                $(#[$attribute])*
                #[serde(default, deserialize_with = "explicit_null", skip_serializing_if = "Option::is_none")]
                $field: Option<Option<$ty>>,
            )*
        }
        impl<S: Scalars> Scalars for $name<S> {
            fn for_each(&mut self, visit: &mut dyn FnMut(&mut SpannedScalar)) {
                $(self.$field.for_each(visit);)*
            }
        }
    )* };
}

parts! {
    /// The structure of a preseed. `S` is the type that scalars are read as.
    struct Preseed {
        config: Settings<S>,
        storage_pools: Vec<Pool<S>>,
        networks: Vec<Network<S>>,
        projects: Vec<Project<S>>,
        profiles: Vec<Profile<S>>,
        /// Accepted for compatibility with the engines' own preseeds, but ignored.
        cluster: Value,
    }
    struct Pool { name: Label<S>, driver: Label<S>, config: Settings<S>, description: Label<S>, }
    struct Network { name: Label<S>, #[serde(rename = "type")] kind: Label<S>, config: Settings<S>, description: Label<S>, project: Label<S>, }
    struct Project { name: Label<S>, config: Settings<S>, description: Label<S>, }
    struct Profile {
        name: Label<S>,
        config: Settings<S>,
        devices: BTreeMap<String, Option<Settings<S>>>,
        description: Label<S>,
        project: Label<S>,
    }
}

/// Validates the structure of a preseed and returns it as JSON. For use with `deserialize_with`.
pub fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Value, D::Error> {
    match Option::<Preseed<RawScalar>>::deserialize(d)? {
        Some(shape) => serde_json::to_value(shape).map_err(serde::de::Error::custom),
        None => Ok(Value::Null),
    }
}

/// Parses the preseed in a cluster or pod file again, preserving how each scalar was written.
pub fn parse_raw(file: &str, yaml: &str) -> Result<Value, SpecError> {
    #[derive(Deserialize)]
    struct Top {
        engine: Engine,
    }
    #[derive(Deserialize)]
    struct Engine {
        preseed: Option<Preseed<SpannedScalar>>,
    }
    let mut shape = text::from_yaml::<Top>(file, yaml)?.engine.preseed;
    shape.for_each(&mut |found| found.plain = is_plain(yaml, found.scalar.defined.span().byte_offset()));
    serde_json::to_value(shape).map_err(|e| SpecError::for_key(file, yaml, "preseed", e.to_string()))
}

/// Known server configuration keys of either engine, used to detect typos. Other versions may have more.
const SERVER_KEYS: [&str; 40] = [
    "acme.agree_tos",
    "acme.domain",
    "acme.email",
    "backups.compression_algorithm",
    "cluster.healing_threshold",
    "cluster.https_address",
    "cluster.images_minimal_replica",
    "cluster.join_token_expiry",
    "cluster.max_standby",
    "cluster.max_voters",
    "cluster.offline_threshold",
    "core.bgp_address",
    "core.bgp_asn",
    "core.bgp_routerid",
    "core.debug_address",
    "core.dns_address",
    "core.https_address",
    "core.https_allowed_credentials",
    "core.https_allowed_headers",
    "core.https_allowed_methods",
    "core.https_allowed_origin",
    "core.https_trusted_proxy",
    "core.metrics_address",
    "core.metrics_authentication",
    "core.proxy_http",
    "core.proxy_https",
    "core.proxy_ignore_hosts",
    "core.remote_token_expiry",
    "core.shutdown_timeout",
    "core.storage_buckets_address",
    "core.trust_ca_certificates",
    "core.trust_password",
    "images.auto_update_cached",
    "images.auto_update_interval",
    "images.compression_algorithm",
    "images.default_architecture",
    "images.remote_cache_expiry",
    "network.ovn.northbound_connection",
    "storage.backups_volume",
    "storage.images_volume",
];

/// Validates a preseed. The error is a key path within the preseed and a message. Version-specific checks are left to
/// the engine.
pub fn check(kind: EngineKind, preseed: &Value) -> Result<(), KeyError> {
    if preseed.is_null() {
        return Ok(());
    }
    if kind.is_none() {
        return Err(KeyError::new(String::new(), "a preseed cannot be used when there is no engine"));
    }
    if kind.has_control_planes() {
        return Err(KeyError::new(
            String::new(),
            "a preseed is for Incus and LXD only; configure Kubernetes in the `kubernetes` section",
        ));
    }
    let settings = preseed.get("config").and_then(Value::as_object);
    for key in settings.iter().flat_map(|c| c.keys()) {
        let near = |known: &&&str| strsim::damerau_levenshtein(known, key) <= 2;
        if key.starts_with("user.") || SERVER_KEYS.contains(&key.as_str()) {
            continue;
        }
        if let Some(known) = SERVER_KEYS.iter().find(near) {
            let path = format!(".config.{key}");
            return Err(KeyError::new(
                path,
                format!("{key:?} is not a server setting; did you mean {known:?}?"),
            ));
        }
        if !key.contains('.') {
            let path = format!(".config.{key}");
            return Err(KeyError::new(
                path,
                format!(
                    "{key:?} is not a server setting; server settings have a prefix, as in core.proxy_http"
                ),
            ));
        }
    }
    for section in ["storage_pools", "networks", "projects", "profiles"] {
        let list = preseed.get(section).and_then(Value::as_array);
        let mut seen = Vec::new();
        for (i, item) in list.into_iter().flatten().enumerate() {
            let fail = |reason: String| Err(KeyError::new(format!(".{section}[{i}]"), reason));
            let text = |key| item.get(key).and_then(Value::as_str);
            let Some(name) = text("name").filter(|n| !n.is_empty()) else {
                return fail("the entry has no name".to_owned());
            };
            if name.contains(['/', '\0', '\n']) || name.starts_with('.') {
                return fail(format!("{name:?} is not a valid name for Incus or LXD"));
            }
            let project = text("project").unwrap_or("default");
            if seen.contains(&(name, project)) {
                return fail(format!("{name} is listed twice"));
            }
            seen.push((name, project));
            // The generated default pool already has a driver.
            if section == "storage_pools" && name != "default" && text("driver").is_none() {
                return fail(format!("storage pool {name} has no driver"));
            }
            let devices = item.get("devices").and_then(Value::as_object);
            for (device, settings) in devices.into_iter().flatten() {
                let generated =
                    section == "profiles" && name == "default" && ["root", "eth0"].contains(&device.as_str());
                if !settings.is_null() && settings.get("type").is_none() && !generated {
                    return fail(format!("device {device} of {name} has no type"));
                }
            }
        }
    }
    Ok(())
}

/// Returns whether the scalar at byte offset `at` is plain: not quoted, not tagged and not a block.
fn is_plain(yaml: &str, at: Option<u64>) -> bool {
    let Some((before, here)) = at.and_then(|at| yaml.split_at_checked(usize::try_from(at).ok()?)) else {
        return false;
    };
    let tagged = before.split_whitespace().rev().map_while(|word| {
        let property = word.rsplit([',', '[', '{', ':']).next().unwrap_or(word);
        property.starts_with(['!', '&']).then_some(property)
    });
    // A block scalar's text starts on the line after its header.
    let header = before.trim_end().lines().last().unwrap_or_default();
    let header = header.split(" #").next().and_then(|line| line.split_whitespace().last());
    let block = header.is_some_and(|word| word.starts_with(['|', '>']));
    !block
        && !here.starts_with(['"', '\'', '|', '>'])
        && !tagged.into_iter().any(|word| word.starts_with('!'))
}
