//! Evaluates five-field cron schedules as Kubernetes does. Kubernetes starts the backups; the operator only computes when the
//! next one is due, to detect overdue backups.

use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::civil::Date;
use k8s_openapi::jiff::tz::TimeZone;

/// Maximum number of days to search. February 29 occurs at least once in eight years.
const DAYS_MAX: usize = 8 * 366;
const MONTHS: &str = "janfebmaraprmayjunjulaugsepoctnovdec";
const WEEKDAYS: &str = "sunmontuewedthufrisat";

/// An invalid cron schedule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected five fields (minute, hour, day of month, month, day of week), such as \"0 3 * * *\"; {0:?} is not valid"
)]
pub struct ScheduleError(String);

/// The values that one cron field matches.
#[derive(Clone, Copy)]
struct Field {
    /// A bitmask of the matching values.
    numbers: u64,
    /// Whether the field is `*`. If one of the two day fields is, only the other one restricts the days.
    any: bool,
}

impl Field {
    /// Parses a field. `names` concatenates the three-letter names of the values, starting at `min`.
    fn parse(text: &str, min: u32, max: u32, names: &str) -> Option<Self> {
        let number = |text: &str| {
            let at = (text.len() == 3).then(|| names.find(&text.to_ascii_lowercase())).flatten();
            let named = at.filter(|at| at % 3 == 0).and_then(|at| u32::try_from(at / 3).ok());
            let number = named.map(|at| at + min).or_else(|| text.parse().ok())?;
            (min..=max).contains(&number).then_some(number)
        };
        let mut field = Self { numbers: 0, any: false };
        for part in text.split(',') {
            let (range, step) = part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
            let every: u32 = step.map_or(Some(1), |step| step.parse().ok()).filter(|every| *every > 0)?;
            let (first, last) = match range.split_once('-') {
                _ if matches!(range, "*" | "?") => (min, max),
                Some((first, last)) => (number(first)?, number(last)?),
                None if step.is_some() => (number(range)?, max),
                None => (number(range)?, number(range)?),
            };
            if first > last {
                return None;
            }
            field.any |= matches!(range, "*" | "?") && every == 1;
            (first..=last).step_by(every as usize).for_each(|number| field.numbers |= 1 << number);
        }
        Some(field)
    }

    fn has(self, number: i8) -> bool {
        self.numbers >> number & 1 == 1
    }

    fn all(self) -> impl Iterator<Item = i8> {
        (0..60).filter(move |number| self.has(*number))
    }
}

/// Returns the first scheduled time after `after`, in UTC, or `None` if the schedule never matches, as for February 30.
///
/// # Errors
/// Fails with [`ScheduleError`] if the schedule is invalid.
pub fn next(schedule: &str, after: Timestamp) -> Result<Option<Timestamp>, ScheduleError> {
    let refused = || ScheduleError(schedule.to_owned());
    let fields: Vec<&str> = schedule.split_whitespace().collect();
    let [minute, hour, day, month, weekday] = fields[..] else { return Err(refused()) };
    let minutes = Field::parse(minute, 0, 59, "").ok_or_else(refused)?;
    let hours = Field::parse(hour, 0, 23, "").ok_or_else(refused)?;
    let days = Field::parse(day, 1, 31, "").ok_or_else(refused)?;
    let months = Field::parse(month, 1, 12, MONTHS).ok_or_else(refused)?;
    let weekdays = Field::parse(weekday, 0, 6, WEEKDAYS).ok_or_else(refused)?;
    let is_day = |date: &Date| {
        let (day, weekday) = (days.has(date.day()), weekdays.has(date.weekday().to_sunday_zero_offset()));
        let fits = if days.any || weekdays.any { day && weekday } else { day || weekday };
        fits && months.has(date.month())
    };
    let today = after.to_zoned(TimeZone::UTC).date();
    let dates = std::iter::successors(Some(today), |date| date.tomorrow().ok()).take(DAYS_MAX);
    let times = dates.filter(is_day).flat_map(|date| {
        let of_hour = move |hour| minutes.all().map(move |minute| date.at(hour, minute, 0, 0));
        hours.all().flat_map(of_hour)
    });
    let times = times.filter_map(|time| time.to_zoned(TimeZone::UTC).ok()).map(|time| time.timestamp());
    Ok(times.into_iter().find(|time| *time > after))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn next_returns_the_first_later_scheduled_time() {
        let cases = [
            ("0 3 * * *", "2026-02-28T03:00:00Z", Some("2026-03-01T03:00:00Z")),
            ("0 3 * * *", "2026-02-28T02:59:59Z", Some("2026-02-28T03:00:00Z")),
            ("*/15 * * * *", "2026-01-01T00:16:00Z", Some("2026-01-01T00:30:00Z")),
            ("50/5 22-23 * * ?", "2026-01-01T22:56:00Z", Some("2026-01-01T23:50:00Z")),
            ("30 1 * * SUN", "2026-01-01T00:00:00Z", Some("2026-01-04T01:30:00Z")),
            ("0 0 1,15 feb-Apr *", "2026-01-01T00:00:00Z", Some("2026-02-01T00:00:00Z")),
            ("0 0 13 * 5", "2026-01-01T00:00:00Z", Some("2026-01-02T00:00:00Z")),
            ("0 0 */2 * 5", "2026-01-01T00:00:00Z", Some("2026-01-02T00:00:00Z")),
            ("0 0 * * 5", "2026-01-02T00:00:00Z", Some("2026-01-09T00:00:00Z")),
            ("0 0 29 2 *", "2096-03-01T00:00:00Z", Some("2104-02-29T00:00:00Z")),
            ("0 0 30 2 *", "2026-01-01T00:00:00Z", None),
        ];
        for (schedule, after, expected) in cases {
            let expected = expected.map(|time| time.parse::<Timestamp>().unwrap());
            assert_eq!(next(schedule, after.parse().unwrap()), Ok(expected), "{schedule} after {after}");
        }
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        let cases = [
            "",
            "daily",
            "@daily",
            "0 3 * *",
            "0 3 * * * UTC",
            "60 3 * * *",
            "0 24 * * *",
            "0 3 0 * *",
            "0 3 * 13 *",
            "0 3 * * 7",
            "0 3 * anf *",
            "5-1 3 * * *",
            "*/0 3 * * *",
            "1, 3 * * *",
            "- - - - -",
            "a b c d e",
        ];
        for text in cases {
            assert!(next(text, Timestamp::UNIX_EPOCH).is_err(), "{text:?}");
        }
    }
}
