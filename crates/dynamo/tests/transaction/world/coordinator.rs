//! The nodes that coordinate transactions on the slot.

use super::holder::{item, key_of, known, name_of, names, written};
use super::{Bug, Coordinator, Doing, Node, Proposed, Sent, TRANSACTIONS_MAX, World};
use crate::transaction::check::{KEYS, Reads, Transaction};
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::preference::MemberIndex;
use dynamo::transaction::{Answer, BallotNumber, BatchId, Item, Lists, Message, Proposer, Step};

impl World {
    pub(super) fn begin_transaction(&mut self, node: u16) -> Result<(), String> {
        if self.check.order.len() > TRANSACTIONS_MAX {
            return Ok(());
        }
        self.ids += 1;
        let mut keys: Vec<usize> = (0..KEYS).filter(|_| self.noise.below(10) < 6).collect();
        keys.extend(keys.is_empty().then_some(0));
        let writes = keys.iter().copied().filter(|_| self.noise.below(10) < 7).collect();
        let (seen, after) = (self.check.acknowledged.clone(), self.check.order.len());
        let transaction = Transaction { id: self.ids, keys, writes, seen, after };
        let usual = self.epochs[self.nodes[usize::from(node)].epoch].preference[0].0;
        let at = if self.chance(self.chances.usual_coordinator) { usual } else { node };
        self.nodes[usize::from(at)].coordinator.queue.push_back(transaction);
        self.go_on(at);
        Ok(())
    }

    /// Starts the coordinator's next transaction, if the coordinator is idle.
    pub(super) fn go_on(&mut self, node: u16) {
        let at = usize::from(node);
        let epoch = self.nodes[at].epoch;
        if self.nodes[at].coordinator.doing != Doing::Nothing || self.nodes[at].coordinator.queue.is_empty() {
            return;
        }
        let placement = &self.epochs[epoch];
        if !placement.preference.contains(&MemberIndex(node)) {
            self.nodes[at].coordinator = Coordinator::default();
            return;
        }
        let mut lists = Lists::of(&self.ring, placement);
        lists.accepting.truncate(if self.has(Bug::OneListCounted) { 1 } else { 2 });
        self.actor_ids += 1;
        let used_twice = self.has(Bug::BallotUsedTwice);
        let birth = if used_twice { 0 } else { self.actor_ids };
        let luck = self.number();
        let Node { record, data, coordinator, .. } = &mut self.nodes[at];
        let is_unsure = coordinator.unsure.is_some();
        let own_copies_do =
            luck < self.chances.own_copies && !std::mem::take(&mut coordinator.differs) && !is_unsure;
        let here = coordinator.proposer.take().filter(|(_, begun)| *begun == epoch);
        let (proposer, doing) = match here {
            Some((proposer, _))
                if own_copies_do && lists.allows_own_copies() && !coordinator.queue[0].writes.is_empty() =>
            {
                coordinator.proposer = Some((proposer, epoch));
                return self.run_over_own_copies(node);
            }
            Some((mut proposer, _)) => {
                let transaction = &coordinator.queue[0];
                proposer.read(transaction.keys.iter().map(|&key| known(key, &data[key])).collect());
                (proposer, Doing::Reading)
            }
            None => {
                let highest =
                    if used_twice { coordinator.highest } else { coordinator.highest.max(record.promised()) };
                let ballot = BallotNumber::above(highest, Actor { incarnation: !u64::from(node), birth });
                coordinator.highest = ballot;
                let settles = (is_unsure && self.bug != Some(Bug::FateUnsettled)) || luck < self.chances.settling;
                (Proposer::take_over(lists, ballot, settles), Doing::TakingOver)
            }
        };
        (coordinator.proposer, coordinator.doing) = (Some((proposer, epoch)), doing);
        self.ask(node);
    }

    /// Sends the coordinator's requests to the replicas that have not responded.
    pub(super) fn ask(&mut self, node: u16) {
        let Some((proposer, _)) = &self.nodes[usize::from(node)].coordinator.proposer else { return };
        for (to, mut message) in proposer.messages() {
            if let Message::Accept(proposal) = &mut message
                && self.bug == Some(Bug::PreviousNotSent)
            {
                proposal.before.iter_mut().for_each(|item| item.object = Bytes::new());
            }
            self.send(node, to, message);
        }
    }

    /// Sends one request of the coordinator's current round.
    fn send(&mut self, node: u16, to: MemberIndex, message: Message) {
        let Some((proposer, epoch)) = &self.nodes[usize::from(node)].coordinator.proposer else { return };
        let (ballot, question, epoch) = (proposer.ballot(), proposer.question(), *epoch);
        self.net.push((to.0, node, Sent::Ask { epoch, ballot, question, message }));
    }

    pub(super) fn on_reply(
        &mut self,
        node: u16,
        from: u16,
        ballot: BallotNumber,
        question: u64,
        answer: Answer,
    ) -> Result<(), String> {
        let coordinator = &mut self.nodes[usize::from(node)].coordinator;
        let Some((proposer, _)) = coordinator.proposer.as_mut().filter(|(own, _)| own.ballot() == ballot) else {
            return Ok(());
        };
        let step = proposer.on_reply(question, MemberIndex(from), Some(answer));
        self.follow(node, step)
    }

    /// Times out the coordinator's outstanding requests.
    pub(super) fn give_up(&mut self, node: u16) -> Result<(), String> {
        match &mut self.nodes[usize::from(node)].coordinator.proposer {
            Some((proposer, _)) => {
                let step = proposer.give_up();
                self.follow(node, step)
            }
            None => Ok(()),
        }
    }

    fn follow(&mut self, node: u16, step: Step) -> Result<(), String> {
        let coordinator = &mut self.nodes[usize::from(node)].coordinator;
        match step {
            Step::Failed { .. } if coordinator.proposer.as_ref().is_some_and(|(own, _)| own.has_differed()) => {
                coordinator.differs = true;
                self.lost(node);
            }
            Step::Waiting | Step::Failed { .. } => {}
            Step::Ask => self.ask(node),
            Step::AcceptHere(me, message) => self.send(node, me, message),
            Step::Lost(promised) => {
                coordinator.highest = coordinator.highest.max(promised);
                self.lost(node);
            }
            Step::TookOver => {
                self.check.counts.taken_over += 1;
                coordinator.doing = Doing::Nothing;
                self.go_on(node);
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
        let here = &mut self.nodes[usize::from(node)];
        let Some(transaction) = here.coordinator.queue.front().cloned() else { return Ok(()) };
        if let Some(proposed) = here.coordinator.unsure.take().filter(|_| self.bug != Some(Bug::RunAgain)) {
            if proposed.is_part_of(objects) {
                self.check.counts.found_done += 1;
                here.coordinator.queue.pop_front();
                here.coordinator.doing = Doing::Nothing;
                self.check.answered(&transaction, &proposed.reads)?;
                self.go_on(node);
                return Ok(());
            }
            self.check.counts.run_again += 1;
        }
        let reads: Reads = objects.iter().map(|(key, object)| (key_of(key), names(object))).collect();
        if transaction.writes.is_empty() {
            here.coordinator.queue.pop_front();
            here.coordinator.doing = Doing::Nothing;
            self.check.answered(&transaction, &reads)?;
            self.go_on(node);
            return Ok(());
        }
        let Some((proposer, _)) = &mut here.coordinator.proposer else { return Ok(()) };
        let by = proposer.ballot().actor;
        let written = written(&transaction, objects, by);
        let before = proposer.keys_before().iter().map(|key| item(key_of(key), &here.data[key_of(key)])).collect();
        let id = proposer.propose(written.clone(), before, 0);
        self.check.proposed.insert(id, (transaction, reads.clone()));
        here.coordinator.doing = Doing::Proposing(Proposed { by, written, reads });
        self.ask(node);
        Ok(())
    }

    /// Executes the next transaction on the local copies, and proposes its writes.
    fn run_over_own_copies(&mut self, node: u16) {
        let here = &mut self.nodes[usize::from(node)];
        let Some(transaction) = here.coordinator.queue.front().cloned() else { return };
        let Some((proposer, _)) = &mut here.coordinator.proposer else { return };
        let objects: Vec<_> = transaction.keys.iter().map(|&key| (name_of(key), here.data[key].clone())).collect();
        let keys = transaction.keys.iter().map(|&key| (name_of(key), known(key, &here.data[key]).hash)).collect();
        let by = proposer.ballot().actor;
        let written = written(&transaction, &objects, by);
        let before = proposer.keys_before().iter().map(|key| item(key_of(key), &here.data[key_of(key)])).collect();
        let id = proposer.propose_from_own(MemberIndex(node), keys, written.clone(), before);
        let reads: Reads = objects.iter().map(|(key, object)| (key_of(key), names(object))).collect();
        let votes_first = self.bug == Some(Bug::OwnVoteFirst);
        let own_vote = votes_first.then(|| proposer.messages().into_iter().next()).flatten();
        self.check.proposed.insert(id, (transaction, reads.clone()));
        self.check.counts.from_own_copies += 1;
        here.coordinator.doing = Doing::Proposing(Proposed { by, written, reads });
        if let Some((_, message)) = own_vote {
            self.send(node, MemberIndex(node), message);
        }
        self.ask(node);
    }

    fn decided(&mut self, node: u16, id: BatchId, items: Vec<Item>) -> Result<(), String> {
        self.check.decided(id)?;
        let here = &mut self.nodes[usize::from(node)];
        here.merge(items);
        let _ = here.record.decide(id);
        let Coordinator { proposer: Some((proposer, epoch)), doing, queue, .. } = &mut here.coordinator else {
            return Ok(());
        };
        let (ballot, epoch) = (proposer.ballot(), *epoch);
        let done = match std::mem::take(doing) {
            Doing::Proposing(Proposed { reads, .. }) => queue.pop_front().map(|transaction| (transaction, reads)),
            _ => {
                self.check.counts.taken_over += 1;
                None
            }
        };
        self.proposed_in.insert(epoch);
        for MemberIndex(to) in proposer.holders() {
            self.net.push((to, node, Sent::Ask { epoch, ballot, question: 0, message: Message::Decided(id) }));
        }
        if let Some((transaction, reads)) = done {
            self.check.answered(&transaction, &reads)?;
        }
        self.go_on(node);
        Ok(())
    }

    /// Handles the end of a coordinator's ballot.
    pub(super) fn lost(&mut self, node: u16) {
        let coordinator = &mut self.nodes[usize::from(node)].coordinator;
        coordinator.proposer = None;
        if let Doing::Proposing(proposed) = std::mem::take(&mut coordinator.doing) {
            coordinator.unsure = Some(proposed);
        }
        if self.noise.one_in(2) {
            self.go_on(node);
        }
    }
}

impl Proposed {
    /// Returns whether the objects from a quorum read include this proposal's writes.
    fn is_part_of(&self, objects: &[(Bytes, Object)]) -> bool {
        self.written.iter().all(|Item { key, object }| {
            let reached = Object::decode(object.clone()).unwrap().progress_of(self.by);
            objects.iter().any(|(now, object)| now == key && object.progress_of(self.by) >= reached)
        })
    }
}
