//! Runs an etcd cluster with the installed `etcd` binary, as one of the systems that the benchmarks compare.

use super::{Process, System, Target};
use anyhow::{Context, bail};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Client port of the first member. The other members use the next ports.
const PORT: u16 = 23710;
/// Difference between a member's peer port and its client port.
const PEER_PORT_OFFSET: u16 = 10;
const MEMBERS: u16 = 3;

/// Starts three members. By default, etcd syncs its log before it acknowledges a write.
pub(super) fn start(directory: &Path) -> anyhow::Result<System> {
    let peer_url = |member: u16| format!("http://127.0.0.1:{}", PORT + PEER_PORT_OFFSET + member);
    let client_url = |member: u16| format!("http://127.0.0.1:{}", PORT + member);
    let cluster: Vec<String> = (0..MEMBERS).map(|member| format!("m{member}={}", peer_url(member))).collect();
    let mut processes = Vec::new();
    for member in 0..MEMBERS {
        let member_dir = directory.join(format!("member-{member}"));
        std::fs::create_dir_all(&member_dir)?;
        let mut command = Command::new("etcd");
        command.args(["--name", &format!("m{member}"), "--data-dir"]).arg(member_dir.join("data"));
        command.args([
            "--listen-peer-urls",
            &peer_url(member),
            "--initial-advertise-peer-urls",
            &peer_url(member),
        ]);
        command.args([
            "--listen-client-urls",
            &client_url(member),
            "--advertise-client-urls",
            &client_url(member),
        ]);
        command.args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"]);
        command.args(["--log-level", "error"]);
        processes.push(Process::start(&command, &member_dir.join("log"))?);
    }
    for (process, member) in processes.iter_mut().zip(0..MEMBERS) {
        process.wait_until_ready("etcd", || check_health(PORT + member))?;
    }
    let server_pids = processes.iter().map(Process::pid).collect();
    let target = Target::Etcd((0..MEMBERS).map(client_url).collect());
    Ok(System { name: "etcd", target, servers: server_pids, _processes: processes })
}

fn check_health(port: u16) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response).context("reading etcd's health")?;
    if !response.contains("\"health\":\"true\"") {
        bail!("etcd is not healthy: {response}");
    }
    Ok(())
}
