//! What an application behind its sidecar sees when nodes stop, crash or hang, or the whole store is down.
//!
//! `ring_and_sidecar` starts three node processes and a sidecar. It also returns the temporary directory of their ACL file, which must
//! outlive the nodes. The nodes run under a supervisor process, which restarts a node when it exits.

use super::{Sidecar, WAIT_TIMEOUT, eventually, node_and_client_id, ring_and_sidecar};
use annulus_tests::ring::{Ring, signal, supervise};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A request waits 5 seconds for an unavailable store, and then gets an error.
#[test]
#[ignore = "slow: make unit-system"]
fn request_gets_a_descriptive_error_when_the_store_is_down() -> anyhow::Result<()> {
    let (_acl_directory, mut ring, sidecar) = ring_and_sidecar()?;
    ring.stop()?;
    let mut connection = sidecar.connect_raw()?;
    let sent_at = Instant::now();
    connection.write_all(b"*1\r\n$4\r\nPING\r\n*2\r\n$4\r\nINCR\r\n$1\r\na\r\n")?;
    let mut replies = BufReader::new(&connection).lines();
    for _ in 0..2 {
        let reply = replies.next().context("no reply")??;
        ensure!(reply.starts_with("-CLUSTERDOWN ") && reply.contains("refused"), "{reply}");
    }
    let waited = sent_at.elapsed().as_secs_f64();
    ensure!((4.9..10.0).contains(&waited), "the error arrived after {waited} s");
    ensure!(sidecar.page("/healthz")?.ends_with("ok\n"), "the health check fails during an outage of the store");
    drop(connection);
    sidecar.wait_for_metric("annulus_sidecar_connections_failed_total 1")
}

/// While the nodes reject connections, the sidecar makes one connection attempt at a time on behalf of all clients, with backoff.
#[test]
#[ignore = "slow: make unit-system"]
fn waiting_clients_share_connection_attempts_during_an_outage() -> anyhow::Result<()> {
    const CLIENTS: usize = 20;
    let (_acl_directory, mut ring, sidecar) = ring_and_sidecar()?;
    let addresses: Vec<String> = (0..3).map(|node| ring.address(node)).collect();
    ring.stop()?;
    let attempts = Arc::new(AtomicUsize::new(0));
    // Listen in place of the stopped nodes, count each connection, and close it.
    for address in addresses {
        let (listener, attempts) = (TcpListener::bind(address)?, attempts.clone());
        std::thread::spawn(move || {
            listener.incoming().for_each(|_| {
                attempts.fetch_add(1, Relaxed);
            })
        });
    }
    let clients: Vec<_> = (0..CLIENTS).map(|_| sidecar.connect_raw()).collect::<Result<_, _>>()?;
    for mut client in &clients {
        client.write_all(b"INCR a\r\n")?;
    }
    for client in &clients {
        let mut reply = String::new();
        BufReader::new(client).read_line(&mut reply)?;
        ensure!(reply.starts_with("-CLUSTERDOWN "), "{reply:?}");
    }
    let attempts = attempts.load(Relaxed);
    println!("{attempts} attempts for {CLIENTS} clients");
    ensure!(attempts <= 3 * CLIENTS, "{attempts} attempts");
    Ok(())
}

/// Opens enough connections through the sidecar to reach every node. Returns each connection with the number of its node.
fn connections_to_all_nodes(sidecar: &Sidecar) -> anyhow::Result<Vec<(u16, redis::Connection)>> {
    let connect = |_| {
        let mut connection = sidecar.connect()?;
        connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok((node_and_client_id(&mut connection)?.0, connection))
    };
    let connections: Vec<_> = (0..12).map(connect).collect::<anyhow::Result<_>>()?;
    ensure!(
        (0..3).all(|node| connections.iter().any(|(connected_node, _)| *connected_node == node)),
        "a node has no connection"
    );
    Ok(connections)
}

/// Checks that a connection works. Uses `ECHO`, which a node can answer even if other nodes are down.
fn check_echo((node, connection): &mut (u16, redis::Connection)) -> anyhow::Result<()> {
    redis::cmd("ECHO").arg("a").exec(connection).with_context(|| format!("the connection to node {node}"))
}

#[test]
#[ignore = "slow: make unit-system"]
fn idle_clients_do_not_notice_a_node_crash() -> anyhow::Result<()> {
    let (_acl_directory, ring, sidecar) = ring_and_sidecar()?;
    let mut connections = connections_to_all_nodes(&sidecar)?;
    signal(ring.pid_of(1)?, Signal::SIGKILL)?;
    connections.iter_mut().try_for_each(check_echo)
}

#[test]
#[ignore = "slow: make unit-system"]
fn sidecar_fails_over_from_an_unresponsive_node() -> anyhow::Result<()> {
    let (_acl_directory, ring, sidecar) = ring_and_sidecar()?;
    let mut connections = connections_to_all_nodes(&sidecar)?;
    let paused = ring.pid_of(1)?;
    signal(paused, Signal::SIGSTOP)?;
    let result = connections.iter_mut().try_for_each(check_echo);
    signal(paused, Signal::SIGCONT)?;
    result
}

/// A node is restarted after it has read a whole pipeline, but has answered none of it because the first command, `BLPOP`, blocks.
#[test]
#[ignore = "slow: make unit-system"]
fn pipeline_behind_a_blocking_command_continues_on_another_node() -> anyhow::Result<()> {
    const REQUESTS: usize = 10_000;
    let (_acl_directory, ring, sidecar) = ring_and_sidecar()?;
    let mut connection = sidecar.connect()?;
    let node = node_and_client_id(&mut connection)?.0;
    let mut pipeline = redis::pipe();
    pipeline.cmd("BLPOP").arg("queue").arg(1000);
    for number in 0..REQUESTS {
        pipeline.cmd("ECHO").arg(number);
    }
    let request = std::thread::spawn(move || pipeline.query::<Vec<redis::Value>>(&mut connection));
    restart(&ring, usize::from(node))?;
    // Retry until the push succeeds. The string is the error message for a timeout.
    eventually("nothing can be pushed", || {
        redis::cmd("RPUSH").arg("queue").arg("job").exec(&mut sidecar.connect()?)
    })?;
    let replies = request.join().map_err(|_| anyhow::anyhow!("the client panicked"))??;
    ensure!(matches!(replies[0], redis::Value::Array(_)), "{:?}", replies[0]);
    let numbers = replies[1..].iter().map(|reply| redis::from_redis_value_ref::<usize>(reply).ok());
    ensure!(numbers.eq((0..REQUESTS).map(Some)), "replies are missing, or not in order");
    Ok(())
}

/// Number of concurrent clients that increment counters, each on its own connection.
const COUNTING_CLIENTS: usize = 8;

/// Each client increments a counter over one connection, which it never reopens. When a node stops, the sidecar resends the
/// unanswered requests to another node. No request may fail or execute twice.
#[test]
#[ignore = "slow: make unit-system"]
fn connections_outlive_a_rolling_restart_without_duplicate_requests() -> anyhow::Result<()> {
    let (_acl_directory, ring, sidecar) = ring_and_sidecar()?;
    let stop = AtomicBool::new(false);
    let run_client = |client: usize| -> anyhow::Result<i64> {
        let mut connection = sidecar.connect()?;
        let key = format!("counter-{client}");
        let mut last = 0;
        while !stop.load(Relaxed) {
            let reply = redis::cmd("INCR").arg(&key).query::<i64>(&mut connection);
            let counted = reply.with_context(|| format!("client {client} after {last}"))?;
            ensure!(counted == last + 1, "client {client} got {counted} after {last}");
            last = counted;
        }
        Ok(last)
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> =
            (0..COUNTING_CLIENTS).map(|client| scope.spawn(move || run_client(client))).collect();
        let restarted = (0..3).try_for_each(|node| restart(&ring, node));
        stop.store(true, Relaxed);
        for client in clients {
            let counted = client.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
            println!("{counted} requests while three nodes restarted");
        }
        restarted
    })
}

/// Like ioredis, each client sends the text of its script only once. The script returns the client's number.
fn check_scripts_after(sidecar: &Sidecar, disruption: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (mut connections, mut digests) = (connections_to_all_nodes(sidecar)?, Vec::new());
    for (number, (_, connection)) in connections.iter_mut().enumerate() {
        redis::cmd("EVAL").arg(format!("return {number}")).arg(0).exec(connection)?;
        let digest =
            redis::cmd("EVAL").arg("return redis.sha1hex('return ' .. ARGV[1])").arg(0).arg(number).clone();
        digests.push(digest.query::<String>(connection)?);
    }
    disruption()?;
    for (number, ((node, connection), digest)) in connections.iter_mut().zip(digests).enumerate() {
        let mut transaction = redis::pipe();
        transaction.atomic().incr(number, 1).cmd("EVALSHA").arg(digest).arg(0);
        let replies: (u8, usize) = transaction.query(connection).with_context(|| format!("from node {node}"))?;
        ensure!(replies == (1, number), "{replies:?}");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn scripts_outlive_a_rolling_restart() -> anyhow::Result<()> {
    let (_acl_directory, ring, sidecar) = ring_and_sidecar()?;
    check_scripts_after(&sidecar, || (0..3).try_for_each(|node| restart(&ring, node)))
}

/// A client that sends each script once per connection must lose its connection if the cluster has lost the script.
#[test]
#[ignore = "slow: make unit-system"]
fn connection_closes_after_a_transaction_finds_that_its_script_was_lost() -> anyhow::Result<()> {
    let (_acl_directory, mut ring, sidecar) = ring_and_sidecar()?;
    let mut connection = sidecar.connect()?;
    redis::cmd("EVAL").arg("return 1").arg(0).exec(&mut connection)?;
    ring.stop()?;
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, &[("ANNULUS_REQUIRE_CLIENT_TLS", "true")], &[])?;
    eventually("the ring does not restart", || redis::cmd("GET").arg("a").exec(&mut connection))?;
    let mut transaction = redis::pipe();
    transaction.atomic().cmd("EVALSHA").arg("e0e1f9fabfc9d4800c877a703b823ac0578ff8db").arg(0);
    let [first, second] = [(); 2].map(|()| transaction.exec(&mut connection).err());
    ensure!(format!("{first:?}").contains("No matching script"), "{first:?}");
    ensure!(second.as_ref().is_some_and(redis::RedisError::is_connection_dropped), "{second:?}");
    Ok(())
}

/// Stops a node gracefully, and waits until the supervisor has restarted it, the node responds, and the ring is stable.
pub(super) fn restart(ring: &Ring, node: usize) -> anyhow::Result<()> {
    std::thread::sleep(Duration::from_secs(1));
    let old_pid = ring.pid_of(node)?;
    signal(old_pid, Signal::SIGTERM)?;
    let started = Instant::now();
    loop {
        let status = ring.status()?;
        let state = &status["nodes"][node];
        if state["pid"] != old_pid && state["answers"] == true && status["settled"] == true {
            return Ok(());
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "node {node} does not come back: {status}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
