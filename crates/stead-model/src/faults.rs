//! Faults of a link, as values and as text. Cluster files, the switch and the links of a cluster's network use the same ones.
//!
//! Does not apply them to frames: that is up to what carries the link.

use crate::{Failure, FailureKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, fmt, str::FromStr, time::Duration};

/// Longer delays are refused: a link that bad is down.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// Faults of one direction of a link. The default has none.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Faults {
    /// Each frame arrives so many microseconds later.
    #[serde(skip_serializing_if = "is_default")]
    pub delay_us: u64,
    /// The delay of each frame differs by up to so many microseconds, up or down. Frames may overtake each other.
    #[serde(skip_serializing_if = "is_default")]
    pub jitter_us: u64,
    /// The share of frames that are lost.
    #[serde(skip_serializing_if = "is_default")]
    pub loss_percent: f64,
    /// The share of frames that arrive twice.
    #[serde(skip_serializing_if = "is_default")]
    pub duplicate_percent: f64,
    /// The share of frames that are overtaken by those behind them.
    #[serde(skip_serializing_if = "is_default")]
    pub reorder_percent: f64,
    /// Bits a second that the link carries; 0 for any number.
    #[serde(skip_serializing_if = "is_default")]
    pub rate_bits: u64,
    /// Nothing arrives.
    #[serde(skip_serializing_if = "is_default")]
    pub down: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A change of a direction's faults. `None` leaves a fault as it is.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Change {
    /// Ends all faults first.
    pub clear: bool,
    /// As [`Faults::delay_us`].
    pub delay_us: Option<u64>,
    /// As [`Faults::jitter_us`].
    pub jitter_us: Option<u64>,
    /// As [`Faults::loss_percent`].
    pub loss_percent: Option<f64>,
    /// As [`Faults::duplicate_percent`].
    pub duplicate_percent: Option<f64>,
    /// As [`Faults::reorder_percent`].
    pub reorder_percent: Option<f64>,
    /// As [`Faults::rate_bits`].
    pub rate_bits: Option<u64>,
    /// As [`Faults::down`].
    pub down: Option<bool>,
}

/// Replaces all faults by these.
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

/// Text that is not a fault, or a fault out of range.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum FaultError {
    /// The delay is too long.
    #[error("a delay of {} s is longer than {} s", .0.as_secs_f64(), MAX_DELAY.as_secs())]
    Delay(Duration),
    /// Not a share.
    #[error("{0}% is not between 0% and 100%")]
    Percent(f64),
    /// Not a time.
    #[error("write a time with its unit, as 20ms, 1.5s or 300us")]
    NoTime,
    /// Not a percentage.
    #[error("write a percentage, as 1% or 0.1%")]
    NoPercentage,
    /// Not a rate.
    #[error("write bits a second with their unit, as 10mbit, 1gbit or 64kbit")]
    NoRate,
}

impl Failure for FaultError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

impl Faults {
    /// The faults after a change.
    ///
    /// # Errors
    /// A value is out of range.
    pub fn changed(self, change: &Change) -> Result<Self, FaultError> {
        let old = if change.clear { Self::default() } else { self };
        let new = Self {
            delay_us: change.delay_us.unwrap_or(old.delay_us),
            jitter_us: change.jitter_us.unwrap_or(old.jitter_us),
            loss_percent: change.loss_percent.unwrap_or(old.loss_percent),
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
        for percent in [new.loss_percent, new.duplicate_percent, new.reorder_percent] {
            if !(0.0..=100.0).contains(&percent) {
                return Err(FaultError::Percent(percent));
            }
        }
        Ok(new)
    }

    /// Adds the faults of `other`, whose values win where both have the same fault.
    pub fn with(self, other: &Self) -> Self {
        fn either<T: Default + PartialEq>(own: T, other: T) -> T {
            if other == T::default() { own } else { other }
        }
        Self {
            delay_us: either(self.delay_us, other.delay_us),
            jitter_us: either(self.jitter_us, other.jitter_us),
            loss_percent: either(self.loss_percent, other.loss_percent),
            duplicate_percent: either(self.duplicate_percent, other.duplicate_percent),
            reorder_percent: either(self.reorder_percent, other.reorder_percent),
            rate_bits: either(self.rate_bits, other.rate_bits),
            down: self.down || other.down,
        }
    }

    /// Whether there are no faults.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Whether frames may arrive later than without faults.
    pub fn delays(&self) -> bool {
        self.delay_us > 0 || self.jitter_us > 0 || self.rate_bits > 0 || self.reorder_percent > 0.0
    }
}

/// `delay 20ms, loss 1%`, or `none`.
impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = [
            self.down.then(|| "down".to_owned()),
            (self.delay_us > 0).then(|| format!("delay {}", Time(self.delay_us))),
            (self.jitter_us > 0).then(|| format!("jitter {}", Time(self.jitter_us))),
            (self.loss_percent > 0.0).then(|| format!("loss {}%", self.loss_percent)),
            (self.duplicate_percent > 0.0).then(|| format!("duplicate {}%", self.duplicate_percent)),
            (self.reorder_percent > 0.0).then(|| format!("reorder {}%", self.reorder_percent)),
            (self.rate_bits > 0).then(|| format!("rate {}", Bitrate(self.rate_bits))),
        ];
        let words: Vec<String> = words.into_iter().flatten().collect();
        f.write_str(if words.is_empty() { "none" } else { "" })?;
        f.write_str(&words.join(", "))
    }
}

/// Parses a time such as `20ms` into microseconds.
///
/// # Errors
/// [`FaultError::NoTime`].
pub fn parse_time(text: &str) -> Result<u64, FaultError> {
    let units = [("us", 1.0), ("µs", 1.0), ("ms", 1e3), ("s", 1e6), ("min", 6e7), ("h", 3.6e9)];
    number(&text.to_lowercase(), &units).ok_or(FaultError::NoTime).map(|us| us as u64)
}

/// Parses a percentage, with or without `%`.
///
/// # Errors
/// [`FaultError::NoPercentage`] or [`FaultError::Percent`].
pub fn parse_percent(text: &str) -> Result<f64, FaultError> {
    let percent = number(text, &[("%", 1.0), ("", 1.0)]).ok_or(FaultError::NoPercentage)?;
    if percent > 100.0 { Err(FaultError::Percent(percent)) } else { Ok(percent) }
}

/// Parses a rate such as `10mbit` into bits a second.
///
/// # Errors
/// [`FaultError::NoRate`].
pub fn parse_rate(text: &str) -> Result<u64, FaultError> {
    let units = [("kbit", 1e3), ("mbit", 1e6), ("gbit", 1e9), ("bit", 1.0)];
    number(&text.to_lowercase(), &units).ok_or(FaultError::NoRate).map(|bits| bits as u64)
}

/// Parses a number with one of these units. 0 needs no unit.
fn number(text: &str, units: &[(&str, f64)]) -> Option<f64> {
    if text == "0" {
        return Some(0.0);
    }
    let (digits, unit) = units.iter().find_map(|(name, unit)| Some((text.strip_suffix(name)?, unit)))?;
    let digits = digits.trim_end();
    let is_plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    digits.parse::<f64>().ok().filter(|_| is_plain).map(|n| n * unit)
}

/// Defines a number that is serialised as text with its unit.
macro_rules! written {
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

written!(
    /// A time in microseconds, written `20ms`, `1.5s` or `300us`.
    Time(u64),
    parse_time,
    "20ms"
);
written!(
    /// A share of frames, written `1%`.
    Share(f64),
    parse_percent,
    "1%"
);
written!(
    /// Bits a second, written `10mbit`.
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
    fn words_are_read_and_shown() {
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
            assert_eq!(parse_time(bad), Err(FaultError::NoTime), "{bad}");
        }
        assert_eq!(parse_percent("101%"), Err(FaultError::Percent(101.0)));
        assert!(parse_percent("-1").is_err() && parse_percent("nan").is_err() && parse_rate("10").is_err());
        let faults = Faults { delay_us: 20_000, loss_percent: 0.5, rate_bits: 64_000, ..Faults::default() };
        assert_eq!(faults.to_string(), "delay 20ms, loss 0.5%, rate 64kbit");
        assert_eq!(Faults::default().to_string(), "none");
    }

    #[test]
    fn changes_add_up_until_they_are_cleared() {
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
        /// A cluster's record keeps these values as text.
        #[test]
        fn written_words_mean_the_same(us in 0u64..1 << 40, bits in 0u64..1 << 40, tenths in 0u32..=1000) {
            prop_assert_eq!(Time(us).to_string().parse::<Time>().unwrap(), Time(us));
            prop_assert_eq!(Bitrate(bits).to_string().parse::<Bitrate>().unwrap(), Bitrate(bits));
            let share = Share(f64::from(tenths) / 10.0);
            prop_assert_eq!(share.to_string().parse::<Share>().unwrap(), share);
        }
    }
}
