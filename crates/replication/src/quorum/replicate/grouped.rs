//! Starts several replications with one request for each peer, whatever their preference lists. Each still counts its own quorum, and
//! sends its own follow-up messages.

use super::{Event, Replication};
use crate::peers::{Peer, PeerError, PeerResult};
use annulus_proto::v1::{StoreAll, reply, request::Operation, store_all::Item};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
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

impl Replication {
    /// Like [`Self::start`] for each.
    pub(crate) fn start_all(replications: &[Arc<Self>]) {
        let mut groups: Vec<Group> = Vec::new();
        for replication in replications {
            let Self { quorum, token, key, object, .. } = &**replication;
            let state = &mut *replication.state.lock();
            let placement = state.installed.placement(*token);
            let is_grouped =
                |member: &&_| state.installed.me != Some(**member) && key.len() + object.len() <= WRITE_BYTES_MAX;
            for &member in placement.preference.iter().filter(is_grouped) {
                let index = groups.iter().position(|group| group.member == member).or_else(|| {
                    let peer =
                        quorum.peers.by_index(member).filter(|peer| peer.is_up() && peer.supports_groups())?;
                    let (items, replications) =
                        (Vec::with_capacity(replications.len()), Vec::with_capacity(replications.len()));
                    groups.push(Group { member, peer, items, replications });
                    Some(groups.len() - 1)
                });
                let Some(index) = index else { continue };
                groups[index].items.push(Item {
                    key: key.clone(),
                    placement_epoch: placement.epoch,
                    object: object.clone(),
                });
                groups[index].replications.push(replication.clone());
                state.sent.push(member);
                state.outstanding += 1;
            }
            replication.send_to_replicas(state);
        }
        groups.into_iter().for_each(Group::send);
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
                replication.on_event(Event::from_store_response(member, response));
            }
        };
        let (no_key, epoch) =
            (Bytes::new(), items.iter().map(|item| item.placement_epoch).max().unwrap_or_default());
        if let Err(error) = peer.send(no_key, epoch, Operation::StoreAll(StoreAll { items }), on_reply.clone()) {
            on_reply(Err(error));
        }
    }
}
