//! A simulated operator that moves the simulation's only hash slot from one list of three replicas to another.
//!
//! `preference` is the list that serves reads. During a move, writes also go to a `pending` list. At first, the new list is pending,
//! and is *filling* with copied data. The lists then swap (a *flip*), and the old list is *retiring* until it is dropped. Each step
//! publishes a new placement. A placement's *epoch* is its index in `World::epochs`. Each node stores the last epoch it has seen.

use super::{Bug, NODES_MAX, Node, World};
use crate::transaction::check::KEYS;
use dynamo::preference::MemberIndex;
use dynamo::ring::{PendingReplicas, Phase, Placement};

/// A majority of a list of three replicas.
const MAJORITY: usize = 2;

impl World {
    /// Takes one random step: tells a replica about the latest placement, or starts, advances or reverts a move.
    pub(super) fn run_operator(&mut self) {
        let epoch = self.epochs.len() - 1;
        let Placement { preference, pending, .. } = self.epochs[epoch].clone();
        if self.rng.below(10) < 6 {
            let replicas = self.epochs[epoch].replicas();
            let node = self.rng.pick(&replicas).0;
            self.nodes[usize::from(node)].epoch = epoch;
            return;
        }
        match pending {
            // Start a move that replaces one replica with a new node.
            None if self.rng.below(10) < 4 && self.nodes.len() < usize::from(NODES_MAX) => {
                let new = MemberIndex(self.nodes.len() as u16);
                self.nodes.push(Node::default());
                let mut list = preference.clone();
                let at = self.rng.below(list.len());
                list[at] = new;
                self.publish(preference, Some(PendingReplicas { list, phase: Phase::Filling }));
            }
            None => {}
            // Cancel the move.
            Some(PendingReplicas { phase: Phase::Filling, .. }) if self.rng.one_in(12) => {
                self.publish(preference, None)
            }
            Some(PendingReplicas { list, phase: Phase::Filling }) => {
                self.copy(epoch, &preference, &list);
                let is_fully_copied =
                    |source: &&MemberIndex| (0..KEYS).all(|key| self.copied.contains(&(epoch, source.0, key)));
                // Flip only after a Paxos proposal was decided in this epoch. A deliberate bug, if enabled, skips this condition.
                let ready =
                    self.epochs_with_decision.contains(&epoch) || self.has(Bug::NewListServesBeforeProposal);
                if preference.iter().filter(is_fully_copied).count() >= MAJORITY && ready {
                    self.check.counts.replica_switches += 1;
                    self.publish(list, Some(PendingReplicas { list: preference, phase: Phase::Retiring }));
                }
            }
            Some(PendingReplicas { list, phase: Phase::Retiring }) => {
                let knows_of_flip = |member: &&MemberIndex| self.nodes[usize::from(member.0)].epoch >= epoch;
                if self.rng.one_in(10) {
                    // Flip back.
                    self.publish(list, Some(PendingReplicas { list: preference, phase: Phase::Retiring }));
                } else if preference.iter().filter(knows_of_flip).count() >= MAJORITY {
                    // Finish the move.
                    self.publish(preference, None);
                }
            }
        }
    }

    fn publish(&mut self, preference: Vec<MemberIndex>, pending: Option<PendingReplicas>) {
        self.epochs.push(Placement { preference, pending, epoch: self.epochs.len() as u64 });
    }

    /// Copies some keys from a random member of `from` to the member that is new in `to`. `sync` makes a node's state durable.
    fn copy(&mut self, epoch: usize, from: &[MemberIndex], to: &[MemberIndex]) {
        let Some(new) = to.iter().find(|member| !from.contains(member)) else { return };
        let source = self.rng.pick(from).0;
        for node in [source, new.0] {
            let node = &mut self.nodes[usize::from(node)];
            node.epoch = node.epoch.max(epoch);
        }
        for key in 0..KEYS {
            if self.rng.below(10) < 6 {
                self.nodes[usize::from(source)].sync();
                let object = self.nodes[usize::from(source)].data[key].clone();
                let new = &mut self.nodes[usize::from(new.0)];
                new.data[key] = new.data[key].merge(&object);
                new.sync();
                self.copied.insert((epoch, source, key));
            }
        }
    }
}
