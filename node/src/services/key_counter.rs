//! `DBSIZE`: counts the keys of the cluster. Each *partition*, a range of hash slots, is counted by the first reachable member of its
//! preference list. Normally that is the first member of the list, the partition's *owner*.

use crate::config::Limits;
use crate::parts::NodeParts;
use crate::reclamation::Collector;
use annulus_proto::v1::{GetStatistics, reply, request::Operation};
use annulus_redis::database::Database;
use annulus_redis::store::RequestError;
use annulus_replication::coordinator::Coordinator;
use annulus_replication::peers::{PeerError, Peers};
use annulus_replication::replica::{Replica, ReplicaError, slot_token};
use annulus_replication::ring_state::{InstalledRing, RingState};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a count waits for undecided transactions. A client gets the reply to a cross-slot transaction before all slots have
/// applied its writes.
const UNDECIDED_TIMEOUT: Duration = Duration::from_millis(100);

/// Counts the keys of this node and of the cluster.
pub(crate) struct KeyCounter {
    limits: Arc<Limits>,
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    tombstone_collector: Arc<Collector>,
    coordinator: Coordinator,
}

impl KeyCounter {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            limits: parts.limits.clone(),
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            peers: parts.peers.clone(),
            tombstone_collector: parts.collector.clone(),
            coordinator: parts.coordinator.clone(),
        }
    }

    /// Sums the key counts from the owners of all partitions. If a member does not respond, starts again with that member
    /// marked as down, so that its partitions are counted by their next replicas. Returns `None` if a member's version has no count for
    /// this database.
    pub(crate) async fn count_keys(&self, database: Database) -> Result<Option<u64>, RequestError> {
        let (installed_ring, ranking) = (&self.ring.load().ok_or(RequestError::NoRing)?, self.peers.ranking());
        // An unfit member may have refused writes, so it counts only as a last resort.
        let members = installed_ring.view.ring().members.iter().map(|member| member.index);
        let unfit: BTreeSet<_> = members.filter(|&member| ranking.is_unfit(member)).collect();
        if !unfit.is_empty()
            && let Ok(keys) = self.count_keys_without(installed_ring, database, unfit).await
        {
            return Ok(keys);
        }
        self.count_keys_without(installed_ring, database, BTreeSet::new()).await
    }

    async fn count_keys_without(
        &self,
        installed_ring: &InstalledRing,
        database: Database,
        mut down: BTreeSet<MemberIndex>,
    ) -> Result<Option<u64>, RequestError> {
        let mut failures = Vec::new();
        loop {
            let placements = &installed_ring.view.ring().partitions;
            let counting_members: Option<BTreeSet<MemberIndex>> =
                placements.iter().map(|placement| counting_member(&placement.preference, &down)).collect();
            let Some(counting_members) = counting_members else {
                // All replicas of some partition are down.
                return Err(RequestError::Unavailable { got: 0, need: 1, missing: failures.join(", ") });
            };
            let requests = counting_members.into_iter().map(|member| {
                let down = &down;
                async move { (member, self.count_keys_on(installed_ring, member, database, down).await) }
            });
            let (mut sum, down_count_before) = (0, down.len());
            for (member, keys) in join_all(requests).await {
                match keys {
                    Ok(Some(keys)) => sum += keys,
                    Ok(None) => return Ok(None),
                    Err(reason) => {
                        failures.push(format!("{} ({reason})", installed_ring.name(member)));
                        down.insert(member);
                    }
                }
            }
            if down.len() == down_count_before {
                return Ok(Some(sum));
            }
        }
    }

    /// Returns a member's key count, given that the members in `down` are down. An error describes why there is no count.
    async fn count_keys_on(
        &self,
        installed_ring: &InstalledRing,
        member: MemberIndex,
        database: Database,
        down: &BTreeSet<MemberIndex>,
    ) -> Result<Option<u64>, String> {
        if installed_ring.me == Some(member) {
            return self.count_local_keys(database, down).await.map(Some).map_err(|error| error.to_string());
        }
        let peer = self.peers.by_index(member).filter(|peer| peer.is_up()).ok_or("it is unreachable")?;
        let database = database.number().into();
        let unreachable = down.iter().map(|member| member.0.into()).collect();
        let request = GetStatistics { database, unreachable, with_requests: false };
        // The request concerns no particular key or partition.
        let (no_key, no_placement_epoch) = (Bytes::new(), 0);
        let response = peer.request(no_key, no_placement_epoch, Operation::GetStatistics(request));
        let response =
            timeout(self.limits.replica_timeout, response).await.map_err(|elapsed| elapsed.to_string())?;
        match response.map_err(|error| error.to_string())? {
            reply::Result::Statistics(statistics) if statistics.database != database => Ok(None),
            // This count includes the partitions that the peer counts in place of the members in `down`.
            reply::Result::Statistics(statistics) if statistics.keys_including_unreachable.is_some() => {
                Ok(statistics.keys_including_unreachable)
            }
            // Nodes of version 0.4.0 and earlier count only the partitions that they own.
            reply::Result::Statistics(statistics) if down.is_empty() => {
                Ok((database == 0).then_some(statistics.keys))
            }
            reply::Result::Statistics(_) => {
                Err(String::from("its version cannot count keys for unreachable nodes"))
            }
            _ => Err(PeerError::Protocol.to_string()),
        }
    }

    /// Returns the number of live keys of database 0 in the partitions that this node owns, including keys that `FLUSHDB` has
    /// hidden but that are not yet removed.
    pub(crate) fn keys_owned(&self) -> u64 {
        let Some(installed_ring) = self.ring.load() else { return 0 };
        let none_down = BTreeSet::new();
        let partitions = partitions_counted_locally(&installed_ring, &none_down);
        let slots = partitions.iter().flat_map(|&partition| token::slots(partition, installed_ring.view.count()));
        let counters = self.replica.counters().database(Database::default());
        slots.map(|slot| counters.keys_in(slot)).sum()
    }

    /// Counts the client-visible keys of a database in the partitions for which this node is the first replica that is not in
    /// `down`.
    pub(crate) async fn count_local_keys(
        &self,
        database: Database,
        down: &BTreeSet<MemberIndex>,
    ) -> Result<u64, ReplicaError> {
        let Some(installed_ring) = self.ring.load() else { return Ok(0) };
        // Ask the peers for any `FLUSHDB` that this node has missed.
        self.coordinator.catch_up_on_flushes(&installed_ring).await;
        let _ = self.replica.wait_until_decided(0..token::SLOTS, Instant::now() + UNDECIDED_TIMEOUT).await;
        let partitions = partitions_counted_locally(&installed_ring, down);
        let partition_count = installed_ring.view.count();
        let slots = partitions.iter().flat_map(|&partition| token::slots(partition, partition_count));
        let visible = self.replica.count_visible_keys(database, slots);
        let is_counted = |slot| partitions.contains(&token::partition(slot_token(slot), partition_count));
        self.tombstone_collector.without_expired(database, is_counted, visible).await
    }
}

fn partitions_counted_locally(installed_ring: &InstalledRing, down: &BTreeSet<MemberIndex>) -> BTreeSet<u32> {
    let is_counted = |partition: &u32| {
        let placement = installed_ring.view.placement(*partition);
        installed_ring.me.is_some()
            && placement.and_then(|placement| counting_member(&placement.preference, down)) == installed_ring.me
    };
    (0..installed_ring.view.count().get()).filter(is_counted).collect()
}

/// Returns the member that counts the keys of a partition.
fn counting_member(preference_list: &[MemberIndex], down: &BTreeSet<MemberIndex>) -> Option<MemberIndex> {
    preference_list.iter().copied().find(|member| !down.contains(member))
}
