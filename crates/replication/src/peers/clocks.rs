//! Reads the system clocks of the peers, to [vote](dynamo::clock_vote) on this node's time, and to decide by majority whether a key
//! has expired.

use super::NO_PLACEMENT_EPOCH;
use super::{Peer, PeerError, Peers, failure_reply};
use crate::clock::differ;
use crate::timing::STEP_WAIT_MAX;
use annulus_proto::v1::{ReadClock, failure, reply, request::Operation};
use bytes::Bytes;
use dynamo::clock_vote::Vote;
use dynamo::ring::Ring;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use uuid::Uuid;

/// Interval between votes while the majority agrees with the system clock.
const VOTE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between votes while no majority agrees with the system clock.
const DISPUTED_INTERVAL: Duration = Duration::from_secs(2);
/// How long a vote waits for a peer's clock. Writes wait somewhat longer, because a second poll may follow.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the first vote after startup waits for a peer's clock. This includes the time to connect to the peers.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// One reading of a peer's system clock.
pub struct ClockReading {
    /// The peer.
    pub incarnation: Uuid,
    /// In milliseconds since 1970.
    pub wall_ms: u64,
}

/// The result of the votes so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockStatus {
    /// No vote since startup has had a result, so the node's time may be arbitrarily wrong.
    pub is_unconfirmed: bool,
    /// A vote has confirmed the time since the last step of the system clock.
    is_certain: bool,
    /// Since the last result, requests may have used a time that no peer could have disputed.
    was_cut_off: bool,
    /// The majority has overruled the system clock.
    pub is_overruled: bool,
    /// How far the system clock is ahead of the median of the clocks that were read. Negative if it is behind.
    pub system_ahead_ms: i64,
    /// How far the time that the node uses is ahead of that median. Negative if it is behind.
    pub ahead_ms: i64,
}

impl Peers {
    /// Returns the clocks of the peers that respond in time.
    pub async fn read_clocks(&self) -> Vec<ClockReading> {
        let peers = self.all().into_iter().filter(|peer| peer.is_up());
        let readings = peers.map(|peer| async move {
            match read_clock(&peer, ReadClock::default(), self.limits.replica_timeout).await? {
                reply::Result::WallClockMs(wall_ms) => {
                    Some(ClockReading { incarnation: peer.incarnation(), wall_ms })
                }
                _ => None,
            }
        });
        join_all(readings).await.into_iter().flatten().collect()
    }

    /// Answers a peer's request for this node's time.
    pub fn handle_read_clock(&self, request: ReadClock) -> reply::Result {
        let clock = &self.replica.clock.wall;
        if request.has_stepped {
            clock.vote_wanted.notify_one();
        }
        let time = if request.wants_confirmed { clock.now() } else { clock.system_time() };
        if request.wants_confirmed && (clock.pending_vote().is_some() || !self.clock_status().is_certain) {
            return failure_reply(failure::Code::Unavailable, "its clock is not confirmed");
        }
        reply::Result::WallClockMs(time.as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Returns the result of the votes on this node's clock.
    #[must_use]
    pub fn clock_status(&self) -> ClockStatus {
        *self.clock_status.lock()
    }

    /// Waits for any pending vote, and returns whether this node's time is reliable enough to delete data based on
    /// it.
    pub async fn is_time_confirmed(&self) -> bool {
        self.replica.clock.wall.settled().await;
        !self.clock_status().is_unconfirmed
    }

    /// Starts a vote because a peer has connected: this node may have been suspended, or the peer may complete a majority.
    pub(super) fn vote_after_connecting(&self) {
        let is_only_stream = || self.all().iter().filter(|peer| peer.has_stream()).count() == 1;
        if self.replica.clock.wall.offset().is_some() && (!self.clock_status().is_certain || is_only_stream()) {
            self.clock_status.lock().was_cut_off = true;
            self.replica.clock.wall.await_vote(STEP_WAIT_MAX);
        }
        self.replica.clock.wall.vote_wanted.notify_one();
    }

    /// Holds votes on this node's clock, from its first ring until the future is dropped.
    pub fn guard_clock(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _ = self.ring.watch().wait_for(|&epoch| epoch > 0).await;
            let clock = &self.replica.clock.wall;
            let mut is_first = true;
            if self.limits.guards_clock {
                clock.await_vote(FIRST_POLL_TIMEOUT + POLL_TIMEOUT);
            }
            self.update_peers();
            while let Some(installed) = self.ring.load() {
                let is_agreed = self.vote(installed.view.ring(), std::mem::take(&mut is_first)).await;
                let interval = if is_agreed { VOTE_INTERVAL } else { DISPUTED_INTERVAL };
                let _ = timeout(interval, clock.vote_wanted.notified()).await;
            }
        })
    }

    /// Holds one vote, and applies its result. Returns whether the majority agrees with the system clock.
    async fn vote(&self, ring: &Ring, is_first: bool) -> bool {
        let clock = &self.replica.clock.wall;
        let previous = self.clock_status();
        let system = clock.measure_system_offset();
        let in_use = clock.offset().unwrap_or(system);
        let has_stepped = clock.has_stepped(system);
        let mut vote = Vote::new(system, in_use);
        let is_certain = previous.is_certain && !has_stepped;
        let time_limit = if is_first { FIRST_POLL_TIMEOUT } else { POLL_TIMEOUT };
        let mut result = self.poll_clocks(ring, has_stepped, time_limit, &mut vote).await;
        if result.is_none() && (!is_certain || self.clock_status().was_cut_off) && self.limits.guards_clock {
            result = self.confirmed_time_of_any_peer().await.map(|confirmed| vote.result_from_peer(confirmed));
            // If this node's own time is confirmed too, accept only a later time from the peer. When two confirmed
            // times differ, the earlier one belongs to a node that was suspended.
            result = result.filter(|&offset| !is_certain || (offset > in_use && differ(offset, in_use)));
        }
        let ahead_ms = |offset: i64| offset.saturating_sub(vote.median()) / 1000;
        let mut status = self.clock_status.lock();
        status.system_ahead_ms = ahead_ms(system);
        status.ahead_ms = ahead_ms(system);
        if self.limits.guards_clock {
            let offset = result.unwrap_or(in_use);
            clock.set(system, offset);
            if result.is_some() {
                self.replica.flushes.rewind_logical_clock(!is_first);
                if std::mem::take(&mut status.was_cut_off) && differ(offset, in_use) {
                    clock.record_correction();
                }
            }
            status.is_unconfirmed = result.is_none() && (is_first || previous.is_unconfirmed);
            status.is_certain = result.is_some() || is_certain;
            status.is_overruled = result.map_or(previous.is_overruled, |offset| offset != system);
            status.ahead_ms = ahead_ms(offset);
        }
        drop(status);
        self.update_standings();
        // If the system clock has stepped during this vote, writes may be waiting because of that step. Let them
        // wait for another vote.
        if clock.has_stepped(clock.measure_system_offset()) {
            clock.vote_wanted.notify_one();
        } else {
            clock.end_vote();
        }
        result == Some(system)
    }

    /// Adds the clocks of peers to a vote, until it has a result.
    async fn poll_clocks(
        &self,
        ring: &Ring,
        has_stepped: bool,
        time_limit: Duration,
        vote: &mut Vote,
    ) -> Option<i64> {
        let others =
            ring.members.iter().filter(|member| !member.gone && member.incarnation != self.ring.incarnation());
        let clock = &self.replica.clock.wall;
        let voters = others.clone().count() + 1;
        let sent = clock.monotonic();
        let mut replies = FuturesUnordered::new();
        let request = ReadClock { has_stepped, wants_confirmed: false };
        for peer in others.filter_map(|member| self.by_incarnation(member.incarnation)) {
            replies.push(async move { read_clock(&peer, request, time_limit).await });
        }
        while vote.result(voters).is_none() {
            if let Some(reply::Result::WallClockMs(wall_ms)) = replies.next().await? {
                vote.add(self.offsets_of(wall_ms, sent));
            }
        }
        vote.result(voters)
    }

    async fn confirmed_time_of_any_peer(&self) -> Option<RangeInclusive<i64>> {
        let sent = self.replica.clock.wall.monotonic();
        let mut replies = FuturesUnordered::new();
        let request = ReadClock { has_stepped: false, wants_confirmed: true };
        for peer in self.all().into_iter().filter(|peer| peer.is_up()) {
            replies.push(async move { read_clock(&peer, request, POLL_TIMEOUT).await });
        }
        loop {
            if let Some(reply::Result::WallClockMs(wall_ms)) = replies.next().await? {
                return Some(self.offsets_of(wall_ms, sent));
            }
        }
    }

    /// Returns the offsets that a peer's clock may have. The peer has read it at some time since `sent`, and dropped the microseconds.
    fn offsets_of(&self, wall_ms: u64, sent: i64) -> RangeInclusive<i64> {
        let wall = i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_mul(1000);
        wall - self.replica.clock.wall.monotonic()..=wall.saturating_add(999) - sent
    }
}

async fn read_clock(peer: &Arc<Peer>, request: ReadClock, time_limit: Duration) -> Option<reply::Result> {
    let send = || peer.request(Bytes::new(), NO_PLACEMENT_EPOCH, Operation::ReadClock(request));
    let reply = async {
        match send().await {
            // If this node was suspended, its peers have closed their streams.
            Err(PeerError::Lost) => send().await,
            reply => reply,
        }
    };
    timeout(time_limit, reply).await.ok()?.ok()
}
