//! A node's counters, and their values in the last minute.

use super::durations::{difference, from_histogram};
use crate::cgroup;
use crate::parts::NodeParts;
use annulus_proto::v1::{Durations, Figures, figures};
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_replication::coordinator::Coordinator;
use annulus_replication::peers::{Peer, Peers};
use annulus_replication::replica::Replica;
use annulus_replication::sync::PartitionCopier;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between snapshots.
const INTERVAL: Duration = Duration::from_secs(5);
/// With this many, the oldest snapshot is 55 to 60 seconds old.
const SNAPSHOTS_MAX: usize = 12;

/// Reads the counters of a node's components, and keeps snapshots of them.
pub(crate) struct History {
    name: String,
    started: Instant,
    client_metrics: Arc<FrontEndMetrics>,
    replica: Arc<Replica>,
    copier: Arc<PartitionCopier>,
    pub(super) peers: Arc<Peers>,
    pub(super) coordinator: Coordinator,
    /// The oldest first.
    snapshots: Mutex<VecDeque<Figures>>,
}

impl History {
    pub(super) fn new(parts: &NodeParts) -> Self {
        Self {
            name: parts.name.clone(),
            started: parts.started,
            client_metrics: parts.client_metrics.clone(),
            replica: parts.replica.clone(),
            copier: parts.copier.clone(),
            peers: parts.peers.clone(),
            coordinator: parts.coordinator.clone(),
            snapshots: Mutex::default(),
        }
    }

    /// Takes snapshots until the future is dropped.
    pub(crate) async fn record(self: Arc<Self>) {
        loop {
            let snapshot = self.since_start();
            {
                let mut snapshots = self.snapshots.lock();
                if snapshots.len() == SNAPSHOTS_MAX {
                    snapshots.pop_front();
                }
                snapshots.push_back(snapshot);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns the figures since the oldest snapshot.
    pub(super) fn last_minute(&self) -> Figures {
        let before = self.snapshots.lock().front().cloned().unwrap_or_default();
        since(self.since_start(), &before)
    }

    /// Returns the current values of the counters.
    pub(super) fn since_start(&self) -> Figures {
        let replica = &self.replica;
        let lookups = replica.data.cache_lookups();
        let peer_figures = |peer: Arc<Peer>| figures::Peer {
            name: peer.name().to_owned(),
            round_trips: from_histogram(peer.round_trips()),
            marked_ms: peer.marked_time().as_millis() as u64,
        };
        Figures {
            name: self.name.clone(),
            period_ms: self.started.elapsed().as_millis() as u64,
            requests: Some(Durations { micros: 0, counts: self.client_metrics.latency_buckets().into() }),
            stalls: from_histogram(&self.peers.stalls.stalls()),
            throttled_micros: cgroup::throttled_micros(Path::new("/")),
            saturated_ms: self.peers.saturated_time().as_millis() as u64,
            cache_hits: lookups.hits,
            cache_misses: lookups.misses,
            disk_reads: from_histogram(replica.reader().disk_reads()),
            commits: from_histogram(&replica.committer().stats().commit_times),
            compaction_stall_micros: replica.engine().usage().stalled_micros,
            lock_waits: from_histogram(&self.coordinator.transactions.statistics().lock_waits),
            peers: self.peers.all().into_iter().map(peer_figures).collect(),
            moved_bytes: self.copier.progress().moved_since_start,
            symptoms: Vec::new(),
            client_hosts: Vec::new(),
        }
    }
}

/// Subtracts earlier values of the counters.
fn since(now: Figures, before: &Figures) -> Figures {
    let peer_since = |now: figures::Peer| {
        let Some(before) = before.peers.iter().find(|before| before.name == now.name) else { return now };
        figures::Peer {
            round_trips: difference(now.round_trips, before.round_trips.as_ref()),
            marked_ms: now.marked_ms.saturating_sub(before.marked_ms),
            name: now.name,
        }
    };
    Figures {
        name: now.name,
        period_ms: now.period_ms.saturating_sub(before.period_ms),
        requests: difference(now.requests, before.requests.as_ref()),
        stalls: difference(now.stalls, before.stalls.as_ref()),
        throttled_micros: now.throttled_micros.saturating_sub(before.throttled_micros),
        saturated_ms: now.saturated_ms.saturating_sub(before.saturated_ms),
        cache_hits: now.cache_hits.saturating_sub(before.cache_hits),
        cache_misses: now.cache_misses.saturating_sub(before.cache_misses),
        disk_reads: difference(now.disk_reads, before.disk_reads.as_ref()),
        commits: difference(now.commits, before.commits.as_ref()),
        compaction_stall_micros: now.compaction_stall_micros.saturating_sub(before.compaction_stall_micros),
        lock_waits: difference(now.lock_waits, before.lock_waits.as_ref()),
        peers: now.peers.into_iter().map(peer_since).collect(),
        moved_bytes: now.moved_bytes.saturating_sub(before.moved_bytes),
        symptoms: now.symptoms,
        client_hosts: now.client_hosts,
    }
}
