//! Runs three nodes of Apache Cassandra, each on a loopback address of its own.

use super::Process;
use anyhow::ensure;
use std::fs;
use std::path::Path;
use std::process::Command;

const HOSTS: [&str; 3] = ["127.0.0.21", "127.0.0.22", "127.0.0.23"];
const CLIENT_PORT: u16 = 17990;
const PEER_PORT: u16 = 17991;
const TOKENS_PER_NODE: usize = 16;

/// When Cassandra syncs its commit log.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum CommitLogSync {
    /// Before it acknowledges a write.
    Batch,
    /// The same, but at most once in 2 ms.
    Group,
    /// Every ten seconds, which is its default.
    Periodic,
}

/// A running cluster.
pub struct Cassandra {
    pub addresses: Vec<String>,
    _nodes: Vec<Process>,
}

impl Cassandra {
    /// Starts the nodes from the JAR files in `libraries`, and waits until they have found each other.
    ///
    /// # Errors
    /// Fails if a node does not become ready.
    pub fn start(libraries: &Path, directory: &Path, sync: CommitLogSync) -> anyhow::Result<Self> {
        let start = |(node, host)| {
            let home = directory.join(host);
            fs::create_dir_all(home.join("triggers"))?;
            fs::write(home.join("cassandra.yaml"), configuration(node, sync))?;
            fs::write(home.join("logback.xml"), include_str!("../../ycsb/logback.xml"))?;
            fs::write(home.join("jvm.options"), include_str!("../../ycsb/jvm.options"))?;
            let (mut command, libraries) = (Command::new("env"), libraries.display());
            command.arg("--chdir").arg(&home).args([
                "LD_PRELOAD=libjemalloc.so.2",
                &format!("{libraries}/java"),
                "@jvm.options",
            ]);
            command.arg(format!("-javaagent:{libraries}/jamm.jar")).args(["-cp", &format!(".:{libraries}/*")]);
            Process::start(command.arg("org.apache.cassandra.service.CassandraDaemon"), &home.join("log"))
        };
        let mut nodes = HOSTS.into_iter().enumerate().map(start).collect::<anyhow::Result<Vec<_>>>()?;
        for (node, host) in nodes.iter_mut().zip(HOSTS) {
            node.wait_until_ready("Cassandra", || {
                let log = fs::read_to_string(directory.join(host).join("log"))?;
                let is_up = |peer| peer == host || log.contains(&format!("{peer}:{PEER_PORT} is now UP"));
                ensure!(log.contains("Startup complete") && HOSTS.into_iter().all(is_up), "{host} is starting");
                Ok(())
            })?;
        }
        Ok(Self { addresses: HOSTS.map(|host| format!("{host}:{CLIENT_PORT}")).into(), _nodes: nodes })
    }
}

fn configuration(node: usize, sync: CommitLogSync) -> String {
    // With fixed tokens, the nodes can start together.
    let count = HOSTS.len() * TOKENS_PER_NODE;
    let token = |index: usize| (u64::MAX / count as u64 * index as u64).cast_signed().to_string();
    let tokens = Vec::from_iter((node..count).step_by(HOSTS.len()).map(token)).join(",");
    // A write that waits for a sync occupies a thread.
    let sync = match sync {
        CommitLogSync::Batch => "batch\nconcurrent_writes: 128",
        CommitLogSync::Group => "group\nconcurrent_writes: 128\ncommitlog_sync_group_window: 2ms",
        CommitLogSync::Periodic => "periodic\ncommitlog_sync_period: 10s",
    };
    let (common, host, seeds) = (include_str!("../../ycsb/cassandra.yaml"), HOSTS[node], HOSTS.join(","));
    format!(
        "{common}
commitlog_sync: {sync}
num_tokens: {TOKENS_PER_NODE}
initial_token: '{tokens}'
listen_address: {host}
rpc_address: {host}
native_transport_port: {CLIENT_PORT}
storage_port: {PEER_PORT}
seed_provider:
  - class_name: org.apache.cassandra.locator.SimpleSeedProvider
    parameters:
      - seeds: '{seeds}'
"
    )
}
