//! The settings of an archiver.

use crate::encryption::Recipient;
use crate::lineage::Lineage;
use std::ops::RangeInclusive;
use std::time::Duration;

pub(super) use annulus_redis::config::WRITE_LIFETIME;

/// A departing node waits a minute for its log to be archived, which takes two rounds.
pub(super) const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(30);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

/// Options for an archiver.
#[derive(Clone, Debug)]
pub struct Options {
    /// Interval between rounds.
    pub interval: Duration,
    /// How long recovery points are retained.
    pub keep: Duration,
    /// Age of the newest base at which another one starts, even if little has changed.
    pub base_age_max: Duration,
    /// Number of parallel workers that copy a base, and of those that copy changes.
    pub workers: usize,
    /// Maximum read rate of each worker. `None` uses the ring's rate limit for copying data between nodes.
    pub bytes_per_second: Option<u64>,
    /// Whether nodes briefly hold back writes in each round, which makes its recovery point causally consistent.
    pub holds_writes: bool,
    /// The public key to encrypt for, or `None` for no encryption.
    pub recipient: Option<Recipient>,
    /// Where the cluster's data came from, if that is known.
    pub lineage: Option<Lineage>,
    /// When the cluster lost data, if no administrator has confirmed that yet. In milliseconds since the Unix epoch.
    pub lost_ms: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(5),
            keep: WEEK,
            base_age_max: WEEK,
            workers: 4,
            bytes_per_second: None,
            holds_writes: true,
            recipient: None,
            lineage: None,
            lost_ms: None,
        }
    }
}

impl Options {
    pub(super) fn encrypted_for(&self) -> Option<String> {
        self.recipient.map(|recipient| recipient.to_string())
    }
}

/// Parses an interval between rounds, such as `5s`.
///
/// # Errors
/// Fails if the text is not a duration, or is out of range.
pub fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(text).ok().filter(|interval| INTERVALS.contains(interval));
    interval.ok_or_else(|| String::from("expected a duration from 100ms to 30s"))
}

/// Parses a time in RFC 3339 format, and returns it in milliseconds since the Unix epoch.
///
/// # Errors
/// Fails if the text is not such a time, for example because it has no time zone.
pub fn parse_time_ms(text: &str) -> Result<u64, String> {
    let time = chrono::DateTime::parse_from_rfc3339(text).ok();
    time.and_then(|time| u64::try_from(time.timestamp_millis()).ok())
        .ok_or_else(|| String::from("expected a time such as 2026-03-01T12:00:00Z or 2026-03-01T13:00:00+01:00"))
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
