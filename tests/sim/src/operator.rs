//! The simulated operator. Like the real one, it queries the nodes, runs the planner and distributes the ring.
//!
//! Its decisions are stored durably, as Kubernetes would store them, and everything else is observed again in each reconcile, so
//! it may crash at any time. `nemesis.rs` starts and stops nodes, as Kubernetes does with pods.

use crate::check;
use crate::host::{PEER_PORT, RESP_PORT, name};
use crate::links::OPERATOR;
use crate::scenario::SLOTS;
use crate::shared::{Phase, Shared};
use crate::trace;
use crate::wire;
use annulus_node::control::RING_BYTES_MAX;
use annulus_node::fault_injection;
use annulus_node::net::{self, Connector};
use annulus_node::peers::call;
use annulus_planner::{Action, Desired, Plan, Process};
use annulus_proto::uuid_from;
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::{InstallRingRequest, NodeStatus, SignedRing, StatusRequest, Synced};
use bytes::Bytes;
use dynamo::ring::{Ring, to_json};
use dynamo::token::{HashKey, PartitionCount};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use uuid::Uuid;

/// Allows for a node that waits for peers from which it has not heard recently.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Minimum interval between reconciles once the faults have ended and nothing is left to do.
const IDLE_PAUSE: Duration = Duration::from_millis(500);

/// The connection to each slot. It is dropped when a status call fails.
type Connections = [Option<ControlClient<Channel>>; SLOTS];

/// Reconciles until the operator's host crashes.
///
/// # Errors
/// Fails if the scenario has an invalid number of partitions.
pub async fn run(shared: Arc<Shared>) -> anyhow::Result<()> {
    let connector = wire::connector(&shared, OPERATOR);
    let mut connections = Connections::default();
    loop {
        let desired = desired(&shared)?;
        let started = trace::now();
        let nodes = observe(&shared, &connector, &mut connections).await;
        if nodes.iter().all(|node| node.status.as_ref().is_some_and(|status| status.unreachable.is_empty())) {
            *shared.connected_at.lock() = started;
        }
        note_copied(&shared, &nodes);
        let plan = decide(&shared, &desired, misread(&shared, nodes.clone()));
        let left = match &plan.action {
            Some(action) => vec![action.code().to_owned()],
            None => plan.waiting.iter().map(ToString::to_string).chain(unfinished(&shared, &nodes)).collect(),
        };
        *shared.settled.lock() = if left.is_empty() { Ok(()) } else { Err(left.join("; ")) };
        hand_over(&shared, &connections, &nodes).await;
        let pause = shared.scenario.operator_pause;
        let is_idle = left.is_empty() && shared.phase() > Phase::Chaos;
        tokio::time::sleep(if is_idle { pause.max(IDLE_PAUSE) } else { pause }).await;
    }
}

fn desired(shared: &Shared) -> anyhow::Result<Desired> {
    let wanted = shared.wanted.lock().clone();
    let (replicas, partitions) = (wanted.replicas, PartitionCount::new(shared.scenario.partitions)?);
    let copy_bytes_per_second = shared.scenario.copy_bytes_per_second;
    let desired =
        Desired::processes(shared.cluster, "n", replicas, partitions, wanted.quorums, copy_bytes_per_second);
    Ok(Desired { delete_on_scale_in: shared.scenario.deletes_volumes, level: shared.scenario.level, ..desired })
}

/// Queries the status of all nodes.
async fn observe(shared: &Arc<Shared>, connector: &Connector, connections: &mut Connections) -> Vec<Process> {
    let slots: Vec<usize> = {
        let slots = shared.slots.lock();
        (0..slots.len()).filter(|&slot| slots[slot].on).collect()
    };
    let asked = connections.iter_mut().enumerate().filter(|(slot, _)| slots.contains(slot));
    let asked = asked.map(|(slot, connection)| async move {
        let mut client = match connection.take() {
            Some(client) => client,
            None => connect(connector, slot).await?,
        };
        let status = call(CALL_TIMEOUT, client.status(StatusRequest {})).await.ok()?;
        *connection = Some(client);
        if let Some(incarnation) = incarnation(&status) {
            check::ring_is_durable(shared, slot, incarnation, status.epoch);
        }
        Some(status)
    });
    let answers = join_all(asked).await;
    slots
        .into_iter()
        .zip(answers)
        .map(|(slot, status)| Process {
            ordinal: u32::try_from(slot).unwrap_or(u32::MAX),
            peer_address: format!("{}:{PEER_PORT}", name(slot)),
            client_address: format!("{}:{RESP_PORT}", name(slot)),
            status,
        })
        .collect()
}

/// Runs the planner and stores its decision.
fn decide(shared: &Shared, desired: &Desired, nodes: Vec<Process>) -> Plan {
    let volumes: Vec<u32> = {
        let slots = shared.slots.lock();
        let has_one = |slot: &usize| slots[*slot].volume.is_some() || slots[*slot].kept.is_some();
        (0..slots.len()).filter(has_one).filter_map(|slot| u32::try_from(slot).ok()).collect()
    };
    let mut processes = shared.processes.lock();
    // Only the first ring needs a hash key.
    let key = if processes.ring.is_none() { shared.random().to_be_bytes() } else { [0; 16] };
    let plan = annulus_planner::plan(desired, &processes.observed(desired, nodes, volumes), HashKey(key));
    let Some(action) = &plan.action else { return plan };
    processes.apply(action);
    shared.trace.say(|| format!("the operator decides: {}", action.code()));
    match action {
        Action::CreateRing(ring) | Action::RestoreRing { ring, .. } | Action::PublishRing { ring, .. } => {
            shared.trace.say(|| format!("epoch {}: {}", ring.epoch, describe(ring)));
            drop(processes);
            if let Some(ring) = shared.view() {
                shared.oracle.lock().ring(ring);
            }
            check::lists_hold_writes(shared);
        }
        Action::DeleteVolume { name, .. } => {
            let slot = desired.ordinal(name).and_then(|ordinal| usize::try_from(ordinal).ok());
            let mut slots = shared.slots.lock();
            if let Some(slot) = slot.and_then(|slot| slots.get_mut(slot)) {
                slot.kept = None;
            }
        }
        _ => {}
    }
    plan
}

/// Randomly cuts the power of a node that has just reported a partition as copied, to check that the copy is durable by then.
fn note_copied(shared: &Shared, nodes: &[Process]) {
    if !shared.scenario.strikes || shared.phase() != Phase::Chaos {
        return;
    }
    for (node, status) in nodes.iter().filter_map(|node| Some((node, node.status.as_ref()?))) {
        let Some(incarnation) = incarnation(status) else { continue };
        let mut copied = shared.copied.lock();
        let new = |synced: &&Synced| copied.insert((incarnation, synced.partition, synced.placement_epoch));
        let new = status.synced.iter().filter(new).count();
        if new > 0 && shared.random().is_multiple_of(3) {
            shared.struck.lock().insert(node.ordinal as usize);
        }
    }
}

/// Applies the deliberate bugs that misinterpret the nodes' reports.
fn misread(shared: &Shared, mut nodes: Vec<Process>) -> Vec<Process> {
    let processes = shared.processes.lock();
    let Some(ring) = &processes.ring else { return nodes };
    if fault_injection::is("old-list-dropped-early") {
        for member in &ring.members {
            let Some(node) = nodes.iter_mut().find(|node| name(node.ordinal as usize) == member.name) else {
                continue;
            };
            // Treat a node that does not respond as having the current epoch, but not as removable.
            let silent = || NodeStatus {
                incarnation: Bytes::copy_from_slice(member.incarnation.as_bytes()),
                cluster: Bytes::copy_from_slice(ring.cluster.as_bytes()),
                leftover_partitions: 1,
                ..NodeStatus::default()
            };
            node.status.get_or_insert_with(silent).epoch = ring.epoch;
        }
    }
    if fault_injection::is("new-list-served-early") {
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
fn unfinished(shared: &Shared, nodes: &[Process]) -> Vec<String> {
    let epoch = shared.epoch();
    let mut left = Vec::new();
    for node in nodes {
        let name = name(node.ordinal as usize);
        let Some(status) = &node.status else {
            left.push(format!("{name} does not answer"));
            continue;
        };
        if status.epoch != epoch {
            left.push(format!("{name} is at epoch {}", status.epoch));
        }
        for (what, count) in [
            ("hints", status.hints),
            ("leftover partitions", status.leftover_partitions.into()),
            ("partitions to copy", status.copying_partitions.into()),
            ("unreachable peers", status.unreachable.len() as u64),
        ] {
            if count > 0 {
                left.push(format!("{name} has {count} {what}"));
            }
        }
    }
    left
}

/// Sends the ring to every node that has an older one.
async fn hand_over(shared: &Shared, connections: &Connections, nodes: &[Process]) {
    let Some(ring) = shared.processes.lock().ring.clone() else { return };
    let document = SignedRing::unsigned(to_json(&ring));
    let epoch_of = |node: &Process| node.status.as_ref().map(|status| status.epoch);
    let behind = nodes.iter().filter(|node| epoch_of(node).is_some_and(|epoch| epoch < ring.epoch));
    let handed = behind.map(|node| {
        let ring = Some(document.clone());
        async move {
            let mut client = connections[node.ordinal as usize].clone()?;
            call(CALL_TIMEOUT, client.install_ring(InstallRingRequest { ring })).await.ok()
        }
    });
    join_all(handed).await;
    if shared.phase() == Phase::Start && nodes.iter().all(|node| epoch_of(node) == Some(ring.epoch)) {
        shared.enter(Phase::Chaos);
    }
}

async fn connect(connector: &Connector, slot: usize) -> Option<ControlClient<Channel>> {
    let address = format!("{}:{PEER_PORT}", name(slot));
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
