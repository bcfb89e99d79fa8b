//! `FLUSHDB` and `FLUSHALL`: every node hides the database's values up to a cutoff timestamp. See `replica/flush/`.
//!
//! A flush has two phases. On `AnnounceFlush`, each node blocks transactions on the database and returns its clock. `Flush` then
//! sets the cutoff to the latest of these clocks, and unblocks transactions.
//!
//! The two phases keep transactions from carrying flushed data into new values. A transaction takes its timestamp and then reads
//! from a majority, which includes a node that receives both messages. There are two cases:
//! * The read reaches that node before `AnnounceFlush`, and advances the node's clock past the transaction's timestamp. The cutoff
//!   is then later than that timestamp, so the transaction's writes are hidden.
//! * The read reaches that node after `AnnounceFlush`. The transaction waits for `Flush`, and restarts.

use super::QuorumClient;
use super::attempt::forward_timeout;
use crate::peers::{Caller, Peer, PeerError, failure_reply};
use crate::replica::Announcement;
use crate::ring_state::InstalledRing;
use crate::timing::{FLUSH_CUTOFF_MARGIN_MS, READ_LEASE_TERM, longest_transaction};
use annulus_proto::v1::{AnnounceFlush, Flush, Read, failure, reply, request::Operation};
use annulus_store::RequestError;
use annulus_store::database::Database;
use bytes::Bytes;
use dynamo::hlc::{Clock, Hlc};
use dynamo::preference::MemberIndex;
use dynamo::ring::Member;
use dynamo::transaction::{AcceptQuorum, ReplicaLists};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// The requests in this file concern no partition, so they carry an empty key and no version of a preference list.
const NO_PLACEMENT_EPOCH: u64 = 0;

/// The cutoff of a flush, computed from the clocks that the nodes reported.
pub(crate) struct Cutoff {
    /// Later than every reported clock, except those that are far ahead of the median.
    pub(crate) timestamp: Hlc,
    /// Whether `timestamp` is later than all reported clocks, without exception.
    pub(crate) covers_all_clocks: bool,
}

/// The members' responses to one message.
#[derive(Default)]
struct Responses {
    clocks: BTreeMap<MemberIndex, Hlc>,
    /// The members that failed to respond, each with its name and the reason.
    missing: BTreeMap<MemberIndex, String>,
}

/// A flush between its two phases. Dropping it cancels the flush.
pub(crate) struct AnnouncedFlush {
    quorum: Arc<QuorumClient>,
    pub(crate) id: u64,
    databases: BTreeSet<Database>,
    responses: Responses,
    pub(crate) cutoff: Cutoff,
    /// A transaction that starts to commit by this time can expect to finish before the announcement expires.
    pub(crate) commit_by: Instant,
    is_finished: bool,
}

impl AnnouncedFlush {
    /// Executes the second phase.
    pub(crate) async fn finish(mut self) -> Result<(), RequestError> {
        let quorum = &self.quorum;
        // `until` has one cutoff per database. A cutoff of 0 hides nothing.
        let cutoff_of = |database| if self.databases.contains(&database) { self.cutoff.timestamp.0 } else { 0 };
        let flush = Flush { id: self.id, until: Database::all().map(cutoff_of).collect() };
        // The broadcast reaches only members of the ring. If this node is not a member, it applies the flush here.
        if quorum.installed()?.me.is_none() {
            quorum.replica.flushes.flush(&flush.until).await?;
        }
        self.is_finished = true;
        let mut flushed = quorum.broadcast(&Operation::Flush(flush), forward_timeout(&quorum.limits)).await?;
        // Do not count nodes that missed the first phase. A transaction that read from such a node may have a timestamp after the
        // cutoff.
        flushed.clocks.retain(|member, _| self.responses.clocks.contains_key(member));
        flushed.missing.append(&mut self.responses.missing);
        quorum.check_majorities(&flushed)?;
        if !flushed.missing.is_empty() {
            // A node that missed the flush may still serve reads under a lease. Wait until it has to renew the lease, at which
            // point it learns of the flush.
            tokio::time::sleep(READ_LEASE_TERM).await;
        }
        Ok(())
    }
}

impl Drop for AnnouncedFlush {
    fn drop(&mut self) {
        let Some(installed) = self.quorum.ring.load().filter(|_| !self.is_finished) else { return };
        self.quorum.replica.flushes.announced.end(self.id);
        let members = &installed.view.ring().members;
        for peer in members.iter().filter_map(|member| self.quorum.peers.by_index(member.index)) {
            // A `Flush` without cutoffs hides nothing, and unblocks transactions.
            let cancellation = Operation::Flush(Flush { id: self.id, until: Vec::new() });
            let _ = peer.send(Bytes::new(), NO_PLACEMENT_EPOCH, cancellation, drop);
        }
    }
}

impl QuorumClient {
    /// Hides the contents of `database`, or of all databases if it is `None`. Returns `false` if keys may remain. That happens if
    /// a node's clock is or was far ahead.
    pub async fn flush_cluster(self: &Arc<Self>, database: Option<Database>) -> Result<bool, RequestError> {
        let databases = Database::flushed_by(database).collect();
        let Some(flush) = self.announce_flush(databases, /* transaction_time */ None).await? else {
            return Ok(false);
        };
        let covers_all_clocks = flush.cutoff.covers_all_clocks;
        flush.finish().await.map(|()| covers_all_clocks)
    }

    /// Executes the first phase of a flush. Returns `None` if no cutoff can be used. With `transaction_time`, the flush is part of a
    /// transaction, which has that long until it must start to commit.
    pub(crate) async fn announce_flush(
        self: &Arc<Self>,
        databases: BTreeSet<Database>,
        transaction_time: Option<Duration>,
    ) -> Result<Option<AnnouncedFlush>, RequestError> {
        self.installed()?;
        let announcement = AnnounceFlush {
            id: rand::random(),
            database: databases.first().filter(|_| databases.len() == 1).map(|only| only.number().into()),
            transaction_ms: transaction_time.map_or(0, |time| time.as_millis().try_into().unwrap_or(u32::MAX)),
        };
        let commit_by = Instant::now() + transaction_time.unwrap_or_default();
        // Use half the timeout of the second phase, because transactions stay blocked while this phase waits for a hung node.
        let responses =
            self.broadcast(&Operation::AnnounceFlush(announcement), self.limits.replica_timeout).await?;
        let cutoff = Cutoff::from_clocks(responses.clocks.values().copied().collect());
        let id = announcement.id;
        let flush = AnnouncedFlush {
            quorum: self.clone(),
            id,
            databases,
            responses,
            cutoff,
            commit_by,
            is_finished: false,
        };
        self.check_majorities(&flush.responses)?;
        // Refuse a cutoff that is far in the future. It would advance the clocks of all nodes, and no tombstone
        // would be collected until real time had reached it.
        let latest = self.replica.clock.now().plus_ms(Clock::DRIFT_MAX_MS);
        let is_distant = self.limits.guards_clock && flush.cutoff.timestamp > latest;
        Ok((!is_distant).then_some(flush))
    }

    /// Learns of any acknowledged flushes that this node has missed while it was paused or partitioned. Only requests without a
    /// quorum need this call, because reads and transactions learn of flushes from their quorums.
    ///
    /// An acknowledged flush has reached a majority of every preference list, and every reply carries its sender's cutoffs. Half
    /// of any one list overlaps that majority, so this function waits for only that many replies. If too few peers respond, the
    /// caller continues with the flushes that this node knows of.
    pub async fn catch_up_on_flushes(&self, installed: &InstalledRing) {
        let peers = &self.peers;
        let is_me = |member: &&MemberIndex| installed.me == Some(**member);
        let is_up = |member: &&MemberIndex| peers.is_up(installed, **member);
        let half = |list: &[MemberIndex]| list.len().div_ceil(2);
        let mut lists = installed.view.ring().partitions.iter().map(|placement| &placement.preference);
        let reachable = lists.clone().find(|list| list.iter().filter(is_up).count() >= half(list));
        let Some(list) = reachable.or_else(|| lists.next()) else { return };
        let needed = half(list) - list.iter().filter(is_me).count();
        let others = list.iter().filter(|member| !is_me(member)).filter_map(|member| peers.by_index(*member));
        let responses =
            others.map(ping).collect::<FuturesUnordered<_>>().filter(|has_responded| ready(*has_responded));
        let _ = timeout(self.limits.replica_timeout, responses.take(needed).count()).await;
    }

    /// Sends a message to all reachable members, and collects their responses. It normally does not wait for unfit
    /// peers. It waits for them only while the responses so far lack a majority in some partition.
    async fn broadcast(&self, message: &Operation, wait_max: Duration) -> Result<Responses, RequestError> {
        let installed = self.installed()?;
        let send = async |member: &Member| {
            let clock = timeout(wait_max, self.send_to_member(&installed, member, message.clone())).await;
            (member.index, clock.unwrap_or_else(|elapsed| Err(elapsed.to_string())))
        };
        let members = &installed.view.ring().members;
        let ranking = self.peers.ranking();
        let mut responses = Responses::default();
        let mut replies = FuturesUnordered::new();
        let is_optional = |member| ranking.is_unfit(member) && installed.me != Some(member);
        let mut awaited = members.iter().filter(|member| !is_optional(member.index)).count();
        for member in members {
            responses.missing.insert(member.index, format!("{} (it is sick)", member.name));
            replies.push(send(member));
        }
        while (awaited > 0 || self.check_majorities(&responses).is_err())
            && let Some((member, clock)) = replies.next().await
        {
            awaited -= usize::from(!is_optional(member));
            responses.missing.remove(&member);
            match clock {
                Ok(clock) => _ = responses.clocks.insert(member, clock),
                Err(reason) => {
                    _ = responses.missing.insert(member, format!("{} ({reason})", installed.name(member)))
                }
            }
        }
        Ok(responses)
    }

    /// Checks that, in every partition, the replicas that have responded form a quorum for transactions. Every read and write
    /// quorum then includes one of these replicas. A node that did not respond learns of the flush with the first reply that it
    /// gets from an informed node.
    fn check_majorities(&self, Responses { clocks, missing }: &Responses) -> Result<(), RequestError> {
        let installed = self.installed()?;
        let ring = installed.view.ring();
        for AcceptQuorum { list, required: need, .. } in
            ring.partitions.iter().flat_map(|placement| ReplicaLists::of(ring, placement).accepting)
        {
            let got = list.iter().filter(|member| clocks.contains_key(member)).count();
            if got < need {
                let missing = missing.values().cloned().collect::<Vec<_>>().join(", ");
                return Err(RequestError::Unavailable { got, need, missing });
            }
        }
        Ok(())
    }

    /// Sends a message to a member, which may be this node. Returns the member's clock, or the reason for the failure.
    async fn send_to_member(
        &self,
        installed: &InstalledRing,
        member: &Member,
        message: Operation,
    ) -> Result<Hlc, String> {
        let is_local = installed.me == Some(member.index);
        let response = match message {
            Operation::AnnounceFlush(announcement) if is_local => {
                self.handle_announce_flush(announcement, &Caller::default())
            }
            Operation::Flush(flush) if is_local => self.handle_flush(&flush).await,
            message => {
                let peer = self.peers.by_incarnation(member.incarnation);
                let peer = peer.ok_or_else(|| PeerError::Down.to_string())?;
                if !peer.is_up() {
                    // Send `Flush` anyway. A peer that is merely paused may receive `AnnounceFlush` when it resumes. Without
                    // `Flush`, it would then block transactions until the announcement expires.
                    if matches!(message, Operation::Flush(_)) {
                        let _ = peer.send(Bytes::new(), NO_PLACEMENT_EPOCH, message, drop);
                    }
                    return Err(PeerError::Down.to_string());
                }
                peer.request(Bytes::new(), NO_PLACEMENT_EPOCH, message).await.map_err(|error| error.to_string())?
            }
        };
        match response {
            reply::Result::Now(clock) => Ok(Hlc(clock)),
            reply::Result::Failure(failure) => Err(failure.message),
            _ => Err(PeerError::Protocol.to_string()),
        }
    }

    /// Handles the first phase: blocks transactions, and returns this node's clock.
    pub fn handle_announce_flush(&self, request: AnnounceFlush, caller: &Caller) -> reply::Result {
        let replica = &self.replica;
        let is_exclusive = request.transaction_ms > 0;
        let transaction_time =
            Duration::from_millis(request.transaction_ms.into()).min(longest_transaction(&self.limits));
        replica.flushes.announced.announce(Announcement {
            id: request.id,
            database: request.database.and_then(Database::from_number),
            is_exclusive,
            deadline: Instant::now() + forward_timeout(&self.limits) + transaction_time,
            // An exclusive flush may block all clients for long, so it ends as soon as its sender is gone.
            ended: if is_exclusive { caller.child_token() } else { CancellationToken::new() },
        });
        reply::Result::Now(replica.clock.time_for_flush().0)
    }

    /// Handles the second phase: hides the values up to the cutoff, and unblocks transactions.
    pub async fn handle_flush(&self, flush: &Flush) -> reply::Result {
        let replica = &self.replica;
        let stored = replica.flushes.flush(&flush.until).await;
        let was_still_blocking = replica.flushes.announced.end(flush.id);
        match stored {
            Ok(()) if was_still_blocking => reply::Result::Now(replica.clock.now().0),
            Ok(()) => {
                failure_reply(failure::Code::Unavailable, "the flush arrived too late: modified keys may remain")
            }
            Err(error) => self.error_reply(error),
        }
    }
}

/// Returns whether a peer responds to an empty read. The peer may have closed its stream while this node was paused, so a lost
/// request is sent again.
async fn ping(peer: Arc<Peer>) -> bool {
    let request = || peer.request(Bytes::new(), NO_PLACEMENT_EPOCH, Operation::Read(Read::default()));
    match request().await {
        Err(PeerError::Lost) => request().await.is_ok(),
        response => response.is_ok(),
    }
}

impl Cutoff {
    /// Computes the cutoff, ignoring clocks that are far ahead of the median.
    fn from_clocks(mut clocks: Vec<Hlc>) -> Self {
        clocks.sort_unstable();
        let median = clocks.get(clocks.len().saturating_sub(1) / 2).copied().unwrap_or_default();
        let plausible_count = clocks.partition_point(|&clock| clock <= median.plus_ms(Clock::DRIFT_MAX_MS));
        let timestamp = clocks[..plausible_count].last().copied().unwrap_or_default();
        Self {
            timestamp: timestamp.plus_ms(FLUSH_CUTOFF_MARGIN_MS),
            covers_all_clocks: plausible_count == clocks.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_cutoff_ignores_clocks_that_are_far_ahead() {
        let at = |ms| Hlc::from_wall(1_000_000_000 + ms);
        let cutoff = |clocks: &[u64]| {
            let Cutoff { timestamp, covers_all_clocks } =
                Cutoff::from_clocks(clocks.iter().map(|&ms| at(ms)).collect());
            (timestamp, covers_all_clocks)
        };
        assert_eq!(cutoff(&[7, 3, 5]), (at(8), true));
        assert_eq!(cutoff(&[7, 90_000_000, 5]), (at(8), false));
        assert_eq!(cutoff(&[90_000_000, 5]), (at(6), false));
        assert_eq!(Cutoff::from_clocks(Vec::new()).timestamp, Hlc::default().plus_ms(1));
    }
}
