//! Commands and scripts that move data between hash slots. Moved data must end up in exactly one slot, despite races and failures.
//! The keys `a`, `b` and `c` are in different slots.
//!
//! Below data level 5, such a command was a *transfer*. It first moved the value to a hidden *content* key in the source slot, and
//! stored the command in an *intent*. It then wrote the destination together with a *mark*. The *finisher* cleans up after a transfer
//! that was interrupted.

use crate::memory::MemoryStore;
use crate::old_formats::{MARK_TTL_MS, Transfer};
use crate::transcript::Client;
use annulus_redis::database::Database;
use annulus_redis::store::{
    CommandStore, Consistency, KeyValue, Objects, ProgramOutcome, ProgramRunner, Snapshot,
};
use annulus_redis::{Runner, finish_transfer_program, rescued_key};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, WriteContext};
use dynamo::token::slot;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, Value, cmd};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const TRANSFER_ID: u64 = 0x0123_4567_89ab_cdef;
const SUCCESS: &str = "+OK\r\n";

/// Counts how often each element occurs across all lists.
async fn count_elements(connection: &mut MultiplexedConnection) -> BTreeMap<String, usize> {
    let mut found = BTreeMap::new();
    for key in connection.keys::<_, Vec<String>>("*").await.unwrap() {
        for element in connection.lrange::<_, Vec<String>>(key, 0, -1).await.unwrap() {
            *found.entry(element).or_default() += 1;
        }
    }
    found
}

/// Two clients push to a queue while a third repeatedly moves its contents to a new key, with the command that `build_move` returns.
/// Returns how often each acknowledged element was found, and how many moves failed.
async fn move_during_pushes(build_move: impl Fn(u32) -> redis::Cmd) -> (Vec<usize>, usize) {
    let Client { server, mut connection } = Client::new().await;
    server.store.delay_ms.store(1, SeqCst);
    let is_done = AtomicBool::new(false);
    let fill = async |name: &str| {
        let mut connection = connection.clone();
        for number in 0..300 {
            connection.rpush::<_, _, ()>("queue", format!("{name}{number}")).await.unwrap();
        }
        is_done.store(true, SeqCst);
    };
    let moving = async {
        let (mut connection, mut failed) = (connection.clone(), 0);
        for number in 0.. {
            let result = build_move(number).query_async::<Value>(&mut connection).await;
            failed += usize::from(result.is_err_and(|error| !error.to_string().contains("no such key")));
            if is_done.load(SeqCst) {
                return failed;
            }
        }
        failed
    };
    let ((), (), failed) = tokio::join!(fill("a"), fill("b"), moving);
    let found = count_elements(&mut connection).await;
    let acknowledged = ["a", "b"].iter().flat_map(|name| (0..300).map(move |number| format!("{name}{number}")));
    (acknowledged.map(|element| found.get(&element).copied().unwrap_or(0)).collect(), failed)
}

#[tokio::test]
async fn renaming_a_queue_during_pushes_loses_nothing() {
    let rename = |number| cmd("RENAME").arg("queue").arg(format!("taken:{number}")).clone();
    assert_eq!(move_during_pushes(rename).await, (vec![1; 600], 0));
}

#[tokio::test]
async fn a_script_that_empties_a_queue_loses_nothing() {
    const TAKE: &str = "local all = redis.call('LRANGE', KEYS[1], 0, -1)
        for _, one in ipairs(all) do redis.call('RPUSH', KEYS[2], one) end
        redis.call('DEL', KEYS[1])";
    let take = |number| cmd("EVAL").arg(TAKE).arg(2).arg("queue").arg(format!("taken:{number}")).clone();
    assert_eq!(move_during_pushes(take).await, (vec![1; 600], 0));
}

#[tokio::test]
async fn move_to_an_unavailable_slot_changes_nothing() {
    let mut client = Client::new().await;
    client.check("RPUSH a 1 2 3 => :3\nSADD c 1 => :1").await;
    client.server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
    for line in [
        "LMOVE a b LEFT RIGHT",
        "BLMOVE a b LEFT LEFT 0",
        "RPOPLPUSH a b",
        "BRPOPLPUSH a b 0",
        "RENAME a b",
        "RENAMENX a b",
        "SMOVE c b 1",
        "EVAL redis.call('LPOP',KEYS[1]);redis.call('INCR',KEYS[2]) 2 a b",
    ] {
        client.check(&format!("{line} => -CLUSTERDOWN…")).await;
        client.check("LRANGE a 0 -1 => (1 2 3)\nSCARD c => :1\nEXISTS b => :0").await;
    }
}

fn long_list() -> Vec<String> {
    (0..10_000).map(|number| format!("element-{number:032}")).collect()
}

async fn push_long_list(client: &mut Client) {
    for elements in long_list().chunks(5000) {
        client.connection.rpush::<_, _, ()>("a", elements).await.unwrap();
    }
}

#[tokio::test]
async fn a_large_collection_is_moved_whole() {
    let mut client = Client::new().await;
    push_long_list(&mut client).await;
    for (from, to) in [("a", "b"), ("b", "c")] {
        client.check(&format!("RENAME {from} {to} => OK\nEXISTS {from} => :0")).await;
        assert!(client.connection.lrange::<_, Vec<String>>(to, 0, -1).await.unwrap() == long_list());
    }
}

/// Executes the comma-separated commands of `setup`, and then interrupts `line`, which has taken the value of the key `taken`.
async fn interrupt(line: &str, setup: &str) -> (Client, Transfer) {
    let mut client = Client::new().await;
    for line in setup.split(", ") {
        assert!(!client.query(line).await.starts_with('-'), "{line}");
    }
    let transfer = Transfer::new(TRANSFER_ID, 0, line);
    transfer.take(&client.server.store, b"taken");
    (client, transfer)
}

/// Runs the finisher, and checks that it leaves no hidden key and that a second run changes nothing. Returns the name of the key to
/// which it has rescued the value.
async fn finish(store: &MemoryStore, intent: &Bytes) -> Option<String> {
    let run = async || {
        let program = finish_transfer_program(intent.clone());
        rescued_key(store.transact(vec![intent.clone()], program, Consistency::default()).await.unwrap()).unwrap()
    };
    let objects = || Vec::from_iter(store.keys().into_iter().map(|key| (store.object(&key), key)));
    let rescued = run().await;
    let finished = objects();
    for (object, key) in finished.iter().filter(|(_, key)| Database::of_key(key) == Database::TRANSFERS) {
        assert!(object.visible(store.now_ms()).is_none(), "{key:?} is left");
    }
    assert!(run().await.is_none() && objects() == finished, "the second run has an effect");
    rescued.map(|name| String::from_utf8(name.into()).unwrap())
}

/// Each has the command, the setup, a read of the source, and that read's replies if the value returns and if it has arrived.
const TRANSFERS: [[&str; 5]; 10] = [
    ["RENAME a b", "SET taken 1 EXAT 9999999999", "EXPIRETIME a", ":9999999999", ":-2"],
    ["RENAMENX a b", "HSET taken f v", "HVALS a", "(v)", "()"],
    ["MOVE a} 1", "SET taken 1", "GET a}", "1", "nil"],
    ["SMOVE a b 2", "SADD a 1, SADD taken 2", "SMISMEMBER a 1 2", "(:1 :1)", "(:1 :0)"],
    ["LMOVE a b LEFT RIGHT", "RPUSH a 2 3, RPUSH taken 1", "LRANGE a 0 -1", "(1 2 3)", "(2 3)"],
    ["LMOVE a b RIGHT LEFT", "RPUSH a 1 2, RPUSH taken 3", "LRANGE a 0 -1", "(1 2 3)", "(1 2)"],
    ["LMOVE a b LEFT LEFT", "RPUSH taken 1", "LRANGE a 0 -1", "(1)", "()"],
    ["BLMOVE a b LEFT RIGHT 0", "RPUSH a 2 3, RPUSH taken 1", "LRANGE a 0 -1", "(1 2 3)", "(2 3)"],
    ["RPOPLPUSH a b", "RPUSH a 1 2, RPUSH taken 3", "LRANGE a 0 -1", "(1 2 3)", "(1 2)"],
    ["BRPOPLPUSH a b 0", "RPUSH a 1 2, RPUSH taken 3", "LRANGE a 0 -1", "(1 2 3)", "(1 2)"],
];

#[tokio::test]
async fn finisher_returns_a_value_unless_a_mark_records_its_arrival() {
    for [line, setup, read, returned, arrived] in TRANSFERS {
        for (mark, age_ms, expected) in [
            (None, 0, returned),
            (Some("-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"), 0, returned),
            (Some(":0\r\n"), 0, returned),
            (Some("$-1\r\n"), 0, returned),
            (Some(SUCCESS), 0, arrived),
            (Some(SUCCESS), MARK_TTL_MS + 1000, arrived),
        ] {
            let (mut client, transfer) = interrupt(line, &format!("{setup}, SET b untouched")).await;
            let store = client.server.store.clone();
            if let Some(reply) = mark {
                store.insert(&transfer.mark_key(), Transfer::mark(reply, store.now_ms() - age_ms));
            }
            assert_eq!(finish(&store, &transfer.intent_key()).await, None, "{line}, {mark:?}");
            assert_eq!(client.query(read).await, expected, "{line}, {mark:?}, {age_ms} ms old");
            assert!(store.object(&transfer.mark_key()).visible_ignoring_expiry().is_none(), "{line}, {mark:?}");
            client.check("GET b => untouched").await;
        }
    }
}

/// Such a transfer has completed, and has deleted its mark.
#[tokio::test]
async fn finisher_deletes_what_was_retained_for_a_backup() {
    for [line, setup, read, _, arrived] in TRANSFERS {
        let (mut client, transfer) = interrupt(line, setup).await;
        let (store, retained) = (&client.server.store, transfer.retained_key(3));
        store.remove(&transfer.intent_key());
        store.insert(&retained, transfer.intent(store.now_ms()));
        assert_eq!(finish(store, &retained).await, None, "{line}");
        assert_eq!(client.query(read).await, arrived, "{line}");
    }
}

#[tokio::test]
async fn finisher_returns_a_value_to_the_database_of_its_command() {
    let mut client = Client::new().await;
    client.check("SET taken 1 => OK").await;
    let transfer = Transfer::new(TRANSFER_ID, 5, "RENAME a b");
    transfer.take(&client.server.store, b"taken");
    assert_eq!(finish(&client.server.store, &transfer.intent_key()).await, None);
    client.check("GET a => nil\nSELECT 5 => OK\nGET a => 1").await;
}

#[tokio::test]
async fn finisher_returns_a_large_collection_whole() {
    for is_source_occupied in [false, true] {
        let mut client = Client::new().await;
        push_long_list(&mut client).await;
        let transfer = Transfer::new(TRANSFER_ID, 0, "RENAME a b");
        transfer.take(&client.server.store, b"a");
        if is_source_occupied {
            client.check("RPUSH a new => :1").await;
        }
        let rescued = finish(&client.server.store, &transfer.intent_key()).await;
        assert_eq!(rescued.is_some(), is_source_occupied);
        let key = rescued.as_deref().unwrap_or("a");
        assert!(client.connection.lrange::<_, Vec<String>>(key, 0, -1).await.unwrap() == long_list());
    }
}

#[tokio::test]
async fn finisher_rescues_a_value_that_its_source_cannot_take_back() {
    for (line, setup, read) in [
        ("RENAME a b", "RPUSH taken 1", "LRANGE # 0 -1"),
        ("RENAMENX a b", "SET taken 1", "MGET #"),
        ("MOVE a} 1", "SET taken 1", "MGET #"),
        ("SMOVE a b 1", "SADD taken 1", "SRANDMEMBER # 1"),
        ("LMOVE a b LEFT LEFT", "RPUSH taken 1", "LRANGE # 0 -1"),
        ("RPOPLPUSH a b", "RPUSH taken 1", "LRANGE # 0 -1"),
    ] {
        let source = line.split(' ').nth(1).unwrap();
        let (mut client, transfer) = interrupt(line, &format!("{setup}, SET {source} new")).await;
        let name = finish(&client.server.store, &transfer.intent_key()).await.unwrap();
        assert!(name.starts_with("annulus-moved:") && slot(name.as_bytes()) == slot(source.as_bytes()), "{name}");
        client.check(&format!("{} => (1)\nGET {source} => new\nDBSIZE => :2", read.replace('#', &name))).await;
    }
}

#[tokio::test]
async fn finisher_drops_a_value_that_has_expired() {
    let (mut client, transfer) = interrupt("RENAME a b", "SET taken 1 EX 60").await;
    client.server.store.clock_offset_ms.store(120_000, SeqCst);
    assert_eq!(finish(&client.server.store, &transfer.intent_key()).await, None);
    client.check("DBSIZE => :0").await;
}

/// The objects of a store whose database 0 has just been flushed.
struct Flushed(MemoryStore);

impl Objects for Flushed {
    fn get(&self, key: &Bytes) -> Option<Object> {
        Some(self.0.object(key))
    }

    fn is_flushed(&self, key: &Bytes, _: Hlc) -> bool {
        Database::of_key(key).number() == 0
    }
}

#[tokio::test]
async fn finisher_drops_a_value_whose_database_was_flushed() {
    for line in ["RENAME a b", "LMOVE a b LEFT LEFT"] {
        let (client, transfer) = interrupt(line, "RPUSH taken 1").await;
        let (store, intent) = (client.server.store, transfer.intent_key());
        let now_ms = store.now_ms() + 1000;
        let actor = Actor { incarnation: 2, birth: 1 };
        let write_context = WriteContext { actor, timestamp: Hlc::from_wall(now_ms), now_ms };
        let snapshot = Snapshot { objects: Arc::new(Flushed(store)), slot: Some(slot(&intent)), write_context };
        let outcome = Runner::new(Arc::default()).run(&finish_transfer_program(intent.clone()), &snapshot);
        let ProgramOutcome::Done { reply, writes, .. } = outcome else { panic!("{outcome:?}") };
        assert_eq!(rescued_key(reply), Ok(None));
        assert!(writes.iter().all(|(_, object)| object.visible_ignoring_expiry().is_none()), "{writes:?}");
        for key in [intent, transfer.content_key()] {
            assert!(writes.iter().any(|(written, _)| *written == key), "{key:?} is left");
        }
    }
}
