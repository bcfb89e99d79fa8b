//! The samples of the last five to ten seconds, which every node collects all the time.

use super::messages::{ExpensiveRequests, KeyUsage, Report, Usage};
use super::top_keys::{TopKeys, ranked};
use super::{Observation, REPORTED_KEYS_MAX, expensive};
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::Instant;

/// One in this many requests is sampled.
pub(super) const SAMPLE_RATIO: u64 = 32;
const GENERATION: Duration = Duration::from_secs(5);
/// A key with fewer samples in the whole cluster is not listed, because any key may get that many by chance.
const SAMPLES_MIN: u64 = 3;

/// A node's samples, in two generations.
#[derive(Debug)]
pub(super) struct Recent {
    /// When the current generation started.
    started: Instant,
    /// The current generation, and the one before it.
    generations: [(Usage, TopKeys); 2],
}

/// The busiest keys of a cluster. All figures are estimates for one second.
#[derive(Debug, Default)]
pub struct Busiest {
    /// Number of nodes whose samples are included.
    pub nodes: usize,
    /// All requests.
    pub total: Usage,
    /// In descending order of requests.
    pub keys: Vec<KeyUsage>,
    /// The large and long requests, the most expensive first. These figures are totals of up to a minute.
    pub expensive: Vec<ExpensiveRequests>,
}

impl Recent {
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, generations: Default::default() }
    }

    pub(super) fn add(&mut self, observation: &Observation, now: Instant) {
        self.advance(now);
        let (total, top) = &mut self.generations[0];
        total.add(observation.total());
        observation.shares().for_each(|(key, usage)| top.add(key, usage, 1));
    }

    fn advance(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.started);
        if age >= GENERATION * 2 {
            *self = Self::new(now);
        } else if age >= GENERATION {
            self.generations[1] = std::mem::take(&mut self.generations[0]);
            self.started += GENERATION;
        }
    }

    pub(super) fn report(&mut self, now: Instant) -> Report {
        self.advance(now);
        let [(mut total, current), (previous_total, previous)] =
            self.generations.each_ref().map(|(total, top)| (*total, top));
        total.add(previous_total);
        let mut keys = ranked(current.keys().chain(previous.keys()), Usage::requests);
        keys.truncate(REPORTED_KEYS_MAX);
        let period = GENERATION + now.saturating_duration_since(self.started);
        Report { period_ms: period.as_millis() as u64, total, keys, ..Report::default() }
    }
}

impl Busiest {
    /// Combines the reports of nodes.
    pub(super) fn new(reports: &[Report]) -> Self {
        let samples = ranked(reports.iter().flat_map(|report| report.keys.iter().cloned()), Usage::requests);
        let significant = samples.iter().take_while(|found| found.usage.requests() >= SAMPLES_MIN);
        let significant: HashSet<_> = significant.map(|found| &found.key).collect();
        let mut total = Usage::default();
        let mut rates = Vec::new();
        for report in reports {
            let per_second = |count: u64| count.saturating_mul(SAMPLE_RATIO * 1000) / report.period_ms.max(1);
            total.add(report.total.map(per_second));
            let keys = report.keys.iter().filter(|found| significant.contains(&found.key));
            rates
                .extend(keys.map(|found| KeyUsage { key: found.key.clone(), usage: found.usage.map(per_second) }));
        }
        let expensive = expensive::ranked(reports.iter().flat_map(|report| report.expensive.iter().cloned()));
        Self { nodes: reports.len(), total, keys: ranked(rates.into_iter(), Usage::requests), expensive }
    }
}
