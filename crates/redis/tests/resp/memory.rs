//! An in-memory store for tests. It has a single replica of each key, but real objects, real tokens and a ring of three members.
//!
//! Keys reach the store in their stored form.

use annulus_redis::broker::events::KeyEvent;
use annulus_redis::broker::{Broker, Message, NameFilter, Subscription};
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_redis::config::Limits;
use annulus_redis::database::{Database, ScanFilter};
use annulus_redis::hot_keys::HotKeys;
use annulus_redis::script_cache::{Digest, ScriptCache};
use annulus_redis::store::{
    AwaitedKey, Causality, CommandStore, Consistency, Health, KeyValue, ObjectBounds, Overview, ProgramOutcome,
    ProgramRunner, ReadOutcome, RequestError, ScanPage, Snapshot, WaitPosition, Write, Written,
};
use annulus_redis::watchers::Watchers;
use annulus_redis::{Runner, stored_classes};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Object, Outcome, Value, WriteContext};
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, Placement, Policy, Ring, RingView};
use dynamo::token::{HashKey, first_token, last_token, slot};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use uuid::Uuid;

const NAMES: [&str; 3] = ["demo-0", "demo-1", "demo-2"];
/// The length of the token at the start of a storage key.
const TOKEN_BYTES: usize = 8;
/// The actor for single-key writes. The `incarnation` identifies a node, and the `birth` distinguishes the actors of that node.
const WRITE_ACTOR: Actor = Actor { incarnation: 1, birth: 1 };
const TRANSACTION_ACTOR: Actor = Actor { incarnation: 2, birth: 1 };
/// The actor for the conflicting writes that `conflicts_left` causes.
const CONFLICT_ACTOR: Actor = Actor { incarnation: 3, birth: 1 };

/// The in-memory store. Clones share all state.
#[derive(Clone)]
pub struct MemoryStore(Arc<Shared>);

pub struct Shared {
    /// The objects by storage key.
    objects: Mutex<BTreeMap<Bytes, Object>>,
    view: Arc<RingView>,
    pub limits: Limits,
    program_runner: Runner,
    pub front_metrics: Arc<FrontEndMetrics>,
    broker: Arc<Broker>,
    hot_keys: Arc<HotKeys>,
    last_timestamp: AtomicU64,
    /// The time at which the wall clock is frozen, or zero if it runs.
    pub frozen_at_ms: AtomicU64,
    /// Added to the wall clock.
    pub clock_offset_ms: AtomicU64,
    /// If set, every request fails with this error.
    pub failure: Mutex<Option<RequestError>>,
    /// Hash slots in which programs fail, although reads still work.
    pub read_only_slots: Mutex<BTreeSet<u16>>,
    /// The next program on this hash slot pauses until the test sends on this channel.
    pub paused_slot: Mutex<Option<(u16, oneshot::Receiver<()>)>>,
    /// How long reads and writes take.
    pub delay_ms: AtomicU64,
    /// Whether GETs are answered immediately, without the delay.
    pub immediate_reads: AtomicBool,
    /// The number of reads and writes in flight.
    in_flight: AtomicU64,
    /// The highest value of `in_flight` so far.
    pub in_flight_peak: AtomicU64,
    /// Number of programs so far.
    pub transactions: AtomicU64,
    /// Number of runs of those programs. A program runs again if it needs more keys.
    pub program_runs: AtomicU64,
    /// Number of calls of `announce_listeners`, with which a real node sends its keyspace event subscriptions to its peers.
    pub announcements: AtomicU64,
    /// Number of upcoming programs that will find that another client has just written their keys.
    pub conflicts_left: AtomicU64,
    pub ring_missing: AtomicBool,
    /// The names of the members to report as unreachable.
    pub unreachable: Mutex<Vec<String>>,
    /// The cluster-wide settings: eviction and read-only mode.
    pub policy: Mutex<Policy>,
}

impl std::ops::Deref for MemoryStore {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl MemoryStore {
    pub fn new(limits: Limits) -> Self {
        Self::with_addresses(limits, ["127.0.0.1:7001", "node-1.demo:6379", "[::1]:6379"])
    }

    pub fn with_addresses(limits: Limits, addresses: [&str; 3]) -> Self {
        let front_metrics = Arc::new(FrontEndMetrics::new(&limits));
        Self(Arc::new(Shared {
            objects: Mutex::default(),
            view: Arc::new(RingView::new(ring(addresses)).unwrap()),
            broker: Arc::default(),
            hot_keys: Arc::default(),
            program_runner: Runner::new(Arc::new(limits.clone())).with_memory(front_metrics.memory.clone()),
            front_metrics,
            limits,
            last_timestamp: AtomicU64::new(1),
            frozen_at_ms: AtomicU64::new(0),
            clock_offset_ms: AtomicU64::new(0),
            failure: Mutex::default(),
            read_only_slots: Mutex::default(),
            paused_slot: Mutex::default(),
            delay_ms: AtomicU64::new(0),
            immediate_reads: AtomicBool::new(false),
            in_flight: AtomicU64::new(0),
            in_flight_peak: AtomicU64::new(0),
            transactions: AtomicU64::new(0),
            program_runs: AtomicU64::new(0),
            announcements: AtomicU64::new(0),
            conflicts_left: AtomicU64::new(0),
            ring_missing: AtomicBool::new(false),
            unreachable: Mutex::default(),
            policy: Mutex::default(),
        }))
    }

    /// Adds a concurrent value to a key, as if it came from a replica that was cut off by a network partition.
    pub fn add_sibling(&self, key: &[u8], value: Value, actor: u64) {
        let mut objects = self.objects.lock().unwrap();
        let object = objects.entry(self.storage_key(key)).or_default();
        *object = object.put(Actor { incarnation: actor, birth: 1 }, &dynamo::object::Context::default(), value);
    }

    pub fn object(&self, key: &[u8]) -> Object {
        self.objects.lock().unwrap().get(&self.storage_key(key)).cloned().unwrap_or_default()
    }

    pub fn insert(&self, key: &[u8], object: Object) {
        self.last_timestamp.fetch_max(object.max_timestamp().unwrap_or_default().0, SeqCst);
        self.objects.lock().unwrap().insert(self.storage_key(key), object);
    }

    /// Removes a key without leaving a tombstone.
    pub fn remove(&self, key: &[u8]) {
        self.objects.lock().unwrap().remove(&self.storage_key(key));
    }

    /// Returns all keys in their stored form.
    pub fn keys(&self) -> Vec<Bytes> {
        self.objects.lock().unwrap().keys().map(|key| key.slice(TOKEN_BYTES..)).collect()
    }

    fn storage_key(&self, key: &[u8]) -> Bytes {
        let mut storage_key = BytesMut::with_capacity(key.len() + TOKEN_BYTES);
        storage_key.put_u64(self.view.token(key).0);
        storage_key.put_slice(key);
        storage_key.freeze()
    }

    fn apply(&self, key: &Bytes, write: Write) -> Written {
        let mut objects = self.objects.lock().unwrap();
        let now_ms = self.now_ms();
        let timestamp = self.next_timestamp(now_ms);
        let object = objects.entry(self.storage_key(key)).or_default();
        let existed = object.visible(now_ms).is_some();
        let value =
            Value { timestamp, expires_at_ms: write.expires_at_ms, payload: write.payload, is_overwrite: false };
        let actor = WRITE_ACTOR;
        *object = match &write.causality {
            Causality::Overwrite => object.overwrite(actor, value),
            Causality::Context(context) => object.put(actor, context, value),
        };
        Written { timestamp, context: object.context(), existed }
    }

    /// Rewrites the keys with their current values, as a concurrent writer would.
    fn rewrite(&self, keys: &[Bytes]) {
        let mut objects = self.objects.lock().unwrap();
        for key in keys {
            let Some(object) = objects.get_mut(&self.storage_key(key)) else { continue };
            let Some(value) = object.siblings().next().map(|(_, value)| value.clone()) else { continue };
            let timestamp = self.next_timestamp(self.now_ms());
            *object = object.overwrite(CONFLICT_ACTOR, Value { timestamp, ..value });
        }
    }

    fn next_timestamp(&self, now_ms: u64) -> Hlc {
        let timestamp = Hlc::from_wall(now_ms).max(Hlc(self.last_timestamp.load(SeqCst) + 1));
        self.last_timestamp.store(timestamp.0, SeqCst);
        timestamp
    }

    /// Runs `operation` after the configured delay, unless a failure is configured.
    async fn simulate<T>(&self, operation: impl FnOnce() -> T) -> Result<T, RequestError> {
        let in_flight = self.in_flight.fetch_add(1, SeqCst) + 1;
        self.in_flight_peak.fetch_max(in_flight, SeqCst);
        let delay_ms = self.delay_ms.load(SeqCst);
        if delay_ms > 0 {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
        let failure = self.failure.lock().unwrap().clone();
        let result = failure.map_or_else(|| Ok(operation()), Err);
        self.in_flight.fetch_sub(1, SeqCst);
        result
    }
}

#[async_trait::async_trait]
impl CommandStore for MemoryStore {
    async fn get(&self, key: Bytes, _: Consistency) -> Result<Object, RequestError> {
        self.simulate(|| self.object(&key)).await
    }

    async fn put(&self, key: Bytes, write: Write, _: Consistency) -> Result<Written, RequestError> {
        let (bytes, bytes_max) = (key.len(), self.limits.key_bytes_max);
        if bytes > bytes_max {
            return Err(RequestError::KeyTooLong { bytes, bytes_max });
        }
        self.simulate(|| self.apply(&key, write)).await
    }

    async fn change(&self, key: Bytes, change: Change, _: Consistency) -> Result<Outcome, RequestError> {
        let (bytes, bytes_max) = (key.len(), self.limits.key_bytes_max);
        if bytes > bytes_max {
            return Err(RequestError::KeyTooLong { bytes, bytes_max });
        }
        self.simulate(|| {
            let now_ms = self.now_ms();
            let timestamp = self.next_timestamp(now_ms);
            let mut objects = self.objects.lock().unwrap();
            let object = objects.entry(self.storage_key(&key)).or_default();
            let actor = WRITE_ACTOR;
            let context = WriteContext { actor, timestamp, now_ms };
            let (changed, outcome) = object.change(&change, context);
            let Some(changed) = changed else { return outcome };
            if let Err(refusal) = ObjectBounds::of(&self.limits).check(&changed) {
                return Outcome::Refused(refusal);
            }
            *object = changed;
            outcome
        })
        .await
    }

    async fn publish(&self, message: Message) -> Result<u64, RequestError> {
        Ok(self.broker.deliver(&message))
    }

    fn publish_keyspace_events(&self, events: &[KeyEvent]) {
        for (_, message) in self.broker.events.messages(events) {
            self.broker.deliver(&message);
        }
    }

    fn limits(&self) -> &Limits {
        &self.0.limits
    }

    fn now_ms(&self) -> u64 {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let frozen_at_ms = Some(self.frozen_at_ms.load(SeqCst)).filter(|&at_ms| at_ms > 0);
        frozen_at_ms.unwrap_or(now.as_millis() as u64) + self.clock_offset_ms.load(SeqCst)
    }

    fn cluster(&self) -> Option<&dyn KeyValue> {
        Some(self)
    }
}

#[async_trait::async_trait]
impl KeyValue for MemoryStore {
    async fn find(&self, key: Bytes, options: Consistency) -> Result<annulus_redis::store::Found, RequestError> {
        Ok(self.get(key, options).await?.into())
    }

    fn try_get(&self, key: &Bytes, _: Consistency) -> Option<Object> {
        let is_slow = self.delay_ms.load(SeqCst) > 0 && !self.immediate_reads.load(SeqCst);
        (!is_slow && self.failure.lock().unwrap().is_none()).then(|| self.object(key))
    }

    async fn run_on_snapshot(&self, program: &Bytes, snapshot: Snapshot) -> Result<ProgramOutcome, RequestError> {
        Ok(self.program_runner.run(program, &snapshot))
    }

    async fn transact(&self, keys: Vec<Bytes>, program: Bytes, _: Consistency) -> Result<Bytes, RequestError> {
        self.transactions.fetch_add(1, SeqCst);
        let paused_slot =
            self.paused_slot.lock().unwrap().take_if(|(paused, _)| keys.iter().any(|key| slot(key) == *paused));
        if let Some((_, resumed)) = paused_slot {
            resumed.await.unwrap();
        }
        if keys.iter().any(|key| self.read_only_slots.lock().unwrap().contains(&slot(key))) {
            return Err(RequestError::Unavailable { got: 1, need: 2, missing: String::from("demo-2") });
        }
        if self.conflicts_left.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
            self.rewrite(&keys);
        }
        self.simulate(|| {
            let now_ms = self.now_ms();
            let mut all_objects = self.objects.lock().unwrap();
            let mut wanted = keys;
            loop {
                let object = |key: &Bytes| all_objects.get(&self.storage_key(key)).cloned().unwrap_or_default();
                let objects: HashMap<Bytes, Object> =
                    wanted.iter().map(|key| (key.clone(), object(key))).collect();
                let (objects, slot) = (Arc::new(objects), wanted.first().map(|key| slot(key)));
                let timestamp = self.next_timestamp(now_ms);
                let actor = TRANSACTION_ACTOR;
                let write_context = WriteContext { actor, timestamp, now_ms };
                self.program_runs.fetch_add(1, SeqCst);
                match self.program_runner.run(&program, &Snapshot { objects, slot, write_context }) {
                    // Large collections are split into pages, each under its own key. A program requests a page a second time only
                    // if the page is missing or has the wrong version. This store has no other copy, so fail.
                    ProgramOutcome::NeedsKeys(more) if more.iter().any(|key| wanted.contains(key)) => {
                        return Err(RequestError::Storage(String::from("parts of a collection are missing")));
                    }
                    ProgramOutcome::NeedsKeys(more) => wanted.extend(more),
                    ProgramOutcome::Done { reply, writes, flushed } => {
                        for database in flushed {
                            all_objects.retain(|key, _| Database::of_key(&key[TOKEN_BYTES..]) != database);
                        }
                        let newest = writes.iter().filter_map(|(_, object)| object.max_timestamp()).max();
                        self.last_timestamp.fetch_max(newest.unwrap_or_default().0, SeqCst);
                        all_objects
                            .extend(writes.into_iter().map(|(key, object)| (self.storage_key(&key), object)));
                        return Ok(reply);
                    }
                }
            }
        })
        .await?
    }

    async fn announce_listeners(&self) {
        // The enabled classes of keyspace events (`notify-keyspace-events`), and when they were set.
        let (classes, set_at) = stored_classes(self).await.unwrap_or_default();
        self.broker.events.set_classes(classes, set_at);
        let announced_at = self.next_timestamp(self.now_ms());
        self.broker.events.record_announcement(Uuid::nil(), self.broker.event_subscriptions(), announced_at.0);
        self.announcements.fetch_add(1, SeqCst);
    }

    async fn subscribers(
        &self,
        subscription: Subscription,
        names: NameFilter,
        _: Option<IpAddr>,
        tenant: Bytes,
    ) -> BTreeMap<Bytes, u64> {
        self.broker.subscribers(subscription, &names, &tenant, &[]).into_iter().collect()
    }

    async fn diagnose_latency(&self, _: &dyn annulus_redis::store::Viewer) -> String {
        String::from("This store has no nodes.\n")
    }

    fn hot_keys(&self) -> &Arc<HotKeys> {
        &self.hot_keys
    }

    fn broker(&self) -> Arc<Broker> {
        self.broker.clone()
    }

    async fn scan_filtered(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
        _: &ScanFilter,
        _: Consistency,
    ) -> Result<ScanPage, RequestError> {
        self.simulate(|| {
            let first = Bytes::copy_from_slice(&first_token(partition, self.view.count()).0.to_be_bytes());
            let last = last_token(partition, self.view.count()).0;
            let from = after.map_or(Bound::Included(first), Bound::Excluded);
            let objects = self.objects.lock().unwrap();
            let mut found = objects
                .range((from, Bound::Unbounded))
                .take_while(|(key, _)| (&key[..]).get_u64() <= last)
                .map(|(key, object)| (key.clone(), object.clone()));
            let items: Vec<(Bytes, Object)> = found.by_ref().take(items_max).collect();
            let next = found.next().and_then(|_| items.last().map(|(key, _)| key.clone()));
            ScanPage {
                items: items.into_iter().map(|(key, object)| (key.slice(TOKEN_BYTES..), object)).collect(),
                next,
            }
        })
        .await
    }

    async fn put_siblings(&self, _: &Bytes, _: &Object, _: &[Value], _: Consistency) -> Result<(), RequestError> {
        unimplemented!()
    }

    async fn key_count(&self, database: Database, _: Consistency) -> Result<u64, RequestError> {
        let now_ms = self.now_ms();
        let count = || {
            let objects = self.objects.lock().unwrap();
            let in_database = objects.iter().filter(|(key, _)| Database::of_key(&key[TOKEN_BYTES..]) == database);
            in_database.filter(|(_, object)| object.visible(now_ms).is_some()).count() as u64
        };
        self.simulate(count).await
    }

    fn ring(&self) -> Option<Arc<RingView>> {
        (!self.ring_missing.load(SeqCst)).then(|| self.view.clone())
    }

    fn policy(&self) -> Policy {
        *self.policy.lock().unwrap()
    }

    fn overview(&self) -> Overview {
        let keys = self.keys();
        let mut databases = [0; Database::COUNT as usize];
        for key in &keys {
            if let Some(count) = databases.get_mut(usize::from(Database::of_key(key).number())) {
                *count += 1;
            }
        }
        Overview {
            incarnation: Uuid::from_u128(1),
            name: NAMES[0].to_owned(),
            epoch: self.view.epoch(),
            keys: keys.len() as u64,
            databases,
            ready: !self.ring_missing.load(SeqCst),
            unreachable: self.unreachable.lock().unwrap().clone(),
            ..Overview::default()
        }
    }

    // The other operations concern other nodes, or are optimizations.

    fn read_remotely(
        &self,
        _: Bytes,
        _: Consistency,
        _: &dyn Fn() -> Bytes,
    ) -> Option<BoxFuture<'_, Result<ReadOutcome, RequestError>>> {
        None
    }

    async fn flush(&self, _: Option<Database>) -> Result<bool, RequestError> {
        Ok(false)
    }

    fn join_wait_queues(&self, _: &[AwaitedKey], _: WaitPosition) -> Option<BoxFuture<'static, ()>> {
        None
    }

    fn leave_wait_queues(&self, _: &[AwaitedKey], _: WaitPosition) {}

    async fn clients_of_other_nodes(&self, _: &[Bytes], _: Option<IpAddr>) -> Vec<String> {
        Vec::new()
    }

    fn script_cache(&self) -> Arc<ScriptCache> {
        Arc::default()
    }

    async fn fetch_script(&self, _: Digest) {}

    async fn flush_scripts(&self, cache: &ScriptCache) {
        cache.flush(cache.next_flush_ms(self.now_ms()));
    }

    fn watchers(&self) -> Option<Arc<Watchers>> {
        None
    }

    async fn occupied_slots(&self, _: Option<Database>, _: Consistency) -> Option<Vec<bool>> {
        None
    }

    fn is_sparse(&self, _: Database) -> bool {
        false
    }

    fn write_delay(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    fn has_sick_replica(&self, _: &[u8]) -> bool {
        false
    }

    fn health(&self) -> Health {
        Health::Healthy
    }

    fn zone(&self) -> Option<String> {
        None
    }
}

fn ring(addresses: [&str; 3]) -> Ring {
    let member = |index: usize| Member {
        index: MemberIndex(u16::try_from(index).unwrap()),
        incarnation: Uuid::from_u128(index as u128 + 1),
        name: NAMES[index].to_owned(),
        client_address: addresses[index].to_owned(),
        ..Member::default()
    };
    let placement = |partition: u16| Placement {
        preference: (0..3).map(|step| MemberIndex((partition + step) % 3)).collect(),
        pending: None,
        epoch: 7,
    };
    Ring {
        cluster: Uuid::from_u128(99),
        epoch: 7,
        hash_key: HashKey([5; 16]),
        members: (0..3).map(member).collect(),
        partitions: (0..64).map(placement).collect(),
        ..Ring::default()
    }
}
