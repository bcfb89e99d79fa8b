//! A publisher and a subscriber on each node, and their checker: a subscriber gets each publisher's acknowledged messages in order and
//! without a gap, until it is disconnected. If it misses a keyspace event, it must be disconnected soon afterwards.
//! A scripted scenario can also require that it is not disconnected.

use crate::resp::{Connections, Reply};
use crate::scenario::{NODES_MAX, pick, rng_stream};
use crate::shared::{Phase, Shared};
use crate::{expiry, host, trace};
use bytes::Bytes;
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

const RNG_STREAM: u64 = 5000;
const DELETIONS: &[u8] = b"__keyevent@0__:del";
/// Time within which a subscriber must have a message or be disconnected, once the cluster has settled.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// What was published and received.
#[derive(Default)]
pub struct History {
    acknowledged: Vec<Publication>,
    subscriptions: Vec<Subscription>,
}

struct Publication {
    node: usize,
    started_at: Duration,
    /// The payload, without its padding.
    name: Bytes,
    is_event: bool,
}

struct Subscription {
    node: usize,
    /// How often the node had started. A client does not notice that its node has lost power.
    starts: u32,
    confirmed_at: Duration,
    has_events: bool,
    received: Vec<Bytes>,
    is_closed: bool,
}

/// Starts the clients, and returns the publishers, which stop after the chaos phase.
pub fn start(shared: &Arc<Shared>) -> Vec<JoinHandle<()>> {
    for (node, has_events) in (0..NODES_MAX).flat_map(|node| [(node, false), (node, true)]) {
        spawn_local(subscribe(shared.clone(), node, has_events));
    }
    (0..NODES_MAX).map(|node| spawn_local(publish(shared.clone(), node))).collect()
}

async fn publish(shared: Arc<Shared>, node: usize) {
    let mut rng = rng_stream(shared.scenario.seed, RNG_STREAM + node as u64);
    let (mut connections, mut keys) = (Connections::new(&shared), expiry::Client::new(&shared));
    while shared.phase() == Phase::Chaos {
        let (started_at, is_event) = (trace::now(), rng.random_bool(0.2));
        let name = if !shared.desired_nodes().contains(&node) {
            None
        } else if is_event {
            let key = keys.new_key();
            let is_deleted = keys.set(node, &key, None).await
                && connections.call(node, &[b"DEL", &key]).await == Some(Reply::Simple(String::from("1")));
            is_deleted.then_some(key)
        } else {
            let name = format!("{node}@{started_at:?}");
            let payload = format!("{name}{}", " ".repeat(*pick(&mut rng, &[0, 0, 1100])));
            let channel = format!("news{}", rng.random_range(0..3));
            let reply = connections.call(node, &[b"PUBLISH", channel.as_bytes(), payload.as_bytes()]).await;
            matches!(reply, Some(Reply::Simple(_))).then(|| name.into())
        };
        shared.messages.lock().acknowledged.extend(name.map(|name| Publication {
            node,
            started_at,
            name,
            is_event,
        }));
        sleep(Duration::from_millis(rng.random_range(10..800))).await;
    }
}

async fn subscribe(shared: Arc<Shared>, node: usize, has_events: bool) {
    let (mut connections, pattern) = (Connections::new(&shared), if has_events { DELETIONS } else { b"news*" });
    while shared.phase() == Phase::Chaos {
        let starts = shared.pods.lock()[node].starts;
        if shared.desired_nodes().contains(&node)
            && let Some(Reply::Mixed(_)) = connections.call(node, &[b"PSUBSCRIBE", pattern]).await
        {
            let (index, confirmed_at) = (shared.messages.lock().subscriptions.len(), trace::now());
            let new =
                Subscription { node, starts, confirmed_at, has_events, received: Vec::new(), is_closed: false };
            shared.messages.lock().subscriptions.push(new);
            while let Some(Reply::Array(message)) = connections.next_push(node).await {
                let name = message.last().map(|payload| payload.slice_ref(payload.trim_ascii_end()));
                shared.messages.lock().subscriptions[index].received.extend(name);
            }
            shared.messages.lock().subscriptions[index].is_closed = true;
        }
        connections.close(node);
        sleep(Duration::from_millis(100)).await;
    }
}

/// Checks all subscriptions, after waiting for late messages.
pub async fn check(shared: &Shared) {
    let deadline = trace::now() + DELIVERY_TIMEOUT;
    while let Some(violation) = find_violation(shared) {
        if trace::now() > deadline {
            return shared.report_violation("messages-without-gap", violation);
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Checks that these nodes have a subscriber of messages, and have never disconnected one.
pub fn check_undisturbed(shared: &Shared, nodes: &[usize]) {
    let subscriptions = &shared.messages.lock().subscriptions;
    for &node in nodes {
        let first = subscriptions.iter().find(|found| found.node == node && !found.has_events);
        if first.is_none_or(|first| first.is_closed) {
            let violation = format!("{} has lost its subscriber, although it lacks no message", host::name(node));
            shared.report_violation("no-needless-disconnection", violation);
        }
    }
}

fn find_violation(shared: &Shared) -> Option<String> {
    let History { acknowledged, subscriptions } = &*shared.messages.lock();
    let mut pairs = subscriptions.iter().flat_map(|found| (0..NODES_MAX).map(move |publisher| (found, publisher)));
    pairs.find_map(|(Subscription { node, starts, confirmed_at, has_events, received, is_closed }, publisher)| {
        let is_due = |sent: &&Publication| {
            sent.node == publisher && sent.is_event == *has_events && sent.started_at >= *confirmed_at
        };
        let expected: Vec<&Bytes> = acknowledged.iter().filter(is_due).map(|sent| &sent.name).collect();
        let found: Vec<&Bytes> = received.iter().filter(|name| expected.contains(name)).collect();
        let is_open =
            !is_closed && shared.desired_nodes().contains(node) && shared.pods.lock()[*node].starts == *starts;
        let is_correct = if is_open { found == expected } else { *has_events || expected.starts_with(&found) };
        let (node, publisher) = (host::name(*node), host::name(publisher));
        (!is_correct).then(|| {
            format!(
                "the subscriber on {node} since {confirmed_at:?} got {found:?} of {expected:?} from {publisher}"
            )
        })
    })
}
