//! Which actor a new dot is given, so that no dot is ever issued twice (Riak's kv679).
//!
//! An actor is an incarnation and a *birth*. A node takes a new birth for each key that it has no trustworthy state for: not found here, last
//! written before this start, or dropped since. Otherwise a node that crashed between sending and syncing a write would give its dot to
//! another one.

use crate::fault_injection;
use crate::storage::{ActorIds, Committer, EngineError};
use dynamo::object::{Actor, Object};
use dynamo::token::{SLOTS, Token};
use std::sync::atomic::{AtomicU64, Ordering};

/// The actors of this node.
pub(super) struct Actors {
    incarnation: u64,
    actor_ids: ActorIds,
    /// By hash slot: births below this one belong to state that was gone in between; they are not continued.
    floors: Vec<AtomicU64>,
    /// The same of all slots, after a failed commit: dots may have been taken back here, but not at the peers that had been sent them.
    /// And births before those that grow are not continued either.
    floor: AtomicU64,
    /// Failed commits that `floor` accounts for.
    failed_commits: AtomicU64,
    committer: Committer,
}

impl Actors {
    pub(super) fn new(incarnation: u64, actor_ids: ActorIds, committer: Committer) -> Self {
        let floor = actor_ids.next();
        Self {
            incarnation,
            actor_ids,
            floors: (0..SLOTS).map(|_| AtomicU64::new(floor)).collect(),
            floor: AtomicU64::new(0),
            failed_commits: AtomicU64::new(0),
            committer,
        }
    }

    /// Has births grow from now on, which all members know how to read. Returns whether that is new.
    ///
    /// # Errors
    /// When the engine fails.
    pub(super) fn grow(&self, now_ms: u64) -> Result<bool, EngineError> {
        let is_new = self.actor_ids.grow(now_ms)?;
        if is_new {
            self.floor.fetch_max(self.actor_ids.next(), Ordering::AcqRel);
        }
        Ok(is_new)
    }

    /// Continues this node's own actor of the key if the state here is trustworthy for it; else a new birth.
    pub(super) fn of(&self, token: Token, mine: Option<&Object>) -> Actor {
        match mine.and_then(|object| self.own(token, object)) {
            Some(actor) if !fault_injection::is("actor-for-each-write") => actor,
            _ if fault_injection::is("dot-reuse-after-volume-loss") => {
                Actor { incarnation: self.incarnation, birth: 1 }
            }
            _ => Actor { incarnation: self.incarnation, birth: self.actor_ids.next() },
        }
    }

    /// The actor that this node goes on with where this object is known.
    fn own(&self, token: Token, object: &Object) -> Option<Actor> {
        let is_trusted = |actor| self.is_trusted(token, actor) || fault_injection::is("dot-reuse-after-crash");
        object.own_actor(self.incarnation, is_trusted)
    }

    /// A new actor for the transactions of one ballot.
    pub(super) fn of_transactions(&self) -> Actor {
        Actor::of_transactions(self.incarnation, self.actor_ids.next())
    }

    /// Whether all that was issued by this actor of this node is known here, if any of it is.
    fn is_trusted(&self, token: Token, actor: Actor) -> bool {
        let floor = self.floors.get(usize::from(token.slot()));
        let floor = floor.map_or(0, |floor| floor.load(Ordering::Acquire)).max(self.floor());
        actor.birth >= floor && self.actor_ids.is_of_this_start(actor.birth)
    }

    /// Of a key that was dropped as a leftover, or whose deletion was collected, nothing is known here any more; but a
    /// replica that has missed it, or a client with an old context, may bring back an actor of this node, and how far
    /// it had counted is unknown. It is not continued, nor is any other birth of its hash slot until now, which
    /// does no harm.
    pub(super) fn invalidate_actor(&self, token: Token, mine: Option<&Object>, incoming: &Object) {
        let Some(theirs) = self.own(token, incoming) else { return };
        let ours = mine.and_then(|mine| self.own(token, mine));
        let behind =
            ours == Some(theirs) && mine.map(|mine| mine.seen_of(theirs)) < Some(incoming.seen_of(theirs));
        let returning = (ours < Some(theirs) || behind) && !fault_injection::is("dot-reuse-after-collection");
        if let Some(floor) = self.floors.get(usize::from(token.slot())).filter(|_| returning) {
            floor.fetch_max(self.actor_ids.next(), Ordering::AcqRel);
        }
    }

    /// After a failed commit no birth issued before is continued: the state it was in is gone here, while peers may
    /// have been sent it.
    fn floor(&self) -> u64 {
        let failed = self.committer.failed_batches();
        if failed != self.failed_commits.load(Ordering::Acquire) {
            self.floor.fetch_max(self.actor_ids.next(), Ordering::AcqRel);
            self.failed_commits.store(failed, Ordering::Release);
        }
        self.floor.load(Ordering::Acquire)
    }
}
