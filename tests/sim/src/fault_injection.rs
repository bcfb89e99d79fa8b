//! The bugs that can be put in, and the promise that each breaks.

/// A bug that can be put in.
#[derive(Clone, Copy, Debug)]
pub struct Bug {
    /// Its name in the code.
    pub name: &'static str,
    /// What it breaks.
    pub promise: &'static str,
}

impl Bug {
    /// The seeds whose runs have checkers for its promise, ascending.
    pub fn seeds(self) -> impl Iterator<Item = u64> {
        let (first, step) = match self.promise {
            ANSWERED => (3, 4),
            ALONE => (3, 8),
            WEIGHS => (7, 16),
            _ => (1, 1),
        };
        (first..).step_by(step)
    }
}

const fn bug(name: &'static str, promise: &'static str) -> Bug {
    Bug { name, promise }
}

const DURABLE: &str = "an acknowledged write is on w disks";
const STAYS: &str = "and stays there through every change";
const EQUAL: &str = "holders become equal without being read";
const STRICT: &str = "r + w > n: a strict read sees strict writes";
const SIBLINGS: &str = "siblings are exactly the concurrent writes";
const DELETED: &str = "what is deleted stays deleted";
const CHANGES: &str = "increments count once, adds stay";
const TRANSACTIONS: &str = "a transaction takes place once, all of it, in one order";
const ANSWERED: &str = "an answered write is not undone";
const ALONE: &str = "a node that reads alone misses no answered write";
const WEIGHS: &str = "what a key weighs beside its value has a bound";
const CLOCKS: &str = "one wrong clock does not take others along";

/// All of them.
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
    bug("second-list-ignored", STAYS),
    bug("pull-skips-last-page", STAYS),
    bug("synced-after-too-few", STAYS),
    bug("synced-before-sync", STAYS),
    bug("new-list-served-early", STAYS),
    bug("old-list-dropped-early", STAYS),
    bug("leftovers-ignore-second-list", STAYS),
    bug("leftovers-dropped-unhanded", STAYS),
    bug("difference-not-noted", EQUAL),
    bug("hint-dropped-on-ring-change", STAYS),
    bug("hint-dropped-unacknowledged", STAYS),
    bug("given-up-data-used", DELETED),
    bug("given-up-unhanded", STAYS),
    bug("collected-unconfirmed", DELETED),
    bug("collected-despite-hints", DELETED),
    bug("collected-unsettled", DELETED),
    bug("merge-drops-sibling", SIBLINGS),
    bug("dot-reuse-after-crash", SIBLINGS),
    bug("dot-reuse-after-collection", SIBLINGS),
    bug("dot-reuse-after-volume-loss", SIBLINGS),
    bug("increments-added-up", CHANGES),
    bug("increment-sent-again", CHANGES),
    bug("transaction-without-quorum", TRANSACTIONS),
    bug("clock-jump-accepted", CLOCKS),
    bug("until-ignored", ANSWERED),
    bug("repeated-at-once", ANSWERED),
    bug("dated-ahead-ignored", ANSWERED),
    bug("context-write-sent-again", ANSWERED),
    bug("flushed-value-changed", ANSWERED),
    bug("flush-not-passed-on", ANSWERED),
    bug("dated-after-reading", ANSWERED),
    bug("taken-outlives-flush", ANSWERED),
    bug("moved-batch-forgotten", TRANSACTIONS),
    bug("transfer-put-twice", ANSWERED),
    bug("transfer-left-half-way", ANSWERED),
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
