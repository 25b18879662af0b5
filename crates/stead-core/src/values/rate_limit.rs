//! Token-bucket rate limits for disks, network interfaces and other devices.

use crate::{Bytes, ParseError};
use serde::{Deserialize, Serialize};

/// The maximum refill period: one hour, in milliseconds.
const MAX_PERIOD_MS: u64 = 3_600_000;

/// A token bucket that holds `amount` tokens and refills completely in `period_ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rate {
    /// The bucket size, in bytes or operations.
    pub amount: u64,
    pub period_ms: u64,
    /// A one-time burst that is allowed before the limit applies.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub burst: u64,
}

fn is_zero(n: &u64) -> bool {
    *n == 0
}

/// The unit of a rate, which determines its text format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RateUnit {
    /// Written as `10MiB/s`.
    Bytes,
    /// Written as `500/s`.
    Operations,
}

impl RateUnit {
    fn read(self, text: &str) -> Option<u64> {
        match self {
            // Reject `10Mb/s`, which could mean bits.
            Self::Bytes if text.trim_end().ends_with('b') && !text.trim_end().ends_with("ib") => None,
            Self::Bytes => text.parse::<Bytes>().ok().map(|bytes| bytes.0),
            Self::Operations => text.parse().ok(),
        }
    }
    fn write(self, amount: u64) -> String {
        match self {
            Self::Bytes => Bytes(amount).to_string(),
            Self::Operations => amount.to_string(),
        }
    }
}

impl Rate {
    /// Parses `AMOUNT[/PERIOD][+BURST]`. The period is `s`, or a number followed by `s` or `ms`, and defaults to one
    /// second. A zero amount is rejected.
    pub fn parse(text: &str, unit: RateUnit) -> Result<Self, ParseError> {
        let bad = || {
            let example = match unit {
                RateUnit::Bytes => "10MiB/s, or 1MiB/100ms+8MiB for an initial burst of 8MiB",
                RateUnit::Operations => "500/s, or 50/100ms+1000 for an initial burst of 1000",
            };
            let text: String = text.chars().take(40).collect();
            ParseError(format!("invalid rate limit {text:?}; expected a value such as {example}"))
        };
        let (rate, burst) = text.split_once('+').map_or((text, None), |(rate, burst)| (rate, Some(burst)));
        let (amount, period) = rate.split_once('/').unwrap_or((rate, "s"));
        let (number, unit_ms) = match (period.strip_suffix("ms"), period.strip_suffix('s')) {
            (Some(number), _) => (number, 1),
            (None, Some(number)) => (number, 1000),
            (None, None) => return Err(bad()),
        };
        let number: u64 = if number.is_empty() { 1 } else { number.parse().map_err(|_| bad())? };
        let period_ms = number.checked_mul(unit_ms).ok_or_else(bad)?;
        let amount = unit.read(amount).ok_or_else(bad)?;
        let burst = burst.map_or(Some(0), |burst| unit.read(burst)).ok_or_else(bad)?;
        let largest = i64::MAX as u64;
        if amount == 0 || amount > largest || burst > largest || !(1..=MAX_PERIOD_MS).contains(&period_ms) {
            return Err(bad());
        }
        Ok(Self { amount, period_ms, burst })
    }

    /// Formats the rate in the syntax that [`Rate::parse`] accepts.
    pub fn text(self, unit: RateUnit) -> String {
        let period = match self.period_ms {
            1000 => "s".to_owned(),
            ms if ms.is_multiple_of(1000) => format!("{}s", ms / 1000),
            ms => format!("{ms}ms"),
        };
        let burst = if self.burst == 0 { String::new() } else { format!("+{}", unit.write(self.burst)) };
        format!("{}/{period}{burst}", unit.write(self.amount))
    }

    /// Returns the average rate per second, with a minimum of 1.
    pub fn per_second(self) -> u64 {
        let second = u128::from(self.amount) * 1000 / u128::from(self.period_ms.max(1));
        u64::try_from(second).unwrap_or(u64::MAX).max(1)
    }
}

/// The rate limits of a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// The bandwidth limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<Rate>,
    /// The limit on disk requests or network packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ops: Option<Rate>,
}

impl Limits {
    /// Returns whether no limit is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parses_amount_period_and_burst() {
        let bytes = |text: &str| Rate::parse(text, RateUnit::Bytes);
        assert_eq!(bytes("10MiB/s"), Ok(Rate { amount: 10 << 20, period_ms: 1000, burst: 0 }));
        assert_eq!(bytes("10MiB"), bytes("10MiB/1000ms"));
        assert_eq!(bytes("1MiB/100ms+8MiB").map(Rate::per_second), Ok(10 << 20));
        assert_eq!(Rate::parse("1/10s", RateUnit::Operations).map(Rate::per_second), Ok(1));
        for bad in ["", "0", "10MiB/0s", "10MiB/h", "10MiB/2h", "x/s", "1/s+x", "1/s/s", "1/9999999s", "-1"] {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn rates_round_trip(amount in 1..=i64::MAX as u64, period_ms in 1..=MAX_PERIOD_MS, burst in 0..=i64::MAX as u64) {
            let rate = Rate { amount, period_ms, burst };
            for unit in [RateUnit::Bytes, RateUnit::Operations] {
                prop_assert_eq!(Rate::parse(&rate.text(unit), unit), Ok(rate));
            }
        }

        #[test]
        fn parsing_never_panics(text in ".{0,40}") {
            let _ = Rate::parse(&text, RateUnit::Bytes);
        }
    }
}
