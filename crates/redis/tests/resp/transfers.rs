//! Commands and scripts over several hash slots below data level 5, where they are not atomic. Moved data must end up in exactly one
//! slot, despite races and failures. The keys `a`, `b` and `c` are in different slots.
//!
//! A *transfer* (RENAME, LMOVE, SMOVE) first moves the value to a hidden key in the source slot, and stores the command in an *intent*
//! record. It then writes the destination together with a *marker*, which prevents a second write. Finally it deletes its hidden keys.
//! Any node that finds an intent can complete the transfer.
//!
//! A script stores its writes one slot at a time. If a key that it has read changes meanwhile, it runs again, and *corrects* or rolls
//! back the writes that it has already stored.

use crate::memory::MemoryStore;
use crate::server::{TestServer, open_connection, serve};
use annulus_redis::collections::PageKey;
use annulus_redis::config::Limits;
use annulus_redis::database::Database;
use annulus_redis::dataset::{self, ItemConverter, MovedValues};
use annulus_redis::rdb;
use annulus_redis::store::{CommandStore, Consistency, KeyValue};
use annulus_redis::{BackupRegistry, CrossSlotExecutor, sweep_program};
use annulus_store::hidden_keys::{retained_for_backup, transfer_due_at_ms};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Payload;
use dynamo::ring::{DATA_LEVEL_1, DATA_LEVEL_4};
use dynamo::token::slot;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult, Value, cmd};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::oneshot;

async fn start(level: u32) -> (TestServer, MultiplexedConnection) {
    let server = serve(MemoryStore::with_level(Limits::default(), level)).await;
    let connection = connect(&server).await;
    (server, connection)
}

async fn connect(server: &TestServer) -> MultiplexedConnection {
    open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await
}

async fn run(connection: &mut MultiplexedConnection, line: &str) -> RedisResult<Value> {
    let mut words = line.split(' ');
    let mut command = cmd(words.next().unwrap());
    command.arg(words.collect::<Vec<_>>()).query_async(connection).await
}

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
async fn move_during_pushes(level: u32, build_move: impl Fn(u32) -> redis::Cmd) -> (Vec<usize>, usize) {
    let (server, mut connection) = start(level).await;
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
    for level in [DATA_LEVEL_1, DATA_LEVEL_4] {
        let rename = |number| {
            let mut rename = cmd("RENAME");
            rename.arg("queue").arg(format!("taken:{number}"));
            rename
        };
        let (found, failed) = move_during_pushes(level, rename).await;
        assert!(found.iter().all(|&times| times == 1), "{found:?}");
        assert!(level < DATA_LEVEL_4 || failed == 0, "{failed} moves failed");
    }
}

/// A script's writes cannot be rolled back once other clients have built on them. So after a failed script an element may be
/// duplicated, but it is never lost.
#[tokio::test]
async fn a_script_that_empties_a_queue_loses_nothing() {
    const TAKE: &str = "local all = redis.call('LRANGE', KEYS[1], 0, -1)
        for _, one in ipairs(all) do redis.call('RPUSH', KEYS[2], one) end
        redis.call('DEL', KEYS[1])";
    let take = |number| {
        let mut take = cmd("EVAL");
        take.arg(TAKE).arg(2).arg("queue").arg(format!("taken:{number}"));
        take
    };
    let (found, failed) = move_during_pushes(DATA_LEVEL_4, take).await;
    assert!(found.iter().all(|&times| times == 1 || (times > 1 && failed > 0)), "{failed} failed: {found:?}");
}

#[tokio::test]
async fn partly_stored_script_reports_an_uncertain_outcome() {
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
    for (keys, code) in [(["b", "a"], "CLUSTERDOWN"), (["a", "b"], "UNCERTAIN")] {
        let mut both = cmd("EVAL");
        both.arg("redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[2])").arg(2).arg(&keys);
        assert_eq!(both.exec_async(&mut connection).await.unwrap_err().code(), Some(code));
    }
    assert_eq!(run_all(&mut connection, &["GET a", "GET b"]).await, ["1", ""]);
}

/// Pauses the next transaction on the slot of `key` until the returned sender fires.
fn pause_slot(store: &MemoryStore, key: &str) -> oneshot::Sender<()> {
    let (resume, resumed) = oneshot::channel();
    *store.paused_slot.lock().unwrap() = Some((slot(key.as_bytes()), resumed));
    resume
}

async fn wait_until_paused(store: &MemoryStore) {
    while store.paused_slot.lock().unwrap().is_some() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Forces a script to roll back its write to `a`. If `b` is 1, the script runs `redis.call` with the arguments in `call`, and sets
/// `b`. The script is paused between storing `a` and storing `b`. During the pause, `meanwhile` runs and `b` is set to 2. The script
/// therefore runs again, and this time writes nothing. Returns the script's result.
async fn force_rollback(
    (server, connection): &mut (TestServer, MultiplexedConnection),
    call: &str,
    meanwhile: impl AsyncFnOnce(&MemoryStore, &mut MultiplexedConnection),
) -> RedisResult<()> {
    run(connection, "SET b 1").await.unwrap();
    let mut script = cmd("EVAL");
    script.arg(format!("if redis.call('GET', 'b') == '1' then redis.call({call}) redis.call('SET', 'b', 0) end"));
    script.arg(2).arg("a").arg("b");
    let (resume, mut second_client) = (pause_slot(&server.store, "b"), connect(server).await);
    let interference = async {
        wait_until_paused(&server.store).await;
        meanwhile(&server.store, connection).await;
        run(connection, "SET b 2").await.unwrap();
        resume.send(()).unwrap();
    };
    tokio::join!(script.exec_async(&mut second_client), interference).0
}

#[tokio::test]
async fn script_rolls_back_only_keys_that_were_not_written_since() {
    for level in [DATA_LEVEL_1, DATA_LEVEL_4] {
        for (call, meanwhile, after) in [
            ("'SET', 'a', 'new'", &[][..], "old"),
            ("'DEL', 'a'", &[], "old"),
            ("'SET', 'a', 'new'", &["SET a other"], "other"),
            ("'SET', 'a', 'new'", &["SET a new"], "new"),
            ("'DEL', 'a'", &["SET a other", "DEL a"], ""),
        ] {
            let mut setup = start(level).await;
            run(&mut setup.1, "SET a old").await.unwrap();
            let result =
                force_rollback(&mut setup, call, async |_, other| drop(run_all(other, meanwhile).await)).await;
            assert_eq!(run_all(&mut setup.1, &["GET a"]).await, [after], "{call}, then {meanwhile:?}");
            assert_eq!(result.is_ok(), meanwhile.is_empty(), "{call}, then {meanwhile:?}: {result:?}");
        }
    }
}

/// The script runs three times, because `b` changes twice. Its first correction changes only `{a}copy`. Its second correction would
/// restore `a` to `old`, but must not: another client wrote `a` before the first correction.
#[tokio::test]
async fn second_correction_preserves_writes_made_before_the_first() {
    const COPY: &str = "local b = redis.call('GET', 'b')
        if b ~= '3' then redis.call('MSET', 'a', 'new', '{a}copy', b) redis.call('SET', 'b', 0) end";
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    run_all(&mut connection, &["SET a old", "SET b 1"]).await;
    let (resume_first_run, mut second_client) = (pause_slot(&server.store, "b"), connect(&server).await);
    let interference = async {
        wait_until_paused(&server.store).await;
        run_all(&mut connection, &["SET a new", "SET b 2"]).await;
        let resume_second_run = pause_slot(&server.store, "b");
        resume_first_run.send(()).unwrap();
        wait_until_paused(&server.store).await;
        run(&mut connection, "SET b 3").await.unwrap();
        resume_second_run.send(()).unwrap();
    };
    let mut script = cmd("EVAL");
    let (result, ()) =
        tokio::join!(script.arg(COPY).arg(2).arg("a").arg("b").exec_async(&mut second_client), interference);
    assert_eq!(run_all(&mut connection, &["GET a", "GET {a}copy"]).await, ["new", "2"]);
    assert!(result.is_err());
}

/// A large collection is stored as *pages* under hidden keys. Once the script has deleted `a`, garbage collection may delete its pages
/// at any time. `sweep` does so before the rollback.
#[tokio::test]
async fn rollback_does_not_restore_a_collection_without_its_pages() {
    let mut setup = start(DATA_LEVEL_4).await;
    setup.1.rpush::<_, _, ()>("a", (0..5000).collect::<Vec<u32>>()).await.unwrap();
    let sweep = async |store: &MemoryStore, _: &mut MultiplexedConnection| {
        let pages: Vec<Bytes> =
            store.keys().into_iter().filter(|key| PageKey::from_stored(key).is_some()).collect();
        assert!(!pages.is_empty());
        store.transact(pages.clone(), sweep_program(pages), Consistency::default()).await.unwrap();
    };
    let result = force_rollback(&mut setup, "'DEL', 'a'", sweep).await;
    assert_eq!(run_all(&mut setup.1, &["LRANGE a 2500 2500"]).await, [""]);
    assert!(result.unwrap_err().to_string().contains("some hash slots were applied"));
}

/// The rename starts with a clock that is 50 s ahead, and is interrupted. The clock is then set back, as if another node with a slower
/// clock completed the rename.
#[tokio::test]
async fn rename_completed_by_another_node_undoes_no_write_despite_clock_skew() {
    for (before, meanwhile, after) in [
        ("SET b earlier", "SET b later", ["moved", "later"]),
        ("SET b earlier", "DEL b", ["moved", ""]),
        ("SET b earlier", "PING", ["", "moved"]),
        ("DEL b", "PING", ["", "moved"]),
    ] {
        let (server, mut connection) = start(DATA_LEVEL_4).await;
        run_all(&mut connection, &["SET a moved", "SET b first", before]).await;
        server.store.clock_offset_ms.store(50_000, SeqCst);
        server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
        run(&mut connection, "RENAME a b").await.unwrap_err();
        server.store.read_only_slots.lock().unwrap().clear();
        server.store.clock_offset_ms.store(0, SeqCst);
        run(&mut connection, meanwhile).await.unwrap();
        server.store.remove_tombstones();
        let executor = CrossSlotExecutor::new(Arc::new(server.store.clone()));
        executor.complete_transfer(&intents(&server.store)[0]).await.unwrap();
        assert_eq!(run_all(&mut connection, &["GET a", "GET b"]).await, after, "{before}, {meanwhile}");
    }
}

/// The rename starts with a clock that is 50 s ahead. It is then paused for more than a second, and the clock is set back. After
/// such a delay, the client may have timed out and written `b` itself, so the rename must not overwrite `b`.
#[tokio::test]
async fn delayed_rename_undoes_no_write_despite_clock_skew() {
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    run(&mut connection, "SET a moved").await.unwrap();
    server.store.clock_offset_ms.store(50_000, SeqCst);
    let (resume, mut second_client) = (pause_slot(&server.store, "a"), connect(&server).await);
    let interference = async {
        wait_until_paused(&server.store).await;
        server.store.clock_offset_ms.store(0, SeqCst);
        tokio::time::sleep(Duration::from_millis(1100)).await;
        run(&mut connection, "SET b later").await.unwrap();
        resume.send(()).unwrap();
    };
    tokio::join!(run(&mut second_client, "RENAME a b"), interference).0.unwrap_err();
    assert_eq!(run_all(&mut connection, &["GET a", "GET b"]).await, ["moved", "later"]);
}

/// Returns the keys of all intent records, including those that finished transfers retain for backups.
fn intents(store: &MemoryStore) -> Vec<Bytes> {
    let is_intent = |key: &Bytes| transfer_due_at_ms(key, &store.object(key)).is_some();
    store.keys().into_iter().filter(is_intent).collect()
}

/// Runs each command, and returns the replies as text.
async fn run_all(connection: &mut MultiplexedConnection, lines: &[&str]) -> Vec<String> {
    let mut replies = Vec::new();
    for line in lines {
        replies.push(match run(connection, line).await {
            Ok(Value::Array(items)) => items
                .into_iter()
                .map(|item| redis::from_redis_value(item).unwrap())
                .collect::<Vec<String>>()
                .join(" "),
            Ok(Value::Nil) => String::new(),
            Ok(value) => redis::from_redis_value(value).unwrap(),
            Err(error) => error.to_string(),
        });
    }
    replies
}

/// The slot of `b` rejects writes while the command runs, and recovers afterwards.
#[tokio::test]
async fn move_to_an_unavailable_slot_completes_later() {
    for level in [DATA_LEVEL_1, DATA_LEVEL_4] {
        for (command, read_command, before, after) in [
            ("LMOVE a b LEFT RIGHT", "LRANGE", ["1 2 3", "x"], ["2 3", "x 1"]),
            ("BLMOVE a b LEFT LEFT 0", "LRANGE", ["1 2 3", "x"], ["2 3", "1 x"]),
            ("RPOPLPUSH a b", "LRANGE", ["1 2 3", "x"], ["1 2", "3 x"]),
            ("BRPOPLPUSH a b 0", "LRANGE", ["1 2 3", "x"], ["1 2", "3 x"]),
            ("RENAME a b", "LRANGE", ["1 2 3", "x"], ["", "1 2 3"]),
            ("RENAMENX a b", "LRANGE", ["1 2 3", ""], ["", "1 2 3"]),
            ("SMOVE a b 2", "SMEMBERS", ["1 2 3", "x"], ["1 3", "2 x"]),
        ] {
            let (server, mut connection) = start(level).await;
            let add = if read_command == "LRANGE" { "RPUSH" } else { "SADD" };
            for (key, items) in ["a", "b"].into_iter().zip(before).filter(|(_, items)| !items.is_empty()) {
                run(&mut connection, &format!("{add} {key} {items}")).await.unwrap();
            }
            server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
            let refused = run(&mut connection, command).await.unwrap_err().to_string();
            assert!(refused.contains("1 of 2 required replicas"), "{command}: {refused}");
            // The value in transit is hidden, so clients see only the old `b` and what is left of `a`.
            let key_count = u64::from(!before[1].is_empty()) + u64::from(!after[0].is_empty());
            assert_eq!(connection.keys::<_, Vec<String>>("*").await.unwrap().len() as u64, key_count, "{command}");
            server.store.read_only_slots.lock().unwrap().clear();
            let executor = CrossSlotExecutor::new(Arc::new(server.store.clone()));
            let pending = intents(&server.store);
            assert_eq!(pending.len(), 1, "{command}");
            // Two nodes may find the intent record and complete the move concurrently.
            let (first, second) =
                tokio::join!(executor.complete_transfer(&pending[0]), executor.complete_transfer(&pending[0]));
            assert_eq!((first, second), (Ok(()), Ok(())));
            let range = if read_command == "LRANGE" { " 0 -1" } else { "" };
            let reads = ["a", "b"].map(|key| format!("{read_command} {key}{range}"));
            assert_eq!(run_all(&mut connection, &reads.each_ref().map(String::as_str)).await, after, "{command}");
            assert!(intents(&server.store).is_empty());
        }
    }
}

#[tokio::test]
async fn move_is_rolled_back_if_the_destination_rejects_it() {
    for level in [DATA_LEVEL_1, DATA_LEVEL_4] {
        for (command, meanwhile, after) in [
            ("LMOVE a b LEFT RIGHT", "SET b x", "1 2 3"),
            ("LMOVE a b RIGHT RIGHT", "SET b x", "1 2 3"),
            ("RPOPLPUSH a b", "SET b x", "1 2 3"),
            ("RENAMENX a b", "SET b x", "1 2 3"),
        ] {
            let (server, mut connection) = start(level).await;
            run(&mut connection, "RPUSH a 1 2 3").await.unwrap();
            server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
            run(&mut connection, command).await.unwrap_err();
            server.store.read_only_slots.lock().unwrap().clear();
            run(&mut connection, meanwhile).await.unwrap();
            let executor = CrossSlotExecutor::new(Arc::new(server.store.clone()));
            executor.complete_transfer(&intents(&server.store)[0]).await.unwrap();
            assert_eq!(run_all(&mut connection, &["LRANGE a 0 -1", "GET b"]).await, [after, "x"], "{command}");
        }
        // If the source key has been overwritten too, the value is saved under a new key, `annulus-moved:…`.
        let (server, mut connection) = start(level).await;
        run(&mut connection, "RPUSH a 1 2 3").await.unwrap();
        server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
        run(&mut connection, "RENAMENX a b").await.unwrap_err();
        server.store.read_only_slots.lock().unwrap().clear();
        run(&mut connection, "MSET a x b x").await.unwrap();
        let executor = CrossSlotExecutor::new(Arc::new(server.store.clone()));
        executor.complete_transfer(&intents(&server.store)[0]).await.unwrap();
        let names: Vec<String> = connection.keys("annulus-moved:*").await.unwrap();
        assert_eq!(connection.lrange::<_, Vec<u32>>(&names[0], 0, -1).await.unwrap(), [1, 2, 3]);
    }
}

/// Returns the lists and sets that a backup would contain for the slot of `a`. A backup stores moved values under their source keys.
/// `number` is the backup's number in the `BackupRegistry`. With `None`, the values of finished transfers are left out.
fn backup_contents(store: &MemoryStore, number: Option<u64>) -> Vec<String> {
    let mut keys: Vec<Bytes> = store.keys().into_iter().filter(|key| slot(key) == slot(b"a")).collect();
    let (mut moved, mut items) = (MovedValues::new(number), ItemConverter::new(store.now_ms()));
    // Follow the steps of a real backup: find the moved values, note which keys still have a value, and convert each key to an RDB
    // item.
    keys.iter().for_each(|key| moved.add(key, &store.object(key)));
    keys.iter()
        .filter(|key| store.object(key).visible_ignoring_expiry().is_some())
        .for_each(|key| moved.mark_occupied(key));
    keys.sort_by_key(|key| std::cmp::Reverse(moved.conversion_order(key)));
    keys.iter().for_each(|key| items.add_deferred(key.clone(), store.object(key)));
    let mut found: Vec<_> = items.finish().filter_map(|item| moved.restore_to_source(item.unwrap())).collect();
    // Moved elements that could not be merged into an existing key form items of their own.
    found.extend(std::iter::from_fn(|| moved.next_unmerged()));
    let text = |item: rdb::Item| {
        let Ok(rdb::Value::List(all) | rdb::Value::Set(all)) = item.value else { panic!("{item:?}") };
        let name = if item.key.starts_with(b"annulus-moved:") { b"annulus-moved" } else { &item.key[..] };
        String::from_utf8([name, b": ", &all.join(&b' ')].concat()).unwrap()
    };
    found.into_iter().map(text).collect()
}

/// Executes commands one by one, and waits for the background steps of each.
async fn run_to_completion(store: &MemoryStore, connection: &mut MultiplexedConnection, lines: &[&str]) {
    for line in lines {
        run(connection, line).await.unwrap();
        tokio::time::sleep(Duration::from_millis(2)).await;
        while intents(store).iter().any(|intent| retained_for_backup(intent).is_none()) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

#[tokio::test]
async fn data_moved_during_a_backup_appears_at_its_source() {
    const POP: &str = "LMOVE a b LEFT LEFT";
    for level in [DATA_LEVEL_1, DATA_LEVEL_4] {
        for (lines, expected) in [
            (&["RPUSH a 1 2 3 4 5", POP, "RPOPLPUSH a b", POP, "LMOVE a b RIGHT LEFT"][..], &["a: 1 2 3 4 5"][..]),
            (&["RPUSH a 1 2", POP, POP], &["a: 1 2"]),
            (&["RPUSH a 1 2", POP, "RENAME a c"], &["a: 1 2"]),
            (&["SADD a 1", "SMOVE a b 1", "SADD a 1", "SMOVE a b 1", "SADD a 1"], &["a: 1"]),
            (&["RPUSH a 1", POP, "SADD a 2"], &["a: 2", "annulus-moved: 1"]),
        ] {
            let (server, mut connection) = start(level).await;
            let number = BackupRegistry::begin(&server.store).await.unwrap();
            run_to_completion(&server.store, &mut connection, lines).await;
            assert_eq!(backup_contents(&server.store, Some(number)), expected, "{lines:?}");
        }
    }
}

#[tokio::test]
async fn moved_data_is_retained_until_running_backups_end_or_time_out() {
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    let store = &server.store;
    let first = BackupRegistry::begin(store).await.unwrap();
    run_to_completion(store, &mut connection, &["RPUSH a 1 2 3 4", "LMOVE a b LEFT LEFT"]).await;
    let second = BackupRegistry::begin(store).await.unwrap();
    run_to_completion(store, &mut connection, &["LMOVE a b LEFT LEFT"]).await;
    assert_eq!([first, second].map(|number| backup_contents(store, Some(number))), [["a: 1 2 3 4"], ["a: 2 3 4"]]);
    BackupRegistry::end(store, second).await.unwrap();
    // A backup times out 30 minutes after its last renewal. All backups with a number below `ended_below` have ended.
    for (minutes, is_renewed, ended_below) in [(20, true, first), (40, false, first), (60, false, second + 1)] {
        store.clock_offset_ms.store(minutes * 60_000, SeqCst);
        assert!(!is_renewed || BackupRegistry::renew(store, first).await.unwrap());
        assert_eq!(
            BackupRegistry::expire_and_get_lowest_number(store, /* has_disk_space */ true).await.unwrap(),
            ended_below,
            "after {minutes} minutes"
        );
    }
    assert!(!BackupRegistry::renew(store, first).await.unwrap(), "a backup that timed out cannot be renewed");
    let third = BackupRegistry::begin(store).await.unwrap();
    assert_eq!(
        BackupRegistry::expire_and_get_lowest_number(store, /* has_disk_space */ false).await.unwrap(),
        third + 1,
        "all backups end when space runs out"
    );
    assert!(!BackupRegistry::renew(store, third).await.unwrap());

    run_to_completion(store, &mut connection, &["LMOVE a b LEFT LEFT"]).await;
    assert_eq!(intents(store).len(), 2, "only the two moves made during backups are retained");
    CrossSlotExecutor::new(Arc::new(store.clone())).delete_retained(&intents(store)).await.unwrap();
    let is_leftover =
        |key: &Bytes| MovedValues::is_moved_value(key) && store.object(key).visible_ignoring_expiry().is_some();
    assert!(intents(store).is_empty() && !store.keys().iter().any(is_leftover));
}

/// A node finds an intent record and then stalls, while another node completes the move.
#[tokio::test]
async fn move_retained_for_a_backup_is_not_applied_twice() {
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    let store = &server.store;
    BackupRegistry::begin(store).await.unwrap();
    run(&mut connection, "RPUSH a 1").await.unwrap();
    store.read_only_slots.lock().unwrap().insert(slot(b"b"));
    run(&mut connection, "LMOVE a b LEFT LEFT").await.unwrap_err();
    store.read_only_slots.lock().unwrap().clear();
    store.delay_ms.store(20, SeqCst);
    let (executor, intent) = (CrossSlotExecutor::new(Arc::new(store.clone())), intents(store).remove(0));
    // Poll `slow` only until it has read the intent record. Each operation on the store takes 20 ms.
    let mut slow = Box::pin(executor.complete_transfer(&intent));
    assert!(futures::poll!(&mut slow).is_pending());
    tokio::time::sleep(Duration::from_millis(30)).await;
    assert!(futures::poll!(&mut slow).is_pending());
    executor.complete_transfer(&intent).await.unwrap();
    store.remove_tombstones();
    slow.await.unwrap();
    assert_eq!(run_all(&mut connection, &["LRANGE a 0 -1", "LRANGE b 0 -1"]).await, ["", "1"]);
}

#[tokio::test]
async fn data_in_transit_is_hidden_from_clients_and_removed_by_flushall() {
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    run(&mut connection, "RPUSH a 1 2 3").await.unwrap();
    server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
    run(&mut connection, "RENAME a b").await.unwrap_err();
    server.store.read_only_slots.lock().unwrap().clear();
    let all = ["DBSIZE", "KEYS *", "RANDOMKEY", "EXISTS a b"];
    assert_eq!(run_all(&mut connection, &all).await, ["0", "", "", "0"]);
    assert_eq!(backup_contents(&server.store, None), ["a: 1 2 3"], "a backup still contains the data");
    run(&mut connection, "FLUSHALL").await.unwrap();
    assert!(intents(&server.store).is_empty());
}

#[tokio::test]
async fn a_large_collection_is_moved_whole() {
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    let expected: Vec<String> = (0..10_000).map(|number| format!("element-{number:032}")).collect();
    for elements in expected.chunks(5000) {
        connection.rpush::<_, _, ()>("a", elements).await.unwrap();
    }
    for (from, to) in [("a", "b"), ("b", "c")] {
        run(&mut connection, &format!("RENAME {from} {to}")).await.unwrap();
        assert!(!connection.exists::<_, bool>(from).await.unwrap());
        assert!(connection.lrange::<_, Vec<String>>(to, 0, -1).await.unwrap() == expected);
    }
    // The last steps run in the background.
    while !intents(&server.store).is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn value_in_transit_counts_as_a_key_but_intents_and_markers_do_not() {
    let (server, mut connection) = start(DATA_LEVEL_4).await;
    let store = &server.store;
    // A node that crashes at the end of a transfer leaves its marker behind.
    // The marker's key is a hash tag, an 8-byte ID, and the letter `m`.
    let marker = Database::TRANSFERS.stored_key(&Bytes::from_static(b"{c}12345678m"));
    let (timestamp, payload) = (Hlc::from_wall(store.now_ms()), Payload::Bytes(Bytes::from_static(b"+OK\r\n")));
    let writer_id = 1;
    store.add_sibling(
        &marker,
        dynamo::object::Value { timestamp, expires_at_ms: None, payload, is_overwrite: false },
        writer_id,
    );
    assert!(!dataset::has_keys(store).await.unwrap());

    run(&mut connection, "SET a moved").await.unwrap();
    store.read_only_slots.lock().unwrap().insert(slot(b"b"));
    run(&mut connection, "RENAME a b").await.unwrap_err();
    assert_eq!(intents(store).len(), 1);
    assert!(dataset::has_keys(store).await.unwrap());
    assert!(!dataset::has_more_keys_than(store, 1).await.unwrap());
}
