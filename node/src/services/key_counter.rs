//! `DBSIZE`: counts the keys of the cluster. Each *partition*, a range of hash slots, is counted by the first reachable member of its
//! preference list. Normally that is the first member of the list, the partition's *owner*.

use crate::config::Limits;
use crate::parts::NodeParts;
use crate::reclamation::Collector;
use annulus_proto::v1::{GetStatistics, reply, request::Operation};
use annulus_redis::database::Database;
use annulus_redis::store::{Consistency, RequestError};
use annulus_replication::coordinator::{Coordinator, QUORUM_RETRY_DELAY, Responses};
use annulus_replication::peers::{NO_PLACEMENT_EPOCH, PeerError, Peers};
use annulus_replication::replica::{Replica, ReplicaError, slot_token};
use annulus_replication::ring_state::{InstalledRing, RingState};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a count waits for undecided transactions. A client gets the reply to a cross-slot transaction before all slots have
/// applied its writes.
const UNDECIDED_TIMEOUT: Duration = Duration::from_millis(100);

/// The sum of the members' counts.
struct Count {
    keys: u64,
    /// The members that have not counted. The sum lacks the partitions that have no other replica.
    down: BTreeSet<MemberIndex>,
    /// The reasons, for an error message.
    failures: Vec<String>,
}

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

    /// Returns the number of keys in a database. Fails if a
    /// read of some key would fail, because its partition lacks a read quorum. The caller must apply a timeout.
    pub(crate) async fn count_keys(&self, database: Database, options: Consistency) -> Result<u64, RequestError> {
        loop {
            let installed_ring = &self.ring.load().ok_or(RequestError::NoRing)?;
            let count = self.count_on_best_replicas(installed_ring, database).await;
            if self.has_read_quorums(installed_ring, &count, options).await? {
                return Ok(count.keys);
            }
            sleep(QUORUM_RETRY_DELAY).await;
        }
    }

    /// Returns whether each partition has a read quorum. Once one replica has counted it, the others only need to be up.
    async fn has_read_quorums(
        &self,
        installed_ring: &InstalledRing,
        count: &Count,
        options: Consistency,
    ) -> Result<bool, RequestError> {
        let members = installed_ring.view.ring().members.iter().map(|member| member.index);
        let up: BTreeSet<_> = members.filter(|&member| self.peers.is_up(installed_ring, member)).collect();
        if count.down.is_empty() && up.len() == installed_ring.view.ring().members.len() {
            return Ok(true);
        }
        let mut responses = Responses { failures: count.failures.clone(), ..Responses::default() };
        for (partition, placement) in (0..).zip(&installed_ring.view.ring().partitions) {
            responses.succeeded.clear();
            if counting_member(&placement.preference, &count.down).is_some() {
                responses.succeeded.extend(placement.preference.iter().filter(|member| up.contains(member)));
            }
            if !self.coordinator.is_read_quorum(installed_ring, partition, &responses, options).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// An unfit member may have refused writes, so it counts only as a last resort.
    async fn count_on_best_replicas(&self, installed_ring: &InstalledRing, database: Database) -> Count {
        let ring = installed_ring.view.ring();
        let ranking = self.peers.ranking();
        let members = ring.members.iter().map(|member| member.index);
        let unfit: BTreeSet<_> = members.filter(|&member| ranking.is_unfit(member)).collect();
        if !unfit.is_empty() {
            let count = self.count_keys_without(installed_ring, database, unfit).await;
            if ring
                .partitions
                .iter()
                .all(|placement| counting_member(&placement.preference, &count.down).is_some())
            {
                return count;
            }
        }
        self.count_keys_without(installed_ring, database, BTreeSet::new()).await
    }

    /// Sums the key counts from the owners of all partitions. If a member does not respond, starts again with that member
    /// marked as down, so that its partitions are counted by their next replicas.
    async fn count_keys_without(
        &self,
        installed_ring: &InstalledRing,
        database: Database,
        mut down: BTreeSet<MemberIndex>,
    ) -> Count {
        let mut failures = Vec::new();
        loop {
            let placements = &installed_ring.view.ring().partitions;
            let counting_members: BTreeSet<MemberIndex> =
                placements.iter().filter_map(|placement| counting_member(&placement.preference, &down)).collect();
            let requests = counting_members.into_iter().map(|member| {
                let down = &down;
                async move { (member, self.count_keys_on(installed_ring, member, database, down).await) }
            });
            let mut sum = 0;
            let down_count_before = down.len();
            for (member, keys) in join_all(requests).await {
                match keys {
                    Ok(keys) => sum += keys,
                    Err(reason) => {
                        failures.push(format!("{} ({reason})", installed_ring.name(member)));
                        down.insert(member);
                    }
                }
            }
            if down.len() == down_count_before {
                return Count { keys: sum, down, failures };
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
    ) -> Result<u64, String> {
        if installed_ring.me == Some(member) {
            return self.count_local_keys(database, down).await.map_err(|error| error.to_string());
        }
        let peer = self.peers.by_index(member).filter(|peer| peer.is_up()).ok_or("it is unreachable")?;
        let database = database.number().into();
        let unreachable = down.iter().map(|member| member.0.into()).collect();
        let request = GetStatistics { database, unreachable, with_requests: false };
        // The request concerns no particular key or partition.
        let no_key = Bytes::new();
        let response = peer.request(no_key, NO_PLACEMENT_EPOCH, Operation::GetStatistics(request));
        let response =
            timeout(self.limits.replica_timeout, response).await.map_err(|elapsed| elapsed.to_string())?;
        match response.map_err(|error| error.to_string())? {
            // This count includes the partitions that the peer counts in place of the members in `down`.
            reply::Result::Statistics(statistics) => {
                statistics.keys_including_unreachable.ok_or_else(|| String::from("it cannot count its keys"))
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
        let counters = self.replica.summary.counters.database(Database::default());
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
        self.coordinator.quorum.catch_up_on_flushes(&installed_ring).await;
        let _ =
            self.replica.acceptor.wait_until_decided(0..token::SLOTS, Instant::now() + UNDECIDED_TIMEOUT).await;
        let partitions = partitions_counted_locally(&installed_ring, down);
        let partition_count = installed_ring.view.count();
        let slots = partitions.iter().flat_map(|&partition| token::slots(partition, partition_count));
        let visible = self.replica.flushes.count_visible_keys(database, slots);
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
