//! A node of the simulated cluster: the production code on simulated sockets and a simulated disk.

use crate::scenario::Scenario;
use crate::shared::Shared;
use crate::sockets;
use annulus_node::config::Limits;
use annulus_node::node::{self, Identity, Listeners, Resources};
use annulus_replication::peers::StallMeter;
use annulus_replication::storage::{Committer, Engine};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Port for Redis clients.
pub const RESP_PORT: u16 = 6379;
/// Port for gRPC clients.
pub const GRPC_PORT: u16 = 7379;
/// Port for the other nodes and the operator.
pub const PEER_PORT: u16 = 7400;
/// An object's version vector is pruned once it has more than this many obsolete entries. The limit is low, because a run is too
/// short to accumulate many entries.
pub const VECTOR_ENTRIES_MAX: usize = 2;
/// The limit for keys. It is low, so that a key above it is cheap to send.
pub const KEY_BYTES_MAX: usize = 500;

/// Host name of a node.
#[must_use]
pub fn name(node: usize) -> String {
    format!("n-{node}")
}

/// Runs a node until it is shut down, its host crashes or its storage fails. After a storage failure, the simulation restarts
/// the node.
pub async fn run(shared: Arc<Shared>, node: usize) {
    let volume = shared.volume_for_start(node);
    let shutdown = CancellationToken::new();
    {
        let mut pods = shared.pods.lock();
        pods[node].shutdown = Some(shutdown.clone());
        pods[node].starts += 1;
    }
    shared.clock_steps.lock().record_start(node);
    let engine: Arc<dyn Engine> = volume.disk.clone();
    let limits = limits(&shared.scenario);
    // Overlays hold the pending writes in memory. The committer writes them to the disk, and then notifies the overlays.
    let overlays = node::overlays(&limits);
    let committer = {
        let overlays = overlays.clone();
        Committer::inline(engine.clone(), &limits, shared.scenario.commit_time, move |changes, result| {
            overlays.committed(changes, result.is_ok());
        })
    };
    let wall = {
        let shared = shared.clone();
        Arc::new(move || {
            let step_ms = shared.clock_steps.lock().offset_ms(node);
            Duration::from_millis(shared.wall_ms(node).saturating_add_signed(step_ms))
        })
    };
    let resources = Resources { engine, committer, overlays, wall, stalls: StallMeter::default(), tls: None };
    // The incarnation is the UUID of the volume's data. An empty volume gets a new one.
    let identity = Identity { cluster: shared.cluster, incarnation: volume.incarnation, name: name(node) };
    let listeners = Listeners {
        resp: sockets::incoming(&shared, node, RESP_PORT),
        grpc: sockets::incoming(&shared, node, GRPC_PORT),
        peer: sockets::incoming(&shared, node, PEER_PORT),
        // The web UI and the metrics endpoint are tested elsewhere.
        http: Box::pin(futures::stream::pending()),
    };
    let connector = sockets::connector(&shared, node);
    let initial_ring = None;
    let exit = node::run(identity, limits, listeners, connector, resources, initial_ring, shutdown).await;
    shared.trace.log(|| format!("{} has ended: {exit:?}", name(node)));
}

fn limits(scenario: &Scenario) -> Limits {
    Limits {
        key_bytes_max: KEY_BYTES_MAX,
        request_timeout: scenario.request_timeout,
        replica_timeout: scenario.replica_timeout,
        anti_entropy_interval: scenario.anti_entropy_interval,
        disk_reserve_bytes: 1 << 20,
        hint_delivery_interval: scenario.hint_delivery_interval,
        hint_bytes_max: scenario.hint_bytes_max,
        gc_interval: scenario.gc_interval,
        obsolete_entries_max: VECTOR_ENTRIES_MAX,
        guards_clock: scenario.guards_clock,
        ..Limits::default()
    }
}
