//! Commands and scripts over several hash slots below data level 5: moved data is in exactly one of them, despite races and failures.

use crate::memory::{Memory, Served, patient, serve};
use annulus_redis::collections::PageKey;
use annulus_redis::config::Limits;
use annulus_redis::database::Database;
use annulus_redis::rdb::{self, Items, Taken};
use annulus_redis::store::{Consistency, KeyValue};
use annulus_redis::{AcrossSlots, Backups, kept_for_backup, sweep_program, transfer_is_due_from_ms};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Payload;
use dynamo::ring::{LEVEL_FIRST, LEVEL_NOTES};
use dynamo::token::slot;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult, Value, cmd};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::oneshot;

async fn served(level: u32) -> (Served, MultiplexedConnection) {
    let served = serve(Memory::of_level(Limits::default(), level)).await;
    let connection = another(&served).await;
    (served, connection)
}

async fn another(served: &Served) -> MultiplexedConnection {
    patient(&redis::Client::open(format!("redis://{}", served.address)).unwrap()).await
}

async fn run(connection: &mut MultiplexedConnection, line: &str) -> RedisResult<Value> {
    let mut words = line.split(' ');
    let mut command = cmd(words.next().unwrap());
    command.arg(words.collect::<Vec<_>>()).query_async(connection).await
}

/// Counts how often each element occurs across all lists.
async fn elements(connection: &mut MultiplexedConnection) -> BTreeMap<String, usize> {
    let mut found = BTreeMap::new();
    for key in connection.keys::<_, Vec<String>>("*").await.unwrap() {
        for element in connection.lrange::<_, Vec<String>>(key, 0, -1).await.unwrap() {
            *found.entry(element).or_default() += 1;
        }
    }
    found
}

/// Two clients push to a queue while a third repeatedly moves its contents to a new key, with the command that `take` builds.
/// Returns how often each acknowledged element was found, and how many moves failed.
async fn taken_while_it_is_filled(level: u32, take: impl Fn(u32) -> redis::Cmd) -> (Vec<usize>, usize) {
    let (served, mut connection) = served(level).await;
    served.store.delay_ms.store(1, SeqCst);
    let is_over = AtomicBool::new(false);
    let fill = async |name: &str| {
        let mut connection = connection.clone();
        for number in 0..300 {
            connection.rpush::<_, _, ()>("queue", format!("{name}{number}")).await.unwrap();
        }
        is_over.store(true, SeqCst);
    };
    let taking = async {
        let (mut connection, mut failed) = (connection.clone(), 0);
        for number in 0.. {
            let taken = take(number).query_async::<Value>(&mut connection).await;
            failed += usize::from(taken.is_err_and(|error| !error.to_string().contains("no such key")));
            if is_over.load(SeqCst) {
                return failed;
            }
        }
        failed
    };
    let ((), (), failed) = tokio::join!(fill("a"), fill("b"), taking);
    let found = elements(&mut connection).await;
    let answered = ["a", "b"].iter().flat_map(|name| (0..300).map(move |number| format!("{name}{number}")));
    (answered.map(|element| found.get(&element).copied().unwrap_or(0)).collect(), failed)
}

#[tokio::test]
async fn renaming_a_queue_during_pushes_loses_nothing() {
    for level in [LEVEL_FIRST, LEVEL_NOTES] {
        let rename = |number| {
            let mut rename = cmd("RENAME");
            rename.arg("queue").arg(format!("taken:{number}"));
            rename
        };
        let (found, failed) = taken_while_it_is_filled(level, rename).await;
        assert!(found.iter().all(|&times| times == 1), "{found:?}");
        assert!(level < LEVEL_NOTES || failed == 0, "{failed} have failed");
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
    let (found, failed) = taken_while_it_is_filled(LEVEL_NOTES, take).await;
    assert!(found.iter().all(|&times| times == 1 || (times > 1 && failed > 0)), "{failed} failed: {found:?}");
}

#[tokio::test]
async fn partly_stored_script_reports_an_uncertain_outcome() {
    let (served, mut connection) = served(LEVEL_NOTES).await;
    served.store.read_only.lock().unwrap().insert(slot(b"b"));
    for (keys, code) in [(["b", "a"], "CLUSTERDOWN"), (["a", "b"], "UNCERTAIN")] {
        let mut both = cmd("EVAL");
        both.arg("redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[2])").arg(2).arg(&keys);
        assert_eq!(both.exec_async(&mut connection).await.unwrap_err().code(), Some(code));
    }
    assert_eq!(seen(&mut connection, &["GET a", "GET b"]).await, ["1", ""]);
}

/// Pauses the next transaction on the slot of `key` until the returned sender fires.
fn hold_up(store: &Memory, key: &str) -> oneshot::Sender<()> {
    let (go_on, going_on) = oneshot::channel();
    *store.held_up.lock().unwrap() = Some((slot(key.as_bytes()), going_on));
    go_on
}

async fn until_held_up(store: &Memory) {
    while store.held_up.lock().unwrap().is_some() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Runs a script that applies `call` to `a` if `b` is 1. After the write to `a` is stored, and before that to `b`, it runs
/// `meanwhile` and changes `b`. The script therefore runs again, and this time does nothing.
async fn taken_back(
    (served, connection): &mut (Served, MultiplexedConnection),
    call: &str,
    meanwhile: impl AsyncFnOnce(&Memory, &mut MultiplexedConnection),
) -> RedisResult<()> {
    run(connection, "SET b 1").await.unwrap();
    let mut script = cmd("EVAL");
    script.arg(format!("if redis.call('GET', 'b') == '1' then redis.call({call}) redis.call('SET', 'b', 0) end"));
    script.arg(2).arg("a").arg("b");
    let (go_on, mut own) = (hold_up(&served.store, "b"), another(served).await);
    let others = async {
        until_held_up(&served.store).await;
        meanwhile(&served.store, connection).await;
        run(connection, "SET b 2").await.unwrap();
        go_on.send(()).unwrap();
    };
    tokio::join!(script.exec_async(&mut own), others).0
}

#[tokio::test]
async fn script_rolls_back_only_keys_that_were_not_written_since() {
    for level in [LEVEL_FIRST, LEVEL_NOTES] {
        for (call, meanwhile, after) in [
            ("'SET', 'a', 'new'", &[][..], "old"),
            ("'DEL', 'a'", &[], "old"),
            ("'SET', 'a', 'new'", &["SET a other"], "other"),
            ("'SET', 'a', 'new'", &["SET a new"], "new"),
            ("'DEL', 'a'", &["SET a other", "DEL a"], ""),
        ] {
            let mut both = served(level).await;
            run(&mut both.1, "SET a old").await.unwrap();
            let ended = taken_back(&mut both, call, async |_, other| drop(seen(other, meanwhile).await)).await;
            assert_eq!(seen(&mut both.1, &["GET a"]).await, [after], "{call}, then {meanwhile:?}");
            assert_eq!(ended.is_ok(), meanwhile.is_empty(), "{call}, then {meanwhile:?}: {ended:?}");
        }
    }
}

/// The first correction affects another key in the same slot.
#[tokio::test]
async fn second_correction_preserves_writes_made_before_the_first() {
    const COPY: &str = "local b = redis.call('GET', 'b')
        if b ~= '3' then redis.call('MSET', 'a', 'new', '{a}copy', b) redis.call('SET', 'b', 0) end";
    let (served, mut connection) = served(LEVEL_NOTES).await;
    seen(&mut connection, &["SET a old", "SET b 1"]).await;
    let (first, mut own) = (hold_up(&served.store, "b"), another(&served).await);
    let others = async {
        until_held_up(&served.store).await;
        seen(&mut connection, &["SET a new", "SET b 2"]).await;
        let second = hold_up(&served.store, "b");
        first.send(()).unwrap();
        until_held_up(&served.store).await;
        run(&mut connection, "SET b 3").await.unwrap();
        second.send(()).unwrap();
    };
    let mut script = cmd("EVAL");
    let (ended, ()) = tokio::join!(script.arg(COPY).arg(2).arg("a").arg("b").exec_async(&mut own), others);
    assert_eq!(seen(&mut connection, &["GET a", "GET {a}copy"]).await, ["new", "2"]);
    assert!(ended.is_err());
}

/// Pages that no key refers to can be deleted at any time.
#[tokio::test]
async fn rollback_does_not_restore_a_collection_without_its_pages() {
    let mut both = served(LEVEL_NOTES).await;
    both.1.rpush::<_, _, ()>("a", (0..5000).collect::<Vec<u32>>()).await.unwrap();
    let sweep = async |store: &Memory, _: &mut MultiplexedConnection| {
        let pages: Vec<Bytes> = store.keys().into_iter().filter(|key| PageKey::of_stored(key).is_some()).collect();
        assert!(!pages.is_empty());
        store.transact(pages.clone(), sweep_program(pages), Consistency::default()).await.unwrap();
    };
    let ended = taken_back(&mut both, "'DEL', 'a'", sweep).await;
    assert_eq!(seen(&mut both.1, &["LRANGE a 2500 2500"]).await, [""]);
    assert!(ended.unwrap_err().to_string().contains("some hash slots were applied"));
}

/// The coordinating node's clock is set back during the rename, as if another node with a slower clock completed it.
#[tokio::test]
async fn rename_completed_by_another_node_undoes_no_write_despite_clock_skew() {
    for (before, meanwhile, after) in [
        ("SET b earlier", "SET b later", ["moved", "later"]),
        ("SET b earlier", "DEL b", ["moved", ""]),
        ("SET b earlier", "PING", ["", "moved"]),
        ("DEL b", "PING", ["", "moved"]),
    ] {
        let (served, mut connection) = served(LEVEL_NOTES).await;
        seen(&mut connection, &["SET a moved", "SET b first", before]).await;
        served.store.ahead_ms.store(50_000, SeqCst);
        served.store.read_only.lock().unwrap().insert(slot(b"b"));
        run(&mut connection, "RENAME a b").await.unwrap_err();
        served.store.read_only.lock().unwrap().clear();
        served.store.ahead_ms.store(0, SeqCst);
        run(&mut connection, meanwhile).await.unwrap();
        served.store.collect();
        let across_slots = AcrossSlots::new(Arc::new(served.store.clone()));
        across_slots.end_transfer(&notes(&served.store)[0]).await.unwrap();
        assert_eq!(seen(&mut connection, &["GET a", "GET b"]).await, after, "{before}, {meanwhile}");
    }
}

/// Here the clock is set back while the coordinating node completes the rename itself, after its client may have timed out.
#[tokio::test]
async fn delayed_rename_undoes_no_write_despite_clock_skew() {
    let (served, mut connection) = served(LEVEL_NOTES).await;
    run(&mut connection, "SET a moved").await.unwrap();
    served.store.ahead_ms.store(50_000, SeqCst);
    let (go_on, mut own) = (hold_up(&served.store, "a"), another(&served).await);
    let others = async {
        until_held_up(&served.store).await;
        served.store.ahead_ms.store(0, SeqCst);
        tokio::time::sleep(Duration::from_millis(1100)).await;
        run(&mut connection, "SET b later").await.unwrap();
        go_on.send(()).unwrap();
    };
    tokio::join!(run(&mut own, "RENAME a b"), others).0.unwrap_err();
    assert_eq!(seen(&mut connection, &["GET a", "GET b"]).await, ["moved", "later"]);
}

fn notes(store: &Memory) -> Vec<Bytes> {
    let is_note = |key: &Bytes| transfer_is_due_from_ms(key, &store.object(key)).is_some();
    store.keys().into_iter().filter(is_note).collect()
}

/// Runs each command, and returns the replies as text.
async fn seen(connection: &mut MultiplexedConnection, lines: &[&str]) -> Vec<String> {
    let mut seen = Vec::new();
    for line in lines {
        seen.push(match run(connection, line).await {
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
    seen
}

/// The slot of `b` rejects writes when data is moved there from `a`.
#[tokio::test]
async fn move_to_an_unavailable_slot_completes_later() {
    for level in [LEVEL_FIRST, LEVEL_NOTES] {
        for (moves, look, before, after) in [
            ("LMOVE a b LEFT RIGHT", "LRANGE", ["1 2 3", "x"], ["2 3", "x 1"]),
            ("BLMOVE a b LEFT LEFT 0", "LRANGE", ["1 2 3", "x"], ["2 3", "1 x"]),
            ("RPOPLPUSH a b", "LRANGE", ["1 2 3", "x"], ["1 2", "3 x"]),
            ("BRPOPLPUSH a b 0", "LRANGE", ["1 2 3", "x"], ["1 2", "3 x"]),
            ("RENAME a b", "LRANGE", ["1 2 3", "x"], ["", "1 2 3"]),
            ("RENAMENX a b", "LRANGE", ["1 2 3", ""], ["", "1 2 3"]),
            ("SMOVE a b 2", "SMEMBERS", ["1 2 3", "x"], ["1 3", "2 x"]),
        ] {
            let (served, mut connection) = served(level).await;
            let add = if look == "LRANGE" { "RPUSH" } else { "SADD" };
            for (key, items) in ["a", "b"].into_iter().zip(before).filter(|(_, items)| !items.is_empty()) {
                run(&mut connection, &format!("{add} {key} {items}")).await.unwrap();
            }
            served.store.read_only.lock().unwrap().insert(slot(b"b"));
            let refused = run(&mut connection, moves).await.unwrap_err().to_string();
            assert!(refused.contains("1 of 2 required replicas"), "{moves}: {refused}");
            let there = u64::from(!before[1].is_empty()) + u64::from(!after[0].is_empty());
            assert_eq!(connection.keys::<_, Vec<String>>("*").await.unwrap().len() as u64, there, "{moves}");
            served.store.read_only.lock().unwrap().clear();
            let across_slots = AcrossSlots::new(Arc::new(served.store.clone()));
            let notes_left = notes(&served.store);
            assert_eq!(notes_left.len(), 1, "{moves}");
            // Two nodes may find the intent record and complete the move concurrently.
            let (one, other) =
                tokio::join!(across_slots.end_transfer(&notes_left[0]), across_slots.end_transfer(&notes_left[0]));
            assert_eq!((one, other), (Ok(()), Ok(())));
            let range = if look == "LRANGE" { " 0 -1" } else { "" };
            let looks = ["a", "b"].map(|key| format!("{look} {key}{range}"));
            assert_eq!(seen(&mut connection, &looks.each_ref().map(String::as_str)).await, after, "{moves}");
            assert!(notes(&served.store).is_empty());
        }
    }
}

#[tokio::test]
async fn move_is_rolled_back_if_the_destination_rejects_it() {
    for level in [LEVEL_FIRST, LEVEL_NOTES] {
        for (moves, meanwhile, after) in [
            ("LMOVE a b LEFT RIGHT", "SET b x", "1 2 3"),
            ("LMOVE a b RIGHT RIGHT", "SET b x", "1 2 3"),
            ("RPOPLPUSH a b", "SET b x", "1 2 3"),
            ("RENAMENX a b", "SET b x", "1 2 3"),
        ] {
            let (served, mut connection) = served(level).await;
            run(&mut connection, "RPUSH a 1 2 3").await.unwrap();
            served.store.read_only.lock().unwrap().insert(slot(b"b"));
            run(&mut connection, moves).await.unwrap_err();
            served.store.read_only.lock().unwrap().clear();
            run(&mut connection, meanwhile).await.unwrap();
            let across_slots = AcrossSlots::new(Arc::new(served.store.clone()));
            across_slots.end_transfer(&notes(&served.store)[0]).await.unwrap();
            assert_eq!(seen(&mut connection, &["LRANGE a 0 -1", "GET b"]).await, [after, "x"], "{moves}");
        }
        // The source key has been reused too.
        let (served, mut connection) = served(level).await;
        run(&mut connection, "RPUSH a 1 2 3").await.unwrap();
        served.store.read_only.lock().unwrap().insert(slot(b"b"));
        run(&mut connection, "RENAMENX a b").await.unwrap_err();
        served.store.read_only.lock().unwrap().clear();
        run(&mut connection, "MSET a x b x").await.unwrap();
        let across_slots = AcrossSlots::new(Arc::new(served.store.clone()));
        across_slots.end_transfer(&notes(&served.store)[0]).await.unwrap();
        let names: Vec<String> = connection.keys("annulus-moved:*").await.unwrap();
        assert_eq!(connection.lrange::<_, Vec<u32>>(&names[0], 0, -1).await.unwrap(), [1, 2, 3]);
    }
}

/// Returns the lists and sets in the slot of `a`, as the backup with this number sees them.
fn in_backup(store: &Memory, number: Option<u64>) -> Vec<String> {
    let mut keys: Vec<Bytes> = store.keys().into_iter().filter(|key| slot(key) == slot(b"a")).collect();
    let (mut taken, mut items) = (Taken::new(number), Items::new(store.now_ms()));
    keys.iter().for_each(|key| taken.add(key, &store.object(key)));
    keys.iter().filter(|key| store.object(key).visible(0).is_some()).for_each(|key| taken.occupy(key));
    keys.sort_by_key(|key| std::cmp::Reverse(taken.turn(key)));
    keys.iter().for_each(|key| items.add_for_the_end(key.clone(), store.object(key)));
    let mut found: Vec<_> = items.finish().filter_map(|item| taken.give_back(item.unwrap())).collect();
    found.extend(std::iter::from_fn(|| taken.left_over()));
    let text = |item: rdb::Item| {
        let Ok(rdb::Value::List(all) | rdb::Value::Set(all)) = item.value else { panic!("{item:?}") };
        let name = if item.key.starts_with(b"annulus-moved:") { b"beside" } else { &item.key[..] };
        String::from_utf8([name, b": ", &all.join(&b' ')].concat()).unwrap()
    };
    found.into_iter().map(text).collect()
}

/// Executes commands one by one, and waits for the background steps of each.
async fn run_whole(store: &Memory, connection: &mut MultiplexedConnection, lines: &[&str]) {
    for line in lines {
        run(connection, line).await.unwrap();
        tokio::time::sleep(Duration::from_millis(2)).await;
        while notes(store).iter().any(|note| kept_for_backup(note).is_none()) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

#[tokio::test]
async fn backup_has_concurrently_moved_data_at_its_source() {
    const POP: &str = "LMOVE a b LEFT LEFT";
    for level in [LEVEL_FIRST, LEVEL_NOTES] {
        for (lines, expected) in [
            (&["RPUSH a 1 2 3 4 5", POP, "RPOPLPUSH a b", POP, "LMOVE a b RIGHT LEFT"][..], &["a: 1 2 3 4 5"][..]),
            (&["RPUSH a 1 2", POP, POP], &["a: 1 2"]),
            (&["RPUSH a 1 2", POP, "RENAME a c"], &["a: 1 2"]),
            (&["SADD a 1", "SMOVE a b 1", "SADD a 1", "SMOVE a b 1", "SADD a 1"], &["a: 1"]),
            (&["RPUSH a 1", POP, "SADD a 2"], &["a: 2", "beside: 1"]),
        ] {
            let (served, mut connection) = served(level).await;
            let number = Backups::begin(&served.store).await.unwrap();
            run_whole(&served.store, &mut connection, lines).await;
            assert_eq!(in_backup(&served.store, Some(number)), expected, "{lines:?}");
        }
    }
}

#[tokio::test]
async fn moved_data_is_retained_until_running_backups_end_or_time_out() {
    let (served, mut connection) = served(LEVEL_NOTES).await;
    let store = &served.store;
    let first = Backups::begin(store).await.unwrap();
    run_whole(store, &mut connection, &["RPUSH a 1 2 3 4", "LMOVE a b LEFT LEFT"]).await;
    let second = Backups::begin(store).await.unwrap();
    run_whole(store, &mut connection, &["LMOVE a b LEFT LEFT"]).await;
    assert_eq!([first, second].map(|number| in_backup(store, Some(number))), [["a: 1 2 3 4"], ["a: 2 3 4"]]);
    Backups::end(store, second).await.unwrap();
    for (minutes, is_renewed, ended_below) in [(20, true, first), (40, false, first), (60, false, second + 1)] {
        store.ahead_ms.store(minutes * 60_000, SeqCst);
        assert!(!is_renewed || Backups::renew(store, first).await.unwrap());
        assert_eq!(Backups::ended_below(store, true).await.unwrap(), ended_below, "after {minutes} minutes");
    }
    assert!(!Backups::renew(store, first).await.unwrap(), "it does not come back");
    let third = Backups::begin(store).await.unwrap();
    assert_eq!(Backups::ended_below(store, false).await.unwrap(), third + 1, "there is no room");
    assert!(!Backups::renew(store, third).await.unwrap());

    run_whole(store, &mut connection, &["LMOVE a b LEFT LEFT"]).await;
    assert_eq!(notes(store).len(), 2, "nothing more is kept");
    AcrossSlots::new(Arc::new(store.clone())).forget_kept(&notes(store)).await.unwrap();
    let is_left = |key: &Bytes| Taken::is_content(key) && store.object(key).visible(0).is_some();
    assert!(notes(store).is_empty() && !store.keys().iter().any(is_left));
}

/// A node finds an intent record and then stalls, while another node completes the move.
#[tokio::test]
async fn move_retained_for_a_backup_is_not_applied_twice() {
    let (served, mut connection) = served(LEVEL_NOTES).await;
    let store = &served.store;
    Backups::begin(store).await.unwrap();
    run(&mut connection, "RPUSH a 1").await.unwrap();
    store.read_only.lock().unwrap().insert(slot(b"b"));
    run(&mut connection, "LMOVE a b LEFT LEFT").await.unwrap_err();
    store.read_only.lock().unwrap().clear();
    store.delay_ms.store(20, SeqCst);
    let (across_slots, note) = (AcrossSlots::new(Arc::new(store.clone())), notes(store).remove(0));
    let mut slow = Box::pin(across_slots.end_transfer(&note));
    assert!(futures::poll!(&mut slow).is_pending());
    tokio::time::sleep(Duration::from_millis(30)).await;
    assert!(futures::poll!(&mut slow).is_pending());
    across_slots.end_transfer(&note).await.unwrap();
    store.collect();
    slow.await.unwrap();
    assert_eq!(seen(&mut connection, &["LRANGE a 0 -1", "LRANGE b 0 -1"]).await, ["", "1"]);
}

#[tokio::test]
async fn data_in_transit_is_hidden_from_clients_and_removed_by_flushall() {
    let (served, mut connection) = served(LEVEL_NOTES).await;
    run(&mut connection, "RPUSH a 1 2 3").await.unwrap();
    served.store.read_only.lock().unwrap().insert(slot(b"b"));
    run(&mut connection, "RENAME a b").await.unwrap_err();
    served.store.read_only.lock().unwrap().clear();
    let all = ["DBSIZE", "KEYS *", "RANDOMKEY", "EXISTS a b"];
    assert_eq!(seen(&mut connection, &all).await, ["0", "", "", "0"]);
    assert_eq!(in_backup(&served.store, None), ["a: 1 2 3"], "a backup has it all the same");
    run(&mut connection, "FLUSHALL").await.unwrap();
    assert!(notes(&served.store).is_empty());
}

#[tokio::test]
async fn a_large_collection_is_moved_whole() {
    let (served, mut connection) = served(LEVEL_NOTES).await;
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
    while !notes(&served.store).is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn value_in_transit_counts_as_a_key_but_notes_and_marks_do_not() {
    let (served, mut connection) = served(LEVEL_NOTES).await;
    let store = &served.store;
    // A node that crashes at the end of a transfer leaves its mark.
    let mark = Database::OF_TRANSFERS.stored(&Bytes::from_static(b"{c}12345678m"));
    let (timestamp, payload) = (Hlc::from_wall(store.now_ms()), Payload::Bytes(Bytes::from_static(b"+OK\r\n")));
    store.put_blind(&mark, dynamo::object::Value { timestamp, expires_at_ms: None, payload }, 1);
    assert!(!rdb::holds_keys(store).await.unwrap());

    run(&mut connection, "SET a moved").await.unwrap();
    store.read_only.lock().unwrap().insert(slot(b"b"));
    run(&mut connection, "RENAME a b").await.unwrap_err();
    assert_eq!(notes(store).len(), 1);
    assert!(rdb::holds_keys(store).await.unwrap());
    assert!(!rdb::holds_more_than(store, 1).await.unwrap());
}
