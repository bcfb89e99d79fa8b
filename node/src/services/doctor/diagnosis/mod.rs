//! Finds the causes of slow requests in the figures of all nodes. It is a pure function.
//!
//! Each rule looks for one cause, and says where it is, what shows it, and what to do. One fault changes many figures: a node that
//! stalls also has long round trips and commits, and is saturated. So the rules run from causes to their effects, and a later rule
//! ignores the nodes that an earlier one has explained. If no rule applies, the summary says so, and does not guess.

mod network;
mod nodes;
mod requests;
#[cfg(test)]
mod tests;
mod wording;

pub use wording::printable;

use super::durations::Distribution;
use annulus_proto::v1::Figures;
use annulus_redis::hot_keys::ExpensiveRequests;
use bytes::Bytes;
use network::Links;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;
use wording::{counted, percent, time};

/// A request or a wait above this counts as slow.
const SLOW: Duration = Duration::from_millis(10);
/// The store counts as slow if at least this share of the requests is slow, and at least `SLOW_COUNT_MIN` requests
/// are.
const SLOW_SHARE_MIN: f64 = 0.01;
const SLOW_COUNT_MIN: u64 = 10;
/// Maximum number of findings. Further ones are probably effects of the first.
const FINDINGS_MAX: usize = 6;

/// Everything that is known about the last minute.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    /// The nodes that have reported.
    pub(super) nodes: Vec<Figures>,
    /// The names of the other members.
    pub(super) absent: Vec<String>,
    /// The most expensive first. A key or sender that the reader may not see is empty.
    pub(super) expensive: Vec<ExpensiveRequests>,
    pub(super) hottest_key: Option<HotKey>,
}

/// The key with the most requests.
#[derive(Clone, Debug)]
pub(super) struct HotKey {
    /// `None` if the reader may not see it.
    pub(super) key: Option<Bytes>,
    /// Its share of all requests.
    pub(super) share: f64,
}

/// What has been slow, and why.
#[derive(Debug, Default, Serialize)]
pub struct Diagnosis {
    /// The most important first.
    findings: Vec<String>,
    /// How fast the store has been.
    summary: String,
    /// The names of the nodes that have reported.
    nodes: Vec<String>,
    /// The round trips from each of these nodes to each other one, unless there were none.
    round_trips: Vec<Vec<Option<network::Link>>>,
}

/// The state of one diagnosis.
struct Case<'a> {
    evidence: &'a Evidence,
    /// The requests of all nodes.
    requests: Distribution,
    links: Links<'a>,
    /// The nodes whose delays a finding has explained.
    explained: BTreeSet<&'a str>,
    findings: Vec<String>,
}

pub(super) fn diagnose(evidence: &Evidence) -> Diagnosis {
    let requests = Distribution::sum(evidence.nodes.iter().map(|node| &node.requests));
    let links = Links::new(&evidence.nodes);
    let mut case = Case { evidence, requests, links, explained: BTreeSet::new(), findings: Vec::new() };
    case.find_silent_nodes();
    case.find_stalls();
    case.find_slow_networks();
    case.find_slow_links();
    case.find_slow_disk_reads();
    case.find_compaction_stalls();
    case.find_slow_syncs();
    case.find_large_requests();
    case.find_wide_transactions();
    case.find_other_symptoms();
    case.find_hot_slot();
    case.find_long_requests();
    case.find_saturation();
    case.find_distant_nodes();
    case.find_slow_clients();
    case.findings.truncate(FINDINGS_MAX);
    Diagnosis {
        summary: case.summary(),
        findings: case.findings,
        nodes: evidence.nodes.iter().map(|node| node.name.clone()).collect(),
        round_trips: case.links.matrix(&evidence.nodes),
    }
}

impl<'a> Case<'a> {
    fn is_store_slow(&self) -> bool {
        self.requests.count_above(SLOW) >= SLOW_COUNT_MIN && self.requests.share_above(SLOW) >= SLOW_SHARE_MIN
    }

    /// This is not the opposite of `is_store_slow`. If the share of slow requests is high but their number is
    /// small, the store is neither slow nor fast.
    fn is_store_fast(&self) -> bool {
        self.requests.share_above(SLOW) < SLOW_SHARE_MIN
    }

    /// Returns the nodes that satisfy a condition, and that no finding has explained yet.
    fn unexplained(&self, condition: impl Fn(&Figures) -> bool) -> Vec<&'a Figures> {
        let nodes = self.evidence.nodes.iter();
        nodes.filter(|node| !self.explained.contains(node.name.as_str()) && condition(node)).collect()
    }

    /// Adds a finding that explains the delays of these nodes.
    fn explain(&mut self, nodes: &[&'a Figures], finding: String) {
        self.explained.extend(nodes.iter().map(|node| node.name.as_str()));
        self.findings.push(finding);
    }

    fn summary(&self) -> String {
        let nodes = &self.evidence.nodes;
        let seconds = nodes.iter().map(|node| node.period_ms.div_ceil(1000)).max().unwrap_or(0);
        let served = format!("In the last {seconds} s, {} served", counted(nodes.len() as u64, "node"));
        let requests = counted(self.requests.count(), "request");
        let p99 = time(self.requests.quantile(0.99));
        let slow = percent(self.requests.share_above(SLOW));
        let mut sentences = vec![match self.is_store_fast() {
            _ if self.requests.count() == 0 => format!("{served} no requests."),
            true if self.findings.is_empty() => format!(
                "The store was fast. {served} {requests}, 99% of them within {p99}. {}",
                self.describe_clients()
            ),
            true => format!("{served} {requests}, 99% of them within {p99}."),
            false => format!("{served} {requests}, and {slow} of them took over {}.", time(SLOW)),
        }];
        let moved_bytes = nodes.iter().fold(0, |sum: u64, node| sum.saturating_add(node.moved_bytes));
        if moved_bytes > 0 && !self.is_store_fast() {
            sentences.push(format!(
                "Rebalancing has moved {} meanwhile, which competes with them.",
                wording::size(moved_bytes)
            ));
        }
        if self.findings.is_empty() && !self.is_store_fast() {
            sentences.push(String::from(
                "The figures cannot tell the cause. SLOWLOG GET lists the slow requests of a node.",
            ));
        }
        sentences.join(" ")
    }
}

/// The reply of `LATENCY DOCTOR`.
impl fmt::Display for Diagnosis {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, finding) in (1..).zip(&self.findings) {
            writeln!(formatter, "{number}. {finding}\n")?;
        }
        writeln!(formatter, "{}", self.summary)
    }
}
