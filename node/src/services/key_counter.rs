//! `DBSIZE`: counts the keys of the cluster. The first reachable replica of each partition counts its keys.

use crate::config::Limits;
use crate::coordinator::Coordinator;
use crate::parts::NodeParts;
use crate::peers::{PeerError, Peers};
use crate::replica::{Replica, ReplicaError, slot_token};
use crate::ring_state::{InstalledRing, RingState};
use crate::tombstones::Collector;
use annulus_proto::v1::{GetStatistics, NodeStatistics, reply, request::Operation};
use annulus_redis::store::RequestError;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::timeout;

/// Counts the keys of this node and of the cluster.
pub(crate) struct KeyCounter {
    limits: Arc<Limits>,
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    collector: Arc<Collector>,
    coordinator: Coordinator,
}

impl KeyCounter {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            limits: parts.limits.clone(),
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            peers: parts.peers.clone(),
            collector: parts.collector.clone(),
            coordinator: parts.coordinator.clone(),
        }
    }

    /// Sums the key counts from the owners of all partitions. If an owner does not respond, the next replica counts its
    /// partitions.
    pub(crate) async fn count_keys(&self) -> Result<u64, RequestError> {
        let installed = &self.ring.load().ok_or(RequestError::NoRing)?;
        let (mut down, mut missing) = (BTreeSet::new(), Vec::new());
        loop {
            let placements = &installed.view.ring().partitions;
            let counting: Option<BTreeSet<MemberIndex>> =
                placements.iter().map(|placement| counting_member(&placement.preference, &down)).collect();
            let Some(counting) = counting else {
                return Err(RequestError::Unavailable { got: 0, need: 1, missing: missing.join(", ") });
            };
            let counted = counting.into_iter().map(|member| {
                let down = &down;
                async move { (member, self.count_keys_on(installed, member, down).await) }
            });
            let (mut sum, down_before) = (0, down.len());
            for (member, keys) in join_all(counted).await {
                match keys {
                    Ok(keys) => sum += keys,
                    Err(reason) => {
                        missing.push(format!("{} ({reason})", installed.name(member)));
                        down.insert(member);
                    }
                }
            }
            if down.len() == down_before {
                return Ok(sum);
            }
        }
    }

    /// Returns a member's key count, given that the members in `down` are down. An error describes why there is no count.
    async fn count_keys_on(
        &self,
        installed: &InstalledRing,
        member: MemberIndex,
        down: &BTreeSet<MemberIndex>,
    ) -> Result<u64, String> {
        if installed.me == Some(member) {
            return self.count_local_keys(down).await.map_err(|error| error.to_string());
        }
        let peer = self.peers.by_index(member).filter(|peer| peer.is_up()).ok_or("it is unreachable")?;
        let request = GetStatistics { unreachable: down.iter().map(|member| member.0.into()).collect() };
        let response = peer.request(Bytes::new(), 0, Operation::GetStatistics(request));
        let response =
            timeout(self.limits.replica_timeout, response).await.map_err(|elapsed| elapsed.to_string())?;
        match response.map_err(|error| error.to_string())? {
            reply::Result::Statistics(NodeStatistics { keys_including_unreachable: Some(keys), .. }) => Ok(keys),
            // Version 0.4.0 and earlier count only the partitions that they own.
            reply::Result::Statistics(statistics) if down.is_empty() => Ok(statistics.keys),
            reply::Result::Statistics(_) => {
                Err(String::from("its version cannot count keys for unreachable nodes"))
            }
            _ => Err(PeerError::Protocol.to_string()),
        }
    }

    /// Returns the number of live keys of database 0 in the partitions that this node owns, including flushed keys that are not
    /// yet removed.
    pub(crate) fn keys_owned(&self) -> u64 {
        let Some(installed) = self.ring.load() else { return 0 };
        let partitions = partitions_counted_locally(&installed, &BTreeSet::new());
        let sum = self.replica.counters().sum(installed.view.count(), |partition| partitions.contains(&partition));
        sum.live.saturating_sub(sum.live_other_dbs)
    }

    /// Counts the client-visible keys of database 0 in the partitions for which this node is the first replica that is not in
    /// `down`.
    pub(crate) async fn count_local_keys(&self, down: &BTreeSet<MemberIndex>) -> Result<u64, ReplicaError> {
        let Some(installed) = self.ring.load() else { return Ok(0) };
        self.coordinator.catch_up_on_flushes(&installed).await;
        let partitions = partitions_counted_locally(&installed, down);
        let count = installed.view.count();
        let slots = partitions.iter().flat_map(|&partition| token::slots(partition, count));
        let visible = self.replica.count_visible_keys(slots).await?;
        let is_counted = |slot| partitions.contains(&token::partition(slot_token(slot), count));
        Ok(visible.saturating_sub(self.collector.expired_keys(is_counted)))
    }
}

fn partitions_counted_locally(installed: &InstalledRing, down: &BTreeSet<MemberIndex>) -> BTreeSet<u32> {
    let is_counted = |partition: &u32| {
        let placement = installed.view.placement(*partition);
        installed.me.is_some()
            && placement.and_then(|placement| counting_member(&placement.preference, down)) == installed.me
    };
    (0..installed.view.count().get()).filter(is_counted).collect()
}

/// Returns the member of a list that counts the keys of its partition.
fn counting_member(list: &[MemberIndex], down: &BTreeSet<MemberIndex>) -> Option<MemberIndex> {
    list.iter().copied().find(|member| !down.contains(member))
}
