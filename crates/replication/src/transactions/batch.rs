//! Executes a batch of transactions on the leader of a hash slot, from reading their keys until Paxos has decided their writes. Each
//! ballot writes under its own actor.
//!
//! The leader normally runs the transactions on its local copies of the keys. It reads from a quorum instead if the copies turn out
//! to differ, no other replica has responded recently, there are not exactly three replicas, or the partition is moving.
//!
//! The batch's own slot is its *home slot*. If the batch also uses keys in other slots, the leaders of those slots lock and read the
//! keys (`home.rs`), and store the batch's writes to them as *intents*. The intents take effect when the home slot writes a hidden
//! key, the *commit record*.

use super::copies::DiskReads;
use super::discovery::{Discovery, DiscoveryError, Execution};
use super::error::BallotError;
use super::exactly_once::{is_abandoned, reply_without_executing};
use super::home::Locks;
use super::leader::{Leader, Leadership};
use super::placement::SlotPlacement;
use super::request::{QueuedTransaction, Reply};
use super::run::{ReadFrom, Run};
use super::{Body, Transactions, unavailable};
use crate::invariant::Invariant;
use crate::quorum::attempt::AttemptError;
use crate::quorum::flush::AnnouncedFlush;
use crate::replica::{FlushVersion, ReplicaError};
use crate::storage::Work;
use annulus_proto::v1::attempt::Outcome;
use annulus_store::{OTHER_SLOTS_MAX, Objects, ProgramOutcome, RequestError, Snapshot, is_commit_record};
use bytes::Bytes;
use dynamo::object::{Actor, Change, Object};
use dynamo::timestamping::TimestampMode;
use dynamo::token::slot;
use dynamo::transaction::{BallotNumber, Item};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A batch takes no more transactions once the data that it reads, or its writes and replies, exceed this size. The remaining
/// transactions wait for the next batch.
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;

/// A batch takes no more transactions after it has executed for this long, because all its clients wait for its end.
const BATCH_TIME_MAX: Duration = Duration::from_millis(100);
/// Replaces [`BATCH_TIME_MAX`] for a batch that has locked other slots.
const LOCKED_TIME_MAX: Duration = Duration::from_millis(20);
/// A transaction that discovers more data than this in other slots spends its time on reading it, rather than on waiting for locks.
const LARGE_READ_BYTES: usize = 1 << 20;

/// Transactions that execute together.
pub(super) struct Batch {
    /// The transactions. All have the same `required_acks`.
    pub(super) requests: Vec<QueuedTransaction>,
    pub(super) deadline: Instant,
    /// Whether its keys must be read from a quorum, because other replicas' copies differ from the local ones.
    pub(super) needs_quorum_read: bool,
    /// The batch's proposal, while its outcome is unknown. If the leader loses its ballot, the proposal may still have been decided.
    pub(super) proposed: Option<PendingProposal>,
    /// The flush that must follow if its writes are decided.
    pub(super) flush: Option<Box<AnnouncedFlush>>,
    /// Number of times that another leader has preempted its ballot.
    pub(super) preemptions: u32,
}

/// The writes that a batch has proposed.
pub(super) struct PendingProposal {
    ballot: BallotNumber,
    /// For each written key, in ascending order, the counter of the ballot's actor after the write.
    written: SmallVec<(Bytes, u64), 1>,
    /// The replies to send once the proposal is decided.
    replies: Vec<Reply>,
    /// Whether the client asked for acknowledgements from more replicas than a Paxos decision requires.
    needs_more_than_quorum: bool,
}

impl Transactions {
    /// Executes a batch, and returns the replies. If the batch is too large, only a prefix of its transactions executes. After an
    /// error, the batch may execute again in a later ballot.
    ///
    /// Dropping a `Leader` ends its ballot. `keep_ballot` saves the ballot for the next batch instead.
    pub(super) async fn run_batch(
        self: &Arc<Self>,
        placement: &SlotPlacement,
        leadership: &mut Leadership,
        batch: &mut Batch,
        locks: &mut Locks<'_>,
    ) -> Result<Vec<Reply>, BallotError> {
        self.quorum.replica.clock.wall.settled().await;
        let lost_ballot = batch.proposed.as_ref().map(|proposed| proposed.ballot);
        // Once `begin` returns, a proposal from the lost ballot is either decided or can never be decided.
        let mut leader = Leader::begin(self, placement, leadership, lost_ballot).await?;
        // An earlier ballot was lost after it had proposed this batch. The objects show whether the batch was decided.
        if let Some(proposed) = &batch.proposed {
            let objects = leader.read(proposed.written.iter().map(|(key, _)| key.clone()).collect()).await?;
            let is_decided = proposed.is_included_in(&objects);
            if is_decided && proposed.needs_more_than_quorum {
                // The proposal remains, so the clients get an unknown outcome.
                return Err(unavailable("too few replicas responded").into());
            }
            if let Some(proposed) = batch.proposed.take().filter(|_| is_decided) {
                leader.keep_ballot();
                return Ok(proposed.replies);
            }
            // The proposal was not decided, so the batch must run again. If the slot has moved away, another node must run it.
            batch.cancel_commit();
            if !placement.is_serving {
                return Err(AttemptError::Retry.into());
            }
        }
        // Wait for any `FLUSHDB` in progress on these keys, because it would force the batch to run again.
        let flush_version = self.quorum.replica.flushes.wait_for_announced(batch.keys()).await;
        let mut run = match self.compute_writes(&mut leader, batch, locks).await {
            Err(blocked @ BallotError::Blocked(_)) => {
                leader.keep_ballot();
                return Err(blocked);
            }
            run => run?,
        };
        if !run.flushed.is_empty() {
            batch.flush = Some(Box::new(Box::pin(self.announce_flush(&mut run, leader.actor(), locks)).await?));
        }
        if run.written.is_empty() && run.receipts.is_empty() {
            leader.keep_ballot();
            // Reads in several slots are consistent only if no flush lies between them.
            if !locks.is_empty() && run.copies.is_flushed_since(flush_version) {
                return Err(BallotError::Flushed);
            }
            if batch.flush.is_some() {
                batch.begin_commit(&run.replies)?;
            }
            return Ok(run.replies);
        }
        self.commit(leader, batch, locks, run, flush_version).await
    }

    /// Has the other slots store their intents, and then decides the batch's writes in the home slot. Any error ends the ballot.
    /// That aborts the intents, because they can commit only in this ballot.
    async fn commit(
        &self,
        leader: Leader<'_>,
        batch: &mut Batch,
        locks: &mut Locks<'_>,
        mut run: Run,
        flush_version: FlushVersion,
    ) -> Result<Vec<Reply>, BallotError> {
        let ballot = leader.ballot();
        let required_acks = batch.requests[0].transaction.required_acks;
        // A batch that stores only receipts has already confirmed its reads, and needs no intents.
        let has_intents = !locks.is_empty() && !run.written.is_empty();
        let condition = if has_intents { Some(run.write_commit_record(ballot)?) } else { None };
        let Run { copies, local_hashes, written, newest_timestamp, replies, receipts, .. } = run;
        // Advance the clock past these writes, so that any `FLUSHDB` that arrives from now on has a later timestamp.
        newest_timestamp.into_iter().for_each(|newest| self.quorum.replica.clock.observe(newest));
        // The writes may have been computed from keys that a flush has removed meanwhile. The batch then runs again.
        if copies.is_flushed_since(flush_version) {
            return Err(BallotError::Flushed);
        }
        let mut objects = std::mem::take(&mut *copies.objects.lock());
        let objects = written.iter().filter_map(|key| objects.remove_entry(key));
        let (home_writes, other_writes): (SmallVec<_, 1>, SmallVec<_, 1>) =
            objects.partition(|(key, _)| slot(key) == copies.home);
        // Copy the key: the leader retains the keys of its last batch, and a slice would retain the whole request.
        let to_item =
            |(key, object): (Bytes, Object)| Item { key: Bytes::copy_from_slice(&key), object: object.encode() };
        match condition {
            // Intents that are aborted cost more than those that commit.
            Some(_) if batch.is_withdrawn(&replies) => return Err(BallotError::Abandoned),
            Some(condition) => {
                let prepared = Box::pin(locks.prepare(
                    other_writes.into_iter().map(to_item).collect(),
                    condition,
                    required_acks,
                ));
                prepared.await.map_err(BallotError::Blocked)?;
            }
            None if other_writes.is_empty() => {}
            None => return Err(RequestError::Invalid(Invariant::WrittenSlotsAreLocked.fail().to_string()).into()),
        }
        batch.begin_commit(&replies)?;
        // An announced flush blocks reads of the other keys, and the commit record suffices to find the outcome.
        let is_evidence = |key: &Bytes| batch.flush.is_none() || condition.is_none() || is_commit_record(key);
        let written = home_writes.iter().filter(|(key, _)| is_evidence(key));
        let written = written.map(|(key, object)| (key.clone(), object.counter_of(ballot.actor))).collect();
        let required_acks = leader.acks_above_quorum(required_acks);
        batch.proposed =
            Some(PendingProposal { ballot, written, replies, needs_more_than_quorum: required_acks.is_some() });
        // `locks.outcome` is what the leaders of the other slots will be told.
        locks.outcome = Outcome::Unknown;
        // A count of 0 acknowledgements means that a quorum is enough.
        let items = home_writes.into_iter().map(to_item).collect();
        let decided = leader.decide(items, receipts, local_hashes, required_acks.unwrap_or(0)).await;
        if let Err(BallotError::DiskFull { is_accepted: false, .. }) = decided {
            // No replica has accepted the proposal, so it will never be decided.
            batch.proposed = None;
        }
        decided?;
        locks.outcome = Outcome::Committed;
        Ok(batch.proposed.take().map(|proposed| proposed.replies).unwrap_or_default())
    }

    /// Runs a batch on the local copies if that is safe and saves a round trip. Otherwise reads its keys from a quorum first.
    async fn compute_writes(
        &self,
        leader: &mut Leader<'_>,
        batch: &mut Batch,
        locks: &mut Locks<'_>,
    ) -> Result<Run, BallotError> {
        let may_use_local_copies = !batch.needs_quorum_read
            && leader.may_use_local_copies()
            && leader.acks_above_quorum(batch.requests[0].transaction.required_acks).is_none()
            && batch.requests.iter().all(|request| request.other_slots.is_empty());
        let mut run = None;
        if may_use_local_copies {
            run = match self.run_all(leader, batch, locks, ReadFrom::LocalCopies).await {
                // A read-only batch makes no proposal, so no other replica would compare the copies. Compare them with a quorum
                // read.
                Ok(run) if run.written.is_empty() && !run.is_confirmed_by_quorum(leader).await? => None,
                Err(BallotError::CopiesDiffer | BallotError::ValueExpired) => None,
                outcome => Some(outcome?),
            };
        }
        let run = match run {
            Some(run) => run,
            None => self.run_all(leader, batch, locks, ReadFrom::Quorum).await?,
        };
        // Check that no slot has changed its ballot, which proves that all slots were still locked after the last read. A batch that
        // writes needs no such check, because storing an intent fails if the slot has changed its ballot.
        if run.written.is_empty() && !locks.is_empty() {
            let (home_check, others_check) =
                Box::pin(futures::future::join(leader.confirm_ballot(), locks.confirm_ballots())).await;
            home_check.and(others_check.map_err(BallotError::Blocked))?;
        }
        Ok(run)
    }

    /// Runs the transactions sequentially. Each sees the writes of the previous ones.
    async fn run_all(
        &self,
        leader: &mut Leader<'_>,
        batch: &mut Batch,
        locks: &mut Locks<'_>,
        from: ReadFrom,
    ) -> Result<Run, BallotError> {
        let wall = &self.quorum.replica.clock.wall;
        let corrections = wall.corrections();
        let mut run = Run::new(self.quorum.replica.clone(), locks.home(), from);
        locks.read_bytes = 0;
        // Unlike `collect`, this does not first sort the keys in a vector.
        let mut keys = BTreeSet::new();
        keys.extend(batch.keys().cloned());
        run.read(leader, locks, keys).await?;
        // If this node was suspended, its clock may be wrong. A vote on the time starts only when the peers
        // reconnect, which may be for the reads above. The clock is therefore checked after the reads.
        if wall.was_wrong(corrections).await {
            return Err(AttemptError::Retry.into());
        }
        let started = Instant::now();
        let needs_more_than_quorum =
            leader.acks_above_quorum(batch.requests[0].transaction.required_acks).is_some();
        let batch_length = batch.requests.len();
        for request in &mut batch.requests {
            let known =
                reply_without_executing(request, &leader.receipts(), &run.receipts, needs_more_than_quorum);
            let reply = match known {
                Some(reply) => reply,
                None => {
                    let since = Instant::now();
                    let bytes_before = locks.read_bytes;
                    let mut execution = Execution { leader, locks, run: &mut run, batch_length };
                    let reply = self.run_one(&mut execution, request).await;
                    if locks.read_bytes > bytes_before + LARGE_READ_BYTES {
                        request.large_read_time += since.elapsed();
                    }
                    reply?
                }
            };
            run.bytes += reply.as_ref().map_or(0, Bytes::len);
            run.replies.push(reply);
            let time_max = if locks.is_empty() { BATCH_TIME_MAX } else { LOCKED_TIME_MAX };
            if run.bytes > BATCH_BYTES_MAX || locks.len() > OTHER_SLOTS_MAX || started.elapsed() > time_max {
                // If another leader has taken over meanwhile, stop here. A proposal would fail, and this node
                // would have to preempt the new leader to learn the proposal's outcome.
                if leader.is_preempted()? {
                    return Err(BallotError::Preempted);
                }
                break;
            }
        }
        Ok(run)
    }

    /// Runs a transaction. Whenever it accesses keys that have not been read yet, reads those keys and reruns it.
    async fn run_one(
        &self,
        execution: &mut Execution<'_, '_, '_>,
        request: &mut QueuedTransaction,
    ) -> Result<Reply, BallotError> {
        let actor = execution.leader.actor();
        let mut discovery = None;
        loop {
            let run = &mut *execution.run;
            let outcome = match &request.transaction.body {
                Body::Change(change) => {
                    let timestamp_mode = request.transaction.timestamp_mode;
                    match self.run_change(run, &request.keys[0], change, actor, timestamp_mode) {
                        Ok(outcome) => outcome,
                        Err(error) => return Ok(Err(error.into())),
                    }
                }
                Body::Program(program) => {
                    let program = program.clone();
                    let is_rerun = discovery.is_some();
                    match self.run_program(execution, request, &program, is_rerun).await? {
                        Ok(outcome) => outcome,
                        Err(error) => return Ok(Err(error.into())),
                    }
                }
            };
            let missing = match outcome {
                ProgramOutcome::Done { reply, writes, flushed } => {
                    if !flushed.is_empty() {
                        execution.check_may_flush(request)?;
                    }
                    let completed = execution.run.complete(&request.transaction.delivery, reply, writes, flushed);
                    return Ok(completed.map_err(Into::into));
                }
                ProgramOutcome::NeedsKeys(missing) => missing,
            };
            let discovery = discovery.get_or_insert_with(|| Discovery::new(self, request));
            match Box::pin(discovery.prepare_rerun(execution, request, missing)).await {
                Ok(()) => {}
                Err(DiscoveryError::Transaction(error)) => return Ok(Err(error.into())),
                Err(DiscoveryError::Batch(error)) => return Err(error),
            }
        }
    }

    /// Runs a program, first on the runtime thread. The program is rerun on another thread if it takes too long,
    /// or if it needs a page whose read could block on the disk. (Programs read the pages of large collections on
    /// demand.)
    ///
    /// Returns the inner error if a rerun needs a thread, and none is free in time. `is_rerun` means that the transaction has
    /// discovered keys. It has then done part of its work, and may use all its remaining time.
    async fn run_program(
        &self,
        Execution { leader, locks, run, .. }: &mut Execution<'_, '_, '_>,
        request: &mut QueuedTransaction,
        program: &Bytes,
        is_rerun: bool,
    ) -> Result<Result<ProgramOutcome, RequestError>, BallotError> {
        let actor = leader.actor();
        let replica = &self.quorum.replica;
        let copies = &run.copies;
        let queued_ms = replica.clock.now_ms();
        // Read the time after each wait, or else the wait would shorten the expiry times that the program sets.
        let mut current_snapshot = || {
            let write_context =
                replica.timestamper.transaction_write_context(actor, &mut run.clock, run.newest_timestamp);
            // A value may have expired during the wait. A plain write may have replaced that value before it
            // expired, so the batch must read the key again.
            if write_context.now_ms > queued_ms && copies.has_plain_expiry_between(queued_ms, write_context.now_ms)
            {
                return Err(BallotError::ValueExpired);
            }
            Ok(Snapshot { objects: copies.clone(), slot: Some(copies.home), write_context })
        };
        copies.begin_program(DiskReads::NonBlocking);
        let work = match self.programs.run_if_short(program, &mut current_snapshot).await? {
            _ if copies.has_skipped_pages() => Work::Transaction,
            Some(outcome) => return Ok(Ok(outcome)),
            None => self.programs.kind_of_long(program),
        };
        let deadline = request.full_deadline();
        let latest_start = if is_rerun { deadline } else { self.programs.latest_start(deadline) };
        let thread = match self.programs.wait_for_thread(work, latest_start).await {
            Ok(thread) => thread,
            Err(error) => return Ok(Err(error)),
        };
        // Unlike a script, commands on many elements have no time limit that fits into the request timeout.
        if work == Work::LongCommands {
            request.is_large = true;
            locks.make_large();
        }
        let snapshot = current_snapshot()?;
        copies.begin_program(DiskReads::Blocking);
        Ok(Ok(self.programs.run_on_thread(thread, program, snapshot).await))
    }

    /// Applies a change. `dynamo::object::change` defines the effect of each kind of change on an object.
    fn run_change(
        &self,
        run: &mut Run,
        key: &Bytes,
        change: &Change,
        actor: Actor,
        timestamp_mode: TimestampMode,
    ) -> Result<ProgramOutcome, ReplicaError> {
        let before = run.copies.get(key).unwrap_or_default();
        // The write may be backdated as far as `earliest`, so that it loses to a concurrent plain write that it has not seen.
        let earliest = run.copies.earliest_timestamp(key);
        let changed = self.quorum.replica.timestamper.change_in_transaction(
            (key, &before),
            change,
            actor,
            &mut run.clock,
            timestamp_mode,
            earliest,
        );
        let (after, outcome) = changed?;
        let writes = after.map(|after| (key.clone(), after)).into_iter().collect();
        Ok(ProgramOutcome::done(outcome.encode(), writes))
    }
}

impl Batch {
    pub(super) fn new(requests: Vec<QueuedTransaction>, deadline: Instant) -> Self {
        Self { requests, deadline, needs_quorum_read: false, proposed: None, flush: None, preemptions: 0 }
    }

    fn keys(&self) -> impl Iterator<Item = &Bytes> + Clone {
        self.requests.iter().flat_map(|request| &request.keys)
    }

    /// Whether a transaction that has executed, with one of these replies, has been withdrawn since.
    fn is_withdrawn(&self, replies: &[Reply]) -> bool {
        self.requests.iter().zip(replies).any(|(request, reply)| reply.is_ok() && request.ticket.is_withdrawn())
    }

    /// Prevents the withdrawal of the transactions that have executed. Fails if one of them must not commit any more.
    fn begin_commit(&self, replies: &[Reply]) -> Result<(), BallotError> {
        if self.flush.as_ref().is_some_and(|flush| Instant::now() > flush.commit_by) {
            return Err(BallotError::Flushed);
        }
        let mut executed = self.requests.iter().zip(replies).filter(|(_, reply)| reply.is_ok());
        // This node may have been paused since the transactions executed.
        match executed.all(|(request, _)| !is_abandoned(request) && request.ticket.try_commit()) {
            true => Ok(()),
            false => Err(BallotError::Abandoned),
        }
    }

    /// Records that no proposal of the batch can be decided.
    pub(super) fn cancel_commit(&mut self) {
        self.flush = None;
        self.requests.iter().for_each(|request| request.ticket.cancel_commit());
    }

    /// Whether the batch may have been decided despite a failure, and the next ballot can find out.
    pub(super) fn may_be_decided(&self) -> bool {
        self.proposed.as_ref().is_some_and(|proposed| !proposed.needs_more_than_quorum)
    }
}

impl PendingProposal {
    /// Whether the objects from a quorum read include this proposal's writes. Later writes cannot hide the answer, because they
    /// never decrease an actor's progress in an object. A batch without writes counts as undecided: running it again finds any
    /// receipts that it has stored.
    fn is_included_in(&self, objects: &[(Bytes, Object)]) -> bool {
        let includes = |(key, object): &(Bytes, Object)| {
            let index = self.written.binary_search_by_key(&key, |(written, _)| written).ok();
            index.is_none_or(|index| object.counter_of(self.ballot.actor) >= self.written[index].1)
        };
        !self.written.is_empty() && objects.iter().all(includes)
    }
}
