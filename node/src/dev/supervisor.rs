//! The supervisor's reconcile loop: query the nodes, let the planner choose the next action, and execute it.

use super::authority::Authority;
use super::files::{Directory, NodeLine, RequestedSize, Settings, Status};
use super::process::Node;
use crate::serve::stop_signal;
use annulus_planner::{Action, Desired, Observed, Plan, Process, Processes, Served};
use annulus_proto::v1::NodeStatus;
use anyhow::{Context, bail};
use dynamo::moves;
use dynamo::ring::{Eviction, Policy, Quorums, Ring, from_json};
use dynamo::token::{HashKey, PartitionCount};
use std::collections::BTreeMap;
use std::io::{Write, stdout};
use std::time::{Duration, Instant};

/// Maximum number of node restarts before the first ring exists. More indicate that a node cannot start at all.
const EARLY_ENDS_MAX: u32 = 3;
const TICK: Duration = Duration::from_millis(300);
/// Minimum interval between two rings, because each node must sync a ring to disk before it serves with it.
const RING_PAUSE: Duration = Duration::from_secs(1);
/// Polling interval of a stable ring, per pair of nodes. It grows with the number of pairs because each poll makes every node
/// probe every other.
const REST_PER_PAIR: Duration = Duration::from_millis(20);
const REST_MAX: Duration = Duration::from_secs(30);
const NODE: &str = "node";

/// A running dev ring.
struct Supervisor {
    directory: Directory,
    settings: Settings,
    authority: Authority,
    nodes: BTreeMap<u32, Node>,
    processes: Processes,
    /// When a ring was last published.
    published: Option<Instant>,
    /// Number of node restarts before the first ring was created.
    early_ends: u32,
    at_target: AtTarget,
    /// Reconciling is skipped until this time, provided that the desired size is still this one and all processes are running.
    rests: Option<(RequestedSize, Instant)>,
}

/// The state when the current target was set, from which the minimum amount of data to move is computed.
#[derive(Clone, Copy, Default)]
struct AtTarget {
    target_epoch: u64,
    served: Served,
}

/// Runs until SIGTERM or SIGINT.
pub async fn run(directory: Directory, settings: Settings) -> anyhow::Result<()> {
    let stop = stop_signal()?;
    tokio::pin!(stop);
    let ring = directory.ring()?.map(|json| from_json(&json).map(Box::new));
    let ring = ring.transpose().context("reading the ring stored in the directory")?;
    let authority = Authority::found(&directory, &settings)?;
    let mut supervisor = Supervisor {
        processes: Processes { ring, ..Processes::default() },
        directory,
        settings,
        authority,
        nodes: BTreeMap::new(),
        published: None,
        early_ends: 0,
        at_target: AtTarget::default(),
        rests: None,
    };
    let mut said_ready = false;
    let result = loop {
        let began = Instant::now();
        match supervisor.tick().await {
            Ok(ready) if ready && !said_ready => {
                said_ready = true;
                // The ring keeps running if standard output is closed.
                let _ = supervisor.print_ready();
            }
            Ok(_) => {}
            Err(error) => break Err(error),
        }
        tokio::select! {
            () = &mut stop => break Ok(()),
            () = tokio::time::sleep(supervisor.pause_after(began.elapsed())) => {}
        }
    };
    let stops = std::mem::take(&mut supervisor.nodes).into_values().map(Node::stop);
    for stopped in futures::future::join_all(stops).await {
        stopped?;
    }
    result
}

impl Supervisor {
    /// Returns the delay after a poll that took `look`. In a large ring a poll loads all nodes, so they get as much time again
    /// for other work.
    fn pause_after(&self, look: Duration) -> Duration {
        look.min(self.rest()).max(TICK)
    }

    /// Returns the polling interval of a stable ring.
    fn rest(&self) -> Duration {
        let pairs = self.nodes.len() * self.nodes.len() / 2;
        (REST_PER_PAIR * u32::try_from(pairs).unwrap_or(u32::MAX)).min(REST_MAX)
    }

    /// Observes the nodes and executes at most one action. Returns whether all desired nodes are serving.
    async fn tick(&mut self) -> anyhow::Result<bool> {
        let n = self.settings.n;
        let wish = self.directory.wish().unwrap_or(RequestedSize { nodes: usize::from(n), n });
        let desired = self.desired(wish)?;
        let all_ran = self.run_nodes(&desired).await?;
        if all_ran && self.rests.is_some_and(|(before, until)| before == wish && Instant::now() < until) {
            return Ok(true);
        }
        let statuses = self.ask().await;
        let observed = self.observed(&desired, &statuses)?;
        let plan = annulus_planner::plan(&desired, &observed, HashKey(rand::random()));
        if let Some(action) = &plan.action {
            self.perform(&desired, action, &observed).await?;
        }
        self.hand_over(&statuses).await?;
        let is_quiet = |status: &NodeStatus| status.epoch == self.epoch() && status.hints == 0;
        let rests = plan.action.is_none()
            && plan.waiting.is_empty()
            && statuses.len() == self.nodes.len()
            && statuses.values().all(is_quiet);
        self.rests = rests.then(|| (wish, Instant::now() + self.rest()));
        let status = self.status(wish, &statuses, &plan);
        let ready = self.processes.ring.is_some()
            && status.nodes.iter().take(wish.nodes).all(|node| node.answers && node.epoch > 0);
        self.directory.set_status(&status)?;
        Ok(ready)
    }

    fn desired(&self, wish: RequestedSize) -> anyhow::Result<Desired> {
        let Settings { cluster, n, r, w, copy_bytes_per_second, partitions, .. } = self.settings;
        let (r, w) = Quorums { n, r, w, sloppy: true }.of_list(usize::from(wish.n));
        let quorums = Quorums { n: wish.n, r: u8::try_from(r)?, w: u8::try_from(w)?, sloppy: true };
        let (nodes, partitions) = (u32::try_from(wish.nodes)?, PartitionCount::new(partitions)?);
        let desired = Desired::processes(cluster, NODE, nodes, partitions, quorums, copy_bytes_per_second);
        let threshold_percent = Eviction::THRESHOLD_PERCENT;
        let eviction =
            self.settings.eviction.map(|order| Eviction { order, threshold_percent, volume_bytes: None });
        let policy = Policy { eviction, ..Policy::default() };
        Ok(Desired { delete_on_scale_in: true, level: self.settings.data_level, policy, ..desired })
    }

    /// Starts and stops processes to match the count that the planner has chosen. Returns whether they already matched it.
    async fn run_nodes(&mut self, desired: &Desired) -> anyhow::Result<bool> {
        let mut all_ran = self.nodes.len() == self.processes.count as usize;
        if self.processes.count == 0 {
            // The supervisor has just started. Run all members of the ring, because a node that was leaving is still needed.
            let members = self.processes.ring.iter().flat_map(|ring| &ring.members);
            let named = members.filter_map(|member| desired.ordinal(&member.name)).map(|ordinal| ordinal + 1);
            self.processes.count = named.fold(desired.replicas, u32::max);
        }
        for ordinal in 0..self.processes.count {
            let Some(node) = self.nodes.get_mut(&ordinal) else {
                let node = Node::start(&self.directory, &self.settings, &self.authority.connector, ordinal)?;
                self.nodes.insert(ordinal, node);
                continue;
            };
            if node.keep_running(&self.directory, &self.settings)? {
                eprintln!("{} exited and was restarted", node.name());
                all_ran = false;
                self.early_ends += u32::from(self.processes.ring.is_none());
                if self.early_ends > EARLY_ENDS_MAX {
                    let (name, log) = (node.name(), self.directory.node_log(ordinal));
                    bail!("{name} failed to start; are its ports in use? See {}", log.display());
                }
            }
        }
        for node in self.nodes.split_off(&self.processes.count).into_values() {
            node.stop().await?;
        }
        Ok(all_ran)
    }

    async fn ask(&self) -> BTreeMap<u32, NodeStatus> {
        let asked = self.nodes.values().map(|node| async { (node.ordinal, node.status().await) });
        let answers = futures::future::join_all(asked).await;
        answers.into_iter().filter_map(|(ordinal, status)| Some((ordinal, status?))).collect()
    }

    fn observed(&self, desired: &Desired, statuses: &BTreeMap<u32, NodeStatus>) -> anyhow::Result<Observed> {
        let nodes = self.nodes.values().map(|node| Process {
            ordinal: node.ordinal,
            peer_address: node.ports.peer.to_string(),
            client_address: node.ports.resp.to_string(),
            // All nodes share one disk, so its size must not block a scale-in.
            status: statuses.get(&node.ordinal).map(|said| NodeStatus { disk_bytes_total: 0, ..said.clone() }),
        });
        let mut observed = self.processes.observed(desired, nodes, self.directory.nodes()?);
        observed.published_just_now = self.published.is_some_and(|at| at.elapsed() < RING_PAUSE);
        Ok(observed)
    }

    /// Executes the planner's action. Processes are started and stopped in the next tick, by `run_nodes`.
    async fn perform(&mut self, desired: &Desired, action: &Action, observed: &Observed) -> anyhow::Result<()> {
        match action {
            Action::PublishRing { ring, change } if change.retargeted => {
                let served = observed.served(observed.ring().unwrap_or(ring));
                self.at_target = AtTarget { target_epoch: ring.epoch, served };
            }
            Action::DeleteVolume { name, .. } => {
                let ordinal = desired.ordinal(name).context("a directory without an ordinal")?;
                std::fs::remove_dir_all(self.directory.node(ordinal))?;
            }
            Action::ReplaceVolume { pod, why, .. } => {
                let ordinal = desired.ordinal(pod).context("a node without an ordinal")?;
                eprintln!("{pod} is being rebuilt from the other nodes: {why}");
                // The next tick restarts the node with an empty directory.
                if let Some(node) = self.nodes.remove(&ordinal) {
                    node.stop().await?;
                }
                std::fs::remove_dir_all(self.directory.node(ordinal))?;
            }
            _ => {}
        }
        let before = self.epoch();
        self.processes.apply(action);
        if let Some(ring) = self.processes.ring.as_ref().filter(|ring| ring.epoch != before) {
            self.directory.set_ring(&self.authority.sign(ring)?)?;
            self.published = Some(Instant::now());
        }
        Ok(())
    }

    /// Sends the ring to every node that has an older one. Failures are ignored.
    async fn hand_over(&self, statuses: &BTreeMap<u32, NodeStatus>) -> anyhow::Result<()> {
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

    fn status(&self, wish: RequestedSize, statuses: &BTreeMap<u32, NodeStatus>, plan: &Plan) -> Status {
        let ring = self.processes.ring.as_deref();
        let progress = ring.map(moves::progress).unwrap_or_default();
        let target = ring.and_then(|ring| ring.target.as_ref());
        let target_epoch = target.map_or(self.at_target.target_epoch, |target| target.epoch);
        let moved = statuses.values().filter_map(|status| status.moved.as_ref());
        let bytes_moved = moved.filter(|moved| moved.target_epoch == target_epoch).map(|moved| moved.bytes).sum();
        let minimum = target.map_or(0, |target| u64::from(target.replica_moves_min));
        Status {
            pid: std::process::id(),
            settled: self.nodes.len() == wish.nodes && ring.is_some_and(|ring| is_as_wished(ring, wish)),
            wish: Some(wish),
            epoch: self.epoch(),
            partitions_left: progress.left,
            filling: progress.filling,
            retiring: progress.retiring,
            bytes_moved,
            bytes_minimum: self.at_target.served.bytes_of(minimum),
            waiting: plan.waiting.iter().map(ToString::to_string).collect(),
            nodes: self.nodes.values().map(|node| line(node, statuses.get(&node.ordinal))).collect(),
        }
    }

    fn print_ready(&self) -> std::io::Result<()> {
        writeln!(stdout(), "ready")?;
        for node in self.nodes.values() {
            let (name, ports) = (node.name(), node.ports);
            writeln!(stdout(), "{name}: RESP {}, gRPC {}, HTTP http://{}/ui", ports.resp, ports.grpc, ports.http)?;
        }
        Ok(())
    }
}

fn is_as_wished(ring: &Ring, wish: RequestedSize) -> bool {
    ring.target.is_none() && ring.members.len() == wish.nodes && ring.quorums.n == wish.n
}

fn line(node: &Node, status: Option<&NodeStatus>) -> NodeLine {
    let base = NodeLine {
        name: node.name(),
        pid: node.pid(),
        resp: node.ports.resp.to_string(),
        grpc: node.ports.grpc.to_string(),
        http: node.ports.http.to_string(),
        ..NodeLine::default()
    };
    let Some(status) = status else { return base };
    NodeLine {
        answers: true,
        epoch: status.epoch,
        keys: status.keys,
        bytes: status.bytes,
        hints: status.hints,
        listed_partitions: status.listed_partitions,
        ..base
    }
}
