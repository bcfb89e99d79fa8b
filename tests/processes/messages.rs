//! Pub/sub and invalidation messages between clients of different nodes, and subscriber counts. Each test starts a
//! [`Ring`]: a cluster of real node processes on the loopback interface.

use annulus_tests::ring::Ring;
use anyhow::ensure;
use redis::{Connection, cmd};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

const NODES: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(20);

fn connect(ring: &Ring, node: u16) -> anyhow::Result<Connection> {
    let connection = redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Returns the number of subscribers to `news` that each connection's node reports.
fn subscriber_counts(connections: &mut [Connection]) -> anyhow::Result<Vec<u64>> {
    let count = |connection: &mut Connection| -> anyhow::Result<u64> {
        let (_, count): (String, u64) = cmd("PUBSUB").arg("NUMSUB").arg("news").query(connection)?;
        Ok(count)
    };
    connections.iter_mut().map(count).collect()
}

/// A standalone client queries one node, so that node must report the total for the cluster. A cluster-aware client queries every
/// node and sums the counts, so each node must report only its own subscribers.
#[test]
fn subscribers_are_counted_once_whether_one_node_or_all_are_queried() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let mut listeners = [connect(&ring, 0)?, connect(&ring, 2)?];
    let _subscriptions = listeners
        .iter_mut()
        .map(|listener| {
            let mut subscription = listener.as_pubsub();
            subscription.subscribe("news")?;
            Ok(subscription)
        })
        .collect::<redis::RedisResult<Vec<_>>>()?;
    let mut connections = (0..NODES).map(|node| connect(&ring, node)).collect::<anyhow::Result<Vec<_>>>()?;
    ensure!(subscriber_counts(&mut connections)? == [2, 2, 2]);
    // Requesting the topology marks the client's IP address as cluster-aware, which affects all its connections to any node.
    cmd("CLUSTER").arg("SLOTS").exec(&mut connections[1])?;
    ensure!(subscriber_counts(&mut connections)? == [1, 0, 1]);
    Ok(())
}

/// Reads lines up to and including the expected one.
fn read_until(connection: &mut BufReader<TcpStream>, expected: &str) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    while lines.last().is_none_or(|last| last != expected) {
        let mut line = String::new();
        ensure!(connection.read_line(&mut line)? > 0, "the connection closed before {expected}, after {lines:?}");
        lines.push(line.trim_end().to_owned());
    }
    Ok(lines)
}

#[test]
fn tracking_bcast_clients_get_invalidations_from_other_nodes() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let mut tracking_client = BufReader::new(TcpStream::connect(ring.address(0))?);
    tracking_client.get_ref().set_read_timeout(Some(TIMEOUT))?;
    tracking_client.get_mut().write_all(b"HELLO 3\r\nCLIENT TRACKING ON BCAST PREFIX tracked:\r\nPING\r\n")?;
    read_until(&mut tracking_client, "+PONG")?;
    let mut writer = connect(&ring, 1)?;
    // Cover both plain writes and transactions.
    for (command, key) in [("SET", "tracked:a"), ("LPUSH", "tracked:b"), ("DEL", "tracked:a")] {
        let mut write_command = cmd(command);
        write_command.arg(key);
        if command != "DEL" {
            write_command.arg("x");
        }
        write_command.exec(&mut writer)?;
        cmd("SET").arg("untracked").arg("x").exec(&mut writer)?;
        let lines = read_until(&mut tracking_client, key)?;
        ensure!(lines.contains(&String::from("invalidate")), "{lines:?}");
        // `_` is the RESP3 null, which would invalidate all keys.
        ensure!(!lines.iter().any(|line| line == "untracked" || line.starts_with('_')), "{lines:?}");
    }
    Ok(())
}
