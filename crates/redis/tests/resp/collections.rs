//! Tests of large collections, which are stored as a main object under their own key, plus *pages* under hidden keys. The pages
//! must stay hidden, scans must return every element, and data from the first release must be readable.
//!
//! `put` and `put_if_absent` restore an `Item` (a key with its value and expiry, as in an RDB file) to an in-memory store.

use crate::memory::MemoryStore;
use crate::old_formats::{self, protobuf_field};
use crate::server::{TestServer, open_connection, serve};
use annulus_redis::collections::{Head, is_page};
use annulus_redis::config::Limits;
use annulus_redis::dataset::{ItemConverter, put, put_entries, put_if_absent};
use annulus_redis::rdb::{Consumer, Entry, EntryId, Group, Item, Pending, Stream, Value as FileValue};
use annulus_redis::store::{Causality, CommandStore, Consistency, Write};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, ExpiryCondition, Kind, Payload, Value, pack_tree, packed};
use prost::Message;
use redis::AsyncCommands;
use redis::aio::MultiplexedConnection;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

async fn connect(memory: &MemoryStore) -> (TestServer, MultiplexedConnection) {
    let server = serve(memory.clone()).await;
    let client = redis::Client::open(format!("redis://{}/", server.address)).unwrap();
    (server, open_connection(&client).await)
}

/// Changes the stored head of a collection.
pub fn rewrite_head(memory: &MemoryStore, key: &[u8], change: impl FnOnce(&mut Head)) {
    let object = memory.object(key);
    let visible = object.visible_ignoring_expiry().unwrap();
    let mut head = Head::decode(visible.encoded_head().unwrap()).unwrap();
    change(&mut head);
    memory
        .insert(key, old_formats::written(pack_tree(visible.kind, &head.encode_to_vec()), memory.now_ms(), None));
}

/// Stores the keys `set` and `hash` in cells.
async fn store_cells(memory: &MemoryStore) {
    let members = (0..500).map(|number| Bytes::from(format!("m{number}"))).collect();
    memory.change("set".into(), Change::AddMembers(members), Consistency::default()).await.unwrap();
    let (actor, timestamp) = (Actor { incarnation: 9, birth: 1 }, Hlc::from_wall(memory.now_ms()));
    let hash = old_formats::hash(actor, timestamp, b"f", b"v");
    memory.insert(b"hash", hash.merge(&old_formats::incremented_hash(actor, timestamp.next(), b"n", 5)));
}

/// Returns the members that exist throughout a scan.
fn stable_members() -> BTreeSet<String> {
    (0..3000).map(|number| format!("steady-{number}")).collect()
}

/// Returns the results of a full scan with `command`, during which other members are added and removed. `add` is the
/// `[command, arguments]` that adds a member, where `NAME` stands for the member. `remove` is the command that removes a member.
async fn scan_during_changes(
    connection: &mut MultiplexedConnection,
    command: &str,
    add: [&str; 2],
    remove: &str,
) -> BTreeSet<String> {
    let (mut cursor, mut found, mut calls) = (0_u64, BTreeSet::new(), 0);
    loop {
        let (next, items): (u64, Vec<String>) = redis::cmd(command)
            .arg("key")
            .arg(cursor)
            .arg("COUNT")
            .arg(100)
            .query_async(connection)
            .await
            .unwrap();
        found.extend(items);
        calls += 1;
        assert!(calls < 1000, "{command} does not terminate");
        if next == 0 {
            assert!(calls > 10, "{command} finished in too few calls");
            return found;
        }
        cursor = next;
        let transient = format!("passing-{calls}");
        let mut change = redis::cmd(add[0]);
        change.arg("key");
        for part in add[1].split(' ') {
            change.arg(if part == "NAME" { &transient } else { part });
        }
        change.exec_async(connection).await.unwrap();
        let earlier_transient = format!("passing-{}", calls / 2);
        redis::cmd(remove).arg("key").arg(earlier_transient).exec_async(connection).await.unwrap();
    }
}

#[tokio::test]
async fn scans_return_all_members_that_exist_throughout() {
    let (_server, mut connection) = connect(&MemoryStore::new(Limits::default())).await;
    for (command, add, remove) in [
        ("SSCAN", ["SADD", "NAME"], "SREM"),
        ("HSCAN", ["HSET", "NAME 1"], "HDEL"),
        ("ZSCAN", ["ZADD", "1 NAME"], "ZREM"),
    ] {
        connection.del::<_, ()>("key").await.unwrap();
        for name in stable_members() {
            let mut fill = redis::cmd(add[0]);
            fill.arg("key");
            for part in add[1].split(' ') {
                fill.arg(if part == "NAME" { &name } else { part });
            }
            fill.exec_async(&mut connection).await.unwrap();
        }
        let found = scan_during_changes(&mut connection, command, add, remove).await;
        assert!(found.is_superset(&stable_members()), "{command} missed some members");
    }
}

#[tokio::test]
async fn pages_are_not_visible_as_keys() {
    let memory = MemoryStore::new(Limits::default());
    let (_server, mut connection) = connect(&memory).await;
    let elements: Vec<String> = (0..5000).map(|number| format!("element-{number}")).collect();
    connection.rpush::<_, _, ()>("list", &elements).await.unwrap();
    assert!(memory.keys().iter().filter(|key| is_page(key)).count() > 10);
    let size: u64 = redis::cmd("DBSIZE").query_async(&mut connection).await.unwrap();
    assert_eq!(size, 1);
    let keys: Vec<String> = connection.keys("*").await.unwrap();
    assert_eq!(keys, ["list"]);
    for _ in 0..20 {
        let key: String = redis::cmd("RANDOMKEY").query_async(&mut connection).await.unwrap();
        assert_eq!(key, "list");
    }
    let usage: usize = redis::cmd("MEMORY").arg("USAGE").arg("list").query_async(&mut connection).await.unwrap();
    let bytes: usize = elements.iter().map(String::len).sum();
    assert!((bytes..bytes * 3).contains(&usage), "MEMORY USAGE is {usage} for {bytes} bytes of elements");
    redis::cmd("FLUSHALL").exec_async(&mut connection).await.unwrap();
    let left: Vec<String> = connection.lrange("list", 0, -1).await.unwrap();
    assert!(left.is_empty());
}

/// Encodes elements as the first release does, each preceded by its length.
fn length_prefixed(elements: &[&[u8]]) -> Vec<u8> {
    elements.iter().flat_map(|element| [&(element.len() as u32).to_be_bytes()[..], element].concat()).collect()
}

#[tokio::test]
async fn collections_from_the_first_release_can_be_read_and_changed() {
    let memory = MemoryStore::new(Limits::default());
    let (_server, mut connection) = connect(&memory).await;
    let store_old = |key: &[u8], kind, data: &[u8]| {
        let payload = Payload::Bytes(packed(kind, data));
        // Store the value directly, as if another replica had written it.
        let writer_id = 7;
        memory.add_sibling(
            key,
            Value { timestamp: Hlc(1), expires_at_ms: None, payload, is_overwrite: false },
            writer_id,
        );
    };
    store_old(b"list", Kind::List, &length_prefixed(&[b"a", b"b", b"c"]));
    let scored =
        [&1.5_f64.to_be_bytes()[..], &length_prefixed(&[b"x"]), &3_f64.to_be_bytes(), &length_prefixed(&[b"y"])]
            .concat();
    store_old(b"scores", Kind::SortedSet, &scored);
    // The protobuf of a stream with one entry, 1-1, with field f and value v. Its last ID is 1-1, and one entry was ever added.
    let stream =
        [&[0x0a, 12, 0x0a, 4, 8, 1, 16, 1, 0x12, 1, b'f', 0x12, 1, b'v'][..], &[0x12, 4, 8, 1, 16, 1, 0x20, 1]];
    store_old(b"stream", Kind::Stream, &stream.concat());
    let list: Vec<String> = connection.lrange("list", 0, -1).await.unwrap();
    assert_eq!(list, ["a", "b", "c"]);
    let length: u64 = connection.rpush("list", "d").await.unwrap();
    assert_eq!(length, 4);
    let list: Vec<String> = connection.lrange("list", 0, -1).await.unwrap();
    assert_eq!(list, ["a", "b", "c", "d"]);
    connection.zadd::<_, _, _, ()>("scores", "z", 2).await.unwrap();
    let scores: Vec<(String, f64)> = connection.zrange_withscores("scores", 0, -1).await.unwrap();
    assert_eq!(scores, [("x".into(), 1.5), ("z".into(), 2.0), ("y".into(), 3.0)]);
    redis::cmd("XADD").arg("stream").arg("2-1").arg("g").arg("w").exec_async(&mut connection).await.unwrap();
    let entries: Vec<(String, Vec<String>)> =
        redis::cmd("XRANGE").arg("stream").arg("-").arg("+").query_async(&mut connection).await.unwrap();
    assert_eq!(
        entries,
        [("1-1".into(), vec!["f".into(), "v".into()]), ("2-1".into(), vec!["g".into(), "w".into()])]
    );
}

/// The first release stores sets and hashes as CRDTs, with one *cell* for each member or field.
#[tokio::test]
async fn sets_and_hashes_stored_as_cells_can_be_read_and_changed() {
    let memory = MemoryStore::new(Limits::default());
    let (_server, mut connection) = connect(&memory).await;
    store_cells(&memory).await;
    assert_eq!(connection.scard::<_, u64>("set").await.unwrap(), 500);
    assert_eq!(connection.sadd::<_, _, u64>("set", &["m1", "new"]).await.unwrap(), 1);
    assert_eq!(connection.scard::<_, u64>("set").await.unwrap(), 501);
    assert_eq!(connection.hincr::<_, _, _, i64>("hash", "n", 1).await.unwrap(), 6);
    let hash: Vec<String> = connection.hgetall("hash").await.unwrap();
    assert_eq!(hash, ["f", "v", "n", "6"]);
}

/// An archive has the objects as they were stored.
#[tokio::test]
async fn sets_and_hashes_stored_as_cells_are_restored_from_an_archive() {
    const EXPIRES_AT_MS: u64 = 9_999_999_999_000;
    for expires_at_ms in [None, Some(EXPIRES_AT_MS)] {
        let (archived, restored) = (MemoryStore::new(Limits::default()), MemoryStore::new(Limits::default()));
        store_cells(&archived).await;
        let (_server, mut connection) = connect(&restored).await;
        for key in ["set", "hash"] {
            let expire = Change::Expire { at_ms: expires_at_ms, only: ExpiryCondition::Always, read: false };
            archived.change(key.into(), expire, Consistency::default()).await.unwrap();
            let object = archived.object(key.as_bytes());
            assert!(!object.is_plain());
            connection.set_ex::<_, _, ()>(key, "replaced", 1000).await.unwrap();
            put_entries(&restored, &[(key.into(), object)], /* may_replace_siblings */ true).await.unwrap();
            let found: i64 = connection.pexpire_time(key).await.unwrap();
            assert_eq!(u64::try_from(found).ok(), expires_at_ms, "{key}");
        }
        let members: BTreeSet<String> = connection.smembers("set").await.unwrap();
        assert_eq!(members, (0..500).map(|number| format!("m{number}")).collect());
        let fields: BTreeMap<String, String> = connection.hgetall("hash").await.unwrap();
        assert_eq!(fields, BTreeMap::from([("f".into(), "v".into()), ("n".into(), "5".into())]));
    }
}

/// Returns one value of each collection type, each too large to be written in one transaction.
fn large_values() -> Vec<FileValue> {
    let name = |number: u64| Bytes::from(format!("element-{number:05}"));
    let id = |ms, sequence| EntryId { ms, sequence };
    let entries = (1..=5000).map(|ms| Entry { id: id(ms, 7), fields: vec!["name".into(), name(ms)] });
    let pending = Pending { id: id(3, 7), consumer: "alice".into(), delivered_ms: 5, delivery_count: 2 };
    let consumers = vec![Consumer { name: "alice".into(), seen_ms: 6 }];
    let group = Group { name: "group".into(), last: id(4, 7), read: 4, pending: vec![pending], consumers };
    vec![
        FileValue::List((0..5000).map(name).collect()),
        FileValue::Set((0..5000).map(name).collect()),
        FileValue::Hash((0..5000).map(|number| (name(number), name(number + 1)).into()).collect()),
        FileValue::SortedSet((0..5000).map(|number| (name(number), number as f64 / 3.0)).collect()),
        FileValue::Stream(Stream {
            entries: entries.collect(),
            last: id(6000, 0),
            max_deleted: id(6000, 0),
            added: 5001,
            groups: vec![group],
        }),
    ]
}

/// Stores the large values in database 3 as key-0, key-1 and so on.
async fn store_large_values(memory: &MemoryStore, expires_at_ms: Option<u64>) {
    for (key, value) in (0..).zip(large_values()) {
        let item = Item { database: 3, key: Bytes::from(format!("key-{key}")), value: Ok(value), expires_at_ms };
        put(memory, &item).await.unwrap();
    }
}

/// Returns all stored items, by database and key.
fn stored_items(memory: &MemoryStore) -> BTreeMap<(u64, Bytes), Item> {
    let mut converter = ItemConverter::new(memory.now_ms());
    for stored in memory.keys() {
        // `add` returns a small value immediately, and keeps pages and large collections until `finish`.
        assert!(
            converter.add(stored.clone(), memory.object(&stored)).unwrap().is_none(),
            "{stored:?} is not large"
        );
    }
    converter.finish().map(Result::unwrap).map(|item| ((item.database, item.key.clone()), item)).collect()
}

fn assert_large_values(found: Vec<Item>) {
    assert_eq!(found.len(), large_values().len());
    for (value, found) in large_values().into_iter().zip(found) {
        let mut found = found.value.unwrap_or_else(|_| panic!("the value cannot be stored"));
        match &mut found {
            FileValue::Set(members) => members.sort(),
            FileValue::Hash(fields) => fields.sort(),
            _ => {}
        }
        let [found_text, value_text] = [&found, &value].map(|value| format!("{value:?}"));
        assert!(found == value, "{:?} instead of {:?}", found_text.get(..300), value_text.get(..300));
    }
}

/// Replaces every occurrence of `from` with `to`, which has the same length. Returns whether there was any.
fn replace_all(content: &mut [u8], from: &[u8], to: &[u8]) -> bool {
    let offsets: Vec<usize> = (0..content.len()).filter(|&at| content[at..].starts_with(from)).collect();
    offsets.iter().for_each(|&at| content[at..at + to.len()].copy_from_slice(to));
    !offsets.is_empty()
}

/// Stores a sorted set whose first member has a NaN score, which earlier releases could produce as infinity times a weight of 0.
async fn store_nan(memory: &MemoryStore, connection: &mut MultiplexedConnection, members: usize) {
    let mut add = redis::cmd("ZADD");
    add.arg("z").arg("-inf").arg("x").arg("-5").arg("low");
    for number in 0..members {
        add.arg(number + 1).arg(format!("member-{number}"));
    }
    add.exec_async(connection).await.unwrap();
    // Negative infinity and the NaN that sorts below it, in the order-preserving encoding of scores.
    let (infinite, nan) = (0x000f_ffff_ffff_ffff_u64.to_be_bytes(), 0x0007_ffff_ffff_ffff_u64.to_be_bytes());
    let (mut changed_hashes, mut keys) = (Vec::<[[u8; 8]; 2]>::new(), memory.keys());
    // Change the pages first, because the main object needs their new hashes.
    keys.sort_by_key(|key| !is_page(key));
    for key in keys {
        let Some(Payload::Bytes(content)) =
            memory.object(&key).siblings().next().map(|(_, value)| value.payload.clone())
        else {
            continue;
        };
        let (old_hash, mut content) = (xxh3_64(&content), content.to_vec());
        let mut is_changed = replace_all(&mut content, &infinite, &nan);
        if !is_page(&key) {
            // The main object refers to pages by their hashes, so update these references.
            for [from, to] in &changed_hashes {
                is_changed |= replace_all(&mut content, from, to);
            }
            // Remove the 3-byte marker for "no NaN scores", which earlier releases did not write.
            assert!(content.ends_with(b"\x22\x011"));
            content.truncate(content.len() - 3);
        }
        if is_changed {
            changed_hashes.push([old_hash, xxh3_64(&content)].map(u64::to_be_bytes));
        }
        let write = Write {
            payload: Payload::Bytes(content.into()),
            expires_at_ms: None,
            causality: Causality::Overwrite,
        };
        memory.put(key, write, Consistency::default()).await.unwrap();
    }
}

#[tokio::test]
async fn stored_nan_score_is_read_as_zero() {
    for members in [3, 600] {
        let memory = MemoryStore::new(Limits::default());
        let (_server, mut connection) = connect(&memory).await;
        store_nan(&memory, &mut connection, members).await;
        let scores: Vec<f64> =
            redis::cmd("ZMSCORE").arg(&["z", "x", "low"]).query_async(&mut connection).await.unwrap();
        assert_eq!(scores, [0.0, -5.0]);
        let around: Vec<String> = connection.zrangebyscore("z", 0, 1).await.unwrap();
        assert_eq!(around, ["x", "member-0"]);
        assert_eq!(connection.zrank::<_, _, u64>("z", "x").await.unwrap(), 1);
        assert_eq!(connection.zincr::<_, _, _, f64>("z", "x", 2.5).await.unwrap(), 2.5);
        let all: Vec<String> = connection.zrange("z", 0, 3).await.unwrap();
        assert_eq!(all, ["low", "member-0", "member-1", "x"]);
        assert_eq!(connection.zcard::<_, usize>("z").await.unwrap(), members + 2);
    }
}

#[tokio::test]
async fn large_collections_round_trip_through_rdb_items() {
    let memory = MemoryStore::new(Limits::default());
    let expires_at_ms = Some(memory.now_ms() + 1_000_000);
    store_large_values(&memory, expires_at_ms).await;
    let found = stored_items(&memory);
    assert!(found.values().all(|item| (item.database, item.expires_at_ms) == (3, expires_at_ms)));
    assert_large_values(found.into_values().collect());
}

/// Each command writes some pages successfully, and then fails on a page that exceeds `value_bytes_max`.
#[tokio::test]
async fn failed_command_leaves_a_large_collection_unchanged() {
    let memory = MemoryStore::new(Limits { value_bytes_max: 64 << 10, ..Limits::default() });
    store_large_values(&memory, None).await;
    let (_server, mut connection) = connect(&memory).await;
    redis::cmd("SELECT").arg(3).exec_async(&mut connection).await.unwrap();
    let large = "x".repeat(64 << 10);
    for command in [
        "LSET key-0 2500",
        "LINSERT key-0 BEFORE element-02500",
        "SADD key-1",
        "HSET key-2 field",
        "ZADD key-3 2.5",
    ] {
        let words: Vec<&str> = command.split(' ').collect();
        let refused = redis::cmd(words[0]).arg(&words[1..]).arg(&large).exec_async(&mut connection).await;
        assert!(refused.unwrap_err().to_string().contains("value too large"), "{command}");
    }
    // A script can catch the error and continue.
    let script = "redis.pcall('lset', KEYS[1], 2500, ARGV[1]) redis.call('rpush', KEYS[1], 'last') \
                  return redis.call('rpop', KEYS[1])";
    let mut eval = redis::cmd("EVAL");
    eval.arg(script).arg(1).arg("key-0").arg(&large);
    assert_eq!(eval.query_async::<String>(&mut connection).await.unwrap(), "last");
    // `put` uses RESTORE, which deletes the old value first. That deletion must be rolled back too.
    let value = Ok(FileValue::List(vec![large.into()]));
    let item = Item { database: 3, key: Bytes::from("key-1"), value, expires_at_ms: None };
    assert!(put(&memory, &item).await.is_err());
    assert_large_values(stored_items(&memory).into_values().collect());
}

/// A restore can take hours, so keys may expire while it runs.
#[tokio::test]
async fn restore_skips_a_large_collection_that_has_expired() {
    let memory = MemoryStore::new(Limits::default());
    let (past_ms, future_ms) = (memory.now_ms() - 1, memory.now_ms() + 1_000_000);
    store_large_values(&memory, Some(past_ms)).await;
    for value in large_values() {
        let item = Item { database: 3, key: Bytes::from("key"), value: Ok(value), expires_at_ms: Some(past_ms) };
        // An expired item counts as written, although no key is left.
        assert!(put_if_absent(&memory, &item).await.unwrap());
    }
    assert!(stored_items(&memory).is_empty());
    // A collection that has not expired keeps its expiry time.
    store_large_values(&memory, Some(future_ms)).await;
    assert!(stored_items(&memory).values().all(|item| item.expires_at_ms == Some(future_ms)));
}

#[tokio::test]
async fn put_if_absent_keeps_existing_keys_and_restores_missing_ones_whole() {
    let memory = MemoryStore::new(Limits::default());
    let expires_at_ms = Some(memory.now_ms() + 1_000_000);
    let item = |key: String, value| Item { database: 3, key: key.into(), value: Ok(value), expires_at_ms };
    let values = || large_values().into_iter().enumerate().map(|(number, value)| (format!("key-{number}"), value));
    for (key, value) in values() {
        assert!(put_if_absent(&memory, &item(key, value)).await.unwrap());
    }
    let found = stored_items(&memory);
    assert!(found.values().all(|item| (item.database, item.expires_at_ms) == (3, expires_at_ms)));
    assert_large_values(found.into_values().collect());

    let (_server, mut connection) = connect(&memory).await;
    redis::cmd("SELECT").arg(3).exec_async(&mut connection).await.unwrap();
    let (string, set) = (FileValue::String("old".into()), FileValue::Set(vec!["old".into()]));
    let small = [("string", string), ("set", set)].map(|(key, value)| (key.to_owned(), value));
    for (key, value) in values().chain(small.clone()) {
        let _: () = connection.del(&key).await.unwrap();
        let _: () = connection.set(&key, "newer").await.unwrap();
        assert!(!put_if_absent(&memory, &item(key.clone(), value)).await.unwrap());
        assert_eq!(connection.get::<_, String>(&key).await.unwrap(), "newer");
    }
    for (key, value) in small {
        let _: () = connection.del(&key).await.unwrap();
        assert!(put_if_absent(&memory, &item(key, value)).await.unwrap());
    }
    assert_eq!(connection.get::<_, String>("string").await.unwrap(), "old");
    assert_eq!(connection.smembers::<_, Vec<String>>("set").await.unwrap(), ["old"]);

    // A large value is first written to a temporary key in the same hash slot. That must also work if the name cannot serve as a
    // hash tag.
    let large = large_values().remove(0);
    for key in ["{tag}x", "a{b", "a}b", "{}"] {
        assert_eq!(put_if_absent(&memory, &item(key.to_owned(), large.clone())).await, Ok(true), "{key}");
        assert_eq!(connection.llen::<_, usize>(key).await.unwrap(), 5000);
    }
    let keys: Vec<String> = connection.keys("annulus-restore*").await.unwrap();
    assert!(keys.is_empty(), "{keys:?}");
}

#[tokio::test]
async fn large_collections_can_be_renamed_copied_and_moved() {
    let memory = MemoryStore::new(Limits::default());
    store_large_values(&memory, None).await;
    let (_server, mut connection) = connect(&memory).await;
    redis::cmd("SELECT").arg(3).exec_async(&mut connection).await.unwrap();
    for key in 0..large_values().len() {
        // Each name is in a different hash slot.
        let [key, moved, copied] = ["key", "moved", "copied"].map(|name| format!("{name}-{key}"));
        redis::cmd("RENAME").arg(&key).arg(&moved).exec_async(&mut connection).await.unwrap();
        redis::cmd("COPY").arg(&moved).arg(&copied).exec_async(&mut connection).await.unwrap();
        redis::cmd("MOVE").arg(&moved).arg(5).exec_async(&mut connection).await.unwrap();
    }
    let (copied, moved): (Vec<_>, Vec<_>) =
        stored_items(&memory).into_values().partition(|item| item.database == 3);
    assert!(copied.iter().all(|item| item.key.starts_with(b"copied")), "{copied:?}");
    assert!(moved.iter().all(|item| item.database == 5 && item.key.starts_with(b"moved")), "{moved:?}");
    assert_large_values(copied);
    assert_large_values(moved);
}

/// Every command reads and writes the stream's main object, so that object must stay small. The stream starts in the format of
/// data level 3, which has all consumers in the main object.
#[tokio::test]
async fn stream_object_stays_small_with_thousands_of_consumers() {
    const CONSUMERS: usize = 4000;
    let memory = MemoryStore::new(Limits::default());
    let (_server, mut connection) = connect(&memory).await;
    let mut early = redis::pipe();
    early.cmd("XGROUP").arg(&["CREATE", "stream", "group", "$", "MKSTREAM"]).ignore();
    early.cmd("XGROUP").arg(&["CREATE", "stream", "other", "$"]).ignore();
    early.cmd("XADD").arg(&["stream", "1-1", "field", "value"]).ignore();
    early.cmd("XREADGROUP").arg(&["GROUP", "group", "early", "STREAMS", "stream", ">"]).ignore();
    early.exec_async(&mut connection).await.unwrap();
    rewrite_head(&memory, b"stream", |head| {
        // The trees of the two groups' consumers.
        head.roots.remove(4);
        head.roots.remove(2);
        let field = protobuf_field;
        let id = [0x08, 1, 0x10, 1];
        // The consumer was seen at time 5, and has one pending entry. Its group has read one entry, and the stream has had one.
        let consumer = [field(1, b"early"), vec![0x10, 5, 0x18, 1]].concat();
        let group = [field(1, b"group"), field(2, &id), field(3, &consumer), vec![0x20, 1]].concat();
        let other = [field(1, b"other"), field(2, &[])].concat();
        head.metadata = [field(1, &id), field(2, &group), field(2, &other), vec![0x18, 1]].concat().into();
    });
    for hundred in 0..CONSUMERS / 100 {
        let mut more = redis::pipe();
        for number in 0..100 {
            let name = format!("consumer-{:04}", hundred * 100 + number);
            more.cmd("XGROUP").arg(&["CREATECONSUMER", "stream", "group", &name]).ignore();
        }
        more.exec_async(&mut connection).await.unwrap();
    }
    redis::cmd("XADD").arg(&["stream", "2-1", "field", "value"]).exec_async(&mut connection).await.unwrap();
    let bytes = memory.object(b"stream").encoded_len();
    assert!(bytes < 16 << 10, "each command reads and writes {bytes} bytes");
    let read = ["GROUP", "group", "consumer-0007", "STREAMS", "stream", ">"];
    redis::cmd("XREADGROUP").arg(&read).exec_async(&mut connection).await.unwrap();
    // The reply to XPENDING: the count, the lowest and highest ID, and each consumer with its number of pending entries.
    type Summary = (u64, String, String, Vec<(String, String)>);
    let summary = async |connection: &mut MultiplexedConnection| -> Summary {
        redis::cmd("XPENDING").arg(&["stream", "group"]).query_async(connection).await.unwrap()
    };
    let one_pending = |name: &str| (name.to_owned(), String::from("1"));
    assert_eq!(summary(&mut connection).await.3, [one_pending("consumer-0007"), one_pending("early")]);
    let claim = ["stream", "group", "consumer-0008", "0", "1-1"];
    redis::cmd("XCLAIM").arg(&claim).exec_async(&mut connection).await.unwrap();
    assert_eq!(summary(&mut connection).await.3, [one_pending("consumer-0007"), one_pending("consumer-0008")]);
    let deleted: u64 = redis::cmd("XGROUP")
        .arg(&["DELCONSUMER", "stream", "group", "consumer-0007"])
        .query_async(&mut connection)
        .await
        .unwrap();
    let consumers: Vec<redis::Value> =
        redis::cmd("XINFO").arg(&["CONSUMERS", "stream", "group"]).query_async(&mut connection).await.unwrap();
    // DELCONSUMER returns the number of the consumer's pending entries. The list has lost that consumer, but includes "early".
    assert_eq!((deleted, consumers.len()), (1, CONSUMERS));
    let dumped: Vec<u8> = redis::cmd("DUMP").arg("stream").query_async(&mut connection).await.unwrap();
    redis::cmd("RESTORE").arg("copy").arg(0).arg(dumped).exec_async(&mut connection).await.unwrap();
    let destroyed: u64 =
        redis::cmd("XGROUP").arg(&["DESTROY", "copy", "group"]).query_async(&mut connection).await.unwrap();
    let left: Vec<redis::Value> =
        redis::cmd("XINFO").arg(&["CONSUMERS", "copy", "other"]).query_async(&mut connection).await.unwrap();
    assert_eq!((destroyed, left.len()), (1, 0));
}
