//! Tests that an `EXEC` is atomic or fails, whatever its size, its commands and the other clients. The tests saturate the CPU, so
//! nextest runs them one at a time.

use crate::backup::connect;
use crate::long_transactions::{HEAD_START, slow_script};
use crate::pipelines::{connect_all, race, start};
use annulus_tests::ring::{Ring, runs};
use anyhow::{Context, anyhow, ensure};
use rand::seq::index::sample;
use redis::{Commands, Connection, Pipeline, Value, cmd, pipe};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const KEYS_MAX: usize = 100_000;

/// Spreads numbered clients over the four nodes.
fn connect_client(ring: &Ring, number: usize) -> anyhow::Result<Connection> {
    connect(ring, u16::try_from(number % 4)?)
}

fn transaction(commands: impl IntoIterator<Item = String>) -> Pipeline {
    let mut transaction = pipe();
    for command in commands {
        transaction.add_command(redis::Cmd::new().arg(Vec::from_iter(command.split(' '))).clone());
    }
    transaction.atomic().clone()
}

/// Executes a transaction that must fail, and returns its error.
fn error_of(transaction: &Pipeline, connection: &mut Connection) -> anyhow::Result<String> {
    // In an atomic pipeline, the library replaces the error of `EXEC` with its own.
    let mut commands = pipe().cmd("MULTI").clone();
    transaction.cmd_iter().for_each(|command| _ = commands.add_command(command.clone()));
    Ok(commands.cmd("EXEC").exec(connection).err().context("the transaction has committed")?.to_string())
}

/// Calls `client` on several threads, with the number of each.
fn concurrently(clients: usize, client: impl Fn(usize) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    let client = &client;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..clients).map(|number| scope.spawn(move || client(number))));
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a client panicked"))?)
    })
}

/// Executes `work`, while a client of each node repeats `check`. It gets the node's number.
fn observed(
    ring: &Ring,
    check: impl Fn(usize, &mut Connection) -> anyhow::Result<()> + Sync,
    work: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let is_done = AtomicBool::new(false);
    let observe = |node| {
        let mut connection = connect_client(ring, node)?;
        while !is_done.load(Relaxed) {
            check(node, &mut connection)?;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    };
    let (_, result) = race(
        || concurrently(4, observe),
        || {
            let result = work();
            is_done.store(true, Relaxed);
            Ok(result)
        },
    )?;
    result
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn exec_is_atomic_up_to_the_limit_of_keys_and_fails_beyond_it() -> anyhow::Result<()> {
    let ring = start()?;
    let mut client = connect_client(&ring, 0)?;
    let increments = |keys: usize| transaction((0..keys).map(|key| format!("INCR counter:{key}")));
    let check = |node: usize, observer: &mut Connection| {
        // Each `EXEC` increments both counters, so the one that is read later cannot be lower.
        let first: Option<u8> = observer.get("counter:0")?;
        let last: u8 = observer.incr("counter:9999", 0)?;
        ensure!(last >= first.unwrap_or(0), "node {node} has found a part of the EXEC");
        std::thread::sleep(Duration::from_millis(20));
        Ok(())
    };
    observed(&ring, check, || {
        for (round, keys) in [(1, 10_000), (2, KEYS_MAX)] {
            let counts: Vec<u8> = increments(keys).query(&mut client)?;
            ensure!(counts.len() == keys && counts[..10_000].iter().all(|&count| count == round));
        }
        Ok(())
    })?;
    let error = error_of(&increments(KEYS_MAX + 1), &mut client)?;
    ensure!(error.contains("Nothing was written") && error.contains("without MULTI"), "{error}");
    let counts: Vec<u8> = transaction((0..KEYS_MAX).map(|key| format!("GET counter:{key}"))).query(&mut client)?;
    ensure!(counts[..10_000] == [2; 10_000] && counts[10_000..].iter().all(|&count| count == 1));
    ensure!(!client.exists::<_, bool>(format!("counter:{KEYS_MAX}"))?);
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn exec_of_30_mib_is_atomic_and_reports_all_its_events() -> anyhow::Result<()> {
    const KEYS: usize = 40_000;
    let ring = start()?;
    let mut client = connect_client(&ring, 0)?;
    let mut subscriber = connect_client(&ring, 1)?;
    cmd("CONFIG").arg(&["SET", "notify-keyspace-events", "E$"]).exec(&mut client)?;
    let mut subscriber = subscriber.as_pubsub();
    subscriber.set_read_timeout(Some(Duration::from_mins(2)))?;
    subscriber.subscribe("__keyevent@0__:set")?;
    let value = "v".repeat(600);
    let sets = transaction((0..KEYS).map(|key| format!("SET some:long:prefix:{key} {value}")));
    let check = |_, observer: &mut Connection| {
        let has_first: bool = observer.exists("some:long:prefix:0")?;
        let has_last: bool = observer.exists(format!("some:long:prefix:{}", KEYS - 1))?;
        ensure!(has_last || !has_first, "a client has found a part of the EXEC");
        Ok(())
    };
    let receive_all = move || Ok((0..KEYS).try_for_each(|_| subscriber.get_message().map(drop))?);
    race(receive_all, || observed(&ring, check, || Ok(sets.exec(&mut client)?))).map(drop)
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn large_execs_that_contend_for_their_keys_all_commit_atomically() -> anyhow::Result<()> {
    const KEYS: usize = 2000;
    let ring = start()?;
    let transfer = |client| {
        let mut connection = connect_client(&ring, client)?;
        for _ in 0..runs(3) {
            let keys = sample(&mut rand::rng(), KEYS, 100).into_iter().zip([1, -1].into_iter().cycle());
            transaction(keys.map(|(key, amount)| format!("INCRBY account:{key} {amount}")))
                .exec(&mut connection)?;
        }
        Ok(())
    };
    let check = |node, observer: &mut Connection| {
        if node > 0 {
            return Ok(observer.incr(format!("account:{node}"), 0)?);
        }
        let balances: Vec<Option<i64>> =
            transaction((0..KEYS).map(|key| format!("GET account:{key}"))).query(observer)?;
        ensure!(balances.into_iter().flatten().sum::<i64>() == 0, "a client has found a part of an EXEC");
        Ok(())
    };
    observed(&ring, check, || concurrently(48, transfer))?;
    check(0, &mut connect_client(&ring, 0)?)
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn exec_that_computes_for_longer_than_the_request_timeout_commits_and_fails_no_other_client() -> anyhow::Result<()>
{
    let ring = start()?;
    let mut client = connect_client(&ring, 0)?;
    // The scripts stand in for a busy machine, on which the additions alone take this long.
    let delays = (0..30).map(|_| String::from("EVAL while\tos.clock()<0.2\tdo\tend 0"));
    let additions = (0..KEYS_MAX).map(|member| format!("SADD {{set}} {member}"));
    let exec = transaction(additions.chain(delays).chain([String::from("INCR other")]));
    let check =
        |node: usize, observer: &mut Connection| Ok(observer.incr(["{set}:count", "{other}:count"][node % 2], 1)?);
    observed(&ring, check, || Ok(exec.exec(&mut client)?))?;
    ensure!(client.scard::<_, usize>("{set}")? == KEYS_MAX && client.get::<_, u8>("other")? == 1);
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn exec_of_many_commands_on_large_collections_in_several_slots_commits() -> anyhow::Result<()> {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let ring = start()?;
    let mut client = connect_client(&ring, 0)?;
    for key in KEYS {
        client.zadd_multiple::<_, _, _, ()>(key, &Vec::from_iter((0..15_000).map(|score| (score, score))))?;
    }
    // Each pop shows which page the next one needs.
    transaction((0..2000).flat_map(|_| KEYS.map(|key| format!("ZPOPMIN {key}")))).exec(&mut client)?;
    for key in KEYS {
        ensure!(client.zcard::<_, usize>(key)? == 13_000 && client.zrange::<_, [u32; 1]>(key, 0, 0)? == [2000]);
    }
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn only_one_of_two_execs_that_watch_a_key_and_use_the_whole_database_commits() -> anyhow::Result<()> {
    let ring = start()?;
    let [mut first, mut second, ..] = connect_all(&ring)?;
    let commands = ["DBSIZE", "KEYS none", "SCAN 0", "RANDOMKEY", "FLUSHDB"];
    for (run, command) in commands.into_iter().cycle().take(runs(40)).enumerate() {
        let key = format!("key:{run}");
        let exec = transaction([String::from(command), format!("SET {key} 1")]);
        for client in [&mut first, &mut second] {
            cmd("WATCH").arg(&key).exec(client)?;
        }
        let commits = |client: &mut Connection| Ok(exec.query::<Value>(client)? != Value::Nil);
        let outcomes = race(|| commits(&mut first), || commits(&mut second))?;
        ensure!(outcomes.0 != outcomes.1, "run {run}, with {command}: {outcomes:?}");
    }
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn no_client_finds_a_state_between_the_flush_and_the_writes_of_an_exec() -> anyhow::Result<()> {
    let ring = start()?;
    let replace = |name: &str| {
        transaction(
            ["SET early 1", "FLUSHDB", "SET current NAME", "RPUSH NAME 1"].map(|line| line.replace("NAME", name)),
        )
    };
    let mut client = connect_client(&ring, 0)?;
    replace("first").exec(&mut client)?;
    cmd("SELECT").arg(1).exec(&mut client)?;
    client.set::<_, _, ()>("kept", 1)?;
    let write = |writer| {
        let mut connection = connect_client(&ring, writer)?;
        (0..runs(60)).try_for_each(|run| Ok(replace(&format!("{writer}:{run}")).exec(&mut connection)?))
    };
    let check = |node, observer: &mut Connection| {
        let before: String = observer.get("current")?;
        // A transaction that waits for the flush holds the lock of a slot that the next `EXEC` needs.
        if node == 0 {
            observer.incr::<_, _, ()>("{current}:count", 1)?;
        }
        let after: String = observer.get("current")?;
        ensure!(before == after || !observer.exists::<_, bool>(&before)?, "{before} remains beside {after}");
        let snapshot =
            transaction([String::from("GET current"), format!("LLEN {after}"), String::from("EXISTS early")]);
        let (current, length, early): (String, u8, u8) = snapshot.query(observer)?;
        ensure!((length, early) == (u8::from(current == after), 0), "{current}, {after}: {length}, {early}");
        Ok(())
    };
    observed(&ring, check, || concurrently(2, write))?;
    ensure!(client.exists::<_, bool>("kept")?, "another database was flushed");
    let keys: Vec<String> = connect(&ring, 1)?.keys("[^{]*")?;
    ensure!(keys.len() == 2, "{keys:?}");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn exec_that_fails_flushes_nothing() -> anyhow::Result<()> {
    let ring = start()?;
    let [mut client, mut other, ..] = connect_all(&ring)?;
    cmd("WATCH").arg("watched").exec(&mut client)?;
    other.set::<_, _, ()>("watched", 1)?;
    ensure!(transaction([String::from("FLUSHALL")]).query::<Value>(&mut client)? == Value::Nil);
    let large_writes = (0..5).map(|key| format!("BITOP OR copy:{key} large"));
    let oversized = ["FLUSHALL", "SETRANGE large 7000000 x"].map(String::from).into_iter().chain(large_writes);
    let error = error_of(&transaction(oversized), &mut client)?;
    ensure!(error.contains("Nothing was written"), "{error}");
    ensure!(other.keys::<_, Vec<String>>("*")? == ["watched"]);
    transaction([String::from("FLUSHALL")]).exec(&mut client)?;
    ensure!(other.keys::<_, Vec<String>>("*")?.is_empty());
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn exec_is_aborted_only_if_its_client_has_waited_for_it_and_has_sent_nothing_more() -> anyhow::Result<()> {
    let ring = start()?;
    let keys = [String::from("{locked}")];
    let script = slow_script(&keys, &[String::from("slow")], Duration::from_millis(3500), "return 0");
    let many_slots = String::from_iter((0..300).map(|key| format!("INCR other:{key}\r\n")));
    let timeout = Duration::from_millis(1600);
    // Further queued commands, the commands after `EXEC`, the time until the client closes, and whether the `EXEC` must commit.
    let cases = [
        ("", "", timeout, false),
        // The node is about to close this connection.
        ("KILL", "", timeout, false),
        // With this command, the connection does not read during the `EXEC`.
        ("SELECT 0\r\n", "", timeout, false),
        (many_slots.as_str(), "", timeout, false),
        ("", "PING\r\n", timeout, true),
        ("SELECT 0\r\n", "PING\r\n", timeout, true),
        ("", "", Duration::ZERO, true),
        ("SELECT 0\r\n", "", Duration::ZERO, true),
    ];
    let client = |number: usize| {
        let (queued, later, wait, must_commit) = cases[number / 4];
        let key = format!("{{locked}}:{number}");
        std::thread::sleep(HEAD_START);
        let mut stream = TcpStream::connect(ring.address(u16::try_from(number % 4)?))?;
        let requests = format!("MULTI\r\nINCR {key}\r\n{}EXEC\r\n{later}", queued.replace("KILL", ""));
        stream.write_all(requests.as_bytes())?;
        std::thread::sleep(wait / 2);
        if queued == "KILL" {
            let address = stream.local_addr()?.to_string();
            cmd("CLIENT").arg(&["KILL", &address]).exec(&mut connect_client(&ring, number)?)?;
        }
        std::thread::sleep(wait / 2);
        stream.shutdown(Shutdown::Write)?;
        let mut replies = String::new();
        stream.read_to_string(&mut replies)?;
        // This transaction waits behind the `EXEC`, if that is still queued.
        let count: u8 = connect_client(&ring, number)?.incr(&key, 0)?;
        ensure!(count == u8::from(must_commit), "case {}: the count is {count}", number / 4);
        ensure!(replies.contains("-EXECABORT") != must_commit, "case {}: {replies}", number / 4);
        Ok(())
    };
    race(|| concurrently(4 * cases.len(), client), || Ok(script.exec(&mut connect_client(&ring, 0)?)?)).map(drop)
}
