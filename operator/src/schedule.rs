//! Evaluates five-field cron schedules as Kubernetes does. Kubernetes starts the backups; the operator only computes when the
//! next one is due, to detect overdue backups.

use chrono::DateTime;
use croner::Cron;
use croner::parser::CronParser;
use k8s_openapi::jiff::Timestamp;

/// The largest value of each field: minute, hour, day of month, month and day of week.
const FIELD_MAX: [u32; 5] = [59, 23, 31, 12, 6];
/// Indexes of the two day fields.
const DAY_OF_MONTH: usize = 2;
const DAY_OF_WEEK: usize = 4;
/// The maximum step. Any step of 60 or more matches only the first value of its range, so `*/100` is treated as `*/60`.
const STEP_MAX: u32 = 60;

/// An invalid cron schedule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected five fields (minute, hour, day of month, month, day of week), such as \"0 3 * * *\"; {0:?} is not valid"
)]
pub struct ScheduleError(String);

/// Returns the first scheduled time after `after`, in UTC, or `None` if the schedule never matches, as for February 30.
///
/// # Errors
/// Fails with [`ScheduleError`] if the schedule is invalid.
pub fn next(schedule: &str, after: Timestamp) -> Result<Option<Timestamp>, ScheduleError> {
    let cron = parse(schedule).ok_or_else(|| ScheduleError(schedule.to_owned()))?;
    let after = DateTime::from_timestamp(after.as_second(), 0);
    let next = after.and_then(|after| cron.find_next_occurrence(&after, /* is_inclusive */ false).ok());
    Ok(next.and_then(|next| Timestamp::from_second(next.timestamp()).ok()))
}

/// Parses a schedule in the dialect of Kubernetes.
fn parse(schedule: &str) -> Option<Cron> {
    let fields: [&str; 5] = schedule.split_whitespace().collect::<Vec<_>>().try_into().ok()?;
    let normalize_list = |(field, max): (&str, u32)| field.split(',').map(|entry| normalize(entry, max)).collect();
    let fields: Vec<Vec<String>> = fields.into_iter().zip(FIELD_MAX).map(normalize_list).collect::<Option<_>>()?;
    // If either day field contains a wildcard, a date must match both fields (`dom_and_dow`). Otherwise, matching one is enough.
    // `normalize` has rewritten wildcards as `*/1`.
    let has_wildcard = fields[DAY_OF_MONTH].iter().chain(&fields[DAY_OF_WEEK]).any(|entry| entry == "*/1");
    let fields: Vec<String> = fields.iter().map(|entries| entries.join(",")).collect();
    CronParser::builder().dom_and_dow(has_wildcard).build().parse(&fields.join(" ")).ok()
}

/// Rewrites one entry of a field's list as `FIRST-LAST/STEP` or `*/STEP`, which mean the same to `croner` and to Kubernetes.
/// For other forms, the two may disagree: `croner` has extensions such as `L` and `#`, and also accepts 7 for Sunday. `max` is the
/// largest value of the field.
fn normalize(entry: &str, max: u32) -> Option<String> {
    let (range, step) = entry.split_once('/').map_or((entry, None), |(range, step)| (range, Some(step)));
    let normalize_value = |text: &str| match text.parse::<u32>() {
        Ok(number) => (number <= max).then(|| number.to_string()),
        Err(_) if max == FIELD_MAX[DAY_OF_WEEK] && text.eq_ignore_ascii_case("sun") => Some(String::from("0")),
        Err(_) => text.bytes().all(|byte| byte.is_ascii_alphabetic()).then(|| text.to_owned()),
    };
    let range = match range.split_once('-') {
        _ if matches!(range, "*" | "?") => String::from("*"),
        Some((first, last)) => format!("{}-{}", normalize_value(first)?, normalize_value(last)?),
        None if step.is_some() => format!("{}-{max}", normalize_value(range)?),
        None => format!("{0}-{0}", normalize_value(range)?),
    };
    let step: u32 = step.unwrap_or("1").parse().ok()?;
    Some(format!("{range}/{}", step.min(STEP_MAX)))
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
            ("? ? ? ? ?", "2026-01-01T00:00:00.5Z", Some("2026-01-01T00:01:00Z")),
            ("*/100000 * * * *", "2026-01-01T00:00:00Z", Some("2026-01-01T01:00:00Z")),
            ("0 0 * * 1/2", "2026-01-03T00:00:00Z", Some("2026-01-05T00:00:00Z")),
            ("0 0 * * 0-sun", "2026-01-01T00:00:00Z", Some("2026-01-04T00:00:00Z")),
            ("0 0 * jul wed", "2026-01-01T00:00:00Z", Some("2026-07-01T00:00:00Z")),
            ("0 0 */1 * mon", "2026-01-01T00:00:00Z", Some("2026-01-05T00:00:00Z")),
            ("0 0 13 * 5,*", "2026-01-01T00:00:00Z", Some("2026-01-13T00:00:00Z")),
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
            "/5 3 * * *",
            "0 3 L * *",
            "0 3 15W * *",
            "0 3 * * FRIL",
            "0 3 * * 5#2",
            "0 3 * * sat-sun",
        ];
        for text in cases {
            assert!(next(text, Timestamp::UNIX_EPOCH).is_err(), "{text:?}");
        }
    }
}
