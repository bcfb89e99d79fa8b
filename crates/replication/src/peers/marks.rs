//! Collects the samples from which [`dynamo::slowness`] marks slow peers, and sends the pings that it asks for.

use super::{Peer, Peers};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Request, request::Operation};
use dynamo::fitness::has_quorums;
use dynamo::preference::MemberIndex;
use dynamo::ranking::Marks;
use dynamo::slowness::{OwnSample, Slowness};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Interval at which an active node measures how late its timers are.
const TIMER_INTERVAL: Duration = Duration::from_millis(10);
/// Timers are late by up to this much because of rounding.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);
/// Interval between the pings to a peer that is being checked, unless it has sent something meanwhile.
const PING_INTERVAL: Duration = Duration::from_millis(30);

/// The part of the [monitor](Peers::monitor) that looks for slow peers.
#[derive(Default)]
pub(super) struct Marker {
    slowness: Slowness,
    /// Whether this node measures its timers and stalls in this interval. An idle node does not, so that it can sleep.
    is_active: bool,
    /// The longest time by which a timer was late in this interval.
    lateness: Duration,
}

impl Marker {
    /// Waits for the end of an interval. Meanwhile, an active node measures its timers and sends pings.
    ///
    /// Returns how late the first timer after `probe` has fired. If that timer was already overdue at `probe`, only the rest of its
    /// delay counts.
    pub(super) async fn watch_until(&mut self, peers: &Peers, probe: Instant, end: Instant) -> Duration {
        let checked = Vec::from_iter(self.slowness.peers_to_check().filter_map(|member| peers.by_index(member)));
        peers.stalls.set_running(self.is_active);
        if !checked.is_empty() {
            peers.all().iter().for_each(|peer| peer.ping_if_silent_for(PING_INTERVAL));
        }
        let mut next_ping = Instant::now() + PING_INTERVAL;
        let mut probed_lateness = None;
        loop {
            let due = if self.is_active { end.min(Instant::now() + TIMER_INTERVAL) } else { end };
            sleep_until(due).await;
            let now = Instant::now();
            self.lateness = self.lateness.max((now - due).saturating_sub(TIMER_RESOLUTION));
            if now >= probe {
                let lateness = *probed_lateness.get_or_insert(now - due.max(probe));
                if now >= end {
                    return lateness;
                }
            }
            if now >= next_ping {
                checked.iter().for_each(|peer| peer.ping_if_silent_for(PING_INTERVAL / 2));
                next_ping = now + PING_INTERVAL;
            }
        }
    }

    /// Judges the interval that has ended. `commit` is the duration of its last commit.
    pub(super) fn judge(&mut self, peers: &Peers, now: Duration, commit: Option<Duration>) {
        let sample = |peer: &Arc<Peer>| {
            let is_up = peer.is_up();
            (peer.index, peer.measurements.lock().take_sample(is_up))
        };
        let others = peers.all();
        let samples: BTreeMap<_, _> = others.iter().map(sample).collect();
        let lateness = std::mem::take(&mut self.lateness);
        let stall = peers.stalls.take_longest();
        // An idle node has no work that could delay it.
        let stall = if self.is_active { stall } else { lateness };
        let has_traffic = peers.has_traffic.swap(false, Relaxed);
        self.slowness.record(now, OwnSample { lateness, stall, commit, has_traffic }, &samples);
        self.is_active = has_traffic || self.slowness.peers_to_check().next().is_some();
        let marked = self.slowness.marked();
        for peer in others {
            peer.marked_samples.fetch_add(marked.contains(&peer.index).into(), Relaxed);
            peer.measurements.lock().long_round_trip = self.slowness.long_round_trip(peer.index);
        }
        let pace = self.slowness.pace();
        let milliseconds = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        peers.busy_ms.store(milliseconds(pace.busy), Relaxed);
        peers.commit_ms.store(pace.commit.map_or(0, |time| milliseconds(time).max(1)), Relaxed);
        let marks = Marks {
            peers: marked,
            has_slow_commits: self.slowness.has_slow_commits(),
            // Report an overload only if some member marks a peer as slow. Otherwise the report would have no
            // effect, but would still change the standings of a healthy ring.
            is_overloaded: self.slowness.is_overloaded() && peers.ranking().has_marked_peers(),
        };
        let previous = std::mem::replace(&mut *peers.own_marks.lock(), marks.clone());
        log_changes(peers, &previous, &marks);
    }
}

impl Peers {
    /// Records that this node sends or receives these requests.
    pub(super) fn record_traffic(&self, requests: &[Request]) {
        let is_sent_while_idle = |request: &Request| match &request.operation {
            // A ping.
            Some(Operation::Read(read)) => read.items.is_empty(),
            operation => matches!(operation, Some(Operation::ReadClock(_))),
        };
        if !requests.iter().all(is_sent_while_idle) {
            self.has_traffic.store(true, Relaxed);
        }
    }

    /// Whether most peers mark this node as slow.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.ring.with_current(|installed| installed.me).flatten().is_some_and(|me| self.ranking().is_slow(me))
    }

    /// Whether this node is slow, and its sidecars would be better served by the other nodes.
    pub(super) fn is_slow_for_sidecars(&self, installed: &InstalledRing) -> bool {
        let ranking = self.ranking();
        let Some(me) = installed.me.filter(|&me| ranking.is_slow(me)) else { return false };
        let members = installed.view.ring().members.iter().map(|member| member.index);
        let mut neighbors =
            members.filter(|&other| other != me && installed.view.are_in_same_zone(me, other)).peekable();
        // The node must also be slow as seen from its own zone. If it is merely far from the other zones, the
        // sidecars in its zone are equally far from them, and would gain nothing by using other nodes.
        let is_slow_in_zone = match neighbors.peek() {
            Some(_) => ranking.is_marked_by_most(me, neighbors),
            None => !self.limits.zone_local_reads,
        };
        let is_healthy =
            |member| self.is_up(installed, member) && !ranking.is_unfit(member) && !ranking.is_slow(member);
        is_slow_in_zone && has_quorums(installed.view.ring(), me, is_healthy)
    }
}

fn log_changes(peers: &Peers, previous: &Marks, current: &Marks) {
    let peer = |&member: &MemberIndex| peers.by_index(member);
    for peer in current.peers.difference(&previous.peers).filter_map(peer) {
        tracing::warn!(peer = peer.name(), "peer is marked as slow: it replies later than the other peers");
    }
    for peer in previous.peers.difference(&current.peers).filter_map(peer) {
        tracing::info!(peer = peer.name(), "peer is no longer marked as slow");
    }
    match (previous.has_slow_commits, current.has_slow_commits) {
        (false, true) => {
            tracing::warn!("this node's disk is marked as slow: it syncs later than those of its peers")
        }
        (true, false) => tracing::info!("this node's disk is no longer marked as slow"),
        _ => {}
    }
}
