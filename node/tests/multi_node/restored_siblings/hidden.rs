//! Reads hide values that were flushed, have expired, or have lost to another write. Such values must stay hidden
//! on every route of a backup and restore, and must not hide any other value. This also applies to the formats of
//! lower data levels.

use super::*;
use crate::front_ends::old_formats;
use annulus_redis::rdb::{self, File};
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use dynamo::object::{Change, ExpiryCondition, Kind, WriteContext, packed};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

/// The time of the flush, if the nodes have stored one when they start.
const FLUSH_MS: u64 = START_MS - 1000;
/// The node that fails. Clients and guests connect to node 0.
const FAILED: usize = 2;

/// What clients read from a key of any type.
#[derive(Clone, Debug, Default, PartialEq)]
struct Contents {
    /// The replies to `DUMP` and `PEXPIRETIME`.
    value: Option<(rdb::Value, Option<u64>)>,
    /// The reply to `Get`, from the oldest to the newest value. Empty for a collection.
    siblings: Vec<Sibling>,
}

impl Contents {
    /// Returns the one value that an RDB file holds.
    fn single(&self) -> Option<(rdb::Value, Option<u64>)> {
        let newest = self.siblings.last().cloned();
        self.value.clone().or(newest.map(|(string, expiry)| (rdb::Value::String(string), expiry)))
    }

    fn is_same_value(&self, other: Option<&(rdb::Value, Option<u64>)>) -> bool {
        match (self.single(), other) {
            (Some(own), Some(other)) => own.0.is_same(&other.0) && own.1 == other.1,
            (own, other) => own.is_none() && other.is_none(),
        }
    }
}

impl Site {
    async fn contents(&self) -> Vec<Contents> {
        let mut grpc = self.ring.grpc(0).await;
        let mut redis = self.ring.client(0).await;
        let mut all = Vec::new();
        for key in (0..self.keys).map(key) {
            let mut siblings =
                match grpc.get(GetRequest { key: key.clone().into(), ..GetRequest::default() }).await {
                    Err(status) if status.code() == tonic::Code::FailedPrecondition => Vec::new(),
                    found => found.unwrap().into_inner().siblings,
                };
            siblings.sort_by_key(|sibling| sibling.timestamp);
            let dump: Option<Vec<u8>> = query(&mut redis, &format!("DUMP {key}")).await;
            let expiry: i64 = query(&mut redis, &format!("PEXPIRETIME {key}")).await;
            all.push(Contents {
                value: dump.map(|dump| (rdb::restore(&dump).unwrap(), expiry.try_into().ok())),
                siblings: siblings.into_iter().map(|sibling| (sibling.value, sibling.expires_at_ms)).collect(),
            });
        }
        all
    }

    /// Describes the keys that differ from `expected`, in their values or siblings.
    async fn differences(&self, route: &str, expected: &[Contents]) -> Vec<String> {
        let found = self.contents().await;
        let differs = |(_, (found, expected)): &(usize, (&Contents, &Contents))| {
            found.siblings != expected.siblings
                || found.value.is_some() != expected.value.is_some()
                || !found.is_same_value(expected.single().as_ref())
        };
        let describe = |(number, (found, expected))| format!("{route}: {number} is {found:?}, not {expected:?}");
        found.iter().zip(expected).enumerate().filter(differs).map(describe).collect()
    }
}

/// Describes the keys that differ from `expected` in the RDB file that Redis would load.
async fn differences_in_export(backup: &Location, expected: &[Contents]) -> Vec<String> {
    let mut bytes = Vec::new();
    annulus_backup::export(backup, None, START_MS, &mut bytes).await.unwrap();
    let mut file = File::open(&bytes[..]).unwrap();
    let items = Vec::from_iter(std::iter::from_fn(|| file.next_item().unwrap()));
    let compare = |(number, expected): (usize, &Contents)| {
        let item = items.iter().find(|item| item.key == key(number));
        let found = item.map(|item| (item.value.clone().unwrap(), item.expires_at_ms));
        (!expected.is_same_value(found.as_ref()))
            .then(|| format!("export: {number} is {found:?}, not {expected:?}"))
    };
    expected.iter().enumerate().filter_map(compare).collect()
}

/// Runs commands, in which `#` stands for the name of each of the keys.
async fn execute(site: &Site, lines: &[&str]) {
    let mut client = site.ring.client(0).await;
    for line in lines {
        for number in 0..if line.contains('#') { site.keys } else { 1 } {
            query::<()>(&mut client, &line.replace('#', &key(number))).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn flushed_hash_does_not_replace_a_later_put_in_a_backup() {
    for is_node_down in [false, true] {
        let [source, new] = [(3, 1), (1, 2)].map(|(nodes, id)| new_ring(nodes, id));
        let (mut source, new) = (Site::start(source, 3).await, Site::start(new, 3).await);
        // The last hash has pages.
        let fields: String = (0..200).map(|field| format!(" {field} {field:x<100}")).collect();
        execute(&source, &["HSET # f old", &format!("HSET {}{fields}", key(2))]).await;
        if is_node_down {
            source.ring.stop_node(FAILED).await;
        }
        execute(&source, &["FLUSHDB", "ANNULUS PUT # new"]).await;
        let expected = source.contents().await;
        assert!(expected.iter().all(|contents| contents.siblings == [("new".into(), None)]), "{expected:?}");
        let (backup, message) = source.back_up().await;
        assert_eq!(differences_in_export(&backup, &expected).await, [""; 0]);
        assert_eq!(message, "", "flushed values are no siblings");
        new.restore(&backup, full()).await.unwrap();
        assert_eq!(new.differences("RDB", &expected).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn backup_omits_the_keys_of_a_replica_that_has_missed_a_flush() {
    let mut ring = new_ring(3, 1);
    let policy = Policy::default();
    ring.view = RingView::new(Ring { policy, ..ring.view.ring().clone() }).unwrap();
    let source = Site::start(ring, 10).await;
    execute(&source, &["SET # old"]).await;
    sleep(SECOND).await;
    source.ring.network.cut.send_replace(vec![[0, FAILED], [FAILED, 0], [1, FAILED], [FAILED, 1]]);
    sleep(10 * SECOND).await;
    execute(&source, &["FLUSHDB"]).await;
    let (backup, _) = source.back_up().await;
    assert_eq!(differences_in_export(&backup, &source.contents().await).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn flush_after_the_cut_leaves_the_backup_complete() {
    let source = Site::start(new_ring(3, 1), 20).await;
    execute(&source, &[&format!("SET # {}", "x".repeat(1000))]).await;
    let expected = source.contents().await;
    let (bucket, progress) = (Location::in_memory(), Progress::default());
    let options = annulus_backup::Options { bytes_per_second: Some(2000), ..Default::default() };
    let flush = async {
        wait_for(&progress, |report| report.keys > 0).await;
        execute(&source, &["FLUSHALL"]).await;
        assert!(progress.report().keys < 10, "the backup is too fast");
    };
    let (manifest, ()) =
        tokio::join!(annulus_backup::create(source.guest.clone(), &bucket, &options, &progress), flush);
    assert_eq!(differences_in_export(&bucket.child(&manifest.unwrap().name), &expected).await, [""; 0]);
}

/// One write in the history of an object.
#[derive(Clone, Copy, Debug)]
struct Step {
    action: Action,
    /// Whether its coordinator has none of the earlier writes.
    is_concurrent: bool,
    expires_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    /// A put and a deletion without a context.
    Put,
    Delete,
    /// `SET` and `DEL`.
    Set,
    Del,
    /// A transaction's write of a type other than string.
    Document,
    /// The commands of data level 1, which store their data outside the siblings.
    OldIncrement,
    OldAddMember,
    OldSetField,
    OldExpire,
}

/// The first `CURRENT_ACTIONS` are those of the current data level.
const ACTIONS: [Action; 10] = {
    use Action::*;
    [Put, Put, Delete, Set, Del, Document, OldIncrement, OldAddMember, OldSetField, OldExpire]
};
const CURRENT_ACTIONS: usize = 6;

impl Step {
    fn apply(self, object: &Object, index: u8, at_ms: u64) -> Object {
        let actor = Actor { incarnation: u64::from(index * 3 % 5 + 1), birth: 1 };
        let write = WriteContext { actor, timestamp: Hlc::from_wall(at_ms), now_ms: at_ms };
        let text = Bytes::from(index.to_string());
        let value = |payload: Payload, is_overwrite| {
            let expires_at_ms = self.expires_at_ms.filter(|_| payload != Payload::Tombstone);
            Value { timestamp: write.timestamp, expires_at_ms, payload, is_overwrite }
        };
        let change = |change| object.change(&change, write).0.unwrap_or_else(|| object.clone());
        let kind = object.visible(at_ms).map(|visible| visible.kind);
        match self.action {
            Action::Put => object.put(actor, &Context::default(), value(Payload::Bytes(text), false)),
            Action::Delete => object.put(actor, &Context::default(), value(Payload::Tombstone, false)),
            Action::Set => object.overwrite(actor, value(Payload::Bytes(text), true)),
            Action::Del => object.overwrite(actor, value(Payload::Tombstone, true)),
            Action::Document => object.overwrite(actor, value(Payload::Bytes(packed(Kind::Json, &text)), true)),
            Action::OldIncrement if kind.is_none_or(|kind| kind == Kind::String) => {
                object.merge(&old_formats::counter(actor, write.timestamp, 10))
            }
            Action::OldAddMember => change(Change::AddMembers(vec![text])),
            Action::OldSetField if kind.is_none_or(|kind| kind == Kind::Hash) => {
                // A new hash replaces the tombstones and expired values that its writer has seen.
                let replaced = if kind.is_none() { object.context() } else { Context::default() };
                object.merge(&old_formats::hash(actor, write.timestamp, &text, &text).with_context(&replaced))
            }
            // The key has another type.
            Action::OldIncrement | Action::OldSetField => object.clone(),
            Action::OldExpire => {
                change(Change::Expire { at_ms: self.expires_at_ms, only: ExpiryCondition::Always, read: false })
            }
        }
    }
}

/// The steps up to `FLUSH_MS`, and those after it.
type History = [Vec<Step>; 2];

/// Returns random histories, whose steps after `FLUSH_MS` have only the `later` actions.
fn histories(later: &'static [Action]) -> Vec<History> {
    let steps = |actions: &'static [Action], count| {
        let expiries = prop::sample::select(vec![None, None, Some(START_MS), Some(START_MS + HOUR_MS)]);
        let step = (prop::sample::select(actions), any::<bool>(), expiries);
        vec(
            step.prop_map(|(action, is_concurrent, expires_at_ms)| Step { action, is_concurrent, expires_at_ms }),
            count,
        )
    };
    let history = [steps(&ACTIONS, 0..3), steps(later, 0..3)];
    vec(history, 700).new_tree(&mut TestRunner::default()).unwrap().current()
}

fn object_of([before, after]: &History) -> Object {
    let times = (FLUSH_MS - before.len() as u64 + 1..).zip(0..);
    before.iter().chain(after).zip(times).fold(Object::default(), |object, (step, (at_ms, index))| {
        let known = if step.is_concurrent { Object::default() } else { object.clone() };
        object.merge(&step.apply(&known, index, at_ms))
    })
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn every_route_exports_what_reads_return() {
    export_by_every_route(&histories(&ACTIONS), Hlc::default()).await;
}

/// Flush times need data level 4, so the actions of level 1 cannot follow a flush.
#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn every_route_exports_what_reads_return_after_a_flush() {
    export_by_every_route(&histories(&ACTIONS[..CURRENT_ACTIONS]), Hlc::from_wall(FLUSH_MS)).await;
}

/// One node is down throughout, so nothing is garbage-collected.
async fn export_by_every_route(histories: &[History], flush_time: Hlc) {
    let [source, standby, from_archive, from_rdb] =
        [(3, 1), (1, 2), (1, 3), (1, 4)].map(|(n, id)| new_ring(n, id));
    for (number, object) in histories.iter().map(object_of).enumerate().filter(|(_, object)| !object.is_empty()) {
        source.preload([key(number)], &object);
    }
    let flush_time = Bytes::copy_from_slice(&flush_time.0.to_be_bytes());
    let flush = [Mutation::Put { space: Keyspace::Meta, key: "flushed".into(), value: flush_time }];
    source.engines.iter().for_each(|engine| engine.commit(&flush).unwrap());
    let start = |ring| Site::start(ring, histories.len());
    let mut source = start(source).await;
    source.ring.stop_node(FAILED).await;
    let bucket = Location::in_memory();
    let _archiver = source.archive(&bucket).await;
    let until_ms = source.recovery_time().await;
    let expected = source.contents().await;

    let (backup, _) = source.back_up().await;
    let mut failures = differences_in_export(&backup, &expected).await;
    let new = start(from_rdb).await;
    new.restore(&backup, full()).await.unwrap();
    for (number, (found, expected)) in new.contents().await.iter().zip(&expected).enumerate() {
        let differs = !expected.is_same_value(found.value.as_ref());
        failures.extend(differs.then(|| format!("RDB: {number} is {found:?}, not {expected:?}")));
    }

    let new = start(from_archive).await;
    new.restore(&bucket, full()).await.unwrap();
    failures.extend(new.differences("archive", &expected).await);

    let standby = start(standby).await;
    standby.follow(&bucket, async |followed| catch_up(followed, until_ms).await).await;
    failures.extend(standby.differences("standby", &expected).await);

    execute(&source, &["FLUSHALL"]).await;
    source.restore(&bucket, RestoreOptions { is_final: true, ..in_place(until_ms) }).await.unwrap();
    failures.extend(source.differences("undo", &expected).await);
    let number_of = |failure: &String| failure.split(' ').nth(1).unwrap().parse::<usize>().unwrap();
    let explain = |failure: &String| format!("{failure}, after {:?}", histories[number_of(failure)]);
    assert!(failures.is_empty(), "{:#?}", Vec::from_iter(failures.iter().map(explain)));
}
