//! Programs raise their limit of open files, and no number of connections takes the files that storage and peers need.

use crate::backup::{connect, tool_command};
use annulus_tests::capacity::{Metrics, eventually};
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::{
    Ring, USUAL_OPEN_FILES, free_ports, node_binary, raise_own_open_files, supervise_through, with_open_files,
};
use anyhow::{Context, ensure};
use redis::Commands;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Stdio};
use std::time::Duration;

/// More connections than a limit of 1,024 files allows.
pub(crate) const CONNECTIONS: usize = 1100;
/// A limit that a program cannot raise.
pub(crate) const LOW_HARD_LIMIT: &str = "1024:1024";
const TIMEOUT: Duration = Duration::from_secs(60);
/// The distances from a node's RESP port to its gRPC, peer and HTTP ports.
const OTHER_PORT_OFFSETS: [u16; 3] = [1000, 2000, 3000];

fn start_ring(limit: &str) -> anyhow::Result<Ring> {
    raise_own_open_files()?;
    let dir = tempfile::tempdir()?;
    let resp_port = free_ports()?;
    let program = with_open_files(&node_binary()?, limit);
    // Small write buffers are flushed sooner.
    let environment = [("ANNULUS_MEMORY_BYTES", "268435456")];
    let supervisor = supervise_through(program, dir.path(), resp_port, &environment, &["--nodes", "3"])?;
    Ok(Ring { supervisor, dir, resp_port })
}

/// Opens idle connections to a port, until there are `CONNECTIONS` or the kernel's backlog stays full.
pub(crate) fn open_idle(port: u16) -> Vec<TcpStream> {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    (0..CONNECTIONS).map_while(|_| TcpStream::connect_timeout(&address, Duration::from_secs(4)).ok()).collect()
}

/// Returns the first line of the reply to a `PING`.
pub(crate) fn ping(mut connection: &TcpStream) -> anyhow::Result<String> {
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.write_all(b"*1\r\n$4\r\nPING\r\n")?;
    let mut reply = String::new();
    BufReader::new(connection).read_line(&mut reply)?;
    Ok(reply)
}

/// Writes enough to make each node flush its write buffers, and checks that no node has run out of files.
fn check_storage_works(ring: &Ring, client: &mut redis::Connection) -> anyhow::Result<()> {
    let value = |number: usize| format!("{number:08}").repeat(12_500);
    (0..480).try_for_each(|number| client.set::<_, _, ()>(number, value(number)))?;
    ensure!((0..480).all(|number| client.get(number) == Ok(value(number))), "a value is missing");
    for node in 0..3 {
        let log = std::fs::read_to_string(ring.dir.path().join(format!("node-{node}.log")))?;
        let failure = log.lines().find(|line| line.contains("Too many open files"));
        ensure!(failure.is_none() && log.matches("node started").count() == 1, "node {node}: {failure:?}");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn nodes_serve_more_connections_than_their_soft_limit_of_open_files() -> anyhow::Result<()> {
    let ring = start_ring(USUAL_OPEN_FILES)?;
    let mut client = connect(&ring, 0)?;
    let idle = Vec::from_iter((0..3).flat_map(|node| open_idle(ring.resp_port + node)));
    check_storage_works(&ring, &mut client)?;
    ensure!(idle.len() == 3 * CONNECTIONS, "only {} connections were accepted", idle.len());
    for connection in &idle {
        assert_eq!(ping(connection)?, "+PONG\r\n");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn connections_on_all_ports_leave_files_for_storage_peers_and_probes() -> anyhow::Result<()> {
    let ring = start_ring(LOW_HARD_LIMIT)?;
    let mut client = connect(&ring, 0)?;
    client.ping::<()>()?;
    let ports = (0..3).flat_map(|node| [0].iter().chain(&OTHER_PORT_OFFSETS).map(move |offset| node + offset));
    let idle: Vec<_> = std::thread::scope(|scope| {
        let floods = Vec::from_iter(ports.map(|offset| scope.spawn(move || open_idle(ring.resp_port + offset))));
        floods.into_iter().flat_map(|flood| flood.join().unwrap_or_default()).collect()
    });
    check_storage_works(&ring, &mut client)?;
    let refusal = ping(&TcpStream::connect(ring.address(0))?)?;
    assert_eq!(refusal, "-ERR max number of clients reached\r\n");
    Metrics::read(&format!("127.0.0.1:{}", ring.resp_port + 3000)).context("the HTTP port is blocked")?;
    // The new node and the supervisor connect to the peer ports, and the old nodes connect to the new one.
    ring.scale(4)?;
    drop(idle);
    eventually(TIMEOUT, || Ok(connect(&ring, 0)?.ping::<()>()?))
}

/// Kills a process when it is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// All subcommands of `annulus-node` share the code that the tests above cover. The other programs wait here for an API server that
/// never responds.
#[test]
fn operator_and_plugin_raise_their_limit_of_open_files() -> anyhow::Result<()> {
    let server = TcpListener::bind("127.0.0.1:0")?;
    let dir = tempfile::tempdir()?;
    let config = serde_json::json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": format!("http://{}", server.local_addr()?)}}],
    });
    std::fs::write(dir.path().join("config"), config.to_string())?;
    for (program, arguments) in [("annulus-operator", &["check"][..]), ("kubectl-annulus", &["status", "demo"])] {
        let mut command = with_open_files(&sibling_binary(program)?, "100:200");
        command.args(arguments).env("KUBECONFIG", dir.path().join("config")).stdout(Stdio::null());
        let process = Running(command.spawn()?);
        eventually(TIMEOUT / 6, || {
            let limits = std::fs::read_to_string(format!("/proc/{}/limits", process.0.id()))?;
            let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap_or_default();
            ensure!(line.split_whitespace().take(2).eq(["200", "200"]), "{program} has the limits {line}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn connections_to_the_progress_port_leave_files_for_the_archiver() -> anyhow::Result<()> {
    let ring = start_ring(USUAL_OPEN_FILES)?;
    let bucket = tempfile::tempdir()?;
    let port = ring.resp_port + 9;
    let mut command = with_open_files(&node_binary()?, LOW_HARD_LIMIT);
    let url = format!("file://{}", bucket.path().display());
    let address = format!("127.0.0.1:{port}");
    let archiver =
        Running(tool_command(&mut command, &ring, &["archive", "--to", &url, "--http", &address])?.spawn()?);
    eventually(TIMEOUT, || Ok(TcpStream::connect(("127.0.0.1", port))?))?;
    let _idle = open_idle(port);
    let files = std::fs::read_dir(format!("/proc/{}/fd", archiver.0.id()))?.count();
    ensure!((1..200).contains(&files), "the archiver has {files} open files");
    Ok(())
}
