//! Tests commands that arrive while a transaction computes, or holds its locks, for long. `ANNULUS_RUNS` sets how often each test repeats
//! its race. The transactions saturate the CPU, so nextest runs the tests one at a time.

use crate::backup::connect;
use crate::pipelines::{connect_all, race, start};
use annulus_tests::ring::{Ring, runs};
use anyhow::{anyhow, ensure};
use redis::{Commands, Connection, FromRedisValue, cmd, pipe};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// How long a slow transaction holds its locks: longer than the timeout for a forwarded write, but less than the request timeout.
const LOCKED_TIME: Duration = Duration::from_millis(3500);
/// Long enough for a transaction to take its locks.
pub(crate) const HEAD_START: Duration = Duration::from_secs(1);

/// Returns a script that locks `keys` for `time`, and then executes `body`. It stands in for a large transaction,
/// whose duration would depend on the machine.
///
/// The script waits by making the leader run it again and again. Each run reads a new, undeclared key, which
/// causes the next run. The key's name comes from `TIME`, and has one of the hash `tags`. The leader stops such a
/// script after about 160 runs, so each run lasts a 150th of `time`.
pub(crate) fn slow_script(keys: &[String], tags: &[String], time: Duration, body: &str) -> redis::Cmd {
    const WAIT: &str = "
        local now = redis.call('TIME')
        if now[1] + now[2] / 1e6 < tonumber(ARGV[1]) then
            while os.clock() < run_seconds do end
            return redis.call('GET', '{' .. ARGV[2 + now[2] % (#ARGV - 1)] .. '}' .. now[1] .. ':' .. now[2])
        end";
    // Also declare the tags as keys. A transaction that declares only one slot is optimistic: it would run again
    // after a conflict.
    let keys = [keys, tags].concat();
    let until = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + time;
    let script = format!("local run_seconds = {} {WAIT} {body}", time.as_secs_f64() / 150.0);
    cmd("EVAL").arg(script).arg(keys.len()).arg(keys).arg(until.as_secs_f64()).arg(tags).clone()
}

/// Executes `count` runs of a race that mostly waits, several at a time.
fn run_concurrently(count: usize, run: impl Fn(usize) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    const CONCURRENT_RUNS_MAX: usize = 25;
    Vec::from_iter(0..count).chunks(CONCURRENT_RUNS_MAX).try_for_each(|numbers| {
        std::thread::scope(|scope| {
            let threads: Vec<_> = numbers.iter().map(|number| scope.spawn(|| run(*number))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a run panicked"))?)
        })
    })
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn write_of_a_watched_plain_key_does_not_overtake_a_long_exec() -> anyhow::Result<()> {
    write_during_long_exec("SET")
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn write_of_a_watched_transactional_key_does_not_overtake_a_long_exec() -> anyhow::Result<()> {
    write_during_long_exec("SETNX")
}

/// Each run creates a key with the command `create`, watches it, and sets it while `EXEC` is running.
fn write_during_long_exec(create: &str) -> anyhow::Result<()> {
    let ring = start()?;
    let commits = AtomicUsize::new(0);
    run_concurrently(runs(8), |run| {
        let (mut watcher, mut writer) = (connect(&ring, 0)?, connect(&ring, u16::try_from(run % 4)?)?);
        let keys = ["watched", "marker"].map(|name| format!("{{{run}}}{name}"));
        cmd(create).arg(&keys[0]).arg("old").exec(&mut watcher)?;
        cmd("WATCH").arg(&keys[0]).exec(&mut watcher)?;
        let script =
            slow_script(&keys, &[format!("slow:{run}")], LOCKED_TIME, "return redis.call('INCR', KEYS[2])");
        let (reply, was_committed) = race(
            || Ok(pipe().atomic().add_command(script).query::<Option<[u8; 1]>>(&mut watcher)?),
            || {
                std::thread::sleep(HEAD_START);
                writer.set::<_, _, ()>(&keys[0], "new")?;
                Ok(writer.exists::<_, bool>(&keys[1])?)
            },
        )?;
        ensure!(reply.is_some() == was_committed, "run {run}: EXEC committed after the watched key was written");
        commits.fetch_add(was_committed.into(), Relaxed);
        Ok(())
    })?;
    let commits = commits.into_inner();
    println!("{commits} writes waited for their EXEC");
    ensure!(commits > 0, "every write arrived before its EXEC had locked the key");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn deletion_counts_exactly_while_its_slot_is_locked() -> anyhow::Result<()> {
    let ring = start()?;
    run_concurrently(runs(12), |run| {
        let (mut locker, mut deleter) = (connect(&ring, 0)?, connect(&ring, u16::try_from(run % 4)?)?);
        let keys = [format!("token:{run}")];
        let (create, body) =
            [("SETNX", "return 0"), ("SET", "return 0"), ("SET", "return redis.call('DEL', KEYS[1])")][run % 3];
        cmd(create).arg(&keys).arg(1).exec(&mut locker)?;
        let counts = race(
            || Ok(slow_script(&keys, &[format!("slow:{run}")], LOCKED_TIME, body).query::<u8>(&mut locker)?),
            || {
                std::thread::sleep(HEAD_START);
                Ok(deleter.del::<_, u8>(&keys)?)
            },
        )?;
        ensure!(counts.0 + counts.1 == 1, "run {run}: {counts:?}");
        Ok(())
    })
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn deletion_that_races_with_a_first_transaction_either_counts_its_write_or_leaves_it() -> anyhow::Result<()> {
    let ring = start()?;
    run_concurrently(runs(8), |run| {
        let (mut writer, mut deleter) = (connect(&ring, 0)?, connect(&ring, u16::try_from(run % 4)?)?);
        let keys = [format!("key:{run}")];
        let script =
            slow_script(&keys, &[format!("slow:{run}")], LOCKED_TIME, "return redis.call('INCR', KEYS[1])");
        let (_, deleted) = race(
            || Ok(script.query::<u8>(&mut writer)?),
            || {
                std::thread::sleep(HEAD_START);
                Ok(deleter.del::<_, u8>(&keys)?)
            },
        )?;
        let remaining: u8 = writer.exists(&keys)?;
        ensure!(deleted + remaining == 1, "run {run}: {deleted} deleted, {remaining} remaining");
        Ok(())
    })
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn node_with_one_thread_serves_clients_while_a_script_computes() -> anyhow::Result<()> {
    // `TIME` is the start of the script, which executes for 900 ms.
    const SCRIPT: &str = "while os.clock() < 0.9 do end
        for _, key in ipairs(KEYS) do redis.call('INCR', key) end
        return redis.call('TIME')";
    let ring = Ring::start_with_env(&[("TOKIO_WORKER_THREADS", "1")], &["--nodes", "4", "--partitions", "64"])?;
    let (mut client, mut observers) = (connect(&ring, 0)?, connect_all(&ring)?);
    let to_ms = |(seconds, microseconds): (u64, u64)| seconds * 1000 + microseconds / 1000;
    for keys in [&[][..], &["a"], &["a", "b"]] {
        let mut served_ms = Vec::new();
        let started_ms = std::thread::scope(|scope| {
            let script = scope.spawn(|| cmd("EVAL").arg(SCRIPT).arg(keys.len()).arg(keys).query(&mut client));
            while !script.is_finished() {
                for observer in &mut observers {
                    served_ms.push(to_ms(cmd("TIME").query(observer)?));
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            anyhow::Ok(to_ms(script.join().map_err(|_| anyhow!("the client panicked"))??))
        })?;
        // The nodes are queried in turn, so this many replies include one from the node that executes the script.
        let overlapping = served_ms.iter().filter(|&ms| (started_ms + 100..started_ms + 900).contains(ms)).count();
        ensure!(overlapping >= observers.len(), "{overlapping} replies during a script on {keys:?}");
    }
    let counts: [u8; 2] = client.mget(&["a", "b"])?;
    ensure!(counts == [2, 1], "{counts:?}");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn node_serves_clients_between_many_short_scripts() -> anyhow::Result<()> {
    const SCRIPTS: usize = 200;
    let ring = Ring::start_with_env(
        &[("TOKIO_WORKER_THREADS", "1")],
        &["--nodes", "1", "--replication-factor", "1", "--partitions", "64"],
    )?;
    let mut clients = (0..SCRIPTS).map(|_| connect(&ring, 0)).collect::<Result<Vec<_>, _>>()?;
    let (mut observer, mut served_at) = (connect(&ring, 0)?, Vec::<(u64, u64)>::new());
    let started_at: Vec<(u64, u64)> = std::thread::scope(|scope| {
        let scripts = scope.spawn(|| {
            for (key, client) in clients.iter_mut().enumerate() {
                let script =
                    "while os.clock() < 0.01 do end redis.call('INCR', KEYS[1]) return redis.call('TIME')";
                client.send_packed_command(&cmd("EVAL").arg(script).arg(1).arg(key).get_packed_command())?;
            }
            let replies = clients.iter_mut().map(|client| Ok(redis::from_redis_value(client.recv_response()?)?));
            replies.collect::<anyhow::Result<_>>()
        });
        while !scripts.is_finished() {
            served_at.push(cmd("TIME").query(&mut observer)?);
        }
        scripts.join().map_err(|_| anyhow!("the client panicked"))?
    })?;
    let scripts_between = |times: &[_]| started_at.iter().filter(|&at| (times[0]..times[1]).contains(at)).count();
    let most = served_at.windows(2).map(scripts_between).max().unwrap_or(SCRIPTS);
    ensure!(most <= SCRIPTS / 8, "a request has waited for {most} scripts");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn burst_of_long_scripts_either_commits_or_is_refused() -> anyhow::Result<()> {
    const CLIENTS: usize = 24;
    let ring = Ring::start_with_env(&[("TOKIO_WORKER_THREADS", "1")], &["--nodes", "3", "--partitions", "64"])?;
    let commits = AtomicUsize::new(0);
    run_concurrently(CLIENTS, |run| {
        let (mut client, key) = (connect(&ring, u16::try_from(run % 3)?)?, format!("key:{run}"));
        let script = "while os.clock() < 0.8 do end return redis.call('INCR', KEYS[1])";
        let reply = match cmd("EVAL").arg(script).arg(1).arg(&key).query::<Option<usize>>(&mut client) {
            Err(error) if error.code() == Some("OVERLOADED") => None,
            reply => reply?,
        };
        let stored: Option<usize> = client.get(&key)?;
        ensure!(stored == reply && stored <= Some(1), "run {run}: {reply:?} returned, {stored:?} stored");
        commits.fetch_add(stored.unwrap_or(0), Relaxed);
        Ok(())
    })?;
    // Some node leads at least eight of the keys, and cannot execute all their scripts within the request timeout.
    let commits = commits.into_inner();
    ensure!((3..CLIENTS).contains(&commits), "{commits} scripts have committed");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn command_on_many_elements_does_not_queue_behind_long_scripts() -> anyhow::Result<()> {
    const SCRIPTS: usize = 6;
    let ring = Ring::start_with_env(
        &[("TOKIO_WORKER_THREADS", "1")],
        &["--nodes", "1", "--replication-factor", "1", "--partitions", "64"],
    )?;
    let mut client = connect(&ring, 0)?;
    let members = |prefix: &str| Vec::from_iter((0..5000).map(|number| format!("{prefix}:{number}")));
    client.sadd::<_, _, ()>("set", members("old"))?;
    let finished = AtomicUsize::new(0);
    let run_script = |run: usize| {
        let script = "while os.clock() < 0.6 do end return redis.call('INCR', KEYS[1])";
        cmd("EVAL").arg(script).arg(1).arg(run).exec(&mut connect(&ring, 0)?)?;
        finished.fetch_add(1, Relaxed);
        Ok(())
    };
    let add_members = || {
        while finished.load(Relaxed) == 0 {
            std::thread::sleep(Duration::from_millis(10));
        }
        client.sadd::<_, _, ()>("set", members("new"))?;
        Ok(finished.load(Relaxed))
    };
    let ((), finished_first) = race(|| run_concurrently(SCRIPTS, run_script), add_members)?;
    ensure!(finished_first < SCRIPTS - 1, "SADD has waited for {finished_first} scripts");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn script_that_waits_for_a_thread_does_not_see_a_renewed_key_expire() -> anyhow::Result<()> {
    let ring = Ring::start_with_env(
        &[("TOKIO_WORKER_THREADS", "1")],
        &["--nodes", "1", "--replication-factor", "1", "--partitions", "64"],
    )?;
    let (mut reader, mut writer) = (connect(&ring, 0)?, connect(&ring, 0)?);
    let occupy_thread =
        |_| Ok(cmd("EVAL").arg("while os.clock() < 0.9 do end").arg(0).exec(&mut connect(&ring, 0)?)?);
    let read = || {
        let script = "while os.clock() < 0.1 do end return redis.call('EXISTS', KEYS[1])";
        Ok(cmd("EVAL").arg(script).arg(1).arg("session").query::<bool>(&mut reader)?)
    };
    let read_during_renewal = || {
        std::thread::sleep(Duration::from_millis(300));
        writer.pset_ex::<_, _, ()>("session", "old", 1000)?;
        race(read, || {
            std::thread::sleep(Duration::from_millis(200));
            Ok(writer.set::<_, _, ()>("session", "new")?)
        })
    };
    let ((), (exists, ())) = race(|| run_concurrently(2, occupy_thread), read_during_renewal)?;
    ensure!(exists, "the script has missed a key that always existed");
    Ok(())
}

/// Executes a command, and checks that the node of `other` answers its pings for most of that time.
fn query_while_pinging<T: FromRedisValue + Send>(
    command: &redis::Cmd,
    client: &mut Connection,
    other: &mut Connection,
) -> anyhow::Result<T> {
    let (is_done, started) = (AtomicBool::new(false), Instant::now());
    let query = || {
        let reply = command.query(client);
        is_done.store(true, Relaxed);
        Ok(reply?)
    };
    let (reply, longest_ping) = race(query, || {
        let mut longest = Duration::ZERO;
        while !is_done.load(Relaxed) {
            let sent = Instant::now();
            cmd("PING").exec(other)?;
            longest = longest.max(sent.elapsed());
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(longest)
    })?;
    let total = started.elapsed();
    println!("the longest PING took {longest_ping:?}, and the command {total:?}");
    ensure!(longest_ping < total / 2, "the command has blocked its node");
    Ok(reply)
}

/// If the command blocked the only runtime thread of its leader, the other nodes would replace that leader, and then the next one.
#[test]
#[ignore = "must run alone: make unit-system"]
fn removal_of_many_members_through_another_node_leaves_its_leader_responsive() -> anyhow::Result<()> {
    const MEMBERS: usize = 40_000;
    let ring = Ring::start_with_env(&[("TOKIO_WORKER_THREADS", "1")], &["--nodes", "4", "--partitions", "64"])?;
    let placement: HashMap<String, redis::Value> =
        cmd("ANNULUS").arg("WHERE").arg("key").query(&mut connect(&ring, 0)?)?;
    let connect_to_first = |list: &str| -> anyhow::Result<Connection> {
        let names: Vec<String> = redis::from_redis_value_ref(&placement[list])?;
        connect(&ring, names[0].trim_start_matches("node-").parse()?)
    };
    let (mut leader, mut outsider) = (connect_to_first("preference-list")?, connect_to_first("fallbacks")?);
    for scores in Vec::from_iter(0..MEMBERS).chunks(2000) {
        let members = Vec::from_iter(scores.iter().map(|score| (score, format!("member:{score}"))));
        leader.zadd_multiple::<_, _, _, ()>("key", &members)?;
    }
    let removal = cmd("ZREMRANGEBYSCORE").arg("key").arg(1).arg(MEMBERS / 2).clone();
    let removed: usize = query_while_pinging(&removal, &mut outsider, &mut leader)?;
    ensure!(removed == MEMBERS / 2 && outsider.zcard::<_, usize>("key")? == removed, "{removed} were removed");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn other_clients_are_served_during_a_read_of_many_elements() -> anyhow::Result<()> {
    const ELEMENTS: usize = 300_000;
    let ring = Ring::start_with_env(
        &[("TOKIO_WORKER_THREADS", "1")],
        &["--nodes", "1", "--replication-factor", "1", "--partitions", "64"],
    )?;
    let (mut reader, mut other) = (connect(&ring, 0)?, connect(&ring, 0)?);
    for elements in Vec::from_iter((0..ELEMENTS).map(|index| index * 7919 % ELEMENTS)).chunks(10_000) {
        reader.rpush::<_, _, ()>("list", elements)?;
    }
    let sort = cmd("SORT_RO").arg(&["list", "LIMIT", "0", "3"]).clone();
    let lowest: [usize; 3] = query_while_pinging(&sort, &mut reader, &mut other)?;
    ensure!(lowest == [0, 1, 2], "{lowest:?}");
    Ok(())
}

#[test]
#[ignore = "must run alone: make unit-system"]
fn other_clients_are_served_while_large_json_documents_are_parsed() -> anyhow::Result<()> {
    let ring = Ring::start_with_env(
        &[("TOKIO_WORKER_THREADS", "1")],
        &["--nodes", "1", "--replication-factor", "1", "--partitions", "64"],
    )?;
    let (mut client, mut other) = (connect(&ring, 0)?, connect(&ring, 0)?);
    let document = format!("[{}1]", r#"{"a":[1,2]},"#.repeat(400_000));
    cmd("JSON.SET").arg(&["key", "$", &document]).exec(&mut client)?;
    for (line, expected) in [("JSON.NUMINCRBY key $[-1] 1", "[2]"), ("JSON.GET key $[-1]", "[2]")] {
        let command = redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).clone();
        let reply: String = query_while_pinging(&command, &mut client, &mut other)?;
        ensure!(reply == expected, "{line}: {reply}");
    }
    Ok(())
}
