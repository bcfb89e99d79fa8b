//! A ring of `annulus-node dev` with TLS and a sidecar, on the sandbox's loopback interface. Its nodes load `shim.c`.
//!
//! All files are in the current directory. The processes end with the sandbox.

use crate::load::connect;
use crate::sandbox;
use annulus_tests::ring::{node_binary, signal, supervise};
use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use redis::Value;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

// Node i listens on these ports plus i.
const RESP_PORT: u16 = 7001;
const NODES_MAX: u16 = 5;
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

/// The packets that a network fault affects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// Those from and to a node, including those of its clients.
    Node(u16),
    /// Those between two nodes.
    Link(u16, u16),
    /// Those between the nodes and their clients.
    Clients,
}

/// The nodes that have each hash slot, the first replica first.
pub struct SlotMap(Vec<(RangeInclusive<u16>, Vec<u16>)>);

/// A running ring.
pub struct Ring {
    /// Number of nodes.
    pub nodes: u16,
    supervisor: i32,
    control_files: Vec<File>,
}

impl Ring {
    /// Starts the nodes and the sidecar. A node that exits is not restarted before [`Self::resume_supervisor`].
    pub async fn start(nodes: u16, replicas: u16, has_small_memory: bool) -> anyhow::Result<Self> {
        compile("shim.so", include_str!("../shim.c"), &["-shared", "-fPIC"])?;
        let mut environment = vec![("LD_PRELOAD", "./shim.so"), ("FAULT_SHIM_DIRECTORY", ".")];
        environment.extend(SMALL_MEMORY.into_iter().filter(|_| has_small_memory));
        let flags = ["--nodes", &nodes.to_string(), "--replication-factor", &replicas.to_string()];
        let supervisor = supervise(&std::env::current_dir()?, RESP_PORT, &environment, &flags)?.id().try_into()?;
        signal(supervisor, Signal::SIGSTOP)?;
        let open = |node| File::options().read(true).write(true).open(format!("node-{node}.faults"));
        let control_files: Result<_, _> = (0..nodes).map(open).collect();
        start_sidecar(nodes).await?;
        Ok(Self { nodes, supervisor, control_files: control_files.context("the nodes have not loaded the shim")? })
    }

    /// Lets the supervisor restart nodes and scale the ring.
    pub fn resume_supervisor(&self) -> anyhow::Result<()> {
        signal(self.supervisor, Signal::SIGCONT)
    }

    /// Requests a number of nodes, without waiting for it.
    pub fn scale(&self, nodes: u16) -> anyhow::Result<()> {
        sandbox::run(
            &node_binary()?.to_string_lossy(),
            &["dev", "scale", &nodes.to_string(), "--no-wait", "--dir", "."],
        )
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
        Path::Link(a, b).add_rules("-j DROP")
    }

    /// Drops this share of the packets in each direction.
    pub fn lose_packets(&self, path: Path, share: f64) -> anyhow::Result<()> {
        path.add_rules(&format!("-m statistic --mode random --probability {share} -j DROP"))
    }

    /// Starts the process that can add this much to round trips. Call it once, before [`Self::delay_packets`].
    pub fn prepare_delay(&self, round_trip_ms: u16) -> anyhow::Result<()> {
        compile("delay", include_str!("../delay.c"), &[])?;
        let delay = Command::new("./delay").arg((round_trip_ms / 2).to_string()).stdout(Stdio::piped()).spawn()?;
        let first_line = delay.stdout.and_then(|output| BufReader::new(output).lines().next());
        ensure!(first_line.is_some(), "cannot delay packets");
        Ok(())
    }

    /// Makes round trips take this much longer.
    pub fn delay_packets(&self, path: Path, round_trip_ms: u16) -> anyhow::Result<()> {
        path.add_rules(&format!("-j NFQUEUE --queue-num {}", round_trip_ms / 2))
    }

    /// Resets the connections that a node has opened, and refuses its new ones.
    pub fn reject_connections_from(&self, node: u16) -> anyhow::Result<()> {
        iptables(&format!("-A INPUT -p tcp -s 127.0.1.{node} -j REJECT --reject-with tcp-reset"))
    }

    /// Ends all network faults.
    pub fn heal_network(&self) -> anyhow::Result<()> {
        iptables("-F INPUT")
    }

    /// Returns the replicas that node 0 reports.
    pub async fn slot_map(&self) -> anyhow::Result<SlotMap> {
        let mut connection = connect(&address(0)).await?;
        let ranges: Vec<Vec<Value>> = redis::cmd("CLUSTER").arg("SLOTS").query_async(&mut connection).await?;
        let number = |value: &Value| redis::from_redis_value_ref::<u16>(value).ok();
        let node = |replica: &Value| Some(number(replica.as_sequence()?.get(1)?)? - RESP_PORT);
        let parse = |range: &Vec<Value>| {
            let [first, last, replicas @ ..] = &range[..] else { return None };
            Some((number(first)?..=number(last)?, replicas.iter().map(node).collect::<Option<_>>()?))
        };
        ranges.iter().map(parse).collect::<Option<_>>().map(SlotMap).context("CLUSTER SLOTS is malformed")
    }

    /// Returns a key whose first replica is this node.
    pub async fn key_led_by(&self, node: u16) -> anyhow::Result<String> {
        let slots = self.slot_map().await?;
        let mut keys = (0..1000).map(|number| format!("hot:{number}"));
        keys.find(|key| slots.replicas(key).first() == Some(&node))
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

impl Path {
    fn add_rules(self, action: &str) -> anyhow::Result<()> {
        let connections = match self {
            Self::Node(node) => {
                vec![(Some(node), None), (None, Some(PEER_PORT + node)), (None, Some(RESP_PORT + node))]
            }
            Self::Clients => (RESP_PORT..RESP_PORT + NODES_MAX).map(|port| (None, Some(port))).collect(),
            Self::Link(a, b) => vec![(Some(a), Some(PEER_PORT + b)), (Some(b), Some(PEER_PORT + a))],
        };
        for (client, port) in connections {
            for (client_option, port_option) in [("-s", "--dport"), ("-d", "--sport")] {
                let client = client.map(|node| format!("{client_option} 127.0.1.{node}")).unwrap_or_default();
                let port = port.map(|port| format!("{port_option} {port}")).unwrap_or_default();
                iptables(&format!("-A INPUT -p tcp {client} {port} {action}"))?;
            }
        }
        Ok(())
    }
}

impl SlotMap {
    /// Returns the replicas of a key.
    pub fn replicas(&self, key: &str) -> &[u16] {
        let slot = dynamo::token::slot(key.as_bytes());
        self.0.iter().find(|(slots, _)| slots.contains(&slot)).map_or(&[], |(_, replicas)| replicas)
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

fn compile(output: &str, source: &str, options: &[&str]) -> anyhow::Result<()> {
    let file = format!("{output}.c");
    std::fs::write(&file, source)?;
    sandbox::run(
        "cc",
        &[&["-std=c23", "-O2", "-Wall", "-Wextra", "-Werror", &file, "-o", output], options].concat(),
    )
}

fn iptables(rule: &str) -> anyhow::Result<()> {
    sandbox::run("iptables", &["-w"].into_iter().chain(rule.split_whitespace()).collect::<Vec<_>>())
}
