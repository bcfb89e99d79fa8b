//! The rules about the process, the disk and the load of nodes.

use super::wording::{self, counted, names, percent, time};
use super::{Case, SLOW, SLOW_COUNT_MIN, SLOW_SHARE_MIN};
use crate::services::doctor::durations::Distribution;
use annulus_proto::v1::Figures;
use std::time::Duration;

/// A shorter total of stalls is noise.
const STALLED_MIN: Duration = Duration::from_secs(1);
/// The share of its period for which a node must have stalled.
const STALLED_SHARE_MIN: f64 = 0.03;
/// The share of its period for which a node must have been throttled, saturated, or waiting for slow commits.
const TIME_SHARE_MIN: f64 = 0.1;
/// The minimum total time, in addition to [`TIME_SHARE_MIN`]. A node that has just started has a period of only a few seconds, in
/// which one brief delay would exceed that share.
const TIME_MIN: Duration = Duration::from_secs(5);
/// A read from a healthy SSD is faster than this.
const SLOW_DISK_READ: Duration = Duration::from_micros(2500);
/// With this share of the requests, a key is *hot*.
const HOT_SHARE_MIN: f64 = 0.3;
/// A node is *crowded* if its clients send this many times the mean number of requests.
const CROWDED_FACTOR: u64 = 2;

impl Case<'_> {
    pub(super) fn find_silent_nodes(&mut self) {
        let silent = Vec::from_iter(self.evidence.absent.iter().map(String::as_str));
        if !silent.is_empty() {
            self.findings.push(format!(
                "No response from {}. A node that is down, hangs or is cut off delays requests until the others notice it. \
                 Check the pod and its host.",
                wording::list(&silent)
            ));
            self.explained.extend(silent);
        }
    }

    pub(super) fn find_stalls(&mut self) {
        let is_throttled = |node: &Figures| is_sustained(node, Duration::from_micros(node.throttled_micros));
        let stalled = |node: &Figures| Distribution::of(&node.stalls).total();
        let has_stalled = |node: &Figures| {
            stalled(node) >= STALLED_MIN && share_of_period(node, stalled(node)) >= STALLED_SHARE_MIN
        };
        let nodes = self.unexplained(|node| has_stalled(node) || (is_throttled(node) && self.is_store_slow()));
        let Some(worst) = nodes.iter().max_by_key(|node| stalled(node)) else { return };
        let stalls = Distribution::of(&worst.stalls);
        let throttled = Duration::from_micros(worst.throttled_micros);
        let mut finding = format!("The process does not get enough CPU time on {}.", names(&nodes));
        if stalls.count() > 0 {
            let pauses = counted(stalls.count(), "pause");
            finding += &format!(
                " {} did not run for {}, in {pauses} of {} on average.",
                worst.name,
                time(stalls.total()),
                time(stalls.mean())
            );
        }
        finding += &if throttled * 2 > stalls.total() {
            let is_widespread = nodes.len() * 2 > self.evidence.nodes.len();
            let alternative = if is_widespread { ", or scale out" } else { "" };
            format!(
                " Its CPU limit has throttled it for {}. Raise or remove that limit{alternative}.",
                time(throttled)
            )
        } else {
            String::from(
                " A CPU limit is not the cause. If its host is overloaded or is swapping, move the pod to another host.",
            )
        };
        self.explain(&nodes, finding);
    }

    pub(super) fn find_slow_disk_reads(&mut self) {
        let requests_per_node = self.requests.count() as f64 / self.evidence.nodes.len() as f64;
        let nodes = self.unexplained(|node| {
            let slow_reads = Distribution::of(&node.disk_reads).count_above(SLOW_DISK_READ);
            slow_reads >= 2 * SLOW_COUNT_MIN && slow_reads as f64 >= requests_per_node * SLOW_SHARE_MIN
        });
        if nodes.is_empty() || self.requests.count() == 0 {
            return;
        }
        let reads = Distribution::sum(nodes.iter().map(|node| &node.disk_reads));
        let finding = format!(
            "Reads wait for the disk on {}. {} missed the caches, and took {} on average. Give the nodes more memory, or faster volumes.",
            names(&nodes),
            counted(reads.count(), "read"),
            time(reads.mean()),
        );
        self.explain(&nodes, finding);
    }

    pub(super) fn find_compaction_stalls(&mut self) {
        let stalled = |node: &Figures| Duration::from_micros(node.compaction_stall_micros);
        let nodes = self.unexplained(|node| stalled(node) >= STALLED_MIN);
        let Some(longest) = nodes.iter().map(|node| stalled(node)).max() else { return };
        let finding = format!(
            "Writes wait for compactions on {}, for up to {} in total. The disk cannot keep up with the writes. \
             Use volumes with more throughput, or scale out.",
            names(&nodes),
            time(longest),
        );
        self.explain(&nodes, finding);
    }

    pub(super) fn find_slow_syncs(&mut self) {
        // A healthy disk takes long for a large value too.
        let large = self.evidence.expensive.iter().filter(|requests| requests.is_large);
        let large_requests = large.fold(0, |sum: u64, requests| sum.saturating_add(requests.count));
        let nodes = self.unexplained(|node| {
            let commits = Distribution::of(&node.commits);
            let is_often = commits.share_above(SLOW) >= 0.5 || is_sustained(node, commits.total_above(SLOW));
            is_often
                && commits.count_above(SLOW).saturating_sub(large_requests) >= SLOW_COUNT_MIN.max(large_requests)
        });
        if nodes.is_empty() {
            return;
        }
        let commits = Distribution::sum(nodes.iter().map(|node| &node.commits));
        let finding = format!(
            "Syncs to the disk are slow on {}. {} of {} took over {}, and a write waits for a sync on most of its replicas. \
             Check the latency and the IOPS limit of the volumes.",
            names(&nodes),
            percent(commits.share_above(SLOW)),
            counted(commits.count(), "sync"),
            time(SLOW),
        );
        self.explain(&nodes, finding);
    }

    /// Reports the faults that nodes have found in themselves.
    pub(super) fn find_other_symptoms(&mut self) {
        // Ignore a wrong clock. The other nodes' clocks overrule it, so it delays nothing.
        let symptom =
            |node: &Figures| node.symptoms.iter().find(|symptom| symptom.reason != "WrongClock").cloned();
        // Skip saturated nodes, because the load alone may make a node find that it is slow.
        for node in self.unexplained(|node| !is_saturated(node)) {
            if let Some(symptom) = symptom(node) {
                let finding = format!(
                    "{} is sick: {}. Look up the reason {} in the troubleshooting guide.",
                    node.name, symptom.message, symptom.reason
                );
                self.explain(&[node], finding);
            }
        }
    }

    pub(super) fn find_saturation(&mut self) {
        let nodes = self.unexplained(is_saturated);
        let Some(longest_ms) = nodes.iter().map(|node| node.saturated_ms).max().filter(|_| self.is_store_slow())
        else {
            return;
        };
        let requests = |node: &Figures| Distribution::of(&node.requests).count();
        let mean_requests = self.requests.count() / self.evidence.nodes.len() as u64;
        let hot_key = self.evidence.hottest_key.as_ref().filter(|hottest| hottest.share >= HOT_SHARE_MIN);
        let advice = match (hot_key, &nodes[..]) {
            (Some(hot), _) => format!(
                "More nodes would not help, because {} gets {} of the requests. Split that key, or cache it in the application.",
                hot.key.as_ref().map_or_else(|| String::from("one key"), wording::key),
                percent(hot.share),
            ),
            (None, [node]) if requests(node) > mean_requests * CROWDED_FACTOR => format!(
                "Its clients send {} of all requests. Spread their connections over the nodes, as the sidecar does.",
                percent(requests(node) as f64 / self.requests.count() as f64),
            ),
            (None, _) => String::from("Scale out, or give the nodes more CPUs."),
        };
        let finding = format!(
            "The load exceeds the capacity of {}. Requests had to queue during {} of this period. {advice}",
            names(&nodes),
            time(Duration::from_millis(longest_ms)),
        );
        self.explain(&nodes, finding);
    }

    pub(super) fn find_hot_slot(&mut self) {
        let waits = Distribution::sum(self.evidence.nodes.iter().map(|node| &node.lock_waits));
        let hot_key = self.evidence.hottest_key.as_ref().filter(|hottest| hottest.share >= HOT_SHARE_MIN);
        let has_other_cause = !self.findings.is_empty() || self.evidence.nodes.iter().any(is_saturated);
        let has_waits = self.is_store_slow() && waits.count_above(SLOW) >= SLOW_COUNT_MIN;
        if let Some(hot) = hot_key.filter(|_| has_waits && !has_other_cause) {
            self.findings.push(format!(
                "Transactions queue up for one hash slot: {} gets {} of the requests, and {} for a slot took over {}. \
                 Split that key, or use fewer transactions on it.",
                hot.key.as_ref().map_or_else(|| String::from("one key"), wording::key),
                percent(hot.share),
                counted(waits.count_above(SLOW), "wait"),
                time(SLOW),
            ));
        }
    }
}

fn is_saturated(node: &Figures) -> bool {
    is_sustained(node, Duration::from_millis(node.saturated_ms))
}

/// Whether a state that has lasted for `time` in total is more than a brief delay.
fn is_sustained(node: &Figures, time: Duration) -> bool {
    time >= TIME_MIN && share_of_period(node, time) >= TIME_SHARE_MIN
}

fn share_of_period(node: &Figures, time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0 / node.period_ms.max(1) as f64
}
