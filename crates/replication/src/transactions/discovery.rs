//! Reads the keys that a program *discovers*: those that it accesses although its transaction has not declared them.
//!
//! A run that lacks keys continues speculatively, and reports all keys that it would need. The leader reads them together, and runs
//! the program again. That takes few round trips, but each rerun repeats the work of the earlier ones. If reruns find too few keys
//! for their cost, as in a linked list, the leader starts a [waiting run](super::waiting_run) instead. That run is stopped once it
//! has cost about as much as a rerun, because the remaining keys may be independent. The total work is linear in the number of keys.
//!
//! The reruns of a large transaction may take long although it has few keys, as with thousands of commands on a few collections. If
//! they take longer than reading their keys one at a time, a waiting run finds all remaining keys.
//!
//! Other transactions wait for the slots that the program has locked, so a program that cannot finish is stopped before they time out.

use super::copies::DiskReads;
use super::error::{BallotError, Blocked};
use super::home::Locks;
use super::leader::Leader;
use super::request::{QueuedTransaction, extra_time, is_long};
use super::run::Run;
use super::{Body, Transactions, slot_is_busy};
use annulus_store::{
    OTHER_SLOTS_MAX, PageKey, READ_SET_BYTES_MAX, RequestError, Snapshot, TRANSACTION_KEYS_MAX,
    read_set_too_large, reads_too_slow, too_many_keys,
};
use bytes::Bytes;
use dynamo::token::slot;
use std::time::Duration;
use tokio::time::Instant;

/// How often the reruns of a program may access each of its keys, on average.
const RERUNS_PER_KEY_MAX: usize = 32;
/// A rerun does not count against the budget if the program lacks only pages, and at least this many. A command
/// reads a large collection in such batches of pages, and a waiting run would repeat the command just as often.
const PAGE_BATCH_MIN: usize = 8;
/// Maximum number of times that a program may need new keys although a waiting run has just read all its keys.
/// This happens if the program's choice of keys depends on the time.
const DIVERGENCES_MAX: u32 = 64;
/// A waiting run may read as many keys as are already known, but at least this many.
const WAITING_KEYS_MIN: usize = 512;
/// For the limit on the keys of a waiting run, a read in another slot counts as this many keys.
const KEYS_PER_ROUND_TRIP: usize = 8;

/// The assumed time of a read in a waiting run.
const ROUND_TRIP: Duration = Duration::from_millis(1);
/// Number of runs of a large transaction that may take longer than a round trip for each key that they find. The upper levels of a
/// collection's tree have few pages, but lead to many.
const COSTLY_RUNS_MAX: u32 = 2;

/// Limits the work that the reruns of a program repeat to a multiple of its number of keys.
#[derive(Default)]
pub(crate) struct RerunBudget {
    repeated_keys: usize,
}

impl RerunBudget {
    /// Accounts for a rerun of a program that has `known_keys` and lacks `missing`. Returns whether it is within the budget.
    pub(crate) fn try_spend(&mut self, known_keys: usize, missing: &[Bytes]) -> bool {
        if missing.len() >= PAGE_BATCH_MIN && missing.iter().all(|key| PageKey::from_stored(key).is_some()) {
            return true;
        }
        let keys = known_keys + missing.len();
        self.repeated_keys += keys;
        self.repeated_keys <= keys * RERUNS_PER_KEY_MAX
    }

    /// Uses up the budget for `known_keys`, so that only keys that later reruns find earn further reruns.
    fn exhaust(&mut self, known_keys: usize) {
        self.repeated_keys = known_keys * RERUNS_PER_KEY_MAX;
    }
}

/// Why a transaction cannot discover more keys.
pub(super) enum DiscoveryError {
    /// The transaction fails, and its batch continues.
    Transaction(RequestError),
    Batch(BallotError),
}

/// The attempt of a batch in which a transaction executes.
pub(super) struct Execution<'a, 'leader, 'locks> {
    pub(super) leader: &'a mut Leader<'leader>,
    pub(super) locks: &'a mut Locks<'locks>,
    pub(super) run: &'a mut Run,
    pub(super) batch_length: usize,
}

/// The progress of a transaction in one attempt, from the first run that lacks keys.
pub(super) struct Discovery<'a> {
    transactions: &'a Transactions,
    started: Instant,
    /// Number of keys that have been read, including the declared ones.
    key_count: usize,
    /// Total size of their values in the home slot.
    home_bytes: usize,
    reruns: RerunBudget,
    /// When the latest run started.
    run_started: Instant,
    costly_runs: u32,
    /// When the transaction first lacked keys, in any attempt.
    first_started: Instant,
    /// Whether a complete waiting run has preceded the latest run.
    has_waited: bool,
}

impl<'a> Discovery<'a> {
    pub(super) fn new(transactions: &'a Transactions, request: &mut QueuedTransaction) -> Self {
        let started = Instant::now();
        Self {
            transactions,
            started,
            key_count: request.keys.len(),
            home_bytes: request.home_bytes,
            reruns: RerunBudget::default(),
            run_started: started,
            costly_runs: 0,
            first_started: *request.discovery.started.get_or_insert(started),
            has_waited: false,
        }
    }

    /// Reads the keys that a run has lacked. If reruns have become too costly, also reads those of a waiting run.
    pub(super) async fn prepare_rerun(
        &mut self,
        execution: &mut Execution<'_, '_, '_>,
        request: &mut QueuedTransaction,
        missing: Vec<Bytes>,
    ) -> Result<(), DiscoveryError> {
        request.discovery.divergences += u32::from(std::mem::take(&mut self.has_waited));
        if request.discovery.divergences > DIVERGENCES_MAX {
            return Err(execution.give_up(keys_keep_changing()));
        }
        let reading_time = ROUND_TRIP.saturating_mul(missing.len().try_into().unwrap_or(u32::MAX));
        self.costly_runs += u32::from(request.is_large && self.run_started.elapsed() > reading_time);
        let is_costly = self.costly_runs > COSTLY_RUNS_MAX;
        let may_rerun = self.reruns.try_spend(self.key_count, &missing) && !is_costly;
        self.read(execution, request, missing).await?;
        if !may_rerun {
            execution.require_own_batch(request)?;
            self.check_waiting_deadline(execution, request)?;
            let keys_max = if is_costly { usize::MAX } else { self.key_count.max(WAITING_KEYS_MIN) };
            self.read_for_waiting_run(execution, request, keys_max).await?;
        }
        self.run_started = Instant::now();
        Ok(())
    }

    /// Starts a waiting run, and reads up to `keys_left` of the keys that it requests. Does nothing if no thread is free.
    async fn read_for_waiting_run(
        &mut self,
        execution: &mut Execution<'_, '_, '_>,
        request: &mut QueuedTransaction,
        mut keys_left: usize,
    ) -> Result<(), DiscoveryError> {
        let Body::Program(program) = &request.transaction.body else { return Ok(()) };
        let Run { copies, clock, newest_timestamp, .. } = &mut *execution.run;
        let timestamper = &self.transactions.quorum.replica.timestamper;
        let write_context =
            timestamper.transaction_write_context(execution.leader.actor(), clock, *newest_timestamp);
        copies.begin_program(DiskReads::Blocking);
        let snapshot = Snapshot { objects: copies.clone(), slot: Some(copies.home), write_context };
        let Some(mut waiting_run) = self.transactions.programs.start_waiting_run(program, snapshot) else {
            return Ok(());
        };
        while keys_left > 0 {
            let Some(missing) = waiting_run.resume().await else {
                self.has_waited = true;
                return Ok(());
            };
            self.check_waiting_deadline(execution, request)?;
            let is_home_read = missing.iter().all(|key| slot(key) == execution.locks.home());
            keys_left = keys_left.saturating_sub(if is_home_read { missing.len() } else { KEYS_PER_ROUND_TRIP });
            let slots_before = request.other_slots.len();
            self.read(execution, request, missing).await?;
            request.discovery.waited_slots += request.other_slots.len() - slots_before;
        }
        waiting_run.stop().await;
        self.reruns.exhaust(self.key_count);
        Ok(())
    }

    /// Reads the first of the `missing` keys, which is certainly needed, and as many of the speculative ones as is reasonable.
    async fn read(
        &mut self,
        execution: &mut Execution<'_, '_, '_>,
        request: &mut QueuedTransaction,
        mut missing: Vec<Bytes>,
    ) -> Result<(), DiscoveryError> {
        let home = execution.locks.home();
        self.check_deadline(execution, request)?;
        check_pages(execution.run, &missing)?;
        missing.iter().take(1).try_for_each(|key| self.transactions.quorum.limits.check_key(key))?;
        self.drop_costly_guesses(home, request, &mut missing).await;
        self.home_bytes_with(home, &missing)?;
        request.other_slots.extend(missing.iter().map(|key| slot(key)).filter(|&slot| slot != home));
        let is_slow = self.started.elapsed() > self.transactions.quorum.limits.request_timeout / 10;
        if is_slow || request.other_slots.len() > OTHER_SLOTS_MAX {
            execution.require_own_batch(request)?;
        }
        match execution.read(&missing).await {
            Err(BallotError::Blocked(Blocked::TooLarge)) if missing.len() > 1 => {
                missing.truncate(1);
                execution.read(&missing).await?;
            }
            Err(BallotError::Blocked(Blocked::Slots { slots, error: Some(_) }))
                if request.try_avoid_slots(&slots, &missing) =>
            {
                return Err(BallotError::Blocked(Blocked::retry(slots)).into());
            }
            read => read?,
        }
        self.home_bytes = self.home_bytes_with(home, &missing)?;
        self.key_count += missing.len();
        Ok(())
    }

    fn check_deadline(
        &self,
        execution: &Execution<'_, '_, '_>,
        request: &QueuedTransaction,
    ) -> Result<(), DiscoveryError> {
        if Instant::now() < deadline(request, request.other_slots.len()) {
            return Ok(());
        }
        Err(self.time_out(execution, reads_too_slow(self.transactions.quorum.limits.request_timeout)))
    }

    /// Fails if the time for waiting runs is over. This deadline is earlier than the one for other reads. The
    /// margin leaves time for the program's last run, and for the transactions that have arrived just after this
    /// one.
    fn check_waiting_deadline(
        &self,
        execution: &Execution<'_, '_, '_>,
        request: &QueuedTransaction,
    ) -> Result<(), DiscoveryError> {
        let slots = request.other_slots.len().saturating_sub(request.discovery.waited_slots);
        if Instant::now() < deadline(request, slots) - self.transactions.quorum.limits.request_timeout / 10 {
            return Ok(());
        }
        Err(self.time_out(execution, too_many_dependent_reads()))
    }

    /// Fails a transaction that has run out of time, normally with `error`. If the transaction has lost much of
    /// its time in the queue, a retry may succeed, so the error says instead that the slot is busy.
    fn time_out(&self, execution: &Execution<'_, '_, '_>, error: RequestError) -> DiscoveryError {
        let was_queued = self.first_started.elapsed() < self.transactions.quorum.limits.request_timeout * 7 / 10;
        execution.give_up(if was_queued { slot_is_busy() } else { error })
    }

    /// Removes the speculative keys in slots where an earlier read has failed, and those that would exceed a limit.
    async fn drop_costly_guesses(&self, home: u16, request: &QueuedTransaction, missing: &mut Vec<Bytes>) {
        let is_unreadable = |key: &mut Bytes| {
            request.failed_slots.contains(&slot(key)) || self.transactions.quorum.limits.check_key(key).is_err()
        };
        missing.extract_if(missing.len().min(1).., is_unreadable).for_each(drop);
        missing.truncate(TRANSACTION_KEYS_MAX.saturating_sub(self.key_count).max(1));
        self.transactions.quorum.replica.data.prefetch(missing.iter().filter(|key| slot(key) == home)).await;
        if self.home_bytes_with(home, missing).is_err() {
            missing.truncate(1);
        }
    }

    /// Returns the size of the transaction's values in the home slot with these further keys, or an error if they exceed a limit.
    fn home_bytes_with(&self, home: u16, keys: &[Bytes]) -> Result<usize, RequestError> {
        if self.key_count + keys.len() > TRANSACTION_KEYS_MAX {
            return Err(too_many_keys());
        }
        let bytes = self.home_bytes + self.transactions.check_home_size(home, keys)?;
        if bytes > READ_SET_BYTES_MAX { Err(read_set_too_large()) } else { Ok(bytes) }
    }
}

impl Execution<'_, '_, '_> {
    async fn read(&mut self, keys: &[Bytes]) -> Result<(), BallotError> {
        self.run.read(self.leader, self.locks, keys.iter().cloned().collect()).await
    }

    /// Ensures that the transaction is alone in its batch. If it is not, marks it to execute alone, and ends the
    /// batch. The other transactions would otherwise wait for this one, and could not be withdrawn if they timed
    /// out.
    pub(super) fn require_own_batch(&self, request: &mut QueuedTransaction) -> Result<(), BallotError> {
        if self.batch_length == 1 {
            return Ok(());
        }
        request.needs_own_batch = true;
        Err(BallotError::Blocked(Blocked::NeedsOwnBatch))
    }

    /// Fails the transaction. If it is alone in its batch, its locks are released without a confirmation of their ballots.
    fn give_up(&self, error: RequestError) -> DiscoveryError {
        if self.batch_length == 1 && !self.locks.is_empty() {
            BallotError::Blocked(Blocked::failed([], error)).into()
        } else {
            error.into()
        }
    }
}

impl From<RequestError> for DiscoveryError {
    fn from(error: RequestError) -> Self {
        Self::Transaction(error)
    }
}

impl From<BallotError> for DiscoveryError {
    fn from(error: BallotError) -> Self {
        Self::Batch(error)
    }
}

/// Returns a time shortly before the client's timeout, given the number of slots that earn extra time.
fn deadline(request: &QueuedTransaction, slots: usize) -> Instant {
    // Only a long batch extends the timeouts of its clients.
    if is_long(request.is_large, slots) {
        request.deadline + extra_time(request.is_large, slots)
    } else {
        request.deadline
    }
}

/// Fails if a program lacks *pages*, the hidden keys of a large collection, that this run of the batch cannot provide.
fn check_pages(run: &Run, missing: &[Bytes]) -> Result<(), DiscoveryError> {
    if run.copies.has_read_too_much() {
        return Err(read_set_too_large().into());
    }
    // A program requests a page of the home slot only if the local copy is missing, or is not the version that the collection
    // refers to.
    if run.local_hashes.is_some() && missing.iter().any(|key| run.copies.is_local_page(key)) {
        return Err(BallotError::CopiesDiffer.into());
    }
    // The program requests a page that was already read, so even a quorum lacks the right version.
    if missing.iter().any(|key| run.copies.objects.lock().contains_key(key)) {
        let reason = String::from("parts of a collection are missing on too many nodes");
        return Err(RequestError::Storage(reason).into());
    }
    Ok(())
}

fn keys_keep_changing() -> RequestError {
    RequestError::Invalid(String::from(
        "the script accesses different keys each time it runs. Nothing was written. Do not derive the names of keys \
         from TIME, os.clock or generated stream IDs; pass them in KEYS. A common hash tag may also help",
    ))
}

fn too_many_dependent_reads() -> RequestError {
    RequestError::Invalid(String::from(
        "the transaction takes too long to find its keys one at a time. Nothing was written. Pass them in KEYS, give them \
         the same hash tag, or process fewer in each call",
    ))
}
