//! The deliberate bugs that can be enabled, and the guarantee that each violates.

use crate::scripted::ScriptedScenario;

/// A deliberate bug.
#[derive(Clone, Copy, Debug)]
pub struct Bug {
    /// Its name in the code.
    pub name: &'static str,
    /// The guarantee that it violates.
    pub guarantee: &'static str,
    /// The scripted scenario that finds it, if random faults are unlikely to.
    pub scripted: Option<ScriptedScenario>,
}

impl Bug {
    /// Returns the seeds whose runs check the violated guarantee, in ascending order.
    pub fn seeds(self) -> impl Iterator<Item = u64> {
        let (modulus, remainders): (u64, &[u64]) = match self.guarantee {
            _ if self.scripted.is_some() => (1, &[0]),
            NOT_UNDONE => (16, &[3, 4, 5, 7, 11, 12, 15]),
            LINEARIZABLE => (16, &[4, 5, 12]),
            NOT_UNDONE_AT_LEVEL_4 => (16, &[15]),
            ATOMIC => (16, &[13]),
            LEASE_READS => (8, &[3]),
            BOUNDED_METADATA => (16, &[7]),
            _ => (1, &[0]),
        };
        (1..).filter(move |seed| remainders.contains(&(seed % modulus)))
    }

    const fn found_by(self, scripted: ScriptedScenario) -> Self {
        Self { scripted: Some(scripted), ..self }
    }
}

const fn bug(name: &'static str, guarantee: &'static str) -> Bug {
    Bug { name, guarantee, scripted: None }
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
const NOT_UNDONE: &str = "an acknowledged write is not undone";
const LINEARIZABLE: &str = "with one faulty node, a key is linearizable";
const NOT_UNDONE_AT_LEVEL_4: &str = "at data level 4, an acknowledged write is not undone";
const LEASE_READS: &str = "a lease read misses no acknowledged write";
const BOUNDED_METADATA: &str = "a key's metadata is bounded";
const CLOCKS: &str = "a wrong clock does not advance other clocks";

/// All deliberate bugs.
pub const BUGS: &[Bug] = &[
    bug("ack-before-sync", DURABLE),
    bug("disk-without-sync", DURABLE),
    bug("disk-without-directory-sync", DURABLE),
    bug("quorum-counts-a-node-twice", DURABLE),
    bug("hint-counted-before-sync", DURABLE),
    bug("failed-commit-acknowledged", DURABLE),
    bug("strict-ignored-by-writes", STRICT_READS),
    bug("strict-ignored-by-reads", STRICT_READS),
    bug("read-quorum-of-1", STRICT_READS),
    bug("quorums-of-another-list-length", STRICT_READS),
    bug("digest-not-compared", STRICT_READS),
    bug("stale-epoch-accepted", STRICT_READS),
    bug("ring-not-persisted", STRICT_READS),
    bug("second-list-ignored", STAYS_DURABLE).found_by(ScriptedScenario::WriteDuringCopy),
    bug("pull-skips-last-page", STAYS_DURABLE).found_by(ScriptedScenario::StaleReplica),
    bug("synced-after-too-few", STAYS_DURABLE).found_by(ScriptedScenario::StaleReplica),
    bug("synced-before-sync", STAYS_DURABLE).found_by(ScriptedScenario::FailedCommitDuringCopy),
    bug("new-list-served-early", STAYS_DURABLE).found_by(ScriptedScenario::StaleReplica),
    bug("old-list-dropped-early", STAYS_DURABLE).found_by(ScriptedScenario::SilentOldList),
    bug("leftovers-ignore-second-list", STAYS_DURABLE).found_by(ScriptedScenario::RetiringList),
    bug("leftovers-dropped-unhanded", STAYS_DURABLE).found_by(ScriptedScenario::StrayCopies),
    bug("difference-not-noted", REPLICAS_CONVERGE),
    bug("hint-dropped-on-ring-change", STAYS_DURABLE),
    bug("hint-dropped-unacknowledged", STAYS_DURABLE),
    bug("given-up-data-used", NO_RESURRECTION).found_by(ScriptedScenario::ReturningVolume),
    bug("given-up-unhanded", STAYS_DURABLE).found_by(ScriptedScenario::StrayCopies),
    bug("collected-unconfirmed", NO_RESURRECTION),
    bug("collected-despite-hints", NO_RESURRECTION),
    bug("collected-unsettled", NO_RESURRECTION),
    bug("merge-drops-sibling", SIBLINGS),
    bug("dot-reuse-after-crash", SIBLINGS).found_by(ScriptedScenario::WriteLostByCoordinator),
    bug("dot-reuse-after-collection", SIBLINGS).found_by(ScriptedScenario::OldContext),
    bug("dot-reuse-after-volume-loss", SIBLINGS),
    bug("increments-added-up", UPDATES_APPLY_ONCE),
    bug("increment-sent-again", UPDATES_APPLY_ONCE),
    bug("transaction-without-quorum", TRANSACTIONS),
    bug("no-lock", ATOMIC),
    bug("lock-by-name", ATOMIC).found_by(ScriptedScenario::LostLock),
    bug("lock-for-ever", ATOMIC),
    bug("always-waits", ATOMIC).found_by(ScriptedScenario::OppositeHomes),
    bug("home-lock-kept", ATOMIC).found_by(ScriptedScenario::OppositeHomes),
    bug("guess-kept", ATOMIC).found_by(ScriptedScenario::StaleGuess),
    bug("read-slots-unprepared", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("readers-pass", ATOMIC).found_by(ScriptedScenario::LeaderWithoutIntent),
    bug("lease-kept", ATOMIC).found_by(ScriptedScenario::LeaderWithoutIntent),
    bug("commit-early", ATOMIC),
    bug("rerun-unchecked", ATOMIC).found_by(ScriptedScenario::UnacknowledgedCommit),
    bug("read-only-unconfirmed", ATOMIC).found_by(ScriptedScenario::LostLock),
    bug("home-ballot-kept", ATOMIC).found_by(ScriptedScenario::AbortedIntent),
    bug("abort-in-same-ballot", ATOMIC).found_by(ScriptedScenario::AbortedIntent),
    bug("abort-keeps-id", ATOMIC).found_by(ScriptedScenario::AbortedIntent),
    bug("takeover-commits", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("takeover-aborts", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("asks-under-lock", ATOMIC).found_by(ScriptedScenario::MutualDoubt),
    bug("home-unfenced", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("outcome-from-own-copy", ATOMIC).found_by(ScriptedScenario::LostCommit),
    bug("home-resolves-first", ATOMIC).found_by(ScriptedScenario::MutualDoubt),
    bug("intent-not-proposed-again", ATOMIC).found_by(ScriptedScenario::MutualDoubt),
    bug("forgotten-early", ATOMIC).found_by(ScriptedScenario::OldIntent),
    bug("read-once", ATOMIC),
    bug("cut-unpaused", CONSISTENT_BACKUP).found_by(ScriptedScenario::BackupCut),
    bug("cut-undrained", CONSISTENT_BACKUP).found_by(ScriptedScenario::BackupCut),
    bug("cut-unchecked", CONSISTENT_BACKUP).found_by(ScriptedScenario::BackupCut),
    bug("clock-jump-accepted", CLOCKS),
    bug("fallbacks-for-live-replicas", LINEARIZABLE),
    bug("transactions-not-backdated", LINEARIZABLE),
    bug("until-ignored", NOT_UNDONE_AT_LEVEL_4),
    bug("dated-ahead-ignored", NOT_UNDONE),
    bug("context-write-sent-again", NOT_UNDONE),
    bug("flushed-value-changed", NOT_UNDONE),
    bug("flush-not-passed-on", NOT_UNDONE),
    bug("dated-after-reading", NOT_UNDONE),
    bug("taken-outlives-flush", NOT_UNDONE_AT_LEVEL_4),
    bug("moved-batch-forgotten", TRANSACTIONS),
    bug("transfer-put-twice", NOT_UNDONE_AT_LEVEL_4),
    bug("transfer-left-half-way", NOT_UNDONE_AT_LEVEL_4),
    bug("readers-ignored", LEASE_READS),
    bug("readers-ignored-by-batches", LEASE_READS),
    bug("lease-not-awaited", LEASE_READS),
    bug("lease-without-gap", LEASE_READS),
    bug("dropped-lease-taken", LEASE_READS),
    bug("undecided-ignored", LEASE_READS),
    bug("told-before-applied", LEASE_READS),
    bug("failed-commits-ignored", LEASE_READS),
    bug("own-failure-forgotten", LEASE_READS),
    bug("serves-at-once", LEASE_READS),
    bug("epoch-told-at-once", LEASE_READS),
    bug("actor-for-each-write", BOUNDED_METADATA),
    bug("notes-kept", BOUNDED_METADATA),
];
