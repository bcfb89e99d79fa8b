//! The replicas of a slot, as its leader sees them.

use super::Transactions;
use crate::quorum::preference_list;
use crate::replica::slot_token;
use crate::ring_state::InstalledRing;
use annulus_proto::v1::PaxosMessage;
use annulus_store::RequestError;
use dynamo::hlc::Hlc;
use dynamo::transaction::{Message, ReplicaLists};
use std::sync::Arc;

/// The ring, and therefore the preference lists, that a leader uses for a slot.
pub(super) struct SlotPlacement {
    pub(super) installed: Arc<InstalledRing>,
    pub(super) slot: u16,
    /// The version (epoch) of the ring in which the slot's lists last changed.
    pub(super) placement_epoch: u64,
    /// Whether this node is in the list that currently serves the slot.
    pub(super) is_serving: bool,
}

impl SlotPlacement {
    /// Wraps a message for a replica, together with the current time.
    pub(super) fn paxos_message(&self, message: &Message, Hlc(now): Hlc) -> PaxosMessage {
        PaxosMessage { slot: self.slot.into(), message: message.encode(), now, saved_bytes: 0 }
    }

    /// Returns the replicas that must agree, and their quorums.
    pub(super) fn lists(&self) -> ReplicaLists {
        let placement = self.installed.placement(slot_token(self.slot));
        ReplicaLists::of(self.installed.view.ring(), placement)
    }
}

impl Transactions {
    /// Returns the placement with which this node can lead a slot, or `None` if it is not in the serving list.
    pub(super) fn placement_if_serving(&self, slot: u16) -> Result<Option<SlotPlacement>, RequestError> {
        let placement = self.slot_placement(slot)?;
        Ok(placement.is_serving.then_some(placement))
    }

    /// Returns the current placement of a slot, whether or not this node is in the serving list.
    pub(super) fn slot_placement(&self, slot: u16) -> Result<SlotPlacement, RequestError> {
        let installed = self.quorum.installed()?;
        let is_serving = installed.me.is_some_and(|me| preference_list(&installed, slot).contains(&me));
        let placement_epoch = installed.view.placement_epoch(slot_token(slot));
        Ok(SlotPlacement { installed, slot, placement_epoch, is_serving })
    }
}
