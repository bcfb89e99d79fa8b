//! The network links between simulated hosts, and the faults on each link. A link can have several faults, which are removed
//! independently.

use crate::scenario::NODES_MAX;
use std::collections::BTreeMap;
use std::time::Duration;

/// Host number of the operator. The Annulus nodes have the numbers below it.
pub const OPERATOR: usize = NODES_MAX;
/// Host number that all clients share.
pub const CLIENTS: usize = NODES_MAX + 1;
/// Number of hosts.
pub const HOSTS: usize = NODES_MAX + 2;

/// Identifies a fault.
pub type FaultId = u32;

/// What a fault does to the packets on a link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Effect {
    /// Drops all packets.
    Cut,
    /// Holds packets until the fault is removed.
    Hold,
    /// Drops each packet with this probability.
    Loss(f64),
    /// Delivers each packet after this time.
    Delay(Duration),
}

/// The faults on each link, by sender and receiver.
#[derive(Default)]
pub struct Links(BTreeMap<(usize, usize), Vec<(FaultId, Effect)>>);

impl Links {
    /// Puts a fault on the links from each of the senders to each of the receivers.
    pub fn add_one_way(&mut self, fault: FaultId, effect: Effect, senders: &[usize], receivers: &[usize]) {
        for &from in senders {
            for &to in receivers.iter().filter(|&&to| to != from) {
                self.0.entry((from, to)).or_default().push((fault, effect));
            }
        }
    }

    /// Puts a fault on the links between two groups of hosts, in both directions.
    pub fn add_between(&mut self, fault: FaultId, effect: Effect, left: &[usize], right: &[usize]) {
        self.add_one_way(fault, effect, left, right);
        self.add_one_way(fault, effect, right, left);
    }

    /// Removes a fault from all links.
    pub fn remove_fault(&mut self, fault: FaultId) {
        self.0.values_mut().for_each(|faults| faults.retain(|(id, _)| *id != fault));
    }

    /// The effects on packets from one host to another.
    pub fn effects(&self, from: usize, to: usize) -> impl Iterator<Item = Effect> {
        self.0.get(&(from, to)).into_iter().flatten().map(|(_, effect)| *effect)
    }
}

/// Returns the host numbers below `end`. Pass [`OPERATOR`] to get all nodes, or [`HOSTS`] to get all hosts.
#[must_use]
pub fn hosts_below(end: usize) -> Vec<usize> {
    (0..end).collect()
}
