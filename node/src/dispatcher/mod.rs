//! The node's entry point for requests. Reads, writes and transactions go to the [`Coordinator`], which runs the quorum protocols.
//! Other requests go to a *service*, such as Pub/Sub or client tracking. This file handles requests from clients, and `peer_requests`
//! handles requests from other nodes.
//!
//! The requests of both front ends pass through this file, which checks their keys and values against the [`Limits`] before the
//! coordinator uses them.
//!
//! The [`Policy`] has the cluster's read-only and eviction settings.

mod peer_requests;

use crate::config::Limits;
use crate::parts::NodeParts;
use crate::services::{
    ClientLists, ClusterStatistics, Diagnosis, Doctor, KeyCounter, KeyspaceEvents, PubSub, SharedScripts,
    Statistics, Tracking, WaitQueues, connect_hot_keys,
};
use annulus_proto::v1::{NodeStatistics, PodLocation};
use annulus_redis::broker::events::KeyEvent;
use annulus_redis::broker::{Broker, Message, NameFilter, Subscription};
use annulus_redis::database::{Database, ScanFilter};
use annulus_redis::hot_keys::HotKeys;
use annulus_redis::script_cache::{Digest, ScriptCache};
use annulus_redis::store::{
    AwaitedKey, CommandStore, Consistency, ExecOptions, Found, Health, KeyValue, OPERATIONS_MAX, Overview,
    ProgramOutcome, ReadOutcome, RequestError, ScanPage, Snapshot, Viewer, WaitPosition, Write, Written,
};
use annulus_redis::watchers::Watchers;
use annulus_replication::coordinator::Coordinator;
use annulus_replication::replica::split_storage_key;
use bytes::Bytes;
use dynamo::object::{Change, Object, Outcome, Value};
use dynamo::ring::{Policy, RingView};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, StreamExt};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Implements [`KeyValue`], the store behind the RESP and gRPC servers, and handles the requests of peers.
pub struct Dispatcher {
    /// The node's shared components, such as its ring and its local replica.
    pub(crate) parts: Arc<NodeParts>,
    coordinator: Coordinator,
    pub(crate) pubsub: Arc<PubSub>,
    /// Collects `CLIENT LIST` from the other nodes.
    client_lists: ClientLists,
    hot_keys: Arc<HotKeys>,
    pub(crate) doctor: Doctor,
    pub(crate) scripts: Arc<SharedScripts>,
    pub(crate) keyspace_events: Arc<KeyspaceEvents>,
    /// Implements `CLIENT TRACKING` across nodes.
    pub(crate) tracking: Arc<Tracking>,
    /// Wakes the clients that are blocked in commands such as `BLPOP`.
    pub(crate) wait_queues: Arc<WaitQueues>,
    pub(crate) key_counter: Arc<KeyCounter>,
    pub(crate) statistics: Arc<Statistics>,
}

impl Dispatcher {
    /// Creates the services of a node. It starts no background tasks.
    pub(crate) fn new(parts: NodeParts) -> Arc<Self> {
        let pubsub = Arc::new(PubSub::new(&parts));
        let key_counter = Arc::new(KeyCounter::new(&parts));
        let hot_keys = Arc::new(connect_hot_keys(parts.peers.clone()));
        Arc::new(Self {
            coordinator: parts.coordinator.clone(),
            client_lists: ClientLists::new(&parts),
            doctor: Doctor::new(&parts, hot_keys.clone()),
            hot_keys,
            keyspace_events: Arc::new(KeyspaceEvents::new(&parts, pubsub.clone())),
            scripts: Arc::new(SharedScripts::new(&parts)),
            tracking: Arc::new(Tracking::new(&parts)),
            wait_queues: Arc::new(WaitQueues::new(&parts)),
            statistics: Arc::new(Statistics::new(&parts, key_counter.clone())),
            pubsub,
            key_counter,
            parts: Arc::new(parts),
        })
    }

    fn check_keys(&self, keys: &[Bytes]) -> Result<(), RequestError> {
        keys.iter().try_for_each(|key| self.limits().check_key(key))
    }
}

#[tonic::async_trait]
impl CommandStore for Dispatcher {
    async fn get(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        self.limits().check_key(&key)?;
        self.coordinator.read(key, options).await
    }

    async fn get_all(&self, keys: Vec<Bytes>, options: Consistency) -> Vec<Result<Object, RequestError>> {
        if self.check_keys(&keys).is_ok() {
            return self.coordinator.read_all(keys, options).await;
        }
        // Only the invalid keys fail.
        stream::iter(keys).map(|key| self.get(key, options)).buffered(OPERATIONS_MAX).collect().await
    }

    async fn put(&self, key: Bytes, write: Write, options: Consistency) -> Result<Written, RequestError> {
        self.limits().check_write(&key, &write.payload)?;
        self.coordinator.write(&key, &write, options).await
    }

    async fn put_all(
        &self,
        writes: Vec<(Bytes, Write)>,
        options: Consistency,
    ) -> Vec<Result<Written, RequestError>> {
        if writes.iter().all(|(key, write)| self.limits().check_write(key, &write.payload).is_ok()) {
            return self.coordinator.write_all(&writes, options).await;
        }
        // Only the invalid writes fail.
        let puts = stream::iter(writes).map(|(key, write)| self.put(key, write, options));
        puts.buffered(OPERATIONS_MAX).collect().await
    }

    async fn change(&self, key: Bytes, change: Change, options: Consistency) -> Result<Outcome, RequestError> {
        self.limits().check_key(&key)?;
        self.limits().check_value(change.bytes())?;
        self.coordinator.transactions.change(key, change, options).await
    }

    async fn publish(&self, message: Message) -> Result<u64, RequestError> {
        self.pubsub.publish_to_cluster(message).await
    }

    fn publish_keyspace_events(&self, events: &[KeyEvent]) {
        self.keyspace_events.send_events(events);
    }

    async fn wait_for_subscribers(&self) {
        self.pubsub.outboxes.wait_for_room().await;
    }

    fn limits(&self) -> &Limits {
        &self.parts.limits
    }

    fn now_ms(&self) -> u64 {
        self.parts.replica.clock.now_ms()
    }

    fn cluster(&self) -> Option<&dyn KeyValue> {
        Some(self)
    }
}

#[tonic::async_trait]
impl KeyValue for Dispatcher {
    fn try_get(&self, key: &Bytes, options: Consistency) -> Option<Object> {
        if self.parts.replica.flushes.announced.has_exclusive() {
            return None;
        }
        self.limits().check_key(key).ok()?;
        self.coordinator.try_read(key, options)
    }

    async fn find(&self, key: Bytes, options: Consistency) -> Result<Found, RequestError> {
        self.limits().check_key(&key)?;
        self.coordinator.find(key, options).await
    }

    fn read_remotely(
        &self,
        key: Bytes,
        options: Consistency,
        command: &dyn Fn() -> Bytes,
    ) -> Option<BoxFuture<'_, Result<ReadOutcome, RequestError>>> {
        self.limits().check_key(&key).ok()?;
        let is_remote = !self.coordinator.is_replica_of(&key);
        is_remote.then(|| self.coordinator.execute_read(key, options, command()).boxed())
    }

    /// Implements `FLUSHDB`, or `FLUSHALL` if `database` is `None`. Returns `false` if keys may remain, which the caller must delete.
    async fn flush(&self, database: Option<Database>) -> Result<bool, RequestError> {
        self.coordinator.quorum.flush_cluster(database).await
    }

    async fn run_on_snapshot(&self, program: &Bytes, snapshot: Snapshot) -> Result<ProgramOutcome, RequestError> {
        self.coordinator.transactions.programs.run_on_snapshot(program, snapshot).await
    }

    async fn transact(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
    ) -> Result<Bytes, RequestError> {
        self.check_keys(&keys)?;
        self.coordinator.transactions.transact(keys, program, options).await
    }

    async fn exec(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
        ExecOptions { large_since_ms, cancel }: ExecOptions,
    ) -> Result<Bytes, RequestError> {
        self.check_keys(&keys)?;
        self.coordinator.transactions.exec(keys, program, options, large_since_ms, cancel).await
    }

    async fn run_without_locks(&self, keys: &[Bytes], program: &Bytes) -> Result<Option<Bytes>, RequestError> {
        self.coordinator.run_without_locks(keys, program).await
    }

    fn join_wait_queues(&self, awaited: &[AwaitedKey], position: WaitPosition) -> Option<BoxFuture<'static, ()>> {
        self.wait_queues.join(awaited, position)
    }

    fn leave_wait_queues(&self, awaited: &[AwaitedKey], position: WaitPosition) {
        self.wait_queues.leave(awaited, position);
    }

    async fn announce_listeners(&self) {
        // Tell the other nodes which keyspace events and tracking invalidations this node's clients need.
        futures::join!(self.keyspace_events.announce(self), self.tracking.subscribe_to_changes());
    }

    async fn subscribers(
        &self,
        subscription: Subscription,
        names: NameFilter,
        client: Option<IpAddr>,
        tenant: Bytes,
    ) -> BTreeMap<Bytes, u64> {
        self.pubsub.count_subscribers(subscription, names, client, tenant).await.0
    }

    async fn clients_of_other_nodes(&self, filter: &[Bytes], client: Option<IpAddr>) -> Vec<String> {
        self.client_lists.list_peer_clients(filter, client).await
    }

    fn hot_keys(&self) -> &Arc<HotKeys> {
        &self.hot_keys
    }

    async fn diagnose_latency(&self, viewer: &dyn Viewer) -> String {
        self.doctor.diagnose(viewer).await.to_string()
    }

    fn script_cache(&self) -> Arc<ScriptCache> {
        self.scripts.cache.clone()
    }

    async fn fetch_script(&self, digest: Digest) {
        self.scripts.fetch(digest).await;
    }

    async fn flush_scripts(&self, _cache: &ScriptCache) {
        self.scripts.flush().await;
    }

    fn broker(&self) -> Arc<Broker> {
        self.parts.broker.clone()
    }

    fn watchers(&self) -> Option<Arc<Watchers>> {
        Some(self.parts.replica.observers.watchers.clone())
    }

    async fn put_siblings(
        &self,
        key: &Bytes,
        replaced: &Object,
        values: &[Value],
        options: Consistency,
    ) -> Result<(), RequestError> {
        self.limits().check_key(key)?;
        values.iter().try_for_each(|value| self.limits().check_write(key, &value.payload))?;
        self.coordinator.put_siblings(key, replaced, values, options).await
    }

    async fn scan_filtered(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
        filter: &ScanFilter,
        options: Consistency,
    ) -> Result<ScanPage, RequestError> {
        if let Some((_, key)) = after.as_ref().and_then(split_storage_key) {
            self.limits().check_key(&key)?;
        }
        self.coordinator.scan(partition, after, items_max, filter, options).await
    }

    async fn occupied_slots(&self, database: Option<Database>, options: Consistency) -> Option<Vec<bool>> {
        self.coordinator.find_occupied_slots(database, options).await
    }

    fn is_sparse(&self, database: Database) -> bool {
        self.parts.replica.summary.counters.is_sparse(database)
    }

    async fn key_count(&self, database: Database, options: Consistency) -> Result<u64, RequestError> {
        self.coordinator.quorum.with_timeout(self.key_counter.count_keys(database, options)).await
    }

    fn ring(&self) -> Option<Arc<RingView>> {
        self.parts.ring.load().map(|installed| installed.view.clone())
    }

    fn policy(&self) -> Policy {
        self.parts.ring.with_current(|installed| installed.view.ring().policy).unwrap_or_default()
    }

    fn write_delay(&self) -> Option<BoxFuture<'static, ()>> {
        self.parts.replica.clock.wall.pending_vote().or_else(|| self.parts.evictor.backpressure().write_delay())
    }

    fn flush_delay(&self, database: Database) -> Option<BoxFuture<'_, ()>> {
        let announced = &self.parts.replica.flushes.announced;
        announced.has_exclusive().then(|| announced.wait_for_exclusive(Some(database)).boxed())
    }

    fn has_sick_replica(&self, key: &[u8]) -> bool {
        let Some(installed) = self.parts.ring.load() else { return false };
        let ranking = self.parts.peers.ranking();
        installed.placement(installed.view.token(key)).preference.iter().any(|&member| ranking.is_unfit(member))
    }

    fn health(&self) -> Health {
        match self.parts.peers.diagnosis() {
            diagnosis if diagnosis.is_unready => Health::Unready,
            diagnosis if diagnosis.turns_sidecars_away() => Health::Sick,
            _ => Health::Healthy,
        }
    }

    fn zone(&self) -> Option<String> {
        self.statistics.zone()
    }

    fn overview(&self) -> Overview {
        self.statistics.overview()
    }
}

#[tonic::async_trait]
impl ClusterStatistics for Dispatcher {
    async fn node_statistics(&self) -> Vec<NodeStatistics> {
        self.statistics.collect_all().await
    }

    async fn diagnose(&self, viewer: &dyn Viewer) -> Diagnosis {
        self.doctor.diagnose(viewer).await
    }

    fn pod_locations(&self) -> Arc<Vec<PodLocation>> {
        self.statistics.pod_locations()
    }
}
