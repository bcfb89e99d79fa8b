//! The correctness checks for a simulated history of one hash slot. Every transaction and every plain write adds its ID to the
//! keys that it writes, so the content of a key shows which writes a reader has seen.
//!
//! A leader proposes each writing transaction in its own Paxos *batch*. The batch is *decided* once a quorum has accepted it.

use dynamo::transaction::BatchId;
use std::collections::{BTreeMap, BTreeSet};

/// Number of keys. A key is identified by its index.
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
    /// The keys that it reads.
    pub keys: Vec<usize>,
    /// The subset of `keys` that it writes.
    pub writes: Vec<usize>,
    /// The ID and the key of each plain write that was acknowledged before this transaction was sent.
    pub earlier_plain_writes: BTreeMap<u32, usize>,
    /// Number of transactions decided before this one was sent.
    pub earlier_decisions: usize,
}

/// How often each case has occurred, so that tests can check that the histories cover it.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Writing transactions whose client got a reply.
    pub answered: u32,
    /// Read-only transactions whose client got a reply.
    pub read_only: u32,
    /// Batches whose leader lost its ballot, and later found that the batch had been decided.
    pub found_decided: u32,
    /// Batches whose leader lost its ballot, and ran the transaction again because the batch could no longer be decided.
    pub run_again: u32,
    /// Takeovers of the slot by a leader with a new ballot.
    pub taken_over: u32,
    pub plain_reads: u32,
    /// Times that the slot switched to a new list of replicas.
    pub replica_switches: u32,
    /// Batches that a leader computed from its local copies, without a quorum read.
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
        self.replica_switches += other.replica_switches;
        self.from_local_copies += other.from_local_copies;
    }
}

/// The events of a history so far, against which each new event is checked.
#[derive(Default)]
pub struct Check {
    /// Every batch that a leader has created for a transaction, with that transaction and its reads.
    pub proposed: BTreeMap<BatchId, (Transaction, Reads)>,
    /// The decided transactions and the keys that they wrote, in decision order.
    pub order: Vec<(u32, Vec<usize>)>,
    /// The batch in which each transaction was decided, by transaction ID.
    decided: BTreeMap<u32, BatchId>,
    /// The transactions that have been acknowledged or that a plain read has seen. All later plain reads must see them.
    pub known: BTreeSet<u32>,
    /// The ID and the key of each acknowledged plain write.
    pub acknowledged: BTreeMap<u32, usize>,
    pub counts: Counts,
}

impl Check {
    /// Returns the transactions that wrote `key`, among the first `prefix_len` transactions in decision order.
    fn writers(&self, key: usize, prefix_len: usize) -> BTreeSet<WriteId> {
        let order = self.order[..prefix_len].iter().filter(|(_, writes)| writes.contains(&key));
        order.map(|(id, _)| WriteId::Transaction(*id)).collect()
    }

    /// Records a decided batch. Checks that its transaction is decided only once, and has read the writes of exactly the
    /// transactions that were decided before it.
    pub fn decided(&mut self, id: BatchId) -> Result<(), String> {
        let Some((transaction, reads)) = self.proposed.get(&id) else { return Ok(()) };
        match self.decided.get(&transaction.id) {
            Some(earlier_batch) if *earlier_batch != id => {
                return Err(format!("transaction {} was executed twice", transaction.id));
            }
            Some(_) => return Ok(()),
            None => {}
        }
        for (&key, read) in reads {
            let (read, expected) = (without_plain_writes(read), self.writers(key, self.order.len()));
            if read != expected {
                return Err(format!("{transaction:?} read {read:?} of key {key}, not {expected:?}"));
            }
        }
        self.decided.insert(transaction.id, id);
        self.order.push((transaction.id, transaction.writes.clone()));
        Ok(())
    }

    /// Checks the reply to a transaction. The transaction must have seen every write in its `earlier_plain_writes` to a key that it
    /// read. A read-only transaction must also have read a state that existed at some point between its request and its reply.
    pub fn answered(&mut self, transaction: &Transaction, reads: &Reads) -> Result<(), String> {
        for (plain, key) in &transaction.earlier_plain_writes {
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
        let matches_prefix = |prefix_len| {
            reads.iter().all(|(&key, read)| without_plain_writes(read) == self.writers(key, prefix_len))
        };
        match (transaction.earlier_decisions..=self.order.len()).any(matches_prefix) {
            true => Ok(()),
            false => Err(format!("{transaction:?} read {reads:?}, which is not a state in the decided order")),
        }
    }

    /// Checks that a *plain read*, a read outside any transaction, has seen only decided transactions. `known_at_start` is the value
    /// of `known` when the read was sent. The read must have seen every transaction in that set that wrote the key.
    pub fn plain_read(
        &mut self,
        key: usize,
        read: &BTreeSet<WriteId>,
        known_at_start: &BTreeSet<u32>,
    ) -> Result<(), String> {
        self.counts.plain_reads += 1;
        for write in without_plain_writes(read) {
            let WriteId::Transaction(id) = write else { continue };
            if !self.decided.contains_key(&id) {
                return Err(format!("a plain read has seen transaction {id}, which is not decided"));
            }
            self.known.insert(id);
        }
        let missed = self.order.iter().find(|(id, writes)| {
            known_at_start.contains(id) && writes.contains(&key) && !read.contains(&WriteId::Transaction(*id))
        });
        missed.map_or(Ok(()), |(id, _)| Err(format!("a plain read of key {key} has missed transaction {id}")))
    }
}

fn without_plain_writes(read: &BTreeSet<WriteId>) -> BTreeSet<WriteId> {
    read.iter().filter(|write| matches!(write, WriteId::Transaction(_))).copied().collect()
}
