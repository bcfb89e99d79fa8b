//! The nodes that coordinate transactions on the slot.

use super::replica::{item, key_of, local_copy, name_of, write_ids, written};
use super::{Activity, Bug, Coordinator, Node, Packet, Proposed, TRANSACTIONS_MAX, World};
use crate::transaction::check::{KEYS, Reads, Transaction};
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::preference::MemberIndex;
use dynamo::transaction::{Answer, BallotNumber, BatchId, Item, Message, Proposer, ReplicaLists, Step};

impl World {
    pub(super) fn start_transaction(&mut self, node: u16) -> Result<(), String> {
        if self.check.order.len() > TRANSACTIONS_MAX {
            return Ok(());
        }
        self.ids += 1;
        let mut keys: Vec<usize> = (0..KEYS).filter(|_| self.rng.below(10) < 6).collect();
        keys.extend(keys.is_empty().then_some(0));
        let writes = keys.iter().copied().filter(|_| self.rng.below(10) < 7).collect();
        let (seen, after) = (self.check.acknowledged.clone(), self.check.order.len());
        let transaction = Transaction { id: self.ids, keys, writes, seen, after };
        let usual = self.epochs[self.nodes[usize::from(node)].epoch].preference[0].0;
        let at = if self.chance(self.probabilities.usual_coordinator) { usual } else { node };
        self.nodes[usize::from(at)].coordinator.queue.push_back(transaction);
        self.start_next(at);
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
        lists.accepting.truncate(if self.has(Bug::OneListCounted) { 1 } else { 2 });
        self.actor_ids += 1;
        let used_twice = self.has(Bug::BallotUsedTwice);
        let birth = if used_twice { 0 } else { self.actor_ids };
        let roll = self.number();
        let Node { record, data, coordinator, .. } = &mut self.nodes[at];
        let is_in_doubt = coordinator.in_doubt.is_some();
        let may_use_local =
            roll < self.probabilities.local_copies && !std::mem::take(&mut coordinator.differs) && !is_in_doubt;
        let state = coordinator.proposer.take().filter(|(_, ballot_epoch)| *ballot_epoch == epoch);
        let (proposer, activity) = match state {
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
                    if used_twice { coordinator.highest } else { coordinator.highest.max(record.promised()) };
                let ballot = BallotNumber::above(highest, Actor { incarnation: !u64::from(node), birth });
                coordinator.highest = ballot;
                let must_fence = (is_in_doubt && self.bug != Some(Bug::OutcomeCheckedTooEarly))
                    || roll < self.probabilities.fencing;
                (Proposer::take_over(lists, ballot, must_fence), Activity::TakingOver)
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
        let Some((proposer, _)) = coordinator.proposer.as_mut().filter(|(own, _)| own.ballot() == ballot) else {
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
            Step::Failed { .. } if coordinator.proposer.as_ref().is_some_and(|(own, _)| own.has_mismatch()) => {
                coordinator.differs = true;
                self.end_ballot(node);
            }
            Step::Waiting | Step::Failed { .. } => {}
            Step::Send => self.send_requests(node),
            Step::AcceptLocally(me, message) => self.send(node, me, message),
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
                return Err(String::from("an intent that nobody has proposed"));
            }
            Step::Read(objects) => return self.run(node, &objects),
            Step::Decided(id, items) => return self.decided(node, id, items),
        }
        Ok(())
    }

    fn run(&mut self, node: u16, objects: &[(Bytes, Object)]) -> Result<(), String> {
        let state = &mut self.nodes[usize::from(node)];
        let Some(transaction) = state.coordinator.queue.front().cloned() else { return Ok(()) };
        if let Some(proposed) = state.coordinator.in_doubt.take().filter(|_| self.bug != Some(Bug::RunAgain)) {
            if proposed.is_part_of(objects) {
                self.check.counts.found_decided += 1;
                state.coordinator.queue.pop_front();
                state.coordinator.activity = Activity::Nothing;
                self.check.answered(&transaction, &proposed.reads)?;
                self.start_next(node);
                return Ok(());
            }
            self.check.counts.run_again += 1;
        }
        let reads: Reads = objects.iter().map(|(key, object)| (key_of(key), write_ids(object))).collect();
        if transaction.writes.is_empty() {
            state.coordinator.queue.pop_front();
            state.coordinator.activity = Activity::Nothing;
            self.check.answered(&transaction, &reads)?;
            self.start_next(node);
            return Ok(());
        }
        let Some((proposer, _)) = &mut state.coordinator.proposer else { return Ok(()) };
        let actor = proposer.ballot().actor;
        let written = written(&transaction, objects, actor);
        let previous_writes =
            proposer.previous_keys().iter().map(|key| item(key_of(key), &state.data[key_of(key)])).collect();
        let id = proposer.propose(written.clone(), previous_writes, 0);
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
            transaction.keys.iter().map(|&key| (name_of(key), state.data[key].clone())).collect();
        let keys =
            transaction.keys.iter().map(|&key| (name_of(key), local_copy(key, &state.data[key]).hash)).collect();
        let actor = proposer.ballot().actor;
        let written = written(&transaction, &objects, actor);
        let previous_writes =
            proposer.previous_keys().iter().map(|key| item(key_of(key), &state.data[key_of(key)])).collect();
        let id = proposer.propose_from_local(MemberIndex(node), keys, written.clone(), previous_writes);
        let reads: Reads = objects.iter().map(|(key, object)| (key_of(key), write_ids(object))).collect();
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

    fn decided(&mut self, node: u16, id: BatchId, items: Vec<Item>) -> Result<(), String> {
        self.check.decided(id)?;
        let state = &mut self.nodes[usize::from(node)];
        state.merge(items);
        let _ = state.record.decide(id);
        let Coordinator { proposer: Some((proposer, epoch)), activity, queue, .. } = &mut state.coordinator else {
            return Ok(());
        };
        let (ballot, epoch) = (proposer.ballot(), *epoch);
        let done = match std::mem::take(activity) {
            Activity::Proposing(Proposed { reads, .. }) => {
                queue.pop_front().map(|transaction| (transaction, reads))
            }
            _ => {
                self.check.counts.taken_over += 1;
                None
            }
        };
        self.proposed_in.insert(epoch);
        for MemberIndex(to) in proposer.replicas() {
            self.network.push((to, node, Packet::Ask { epoch, ballot, round: 0, message: Message::Decided(id) }));
        }
        if let Some((transaction, reads)) = done {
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
    /// Returns whether the objects from a quorum read include this proposal's writes.
    fn is_part_of(&self, objects: &[(Bytes, Object)]) -> bool {
        self.written.iter().all(|Item { key, object }| {
            let reached = Object::decode(object.clone()).unwrap().progress_of(self.actor);
            objects.iter().any(|(now, object)| now == key && object.progress_of(self.actor) >= reached)
        })
    }
}
