//! The deliberate bugs that test the simulation's checkers, and the guarantee that each bug violates.
//!
//! A bug's name says what the code does wrong when the bug is enabled. `planted.toml` has that code, except for the bugs of the
//! simulator's own disks and operator.
//!
//! Terms in the names:
//!
//! * A *list* is the preference list of a partition (a range of hash slots). A moving partition also has a second, *pending* list.
//! * *Leftovers* are data of partitions that have moved away.

use crate::scripted::ScriptedScenario;

/// Returns whether `ANNULUS_PLANTED` enables this bug of the simulator itself.
#[must_use]
pub fn is_enabled(bug: &str) -> bool {
    std::env::var("ANNULUS_PLANTED").is_ok_and(|enabled| enabled == bug)
}

/// A deliberate bug.
#[derive(Clone, Copy, Debug)]
pub struct Bug {
    /// The name that enables it.
    pub name: &'static str,
    /// The guarantee that it violates.
    pub guarantee: &'static str,
    /// A fixed sequence of requests and faults that triggers the bug. `None` if random faults are likely to trigger it.
    pub scripted: Option<ScriptedScenario>,
    /// The seed at which the search for the bug starts. For a rare bug, this is a seed that is known to find it.
    /// That saves time, until a code change alters the history that the seed produces.
    first_seed: u64,
}

impl Bug {
    /// Returns the seeds whose runs check the violated guarantee, in ascending order.
    pub fn seeds(self) -> impl Iterator<Item = u64> {
        // `seed % 16` selects the workload, faults and checks of a run (see `Scenario::apply_focus`). `(1, &[0])` matches every seed.
        let (modulus, remainders): (u64, &[u64]) = match self.guarantee {
            _ if self.scripted.is_some() => (1, &[0]),
            NOT_UNDONE => (16, &[3, 4, 5, 7, 11, 12, 15]),
            LINEARIZABLE => (16, &[4, 5, 12]),
            ATOMIC => (16, &[13]),
            LEASE_READS => (8, &[3]),
            // These seeds have skewed clocks, which the nodes do not correct.
            CLOCKS => (24, &[1]),
            NO_GAP => (16, &[6, 9, 11]),
            BOUNDED_METADATA => (16, &[7]),
            _ => (1, &[0]),
        };
        (self.first_seed..).filter(move |seed| remainders.contains(&(seed % modulus)))
    }

    const fn found_by(self, scripted: ScriptedScenario) -> Self {
        Self { scripted: Some(scripted), ..self }
    }

    const fn starting_at(self, first_seed: u64) -> Self {
        Self { first_seed, ..self }
    }
}

const fn bug(name: &'static str, guarantee: &'static str) -> Bug {
    Bug { name, guarantee, scripted: None, first_seed: 1 }
}

const DURABLE: &str = "an acknowledged write is on w disks";
const STAYS_DURABLE: &str = "an acknowledged write stays durable";
const REPLICAS_CONVERGE: &str = "replicas converge without reads";
const STRICT_READS: &str = "r + w > n: a strict read sees strict writes";
const SIBLINGS: &str = "siblings are exactly the concurrent writes";
const NO_RESURRECTION: &str = "deleted keys stay deleted";
const UPDATES_APPLY_ONCE: &str = "increments apply once, and adds persist";
const TRANSACTIONS: &str = "transactions are atomic, ordered and run once";
const ATOMIC: &str = "transactions over several slots are atomic";
const CONSISTENT_BACKUP: &str = "a backup has whole transactions";
const RECOVERY_POINTS: &str = "recovery points are complete and consistent";
const NOT_UNDONE: &str = "an acknowledged write is not undone";
const LINEARIZABLE: &str = "with one faulty node, a key is linearizable";
const LEASE_READS: &str = "a lease read misses no acknowledged write";
const BOUNDED_METADATA: &str = "a key's metadata is bounded";
const EXPIRY: &str = "a key expires when it is due, and not before";
const NO_GAP: &str = "a connected subscriber gets every message";
const UNDISTURBED: &str = "a crash without debts disconnects nobody";
const ERRORS: &str = "an error says whether anything was written";
const CLOCKS: &str = "a wrong clock does not advance other clocks";

/// The deliberate bugs that the simulation must find. `planted.txt` lists the others.
pub const BUGS: &[Bug] = &[
    bug("crash-of-publisher-ignored", NO_GAP),
    bug("debt-not-stated", NO_GAP).found_by(ScriptedScenario::CrashOfPublisher),
    bug("witnesses-not-asked", UNDISTURBED).found_by(ScriptedScenario::CrashOfPublisher),
    bug("partial-write-not-reported", ERRORS).found_by(ScriptedScenario::PartialWrites),
    bug("ack-before-sync", DURABLE),
    bug("disk-without-sync", DURABLE),
    bug("disk-without-directory-sync", DURABLE),
    bug("quorum-counts-a-node-twice", DURABLE),
    bug("hint-counted-before-sync", DURABLE).starting_at(38),
    bug("failed-commit-acknowledged", DURABLE),
    bug("strict-ignored-by-writes", STRICT_READS).starting_at(14),
    bug("strict-ignored-by-reads", STRICT_READS).starting_at(38),
    bug("read-quorum-of-1", STRICT_READS),
    bug("digest-not-compared", STRICT_READS),
    bug("ring-not-persisted", STRICT_READS),
    bug("writes-ignore-pending-list", STAYS_DURABLE).found_by(ScriptedScenario::WriteDuringCopy),
    bug("pull-skips-last-page", STAYS_DURABLE).found_by(ScriptedScenario::StaleReplica),
    bug("copied-from-too-few-replicas", STAYS_DURABLE).found_by(ScriptedScenario::StaleReplica),
    bug("copy-reported-before-durable", STAYS_DURABLE).found_by(ScriptedScenario::FailedCommitDuringCopy),
    bug("new-list-served-early", STAYS_DURABLE).found_by(ScriptedScenario::StaleReplica),
    bug("old-list-dropped-early", STAYS_DURABLE).found_by(ScriptedScenario::OldListMissesRingChange),
    bug("leftovers-ignore-pending-list", STAYS_DURABLE).found_by(ScriptedScenario::RetiringList),
    bug("leftovers-dropped-without-handover", STAYS_DURABLE).found_by(ScriptedScenario::StrayCopies),
    bug("difference-not-recorded", REPLICAS_CONVERGE),
    bug("hint-dropped-unacknowledged", STAYS_DURABLE),
    bug("released-volume-reused", NO_RESURRECTION).found_by(ScriptedScenario::ReturningVolume),
    bug("leaving-node-skips-handover", STAYS_DURABLE).found_by(ScriptedScenario::StrayCopies),
    bug("gc-ignores-refusals", NO_RESURRECTION),
    bug("one-clock-decides-expiry", EXPIRY).found_by(ScriptedScenario::ExpiryDuringOutage),
    bug("changed-object-shrunk", EXPIRY).found_by(ScriptedScenario::ExpiryDuringOutage),
    bug("overwrites-not-marked", EXPIRY).found_by(ScriptedScenario::ExpiryDuringOutage),
    bug("context-writes-marked-as-overwrites", SIBLINGS),
    bug("merge-drops-sibling", SIBLINGS),
    bug("put-context-covers-unseen-values", SIBLINGS),
    bug("dot-reuse-after-crash", SIBLINGS).found_by(ScriptedScenario::WriteLostByCoordinator),
    bug("dot-reuse-after-collection", SIBLINGS).found_by(ScriptedScenario::ContextFromBeforeGc),
    bug("dot-reuse-after-volume-loss", SIBLINGS),
    bug("merge-sums-counters", UPDATES_APPLY_ONCE),
    bug("increment-resent", UPDATES_APPLY_ONCE),
    bug("receipt-ignored", UPDATES_APPLY_ONCE),
    bug("receipts-lost-in-takeover", UPDATES_APPLY_ONCE),
    bug("transaction-without-quorum", TRANSACTIONS),
    bug("locks-released-before-prepare", ATOMIC),
    bug("lost-lock-reacquired", ATOMIC).found_by(ScriptedScenario::LostLock),
    bug("lock-outlives-home-node", ATOMIC),
    bug("younger-batch-waits-for-lock", ATOMIC).found_by(ScriptedScenario::OppositeLockOrder),
    bug("home-lock-kept-while-blocked", ATOMIC).found_by(ScriptedScenario::OppositeLockOrder),
    bug("undeclared-key-read-locally", ATOMIC).found_by(ScriptedScenario::StaleUndeclaredKey),
    bug("read-only-slots-not-prepared", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("reads-ignore-intents", ATOMIC).found_by(ScriptedScenario::LeaderWithoutIntent),
    bug("lease-kept-without-intent", ATOMIC).found_by(ScriptedScenario::LeaderWithoutIntent),
    bug("commit-before-all-prepared", ATOMIC),
    bug("decided-batch-executed-again", ATOMIC).found_by(ScriptedScenario::UnacknowledgedCommit),
    bug("read-only-batch-skips-ballot-check", ATOMIC).found_by(ScriptedScenario::LostLock),
    bug("home-keeps-ballot-after-abort", ATOMIC).found_by(ScriptedScenario::AbortedIntent),
    bug("participant-keeps-ballot-after-abort", ATOMIC).found_by(ScriptedScenario::AbortedIntent),
    bug("aborted-intent-id-reused", ATOMIC).found_by(ScriptedScenario::AbortedIntent),
    bug("takeover-assumes-commit", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("takeover-assumes-abort", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("outcome-queried-under-lock", ATOMIC).found_by(ScriptedScenario::MutuallyDependentIntents),
    bug("abort-reported-without-fencing", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("outcome-from-local-copy", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("home-resolves-own-intent-first", ATOMIC).found_by(ScriptedScenario::MutuallyDependentIntents),
    bug("intent-not-proposed-again", ATOMIC).found_by(ScriptedScenario::MutuallyDependentIntents),
    bug("commit-record-pruned-early", ATOMIC).found_by(ScriptedScenario::LongUndecidedIntent),
    bug("lock-free-reads-not-validated", ATOMIC),
    bug("snapshot-without-pausing-intents", CONSISTENT_BACKUP).found_by(ScriptedScenario::CommitsDuringBackup),
    bug("snapshot-without-draining-intents", CONSISTENT_BACKUP).found_by(ScriptedScenario::CommitsDuringBackup),
    bug("snapshot-ignores-interrupted-pause", CONSISTENT_BACKUP).found_by(ScriptedScenario::CommitsDuringBackup),
    bug("archive-base-starts-immediately", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveLostLogs),
    bug("archive-trusts-restarted-log", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveLostLogs),
    bug("archive-ignores-dropped-logs", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveLostLogs),
    bug("archive-ignores-absent-members", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveLostLogs),
    bug("archive-reads-one-replica", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveLostLogs),
    bug("archive-ignores-hints", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveHints),
    bug("archive-departure-not-awaited", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveScaling),
    bug("archive-ignores-departed-members", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveScaling),
    bug("archive-ignores-unseen-members", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveScaling),
    bug("archive-keeps-base-after-gap", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveScaling),
    bug("archive-cut-admits-repairs", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveLateSnapshots),
    bug("archive-cut-admits-skipped-batches", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveLateSnapshots),
    bug("archive-cut-without-hold", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveCausality),
    bug("archive-cut-omits-undecided", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveCausality),
    bug("archive-trusts-expired-hold", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveCausality),
    bug("archive-ignores-cluster-time", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveWrongClock),
    bug("archive-ignores-node-clocks", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveWrongClock),
    bug("archive-skips-absent-keys", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveDeletions),
    bug("archive-restores-flushed-keys", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveDeletions),
    bug("archive-flush-deletes-later-writes", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveDeletions),
    bug("archive-uses-unfinished-base", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveDeletions),
    bug("archive-retention-ignores-base", RECOVERY_POINTS).found_by(ScriptedScenario::ArchiveDeletions),
    bug("clock-jump-accepted", CLOCKS),
    bug("fallbacks-for-live-replicas", LINEARIZABLE),
    bug("transactions-not-backdated", LINEARIZABLE),
    bug("flush-not-propagated", NOT_UNDONE),
    bug("writes-ignore-lease-holders", LEASE_READS),
    bug("lease-revocation-not-awaited", LEASE_READS).starting_at(115),
    bug("actor-for-each-write", BOUNDED_METADATA),
    bug("version-vector-not-pruned", BOUNDED_METADATA),
];
