//! The simulated operator. Like the real one, it queries the nodes, runs the *planner*, which chooses the next action, and
//! distributes the ring.
//!
//! The operator may crash at any time: its decisions are stored in `shared.processes`, which stands in for the Kubernetes API, and
//! each reconcile observes everything else again. `nemesis.rs`, the fault injector, starts and stops nodes as a kubelet would.

use crate::check;
use crate::fault_injection;
use crate::host::{self, PEER_PORT, RESP_PORT};
use crate::links::OPERATOR;
use crate::scenario::NODES_MAX;
use crate::shared::{Phase, Shared};
use crate::sockets;
use crate::trace;
use annulus_node::control::RING_BYTES_MAX;
use annulus_planner::{Action, Desired, Plan, Process};
use annulus_proto::uuid_from;
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::{InstallRingRequest, NodeStatus, SignedRing, StatusRequest, Synced};
use annulus_replication::net::{self, Connector};
use annulus_replication::peers::call;
use bytes::Bytes;
use dynamo::ring::{Policy, Ring, to_json};
use dynamo::token::{HashKey, PartitionCount};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use uuid::Uuid;

/// Timeout of calls to nodes. It allows for status calls, in which a node pings its unresponsive peers before it replies.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Minimum interval between reconciles once the faults have ended and nothing is left to do.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// The connection to each node. It is dropped when a status call fails.
type Connections = [Option<ControlClient<Channel>>; NODES_MAX];

/// Reconciles until the operator's host crashes.
///
/// # Errors
/// Fails if the scenario has an invalid number of partitions.
pub async fn run(shared: Arc<Shared>) -> anyhow::Result<()> {
    let connector = sockets::connector(&shared, OPERATOR);
    let mut connections = Connections::default();
    loop {
        let desired = desired(&shared)?;
        let started = trace::now();
        let nodes = observe(&shared, &connector, &mut connections).await;
        for node in &nodes {
            if let Some(status) = &node.status {
                shared.clock_steps.lock().record_status(node.ordinal as usize, status);
            }
        }
        if nodes.iter().all(|node| node.status.as_ref().is_some_and(|status| status.unreachable.is_empty())) {
            // Every node has responded and reaches all its peers.
            *shared.connected_at.lock() = started;
        }
        cut_power_after_copy(&shared, &nodes);
        let plan = decide(&shared, &desired, apply_planted_bugs(&shared, nodes.clone()));
        let remaining = match &plan.action {
            Some(action) => vec![action.code().to_owned()],
            None => plan.waiting.iter().map(ToString::to_string).chain(remaining_work(&shared, &nodes)).collect(),
        };
        *shared.settled.lock() = if remaining.is_empty() { Ok(()) } else { Err(remaining.join("; ")) };
        distribute_ring(&shared, &connections, &nodes).await;
        let interval = shared.scenario.reconcile_interval;
        // Faults are injected only in `Phase::Chaos`.
        let is_idle = remaining.is_empty() && shared.phase() > Phase::Chaos;
        tokio::time::sleep(if is_idle { interval.max(IDLE_INTERVAL) } else { interval }).await;
    }
}

fn desired(shared: &Shared) -> anyhow::Result<Desired> {
    let state = shared.desired.lock().clone();
    let (replicas, partitions) = (state.replicas, PartitionCount::new(shared.scenario.partitions)?);
    let copy_bytes_per_second = shared.scenario.copy_bytes_per_second;
    let name_prefix = "n";
    let desired = Desired::for_processes(
        shared.cluster,
        name_prefix,
        replicas,
        partitions,
        state.quorums,
        copy_bytes_per_second,
    );
    let policy = Policy { key_log: shared.scenario.is_archived, ..desired.policy };
    Ok(Desired { policy, delete_on_scale_in: shared.scenario.deletes_volumes, ..desired })
}

/// Queries the status of all nodes that should be running. Returns a `Process` for each: the planner's view of a node.
async fn observe(shared: &Arc<Shared>, connector: &Connector, connections: &mut Connections) -> Vec<Process> {
    let ordinals: Vec<usize> = {
        let pods = shared.pods.lock();
        (0..pods.len()).filter(|&ordinal| pods[ordinal].should_run).collect()
    };
    let queries = connections.iter_mut().enumerate().filter(|(ordinal, _)| ordinals.contains(ordinal));
    let queries = queries.map(|(ordinal, connection)| async move {
        let mut client = match connection.take() {
            Some(client) => client,
            None => connect(connector, ordinal).await?,
        };
        let status = call(CALL_TIMEOUT, client.status(StatusRequest::default())).await.ok()?;
        *connection = Some(client);
        if let Some(incarnation) = incarnation(&status) {
            // A node's incarnation identifies it until it loses its volume. The epoch is the version of the node's ring.
            check::ring_is_durable(shared, ordinal, incarnation, status.epoch);
        }
        Some(status)
    });
    let statuses = join_all(queries).await;
    ordinals
        .into_iter()
        .zip(statuses)
        .map(|(ordinal, status)| Process {
            ordinal: u32::try_from(ordinal).unwrap_or(u32::MAX),
            peer_address: format!("{}:{PEER_PORT}", host::name(ordinal)),
            client_address: format!("{}:{RESP_PORT}", host::name(ordinal)),
            status,
        })
        .collect()
}

/// Runs the planner and stores its decision.
fn decide(shared: &Shared, desired: &Desired, nodes: Vec<Process>) -> Plan {
    let volumes: Vec<u32> = {
        let pods = shared.pods.lock();
        let has_volume =
            |ordinal: &usize| pods[*ordinal].volume.is_some() || pods[*ordinal].retained_volume.is_some();
        (0..pods.len()).filter(has_volume).filter_map(|ordinal| u32::try_from(ordinal).ok()).collect()
    };
    let mut processes = shared.processes.lock();
    // The hash key, which maps keys to tokens, is used only to create the first ring.
    let hash_key = if processes.ring.is_none() { shared.random().to_be_bytes() } else { [0; 16] };
    let plan = annulus_planner::plan(desired, &processes.observed(desired, nodes, volumes), HashKey(hash_key));
    let Some(action) = &plan.action else { return plan };
    processes.apply(action);
    shared.trace.log(|| format!("the operator decides: {}", action.code()));
    match action {
        Action::CreateRing(ring) | Action::RestoreRing { ring, .. } | Action::PublishRing { ring, .. } => {
            shared.trace.log(|| format!("epoch {}: {}", ring.epoch, describe(ring)));
            drop(processes);
            if let Some(ring) = shared.view() {
                // The oracle records what really happened, for the checkers.
                shared.oracle.lock().record_ring(ring);
            }
            // Check that every read quorum of the new preference lists has the acknowledged writes.
            check::lists_hold_writes(shared);
        }
        Action::DeleteVolume { name, .. } => {
            let ordinal = desired.ordinal(name).and_then(|ordinal| usize::try_from(ordinal).ok());
            let mut pods = shared.pods.lock();
            if let Some(pod) = ordinal.and_then(|ordinal| pods.get_mut(ordinal)) {
                pod.retained_volume = None;
            }
        }
        _ => {}
    }
    plan
}

/// Randomly cuts the power of a node that has just reported a partition as copied, to check that the copy is durable by then.
fn cut_power_after_copy(shared: &Shared, nodes: &[Process]) {
    if !shared.scenario.cuts_power_after_copy || shared.phase() != Phase::Chaos {
        return;
    }
    for (node, status) in nodes.iter().filter_map(|node| Some((node, node.status.as_ref()?))) {
        let Some(incarnation) = incarnation(status) else { continue };
        // Count each reported copy only once. The placement epoch distinguishes successive moves of the same partition.
        let mut copied = shared.copied.lock();
        let is_new = |synced: &&Synced| copied.insert((incarnation, synced.partition, synced.placement_epoch));
        let newly_copied = status.synced.iter().filter(is_new).count();
        if newly_copied > 0 && shared.random().is_multiple_of(3) {
            shared.pending_power_losses.lock().insert(node.ordinal as usize);
        }
    }
}

/// Applies the deliberate bugs that misinterpret the nodes' reports.
fn apply_planted_bugs(shared: &Shared, mut nodes: Vec<Process>) -> Vec<Process> {
    let processes = shared.processes.lock();
    let Some(ring) = &processes.ring else { return nodes };
    if fault_injection::is_enabled("old-list-dropped-early") {
        for member in &ring.members {
            let Some(node) = nodes.iter_mut().find(|node| host::name(node.ordinal as usize) == member.name) else {
                continue;
            };
            // Pretend that every member has the current ring, even if it does not respond. A silent member is given a leftover
            // partition (data that it has yet to hand off), so that the planner does not remove it.
            let fake_status = || NodeStatus {
                incarnation: Bytes::copy_from_slice(member.incarnation.as_bytes()),
                cluster: Bytes::copy_from_slice(ring.cluster.as_bytes()),
                leftover_partitions: 1,
                ..NodeStatus::default()
            };
            node.status.get_or_insert_with(fake_status).epoch = ring.epoch;
        }
    }
    if fault_injection::is_enabled("new-list-served-early") {
        // Pretend that every node has finished copying every partition that is moving.
        let moving = (0..).zip(&ring.partitions).filter(|(_, placement)| placement.pending.is_some());
        let synced: Vec<Synced> =
            moving.map(|(partition, placement)| Synced { partition, placement_epoch: placement.epoch }).collect();
        nodes.iter_mut().filter_map(|node| node.status.as_mut()).for_each(|status| {
            status.synced.clone_from(&synced);
        });
    }
    nodes
}

/// Describes the work that the nodes still have to do after the ring has reached its desired state.
fn remaining_work(shared: &Shared, nodes: &[Process]) -> Vec<String> {
    let epoch = shared.epoch();
    let mut remaining = Vec::new();
    for node in nodes {
        let name = host::name(node.ordinal as usize);
        let Some(status) = &node.status else {
            remaining.push(format!("{name} does not answer"));
            continue;
        };
        if status.epoch != epoch {
            remaining.push(format!("{name} is at epoch {}", status.epoch));
        }
        for (kind, count) in [
            ("hints", status.hints),
            ("leftover partitions", status.leftover_partitions.into()),
            ("partitions to copy", status.copying_partitions.into()),
            ("unreachable peers", status.unreachable.len() as u64),
        ] {
            if count > 0 {
                remaining.push(format!("{name} has {count} {kind}"));
            }
        }
    }
    remaining
}

/// Sends the ring to every node that has an older one.
async fn distribute_ring(shared: &Shared, connections: &Connections, nodes: &[Process]) {
    let Some(ring) = shared.processes.lock().ring.clone() else { return };
    let document = SignedRing::unsigned(to_json(&ring));
    let epoch_of = |node: &Process| node.status.as_ref().map(|status| status.epoch);
    let behind = nodes.iter().filter(|node| epoch_of(node).is_some_and(|epoch| epoch < ring.epoch));
    let installs = behind.map(|node| {
        let ring = Some(document.clone());
        async move {
            let mut client = connections[node.ordinal as usize].clone()?;
            call(CALL_TIMEOUT, client.install_ring(InstallRingRequest { ring })).await.ok()
        }
    });
    join_all(installs).await;
    if shared.phase() == Phase::Start && nodes.iter().all(|node| epoch_of(node) == Some(ring.epoch)) {
        shared.enter_phase(Phase::Chaos);
    }
}

async fn connect(connector: &Connector, ordinal: usize) -> Option<ControlClient<Channel>> {
    let address = format!("{}:{PEER_PORT}", host::name(ordinal));
    let channel = net::channel(connector, &address, CALL_TIMEOUT).await.ok()?;
    Some(ControlClient::new(channel).max_decoding_message_size(RING_BYTES_MAX))
}

fn incarnation(status: &NodeStatus) -> Option<Uuid> {
    uuid_from("incarnation", &status.incarnation).ok()
}

fn describe(ring: &Ring) -> String {
    let moving = ring.partitions.iter().filter(|placement| placement.pending.is_some()).count();
    let members: Vec<String> =
        ring.members.iter().map(|member| format!("{}:{} {:?}", member.index, member.name, member.state)).collect();
    format!("{moving} of {} partitions move; {}", ring.partitions.len(), members.join(", "))
}
