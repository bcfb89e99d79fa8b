//! A node's part of a tracking session, which `HOTKEYS START` begins.

use super::messages::{KeyUsage, Report, Settings, Usage};
use super::top_keys::{TopKeys, ranked};
use super::{Observation, REPORTED_KEYS_MAX};
use std::time::Duration;
use tokio::time::Instant;

const BY_TIME: fn(&Usage) -> u64 = |usage| usage.micros;
const BY_BYTES: fn(&Usage) -> u64 = |usage| usage.bytes;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) settings: Settings,
    started: Instant,
    /// When the session has ended or will end, if that is known.
    ends: Option<Instant>,
    /// All requests, including those that are not sampled.
    total: Usage,
    by_time: TopKeys,
    by_bytes: TopKeys,
}

impl Session {
    pub(super) fn new(settings: Settings, now: Instant) -> Self {
        let ends = settings.duration_seconds.and_then(|seconds| now.checked_add(Duration::from_secs(seconds)));
        let (total, by_time, by_bytes) = Default::default();
        Self { settings, started: now, ends, total, by_time, by_bytes }
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.ends.is_none_or(|ends| now < ends)
    }

    pub(super) fn stop(&mut self, now: Instant) {
        self.ends = Some(self.ends.map_or(now, |ends| ends.min(now)));
    }

    /// Counts a request. The number `random` decides whether its keys are sampled.
    pub(super) fn add(&mut self, observation: &Observation, random: u64) {
        self.total.add(observation.total());
        for (key, usage) in observation.shares().filter(|_| random.is_multiple_of(self.settings.sample_ratio)) {
            if self.settings.tracks_time {
                self.by_time.add(key, usage, BY_TIME(&usage));
            }
            if self.settings.tracks_bytes {
                self.by_bytes.add(key, usage, BY_BYTES(&usage));
            }
        }
    }

    pub(super) fn report(&self, now: Instant) -> Report {
        let heaviest =
            |top: &TopKeys, weight| ranked(top.keys(), weight).into_iter().take(REPORTED_KEYS_MAX).collect();
        Report {
            period_ms: (self.ends.map_or(now, |ends| ends.min(now)) - self.started).as_millis() as u64,
            total: self.total,
            keys: heaviest(&self.by_time, BY_TIME),
            keys_by_bytes: heaviest(&self.by_bytes, BY_BYTES),
            settings: Some(self.settings),
            is_active: self.is_active(now),
            expensive: Vec::new(),
        }
    }
}

/// Combines the reports of the latest session. A node that was unreachable at its start may report an earlier one.
pub(super) fn combine(mut reports: Vec<Report>) -> Option<Report> {
    let settings = reports.iter().filter_map(|report| report.settings).max()?;
    reports.retain(|report| report.settings == Some(settings));
    let mut total = Usage::default();
    reports.iter().for_each(|report| total.add(report.total));
    let sum = |keys: fn(&Report) -> &Vec<KeyUsage>, weight| ranked(reports.iter().flat_map(keys).cloned(), weight);
    Some(Report {
        period_ms: reports.iter().map(|report| report.period_ms).max()?,
        total,
        keys: sum(|report| &report.keys, BY_TIME),
        keys_by_bytes: sum(|report| &report.keys_by_bytes, BY_BYTES),
        settings: Some(settings),
        is_active: reports.iter().any(|report| report.is_active),
        expensive: Vec::new(),
    })
}
