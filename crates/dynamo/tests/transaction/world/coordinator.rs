//! The simulated coordinators: the nodes that run transactions on one hash slot, each by driving a real Paxos `Proposer`.
//!
//! `World` is the whole simulation, and `self.check` checks its history: an `Err` describes a violation. A `Bug` is a deliberate
//! defect that the checks must detect. Keys are small indexes, and each value lists the IDs of the writes that it includes. A
//! *batch* is the content of one proposal: here, the writes of at most one transaction.

use super::replica::{self, item, key_index, key_name, local_copy, write_ids};
use super::{Activity, Bug, Coordinator, Node, Packet, Proposed, TRANSACTIONS_MAX, World};
use crate::transaction::check::{KEYS, Reads, Transaction};
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::preference::MemberIndex;
use dynamo::transaction::{
    Answer, BallotNumber, BatchId, Fencing, Item, Items, Message, NewBatch, Proposer, ReplicaLists, Step,
};

impl World {
    /// Queues a random transaction, either at the slot's first replica or at `node`.
    pub(super) fn start_transaction(&mut self, node: u16) -> Result<(), String> {
        // `check.order` lists the decided transactions.
        if self.check.order.len() > TRANSACTIONS_MAX {
            return Ok(());
        }
        self.last_id += 1;
        let mut keys: Vec<usize> = (0..KEYS).filter(|_| self.rng.below(10) < 6).collect();
        keys.extend(keys.is_empty().then_some(0));
        let writes = keys.iter().copied().filter(|_| self.rng.below(10) < 7).collect();
        let (earlier_plain_writes, earlier_decisions) = (self.check.acknowledged.clone(), self.check.order.len());
        let transaction = Transaction { id: self.last_id, keys, writes, earlier_plain_writes, earlier_decisions };
        let first_replica = self.epochs[self.nodes[usize::from(node)].epoch].preference[0].0;
        let target = if self.chance(self.probabilities.usual_coordinator) { first_replica } else { node };
        self.nodes[usize::from(target)].coordinator.queue.push_back(transaction);
        self.start_next(target);
        Ok(())
    }

    /// Starts the coordinator's next transaction, if the coordinator is idle.
    pub(super) fn start_next(&mut self, node: u16) {
        let at = usize::from(node);
        let epoch = self.nodes[at].epoch;
        if self.nodes[at].coordinator.activity != Activity::Nothing || self.nodes[at].coordinator.queue.is_empty()
        {
            return;
        }
        let placement = &self.epochs[epoch];
        if !placement.preference.contains(&MemberIndex(node)) {
            self.nodes[at].coordinator = Coordinator::default();
            return;
        }
        let mut lists = ReplicaLists::of(&self.ring, placement);
        // While the slot moves, both its old and its new list of replicas must accept each batch. The bug keeps only the first list.
        lists.accepting.truncate(if self.has(Bug::OneListCounted) { 1 } else { 2 });
        self.last_actor_id += 1;
        let reuses_ballots = self.has(Bug::BallotUsedTwice);
        // A ballot consists of a counter and an *actor*, the writer ID in version vectors. `birth` is the part of the actor that
        // makes each ballot unique.
        let birth = if reuses_ballots { 0 } else { self.last_actor_id };
        let roll = self.random_fraction();
        let Node { record, data, coordinator, .. } = &mut self.nodes[at];
        // A proposal is in doubt if its ballot ended before the coordinator learned its outcome.
        let is_in_doubt = coordinator.in_doubt.is_some();
        let may_use_local = roll < self.probabilities.local_copies
            && !std::mem::take(&mut coordinator.copies_differ)
            && !is_in_doubt;
        let current_proposer = coordinator.proposer.take().filter(|(_, ballot_epoch)| *ballot_epoch == epoch);
        let (proposer, activity) = match current_proposer {
            Some((proposer, _))
                if may_use_local && lists.allows_local_copies() && !coordinator.queue[0].writes.is_empty() =>
            {
                coordinator.proposer = Some((proposer, epoch));
                return self.run_on_local_copies(node);
            }
            Some((mut proposer, _)) => {
                let transaction = &coordinator.queue[0];
                proposer.read(transaction.keys.iter().map(|&key| local_copy(key, &data[key])).collect());
                (proposer, Activity::Reading)
            }
            None => {
                let highest =
                    if reuses_ballots { coordinator.highest } else { coordinator.highest.max(record.promised()) };
                // `incarnation` identifies the node. Its bits are inverted, so the lower-numbered node wins if the counters are equal.
                let ballot = BallotNumber::above(highest, Actor { incarnation: !u64::from(node), birth });
                coordinator.highest = ballot;
                // To *fence* is to decide a batch during the takeover, so that no batch of an earlier ballot can be decided later.
                // Only then can a read show whether an in-doubt proposal has taken effect.
                let must_fence = (is_in_doubt && self.bug != Some(Bug::OutcomeCheckedTooEarly))
                    || roll < self.probabilities.fencing;
                let fencing = if must_fence { Fencing::Immediate } else { Fencing::Deferred };
                (Proposer::take_over(lists, ballot, fencing), Activity::TakingOver)
            }
        };
        (coordinator.proposer, coordinator.activity) = (Some((proposer, epoch)), activity);
        self.send_requests(node);
    }

    /// Sends the coordinator's requests to the replicas that have not responded.
    pub(super) fn send_requests(&mut self, node: u16) {
        let Some((proposer, _)) = &self.nodes[usize::from(node)].coordinator.proposer else { return };
        for (to, mut message) in proposer.messages() {
            if let Message::Accept(proposal) = &mut message
                && self.bug == Some(Bug::PreviousNotSent)
            {
                proposal.previous_writes.iter_mut().for_each(|item| item.object = Bytes::new());
            }
            self.send(node, to, message);
        }
    }

    /// Sends one request of the coordinator's current round.
    fn send(&mut self, node: u16, to: MemberIndex, message: Message) {
        let Some((proposer, epoch)) = &self.nodes[usize::from(node)].coordinator.proposer else { return };
        let (ballot, round, epoch) = (proposer.ballot(), proposer.round(), *epoch);
        self.network.push((to.0, node, Packet::Ask { epoch, ballot, round, message }));
    }

    pub(super) fn on_reply(
        &mut self,
        node: u16,
        from: u16,
        ballot: BallotNumber,
        round: u64,
        answer: Answer,
    ) -> Result<(), String> {
        let coordinator = &mut self.nodes[usize::from(node)].coordinator;
        let Some((proposer, _)) =
            coordinator.proposer.as_mut().filter(|(proposer, _)| proposer.ballot() == ballot)
        else {
            return Ok(());
        };
        let step = proposer.on_reply(round, MemberIndex(from), Some(answer));
        self.handle_step(node, step)
    }

    /// Times out the coordinator's outstanding requests.
    pub(super) fn time_out(&mut self, node: u16) -> Result<(), String> {
        match &mut self.nodes[usize::from(node)].coordinator.proposer {
            Some((proposer, _)) => {
                let step = proposer.time_out();
                self.handle_step(node, step)
            }
            None => Ok(()),
        }
    }

    fn handle_step(&mut self, node: u16, step: Step) -> Result<(), String> {
        let coordinator = &mut self.nodes[usize::from(node)].coordinator;
        match step {
            Step::Failed { .. }
                if coordinator.proposer.as_ref().is_some_and(|(proposer, _)| proposer.has_mismatch()) =>
            {
                coordinator.copies_differ = true;
                self.end_ballot(node);
            }
            Step::Waiting | Step::Failed { .. } => {}
            Step::Send => self.send_requests(node),
            Step::AcceptLocally(me, message) => self.send(node, me, *message),
            Step::Preempted(promised) => {
                coordinator.highest = coordinator.highest.max(promised);
                self.end_ballot(node);
            }
            Step::TookOver => {
                self.check.counts.taken_over += 1;
                coordinator.activity = Activity::Nothing;
                self.start_next(node);
            }
            Step::Prepared(_) | Step::InDoubt(_) => {
                return Err(String::from("the proposer reports a two-phase commit, but none was started"));
            }
            Step::Read(objects) => return self.run_on_quorum_read(node, &objects),
            Step::Decided(id, items) => return self.on_decided(node, id, items),
        }
        Ok(())
    }

    /// Executes the next transaction on the objects that a quorum has returned. If they show that an in-doubt proposal of this
    /// transaction was decided, only replies to the client.
    fn run_on_quorum_read(&mut self, node: u16, objects: &[(Bytes, Object)]) -> Result<(), String> {
        let state = &mut self.nodes[usize::from(node)];
        let Some(transaction) = state.coordinator.queue.front().cloned() else { return Ok(()) };
        if let Some(proposed) = state.coordinator.in_doubt.take().filter(|_| self.bug != Some(Bug::RunAgain)) {
            if proposed.is_included_in(objects) {
                self.check.counts.found_decided += 1;
                state.coordinator.queue.pop_front();
                state.coordinator.activity = Activity::Nothing;
                self.check.answered(&transaction, &proposed.reads)?;
                self.start_next(node);
                return Ok(());
            }
            self.check.counts.run_again += 1;
        }
        let reads: Reads = objects.iter().map(|(key, object)| (key_index(key), write_ids(object))).collect();
        if transaction.writes.is_empty() {
            state.coordinator.queue.pop_front();
            state.coordinator.activity = Activity::Nothing;
            self.check.answered(&transaction, &reads)?;
            self.start_next(node);
            return Ok(());
        }
        let Some((proposer, _)) = &mut state.coordinator.proposer else { return Ok(()) };
        let actor = proposer.ballot().actor;
        let written = replica::written(&transaction, objects, actor);
        // Each proposal also carries the writes of the previous batch, for replicas that missed that batch.
        let previous_writes =
            proposer.previous_keys().iter().map(|key| item(key_index(key), &state.data[key_index(key)])).collect();
        // 0 means that a quorum is enough.
        let required_acks = 0;
        let batch = NewBatch { items: written.clone(), previous_writes, ..NewBatch::default() };
        let id = proposer.propose(batch, required_acks);
        self.check.proposed.insert(id, (transaction, reads.clone()));
        state.coordinator.activity = Activity::Proposing(Proposed { actor, written, reads });
        self.send_requests(node);
        Ok(())
    }

    /// Executes the next transaction on the local copies, and proposes its writes.
    fn run_on_local_copies(&mut self, node: u16) {
        let state = &mut self.nodes[usize::from(node)];
        let Some(transaction) = state.coordinator.queue.front().cloned() else { return };
        let Some((proposer, _)) = &mut state.coordinator.proposer else { return };
        let objects: Vec<_> =
            transaction.keys.iter().map(|&key| (key_name(key), state.data[key].clone())).collect();
        let hashes =
            transaction.keys.iter().map(|&key| (key_name(key), local_copy(key, &state.data[key]).hash)).collect();
        let actor = proposer.ballot().actor;
        let written = replica::written(&transaction, &objects, actor);
        let previous_writes =
            proposer.previous_keys().iter().map(|key| item(key_index(key), &state.data[key_index(key)])).collect();
        let batch = NewBatch { items: written.clone(), previous_writes, ..NewBatch::default() };
        let id = proposer.propose_from_local(MemberIndex(node), hashes, batch);
        let reads: Reads = objects.iter().map(|(key, object)| (key_index(key), write_ids(object))).collect();
        let votes_first = self.bug == Some(Bug::OwnVoteFirst);
        let own_vote = votes_first.then(|| proposer.messages().into_iter().next()).flatten();
        self.check.proposed.insert(id, (transaction, reads.clone()));
        self.check.counts.from_local_copies += 1;
        state.coordinator.activity = Activity::Proposing(Proposed { actor, written, reads });
        if let Some((_, message)) = own_vote {
            self.send(node, MemberIndex(node), message);
        }
        self.send_requests(node);
    }

    /// Applies a decided batch locally, notifies the replicas, and replies to the client.
    fn on_decided(&mut self, node: u16, id: BatchId, items: Items) -> Result<(), String> {
        self.check.decided(id)?;
        let state = &mut self.nodes[usize::from(node)];
        state.merge(items);
        let _ = state.record.decide(id);
        let Coordinator { proposer: Some((proposer, epoch)), activity, queue, .. } = &mut state.coordinator else {
            return Ok(());
        };
        let (ballot, epoch) = (proposer.ballot(), *epoch);
        let completed = match std::mem::take(activity) {
            Activity::Proposing(Proposed { reads, .. }) => {
                queue.pop_front().map(|transaction| (transaction, reads))
            }
            // The batch was decided as part of a takeover, so no client waits for it.
            _ => {
                self.check.counts.taken_over += 1;
                None
            }
        };
        self.epochs_with_decision.insert(epoch);
        // The round is irrelevant, because the coordinator waits for no answer.
        for MemberIndex(to) in proposer.replicas() {
            self.network.push((to, node, Packet::Ask { epoch, ballot, round: 0, message: Message::Decided(id) }));
        }
        if let Some((transaction, reads)) = completed {
            self.check.answered(&transaction, &reads)?;
        }
        self.start_next(node);
        Ok(())
    }

    /// Handles the end of a coordinator's ballot.
    pub(super) fn end_ballot(&mut self, node: u16) {
        let coordinator = &mut self.nodes[usize::from(node)].coordinator;
        coordinator.proposer = None;
        if let Activity::Proposing(proposed) = std::mem::take(&mut coordinator.activity) {
            coordinator.in_doubt = Some(proposed);
        }
        if self.rng.one_in(2) {
            self.start_next(node);
        }
    }
}

impl Proposed {
    /// Returns whether the objects from a quorum read include this proposal's writes. `counter_of` increases with each write of
    /// the actor to the object, and never decreases.
    fn is_included_in(&self, objects: &[(Bytes, Object)]) -> bool {
        self.written.iter().all(|Item { key, object }| {
            let progress = Object::decode(object.clone()).unwrap().counter_of(self.actor);
            objects.iter().any(|(read_key, object)| read_key == key && object.counter_of(self.actor) >= progress)
        })
    }
}
