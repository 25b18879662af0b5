//! Reads the instance settings that are periods of time.

use jiff::{SignedDuration, Span, SpanRelativeTo};
use stead_core::instance::parse_bool;
use stead_incus::types::Instance;

/// Returns the period that `key` sets, or `None` if it is unset or `false`. The error is a sentence about the setting.
pub fn of(instance: &Instance, key: &str, least: SignedDuration) -> Result<Option<SignedDuration>, String> {
    let text = instance.setting(key).unwrap_or_default().trim();
    if text.is_empty() || parse_bool(text) == Some(false) {
        return Ok(None);
    }
    let span = text.parse::<Span>().ok();
    match span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()) {
        Some(period) if period >= least => Ok(Some(period)),
        Some(_) => Err(format!("{key}={text:.40} is less than {least:#}")),
        None => Err(format!("{key}={text:.40} is not a period such as 90s, 15m, 6h or 1d")),
    }
}

/// Formats a period in whole seconds, such as `1h 5m 3s`.
pub fn show(period: SignedDuration) -> String {
    format!("{:#}", SignedDuration::from_secs(period.as_secs().max(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_needs_a_unit_and_has_a_minimum() {
        let read = |text: &str| {
            let instance =
                Instance { expanded_config: [("key".into(), text.into())].into(), ..Instance::default() };
            of(&instance, "key", SignedDuration::from_mins(1)).map(|period| period.map(|p| p.as_secs()))
        };
        for (text, seconds) in
            [("15m", 900), (" 1h 30m ", 5400), ("1d", 86_400), ("2w", 1_209_600), ("60s", 60)]
        {
            assert_eq!(read(text), Ok(Some(seconds)), "{text}");
        }
        assert_eq!([read(""), read("off")], [Ok(None), Ok(None)]);
        for text in ["15", "true", "59s", "-5m", "1mo", "daily", "99999999999d"] {
            assert!(read(text).is_err_and(|reason| reason.starts_with("key=")), "{text}");
        }
    }
}
