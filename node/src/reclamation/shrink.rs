//! *Shrinks* objects on all reachable replicas: replaces their values with tombstones that have the same dots. This frees most of the
//! space of an expired key that cannot be removed yet. It is also the cheapest way to evict a key.
//!
//! Shrinking needs no proof and no quorum. A replica that misses it gets the tombstone by anti-entropy or before its removal. A
//! concurrent write replaces the tombstone as it would have replaced the value.

use super::collector::Collector;
use super::leader::batches;
use annulus_proto::v1::{DeadObject, collect_request::Stage};
use annulus_replication::ring_state::InstalledRing;
use dynamo::collect::majority_time_ms;
use dynamo::preference::MemberIndex;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a request to an unfit replica, if the first replica has already shrunk the objects.
const UNFIT_TIMEOUT: Duration = Duration::from_millis(100);

/// Where an object was shrunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shrunk {
    Nowhere,
    /// The other replicas have refused, so the first replica's copy was probably stale, and the key may still exist.
    OnlyOnFirstReplica,
    /// On the first reachable replica, and on another if there is one.
    Confirmed,
}

impl Collector {
    /// Shrinks the objects that have expired by the clocks of a majority of their replicas. Returns for each whether it was shrunk.
    pub(super) async fn shrink_expired(&self, installed: &InstalledRing, objects: &[DeadObject]) -> Vec<bool> {
        let readings = self.leader.peers.read_clocks().await;
        let of_peers = readings.iter().filter_map(|reading| {
            Some((installed.view.ring().member_by_incarnation(reading.incarnation)?.index, reading.wall_ms))
        });
        let clocks: BTreeMap<MemberIndex, u64> =
            of_peers.chain(installed.me.map(|me| (me, self.replica.clock.now_ms()))).collect();
        let has_expired = |object: &DeadObject| {
            let list = &installed.placement(installed.view.token(&object.key)).preference;
            majority_time_ms(list, |member| clocks.get(&member).copied()) >= Some(object.dead_from_ms)
        };
        let shrunk = self.shrink(installed, objects, has_expired).await;
        shrunk.into_iter().map(|shrunk| shrunk != Shrunk::Nowhere).collect()
    }

    /// Shrinks the selected objects, unless they have changed.
    ///
    /// The first reachable replica of each key decides, and the others follow. If two nodes evict the same key, only one of them
    /// therefore counts and reports it.
    pub(super) async fn shrink(
        &self,
        installed: &InstalledRing,
        objects: &[DeadObject],
        is_selected: impl Fn(&DeadObject) -> bool,
    ) -> Vec<Shrunk> {
        let up = self.reachable_members(installed);
        let ranking = self.leader.peers.ranking();
        let reachable_replicas = |object: &DeadObject| {
            let mut replicas = ranking.order(&installed.placement(installed.view.token(&object.key)).replicas());
            replicas.retain(|member| up.contains(member) && is_selected(object));
            replicas
        };
        let replicas: Vec<_> = objects.iter().map(reachable_replicas).collect();
        let first = replicas.iter().enumerate().filter_map(|(at, replicas)| Some((*replicas.first()?, at)));
        let shrunk = self.request_shrinking(installed, objects, first.collect(), CALL_TIMEOUT).await;
        let others = shrunk.iter().flat_map(|&at| replicas[at][1..].iter().map(move |&member| (member, at)));
        let confirmed = self.request_shrinking(installed, objects, others.collect(), UNFIT_TIMEOUT).await;
        let mut results = vec![Shrunk::Nowhere; objects.len()];
        for at in shrunk {
            results[at] = if replicas[at].len() > 1 { Shrunk::OnlyOnFirstReplica } else { Shrunk::Confirmed };
        }
        confirmed.into_iter().for_each(|at| results[at] = Shrunk::Confirmed);
        results
    }

    /// Asks each member in `requests` to shrink the object at a position. Returns the positions of the requests that succeeded.
    async fn request_shrinking(
        &self,
        installed: &InstalledRing,
        objects: &[DeadObject],
        mut requests: Vec<(MemberIndex, usize)>,
        unfit_timeout: Duration,
    ) -> Vec<usize> {
        requests.sort_unstable();
        let on_member = async |requests: &[(MemberIndex, usize)]| {
            let Some(member) = installed.view.member(requests[0].0) else { return Vec::new() };
            let objects: Vec<DeadObject> = requests.iter().map(|&(_, at)| objects[at].clone()).collect();
            let mut positions = requests.iter().map(|&(_, at)| at);
            let mut shrunk = Vec::new();
            let timeout =
                if self.leader.peers.ranking().is_unfit(member.index) { unfit_timeout } else { CALL_TIMEOUT };
            for batch in batches(&objects) {
                let call = self.leader.call_member(installed, member, Stage::Shrink, batch.to_vec(), timeout);
                let Ok((_, refused)) = call.await else { break };
                let batch = (0u32..).zip(positions.by_ref().take(batch.len()));
                shrunk.extend(batch.filter(|(at, _)| refused.binary_search(at).is_err()).map(|(_, at)| at));
            }
            shrunk
        };
        let mut calls = Vec::new();
        for requests in requests.chunk_by(|previous, next| previous.0 == next.0) {
            calls.push(on_member(requests));
        }
        join_all(calls).await.concat()
    }
}
