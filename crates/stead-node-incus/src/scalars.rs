//! Converts preseed scalars to strings exactly as each engine version's `admin init --preseed` does.
//!
//! The rules were measured on LXD 5.0.2, Incus 6.0.4 and Incus 7.0.2. The engines decode YAML into Go values. A string
//! field receives the original text, while an untyped field is parsed as a number or boolean and formatted again.

use serde_json::{Map, Value};
use stead_incus::Dialect;
use stead_spec::preseed::RawScalar;

/// How the scalars in one section are decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decoding {
    /// The text is kept as written.
    Text,
    /// YAML 1.1, with numbers formatted by Go's `%v`.
    Yaml11,
    /// YAML 1.2 plus YAML 1.1's octal numbers. Whole numbers are formatted without an exponent.
    Yaml12,
}

/// How one engine version decodes each section of a preseed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScalarRules {
    /// Server settings.
    server: Decoding,
    /// Settings of pools, networks, projects and profiles.
    config: Decoding,
    /// Settings of devices.
    devices: Decoding,
}

impl ScalarRules {
    /// Returns the rules for an engine version. Incus decodes settings as untyped values since 6.18, and devices since
    /// 6.20.
    pub fn for_engine(dialect: Dialect, version: &str) -> Self {
        use Decoding::{Text, Yaml11, Yaml12};
        let mut numbers = version.split(['.', '-', '~']).map(|n| n.parse::<u32>().unwrap_or(0));
        let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
        match dialect {
            Dialect::Lxd => Self { server: Yaml11, config: Text, devices: Text },
            Dialect::Incus if version >= (6, 20) => Self { server: Yaml12, config: Yaml12, devices: Yaml12 },
            Dialect::Incus if version >= (6, 18) => Self { server: Yaml12, config: Yaml12, devices: Text },
            Dialect::Incus => Self { server: Text, config: Text, devices: Text },
        }
    }

    /// Replaces every scalar in the preseed with the string that the engine would receive.
    pub fn apply(self, mut preseed: Value) -> Value {
        let Value::Object(sections) = &mut preseed else { return preseed };
        for (key, section) in sections.iter_mut() {
            match section {
                Value::Object(settings) if key == "config" => convert_all(settings, self.server),
                Value::Array(objects) => objects.iter_mut().for_each(|thing| self.apply_to_object(thing)),
                _ => {}
            }
        }
        preseed
    }

    fn apply_to_object(self, thing: &mut Value) {
        let Value::Object(fields) = thing else { return };
        for (key, field) in fields.iter_mut() {
            match (key.as_str(), field) {
                ("config", Value::Object(settings)) => convert_all(settings, self.config),
                ("devices", Value::Object(devices)) => {
                    for device in devices.values_mut().filter_map(Value::as_object_mut) {
                        convert_all(device, self.devices);
                    }
                }
                (_, field) => convert(field, Decoding::Text),
            }
        }
    }
}

fn convert_all(settings: &mut Map<String, Value>, decoding: Decoding) {
    settings.values_mut().for_each(|value| convert(value, decoding));
}

/// Converts one scalar. Other values are left unchanged, so that deserialization rejects them with an error that names
/// their key.
fn convert(value: &mut Value, decoding: Decoding) {
    if !value.is_null()
        && let Ok(written) = serde_json::from_value::<RawScalar>(value.clone())
    {
        *value = Value::String(to_engine_string(&written, decoding));
    }
}

fn to_engine_string(written: &RawScalar, decoding: Decoding) -> String {
    let text = written.as_str();
    let read = match (written, decoding) {
        (RawScalar::Text(_), _) | (_, Decoding::Text) => None,
        (RawScalar::Plain(_), _) => parse_scalar(text, decoding),
    };
    match read {
        None => text.to_owned(),
        Some(Scalar::Bool(b)) => b.to_string(),
        Some(Scalar::Int(n)) => n.to_string(),
        Some(Scalar::Float(f)) => match as_integer(f).filter(|_| decoding == Decoding::Yaml12) {
            Some(n) => n.to_string(),
            None => format_like_go(f),
        },
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Scalar {
    Bool(bool),
    Int(i128),
    Float(f64),
}

/// Parses an unquoted scalar as a boolean or number. Dates stay strings: LXD sends them unchanged, and Incus rejects
/// them since 6.18.
fn parse_scalar(text: &str, decoding: Decoding) -> Option<Scalar> {
    let is = |words: &[&str]| {
        let capital = |w: &str| w[..1].to_uppercase() + &w[1..];
        words.iter().any(|w| text == *w || text == capital(w) || text == w.to_uppercase())
    };
    if is(&["true"]) || (decoding == Decoding::Yaml11 && is(&["y", "yes", "on"])) {
        return Some(Scalar::Bool(true));
    }
    if is(&["false"]) || (decoding == Decoding::Yaml11 && is(&["n", "no", "off"])) {
        return Some(Scalar::Bool(false));
    }
    match text {
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => return Some(Scalar::Float(f64::INFINITY)),
        "-.inf" | "-.Inf" | "-.INF" => return Some(Scalar::Float(f64::NEG_INFINITY)),
        ".nan" | ".NaN" | ".NAN" => return Some(Scalar::Float(f64::NAN)),
        _ => {}
    }
    let digits = if text.starts_with('.') { text.to_owned() } else { text.replace('_', "") };
    integer(&digits).map(Scalar::Int).or_else(|| float(&digits).map(Scalar::Float))
}

/// Parses like Go's `strconv.ParseInt` and `ParseUint` with base 0: a prefix selects the base, and a leading `0` means
/// octal.
fn integer(text: &str) -> Option<i128> {
    let (signed, negative, rest) = match text.as_bytes().first()? {
        b'-' => (true, true, &text[1..]),
        b'+' => (true, false, &text[1..]),
        _ => (false, false, text),
    };
    let (base, digits) = match rest.as_bytes() {
        [b'0', b'x' | b'X', _, ..] => (16, &rest[2..]),
        [b'0', b'o' | b'O', _, ..] => (8, &rest[2..]),
        [b'0', b'b' | b'B', _, ..] => (2, &rest[2..]),
        [b'0', _, ..] => (8, &rest[1..]),
        _ => (10, rest),
    };
    // `from_str_radix` would accept a second sign.
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_alphanumeric()) {
        return None;
    }
    let magnitude = i128::from_str_radix(digits, base).ok()?;
    let n = if negative { -magnitude } else { magnitude };
    let largest = if signed { i128::from(i64::MAX) } else { i128::from(u64::MAX) };
    (i128::from(i64::MIN)..=largest).contains(&n).then_some(n)
}

fn float(text: &str) -> Option<f64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let known = unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && unsigned.bytes().all(|b| b.is_ascii_digit() || b".eE+-".contains(&b));
    text.parse::<f64>().ok().filter(|f| known && f.is_finite())
}

/// Returns `f` as an integer if it is whole and fits in an `i64`.
fn as_integer(f: f64) -> Option<i64> {
    let range = -9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0;
    (range.contains(&f) && f.fract() == 0.0).then_some(f as i64)
}

/// Formats like Go's `%v`: the shortest exact digits, with an exponent at 10^6 and above or below 10^-4.
fn format_like_go(f: f64) -> String {
    if f.is_nan() {
        return "NaN".to_owned();
    }
    if f.is_infinite() {
        return if f > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let scientific = format!("{f:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..EXPONENT_FROM).contains(&exponent) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{mantissa}e{sign}{:02}", exponent.abs())
        }
        _ => f.to_string(),
    }
}

/// See [`format_like_go`].
const EXPONENT_FROM: i32 = 6;

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Unquoted text, and the server setting that LXD 5.0.2 and Incus 7.0.2 send for it. Incus 6.0.4 sends the text
    /// unchanged.
    const MEASURED: &[(&str, &str, &str)] = &[
        ("1.50", "1.5", "1.5"),
        ("0755", "493", "493"),
        ("1e3", "1000", "1000"),
        ("yes", "true", "yes"),
        ("0x1F", "31", "31"),
        ("2001-12-14", "2001-12-14", "2001-12-14"),
        ("12345678901234567890", "12345678901234567890", "12345678901234567890"),
        ("123456789012345678901234567890", "1.2345678901234568e+29", "1.2345678901234568e+29"),
        ("on", "true", "on"),
        ("No", "false", "No"),
        ("TRUE", "true", "true"),
        ("0o755", "493", "493"),
        ("0b101", "5", "5"),
        ("1_000", "1000", "1000"),
        (".inf", "+Inf", "+Inf"),
        (".nan", "NaN", "NaN"),
        ("-0", "0", "0"),
        ("+5", "5", "5"),
        ("1.0", "1", "1"),
        ("1e30", "1e+30", "1e+30"),
        ("190:20:30", "190:20:30", "190:20:30"),
        ("y", "true", "y"),
        ("1:2", "1:2", "1:2"),
        ("0.1", "0.1", "0.1"),
        ("123456789.123", "1.23456789123e+08", "1.23456789123e+08"),
        ("1e-7", "1e-07", "1e-07"),
        ("100000000.0", "1e+08", "100000000"),
        ("1e20", "1e+20", "1e+20"),
        ("1e21", "1e+21", "1e+21"),
        ("-9223372036854775809", "-9.223372036854776e+18", "-9223372036854775808"),
        ("9223372036854775808", "9223372036854775808", "9223372036854775808"),
        ("18446744073709551616", "1.8446744073709552e+19", "1.8446744073709552e+19"),
        ("08", "8", "8"),
        ("0.30000000000000004", "0.30000000000000004", "0.30000000000000004"),
        ("00", "0", "0"),
        ("-0x10", "-16", "-16"),
        ("-017", "-15", "-15"),
        ("3.14e+2", "314", "314"),
        (".5", "0.5", "0.5"),
        ("5.", "5", "5"),
        ("1E3", "1000", "1000"),
        ("2001-12-14 21:59:43", "2001-12-14 21:59:43", "2001-12-14 21:59:43"),
        ("-1.5", "-1.5", "-1.5"),
        ("0X1f", "31", "31"),
        ("True", "true", "true"),
        ("OFF", "false", "OFF"),
        ("n", "false", "n"),
        ("1__0", "10", "10"),
        ("-.INF", "-Inf", "-Inf"),
        ("+.inf", "+Inf", "+Inf"),
        ("0b", "0b", "0b"),
        ("0x", "0x", "0x"),
        ("-0b11", "-3", "-3"),
        ("0.", "0", "0"),
        ("1_0.5", "10.5", "10.5"),
        ("0o8", "0o8", "0o8"),
        ("-0o17", "-15", "-15"),
        ("+0x1", "1", "1"),
        ("0x1_F", "31", "31"),
        ("+1.5", "1.5", "1.5"),
        ("1e400", "1e400", "1e400"),
        ("07_7", "63", "63"),
    ];

    #[test]
    fn scalars_match_admin_init() {
        for &(text, lxd, incus7) in MEASURED {
            let server = |dialect, version| {
                let preseed = json!({ "config": { "a": RawScalar::plain(text.into()), "b": text } });
                let settled = ScalarRules::for_engine(dialect, version).apply(preseed);
                assert_eq!(settled["config"]["b"], text, "quoted");
                settled["config"]["a"].as_str().unwrap().to_owned()
            };
            assert_eq!(server(Dialect::Lxd, "5.0.2"), lxd, "{text} to LXD");
            assert_eq!(server(Dialect::Incus, "6.0.4"), text, "{text} to Incus 6.0");
            assert_eq!(server(Dialect::Incus, "7.0.2"), incus7, "{text} to Incus 7");
        }
    }

    #[test]
    fn each_section_has_its_own_rules() {
        let plain = |text: &str| RawScalar::plain(text.into());
        let preseed = json!({
            "config": { "a": plain("010") },
            "profiles": [{
                "name": "p", "description": plain("1.50"), "config": { "a": plain("010"), "b": null },
                "devices": { "root": { "size": plain("010") }, "eth0": null },
            }],
        });
        let sent = |dialect, version| {
            let p = ScalarRules::for_engine(dialect, version).apply(preseed.clone());
            let profile = &p["profiles"][0];
            assert_eq!(profile["description"], "1.50");
            assert_eq!((&profile["config"]["b"], &profile["devices"]["eth0"]), (&Value::Null, &Value::Null));
            [&p["config"]["a"], &profile["config"]["a"], &profile["devices"]["root"]["size"]]
                .map(|v| v.as_str().unwrap().to_owned())
        };
        assert_eq!(sent(Dialect::Lxd, "5.0.2"), ["8", "010", "010"]);
        assert_eq!(sent(Dialect::Incus, "6.0.4"), ["010", "010", "010"]);
        assert_eq!(sent(Dialect::Incus, "6.18"), ["8", "8", "010"]);
        assert_eq!(sent(Dialect::Incus, "7.0.2"), ["8", "8", "8"]);
    }
}
