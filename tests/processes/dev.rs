//! Tests scaling and faults under load, on a ring of real processes on loopback. The ring is run by `annulus-node dev`, a supervisor
//! process that restarts any node that exits.

use annulus_tests::capacity::eventually;
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::{Ring, free_ports, node_binary, signal, supervise, supervise_with};
use annulus_tests::workload::{self, Shape, Workload};
use anyhow::{Context, ensure};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const WORKLOAD_SIZE: Shape = Shape { writers: 4, keys: 2_000, value_bytes: 1_000 };
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const ONE_NODE: [&str; 4] = ["--replication-factor", "1", "--partitions", "64"];

/// Writes every key once, and then starts background reads and writes through the first three nodes. Returns their addresses too.
async fn start_workload(ring: &Ring) -> anyhow::Result<(Vec<String>, Workload)> {
    let addresses: Vec<String> = (0..3).map(|node| ring.address(node)).collect();
    // A ledger records the writes that were sent and acknowledged.
    let ledgers = workload::load(&addresses, WORKLOAD_SIZE).await?;
    let request_interval = Duration::from_millis(2);
    let workload = Workload::start(&addresses, WORKLOAD_SIZE, ledgers, request_interval).await?;
    Ok((addresses, workload))
}

/// Stops the workload, and checks that no acknowledged write was lost and no read was wrong.
async fn stop_and_verify(addresses: &[String], workload: Workload, failures_allowed: bool) -> anyhow::Result<()> {
    let counters = workload.counters.clone();
    let ledger = workload.stop().await?;
    let tally = workload::verify(addresses, &ledger).await?;
    println!("{tally:?} {counters:?}");
    ensure!(tally.acknowledged as usize >= WORKLOAD_SIZE.keys, "{tally:?}");
    ensure!(tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    ensure!(counters.bad_reads.load(Ordering::Relaxed) == 0, "{counters:?}");
    ensure!(failures_allowed || counters.failed.load(Ordering::Relaxed) == 0, "{counters:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_out_and_in_under_load_loses_nothing() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    let (addresses, workload) = start_workload(&ring).await?;
    for nodes in [5, 3, 4] {
        ring.scale(nodes)?;
        let status = ring.status()?;
        println!("moved {} bytes; the minimum is {}", status["bytes_moved"], status["bytes_minimum"]);
        ensure!(status["nodes"].as_array().is_some_and(|running| running.len() == nodes), "{status}");
    }
    let failures_allowed = false;
    stop_and_verify(&addresses, workload, failures_allowed).await?;
    ring.stop()
}

#[test]
fn only_client_ports_leave_loopback_and_only_on_request() -> anyhow::Result<()> {
    for (flags, expected) in [(&[][..], [false; 4]), (&["--all-interfaces"], [true, true, false, true])] {
        let mut ring = Ring::start(&[&ONE_NODE, flags].concat())?;
        let port = ring.address(0).parse::<std::net::SocketAddr>()?.port();
        // RESP, gRPC, peers and HTTP. A socket that is bound to 127.0.0.1 does not accept connections to this address.
        let open =
            [0, 1000, 2000, 3000].map(|offset| std::net::TcpStream::connect(("127.0.0.2", port + offset)).is_ok());
        ensure!(open == expected, "{flags:?}: {open:?}");
        ring.stop()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_node_loses_nothing_and_catches_up() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    let (addresses, workload) = start_workload(&ring).await?;
    for node in [2, 1] {
        signal(ring.pid_of(node)?, nix::sys::signal::Signal::SIGKILL)?;
        tokio::time::sleep(Duration::from_secs(4)).await;
    }
    let started = Instant::now();
    while ring.status()?["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(|node| node["hints"] != 0)) {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "hints are not delivered: {}", ring.status()?);
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let failures_allowed = true;
    stop_and_verify(&addresses, workload, failures_allowed).await?;
    ring.stop()
}

#[test]
#[ignore = "slow: make unit-system"]
fn sample_keys_are_loaded_although_their_node_is_killed() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--sample-load"])?;
    let mut client = redis::Client::open(format!("redis://{}", ring.address(1)))?;
    let mut wait_for_keys = |minimum: usize| {
        eventually(WAIT_TIMEOUT, || {
            let keys: usize = redis::cmd("DBSIZE").query(&mut client)?;
            ensure!(keys >= minimum, "only {keys} keys were loaded");
            Ok(())
        })
    };
    wait_for_keys(2)?;
    signal(ring.pid_of(0)?, nix::sys::signal::Signal::SIGKILL)?;
    wait_for_keys(20_000)?;
    ring.stop()
}

#[test]
#[ignore = "slow: make unit-system"]
fn a_ring_scales_after_its_executable_was_rebuilt() -> anyhow::Result<()> {
    let original = node_binary()?;
    let bin = tempfile::tempdir_in(original.parent().context("no directory")?)?;
    let program = bin.path().join("annulus-node");
    std::fs::hard_link(&original, &program)?;
    let (dir, resp_port) = (tempfile::tempdir()?, free_ports()?);
    let supervisor = supervise_with(&program, dir.path(), resp_port, &[], &ONE_NODE)?;
    let mut ring = Ring { supervisor, dir, resp_port };
    std::fs::remove_file(&program)?;
    std::fs::hard_link(&original, &program)?;
    ring.scale(2)?;
    ring.stop()
}

#[test]
#[ignore = "slow: make unit-system"]
fn the_state_of_a_stopped_ring_is_not_reported() -> anyhow::Result<()> {
    let mut ring = Ring::start(&ONE_NODE)?;
    ring.supervisor.kill()?;
    ring.supervisor.wait()?;
    for arguments in [&["dev", "status"][..], &["dev", "scale", "1"], &["dev", "scale", "2"]] {
        let output = Command::new(node_binary()?).args(arguments).arg("--dir").arg(ring.dir.path()).output()?;
        let is_explained = String::from_utf8_lossy(&output.stderr).contains("no ring is running");
        ensure!(!output.status.success() && is_explained, "{arguments:?}: {output:?}");
    }
    let (dir, port) = (ring.dir.path().to_owned(), ring.resp_port);
    let stored =
        Command::new(node_binary()?).args(["dev", "scale", "2", "--no-wait", "--dir"]).arg(&dir).output()?;
    ensure!(stored.status.success(), "{stored:?}");
    // The supervisor's first poll waits for this port, which is the peer port of node 1.
    let silent = std::net::TcpListener::bind(("127.0.0.1", port + 2001))?;
    let restart = std::thread::spawn(move || supervise(&dir, port, &[], &[]));
    let mut status = ring.status();
    while status.is_err() && !restart.is_finished() {
        std::thread::sleep(Duration::from_millis(100));
        status = ring.status();
    }
    drop(silent);
    ring.supervisor = restart.join().unwrap()?;
    let status = status?;
    ensure!(status["pid"] == ring.supervisor.id() && status["nodes"][1].is_object(), "{status}");
    ring.stop()
}

#[test]
fn binaries_exit_quietly_when_stdout_is_closed() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", "3", "--partitions", "64"])?;
    let dir = ring.dir.path().display().to_string();
    for (program, arguments) in
        [("annulus-node", &["dev", "status", "--dir", &dir][..]), ("annulus-operator", &["crd"])]
    {
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let output = Command::new(sibling_binary(program)?).args(arguments).stdout(writer).output()?;
        ensure!(output.status.success() && output.stderr.is_empty(), "{program}: {output:?}");
    }
    Ok(())
}

/// Some keys permanently lose two of their three replicas, and therefore their quorum.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make unit-system"]
async fn two_nodes_that_lose_their_disks_at_once_are_rebuilt_from_the_survivors() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    ring.scale(4)?;
    let (addresses, workload) = start_workload(&ring).await?;
    let ledger = workload.stop().await?;
    // Let the acknowledged writes reach the third replica too.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let epoch_before = ring.status()?["epoch"].as_u64();
    for node in [2, 3] {
        signal(ring.pid_of(node)?, nix::sys::signal::Signal::SIGKILL)?;
        let path = |name: &str| ring.dir.path().join(format!("{name}-{node}"));
        std::fs::rename(path("node"), path("lost"))?;
    }
    let lost_at = Instant::now();
    // The epoch is the version of the ring. A ring is settled when no data is left to move.
    let is_rebuilt =
        |status: &serde_json::Value| status["settled"] == true && status["epoch"].as_u64() > epoch_before;
    while !is_rebuilt(&ring.status()?) {
        ensure!(lost_at.elapsed() < WAIT_TIMEOUT, "the nodes were not rebuilt: {}", ring.status()?);
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.lost == 0 && tally.wrong == 0 && tally.acknowledged as usize >= WORKLOAD_SIZE.keys, "{tally:?}");
    ring.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_ring_retains_its_data() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    let (addresses, workload) = start_workload(&ring).await?;
    let ledger = workload.stop().await?;
    ring.stop()?;
    // Restart the ring on the same directory, without extra environment variables or flags.
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, &[], &[])?;
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.lost == 0 && tally.wrong == 0 && tally.acknowledged as usize >= WORKLOAD_SIZE.keys, "{tally:?}");
    let log = std::fs::read_to_string(ring.dir.path().join("node-0.log"))?;
    // `supervise` always sets `RUST_LOG`, to enable debug logs for `ring_state`.
    ensure!(
        log.contains("DEBUG annulus_replication::ring_state"),
        "the supervisor did not pass RUST_LOG to its nodes"
    );
    ring.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_on_a_restarted_node_returns_keys_written_while_it_was_down() -> anyhow::Result<()> {
    use nix::sys::signal::Signal::{SIGKILL, SIGSTOP};
    const KEYS: usize = 2_000;
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    let connect = |node| anyhow::Ok(redis::Client::open(format!("redis://{}/", ring.address(node)))?);
    let down_pid = ring.pid_of(2)?;
    signal(down_pid, SIGSTOP)?;
    let mut writer = connect(0)?.get_connection()?;
    for numbers in (0..KEYS).collect::<Vec<_>>().chunks(100) {
        let mut pipe = redis::pipe();
        for number in numbers {
            pipe.set(format!("walked-{number}"), "x");
        }
        pipe.exec(&mut writer)?;
    }
    // Killing the paused node discards the writes that were sent to it. The scan below runs before anti-entropy can repair it.
    signal(down_pid, SIGKILL)?;
    let resumed_at = Instant::now();
    let mut restarted = loop {
        let connected = connect(2)?.get_connection().and_then(|mut connection| {
            redis::cmd("GET").arg("walked-0").query::<Option<String>>(&mut connection).map(|_| connection)
        });
        match connected {
            Ok(connection) => break connection,
            Err(error) => ensure!(resumed_at.elapsed() < WAIT_TIMEOUT, "the node does not come back: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let mut scan = redis::cmd("SCAN");
    let found = scan.cursor_arg(0).arg("COUNT").arg(1000).clone().iter::<String>(&mut restarted)?;
    let found: std::collections::BTreeSet<String> = found.collect::<Result<_, _>>()?;
    ensure!(found.len() == KEYS, "{} of {KEYS} keys were returned", found.len());
    ring.stop()
}

/// Tries to acquire a lock with a long expiry. Returns whether it was free.
fn try_lock(connection: &mut redis::Connection, lock: &str, owner: &str) -> redis::RedisResult<bool> {
    let set = redis::cmd("SET")
        .arg(lock)
        .arg(owner)
        .arg("NX")
        .arg("PX")
        .arg(600_000)
        .query::<Option<String>>(connection);
    Ok(set?.is_some())
}

/// Releases a lock if `owner` still holds it, as client libraries do. Returns whether the lock was released.
fn unlock(connection: &mut redis::Connection, lock: &str, owner: &str) -> redis::RedisResult<bool> {
    const SCRIPT: &str =
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
    redis::cmd("EVAL").arg(SCRIPT).arg(1).arg(lock).arg(owner).query(connection)
}

/// Executes a command, with up to five retries because it may fail during a failover. A failed command may still have been executed.
/// Before each retry, `was_applied` therefore checks for its effect, and returns `Some(result)` if no retry is needed.
fn execute_once<T>(
    connection: &mut redis::Connection,
    mut command: impl FnMut(&mut redis::Connection) -> redis::RedisResult<T>,
    was_applied: impl Fn(&mut redis::Connection) -> redis::RedisResult<Option<T>>,
) -> redis::RedisResult<T> {
    let mut result = command(connection);
    for _ in 0..5 {
        if result.is_ok() {
            break;
        }
        result = match was_applied(connection) {
            Ok(Some(done)) => Ok(done),
            Ok(None) => command(connection),
            Err(error) => Err(error),
        };
    }
    result
}

fn owner(connection: &mut redis::Connection, lock: &str) -> redis::RedisResult<Option<String>> {
    redis::cmd("GET").arg(lock).query(connection)
}

/// Like [`try_lock`], but retries after errors. The owner `name` must not hold the lock already.
fn try_lock_with_retry(connection: &mut redis::Connection, lock: &str, name: &str) -> redis::RedisResult<bool> {
    let is_owner = |connection: &mut redis::Connection| {
        Ok(owner(connection, lock)?.is_some_and(|owner| owner == name).then_some(true))
    };
    execute_once(connection, |connection| try_lock(connection, lock, name), is_owner)
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_transactions_stay_available_while_any_node_is_paused() -> anyhow::Result<()> {
    use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
    const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    let connect =
        |node| anyhow::Ok(redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?);
    // Enough slots that each node leads some of them.
    let locks: Vec<String> = (0..24).map(|number| format!("lock-{number}")).collect();
    for down in 0..3 {
        let (mut one, mut other) = (connect((down + 1) % 3)?, connect((down + 2) % 3)?);
        for lock in &locks {
            ensure!(try_lock_with_retry(&mut one, lock, "before")?, "{lock} was not free");
        }
        let paused_pid = ring.pid_of(usize::from(down))?;
        signal(paused_pid, SIGSTOP)?;
        let started = Instant::now();
        // Release each lock through both running nodes. Retry after errors, and ignore the result: the lock may already be free.
        for (lock, index) in locks.iter().flat_map(|lock| [(lock, 0), (lock, 1)]) {
            let connection = if index == 0 { &mut one } else { &mut other };
            while let Err(error) = unlock(connection, lock, "before") {
                ensure!(started.elapsed() < FAILOVER_TIMEOUT, "{lock} cannot be released: {error}");
            }
        }
        println!("without node {down}, all locks were released after {:?}", started.elapsed());
        for lock in &locks {
            let taken =
                [try_lock_with_retry(&mut one, lock, "one")?, try_lock_with_retry(&mut other, lock, "other")?];
            ensure!(taken == [true, false], "{lock} has the wrong acquisition results: {taken:?}");
            let counter = format!("{{{lock}}}:count");
            let expected = (i64::from(down) + 1, String::from("one"));
            let increment = |connection: &mut redis::Connection| {
                redis::pipe().atomic().incr(&counter, 1).get(lock).query::<(i64, String)>(connection)
            };
            let was_incremented = |connection: &mut redis::Connection| {
                let stored =
                    redis::pipe().atomic().get(&counter).get(lock).query::<(Option<i64>, String)>(connection)?;
                Ok((stored.0 == Some(expected.0)).then_some((expected.0, stored.1)))
            };
            let actual = execute_once(&mut other, increment, was_incremented)?;
            ensure!(actual == expected, "{actual:?}");
        }
        signal(paused_pid, SIGCONT)?;
        // The resumed node is unaware of what it has missed, and still considers itself the leader of its slots.
        let mut resumed = connect(down)?;
        let resumed_at = Instant::now();
        for lock in &locks {
            let taken = loop {
                match try_lock(&mut resumed, lock, "returned") {
                    Ok(taken) => break taken,
                    Err(error) => {
                        ensure!(resumed_at.elapsed() < FAILOVER_TIMEOUT, "{lock} cannot be requested: {error}")
                    }
                }
            };
            ensure!(!taken, "{lock} was granted twice");
            let is_free =
                |connection: &mut redis::Connection| Ok(owner(connection, lock)?.is_none().then_some(true));
            let released = execute_once(&mut resumed, |connection| unlock(connection, lock, "one"), is_free)?;
            ensure!(released, "{lock} was not held by its owner");
        }
    }
    ring.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn briefly_paused_node_fails_no_request_after_resuming() -> anyhow::Result<()> {
    use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    let paused_pid = ring.pid_of(0)?;
    let mut client = redis::Client::open(format!("redis://{}/", ring.address(0)))?.get_connection()?;
    for round in 0..5 {
        signal(paused_pid, SIGSTOP)?;
        // Long enough for its peers to consider it down.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        signal(paused_pid, SIGCONT)?;
        let resumed_at = Instant::now();
        for number in 0.. {
            let (key, lock) = (format!("{round}-{number}"), format!("{round}-{number}-lock"));
            let sent_after = resumed_at.elapsed();
            let description = || format!("round {round}: request sent {sent_after:?} after the node resumed");
            redis::cmd("SET").arg(&key).arg("x").query::<()>(&mut client).with_context(description)?;
            let value = redis::cmd("GET").arg(&key).query::<String>(&mut client).with_context(description)?;
            ensure!(value == "x" && try_lock(&mut client, &lock, "one").with_context(description)?);
            if resumed_at.elapsed() > Duration::from_millis(500) {
                break;
            }
        }
    }
    ring.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_keeps_serving_until_clients_refresh_their_slot_maps() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    ring.scale(4)?;
    let mut removed = redis::Client::open(format!("redis://{}/", ring.address(3)))?.get_connection()?;
    let mut other = redis::Client::open(format!("redis://{}/", ring.address(0)))?.get_connection()?;
    redis::cmd("SET").arg("kept").arg("x").query::<()>(&mut other)?;
    let port = ring.resp_port + 3;
    let slots: redis::Value = redis::cmd("CLUSTER").arg("SLOTS").query(&mut other)?;
    ensure!(
        format!("{slots:?}").contains(&format!("int({port})")),
        "the node is missing from the initial slot map: {slots:?}"
    );
    let left_at = std::thread::scope(|scope| {
        let scaled = scope.spawn(|| ring.scale(3));
        let started = Instant::now();
        let mut left_at = None;
        // The removed node must keep serving for at least 8 seconds after it has disappeared from the slot map.
        while left_at.is_none_or(|at: Instant| at.elapsed() < Duration::from_secs(8)) {
            ensure!(started.elapsed() < WAIT_TIMEOUT, "the node does not leave");
            let value = redis::cmd("GET").arg("kept").query::<String>(&mut removed);
            let after = left_at.map(|at: Instant| at.elapsed());
            ensure!(value.as_deref() == Ok("x"), "{after:?} after the node left: {value:?}");
            let slots: redis::Value = redis::cmd("CLUSTER").arg("SLOTS").query(&mut other)?;
            if left_at.is_none() && !format!("{slots:?}").contains(&format!("int({port})")) {
                left_at = Some(Instant::now());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        drop(removed);
        scaled.join().map_err(|_| anyhow::anyhow!("scaling panicked"))??;
        Ok(left_at)
    })?;
    ensure!(left_at.is_some(), "the node never left");
    ring.stop()
}

#[test]
fn an_invalid_acl_file_is_reported_with_its_line() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let users = directory.path().join("users.acl");
    std::fs::write(&users, "user default off\nuser app on +nonsense\n")?;
    let mut command = Command::new(sibling_binary("annulus-node")?);
    command.args(["dev", "--resp-port", &free_ports()?.to_string(), "--acl-file"]).arg(users);
    let output = command.arg("--dir").arg(directory.path().join("ring")).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && stderr.contains("line 2: rule 2, '+nonsense'"), "{stderr}");
    Ok(())
}

/// A transaction keeps one copy of each key in memory, not one for each command.
#[test]
fn transaction_can_write_a_large_key_many_times() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "256"])?;
    let mut connection = redis::Client::open(format!("redis://{}/", ring.address(0)))?.get_connection()?;
    redis::cmd("HSET").arg("large").arg("field").arg("x".repeat(100_000)).exec(&mut connection)?;
    let mut transaction = redis::pipe();
    transaction.atomic().set("elsewhere", 1);
    for field in 0..500 {
        transaction.hset("large", field, 1);
    }
    transaction.exec(&mut connection)?;
    ring.stop()
}
