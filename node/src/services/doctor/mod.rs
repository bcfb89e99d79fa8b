//! `LATENCY DOCTOR`: explains what has been slow in the whole ring in the last minute.
//!
//! Each node keeps its [`Figures`] of the last minute (`history`), and asks the kernel for the round trips of its clients
//! (`client_hosts`). The node that is asked collects the figures of all nodes. `diagnosis` then finds the causes, as a pure function.

mod client_hosts;
mod diagnosis;
mod durations;
mod history;
mod metrics;
mod tcp_connections;

pub use diagnosis::{Diagnosis, printable};
pub(crate) use metrics::WaitMetrics;

use crate::parts::NodeParts;
use annulus_proto::v1::{Figures, GetFigures, reply, request::Operation};
use annulus_redis::broker::Broker;
use annulus_redis::hot_keys::{Busiest, ExpensiveRequests, HotKeys, Sender};
use annulus_redis::store::Viewer;
use annulus_replication::peers::Peers;
use annulus_replication::ring_state::RingState;
use diagnosis::{Evidence, HotKey};
use history::History;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long the figures of the ring are cached. Each open ring page asks every second.
const CACHE_TIME: Duration = Duration::from_secs(2);

/// Diagnoses the ring, and reports this node's figures to the others.
pub(crate) struct Doctor {
    pub(crate) history: Arc<History>,
    ring: Arc<RingState>,
    peers: Arc<Peers>,
    broker: Arc<Broker>,
    hot_keys: Arc<HotKeys>,
    /// The last figures of the ring, and when they were collected.
    cached: tokio::sync::Mutex<Option<(Instant, Evidence)>>,
}

impl Doctor {
    pub(crate) fn new(parts: &NodeParts, hot_keys: Arc<HotKeys>) -> Self {
        Self {
            history: Arc::new(History::new(parts)),
            ring: parts.ring.clone(),
            peers: parts.peers.clone(),
            broker: parts.broker.clone(),
            hot_keys,
            cached: tokio::sync::Mutex::default(),
        }
    }

    /// Diagnoses the ring. The result names only the keys and clients that `viewer` may see.
    pub(crate) async fn diagnose(&self, viewer: &dyn Viewer) -> Diagnosis {
        let (mut evidence, busiest) = tokio::join!(self.collect_figures(), self.hot_keys.busiest());
        for node in &mut evidence.nodes {
            node.client_hosts.retain(|host| viewer.may_see_clients_of(&host.user));
        }
        evidence.expensive = busiest.expensive.iter().map(|requests| redacted(requests, viewer)).collect();
        evidence.hottest_key = hottest_key(&busiest, viewer);
        diagnosis::diagnose(&evidence)
    }

    /// Responds to another node.
    pub(crate) async fn handle_get_figures(&self) -> reply::Result {
        reply::Result::Figures(Box::new(self.own_figures().await))
    }

    /// Returns this node's figures of the last minute.
    async fn own_figures(&self) -> Figures {
        Figures {
            symptoms: self.peers.symptoms(),
            client_hosts: client_hosts::measure(self.broker.client_users()).await,
            ..self.history.last_minute()
        }
    }

    async fn collect_figures(&self) -> Evidence {
        let mut cached = self.cached.lock().await;
        if let Some((_, evidence)) = cached.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TIME) {
            return evidence.clone();
        }
        let request = Operation::GetFigures(GetFigures {});
        let replies = self.peers.broadcast(&request);
        let (own, replies) = tokio::join!(self.own_figures(), replies);
        let of_peers = replies.into_iter().filter_map(|reply| match reply {
            reply::Result::Figures(figures) => Some(*figures),
            _ => None,
        });
        let mut nodes = Vec::from_iter(of_peers.chain([own]));
        // The length comes first, so that `demo-10` follows `demo-9`.
        nodes.sort_by_key(|node| (node.name.len(), node.name.clone()));
        let absent = self.peers.all().into_iter().filter(|peer| nodes.iter().all(|node| node.name != peer.name()));
        let absent = absent.filter(|peer| self.serves_partitions(peer.name())).map(|peer| peer.name().to_owned());
        let evidence = Evidence { absent: absent.collect(), nodes, ..Evidence::default() };
        cached.insert((Instant::now(), evidence)).1.clone()
    }

    /// Returns whether requests may depend on a member. During scaling, a member without partitions may not have connected yet, or
    /// may already have stopped.
    fn serves_partitions(&self, name: &str) -> bool {
        let Some(installed) = self.ring.load() else { return false };
        let ring = installed.view.ring();
        let mut members = ring.members.iter().filter(|member| member.name == name);
        members.any(|member| ring.partitions.iter().any(|placement| placement.serves(member.index)))
    }
}

/// Removes the key and the sender, unless the viewer may see them.
fn redacted(requests: &ExpensiveRequests, viewer: &dyn Viewer) -> ExpensiveRequests {
    let may_see_sender = viewer.may_see_clients_of(&requests.sender.user);
    ExpensiveRequests {
        key: requests.key.clone().filter(|key| viewer.may_see_key(key)),
        sender: if may_see_sender { requests.sender.clone() } else { Sender::default() },
        ..requests.clone()
    }
}

fn hottest_key(busiest: &Busiest, viewer: &dyn Viewer) -> Option<HotKey> {
    let hottest = busiest.keys.first()?;
    let share = hottest.usage.requests() as f64 / busiest.total.requests().max(1) as f64;
    Some(HotKey { key: Some(hottest.key.clone()).filter(|key| viewer.may_see_key(key)), share })
}
