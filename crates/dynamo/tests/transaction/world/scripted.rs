//! Helpers for scripted histories, which cover scenarios that random search takes too long to find.

use super::{Packet, PlainRead, World};
use crate::transaction::check::Transaction;
use dynamo::transaction::Message;
use std::collections::BTreeMap;

impl World {
    /// Has a node coordinate a transaction that writes a key.
    pub fn transact(&mut self, node: u16, key: usize) {
        self.probabilities.local_copies = 0.0;
        self.ids += 1;
        let (seen, after) = (self.check.acknowledged.clone(), self.check.order.len());
        let transaction = Transaction { id: self.ids, keys: vec![key], writes: vec![key], seen, after };
        self.nodes[usize::from(node)].coordinator.queue.push_back(transaction);
        self.start_next(node);
    }

    /// Delivers messages in order until none is left. Drops messages to and from the node `down`. If `notify` is false, also drops
    /// the notifications that a batch is decided.
    pub fn deliver(&mut self, down: Option<u16>, notify: bool) -> Result<(), String> {
        while !self.network.is_empty() {
            let (to, from, packet) = self.network.remove(0);
            let is_decision = matches!(&packet, Packet::Ask { message: Message::Decided(_), .. });
            if down != Some(to) && down != Some(from) && (notify || !is_decision) {
                self.receive(to, from, packet)?;
            }
        }
        Ok(())
    }

    /// Starts a plain read of a key, without querying any replica yet.
    pub fn start_read_of(&mut self, key: usize) -> u32 {
        self.ids += 1;
        let known = self.check.known.clone();
        self.reads
            .insert(self.ids, PlainRead { key, blocked_on: BTreeMap::new(), known, answers: BTreeMap::new() });
        self.ids
    }

    /// Sends a plain read to one node.
    pub fn send_read(&mut self, node: u16, read: u32) -> Result<(), String> {
        self.receive(node, 2, Packet::Read { epoch: 0, id: read })
    }

    /// Returns whether a plain read has completed.
    pub fn has_read(&self, read: u32) -> bool {
        !self.reads.contains_key(&read)
    }

    /// A proposal from the first node arrives late at the second node, which has since promised the third node's ballot and then
    /// lost power.
    pub fn propose_late(&mut self) -> Result<(), String> {
        let is_proposal = |packet: &Packet| matches!(packet, Packet::Ask { message: Message::Accept(_), .. });
        self.transact(0, 1);
        self.deliver(None, true)?;
        self.transact(0, 0);
        let first = self.deliver_all_but(|to, _, packet| to != 0 && is_proposal(packet))?;
        self.transact(2, 0);
        let second = self.deliver_all_but(|to, from, packet| to == 0 || from == 0 || is_proposal(packet))?;
        let state = &mut self.nodes[1];
        (state.record, state.data) = state.synced.clone();
        self.network.extend(first);
        self.deliver(Some(2), false)?;
        self.network.extend(second);
        self.deliver(Some(0), false)
    }

    /// Delivers all messages in order, except for those that match `is_late`, which it returns.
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
