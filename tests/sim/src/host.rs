//! A node of the simulated cluster: the production code on simulated sockets and a simulated disk.

use crate::scenario::Scenario;
use crate::shared::Shared;
use crate::wire;
use annulus_node::config::Limits;
use annulus_node::node::{self, Identity, Listeners, Resources};
use annulus_node::storage::{ActorIds, Committer, Engine};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Port for Redis clients.
pub const RESP_PORT: u16 = 6379;
/// Port for gRPC clients.
pub const GRPC_PORT: u16 = 7379;
/// Port for the other nodes and the operator.
pub const PEER_PORT: u16 = 7400;
/// Number of version vector entries above which an object's entries are garbage-collected. It is low, because a run is too short
/// to accumulate many.
pub const NOTES_MAX: usize = 2;

/// Host name of a slot.
#[must_use]
pub fn name(slot: usize) -> String {
    format!("n-{slot}")
}

/// Runs the node of a slot until it is shut down or its host crashes. A node also exits if its storage fails, and is then
/// restarted.
pub async fn run(shared: Arc<Shared>, slot: usize) {
    let volume = shared.volume_at_start(slot);
    let shutdown = CancellationToken::new();
    {
        let mut slots = shared.slots.lock();
        slots[slot].shutdown = Some(shutdown.clone());
        slots[slot].starts += 1;
    }
    let engine: Arc<dyn Engine> = volume.disk.clone();
    let limits = limits(&shared.scenario);
    let overlays = node::overlays(&limits);
    let committer = {
        let overlays = overlays.clone();
        Committer::inline(engine.clone(), &limits, shared.scenario.commit_time, move |changes, stored| {
            overlays.committed(changes, stored.is_ok());
        })
    };
    let random = u32::try_from(shared.random() & u128::from(u32::MAX)).unwrap_or(0);
    let actor_ids = match ActorIds::open(engine.clone(), random) {
        Ok(actor_ids) => actor_ids,
        Err(error) => {
            // Like the real process, exit and get restarted.
            shared.trace.say(|| format!("{} cannot start: {error}", name(slot)));
            return;
        }
    };
    let wall = {
        let shared = shared.clone();
        Arc::new(move || Duration::from_millis(shared.wall_ms(slot)))
    };
    let resources = Resources { engine, committer, overlays, actor_ids, wall, tls: None };
    let identity = Identity { cluster: shared.cluster, incarnation: volume.incarnation, name: name(slot) };
    let listeners = Listeners {
        resp: wire::incoming(&shared, slot, RESP_PORT),
        grpc: wire::incoming(&shared, slot, GRPC_PORT),
        peer: wire::incoming(&shared, slot, PEER_PORT),
        // The web UI and the metrics endpoint are tested elsewhere.
        http: Box::pin(futures::stream::pending()),
    };
    let connector = wire::connector(&shared, slot);
    let ended = node::run(identity, limits, listeners, connector, resources, None, shutdown).await;
    shared.trace.say(|| format!("{} has ended: {ended:?}", name(slot)));
}

fn limits(scenario: &Scenario) -> Limits {
    Limits {
        request_timeout: scenario.request_timeout,
        replica_timeout: scenario.replica_timeout,
        repair_pause: scenario.repair_pause,
        disk_reserve_bytes: 1 << 20,
        hint_pause: scenario.hint_pause,
        collect_pause: scenario.collect_pause,
        notes_max: NOTES_MAX,
        ..Limits::default()
    }
}
