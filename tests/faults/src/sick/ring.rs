//! A ring of `annulus-node dev` with TLS and a sidecar, on the sandbox's loopback interface. Its nodes load `shim.c`.
//!
//! All files are in the current directory. The processes end with the sandbox.

use crate::load::connect;
use crate::sandbox;
use annulus_tests::ring::{node_binary, signal, supervise};
use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use redis::Value;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

// Node i listens on these ports plus i.
const RESP_PORT: u16 = 7001;
const PEER_PORT: u16 = RESP_PORT + 2000;
/// The port of node 0 for metrics and probes.
pub const HTTP_PORT: u16 = RESP_PORT + 3000;
/// Where clients reach the sidecar.
pub const SIDECAR_ADDRESS: &str = "127.0.0.1:6379";

/// With these settings, a node's caches hold almost nothing, and its memtables 20 MiB.
const SMALL_MEMORY: [(&str, &str); 3] = [
    ("ANNULUS_MEMORY_BYTES", "268435456"),
    ("ANNULUS_CACHE_BYTES", "262144"),
    ("ANNULUS_OBJECT_CACHE_BYTES", "65536"),
];

/// The fields of `struct control` in `shim.c`, in order.
#[derive(Clone, Copy)]
pub enum Control {
    SyncDelayMs,
    ReadDelayMs,
    ClockOffsetSeconds,
    Pid,
    AffectedCalls,
}

/// A ring in which every node has a replica of every key.
pub struct Ring {
    /// Number of nodes.
    pub nodes: u16,
    control_files: Vec<File>,
}

impl Ring {
    /// Starts the nodes and the sidecar. A node that exits is not restarted.
    pub async fn start(nodes: u16, has_small_memory: bool) -> anyhow::Result<Self> {
        std::fs::write("shim.c", include_str!("../../shim.c"))?;
        sandbox::run(
            "cc",
            &["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "shim.c", "-o", "shim.so"],
        )?;
        let mut environment = vec![("LD_PRELOAD", "./shim.so"), ("FAULT_SHIM_DIRECTORY", ".")];
        environment.extend(SMALL_MEMORY.into_iter().filter(|_| has_small_memory));
        let count = nodes.to_string();
        let flags = ["--nodes", &count, "--replication-factor", &count];
        let supervisor = supervise(&std::env::current_dir()?, RESP_PORT, &environment, &flags)?;
        signal(supervisor.id().try_into()?, Signal::SIGSTOP)?;
        let open = |node| File::options().read(true).write(true).open(format!("node-{node}.faults"));
        let control_files: Result<_, _> = (0..nodes).map(open).collect();
        start_sidecar(nodes).await?;
        Ok(Self { nodes, control_files: control_files.context("the nodes have not loaded the shim")? })
    }

    /// Sets a field in the control files of these nodes.
    pub fn set(&self, nodes: Range<u16>, field: Control, value: i64) -> anyhow::Result<()> {
        for node in nodes {
            self.control_files[usize::from(node)].write_all_at(&value.to_ne_bytes(), field as u64 * 8)?;
        }
        Ok(())
    }

    /// Reads a field of a node's control file.
    pub fn get(&self, node: u16, field: Control) -> anyhow::Result<i64> {
        let mut bytes = [0; 8];
        self.control_files[usize::from(node)].read_exact_at(&mut bytes, field as u64 * 8)?;
        Ok(i64::from_ne_bytes(bytes))
    }

    /// Sends a signal to these nodes.
    pub fn signal(&self, mut nodes: Range<u16>, kind: Signal) -> anyhow::Result<()> {
        nodes.try_for_each(|node| signal(self.get(node, Control::Pid)?.try_into()?, kind))
    }

    /// Drops all packets between two nodes.
    pub fn cut_link(&self, a: u16, b: u16) -> anyhow::Result<()> {
        for (client, port) in [(a, PEER_PORT + b), (b, PEER_PORT + a)] {
            iptables(&format!("-A INPUT -p tcp -s 127.0.1.{client} --dport {port} -j DROP"))?;
            iptables(&format!("-A INPUT -p tcp -d 127.0.1.{client} --sport {port} -j DROP"))?;
        }
        Ok(())
    }

    /// Resets the connections that a node has opened, and refuses its new ones.
    pub fn reject_connections_from(&self, node: u16) -> anyhow::Result<()> {
        iptables(&format!("-A INPUT -p tcp -s 127.0.1.{node} -j REJECT --reject-with tcp-reset"))
    }

    /// Ends all network faults.
    pub fn heal_network(&self) -> anyhow::Result<()> {
        iptables("-F INPUT")
    }

    /// Returns a key whose first replica is this node.
    pub async fn key_led_by(&self, node: u16) -> anyhow::Result<String> {
        let mut connection = connect(&address(node)).await?;
        let ranges: Vec<Vec<Value>> = redis::cmd("CLUSTER").arg("SLOTS").query_async(&mut connection).await?;
        let port = Value::Int((RESP_PORT + node).into());
        let is_led = |key: &String| {
            let slot = i64::from(dynamo::token::slot(key.as_bytes()));
            ranges.iter().any(|range| match range.as_slice() {
                [Value::Int(first), Value::Int(last), Value::Array(leader), ..] => {
                    (*first..=*last).contains(&slot) && leader.contains(&port)
                }
                _ => false,
            })
        };
        (0..1000)
            .map(|number| format!("hot:{number}"))
            .find(is_led)
            .context("a node leads no slot before the fault")
    }

    /// Writes 40 MiB, which moves the earlier writes of a ring with small memory from the memtables to files.
    pub async fn displace_memtables(&self) -> anyhow::Result<()> {
        let (mut connection, value) = (connect(&address(0)).await?, vec![b'x'; 64 << 10]);
        for number in 0..640 {
            redis::cmd("SET").arg(format!("filler:{number}")).arg(&value).exec_async(&mut connection).await?;
        }
        Ok(())
    }
}

/// Returns the address at which clients reach a node.
pub fn address(node: u16) -> String {
    format!("127.0.0.1:{}", RESP_PORT + node)
}

async fn start_sidecar(nodes: u16) -> anyhow::Result<()> {
    let store = (0..nodes).map(address).collect::<Vec<_>>().join(",");
    let mut command = Command::new(node_binary()?);
    command.args(["sidecar", "--credentials", "tls", "--http", "127.0.0.1:0", "--store", &store]);
    command.stderr(File::create("sidecar.log")?).spawn()?;
    for _ in 0..300 {
        if connect(SIDECAR_ADDRESS).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bail!("the sidecar has not started")
}

fn iptables(rule: &str) -> anyhow::Result<()> {
    sandbox::run("iptables", &["-w"].into_iter().chain(rule.split(' ')).collect::<Vec<_>>())
}
