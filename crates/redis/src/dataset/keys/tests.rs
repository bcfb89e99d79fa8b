//! Tests of restoring keys from a backup, to a store whose transactions may execute late.
//!
//! `put` restores an `Item`: a key with its value and expiry. It splits a large collection into *parts*, and writes each part in
//! its own transaction. `put_difference` is also given the key's current value and expiry, and writes only what has changed.

use super::*;
use crate::broker;
use crate::broker::{Broker, NameFilter, Subscription};
use crate::config::Limits;
use crate::database::ScanFilter;
use crate::execution::runner::Runner;
use crate::hot_keys::HotKeys;
use crate::script_cache::{Digest, ScriptCache};
use crate::store::{
    AwaitedKey, CommandStore, Consistency, Health, Objects, Overview, ProgramOutcome, ProgramRunner, ReadOutcome,
    ScanPage, Snapshot, WaitPosition, Write, Written,
};
use crate::types::entry_id::EntryId;
use crate::types::value::{Consumer, Entry, Field, Group, Pending, Stream};
use crate::watchers::Watchers;
use async_trait::async_trait;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, WriteContext};
use dynamo::ring::RingView;
use dynamo::token::slot;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

const NOW_MS: u64 = 1_800_000_000_000;

/// The objects (stored values with their version metadata) of all keys. A key that was never written has an empty object.
#[derive(Clone, Default)]
struct AllObjects(HashMap<Bytes, Object>);

impl Objects for AllObjects {
    fn get(&self, key: &Bytes) -> Option<Object> {
        Some(self.0.get(key).cloned().unwrap_or_default())
    }
}

/// A store that supports only transactions, which it numbers from 1.
#[derive(Default)]
struct TransactionStore {
    objects: Mutex<AllObjects>,
    limits: Limits,
    /// Number of transactions so far.
    started: Mutex<usize>,
    /// The number of the transaction that reports a timeout and is saved in `stalled` instead of executing. 0 means none.
    stalls_at: usize,
    /// The number of the transaction that is rejected as too large. 0 means none.
    refuses_at: usize,
    /// The number of the transaction before which all keys are evicted. 0 means none.
    evicts_at: usize,
    /// The keys and the program (the encoded commands) of the stalled transaction.
    stalled: Mutex<Option<(Vec<Bytes>, Bytes)>>,
}

impl TransactionStore {
    /// Returns the final values of all keys.
    fn values(&self) -> HashMap<Bytes, Value> {
        let mut converter = ItemConverter::new(NOW_MS);
        let mut found = Vec::new();
        for (stored, object) in self.objects.lock().0.clone() {
            found.extend(converter.add(stored, object).unwrap());
        }
        found.extend(converter.finish().map(Result::unwrap));
        found.into_iter().map(|item| (item.key, item.value.unwrap())).collect()
    }
}

#[async_trait]
impl CommandStore for TransactionStore {
    async fn get(&self, _: Bytes, _: Consistency) -> Result<Object, RequestError> {
        unimplemented!()
    }

    async fn put(&self, _: Bytes, _: Write, _: Consistency) -> Result<Written, RequestError> {
        unimplemented!()
    }

    async fn change(&self, _: Bytes, _: Change, _: Consistency) -> Result<Outcome, RequestError> {
        unimplemented!()
    }

    async fn publish(&self, _: broker::Message) -> Result<u64, RequestError> {
        unimplemented!()
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn now_ms(&self) -> u64 {
        NOW_MS
    }

    fn cluster(&self) -> Option<&dyn KeyValue> {
        Some(self)
    }
}

#[async_trait]
impl KeyValue for TransactionStore {
    async fn find(&self, key: Bytes, options: Consistency) -> Result<crate::store::Found, RequestError> {
        Ok(self.get(key, options).await?.into())
    }

    async fn run_on_snapshot(&self, program: &Bytes, snapshot: Snapshot) -> Result<ProgramOutcome, RequestError> {
        Ok(Runner::new(Arc::new(self.limits.clone())).run(program, &snapshot))
    }

    async fn transact(&self, keys: Vec<Bytes>, program: Bytes, _: Consistency) -> Result<Bytes, RequestError> {
        let number = {
            let mut started = self.started.lock();
            *started += 1;
            *started
        };
        if number == self.stalls_at {
            *self.stalled.lock() = Some((keys, program));
            return Err(RequestError::TimedOut(Duration::ZERO));
        }
        if number == self.refuses_at {
            return Err(crate::store::read_set_too_large());
        }
        let mut all = self.objects.lock();
        if number == self.evicts_at {
            all.0.clear();
        }
        let timestamp = Hlc::from_wall(NOW_MS + 1000 * number as u64);
        // An arbitrary writer ID for the version vectors.
        let actor = Actor { incarnation: 1, birth: 1 };
        let write_context = WriteContext { actor, timestamp, now_ms: NOW_MS };
        let slot = keys.first().map(|key| slot(key));
        let snapshot = Snapshot { objects: Arc::new(all.clone()), slot, write_context };
        let ProgramOutcome::Done { reply, writes, .. } =
            Runner::new(Arc::new(self.limits.clone())).run(&program, &snapshot)
        else {
            panic!("the snapshot contains all keys");
        };
        all.0.extend(writes);
        Ok(reply)
    }

    async fn subscribers(
        &self,
        _: Subscription,
        _: NameFilter,
        _: Option<IpAddr>,
        _: Bytes,
    ) -> BTreeMap<Bytes, u64> {
        unimplemented!()
    }

    async fn diagnose_latency(&self, _: &dyn crate::store::Viewer) -> String {
        unimplemented!()
    }

    fn hot_keys(&self) -> &Arc<HotKeys> {
        unimplemented!()
    }

    fn broker(&self) -> Arc<Broker> {
        unimplemented!()
    }

    async fn put_siblings(
        &self,
        _: &Bytes,
        _: &Object,
        _: &[dynamo::object::Value],
        _: Consistency,
    ) -> Result<(), RequestError> {
        unimplemented!()
    }

    async fn key_count(&self, _: Database, _: Consistency) -> Result<u64, RequestError> {
        unimplemented!()
    }

    fn ring(&self) -> Option<Arc<RingView>> {
        None
    }

    fn overview(&self) -> Overview {
        unimplemented!()
    }

    fn try_get(&self, _: &Bytes, _: Consistency) -> Option<Object> {
        unimplemented!()
    }

    fn read_remotely(
        &self,
        _: Bytes,
        _: Consistency,
        _: &dyn Fn() -> Bytes,
    ) -> Option<BoxFuture<'_, Result<ReadOutcome, RequestError>>> {
        unimplemented!()
    }

    async fn flush(&self, _: Option<Database>) -> Result<bool, RequestError> {
        unimplemented!()
    }

    fn join_wait_queues(&self, _: &[AwaitedKey], _: WaitPosition) -> Option<BoxFuture<'static, ()>> {
        unimplemented!()
    }

    fn leave_wait_queues(&self, _: &[AwaitedKey], _: WaitPosition) {
        unimplemented!()
    }

    async fn announce_listeners(&self) {
        unimplemented!()
    }

    async fn clients_of_other_nodes(&self, _: &[Bytes], _: Option<IpAddr>) -> Vec<String> {
        unimplemented!()
    }

    fn script_cache(&self) -> Arc<ScriptCache> {
        unimplemented!()
    }

    async fn fetch_script(&self, _: Digest) {
        unimplemented!()
    }

    async fn flush_scripts(&self, _: &ScriptCache) {
        unimplemented!()
    }

    fn watchers(&self) -> Option<Arc<Watchers>> {
        unimplemented!()
    }

    async fn scan_filtered(
        &self,
        _: u32,
        _: Option<Bytes>,
        _: usize,
        _: &ScanFilter,
        _: Consistency,
    ) -> Result<ScanPage, RequestError> {
        unimplemented!()
    }

    async fn occupied_slots(&self, _: Option<Database>, _: Consistency) -> Option<Vec<bool>> {
        unimplemented!()
    }

    fn is_sparse(&self, _: Database) -> bool {
        unimplemented!()
    }

    fn write_delay(&self) -> Option<BoxFuture<'static, ()>> {
        unimplemented!()
    }

    fn has_sick_replica(&self, _: &[u8]) -> bool {
        unimplemented!()
    }

    fn health(&self) -> Health {
        unimplemented!()
    }

    fn zone(&self) -> Option<String> {
        unimplemented!()
    }
}

/// The transaction that writes the second part stalls, and executes only after a retry has written the whole list.
#[tokio::test]
async fn late_write_does_not_duplicate_a_part_of_a_list() {
    let list = Value::List((0..5000).map(|number| Bytes::from(format!("element-{number}"))).collect());
    let item = Item { database: 0, key: Bytes::from("list"), value: Ok(list.clone()), expires_at_ms: None };
    let store = TransactionStore { stalls_at: 2, ..TransactionStore::default() };
    assert!(matches!(put(&store, &item).await, Err(PutError::Request(_))));
    put(&store, &item).await.unwrap();
    let (keys, program) = store.stalled.lock().take().unwrap();
    store.transact(keys, program, Consistency::default()).await.unwrap();
    assert!(store.values()[&item.key] == list, "a part was written twice");
}

/// Returns the item for a set with 5000 members, which has three parts.
fn large_set(key: &Bytes) -> Item {
    let value = Value::Set((0..5000).map(|number| Bytes::from(format!("member-{number}"))).collect());
    Item { database: 0, key: key.clone(), value: Ok(value), expires_at_ms: None }
}

#[tokio::test]
async fn interrupted_write_leaves_the_old_value() {
    for key in ["set", "", "a}b", "{}"].map(Bytes::from) {
        let (store, (old_item, old_value)) =
            (TransactionStore { stalls_at: 3, ..TransactionStore::default() }, set_of(&["old"], None));
        put(&store, &Item { key: key.clone(), ..old_item }).await.unwrap();
        let item = large_set(&key);
        assert!(matches!(put(&store, &item).await, Err(PutError::Request(_))));
        assert!(store.values() == HashMap::from([(key.clone(), old_value)]), "{key:?}");
        put(&store, &item).await.unwrap();
        assert!(store.values()[&key].is_same(&item.value.unwrap()), "{key:?}");
    }
}

#[tokio::test]
async fn eviction_between_two_parts_is_detected() {
    for evicts_at in 2..=4 {
        let store = TransactionStore { evicts_at, ..TransactionStore::default() };
        assert!(matches!(put(&store, &large_set(&"set".into())).await, Err(PutError::Request(_))), "{evicts_at}");
        assert!(store.values().is_empty(), "{evicts_at}");
    }
}

#[tokio::test]
async fn part_that_exceeds_the_limits_of_a_transaction_is_halved() {
    let (store, item) =
        (TransactionStore { refuses_at: 2, ..TransactionStore::default() }, large_set(&"set".into()));
    put(&store, &item).await.unwrap();
    assert!(store.values()[&item.key].is_same(&item.value.unwrap()));
}

#[tokio::test]
async fn expiring_fields_are_restored() {
    let field = Field { name: "name".into(), value: "value".into(), expires_at_ms: Some(NOW_MS + 60_000) };
    let item = Item { database: 0, key: "hash".into(), value: Ok(Value::Hash(vec![field])), expires_at_ms: None };
    let store = TransactionStore::default();
    put(&store, &item).await.unwrap();
    assert!(store.values()[&item.key] == item.value.unwrap());
}

/// A consumer that never acknowledges leaves such entries in a stream that is trimmed.
#[tokio::test]
async fn stream_with_many_deleted_pending_entries_is_restored() {
    const LAST_MS: u64 = 10_100;
    let id = |ms| EntryId { ms, sequence: 0 };
    let pending = |ms| Pending { id: id(ms), consumer: "consumer".into(), delivered_ms: 5, delivery_count: 1 };
    let group = Group {
        name: "group".into(),
        last: id(LAST_MS),
        read: LAST_MS,
        pending: (1..=LAST_MS).map(pending).collect(),
        consumers: vec![Consumer { name: "consumer".into(), seen_ms: 5 }],
    };
    let entries = [7, LAST_MS - 1].map(|ms| Entry { id: id(ms), fields: vec!["name".into(), "value".into()] });
    let (last, groups) = (id(LAST_MS), vec![group]);
    let value = Value::Stream(Stream { entries: entries.into(), last, max_deleted: last, added: LAST_MS, groups });
    let item = Item { database: 0, key: "stream".into(), value: Ok(value.clone()), expires_at_ms: None };
    let store = TransactionStore::default();
    put(&store, &item).await.unwrap();
    let found = store.values().remove(&item.key).unwrap();
    assert!(found.is_same(&value) && matches!(found, Value::Stream(Stream { added: LAST_MS, .. })));
}

/// There are more pending entries than fit in the stream's first part. The first part must still carry those that refer to deleted
/// entries, because `XCLAIM` cannot add them later.
#[tokio::test]
async fn stream_with_many_pending_entries_is_restored() {
    const GROUPS: u64 = 8;
    const DELETED_ENTRIES: u64 = 9;
    // Entry IDs run from 1 to `last_ms`. The entries of the shorter stream fit in one part. Those of the longer stream need several.
    for last_ms in [1500, 3000] {
        let id = |ms| EntryId { ms, sequence: 0 };
        let entry = |ms| Entry { id: id(ms), fields: vec![Bytes::from("name"), Bytes::from("value")] };
        let pending = |ms: u64| Pending {
            id: id(ms),
            consumer: Bytes::from(format!("consumer-{}", ms / 10 % 3)),
            delivered_ms: 1000 + ms / 10,
            delivery_count: 1 + ms / 100 % 2,
        };
        let consumer = |number| Consumer { name: Bytes::from(format!("consumer-{number}")), seen_ms: 5 };
        let group = |number| Group {
            name: Bytes::from(format!("group-{number}")),
            last: id(last_ms),
            read: last_ms,
            pending: (1..=last_ms).map(pending).collect(),
            consumers: (0..4).map(consumer).collect(),
        };
        let stream = Stream {
            entries: (DELETED_ENTRIES + 1..=last_ms).map(entry).collect(),
            last: id(last_ms),
            max_deleted: id(DELETED_ENTRIES),
            added: last_ms,
            groups: (0..GROUPS).map(group).collect(),
        };
        let (key, value) = (Bytes::from("stream"), Value::Stream(stream.clone()));
        let Value::Stream(first) = split(&value).first else { panic!("expected a stream") };
        let pending_in_first_part: usize = first.groups.iter().map(|group| group.pending.len()).sum();
        assert_eq!(pending_in_first_part as u64, GROUPS * DELETED_ENTRIES);

        let store = TransactionStore::default();
        let item = Item { database: 0, key: key.clone(), value: Ok(value.clone()), expires_at_ms: None };
        put(&store, &item).await.unwrap();
        let found = store.values().remove(&key).unwrap();
        assert!(found.is_same(&value), "{last_ms}");
        let Value::Stream(found) = found else { panic!("expected a stream") };
        for (found, group) in found.groups.iter().zip(&stream.groups) {
            assert!(found.pending == group.pending, "{last_ms}");
        }
    }
}

/// Returns the item for a set under the key `set`, and a copy of its value.
fn set_of(members: &[&'static str], expires_at_ms: Option<u64>) -> (Item, Value) {
    let value = Value::Set(members.iter().copied().map(Bytes::from).collect());
    (Item { database: 0, key: Bytes::from("set"), value: Ok(value.clone()), expires_at_ms }, value)
}

/// A large collection is stored in pages. Even a few changed elements may span more pages than one transaction can read.
#[tokio::test]
async fn diff_too_large_for_one_transaction_falls_back_to_a_full_write() {
    let ((old_item, old_value), (item, value)) = (set_of(&["a", "b"], None), set_of(&["a", "c"], None));
    // Transaction 1 writes the old value. Transaction 2 is the attempt to write only the difference.
    let store = TransactionStore { refuses_at: 2, ..TransactionStore::default() };
    put(&store, &old_item).await.unwrap();
    let no_expiry = None;
    put_difference(&store, &item, &(old_value, no_expiry)).await.unwrap();
    assert!(store.values()[&item.key].is_same(&value));
}

#[tokio::test]
async fn key_that_expired_after_it_was_read_is_written_in_full() {
    for members in [&["a", "b"][..], &["a"]] {
        let (store, (item, value)) = (TransactionStore::default(), set_of(members, Some(NOW_MS + 60_000)));
        // The caller has read this value, but it has since expired, so the store is empty.
        let ((_, old_value), old_expiry_ms) = (set_of(&["a"], None), Some(NOW_MS - 1));
        put_difference(&store, &item, &(old_value, old_expiry_ms)).await.unwrap();
        assert!(store.values().get(&item.key).is_some_and(|found| found.is_same(&value)), "{members:?}");
    }
}

#[test]
fn stream_comparison_includes_consumers_without_pending_entries() {
    let stream = |names: &[&'static str], seen_ms| {
        let consumers = names.iter().map(|&name| Consumer { name: name.into(), seen_ms }).collect();
        Value::Stream(Stream { groups: vec![Group { consumers, ..Group::default() }], ..Stream::default() })
    };
    // The comparison ignores the order of the consumers, and when they were last seen.
    assert!(stream(&["a", "b"], 1).is_same(&stream(&["b", "a"], 2)));
    assert!(!stream(&["a", "b"], 1).is_same(&stream(&["a"], 1)));
}
