//! Maintenance windows: the times of day at which moves may start.
//!
//! This module parses ranges such as `22:00-06:00` and evaluates them across daylight saving changes. The caller
//! supplies the current time.

use jiff::{Span, ZonedDateTime, civil::Time};
use std::{fmt, str::FromStr};

/// A daily time range, which may span midnight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    from: Time,
    /// If this is not later than `from`, the window ends on the next day.
    to: Time,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WindowError {
    #[error("expected a range of two times of day, such as 22:00-06:00")]
    Syntax,
    #[error("the window starts and ends at the same time; omit it to allow moves at any time")]
    Empty,
}

/// Whether a window is open, and until when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WindowState {
    Open {
        /// The time at which the window closes, counting adjacent windows as one. Check again at that time, because the
        /// windows may cover the entire day.
        until: ZonedDateTime,
    },
    Closed {
        /// The start of the next window.
        until: ZonedDateTime,
    },
}

impl FromStr for Window {
    type Err = WindowError;
    fn from_str(text: &str) -> Result<Self, WindowError> {
        let (from, to) = text.split_once('-').ok_or(WindowError::Syntax)?;
        let (from, to) = (time(from)?, if to == "24:00" { Time::midnight() } else { time(to)? });
        if from == to { Err(WindowError::Empty) } else { Ok(Self { from, to }) }
    }
}

fn time(text: &str) -> Result<Time, WindowError> {
    let number = |digits: &str| match digits.len() == 2 && digits.bytes().all(|b| b.is_ascii_digit()) {
        true => digits.parse::<i8>().map_err(|_| WindowError::Syntax),
        false => Err(WindowError::Syntax),
    };
    let (hour, minute) = text.split_once(':').ok_or(WindowError::Syntax)?;
    Time::new(number(hour)?, number(minute)?, 0, 0).map_err(|_| WindowError::Syntax)
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.from.strftime("%H:%M"), self.to.strftime("%H:%M"))
    }
}

/// Evaluates `windows` at the time `now`, in the time zone of `now`. Returns `None` if there are no windows.
///
/// When the clocks go forward, a skipped time is shifted forward by the length of the gap. When the clocks go back, a
/// repeated time refers to its first occurrence.
pub fn state_at(windows: &[Window], now: &ZonedDateTime) -> Option<WindowState> {
    let mut spans: Vec<(ZonedDateTime, ZonedDateTime)> = windows
        .iter()
        .flat_map(|w| (-1..=1).filter_map(|days| w.on(now, days)))
        .filter(|(from, to)| from < to)
        .collect();
    spans.sort();
    let inside = |moment: &ZonedDateTime| {
        spans.iter().filter(|(from, to)| from <= moment && moment < to).map(|(_, to)| to).max().cloned()
    };
    if let Some(mut until) = inside(now) {
        while let Some(later) = inside(&until) {
            until = later;
        }
        return Some(WindowState::Open { until });
    }
    // Windows repeat daily, so the next one starts today or tomorrow.
    spans.into_iter().map(|(from, _)| from).find(|from| from > now).map(|until| WindowState::Closed { until })
}

impl Window {
    /// Returns the start and end of this window on the day that is `days` days after `now`. Returns `None` if that date
    /// is out of range.
    fn on(&self, now: &ZonedDateTime, days: i32) -> Option<(ZonedDateTime, ZonedDateTime)> {
        let first = now.date().checked_add(Span::new().days(days)).ok()?;
        let last = if self.to <= self.from { first.tomorrow().ok()? } else { first };
        let zone = now.time_zone();
        let at =
            |date: jiff::civil::Date, time: Time| date.to_datetime(time).to_zoned_datetime(zone.clone()).ok();
        Some((at(first, self.from)?, at(last, self.to)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn windows(texts: &[&str]) -> Vec<Window> {
        texts.iter().map(|t| t.parse().unwrap()).collect()
    }
    /// Describes the window state as "open until …" or "shut until …".
    fn describe(texts: &[&str], now: &str) -> String {
        match state_at(&windows(texts), &now.parse().unwrap()) {
            None => "no window".to_owned(),
            Some(WindowState::Open { until }) => format!("open until {}", until.datetime()),
            Some(WindowState::Closed { until }) => format!("shut until {}", until.datetime()),
        }
    }

    #[test]
    fn over_midnight_and_within_a_day() {
        let night = ["22:00-06:00"];
        let on = |time: &str| describe(&night, &format!("2026-11-21T{time}:00+00:00[UTC]"));
        assert_eq!(on("21:59"), "shut until 2026-11-21T22:00:00");
        assert_eq!(on("22:00"), "open until 2026-11-22T06:00:00");
        assert_eq!(on("00:30"), "open until 2026-11-21T06:00:00");
        assert_eq!(on("06:00"), "shut until 2026-11-21T22:00:00");
        let noon = ["12:00-13:00", "01:00-02:00"];
        assert_eq!(describe(&noon, "2026-11-21T12:59:59+00:00[UTC]"), "open until 2026-11-21T13:00:00");
        assert_eq!(describe(&noon, "2026-11-21T13:00:00+00:00[UTC]"), "shut until 2026-11-22T01:00:00");
        assert_eq!(describe(&[], "2026-11-21T13:00:00+00:00[UTC]"), "no window");
    }

    #[test]
    fn adjacent_windows_merge() {
        let two = ["22:00-24:00", "00:00-06:00"];
        assert_eq!(describe(&two, "2026-11-21T23:00:00+00:00[UTC]"), "open until 2026-11-22T06:00:00");
    }

    #[test]
    fn windows_follow_wall_clock_across_dst() {
        // In Berlin 02:00 becomes 03:00 on 29 March 2026, and 03:00 becomes 02:00 on 25 October.
        let night = ["02:30-04:00"];
        assert_eq!(
            describe(&night, "2026-03-29T01:59:00+01:00[Europe/Berlin]"),
            "shut until 2026-03-29T03:30:00"
        );
        assert_eq!(
            describe(&night, "2026-10-25T02:45:00+01:00[Europe/Berlin]"),
            "open until 2026-10-25T04:00:00"
        );
        let gone = ["02:10-02:50"];
        assert_eq!(
            describe(&gone, "2026-03-29T01:59:00+01:00[Europe/Berlin]"),
            "shut until 2026-03-29T03:10:00"
        );
    }

    #[test]
    fn invalid_windows_are_rejected() {
        for text in
            ["", "22:00", "22:00-", "22-06", "24:00-01:00", "22:00-06:60", "22:00-6:00", "+2:00-06:00"]
        {
            assert_eq!(text.parse::<Window>(), Err(WindowError::Syntax), "{text}");
        }
        assert_eq!("06:00-06:00".parse::<Window>(), Err(WindowError::Empty));
        assert_eq!("00:00-24:00".parse::<Window>(), Err(WindowError::Empty));
        assert_eq!("22:00-06:00".parse::<Window>().unwrap().to_string(), "22:00-06:00");
    }

    proptest! {
        #[test]
        fn state_changes_at_the_reported_time(minutes in proptest::collection::vec((0..1440u32, 0..1440u32), 1..4), s in 0..(400 * 86_400i64)) {
            let clock = |m: u32| format!("{:02}:{:02}", m / 60, m % 60);
            let all: Vec<Window> =
                minutes.iter().filter_map(|(a, b)| format!("{}-{}", clock(*a), clock(*b)).parse().ok()).collect();
            prop_assume!(!all.is_empty());
            let zone = jiff::tz::TimeZone::get("Europe/Berlin").unwrap();
            let now = jiff::Timestamp::from_second(1_770_000_000 + s).unwrap().to_zoned_datetime(zone);
            match state_at(&all, &now).unwrap() {
                WindowState::Closed { until } => {
                    prop_assert!(until > now);
                    let before = state_at(&all, &until.checked_sub(Span::new().seconds(1)).unwrap()).unwrap();
                    let is_shut = matches!(before, WindowState::Closed { .. });
                    prop_assert!(is_shut);
                    let then_open = matches!(state_at(&all, &until).unwrap(), WindowState::Open { .. });
                    prop_assert!(then_open);
                }
                WindowState::Open { until } => {
                    prop_assert!(until > now);
                    let before = state_at(&all, &until.checked_sub(Span::new().seconds(1)).unwrap()).unwrap();
                    let is_open = matches!(before, WindowState::Open { .. });
                    prop_assert!(is_open);
                }
            }
        }
    }
}
