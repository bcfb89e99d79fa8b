//! The supervisor of `annulus-node dev`, which runs a cluster as local processes. It takes the role of the operator: in a loop, it
//! queries the nodes, lets the operator's *planner* choose the next action, and executes that action.
//!
//! During a rebalance, the ring also has a *target*: the placement that the partitions are moving to.

use super::certificate_authority::Authority;
use super::files::{Directory, NodeSummary, RequestedSize, Settings, Status};
use super::process::Node;
use crate::subcommands::serve::stop_signal;
use annulus_planner::{Action, Desired, Observed, Plan, Process, Processes};
use annulus_proto::v1::NodeStatus;
use anyhow::{Context, bail};
use dynamo::moves;
use dynamo::moves::Change;
use dynamo::ring::{Eviction, Policy, Quorums, Ring, from_json};
use dynamo::token::{HashKey, PartitionCount};
use std::collections::BTreeMap;
use std::io::{Write, stdout};
use std::time::{Duration, Instant};

/// Maximum number of node restarts before the first ring exists. More restarts mean that a node cannot start at all.
const STARTUP_RESTARTS_MAX: u32 = 3;
const RECONCILE_INTERVAL: Duration = Duration::from_millis(300);
/// Minimum interval between publishing two rings, because each node must sync a ring to disk before using it.
const PUBLISH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The polling interval of a stable cluster is this duration times the number of pairs of nodes, because each poll makes every node
/// probe every other node.
const IDLE_INTERVAL_PER_PAIR: Duration = Duration::from_millis(20);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(30);
const NODE_NAME_PREFIX: &str = "node";

/// The state of a running dev cluster.
struct Supervisor {
    directory: Directory,
    settings: Settings,
    authority: Authority,
    /// The node processes, by ordinal.
    nodes: BTreeMap<u32, Node>,
    /// The result of the planner's actions: how many nodes should run, and the latest ring.
    processes: Processes,
    /// When a ring was last published.
    published_at: Option<Instant>,
    /// Number of node restarts before the first ring was created.
    startup_restarts: u32,
    baseline: RebalanceBaseline,
    /// While the cluster is stable: its requested size, and the time of the next poll. The nodes are polled earlier if another size is
    /// requested, or if a process has exited.
    idle_until: Option<(RequestedSize, Instant)>,
}

/// The latest rebalance, and the minimum amount of data that it had to move.
#[derive(Clone, Copy, Default)]
struct RebalanceBaseline {
    target_epoch: u64,
    bytes_minimum: u64,
}

/// Runs until SIGTERM or SIGINT.
pub async fn run(directory: Directory, settings: Settings) -> anyhow::Result<()> {
    let stop = stop_signal()?;
    tokio::pin!(stop);
    let ring = directory.ring()?.map(|json| from_json(&json).map(Box::new));
    let ring = ring.transpose().context("reading the ring stored in the directory")?;
    let authority = Authority::create(&directory, &settings)?;
    let mut supervisor = Supervisor {
        processes: Processes { ring, ..Processes::default() },
        directory,
        settings,
        authority,
        nodes: BTreeMap::new(),
        published_at: None,
        startup_restarts: 0,
        baseline: RebalanceBaseline::default(),
        idle_until: None,
    };
    let mut has_printed_ready = false;
    let result = loop {
        let started = Instant::now();
        match supervisor.reconcile().await {
            Ok(ready) if ready && !has_printed_ready => {
                has_printed_ready = true;
                // Ignore errors, so that the cluster keeps running if standard output is closed.
                let _ = supervisor.print_ready();
            }
            Ok(_) => {}
            Err(error) => break Err(error),
        }
        tokio::select! {
            () = &mut stop => break Ok(()),
            () = tokio::time::sleep(supervisor.delay_after(started.elapsed())) => {}
        }
    };
    let stops = std::mem::take(&mut supervisor.nodes).into_values().map(Node::stop);
    for stopped in futures::future::join_all(stops).await {
        stopped?;
    }
    result
}

impl Supervisor {
    /// Returns the delay before the next poll. Within limits, the delay equals the duration of the last poll. This leaves the nodes of
    /// a large cluster time for other work, because a poll keeps all of them busy.
    fn delay_after(&self, poll_duration: Duration) -> Duration {
        poll_duration.min(self.idle_interval()).max(RECONCILE_INTERVAL)
    }

    /// Returns the polling interval of a stable cluster.
    fn idle_interval(&self) -> Duration {
        let pairs = self.nodes.len() * self.nodes.len() / 2;
        (IDLE_INTERVAL_PER_PAIR * u32::try_from(pairs).unwrap_or(u32::MAX)).min(IDLE_INTERVAL_MAX)
    }

    /// Observes the nodes and executes at most one action. Returns whether all desired nodes are serving.
    async fn reconcile(&mut self) -> anyhow::Result<bool> {
        let n = self.settings.n;
        let requested = self.directory.requested_size().unwrap_or(RequestedSize { nodes: usize::from(n), n });
        let desired = self.desired(requested)?;
        let all_running = self.reconcile_processes(&desired).await?;
        if all_running && self.idle_until.is_some_and(|(size, until)| size == requested && Instant::now() < until)
        {
            return Ok(true);
        }
        let statuses = self.query_statuses().await;
        let observed = self.observed(&desired, &statuses)?;
        // `HashKey` is the secret for hashing keys onto the ring. The planner uses it only if it creates the first ring.
        let plan = annulus_planner::plan(&desired, &observed, HashKey(rand::random()));
        if let Some(action) = &plan.action {
            self.execute(&desired, action, &observed).await?;
        }
        self.distribute_ring(&statuses).await?;
        let is_idle =
            |status: &NodeStatus| status.epoch == self.epoch() && status.hints == 0 && status.leftover_bytes == 0;
        let is_stable = plan.action.is_none()
            && plan.waiting.is_empty()
            && statuses.len() == self.nodes.len()
            && statuses.values().all(is_idle);
        self.idle_until = is_stable.then(|| (requested, Instant::now() + self.idle_interval()));
        let status = self.status(requested, &statuses, &plan);
        let ready = self.processes.ring.is_some()
            && status.nodes.iter().take(requested.nodes).all(|node| node.is_responding && node.epoch > 0);
        self.directory.set_status(&status)?;
        Ok(ready)
    }

    fn desired(&self, requested: RequestedSize) -> anyhow::Result<Desired> {
        let Settings { cluster, n, r, w, copy_bytes_per_second, partitions, .. } = self.settings;
        // Scale the configured `r` and `w` to the requested replication factor.
        let (r, w) = Quorums { n, r, w, sloppy: true }.for_list(usize::from(requested.n));
        let quorums = Quorums { n: requested.n, r: u8::try_from(r)?, w: u8::try_from(w)?, sloppy: true };
        let nodes = u32::try_from(requested.nodes)?;
        let partitions = PartitionCount::new(partitions)?;
        let desired =
            Desired::for_processes(cluster, NODE_NAME_PREFIX, nodes, partitions, quorums, copy_bytes_per_second);
        let threshold_percent = Eviction::THRESHOLD_PERCENT_DEFAULT;
        let eviction =
            self.settings.eviction.map(|order| Eviction { order, threshold_percent, volume_bytes: None });
        let policy = Policy { eviction, key_log: self.settings.key_log, ..Policy::default() };
        Ok(Desired { delete_on_scale_in: true, policy, ..desired })
    }

    /// Starts and stops processes to match the count that the planner has chosen. Returns whether the right number of
    /// processes was already running.
    async fn reconcile_processes(&mut self, desired: &Desired) -> anyhow::Result<bool> {
        let mut all_running = self.nodes.len() == self.processes.count as usize;
        if self.processes.count == 0 {
            // The supervisor has just started. Run all members of the ring, even beyond the desired count: a node that was leaving
            // is still needed.
            let members = self.processes.ring.iter().flat_map(|ring| &ring.members);
            let counts = members.filter_map(|member| desired.ordinal(&member.name)).map(|ordinal| ordinal + 1);
            self.processes.count = counts.fold(desired.replicas, u32::max);
        }
        for ordinal in 0..self.processes.count {
            let Some(node) = self.nodes.get_mut(&ordinal) else {
                let node = Node::start(&self.directory, &self.settings, &self.authority.connector, ordinal)?;
                self.nodes.insert(ordinal, node);
                continue;
            };
            if node.restart_if_exited(&self.directory, &self.settings)? {
                eprintln!("{} exited and was restarted", node.name());
                all_running = false;
                self.startup_restarts += u32::from(self.processes.ring.is_none());
                if self.startup_restarts > STARTUP_RESTARTS_MAX {
                    let name = node.name();
                    let log = self.directory.node_log(ordinal);
                    bail!("{name} failed to start; are its ports in use? See {}", log.display());
                }
            }
        }
        for node in self.nodes.split_off(&self.processes.count).into_values() {
            node.stop().await?;
        }
        Ok(all_running)
    }

    async fn query_statuses(&self) -> BTreeMap<u32, NodeStatus> {
        let queries = self.nodes.values().map(|node| async { (node.ordinal, node.status().await) });
        let responses = futures::future::join_all(queries).await;
        responses.into_iter().filter_map(|(ordinal, status)| Some((ordinal, status?))).collect()
    }

    fn observed(&self, desired: &Desired, statuses: &BTreeMap<u32, NodeStatus>) -> anyhow::Result<Observed> {
        let nodes = self.nodes.values().map(|node| Process {
            ordinal: node.ordinal,
            peer_address: node.ports.peer.to_string(),
            client_address: node.ports.resp.to_string(),
            // Hide the disk size from the planner. All nodes share one disk, so its size must not block a scale-in.
            status: statuses.get(&node.ordinal).map(|status| NodeStatus { disk_bytes_total: 0, ..status.clone() }),
        });
        let ordinals_with_data = self.directory.nodes()?;
        let mut observed = self.processes.observed(desired, nodes, ordinals_with_data);
        observed.published_recently = self.published_at.is_some_and(|at| at.elapsed() < PUBLISH_INTERVAL_MIN);
        Ok(observed)
    }

    /// Executes the planner's action. Processes are started and stopped by the next `reconcile_processes`.
    async fn execute(&mut self, desired: &Desired, action: &Action, observed: &Observed) -> anyhow::Result<()> {
        match action {
            // The ring has a new target, so a new rebalance starts.
            Action::PublishRing { ring, change } if change.retargeted => {
                let bytes_minimum = observed.partition_sizes(ring).bytes_left_min(ring);
                self.baseline = RebalanceBaseline { target_epoch: ring.epoch, bytes_minimum };
            }
            Action::PublishRing { ring, change: Change { raised_from_level: Some(level), .. } } => {
                eprintln!(
                    "the data level is raised from {level} to {}; earlier versions may no longer open this directory",
                    ring.level
                );
            }
            Action::DeleteVolume { name, .. } => {
                let ordinal = desired.ordinal(name).context("a directory without an ordinal")?;
                std::fs::remove_dir_all(self.directory.node(ordinal))?;
            }
            Action::ReplaceVolume { pod, why, .. } => {
                let ordinal = desired.ordinal(pod).context("a node without an ordinal")?;
                eprintln!("{pod} is being rebuilt from the other nodes: {why}");
                // The next reconcile restarts the node with an empty directory.
                if let Some(node) = self.nodes.remove(&ordinal) {
                    node.stop().await?;
                }
                std::fs::remove_dir_all(self.directory.node(ordinal))?;
            }
            _ => {}
        }
        let epoch_before = self.epoch();
        self.processes.apply(action);
        if let Some(ring) = self.processes.ring.as_ref().filter(|ring| ring.epoch != epoch_before) {
            self.directory.set_ring(&self.authority.sign(ring)?)?;
            self.published_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Sends the ring to every node that has an older one. Failures are ignored.
    async fn distribute_ring(&self, statuses: &BTreeMap<u32, NodeStatus>) -> anyhow::Result<()> {
        let Some(ring) = &self.processes.ring else { return Ok(()) };
        let is_behind = |node: &&Node| statuses.get(&node.ordinal).is_some_and(|status| status.epoch < ring.epoch);
        let behind: Vec<&Node> = self.nodes.values().filter(is_behind).collect();
        if !behind.is_empty() {
            let signed = self.authority.sign(ring)?;
            futures::future::join_all(behind.into_iter().map(|node| node.install(signed.clone()))).await;
        }
        Ok(())
    }

    fn epoch(&self) -> u64 {
        self.processes.ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    fn status(&self, requested: RequestedSize, statuses: &BTreeMap<u32, NodeStatus>, plan: &Plan) -> Status {
        let ring = self.processes.ring.as_deref();
        let progress = ring.map(moves::progress).unwrap_or_default();
        let target = ring.and_then(|ring| ring.target.as_ref());
        let target_epoch = target.map_or(self.baseline.target_epoch, |target| target.epoch);
        let moved = statuses.values().filter_map(|status| status.moved.as_ref());
        let bytes_moved = moved.filter(|moved| moved.target_epoch == target_epoch).map(|moved| moved.bytes).sum();
        Status {
            pid: std::process::id(),
            settled: self.nodes.len() == requested.nodes
                && ring.is_some_and(|ring| has_requested_size(ring, requested)),
            requested: Some(requested),
            epoch: self.epoch(),
            partitions_left: progress.left,
            // A moving partition is *filling* while its new replicas copy the data. It is then *retiring*: the new replicas serve
            // reads, but writes still go to the old replicas too.
            filling: progress.filling,
            retiring: progress.retiring,
            bytes_moved,
            bytes_minimum: self.baseline.bytes_minimum,
            waiting: plan.waiting.iter().map(ToString::to_string).collect(),
            nodes: self.nodes.values().map(|node| summarize(node, statuses.get(&node.ordinal))).collect(),
        }
    }

    fn print_ready(&self) -> std::io::Result<()> {
        writeln!(stdout(), "ready")?;
        for node in self.nodes.values() {
            let name = node.name();
            let ports = node.ports;
            writeln!(stdout(), "{name}: RESP {}, gRPC {}, HTTP http://{}/ui", ports.resp, ports.grpc, ports.http)?;
        }
        Ok(())
    }
}

fn has_requested_size(ring: &Ring, requested: RequestedSize) -> bool {
    ring.target.is_none() && ring.members.len() == requested.nodes && ring.quorums.n == requested.n
}

fn summarize(node: &Node, status: Option<&NodeStatus>) -> NodeSummary {
    let base = NodeSummary {
        name: node.name(),
        pid: node.pid(),
        resp: node.ports.resp.to_string(),
        grpc: node.ports.grpc.to_string(),
        http: node.ports.http.to_string(),
        ..NodeSummary::default()
    };
    let Some(status) = status else { return base };
    NodeSummary {
        is_responding: true,
        epoch: status.epoch,
        keys: status.keys,
        bytes: status.bytes,
        hints: status.hints,
        assigned_partitions: status.assigned_partitions,
        symptoms: status.symptoms.iter().map(|fault| format!("{} ({})", fault.message, fault.reason)).collect(),
        ..base
    }
}
