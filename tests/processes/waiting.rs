//! Tests that clients blocked in `BLPOP` are still served after another node is killed. Each node of the `Ring` is a real process,
//! and is restarted when it exits. `node/tests/multi_node/blocked.rs` tests the order in which blocked clients are served.

use annulus_tests::ring::{Ring, signal};
use anyhow::ensure;
use nix::sys::signal::Signal::SIGKILL;
use redis::{Connection, cmd};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const NODES: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(20);

fn connect(address: &str) -> anyhow::Result<Connection> {
    let client = redis::Client::open(format!("redis://{address}/"))?;
    let connection = client.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Waits until the client with this ID is blocked on a node.
fn wait_until_blocked(address: &str, id: u64) -> anyhow::Result<()> {
    let (mut watcher, started) = (connect(address)?, Instant::now());
    while !cmd("CLIENT").arg("LIST").arg("ID").arg(id).query::<String>(&mut watcher)?.contains("flags=b") {
        ensure!(started.elapsed() < TIMEOUT, "client {id} is not blocked");
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Starts one client on each of `nodes`, in order, and blocks it in `BLPOP` on `key`. Returns a channel that delivers each client's
/// index and the element that it pops, or `None` if the command fails.
fn block_clients(ring: &Ring, key: &str, nodes: &[u16]) -> anyhow::Result<Receiver<(usize, Option<String>)>> {
    let (sender, receiver) = channel();
    for (client, &node) in nodes.iter().enumerate() {
        let (mut connection, key, sender) = (connect(&ring.address(node))?, key.to_owned(), sender.clone());
        let id: u64 = cmd("CLIENT").arg("ID").query(&mut connection)?;
        std::thread::spawn(move || {
            let reply = cmd("BLPOP").arg(key).arg(0).query::<(String, String)>(&mut connection);
            let _ = sender.send((client, reply.ok().map(|(_, element)| element)));
        });
        wait_until_blocked(&ring.address(node), id)?;
    }
    Ok(receiver)
}

/// Kills a node, and waits until the other nodes have detected the failure or the node has restarted. Until then, a write may be
/// forwarded to the killed node and fail.
fn kill_and_await_detection(ring: &Ring, killed: u16) -> anyhow::Result<()> {
    let (pid, started) = (ring.pid_of(killed.into())?, Instant::now());
    signal(pid, SIGKILL)?;
    let has_restarted = || {
        let node = &ring.status()?["nodes"][usize::from(killed)];
        anyhow::Ok(node["pid"] != pid && node["answers"] == true)
    };
    for node in (0..NODES).filter(|&node| node != killed) {
        let mut watcher = connect(&ring.address(node))?;
        while !cmd("CLUSTER").arg("NODES").query::<String>(&mut watcher)?.contains("disconnected")
            && !has_restarted()?
        {
            ensure!(started.elapsed() < TIMEOUT, "node {node} does not notice that node {killed} is down");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    Ok(())
}

#[test]
fn blocked_clients_are_served_after_a_node_crash() -> anyhow::Result<()> {
    let ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    // One replica of each key keeps the queue of its blocked clients. Use enough keys that the killed node keeps some of the queues.
    let keys: Vec<String> = (0..12).map(|key| format!("queue:{key}")).collect();
    let (client_nodes, killed_node) = ([0, 1], 2);
    let receivers =
        keys.iter().map(|key| block_clients(&ring, key, &client_nodes)).collect::<anyhow::Result<Vec<_>>>()?;
    kill_and_await_detection(&ring, killed_node)?;
    let mut pusher = connect(&ring.address(0))?;
    for (key, receiver) in keys.iter().zip(&receivers) {
        cmd("RPUSH").arg(key).arg("one").arg("other").exec(&mut pusher)?;
        let mut elements = [receiver.recv_timeout(TIMEOUT)?.1, receiver.recv_timeout(TIMEOUT)?.1];
        elements.sort_unstable();
        ensure!(elements == [Some(String::from("one")), Some(String::from("other"))], "{key}: {elements:?}");
    }
    Ok(())
}
