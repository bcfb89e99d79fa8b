//! The deliberate bugs that can be enabled, and the guarantee that each violates.

use crate::stories::Story;

/// A deliberate bug.
#[derive(Clone, Copy, Debug)]
pub struct Bug {
    /// Its name in the code.
    pub name: &'static str,
    /// The guarantee that it violates.
    pub promise: &'static str,
    /// The story that finds it, if random faults are unlikely to.
    pub story: Option<Story>,
}

impl Bug {
    /// Returns the seeds whose runs check the violated guarantee, in ascending order.
    pub fn seeds(self) -> impl Iterator<Item = u64> {
        let (modulus, remainders): (u64, &[u64]) = match self.promise {
            _ if self.story.is_some() => (1, &[0]),
            ANSWERED => (16, &[3, 4, 5, 7, 11, 12, 15]),
            LINEARIZABLE => (16, &[4, 5, 12]),
            EARLIER_LEVEL => (16, &[15]),
            ATOMIC => (16, &[13]),
            ALONE => (8, &[3]),
            WEIGHS => (16, &[7]),
            _ => (1, &[0]),
        };
        (1..).filter(move |seed| remainders.contains(&(seed % modulus)))
    }

    const fn found_by(self, story: Story) -> Self {
        Self { story: Some(story), ..self }
    }
}

const fn bug(name: &'static str, promise: &'static str) -> Bug {
    Bug { name, promise, story: None }
}

const DURABLE: &str = "an acknowledged write is on w disks";
const STAYS: &str = "and stays there through every change";
const EQUAL: &str = "holders become equal without being read";
const STRICT: &str = "r + w > n: a strict read sees strict writes";
const SIBLINGS: &str = "siblings are exactly the concurrent writes";
const DELETED: &str = "what is deleted stays deleted";
const CHANGES: &str = "increments count once, adds stay";
const TRANSACTIONS: &str = "a transaction takes place once, all of it, in one order";
const ATOMIC: &str = "transactions over several slots are atomic";
const CUT: &str = "a backup has whole transactions";
const ANSWERED: &str = "an answered write is not undone";
const LINEARIZABLE: &str = "with one faulty node, a key is linearizable";
const EARLIER_LEVEL: &str = "at data level 4, an answered write is not undone";
const ALONE: &str = "a node that reads alone misses no answered write";
const WEIGHS: &str = "what a key weighs beside its value has a bound";
const CLOCKS: &str = "one wrong clock does not take others along";

/// All deliberate bugs.
pub const BUGS: &[Bug] = &[
    bug("ack-before-sync", DURABLE),
    bug("disk-without-sync", DURABLE),
    bug("disk-without-directory-sync", DURABLE),
    bug("quorum-counts-a-node-twice", DURABLE),
    bug("hint-counted-before-sync", DURABLE),
    bug("failed-commit-acknowledged", DURABLE),
    bug("strict-ignored-by-writes", STRICT),
    bug("strict-ignored-by-reads", STRICT),
    bug("read-quorum-of-1", STRICT),
    bug("quorums-of-another-list-length", STRICT),
    bug("digest-not-compared", STRICT),
    bug("stale-epoch-accepted", STRICT),
    bug("ring-not-persisted", STRICT),
    bug("second-list-ignored", STAYS).found_by(Story::WriteDuringCopy),
    bug("pull-skips-last-page", STAYS).found_by(Story::StaleReplica),
    bug("synced-after-too-few", STAYS).found_by(Story::StaleReplica),
    bug("synced-before-sync", STAYS).found_by(Story::FailedCommitDuringCopy),
    bug("new-list-served-early", STAYS).found_by(Story::StaleReplica),
    bug("old-list-dropped-early", STAYS).found_by(Story::SilentOldList),
    bug("leftovers-ignore-second-list", STAYS).found_by(Story::RetiringList),
    bug("leftovers-dropped-unhanded", STAYS).found_by(Story::StrayCopies),
    bug("difference-not-noted", EQUAL),
    bug("hint-dropped-on-ring-change", STAYS),
    bug("hint-dropped-unacknowledged", STAYS),
    bug("given-up-data-used", DELETED).found_by(Story::ReturningVolume),
    bug("given-up-unhanded", STAYS).found_by(Story::StrayCopies),
    bug("collected-unconfirmed", DELETED),
    bug("collected-despite-hints", DELETED),
    bug("collected-unsettled", DELETED),
    bug("merge-drops-sibling", SIBLINGS),
    bug("dot-reuse-after-crash", SIBLINGS).found_by(Story::WriteLostByCoordinator),
    bug("dot-reuse-after-collection", SIBLINGS).found_by(Story::OldContext),
    bug("dot-reuse-after-volume-loss", SIBLINGS),
    bug("increments-added-up", CHANGES),
    bug("increment-sent-again", CHANGES),
    bug("transaction-without-quorum", TRANSACTIONS),
    bug("no-lock", ATOMIC),
    bug("lock-by-name", ATOMIC).found_by(Story::LostLock),
    bug("lock-for-ever", ATOMIC),
    bug("always-waits", ATOMIC).found_by(Story::OppositeHomes),
    bug("home-lock-kept", ATOMIC).found_by(Story::OppositeHomes),
    bug("guess-kept", ATOMIC).found_by(Story::StaleGuess),
    bug("read-slots-unprepared", ATOMIC).found_by(Story::LostCommit),
    bug("readers-pass", ATOMIC).found_by(Story::LeaderWithoutIntent),
    bug("lease-kept", ATOMIC).found_by(Story::LeaderWithoutIntent),
    bug("commit-early", ATOMIC),
    bug("rerun-unchecked", ATOMIC).found_by(Story::UnacknowledgedCommit),
    bug("read-only-unconfirmed", ATOMIC).found_by(Story::LostLock),
    bug("home-ballot-kept", ATOMIC).found_by(Story::AbortedIntent),
    bug("abort-in-same-ballot", ATOMIC).found_by(Story::AbortedIntent),
    bug("abort-keeps-id", ATOMIC).found_by(Story::AbortedIntent),
    bug("takeover-commits", ATOMIC).found_by(Story::LostCommit),
    bug("takeover-aborts", ATOMIC).found_by(Story::LostCommit),
    bug("asks-under-lock", ATOMIC).found_by(Story::MutualDoubt),
    bug("home-unfenced", ATOMIC).found_by(Story::LostCommit),
    bug("outcome-from-own-copy", ATOMIC).found_by(Story::LostCommit),
    bug("home-resolves-first", ATOMIC).found_by(Story::MutualDoubt),
    bug("intent-not-proposed-again", ATOMIC).found_by(Story::MutualDoubt),
    bug("forgotten-early", ATOMIC).found_by(Story::OldIntent),
    bug("read-once", ATOMIC),
    bug("cut-unpaused", CUT).found_by(Story::BackupCut),
    bug("cut-undrained", CUT).found_by(Story::BackupCut),
    bug("cut-unchecked", CUT).found_by(Story::BackupCut),
    bug("clock-jump-accepted", CLOCKS),
    bug("fallbacks-for-live-replicas", LINEARIZABLE),
    bug("transactions-not-backdated", LINEARIZABLE),
    bug("until-ignored", EARLIER_LEVEL),
    bug("dated-ahead-ignored", ANSWERED),
    bug("context-write-sent-again", ANSWERED),
    bug("flushed-value-changed", ANSWERED),
    bug("flush-not-passed-on", ANSWERED),
    bug("dated-after-reading", ANSWERED),
    bug("taken-outlives-flush", EARLIER_LEVEL),
    bug("moved-batch-forgotten", TRANSACTIONS),
    bug("transfer-put-twice", EARLIER_LEVEL),
    bug("transfer-left-half-way", EARLIER_LEVEL),
    bug("readers-ignored", ALONE),
    bug("readers-ignored-by-batches", ALONE),
    bug("lease-not-awaited", ALONE),
    bug("lease-without-gap", ALONE),
    bug("dropped-lease-taken", ALONE),
    bug("undecided-ignored", ALONE),
    bug("told-before-applied", ALONE),
    bug("failed-commits-ignored", ALONE),
    bug("own-failure-forgotten", ALONE),
    bug("serves-at-once", ALONE),
    bug("epoch-told-at-once", ALONE),
    bug("actor-for-each-write", WEIGHS),
    bug("notes-kept", WEIGHS),
];
