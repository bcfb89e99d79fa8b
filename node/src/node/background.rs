//! The list of a node's background tasks. [`Tasks`] runs and restarts them.

use crate::dispatcher::Dispatcher;
use crate::parts::NodeParts;
use crate::reclamation::{Collector, run_sweeps};
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_replication::peers::{Clients, Peers};
use annulus_replication::replica::maintenance;
use annulus_replication::sync::{AntiEntropy, Handover, HintedHandoff, PartitionCopier};
use annulus_replication::tasks::Tasks;
use annulus_replication::tls::Tls;
use annulus_replication::transactions::recover_pending_transactions;
use futures::FutureExt;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Starts the node's background tasks. Their names appear in the log, and in the metric `annulus_task_restarts_total`.
pub(super) fn start(tasks: &Tasks, dispatcher: &Arc<Dispatcher>) {
    start_membership(tasks, &dispatcher.parts);
    start_storage(tasks, &dispatcher.parts);
    start_replication(tasks, &dispatcher.parts);
    start_services(tasks, dispatcher);
    start_reclamation(tasks, dispatcher);
}

fn start_membership(tasks: &Tasks, parts: &Arc<NodeParts>) {
    if let Some(tls) = &parts.tls {
        tasks.spawn("credentials-reload", tls, Tls::reload_periodically);
    }
    tasks.spawn("clock-guard", &parts.peers, Peers::guard_clock);
    tasks.spawn("ring-follower", &parts.peers, Peers::follow_ring);
    tasks.spawn("health-monitor", parts, |parts| {
        let clients =
            MonitoredClients { metrics: parts.client_metrics.clone(), tls: parts.tls.clone(), requests: 0 };
        parts.peers.clone().monitor(Box::new(clients))
    });
}

fn start_storage(tasks: &Tasks, parts: &NodeParts) {
    let replica = &parts.replica;
    let limits = parts.limits.clone();
    let reserve_bytes = limits.disk_reserve_bytes;
    // The engine needs the size of the live data to decide when to reclaim space.
    tasks.spawn("live-data-report", replica, move |replica| {
        maintenance::run_live_data_reporter(replica, reserve_bytes)
    });
    tasks.spawn_job("checkpointer", replica, move |replica| maintenance::run_checkpointer(replica, reserve_bytes));
    tasks.spawn_job("index-rebuild", &replica.data, |data| data.rebuild_index().map(Ok::<(), Infallible>));
    tasks.spawn("key-log-trimmer", replica, move |replica| {
        maintenance::run_key_log_trimmer(replica, limits.clone())
    });
}

fn start_replication(tasks: &Tasks, parts: &NodeParts) {
    let hint_interval = parts.limits.hint_delivery_interval;
    tasks.spawn("partition-copier", &parts.copier, PartitionCopier::run);
    tasks.spawn("anti-entropy", &parts.anti_entropy, AntiEntropy::run);
    // Hands over the data of key ranges that this node no longer replicates.
    tasks.spawn("partition-handover", &parts.puller, |puller| Handover::new(puller).run());
    tasks.spawn("hinted-handoff", &parts.puller, move |puller| HintedHandoff::new(hint_interval, puller).run());
    tasks.spawn("transaction-recovery", &parts.coordinator.transactions, recover_pending_transactions);
}

fn start_services(tasks: &Tasks, dispatcher: &Arc<Dispatcher>) {
    tasks.spawn("keyspace-events", dispatcher, |store| store.keyspace_events.clone().publish_removed_keys(store));
    tasks.spawn("keyspace-announcements", dispatcher, |store| {
        store.keyspace_events.clone().announce_periodically(store)
    });
    tasks.spawn("pubsub-members", &dispatcher.pubsub, |pubsub| pubsub.watch_members());
    // Exchanges the invalidations for `CLIENT TRACKING` with the other nodes.
    tasks.spawn("client-tracking", &dispatcher.tracking, |tracking| tracking.exchange_changes());
    tasks.spawn("blocked-clients", &dispatcher.wait_queues, |queues| queues.wake_blocked_clients());
    tasks.spawn("script-copier", &dispatcher.scripts, |scripts| scripts.copy_to_successor());
    tasks.spawn("latency-history", &dispatcher.doctor.history, |history| history.record());
}

/// Sweeps and evictions are transactions. Their tasks finish the transactions that they have started before they stop.
fn start_reclamation(tasks: &Tasks, dispatcher: &Arc<Dispatcher>) {
    tasks.spawn("garbage-collection", &dispatcher.parts.collector, Collector::run);
    let store = dispatcher.clone();
    let stop = tasks.stop_token().clone();
    let sweep = move || run_sweeps(store.clone(), store.parts.collector.clone(), stop.clone());
    tasks.spawn_graceful("sweeps", tasks.stop_token(), sweep);
    let store = dispatcher.clone();
    let stop = tasks.stop_token().clone();
    let evict = move || store.parts.evictor.clone().run(store.clone(), stop.clone());
    tasks.spawn_graceful("eviction", tasks.stop_token(), evict);
}

struct MonitoredClients {
    metrics: Arc<FrontEndMetrics>,
    tls: Option<Arc<Tls>>,
    /// The number of requests at the last sample.
    requests: u64,
}

impl Clients for MonitoredClients {
    fn are_active(&mut self) -> bool {
        // Reads from the cache and blocking commands need no admission permit, so `admission` does not see them.
        // Clients therefore also count as active if they have sent this many requests since the last sample.
        const REQUESTS_MIN: u64 = 250;
        let before = std::mem::replace(&mut self.requests, self.metrics.requests());
        self.metrics.admission.is_active() || self.requests >= before + REQUESTS_MIN
    }

    fn limit(&self, execution_time: Option<Duration>) {
        self.metrics.admission.adjust(execution_time);
    }

    fn turn_sidecars_away(&self, is_sick: bool) {
        self.tls.iter().for_each(|tls| tls.is_sick.store(is_sick, Relaxed));
    }
}
