//! Replicates one object to its key's replicas. The [`WriteMachine`] decides, and this module performs its actions.
//!
//! Each response is passed to the machine where it arrives, and any follow-up messages are sent at once. The client's task is woken
//! when the write has an outcome. No task has to wait for individual or late responses.

mod actions;
mod grouped;
mod handlers;

use super::QuorumClient;
use crate::peers::Outage;
use crate::replica::OperationGuard;
use crate::ring_state::InstalledRing;
use crate::storage::Submitted;
use annulus_store::{Consistency, RequestError};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::preference::MemberIndex;
use dynamo::replicate::{Event, Failure, LocalCopy, Outcome, Requirements, Surroundings, WriteMachine};
use dynamo::token::Token;
use futures::future::join_all;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Delay between two checks of the replicas that have missed a write, and are not confirmed to be down.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The replication of one object. It lives until its last action has ended.
pub(crate) struct Replication {
    quorum: Arc<QuorumClient>,
    token: Token,
    key: Bytes,
    object: Bytes,
    /// This node's index in the ring at the start of the write. Set only if the caller has already submitted a local copy.
    local_copy_member: Option<MemberIndex>,
    pub(crate) started: Instant,
    machine: Mutex<WriteMachine>,
    /// See [`Replication::flush_time`].
    flush_time: OnceLock<Hlc>,
    client: AtomicWaker,
    /// Keeps garbage collection from removing a tombstone while this possibly older object is in flight.
    operation: OperationGuard,
}

impl Replication {
    /// Prepares to replicate an object. The caller must have acquired the `operation` guard before it created the object.
    /// `local_commit` tracks the commit of the local copy, if there is one.
    pub(crate) fn new(
        quorum: &Arc<QuorumClient>,
        installed: &InstalledRing,
        (token, key): (Token, Bytes),
        object: Bytes,
        consistency: Consistency,
        local_commit: Option<Submitted>,
        operation: OperationGuard,
    ) -> Arc<Self> {
        let requirements = Requirements { copies: consistency.write, is_strict: consistency.strict };
        let local_copy = if local_commit.is_some() { LocalCopy::Submitted } else { LocalCopy::Absent };
        let replication = Arc::new(Self {
            quorum: quorum.clone(),
            token,
            key,
            object,
            local_copy_member: installed.me.filter(|_| local_commit.is_some()),
            started: Instant::now(),
            machine: Mutex::new(WriteMachine::new(installed.local_ring(), token, requirements, local_copy)),
            flush_time: OnceLock::new(),
            client: AtomicWaker::new(),
            operation,
        });
        if let Some(local_commit) = local_commit {
            // The result for the local copy arrives through `CommitListener`.
            local_commit.add_listener(replication.clone());
        }
        replication
    }

    /// Sends the object to the replicas.
    pub(crate) fn start(self: &Arc<Self>) {
        let mut machine = self.machine.lock();
        machine.start(&**self);
        self.perform_actions(&mut machine);
    }

    /// Replicates an object that a read has found, so that later reads find it on any majority. The read must still hold its own
    /// `OperationGuard` when it calls this function.
    pub(crate) fn write_back(
        quorum: &Arc<QuorumClient>,
        installed: &InstalledRing,
        key: &Bytes,
        object: Bytes,
    ) -> Arc<Self> {
        let token = installed.view.token(key);
        let replicas = installed.placement(token).preference.len();
        let consistency =
            Consistency { write: u8::try_from(replicas / 2 + 1).ok(), strict: true, ..Consistency::default() };
        let operation = quorum.replica.grace_period_guard();
        let replication = Self::new(
            quorum,
            installed,
            (token, key.clone()),
            object,
            consistency,
            /* local_commit */ None,
            operation,
        );
        replication.start();
        replication
    }

    /// Waits until a majority has the object. Succeeds without a majority if a replica's storage has rejected the object, so that
    /// the value stays readable when disks are full.
    pub(crate) async fn wait_for_write_back(self: &Arc<Self>) -> Result<(), RequestError> {
        let stored = self.wait_for_quorum().await;
        stored.or_else(|error| if self.machine.lock().was_refused() { Ok(()) } else { Err(error) })
    }

    /// Waits until a quorum has stored the object durably, or until that is no longer possible.
    pub(crate) async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), RequestError> {
        let limits = &self.quorum.limits;
        let deadline = self.started + limits.request_timeout;
        let timed_out = |_| RequestError::TimedOut(limits.request_timeout);
        let outcome = match timeout_at(self.started + limits.replica_timeout, self.wait_for_outcome()).await {
            Ok(outcome) => outcome?,
            Err(_) => {
                self.on_replica_timeout();
                timeout_at(deadline, self.wait_for_outcome()).await.map_err(timed_out)??
            }
        };
        if outcome == Outcome::Complete {
            return Ok(());
        }
        // Boxed to keep the future small for writes without hints.
        timeout_at(deadline, Box::pin(self.confirm_outage())).await.map_err(timed_out)?
    }

    /// Returns the latest timestamp of the key that a replica has reported as possibly
    /// [ahead of the wall clock](crate::replica::Replica::future_timestamp). Returns zero if no replica has reported one. If it is
    /// later than this write's timestamp, the write would lose to an older value, so the caller repeats it with a new timestamp.
    pub(crate) fn future_timestamp(&self) -> Hlc {
        self.machine.lock().future_timestamp()
    }

    /// Returns the time of the last flush of the key's database, as of the moment at which the write reached its
    /// quorum. The caller may ask much later. A flush since that moment is ignored, because it is simply ordered
    /// after the write.
    pub(crate) fn flush_time(&self) -> Hlc {
        self.flush_time.get().copied().unwrap_or_else(|| self.quorum.replica.flushes.time_of(&self.key))
    }

    /// Whether a replica has reported that the key is claimed by transactions.
    pub(crate) fn is_claimed(&self) -> bool {
        self.machine.lock().is_claimed()
    }

    /// Waits until the write has a quorum, with or without hints, or can no longer get one.
    async fn wait_for_outcome(&self) -> Result<Outcome, RequestError> {
        poll_fn(|cx| {
            let machine = self.machine.lock();
            match machine.outcome() {
                Outcome::Waiting => {
                    self.client.register(cx.waker());
                    Poll::Pending
                }
                Outcome::Failed => Poll::Ready(Err(describe_failure(&machine))),
                outcome => Poll::Ready(Ok(outcome)),
            }
        })
        .await
    }

    /// Waits until it is safe to acknowledge a write whose quorum includes hints: either the replicas that lack the object are
    /// confirmed to be down, or enough replicas have stored it after a resend. Fails if the write loses its quorum, because a
    /// replica with a hint reports a full disk.
    async fn confirm_outage(self: &Arc<Self>) -> Result<(), RequestError> {
        let peers = &self.quorum.peers;
        let if_down = |member: MemberIndex| async move {
            (peers.check_outage(&peers.by_index(member)?).await == Outage::Confirmed).then_some(member)
        };
        loop {
            let missing = self.machine.lock().members_without_copy();
            let down = join_all(missing.iter().copied().map(if_down)).await.into_iter().flatten().collect();
            {
                let mut machine = self.machine.lock();
                if machine.on_outages_checked(&missing, down, &**self) {
                    return Ok(());
                }
                if machine.outcome() == Outcome::Failed {
                    return Err(describe_failure(&machine));
                }
                self.perform_actions(&mut machine);
            }
            tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await;
        }
    }

    fn on_replica_timeout(self: &Arc<Self>) {
        let mut machine = self.machine.lock();
        machine.on_replica_timeout(&**self);
        self.perform_actions(&mut machine);
    }

    /// Processes the end of an action.
    fn on_event(self: &Arc<Self>, event: Event) {
        let mut machine = self.machine.lock();
        machine.handle(event, &**self);
        self.perform_actions(&mut machine);
        let outcome = machine.outcome();
        if outcome == Outcome::Complete {
            self.flush_time.get_or_init(|| self.quorum.replica.flushes.time_of(&self.key));
        }
        drop(machine);
        if outcome != Outcome::Waiting {
            self.client.wake();
        }
    }
}

impl Surroundings for Replication {
    fn is_up(&self, member: MemberIndex) -> bool {
        self.quorum.peers.by_index(member).is_some_and(|peer| peer.is_up())
    }

    fn has_timed_out(&self) -> bool {
        self.started.elapsed() >= self.quorum.limits.request_timeout
    }
}

fn describe_failure(machine: &WriteMachine) -> RequestError {
    let describe = |(member, reason): (MemberIndex, Option<&str>)| {
        let name = machine.ring().view.member(member).map_or("?", |member| &member.name);
        format!("{name} ({})", reason.unwrap_or("no response"))
    };
    match machine.failure() {
        Failure::DiskFull(reason) => RequestError::DiskFull(reason.to_owned()),
        Failure::Unavailable { got, need, missing } => RequestError::Unavailable {
            got,
            need,
            missing: Vec::from_iter(missing.into_iter().map(describe)).join(", "),
        },
    }
}
