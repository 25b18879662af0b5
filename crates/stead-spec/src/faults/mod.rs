//! Faults and their text formats. [`Fault`] is any fault of a cluster, and [`Faults`] are the settings of one direction
//! of a link, which the switch also uses. Injecting them is left to other crates.

mod fault;
mod files;
mod timing;
mod trigger;

pub use fault::{
    Damage, Fault, PodEffect, Process, Reaction, WireFaults, kinds,
    means::{Means, Setting},
    request::{FaultOutcome, FaultRequest, Fired, PodRule, TrafficEffect},
};
pub use files::FilePattern;
pub use timing::{PREPARATION, Timing};
pub use trigger::{Call, CallError, CrashPoint, Moment, Previous, Sign, Watch};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, fmt, str::FromStr, time::Duration};
use stead_core::{Failure, FailureKind};

/// The maximum delay. Use `down` to simulate anything worse.
const MAX_DELAY: Duration = Duration::from_secs(60);
/// The maximum shift of a clock, in microseconds.
const MAX_OFFSET_US: u64 = 10 * 366 * 86_400 * 1_000_000;

/// The faults in one direction of a link. The default is no faults.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Faults {
    /// The delay added to each frame, in microseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub delay_us: u64,
    /// The maximum random amount by which the delay is shortened or lengthened, in microseconds. Jitter can reorder
    /// frames.
    #[serde(skip_serializing_if = "is_default")]
    pub jitter_us: u64,
    /// The percentage of frames to drop.
    #[serde(skip_serializing_if = "is_default")]
    pub loss_percent: f64,
    /// The percentage of frames in which one bit is flipped. Only the links of a cluster support this.
    #[serde(skip_serializing_if = "is_default")]
    pub corrupt_percent: f64,
    /// The percentage of frames to duplicate.
    #[serde(skip_serializing_if = "is_default")]
    pub duplicate_percent: f64,
    /// The percentage of frames to deliver out of order.
    #[serde(skip_serializing_if = "is_default")]
    pub reorder_percent: f64,
    /// The bandwidth limit in bits per second, or 0 for unlimited.
    #[serde(skip_serializing_if = "is_default")]
    pub rate_bits: u64,
    /// Whether all frames are dropped.
    #[serde(skip_serializing_if = "is_default")]
    pub down: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// An update to [`Faults`]. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Change {
    /// Whether to remove all existing faults first.
    pub clear: bool,
    pub delay_us: Option<u64>,
    pub jitter_us: Option<u64>,
    pub loss_percent: Option<f64>,
    pub duplicate_percent: Option<f64>,
    pub reorder_percent: Option<f64>,
    pub rate_bits: Option<u64>,
    pub down: Option<bool>,
}

/// Creates a change that replaces all existing faults.
impl From<Faults> for Change {
    fn from(faults: Faults) -> Self {
        Self {
            clear: true,
            delay_us: Some(faults.delay_us),
            jitter_us: Some(faults.jitter_us),
            loss_percent: Some(faults.loss_percent),
            duplicate_percent: Some(faults.duplicate_percent),
            reorder_percent: Some(faults.reorder_percent),
            rate_bits: Some(faults.rate_bits),
            down: Some(faults.down),
        }
    }
}

/// A fault value is malformed or out of range.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum FaultError {
    #[error("a delay of {} s exceeds the maximum of {} s", .0.as_secs_f64(), MAX_DELAY.as_secs())]
    Delay(Duration),
    #[error("{0}% is not between 0% and 100%")]
    Percent(f64),
    #[error("expected a duration with a unit, such as 300us, 20ms, 1.5s, 10min or 1h")]
    InvalidDuration,
    #[error("expected a percentage, such as 1% or 0.1%")]
    InvalidPercentage,
    #[error("expected a bit rate with a unit, such as 10mbit, 1gbit or 64kbit")]
    InvalidRate,
    #[error("a clock can be shifted by at most ten years")]
    Offset,
}

impl Failure for FaultError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

impl Faults {
    /// Returns the faults with `change` applied. Fails if a resulting value is out of range.
    pub fn changed(self, change: &Change) -> Result<Self, FaultError> {
        let old = if change.clear { Self::default() } else { self };
        let new = Self {
            delay_us: change.delay_us.unwrap_or(old.delay_us),
            jitter_us: change.jitter_us.unwrap_or(old.jitter_us),
            loss_percent: change.loss_percent.unwrap_or(old.loss_percent),
            corrupt_percent: old.corrupt_percent,
            duplicate_percent: change.duplicate_percent.unwrap_or(old.duplicate_percent),
            reorder_percent: change.reorder_percent.unwrap_or(old.reorder_percent),
            rate_bits: change.rate_bits.unwrap_or(old.rate_bits),
            down: change.down.unwrap_or(old.down),
        };
        for delay in [new.delay_us, new.jitter_us].map(Duration::from_micros) {
            if delay > MAX_DELAY {
                return Err(FaultError::Delay(delay));
            }
        }
        for percent in [new.loss_percent, new.corrupt_percent, new.duplicate_percent, new.reorder_percent] {
            if !(0.0..=100.0).contains(&percent) {
                return Err(FaultError::Percent(percent));
            }
        }
        Ok(new)
    }

    /// Merges in the faults of `other`. If both set the same fault, the value from `other` is used.
    pub fn with(self, other: &Self) -> Self {
        fn either<T: Default + PartialEq>(own: T, other: T) -> T {
            if other == T::default() { own } else { other }
        }
        Self {
            delay_us: either(self.delay_us, other.delay_us),
            jitter_us: either(self.jitter_us, other.jitter_us),
            loss_percent: either(self.loss_percent, other.loss_percent),
            corrupt_percent: either(self.corrupt_percent, other.corrupt_percent),
            duplicate_percent: either(self.duplicate_percent, other.duplicate_percent),
            reorder_percent: either(self.reorder_percent, other.reorder_percent),
            rate_bits: either(self.rate_bits, other.rate_bits),
            down: self.down || other.down,
        }
    }

    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether any of the faults can delay frames.
    pub fn delays(&self) -> bool {
        self.delay_us > 0 || self.jitter_us > 0 || self.rate_bits > 0 || self.reorder_percent > 0.0
    }
}

/// Formats the faults as a list such as `delay 20ms, loss 1%`, or as `none`.
impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.down.then(|| "down".to_owned()),
            (self.delay_us > 0).then(|| format!("delay {}", Time(self.delay_us))),
            (self.jitter_us > 0).then(|| format!("jitter {}", Time(self.jitter_us))),
            (self.loss_percent > 0.0).then(|| format!("loss {}%", self.loss_percent)),
            (self.corrupt_percent > 0.0).then(|| format!("corrupt {}%", self.corrupt_percent)),
            (self.duplicate_percent > 0.0).then(|| format!("duplicate {}%", self.duplicate_percent)),
            (self.reorder_percent > 0.0).then(|| format!("reorder {}%", self.reorder_percent)),
            (self.rate_bits > 0).then(|| format!("rate {}", Bitrate(self.rate_bits))),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        f.write_str(if parts.is_empty() { "none" } else { "" })?;
        f.write_str(&parts.join(", "))
    }
}

/// Parses a duration such as `20ms` into microseconds.
pub fn parse_time(text: &str) -> Result<u64, FaultError> {
    let units = [("us", 1.0), ("µs", 1.0), ("ms", 1e3), ("s", 1e6), ("min", 6e7), ("h", 3.6e9)];
    number(&text.to_lowercase(), &units).ok_or(FaultError::InvalidDuration).map(|us| us as u64)
}

/// Parses a duration with an optional sign, such as `-30s`, into microseconds.
fn parse_offset(text: &str) -> Result<i64, FaultError> {
    let (sign, rest) =
        text.strip_prefix('-').map_or((1, text.strip_prefix('+').unwrap_or(text)), |rest| (-1, rest));
    match parse_time(rest)? {
        us @ ..=MAX_OFFSET_US => Ok(sign * us as i64),
        _ => Err(FaultError::Offset),
    }
}

/// Parses a percentage from 0 to 100. The `%` sign is optional.
pub fn parse_percent(text: &str) -> Result<f64, FaultError> {
    let percent = number(text, &[("%", 1.0), ("", 1.0)]).ok_or(FaultError::InvalidPercentage)?;
    if percent > 100.0 { Err(FaultError::Percent(percent)) } else { Ok(percent) }
}

/// Parses a bit rate such as `10mbit` into bits per second.
pub fn parse_rate(text: &str) -> Result<u64, FaultError> {
    let units = [("kbit", 1e3), ("mbit", 1e6), ("gbit", 1e9), ("bit", 1.0)];
    number(&text.to_lowercase(), &units).ok_or(FaultError::InvalidRate).map(|bits| bits as u64)
}

/// Parses a number followed by one of `units`. The unit may be omitted for 0.
fn number(text: &str, units: &[(&str, f64)]) -> Option<f64> {
    if text == "0" {
        return Some(0.0);
    }
    let (digits, unit) = units.iter().find_map(|(name, unit)| Some((text.strip_suffix(name)?, unit)))?;
    let digits = digits.trim_end();
    let is_plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    digits.parse::<f64>().ok().filter(|_| is_plain).map(|n| n * unit)
}

/// Defines a numeric newtype that is serialized as a string with its unit.
macro_rules! quantity {
    ($(#[$doc:meta])* $ty:ident($inner:ty), $parse:path, $example:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, PartialOrd, Default)]
        pub struct $ty(pub $inner);

        impl FromStr for $ty {
            type Err = FaultError;
            fn from_str(text: &str) -> Result<Self, FaultError> {
                $parse(text).map(Self)
            }
        }
        impl Serialize for $ty {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                s.collect_str(self)
            }
        }
        impl<'de> Deserialize<'de> for $ty {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
            }
        }
        impl JsonSchema for $ty {
            fn schema_name() -> Cow<'static, str> {
                stringify!($ty).into()
            }
            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "examples": [$example] })
            }
        }
    };
}

quantity!(
    /// A duration in microseconds, written as `20ms`, `1.5s` or `300us`.
    Time(u64),
    parse_time,
    "20ms"
);
quantity!(
    /// A signed duration in microseconds, written as `-30s` or `2h`.
    Offset(i64),
    parse_offset,
    "-30s"
);
quantity!(
    /// A percentage, written as `1%`.
    Share(f64),
    parse_percent,
    "1%"
);
quantity!(
    /// A rate in bits per second, written as `10mbit`.
    Bitrate(u64),
    parse_rate,
    "10mbit"
);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            us if us > 0 && us.is_multiple_of(1_000_000) => write!(f, "{}s", us / 1_000_000),
            us if us.is_multiple_of(1000) => write!(f, "{}ms", us / 1000),
            us => write!(f, "{us}us"),
        }
    }
}
impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.0 < 0 { '-' } else { '+' }, Time(self.0.unsigned_abs()))
    }
}
impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.0)
    }
}
impl fmt::Display for Bitrate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            bits if bits > 0 && bits.is_multiple_of(1_000_000) => write!(f, "{}mbit", bits / 1_000_000),
            bits if bits > 0 && bits.is_multiple_of(1000) => write!(f, "{}kbit", bits / 1000),
            bits => write!(f, "{bits}bit"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn values_parse_and_format() {
        assert_eq!(parse_time("20ms"), Ok(20_000));
        assert_eq!(parse_time("1.5s"), Ok(1_500_000));
        assert_eq!(parse_time("300us"), Ok(300));
        assert_eq!(parse_time("20 MS"), Ok(20_000));
        assert_eq!(parse_time("2min"), Ok(120_000_000));
        assert_eq!(parse_time("0"), Ok(0));
        assert_eq!(parse_percent("0.5%"), Ok(0.5));
        assert_eq!(parse_percent("3"), Ok(3.0));
        assert_eq!(parse_rate("10mbit"), Ok(10_000_000));
        assert_eq!(parse_rate("2.5Gbit"), Ok(2_500_000_000));
        for bad in ["20", "ms", "-1ms", "1m", "infs", "1e3s", "1..2s", ""] {
            assert_eq!(parse_time(bad), Err(FaultError::InvalidDuration), "{bad}");
        }
        assert_eq!(parse_percent("101%"), Err(FaultError::Percent(101.0)));
        assert!(parse_percent("-1").is_err() && parse_percent("nan").is_err() && parse_rate("10").is_err());
        let faults = Faults { delay_us: 20_000, loss_percent: 0.5, rate_bits: 64_000, ..Faults::default() };
        assert_eq!(faults.to_string(), "delay 20ms, loss 0.5%, rate 64kbit");
        assert_eq!(Faults::default().to_string(), "none");
    }

    #[test]
    fn changes_accumulate_until_cleared() {
        let change = |loss_percent, delay_us| Change { loss_percent, delay_us, ..Change::default() };
        let one = Faults::default().changed(&change(Some(1.0), None)).unwrap();
        let two = one.changed(&change(None, Some(5))).unwrap();
        assert_eq!((two.loss_percent, two.delay_us), (1.0, 5));
        let again = two.changed(&Change { clear: true, down: Some(true), ..Change::default() }).unwrap();
        assert_eq!(again, Faults { down: true, ..Faults::default() });
        assert_eq!(
            two.changed(&change(Some(f64::NAN), None)).unwrap_err().to_string(),
            "NaN% is not between 0% and 100%"
        );
        let long = two.changed(&change(None, Some(u64::MAX)));
        assert!(matches!(long, Err(FaultError::Delay(_))), "{long:?}");
    }

    proptest! {
        /// The cluster record stores these values as text.
        #[test]
        fn values_round_trip_through_text(us in 0u64..1 << 40, bits in 0u64..1 << 40, tenths in 0u32..=1000) {
            prop_assert_eq!(Time(us).to_string().parse::<Time>().unwrap(), Time(us));
            prop_assert_eq!(Bitrate(bits).to_string().parse::<Bitrate>().unwrap(), Bitrate(bits));
            let offset = Offset(us as i64 - bits as i64);
            prop_assert_eq!(offset.to_string().parse::<Offset>().unwrap(), offset);
            let share = Share(f64::from(tenths) / 10.0);
            prop_assert_eq!(share.to_string().parse::<Share>().unwrap(), share);
        }
    }
}
