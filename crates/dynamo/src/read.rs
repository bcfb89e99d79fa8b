//! The decisions of a quorum read: which replicas it queries, and when it has enough responses.
//!
//! A read queries as few replicas as it needs, and another one whenever a replica fails or stalls. The caller passes each [`Event`] to
//! the [`ReadMachine`], and then sends the [`Query`]s that are due. Each query ends in exactly one [`Event::Ended`].
//!
//! [`Responses`] then decides what the read returns, and which replicas it repairs.

mod responses;

pub use responses::{Conclusion, Content, Objects, Repair, Responses, Summary};

use crate::detector::RESENDS_MAX;
use crate::preference::{MemberIndex, Members};
use crate::quorum::{Progress, ReadQuorum};
use bytes::Bytes;
use smallvec::SmallVec;

/// What a read requests from the replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// The object from each, unless it equals this node's copy.
    Objects,
    /// The object from one, and hashes from the others.
    OneObject,
    /// The reply to this command from one, and hashes from the others.
    Reply(Bytes),
}

/// The parameters of a read.
#[derive(Clone, Debug)]
pub struct Plan<'a> {
    /// The key's preference list.
    pub list: &'a [MemberIndex],
    /// The members of that list other than this node, in the order in which they are to be queried.
    pub order: Members,
    /// The read quorum.
    pub needed: usize,
    /// What the read requests.
    pub wanted: Wanted,
    /// Whether a replica's response under a read lease completes the read.
    pub accepts_lease: bool,
}

/// This node's own part in a read.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Local {
    /// It is not a replica.
    Outsider,
    /// It is a replica, but is sick or waits for a transaction on the key.
    Unready,
    /// It has this copy, and has granted read leases on the key to the nodes with these IDs.
    Copy { me: MemberIndex, object: Bytes, lease_holders: Vec<u64> },
    /// It cannot read its disk.
    Failed { me: MemberIndex, reason: String },
    /// Its ring has changed to this epoch, or a commit has failed.
    Outdated(u64),
}

/// What a read needs to know about its surroundings. It asks only when a decision depends on the answer.
pub trait Surroundings {
    /// Whether a member appears to be up.
    fn is_up(&self, member: MemberIndex) -> bool;
    /// Whether a member will probably respond under a read lease.
    fn predicts_lease(&self, member: MemberIndex) -> bool;
}

/// A request that the caller must send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The replica.
    pub member: MemberIndex,
    /// What it is asked for. It may always return the object instead.
    pub ask: Ask,
}

/// What a [`Query`] asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask {
    /// The object.
    Object,
    /// The object's hash, which confirms another replica's response. At most r − 1 queries only confirm.
    Hash,
    /// The reply to this command, with the object's hash.
    Reply(Bytes),
}

/// An input of a read.
#[derive(Clone, Debug)]
pub enum Event {
    /// The query to this member has ended.
    Ended(MemberIndex, End),
    /// The read has waited for a while, but no replica is overdue.
    Delayed,
    /// A replica is overdue.
    Stalled,
    /// A fallback has returned its hints in place of this replica. The caller asks fallbacks only once all
    /// [`replicas_to_probe`](ReadMachine::replicas_to_probe) are confirmed to be down.
    HintRead(MemberIndex, Bytes),
}

/// How a query has ended.
#[derive(Clone, Debug)]
pub enum End {
    /// The replica has responded.
    Response(Response),
    /// The query has not left this node. Report this before you take the next query.
    NotSent(Cause, String),
    /// The query has failed.
    Failed(Cause, String),
    /// The stream to the replica has closed before its response.
    StreamClosed(String),
    /// The replica has a newer ring, with this epoch, in which the key's preference list has changed.
    RingChanged(u64),
}

/// The response of a replica.
#[derive(Clone, Debug)]
pub struct Response {
    /// Its copy, or a summary of that copy.
    pub content: Content,
    /// Whether it has read that copy under a read lease.
    pub is_leased: bool,
    /// The IDs of the nodes to which it has granted a read lease on the key.
    pub lease_holders: Vec<u64>,
}

/// Why a replica has not responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It cannot be reached, or its response is invalid.
    Unreachable,
    /// It cannot read its disk, and so counts as down.
    Storage,
    /// It will be able to respond soon, for example once a transaction is decided.
    Unready,
    /// It is up but overloaded. An immediate retry would add to its load.
    Overloaded,
}

/// A replica that has not responded.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The replica.
    pub member: MemberIndex,
    /// The kind of its failure.
    pub cause: Cause,
    /// The message for the client.
    pub reason: String,
}

/// How far a read has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has too few responses, and some query has not ended.
    Waiting,
    /// It has a quorum, or a response under a read lease.
    Complete,
    /// It must start again, with a ring of at least this epoch.
    RingChanged(u64),
    /// All replicas have responded or failed, and the responses are too few.
    Failed,
}

/// Why a query is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    /// It is one of the first r.
    Initial,
    /// It was held back for a read lease that has not appeared.
    HeldBack,
    /// Another replica has failed or stalled.
    Replacement,
}

/// The role of read leases in a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lease {
    /// The read needs a quorum.
    NotAccepted,
    /// A response under a lease would complete the read.
    Accepted,
    /// One query is also held back, because the first replica probably has a lease.
    Expected,
    /// A replica has responded under a lease.
    Found,
}

/// The state of one read.
#[derive(Debug)]
pub struct ReadMachine {
    tally: ReadQuorum,
    wanted: Wanted,
    lease: Lease,
    /// The queries that the caller has yet to take, the next one first.
    due: SmallVec<Due, 4>,
    unqueried: Members,
    /// The members that have been sent a query, in order.
    queried: Members,
    /// Number of queries that have not ended.
    unfinished_queries: usize,
    responses: Responses,
    failures: Vec<Failure>,
    /// The members whose stream has closed during the read, once for each time.
    disconnected: Vec<MemberIndex>,
    /// Whether this node is a replica that may be able to respond to a retry.
    is_local_unready: bool,
    newer_epoch: Option<u64>,
}

impl ReadMachine {
    /// Starts a read. Its first queries are then due.
    #[must_use]
    pub fn start(plan: Plan<'_>, local: Local) -> Self {
        let mut read = Self {
            tally: ReadQuorum::new(plan.list, plan.needed),
            wanted: plan.wanted,
            lease: if plan.accepts_lease { Lease::Accepted } else { Lease::NotAccepted },
            due: SmallVec::new(),
            unqueried: plan.order,
            queried: Members::new(),
            unfinished_queries: 0,
            responses: Responses::new(plan.needed),
            failures: Vec::new(),
            disconnected: Vec::new(),
            is_local_unready: matches!(local, Local::Unready),
            newer_epoch: None,
        };
        match local {
            Local::Outsider | Local::Unready => {}
            Local::Copy { me, object, lease_holders } => {
                read.responses.add(me, Content::Object(object), lease_holders);
                read.tally.add_response(me);
            }
            Local::Failed { me, reason } => {
                read.failures.push(Failure { member: me, cause: Cause::Storage, reason });
                read.tally.add_failure(me);
            }
            Local::Outdated(epoch) => read.newer_epoch = Some(epoch),
        }
        (read.responses.count()..plan.needed).for_each(|_| read.due.push(Due::Initial));
        read
    }

    /// Returns the next query that the caller must send. It goes to the next member that is up. If none is, it goes to the next member
    /// anyway, because that may be about to reconnect.
    pub fn next_query(&mut self, surroundings: &impl Surroundings) -> Option<Query> {
        while !self.due.is_empty() {
            let due = self.due.remove(0);
            let is_lease_likely = || self.first_queried().is_some_and(|first| surroundings.predicts_lease(first));
            if due == Due::Initial && self.lease == Lease::Accepted && is_lease_likely() {
                self.lease = Lease::Expected;
            } else if !self.unqueried.is_empty() {
                let index = self.unqueried.iter().position(|&member| surroundings.is_up(member));
                let query = Query { member: self.unqueried.remove(index.unwrap_or(0)), ask: self.ask(due) };
                self.queried.push(query.member);
                self.unfinished_queries += 1;
                return Some(query);
            }
        }
        None
    }

    /// Processes an input.
    pub fn handle(&mut self, event: Event) {
        match event {
            Event::Ended(member, end) => self.end_query(member, end),
            Event::Delayed => self.stop_expecting_lease(),
            Event::Stalled => {
                self.stop_expecting_lease();
                self.due.push(Due::Replacement);
            }
            Event::HintRead(replica, object) => {
                self.responses.add_from_fallback(replica, object);
                self.tally.add_response(replica);
            }
        }
    }

    /// Returns how far the read has got. The caller must have taken all queries.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self.newer_epoch {
            Some(epoch) => Outcome::RingChanged(epoch),
            None if self.has_quorum() || self.lease == Lease::Found => Outcome::Complete,
            None if self.unfinished_queries == 0 => Outcome::Failed,
            None => Outcome::Waiting,
        }
    }

    /// Whether r replicas have responded, or fallbacks in their place.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.tally.progress() == Progress::Done
    }

    /// Returns the member that was queried first.
    #[must_use]
    pub fn first_queried(&self) -> Option<MemberIndex> {
        self.queried.first().copied()
    }

    /// Returns the members that have been sent a query.
    #[must_use]
    pub fn queried(&self) -> &[MemberIndex] {
        &self.queried
    }

    /// Returns the replicas that have not responded, in list order.
    #[must_use]
    pub fn missing_replicas(&self) -> Members {
        self.tally.missing()
    }

    /// Returns the replicas that must all be confirmed to be down before fallbacks may respond.
    #[must_use]
    pub fn replicas_to_probe(&self) -> Members {
        let mut missing = self.tally.missing();
        missing.retain(|member| {
            !self.failures.iter().any(|failure| failure.member == *member && failure.cause == Cause::Storage)
        });
        missing
    }

    /// Whether a read that has failed should start again at once. `may_be_reachable` is set if a probe has found a missing replica up.
    #[must_use]
    pub fn should_retry(&self, may_be_reachable: bool) -> bool {
        let has_cause = |cause| self.failures.iter().any(|failure| failure.cause == cause);
        (self.is_local_unready || has_cause(Cause::Unready) || may_be_reachable) && !has_cause(Cause::Overloaded)
    }

    /// Returns the replicas that have failed, in order.
    #[must_use]
    pub fn failures(&self) -> &[Failure] {
        &self.failures
    }

    /// Returns how many responses the read has, and how many it needs.
    #[must_use]
    pub fn progress(&self) -> (usize, usize) {
        (self.responses.count(), self.tally.needed())
    }

    /// Takes the responses of a read that is complete.
    pub fn take_responses(&mut self) -> Responses {
        std::mem::take(&mut self.responses)
    }

    fn ask(&self, due: Due) -> Ask {
        let is_first = self.queried.is_empty();
        let only_confirms = due == Due::HeldBack || (due == Due::Initial && !is_first);
        match &self.wanted {
            Wanted::OneObject | Wanted::Reply(_) if only_confirms => Ask::Hash,
            Wanted::Reply(command) if is_first => Ask::Reply(command.clone()),
            _ => Ask::Object,
        }
    }

    fn end_query(&mut self, member: MemberIndex, end: End) {
        self.unfinished_queries -= 1;
        if self.lease == Lease::Found {
            return;
        }
        let may_resend = || self.disconnected.iter().filter(|&&lost| lost == member).count() < RESENDS_MAX;
        match end {
            End::Response(response) => self.record_response(member, response),
            End::NotSent(cause, reason) => {
                self.queried.pop();
                return self.record_failure(Failure { member, cause, reason });
            }
            End::Failed(cause, reason) => self.record_failure(Failure { member, cause, reason }),
            End::StreamClosed(_) if may_resend() => {
                self.disconnected.push(member);
                self.unqueried.push(member);
                self.due.push(Due::Replacement);
            }
            End::StreamClosed(reason) => {
                self.record_failure(Failure { member, cause: Cause::Unreachable, reason })
            }
            End::RingChanged(epoch) => self.newer_epoch = Some(epoch),
        }
        self.stop_expecting_lease();
    }

    fn record_response(&mut self, member: MemberIndex, response: Response) {
        if response.is_leased && self.lease != Lease::NotAccepted {
            // Discard the earlier responses. If one has a newer value than the lease holder, that write is not
            // acknowledged yet, so the read may ignore it. Returning it would require a write-back.
            self.responses.clear();
            self.lease = Lease::Found;
        }
        self.responses.add(member, response.content, response.lease_holders);
        self.tally.add_response(member);
    }

    /// Records a failure, and queues a query to another replica. That query goes to the front of the queue: if the
    /// read's first query could not be sent, the replacement takes over its role.
    fn record_failure(&mut self, failure: Failure) {
        self.tally.add_failure(failure.member);
        self.failures.push(failure);
        self.due.insert(0, Due::Replacement);
    }

    fn stop_expecting_lease(&mut self) {
        if self.lease == Lease::Expected {
            self.lease = Lease::Accepted;
            self.due.push(Due::HeldBack);
        }
    }
}
