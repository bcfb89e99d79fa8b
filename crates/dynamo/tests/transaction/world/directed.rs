//! Helpers for scripted histories, which cover scenarios that random search takes too long to find.

use super::{PlainRead, Sent, World};
use crate::transaction::check::Transaction;
use dynamo::transaction::Message;
use std::collections::BTreeMap;

impl World {
    /// Has a node coordinate a transaction that writes a key.
    pub fn transact(&mut self, node: u16, key: usize) {
        self.chances.own_copies = 0.0;
        self.ids += 1;
        let (seen, after) = (self.check.acknowledged.clone(), self.check.order.len());
        let transaction = Transaction { id: self.ids, keys: vec![key], writes: vec![key], seen, after };
        self.nodes[usize::from(node)].coordinator.queue.push_back(transaction);
        self.go_on(node);
    }

    /// Delivers messages in order until none is left. Drops messages to and from the node `away`. If `told` is false, also drops
    /// the notifications that a batch is decided.
    pub fn deliver(&mut self, away: Option<u16>, told: bool) -> Result<(), String> {
        while !self.net.is_empty() {
            let (to, from, sent) = self.net.remove(0);
            let is_word = matches!(&sent, Sent::Ask { message: Message::Decided(_), .. });
            if away != Some(to) && away != Some(from) && (told || !is_word) {
                self.arrive(to, from, sent)?;
            }
        }
        Ok(())
    }

    /// Starts a plain read of a key, without querying any replica yet.
    pub fn begin_read_of(&mut self, key: usize) -> u32 {
        self.ids += 1;
        let known = self.check.known.clone();
        self.reads.insert(self.ids, PlainRead { key, met: BTreeMap::new(), known, answers: BTreeMap::new() });
        self.ids
    }

    /// Sends a plain read to one node.
    pub fn ask_for_read(&mut self, node: u16, read: u32) -> Result<(), String> {
        self.arrive(node, 2, Sent::Read { epoch: 0, id: read })
    }

    /// Returns whether a plain read has completed.
    pub fn has_read(&self, read: u32) -> bool {
        !self.reads.contains_key(&read)
    }

    /// A proposal from the first node arrives late at the second node, which has since promised the third node's ballot and then
    /// lost power.
    pub fn propose_late(&mut self) -> Result<(), String> {
        let is_proposal = |sent: &Sent| matches!(sent, Sent::Ask { message: Message::Accept(_), .. });
        self.transact(0, 1);
        self.deliver(None, true)?;
        self.transact(0, 0);
        let first = self.deliver_all_but(|to, _, sent| to != 0 && is_proposal(sent))?;
        self.transact(2, 0);
        let second = self.deliver_all_but(|to, from, sent| to == 0 || from == 0 || is_proposal(sent))?;
        let here = &mut self.nodes[1];
        (here.record, here.data) = here.synced.clone();
        self.net.extend(first);
        self.deliver(Some(2), false)?;
        self.net.extend(second);
        self.deliver(Some(0), false)
    }

    /// Delivers all messages in order, except for those that match `is_late`, which it returns.
    fn deliver_all_but(
        &mut self,
        is_late: impl Fn(u16, u16, &Sent) -> bool,
    ) -> Result<Vec<(u16, u16, Sent)>, String> {
        let mut late = Vec::new();
        while !self.net.is_empty() {
            let (to, from, sent) = self.net.remove(0);
            if is_late(to, from, &sent) {
                late.push((to, from, sent));
            } else {
                self.arrive(to, from, sent)?;
            }
        }
        Ok(late)
    }
}
