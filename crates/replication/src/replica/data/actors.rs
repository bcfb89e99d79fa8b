//! Chooses the actor for each write. No dot may ever be issued twice (Riak's bug kv679).
//!
//! An actor consists of the node's incarnation and a unique number, the *birth*. A node starts a new actor for a key whenever the
//! local copy may lack the latest counter of the node's previous actor. That is the case if the key is missing, if the actor is from
//! before a restart, or if the key may have been dropped and received again. For example, a node may crash after it has sent a write
//! to peers, but before it has synced the write. If it kept its actor, its next write would get the same dot.
//!
//! A node also needs one actor for each sibling that it has coordinated, so that a client's context can cover only that client's value.

use crate::storage::{ActorIds, Committer};
use dynamo::object::{Actor, Context, Object};
use dynamo::token::{SLOTS, Token};
use std::sync::atomic::{AtomicU64, Ordering};

/// The actors of this node.
pub(super) struct Actors {
    incarnation: u64,
    /// Issues births. Within one process, each is higher than the previous one.
    actor_ids: ActorIds,
    /// For each hash slot, the lowest birth whose actor may be reused. For older actors, the node may have forgotten the counter.
    slot_floors: Vec<AtomicU64>,
    /// Like `slot_floors`, but for all slots. It is raised after a failed commit, which may roll back dots that peers have already
    /// received.
    floor: AtomicU64,
    /// The number of failed commits that `floor` accounts for.
    failed_commits: AtomicU64,
    /// Used only for its count of failed commits.
    committer: Committer,
}

impl Actors {
    pub(super) fn new(incarnation: u64, actor_ids: ActorIds, committer: Committer) -> Self {
        let initial_slot_floor = actor_ids.next();
        Self {
            incarnation,
            actor_ids,
            slot_floors: (0..SLOTS).map(|_| AtomicU64::new(initial_slot_floor)).collect(),
            floor: AtomicU64::new(0),
            failed_commits: AtomicU64::new(0),
            committer,
        }
    }

    /// Returns the actor for a write that replaces the values in `context`, or all for `None`. That is an existing actor of this node
    /// whose counter can be trusted and whose values the write replaces, and otherwise a new one.
    pub(super) fn actor_for_write(
        &self,
        token: Token,
        local: Option<&Object>,
        context: Option<&Context>,
    ) -> Actor {
        if let Some(context) = context {
            self.invalidate_returned(token, local, context.iter());
        }
        let reusable = local.and_then(|local| {
            let is_covered = |actor| context.is_none_or(|context| local.is_actor_covered(actor, context));
            local.own_actor(self.incarnation, |actor| self.is_trusted(token, actor) && is_covered(actor))
        });
        reusable.unwrap_or_else(|| self.new_actor())
    }

    /// Returns an actor that has written no key yet.
    pub(super) fn new_actor(&self) -> Actor {
        Actor { incarnation: self.incarnation, birth: self.actor_ids.next() }
    }

    /// Returns a new actor for the transactions of one Paxos ballot.
    pub(super) fn new_transaction_actor(&self) -> Actor {
        Actor::for_transactions(self.incarnation, self.actor_ids.next())
    }

    /// Returns whether an actor of this node may be reused. That is safe only if every local object that contains the actor is known
    /// to have the actor's latest dot for its key.
    fn is_trusted(&self, token: Token, actor: Actor) -> bool {
        let floor = self.slot_floors.get(usize::from(token.slot()));
        let floor = floor.map_or(0, |floor| floor.load(Ordering::Acquire)).max(self.floor());
        actor.birth >= floor && self.actor_ids.is_from_this_process(actor.birth)
    }

    /// Stops reusing an actor of this node if the version vector `incoming` has dots from that actor that the local copy lacks.
    ///
    /// When a key is dropped after a partition move, its tombstone is collected, or its version vector is pruned, the node forgets its
    /// actor's counter. A replica that missed the removal, or a client with an old context, may bring the actor back with an outdated
    /// counter. Reusing the actor could then repeat a dot. The slot's other actors are invalidated too, which is harmless.
    pub(super) fn invalidate_returned(
        &self,
        token: Token,
        local: Option<&Object>,
        mut incoming: impl Iterator<Item = (Actor, u64)>,
    ) {
        let has_returned = incoming.any(|(actor, counter)| {
            actor.incarnation == self.incarnation
                && counter > local.map_or(0, |local| local.counter_of(actor))
                && self.is_trusted(token, actor)
        });
        if let Some(floor) = self.slot_floors.get(usize::from(token.slot())).filter(|_| has_returned) {
            floor.fetch_max(self.actor_ids.next(), Ordering::AcqRel);
        }
    }

    /// Returns the floor for all slots. If a commit has failed since the last call, first raises the floor above all existing actors,
    /// because peers may have received dots that were rolled back here.
    fn floor(&self) -> u64 {
        let failed = self.committer.failed_commits();
        if failed != self.failed_commits.load(Ordering::Acquire) {
            self.floor.fetch_max(self.actor_ids.next(), Ordering::AcqRel);
            self.failed_commits.store(failed, Ordering::Release);
        }
        self.floor.load(Ordering::Acquire)
    }
}
