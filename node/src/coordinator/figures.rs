//! Node statistics: reports those of this node, and collects those of the other nodes.

use super::{Coordinator, KeyValue, Overview};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Describe, NodeFigures, reply, request::Operation};
use dynamo::preference::MemberIndex;
use std::time::Duration;

/// How long a newly started node waits for its peers before it accepts clients without them.
const STARTUP_PEER_WAIT_MAX: Duration = Duration::from_secs(10);

/// A store that can report statistics (*figures*) for each of its nodes.
#[tonic::async_trait]
pub trait Figures: KeyValue {
    /// Returns the statistics of every node that responds in time, for the ring's web page.
    async fn figures(&self) -> Vec<NodeFigures>;
}

#[tonic::async_trait]
impl Figures for Coordinator {
    async fn figures(&self) -> Vec<NodeFigures> {
        let answers = self.ask_all(&Operation::Describe(Describe::default())).await;
        let others = answers.into_iter().filter_map(|answer| match answer {
            reply::Result::Figures(figures) => Some(figures),
            _ => None,
        });
        std::iter::once(self.own_figures()).chain(others).collect()
    }
}

impl Coordinator {
    pub(super) fn own_figures(&self) -> NodeFigures {
        let Overview { incarnation, bytes, hints, moved_bytes, disk_bytes_free, disk_bytes_total, .. } =
            self.describe();
        let (incarnation, keys) = (uuid_bytes(incarnation), self.keys_owned());
        let keys_without_away = None;
        NodeFigures {
            incarnation,
            keys,
            bytes,
            hints,
            moved_bytes,
            disk_bytes_free,
            disk_bytes_total,
            keys_without_away,
        }
    }

    /// Returns this node's statistics in reply to a peer's `Describe` request.
    pub(super) async fn figures_for(&self, asked: &Describe) -> reply::Result {
        let away = asked.away.iter().filter_map(|&member| u16::try_from(member).ok().map(MemberIndex)).collect();
        let keys_without_away = self.count_own_keys(&away).await.ok();
        reply::Result::Figures(NodeFigures { keys_without_away, ..self.own_figures() })
    }

    /// Returns the statistics for `INFO`. The metrics, the ring's web page and the status for the operator also use them.
    pub(crate) fn describe(&self) -> Overview {
        let parts = &self.parts;
        let installed = parts.ring.load();
        let stored = parts.replica.counters().total();
        let (hints, hint_bytes) = parts.replica.hints.held();
        let filling = parts.filling.view();
        let disk = parts.replica.engine().disk().unwrap_or_default();
        let away = parts.peers.all().into_iter().filter(|peer| !peer.is_up());
        Overview {
            incarnation: parts.ring.incarnation(),
            name: parts.name.clone(),
            epoch: installed.as_ref().map_or(0, |installed| installed.view.epoch()),
            keys: stored.live,
            databases: parts.replica.keys_by_database(&stored),
            bytes: stored.bytes,
            hints,
            hint_bytes,
            copying_partitions: u32::try_from(filling.copying).unwrap_or(u32::MAX),
            moved_bytes: filling.moved_since_start,
            expired: parts.collector.view().expired,
            evicted: parts.evictor.evicted(),
            ready: installed.is_some_and(|installed| installed.me.is_some()) && self.has_met_enough(),
            unreachable: away.map(|peer| peer.name().to_owned()).collect(),
            disk_bytes_free: disk.bytes_free,
            disk_bytes_total: disk.bytes_total,
        }
    }

    /// Whether this node has connected to half of its peers, or has stopped waiting for them. Until then, it is not ready for
    /// clients.
    fn has_met_enough(&self) -> bool {
        let peers = self.parts.peers.all();
        let met = peers.iter().filter(|peer| peer.is_up()).count();
        met * 2 >= peers.len() || self.parts.started.elapsed() > STARTUP_PEER_WAIT_MAX
    }
}
