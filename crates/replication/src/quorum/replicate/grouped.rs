//! Starts several replications with one request for each peer, whatever their preference lists. Each still counts its own quorum, and
//! sends its own follow-up messages.

use super::Replication;
use super::actions::store_event;
use crate::peers::{Peer, PeerError, PeerResult, Peers};
use annulus_proto::v1::{StoreAll, reply, request::Operation, store_all::Item};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::replicate::{Action, LocalRing};
use std::sync::Arc;
use tokio::time::timeout_at;

/// A write with a larger key and object gets requests of its own.
const WRITE_BYTES_MAX: usize = 16 << 10;

/// The writes for one peer.
struct Group {
    member: MemberIndex,
    peer: Arc<Peer>,
    items: Vec<Item>,
    replications: Vec<Arc<Replication>>,
}

/// One group for each peer.
struct Groups {
    groups: Vec<Group>,
    /// The most writes that a group can get.
    writes: usize,
}

impl Replication {
    /// Like [`Self::start`] for each.
    pub(crate) fn start_all(replications: &[Arc<Self>]) {
        let mut groups = Groups { groups: Vec::new(), writes: replications.len() };
        for replication in replications {
            let machine = &mut *replication.machine.lock();
            machine.start(&**replication);
            while let Some(action) = machine.next_action() {
                let is_grouped =
                    matches!(action, Action::Store(member) if groups.try_add(replication, machine.ring(), member));
                if !is_grouped {
                    replication.perform(action, machine);
                }
            }
        }
        groups.groups.into_iter().for_each(Group::send);
    }

    /// Waits until each quorum is complete or impossible, but only until the time at which a write turns to fallbacks.
    pub(crate) async fn wait_for_all(replications: &[Arc<Self>]) {
        let Some(first) = replications.first() else { return };
        let outcomes = async {
            for replication in replications.iter().rev() {
                let _ = replication.wait_for_outcome().await;
            }
        };
        let _ = timeout_at(first.started + first.quorum.limits.replica_timeout, outcomes).await;
    }
}

impl Groups {
    /// Adds a write to the group of a member. Returns `false` if it needs a request of its own.
    fn try_add(&mut self, replication: &Arc<Replication>, ring: &LocalRing, member: MemberIndex) -> bool {
        let Replication { quorum, token, key, object, .. } = &**replication;
        let Some(placement) = ring.view.placement(ring.view.partition(*token)) else { return false };
        if ring.me == Some(member)
            || !placement.preference.contains(&member)
            || key.len() + object.len() > WRITE_BYTES_MAX
        {
            return false;
        }
        let Some(group) = self.group_of(member, &quorum.peers) else { return false };
        group.items.push(Item { key: key.clone(), placement_epoch: placement.epoch, object: object.clone() });
        group.replications.push(replication.clone());
        true
    }

    /// Returns `None` if the member is down.
    fn group_of(&mut self, member: MemberIndex, peers: &Peers) -> Option<&mut Group> {
        if let Some(index) = self.groups.iter().position(|group| group.member == member) {
            return self.groups.get_mut(index);
        }
        let peer = peers.by_index(member).filter(|peer| peer.is_up())?;
        let items = Vec::with_capacity(self.writes);
        self.groups.push(Group { member, peer, items, replications: Vec::with_capacity(self.writes) });
        self.groups.last_mut()
    }
}

impl Group {
    fn send(self) {
        let Self { member, peer, items, replications } = self;
        let replications = Arc::new(replications);
        let on_reply = move |response: PeerResult| {
            let (replies, common) = match response {
                Ok(reply::Result::Replies(all)) => (all.replies, Err(PeerError::Protocol)),
                response => (Vec::new(), response),
            };
            let mut replies = replies.into_iter();
            for replication in replications.iter() {
                let response = replies.next().and_then(|reply| reply.result).map_or_else(|| common.clone(), Ok);
                replication.on_event(store_event(member, response));
            }
        };
        let no_key = Bytes::new();
        let epoch = items.iter().map(|item| item.placement_epoch).max().unwrap_or_default();
        if let Err(error) = peer.send(no_key, epoch, Operation::StoreAll(StoreAll { items }), on_reply.clone()) {
            on_reply(Err(error));
        }
    }
}
