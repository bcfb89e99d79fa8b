//! Samples this node's delays, and decides whether the node is [fit](dynamo::fitness) to lead and to serve clients.

use super::Peers;
use super::health::SUSPECTED_AFTER;
use super::load::{Clients, Load};
use super::marks::Marker;
use crate::ring_state::InstalledRing;
use crate::storage::LatencySampler;
use annulus_proto::v1::Symptom;
use dynamo::fitness::{Cause, DELAY_TOLERATED, Delay, Fitness, Report, SAMPLE_INTERVAL};
use dynamo::preference::MemberIndex;
use dynamo::ring::Ring;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// A slow node pings a peer that has been silent for this long, because each reply has the peer's delay.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum age of a peer's report of its delay. An older report says nothing about the peer's current state.
const REPORT_AGE_MAX: Duration = Duration::from_secs(1);
/// Number of samples for which a healthy quorum is remembered. After each stall, a node briefly has no recent reports.
const QUORUM_SAMPLES: u8 = 6;
/// A delay up to this long is reported as zero, which takes no space in a frame.
const DELAY_NEGLIGIBLE: Duration = Duration::from_millis(10);
/// An operation that has taken this long *hangs*.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(2);
/// How long storage must hang or fail, or all peers must be unreachable, before the node is not ready.
const UNREADY_AFTER: Duration = Duration::from_secs(5);

/// What the node has found out about itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Diagnosis {
    /// See [`Fitness::unfit`].
    pub unfit: Option<Cause>,
    /// See [`Fitness::delay`].
    pub delay: Duration,
    /// How long the current commit has taken so far.
    pub commit_age: Duration,
    /// The node is unfit, and has a healthy quorum. It leaves as much work as possible to the other replicas.
    pub is_dispensable: bool,
    /// The node is unfit, and its storage hangs or fails.
    pub is_storage_down: bool,
    /// The node can connect to fewer than half of the peers that have data.
    pub is_in_minority: bool,
    /// It can connect to none of them.
    pub is_isolated: bool,
    /// The node should receive no clients.
    pub is_unready: bool,
    /// The node is healthy, but most peers mark it as slow, and they can serve its sidecars.
    pub is_slow_for_sidecars: bool,
}

impl Diagnosis {
    /// Whether sidecars should prefer other nodes.
    #[must_use]
    pub fn turns_sidecars_away(&self) -> bool {
        self.is_dispensable || self.is_in_minority || self.is_unready || self.is_slow_for_sidecars
    }
}

#[derive(Default)]
struct Monitor {
    fitness: Fitness,
    load: Load,
    marker: Marker,
    commits: LatencySampler,
    reads: LatencySampler,
    /// The last round trip to the fastest peer.
    round_trip: Duration,
    /// Measures the next one.
    ping: Option<AbortOnDropHandle<Duration>>,
    /// For how many more samples the node assumes that it has a healthy quorum.
    quorum_samples_left: u8,
    failing_since: Option<Instant>,
    isolated_since: Option<Instant>,
    symptoms: Vec<Symptom>,
}

impl Peers {
    /// Returns what the node has found out about itself.
    #[must_use]
    pub fn diagnosis(&self) -> Diagnosis {
        **self.diagnosis.load()
    }

    /// Updates the diagnosis, the [load](super::load) and the [marks](super::marks) after each sample, until the future is dropped.
    pub fn monitor(self: Arc<Self>, mut clients: Box<dyn Clients>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut monitor = Monitor::default();
            let started = Instant::now();
            loop {
                let due = self.ticker.next_tick(SAMPLE_INTERVAL, Instant::now());
                let probe = monitor.load.next_probe(due);
                let probed_lateness = monitor.marker.watch_until(&self, probe, due).await;
                let lateness = due.elapsed();
                let commit = monitor.sample(&self, lateness).await;
                monitor.marker.judge(&self, started.elapsed(), commit);
                monitor.load.sample(&self, probed_lateness, &mut *clients);
                let Some(installed) = self.ring.load() else { continue };
                let diagnosis = monitor.diagnose(&self, &installed, started.elapsed());
                self.diagnosis.store(Arc::new(diagnosis));
                self.update_standings();
                clients.turn_sidecars_away(diagnosis.turns_sidecars_away());
                monitor.log_changes(self.symptoms());
            }
        })
    }

    /// Returns the recent reports of the peers, and requests the next ones.
    fn poll_reports(&self) -> BTreeMap<MemberIndex, Report> {
        let mut reports = BTreeMap::new();
        for peer in self.all().into_iter().filter(|peer| peer.is_up()) {
            peer.ping_if_silent_for(REPORT_INTERVAL);
            let delay = match peer.delay_ms.load(Relaxed) {
                u32::MAX => Duration::MAX,
                delay_ms => Duration::from_millis(delay_ms.into()),
            };
            if peer.health.was_heard_within(REPORT_AGE_MAX) {
                reports.insert(
                    peer.index,
                    Report { delay, is_unfit: peer.is_unfit(), is_saturated: peer.is_saturated.load(Relaxed) },
                );
            }
        }
        reports
    }
}

impl Monitor {
    /// Samples the delays. Returns the duration of the last commit in the interval, if there was one.
    async fn sample(&mut self, peers: &Arc<Peers>, lateness: Duration) -> Option<Duration> {
        // A round trip during a stall of this node says nothing about the network.
        if lateness > DELAY_TOLERATED {
            self.ping = None;
            self.round_trip = Duration::ZERO;
        }
        self.measure_round_trip(peers).await;
        let committer = peers.replica.committer();
        let reader = peers.replica.reader();
        let commits = self.commits.sample(committer.latency());
        let reads = self.reads.sample(reader.latency());
        let commit = Some(commits.last).filter(|time| !time.is_zero());
        self.load.commit_time = commit.unwrap_or(self.load.commit_time);
        let delays = [
            // Commits are all alike, so the last one is representative. Most reads never reach the disk, so use
            // the longest one.
            Delay { time: commits.last.max(self.commits.stalled_for()), cause: Cause::Commits },
            Delay { time: reads.longest.max(self.reads.stalled_for()), cause: Cause::Reads },
        ];
        let disk = delays.into_iter().max().unwrap_or_default();
        let time = disk.time.max(lateness).max(self.round_trip);
        let sample = if commits.has_failed || reads.has_failed || committer.is_broken() {
            Delay::STORAGE_ERROR
        } else if lateness * 2 > time && reads.longest <= DELAY_TOLERATED {
            // Blame the CPU even if operations were slow too, because a pause of the process also lengthens the
            // operations in progress. The exception is a slow read: only a read can itself block the timers.
            Delay { time, cause: Cause::Cpu }
        } else if disk.time > DELAY_TOLERATED {
            Delay { time, ..disk }
        } else {
            Delay { time, cause: Cause::Network }
        };
        self.fitness.record(sample, lateness);
        let reported = Some(self.fitness.reported_delay()).filter(|&delay| delay > DELAY_NEGLIGIBLE);
        peers
            .delay_ms
            .store(reported.map_or(0, |delay| delay.as_millis().try_into().unwrap_or(u32::MAX)), Relaxed);
        commit
    }

    /// Pings some peers, but only if the network may be slow, so that an idle node sends no more messages.
    async fn measure_round_trip(&mut self, peers: &Arc<Peers>) {
        if let Some(ping) = self.ping.take_if(|ping| ping.is_finished()) {
            self.round_trip = ping.await.unwrap_or_default();
        }
        let is_long_ago = |since: Instant| since.elapsed() > DELAY_TOLERATED;
        let is_waiting =
            || peers.all().iter().any(|peer| peer.health.outstanding_since().is_some_and(is_long_ago));
        if self.ping.is_some() {
            return;
        }
        if self.round_trip <= DELAY_TOLERATED && !is_waiting() {
            return self.round_trip = Duration::ZERO;
        }
        let peers = peers.clone();
        let started = Instant::now();
        self.ping = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            peers.can_reach_any_peer().await;
            started.elapsed().min(SUSPECTED_AFTER)
        })));
    }

    fn diagnose(&mut self, peers: &Peers, installed: &InstalledRing, now: Duration) -> Diagnosis {
        let ring = installed.view.ring();
        let is_unconfirmed = peers.clock_status().is_unconfirmed;
        let delay = self.fitness.delay();
        let commit_age = self.commits.stalled_for();
        let failing_for = duration_of(&mut self.failing_since, delay == Delay::STORAGE_ERROR);
        let unusable_for = failing_for.max(commit_age).max(self.reads.stalled_for());
        let mut has_healthy_quorum = false;
        let mut has_failed_alone = false;
        if let Some(me) = installed.me
            && (self.fitness.reported_delay() > DELAY_TOLERATED
                || self.fitness.unfit().is_some()
                || is_unconfirmed)
        {
            let reports = peers.poll_reports();
            has_healthy_quorum = self.fitness.has_healthy_quorum(ring, me, &reports);
            // A node without storage helps no quorum, so any working peer serves its clients better.
            has_failed_alone = unusable_for >= UNREADY_AFTER
                && reports.values().any(|report| !report.is_unfit && report.delay < HUNG_AFTER);
            self.fitness.judge(now, has_healthy_quorum || has_failed_alone, &reports);
        }
        let unfit = self.fitness.unfit();
        self.quorum_samples_left =
            if has_healthy_quorum { QUORUM_SAMPLES } else { self.quorum_samples_left.saturating_sub(1) };
        let is_dispensable = (unfit.is_some() || is_unconfirmed) && self.quorum_samples_left > 0;
        let (is_in_minority, is_isolated) = check_links(peers, ring);
        // With smaller quorums, an isolated node can still serve.
        let needs_peers = ring.quorums.r >= 2 && ring.quorums.w >= 2;
        let isolated_for = duration_of(&mut self.isolated_since, needs_peers && is_isolated);
        Diagnosis {
            unfit,
            delay: delay.time,
            commit_age,
            is_dispensable,
            is_storage_down: unfit.is_some() && unusable_for >= HUNG_AFTER,
            is_in_minority,
            is_isolated,
            is_unready: has_failed_alone
                || isolated_for >= UNREADY_AFTER
                || (is_dispensable && unusable_for >= UNREADY_AFTER),
            is_slow_for_sidecars: peers.is_slow_for_sidecars(installed),
        }
    }

    fn log_changes(&mut self, symptoms: Vec<Symptom>) {
        for Symptom { reason, message } in symptoms.iter().filter(|symptom| !self.symptoms.contains(symptom)) {
            tracing::warn!(reason, "this node is sick: {message}");
        }
        if symptoms.is_empty() && !self.symptoms.is_empty() {
            tracing::info!("this node is healthy again");
        }
        self.symptoms = symptoms;
    }
}

/// Returns whether the node is in a minority, and whether it is isolated. Members without data do not count.
fn check_links(peers: &Peers, ring: &Ring) -> (bool, bool) {
    let unlinked = peers.own_standing.borrow().unlinked.clone();
    if unlinked.is_empty() {
        return (false, false);
    }
    let mut others = peers.all();
    others.retain(|peer| ring.partitions.iter().any(|placement| placement.preference.contains(&peer.index)));
    let missing = others.iter().filter(|peer| unlinked.contains(&peer.index.0.into())).count();
    // Of two members, neither can tell which one is isolated.
    let is_in_minority = others.len() >= 2 && missing * 2 > others.len();
    (is_in_minority, is_in_minority && missing == others.len())
}

/// Returns how long a condition has held without interruption.
fn duration_of(since: &mut Option<Instant>, holds: bool) -> Duration {
    *since = holds.then(|| since.unwrap_or_else(Instant::now));
    since.map_or(Duration::ZERO, |since| since.elapsed())
}
