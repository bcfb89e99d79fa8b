//! How a node is doing: what it tells of itself, and what it is told of the others.

use super::{Coordinator, KeyValue, Overview};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Describe, NodeFigures, reply, request::Operation};
use dynamo::preference::MemberIndex;
use std::time::Duration;

/// How long a node that has just started waits for others before it takes clients without them.
const STARTUP_PEER_WAIT_MAX: Duration = Duration::from_secs(10);

/// A store that knows how each of its nodes is doing.
#[tonic::async_trait]
pub trait Figures: KeyValue {
    /// Figures of every node that answers in time, for the ring page.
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

    /// What this node tells another one.
    pub(super) async fn figures_for(&self, asked: &Describe) -> reply::Result {
        let away = asked.away.iter().filter_map(|&member| u16::try_from(member).ok().map(MemberIndex)).collect();
        let keys_without_away = self.count_own_keys(&away).await.ok();
        reply::Result::Figures(NodeFigures { keys_without_away, ..self.own_figures() })
    }

    /// The figures that INFO shows. Metrics, the ring page and the status for the operator take them from here, too.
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
            ready: installed.is_some_and(|installed| installed.me.is_some()) && self.has_met_enough(),
            unreachable: away.map(|peer| peer.name().to_owned()).collect(),
            disk_bytes_free: disk.bytes_free,
            disk_bytes_total: disk.bytes_total,
        }
    }

    /// A node that has just started is sent no clients before it has met half of the others, or given up waiting for them.
    fn has_met_enough(&self) -> bool {
        let peers = self.parts.peers.all();
        let met = peers.iter().filter(|peer| peer.is_up()).count();
        met * 2 >= peers.len() || self.parts.started.elapsed() > STARTUP_PEER_WAIT_MAX
    }
}
