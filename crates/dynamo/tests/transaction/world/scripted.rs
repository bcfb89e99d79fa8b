//! Helpers for scripted histories, which cover scenarios that random search takes too long to find.
//!
//! `World` simulates the replicas of one hash slot and the network between them. Nodes and keys are small numbers. A *plain read* is a
//! quorum read outside any transaction. An `Err` describes a violation that the checker has found.

use super::{Packet, PlainRead, World};
use crate::transaction::check::Transaction;
use dynamo::transaction::Message;
use std::collections::BTreeMap;

impl World {
    /// Has a node coordinate a transaction that writes a key.
    pub fn transact(&mut self, node: u16, key: usize) {
        // Always read from a quorum, never only from the coordinator's own data.
        self.probabilities.local_copies = 0.0;
        self.last_id += 1;
        // Tell the checker what precedes this transaction: the acknowledged plain writes, and the number of decided transactions.
        let (earlier_plain_writes, earlier_decisions) = (self.check.acknowledged.clone(), self.check.order.len());
        let transaction = Transaction {
            id: self.last_id,
            keys: vec![key],
            writes: vec![key],
            earlier_plain_writes,
            earlier_decisions,
        };
        self.nodes[usize::from(node)].coordinator.queue.push_back(transaction);
        self.start_next(node);
    }

    /// Delivers messages in order until none is left. Drops messages to and from the node `down`. Unless `deliver_decisions` is
    /// set, also drops the notifications that a batch is decided.
    pub fn deliver(&mut self, down: Option<u16>, deliver_decisions: bool) -> Result<(), String> {
        while !self.network.is_empty() {
            let (to, from, packet) = self.network.remove(0);
            let is_decision = matches!(&packet, Packet::Ask { message: Message::Decided(_), .. });
            if down != Some(to) && down != Some(from) && (deliver_decisions || !is_decision) {
                self.receive(to, from, packet)?;
            }
        }
        Ok(())
    }

    /// Starts a plain read of a key, without querying any replica yet. Returns the ID of the read.
    pub fn start_read_of(&mut self, key: usize) -> u32 {
        self.last_id += 1;
        // The transactions whose writes the read must see.
        let known = self.check.known.clone();
        self.reads
            .insert(self.last_id, PlainRead { key, blocked_on: BTreeMap::new(), known, answers: BTreeMap::new() });
        self.last_id
    }

    /// Sends a plain read to one node.
    pub fn send_read(&mut self, node: u16, read: u32) -> Result<(), String> {
        let reading_node = 2;
        self.receive(node, reading_node, Packet::Read { epoch: 0, id: read })
    }

    /// Returns whether a plain read has completed.
    pub fn is_read_complete(&self, read: u32) -> bool {
        !self.reads.contains_key(&read)
    }

    /// Runs a history that tests whether promises are durable. Node 1 promises the ballot of node 2, and then loses power. After
    /// that, it receives a delayed proposal from the previous leader, node 0.
    pub fn propose_late(&mut self) -> Result<(), String> {
        let is_proposal = |packet: &Packet| matches!(packet, Packet::Ask { message: Message::Accept(_), .. });
        let (old_leader, new_leader) = (0, 2);
        let (contested_key, other_key) = (0, 1);
        let (with_decisions, without_decisions) = (true, false);
        // Make node 0 the leader.
        self.transact(old_leader, other_key);
        self.deliver(None, with_decisions)?;
        // Node 0 proposes a write. Delay its proposals to the other nodes.
        self.transact(old_leader, contested_key);
        let old_proposals = self.deliver_all_but(|to, _, packet| to != old_leader && is_proposal(packet))?;
        // Node 2 takes over with the promise of node 1. Delay the proposals of node 2, and all messages to or from node 0.
        self.transact(new_leader, contested_key);
        let new_messages = self
            .deliver_all_but(|to, from, packet| to == old_leader || from == old_leader || is_proposal(packet))?;
        // Node 1 loses power, and restarts with its durable state.
        let state = &mut self.nodes[1];
        (state.record, state.data) = state.synced.clone();
        // Deliver the delayed messages of each leader, while the other leader is down.
        self.network.extend(old_proposals);
        self.deliver(Some(new_leader), without_decisions)?;
        self.network.extend(new_messages);
        self.deliver(Some(old_leader), without_decisions)
    }

    /// Delivers all messages in order, except for those that match `is_late(to, from, packet)`. Returns the undelivered messages.
    fn deliver_all_but(
        &mut self,
        is_late: impl Fn(u16, u16, &Packet) -> bool,
    ) -> Result<Vec<(u16, u16, Packet)>, String> {
        let mut late = Vec::new();
        while !self.network.is_empty() {
            let (to, from, packet) = self.network.remove(0);
            if is_late(to, from, &packet) {
                late.push((to, from, packet));
            } else {
                self.receive(to, from, packet)?;
            }
        }
        Ok(late)
    }
}
