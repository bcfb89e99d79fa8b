//! The correctness checks for a history. Every transaction and every plain write adds its ID to the keys that it writes, so the
//! content of a key shows which writes a reader has seen.

use dynamo::transaction::BatchId;
use std::collections::{BTreeMap, BTreeSet};

pub const KEYS: usize = 3;

/// The write IDs that were read from each key.
pub type Reads = BTreeMap<usize, BTreeSet<WriteId>>;

/// Identifies a write: a transaction or a plain write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteId {
    Transaction(u32),
    Plain(u32),
}

#[derive(Clone, Debug)]
pub struct Transaction {
    pub id: u32,
    pub keys: Vec<usize>,
    pub writes: Vec<usize>,
    /// Plain writes acknowledged before it was sent, with their keys.
    pub seen: BTreeMap<u32, usize>,
    /// Number of transactions decided before this one was sent.
    pub after: usize,
}

#[derive(Clone, Debug, Default)]
pub struct Counts {
    pub answered: u32,
    pub read_only: u32,
    /// Number of batches of lost ballots that turned out to be decided. `run_again` counts those that no longer can be.
    pub found_decided: u32,
    pub run_again: u32,
    pub taken_over: u32,
    pub plain_reads: u32,
    pub flips: u32,
    pub from_local_copies: u32,
}

impl Counts {
    pub fn add(&mut self, other: &Self) {
        self.answered += other.answered;
        self.read_only += other.read_only;
        self.found_decided += other.found_decided;
        self.run_again += other.run_again;
        self.taken_over += other.taken_over;
        self.plain_reads += other.plain_reads;
        self.flips += other.flips;
        self.from_local_copies += other.from_local_copies;
    }
}

#[derive(Default)]
pub struct Check {
    /// Every newly proposed batch, with its transaction and that transaction's reads.
    pub proposed: BTreeMap<BatchId, (Transaction, Reads)>,
    /// The decided transactions and the keys that they wrote, in decision order.
    pub order: Vec<(u32, Vec<usize>)>,
    decided: BTreeMap<u32, BatchId>,
    /// The transactions whose effects all future plain reads must see.
    pub known: BTreeSet<u32>,
    pub acknowledged: BTreeMap<u32, usize>,
    pub counts: Counts,
}

impl Check {
    fn writers(&self, key: usize, decided: usize) -> BTreeSet<WriteId> {
        let order = self.order[..decided].iter().filter(|(_, writes)| writes.contains(&key));
        order.map(|(id, _)| WriteId::Transaction(*id)).collect()
    }

    pub fn decided(&mut self, id: BatchId) -> Result<(), String> {
        let Some((transaction, reads)) = self.proposed.get(&id) else { return Ok(()) };
        match self.decided.get(&transaction.id) {
            Some(before) if *before != id => {
                return Err(format!("transaction {} was executed twice", transaction.id));
            }
            Some(_) => return Ok(()),
            None => {}
        }
        for (&key, read) in reads {
            let (read, expected) = (transactions(read), self.writers(key, self.order.len()));
            if read != expected {
                return Err(format!("{transaction:?} read {read:?} of key {key}, not {expected:?}"));
            }
        }
        self.decided.insert(transaction.id, id);
        self.order.push((transaction.id, transaction.writes.clone()));
        Ok(())
    }

    pub fn answered(&mut self, transaction: &Transaction, reads: &Reads) -> Result<(), String> {
        for (plain, key) in &transaction.seen {
            if reads.get(key).is_some_and(|read| !read.contains(&WriteId::Plain(*plain))) {
                return Err(format!("{transaction:?} has not seen the plain write {plain}"));
            }
        }
        if !transaction.writes.is_empty() {
            self.counts.answered += 1;
            self.known.insert(transaction.id);
            return Ok(());
        }
        self.counts.read_only += 1;
        let fits = |decided| reads.iter().all(|(&key, read)| transactions(read) == self.writers(key, decided));
        match (transaction.after..=self.order.len()).any(fits) {
            true => Ok(()),
            false => Err(format!("{transaction:?} read {reads:?}, which is not a state in the decided order")),
        }
    }

    /// Checks a plain read. `local_copy` has the transactions that had to be visible when the read started.
    pub fn plain_read(
        &mut self,
        key: usize,
        read: &BTreeSet<WriteId>,
        known: &BTreeSet<u32>,
    ) -> Result<(), String> {
        self.counts.plain_reads += 1;
        for name in transactions(read) {
            let WriteId::Transaction(id) = name else { continue };
            if !self.decided.contains_key(&id) {
                return Err(format!("a plain read has seen transaction {id}, which is not decided"));
            }
            self.known.insert(id);
        }
        let missed = self.order.iter().find(|(id, writes)| {
            known.contains(id) && writes.contains(&key) && !read.contains(&WriteId::Transaction(*id))
        });
        missed.map_or(Ok(()), |(id, _)| Err(format!("a plain read of key {key} has missed transaction {id}")))
    }
}

fn transactions(read: &BTreeSet<WriteId>) -> BTreeSet<WriteId> {
    read.iter().filter(|name| matches!(name, WriteId::Transaction(_))).copied().collect()
}
