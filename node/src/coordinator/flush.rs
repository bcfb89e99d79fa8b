//! Flushing a database: all nodes hide what it held until a time; see `replica/flushed.rs`.
//!
//! Nodes are asked twice. The first message announces the flush: each node holds up transactions on the database, and tells its time. The
//! second hides all that is as old as the latest of these times, and lets transactions go on.
//!
//! So nothing that was there is carried on. A transaction is dated before it reads, and it reads at a majority, of which at least one node
//! has had both messages. If it read there before the first, that node has told a later time, and what it writes is hidden. Otherwise it has
//! waited for the second, and begins anew.

use super::attempt::{failed, forward_timeout};
use super::{Coordinator, RequestError};
use crate::peers::{Peer, PeerError};
use crate::replica::READ_LEASE_TERM;
use crate::ring_state::Installed;
use annulus_proto::v1::{AnnounceFlush, Flush, Read, failure, reply, request::Operation};
use annulus_redis::database::Database;
use bytes::Bytes;
use dynamo::hlc::{Clock, Hlc};
use dynamo::preference::MemberIndex;
use dynamo::ring::{LEVEL_NOTES, Member};
use dynamo::transaction::{Accepting, Lists};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A time is so much later than the latest that was told, in milliseconds: a transaction may give many timestamps at once.
const LATER_MS: u64 = 1;

/// What time it is at those who have answered.
struct Times {
    /// Later than that of any clock that most others find right.
    latest: Hlc,
    /// Whether that is so of all.
    is_of_all: bool,
}

/// What members have answered to one message.
#[derive(Default)]
struct Answers {
    times: BTreeMap<MemberIndex, Hlc>,
    /// The others, each with its name and the reason.
    missing: BTreeMap<MemberIndex, String>,
}

impl Coordinator {
    /// Hides what one database holds, or what all do. `false`: keys may be left, since not all nodes know how, or clocks are apart.
    pub(super) async fn flush_everywhere(&self, database: Option<Database>) -> Result<bool, RequestError> {
        if self.installed()?.view.ring().level < LEVEL_NOTES {
            return Ok(false);
        }
        let is_flushed = |other: Database| match database {
            Some(database) => other == database,
            None => other.is_of_clients() || other == Database::OF_TRANSFERS,
        };
        let (id, limits) = (rand::random(), &self.parts.limits);
        let announced = AnnounceFlush { id, database: database.map(|database| database.number().into()) };
        // Transactions wait meanwhile, so a node that hangs is soon given up.
        let announced = self.tell_all(&Operation::AnnounceFlush(announced), limits.replica_timeout).await?;
        if let Err(error) = self.check_majorities(&announced) {
            // Nothing is hidden, and transactions go on.
            self.tell_all(&Operation::Flush(Flush { id, until: Vec::new() }), limits.replica_timeout).await?;
            return Err(error);
        }
        let times = Times::of(announced.times.values().copied().collect());
        let until = Database::all().map(|database| if is_flushed(database) { times.latest.0 } else { 0 });
        let flush = Flush { id, until: until.collect() };
        if self.installed()?.me.is_none() {
            self.parts.replica.flush(&flush.until).await?;
        }
        let mut flushed = self.tell_all(&Operation::Flush(flush), forward_timeout(limits)).await?;
        // The flush may be earlier than what was read at a node whose time came too late.
        flushed.times.retain(|member, _| announced.times.contains_key(member));
        flushed.missing.extend(announced.missing);
        self.check_majorities(&flushed)?;
        if !flushed.missing.is_empty() {
            // A node that reads keys alone hears of it when it renews its lease.
            tokio::time::sleep(READ_LEASE_TERM).await;
        }
        Ok(times.is_of_all)
    }

    /// Learns of all acknowledged flushes, which this node may have missed while it was paused or cut off. Reads and transactions do so
    /// from their quorums; this is for requests that have none.
    ///
    /// A flush has reached a majority of every preference list, and replies carry the flush times of their sender. So half of any one list
    /// is enough, and a peer that hangs delays nothing. If too few answer, the caller continues with what this node knows.
    pub(super) async fn catch_up_on_flushes(&self, installed: &Installed) {
        let (peers, is_me) = (&self.parts.peers, |member: &&MemberIndex| installed.me == Some(**member));
        let is_up =
            |member: &&MemberIndex| is_me(member) || peers.by_index(**member).is_some_and(|peer| peer.is_up());
        let half = |list: &[MemberIndex]| list.len().div_ceil(2);
        let mut lists = installed.view.ring().partitions.iter().map(|placement| &placement.preference);
        let reachable = lists.clone().find(|list| list.iter().filter(is_up).count() >= half(list));
        let Some(list) = reachable.or_else(|| lists.next()) else { return };
        let needed = half(list) - list.iter().filter(is_me).count();
        let asked = list.iter().filter(|member| !is_me(member)).filter_map(|member| peers.by_index(*member));
        let answers = asked.map(ping).collect::<FuturesUnordered<_>>().filter(|has_answered| ready(*has_answered));
        let _ = timeout(self.parts.limits.replica_timeout, answers.take(needed).count()).await;
    }

    /// Tells all members that can be reached.
    async fn tell_all(&self, message: &Operation, wait_max: Duration) -> Result<Answers, RequestError> {
        let installed = self.installed()?;
        let tell = async |member: &Member| {
            let time = timeout(wait_max, self.tell_member(&installed, member, message.clone())).await;
            (member.index, time.unwrap_or_else(|late| Err(late.to_string())))
        };
        let mut answers = Answers::default();
        for (member, time) in join_all(installed.view.ring().members.iter().map(tell)).await {
            match time {
                Ok(time) => _ = answers.times.insert(member, time),
                Err(why) => _ = answers.missing.insert(member, format!("{} ({why})", installed.name(member))),
            }
        }
        Ok(answers)
    }

    /// Checks that so many holders of each key have answered as have to accept a transaction: no read and no write misses them all. Others
    /// learn of a flush with the first answer of one that knows it.
    fn check_majorities(&self, Answers { times, missing }: &Answers) -> Result<(), RequestError> {
        let installed = self.installed()?;
        let ring = installed.view.ring();
        for Accepting { list, least: need, .. } in
            ring.partitions.iter().flat_map(|placement| Lists::of(ring, placement).accepting)
        {
            let got = list.iter().filter(|member| times.contains_key(member)).count();
            if got < need {
                let missing = missing.values().cloned().collect::<Vec<_>>().join(", ");
                return Err(RequestError::Unavailable { got, need, missing });
            }
        }
        Ok(())
    }

    async fn tell_member(
        &self,
        installed: &Installed,
        member: &Member,
        message: Operation,
    ) -> Result<Hlc, String> {
        let is_here = installed.me == Some(member.index);
        let answer = match message {
            Operation::AnnounceFlush(announced) if is_here => self.announce_flush_here(announced),
            Operation::Flush(flush) if is_here => self.flush_here(&flush).await,
            message => {
                let peer = self.parts.peers.by_incarnation(member.incarnation);
                let peer = peer.ok_or_else(|| PeerError::Down.to_string())?;
                if !peer.is_up() {
                    // If it only hangs, it may find the announcement when it goes on.
                    if matches!(message, Operation::Flush(_)) {
                        let _ = peer.send(Bytes::new(), 0, message, drop);
                    }
                    return Err(PeerError::Down.to_string());
                }
                peer.request(Bytes::new(), 0, message).await.map_err(|error| error.to_string())?
            }
        };
        match answer {
            reply::Result::Now(time) => Ok(Hlc(time)),
            reply::Result::Failure(failure) => Err(failure.message),
            _ => Err(PeerError::Protocol.to_string()),
        }
    }

    /// Holds up transactions, and tells the time.
    pub(super) fn announce_flush_here(&self, AnnounceFlush { id, database }: AnnounceFlush) -> reply::Result {
        let (replica, until) = (&self.parts.replica, Instant::now() + forward_timeout(&self.parts.limits));
        replica.announced_flushes().announce(id, database.and_then(Database::numbered), until);
        reply::Result::Now(replica.now().0)
    }

    /// Hides what was there, and lets transactions go on.
    pub(super) async fn flush_here(&self, flush: &Flush) -> reply::Result {
        let replica = &self.parts.replica;
        let stored = replica.flush(&flush.until).await;
        let have_waited = replica.announced_flushes().end(flush.id);
        match stored {
            Ok(()) if have_waited => reply::Result::Now(replica.now().0),
            Ok(()) => {
                failed(failure::Code::Unavailable, "it was told too late: keys that were changed may be left")
            }
            Err(error) => self.refusal(error),
        }
    }
}

/// Whether a peer answers an empty read. It may have closed its stream while this node was paused, so a lost request is sent again.
async fn ping(peer: Arc<Peer>) -> bool {
    let request = || peer.request(Bytes::new(), 0, Operation::Read(Read::default()));
    match request().await {
        Err(PeerError::Lost) => request().await.is_ok(),
        answer => answer.is_ok(),
    }
}

impl Times {
    /// A clock that is far ahead of most others does not count.
    fn of(mut told: Vec<Hlc>) -> Self {
        told.sort_unstable();
        let middle = told.get(told.len().saturating_sub(1) / 2).copied().unwrap_or_default();
        let right = told.partition_point(|&time| time <= middle.plus_ms(Clock::DRIFT_MAX_MS));
        let latest = told[..right].last().copied().unwrap_or_default();
        Self { latest: latest.plus_ms(LATER_MS), is_of_all: right == told.len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_far_ahead_takes_no_database_with_it() {
        let at = |ms| Hlc::from_wall(1_000_000_000 + ms);
        let of = |told: &[u64]| {
            let Times { latest, is_of_all } = Times::of(told.iter().map(|&ms| at(ms)).collect());
            (latest, is_of_all)
        };
        assert_eq!(of(&[7, 3, 5]), (at(8), true));
        assert_eq!(of(&[7, 90_000_000, 5]), (at(8), false));
        assert_eq!(of(&[90_000_000, 5]), (at(6), false));
        assert_eq!(Times::of(Vec::new()).latest, Hlc::default().plus_ms(1));
    }
}
