//! Sends Pub/Sub messages to the other nodes. A small message goes to all of them. For a large one, each is first asked whether it has
//! a subscriber.
//!
//! An answer applies to one message only, so a new subscription needs no announcement. A peer that does not answer gets the message.

use super::{Peer, Peers};
use annulus_proto::v1::{Publish, reply, request::Operation};
use bytes::Bytes;
use futures::future::join_all;
use quick_cache::sync::Cache;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout_at};

/// Payloads up to this size are sent without asking.
const UNASKED_BYTES_MAX: usize = 1 << 10;
/// A peer that has not answered by then gets the payload, before its silence closes the stream.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(100);
/// Maximum number of entries in [`Publisher::subscribed`].
const SUBSCRIBED_MAX: usize = 8192;
const NO_KEY: Bytes = Bytes::new();
const NO_PLACEMENT_EPOCH: u64 = 0;

/// The sending side of Pub/Sub between nodes.
pub struct Publisher {
    peers: Arc<Peers>,
    /// Hashes of a channel and a peer that has delivered the channel's last large message. Such a peer is not asked, which saves a
    /// round trip.
    subscribed: Cache<u64, ()>,
}

impl Publisher {
    /// Creates a publisher that knows of no subscribers.
    #[must_use]
    pub fn new(peers: Arc<Peers>) -> Self {
        Self { peers, subscribed: Cache::new(SUBSCRIBED_MAX) }
    }

    /// Sends a message to every connected peer that may have a subscriber, and returns the number of deliveries. A peer that is slow or
    /// does not respond in time is not counted, but may deliver the message. Each peer gets messages in the order of the calls.
    pub async fn publish(&self, message: &Publish) -> u64 {
        let peers = self.peers.all().into_iter().filter(|peer| peer.is_connected());
        join_all(peers.map(|peer| self.publish_to(peer, message))).await.into_iter().flatten().sum()
    }

    /// Returns the number of deliveries, or `None` if it is unknown.
    async fn publish_to(&self, peer: Arc<Peer>, message: &Publish) -> Option<u64> {
        let (started, is_awaited) = (Instant::now(), peer.is_awaited());
        let entry = (message.payload.len() > UNASKED_BYTES_MAX).then(|| entry_for(&peer, message));
        let asks = is_awaited
            && entry.is_some_and(|entry| {
                self.subscribed.get(&entry).is_none() && peer.hello().supports_has_subscribers
            });
        let question = || Operation::HasSubscribers(Publish { payload: Bytes::new(), ..message.clone() });
        let answer = asks.then(|| peer.start_request(NO_KEY, NO_PLACEMENT_EPOCH, question()).ok()).flatten();
        // A task that has used up its budget would otherwise join the queue only later, and so out of order.
        let turn = unconstrained(peer.publish_turn.lock()).await;
        if let Some(answer) = answer
            && let Ok(Ok(reply::Result::Delivered(0))) = timeout_at(started + ANSWER_WAIT_MAX, answer).await
        {
            return Some(0);
        }
        let reply = peer.start_request(NO_KEY, NO_PLACEMENT_EPOCH, Operation::Publish(message.clone())).ok();
        drop(turn);
        let reply = timeout_at(started + self.peers.limits.replica_timeout, reply.filter(|_| is_awaited)?).await;
        let Ok(Ok(reply::Result::Delivered(count))) = reply else { return None };
        match entry {
            Some(entry) if count > 0 => self.subscribed.insert(entry, ()),
            Some(entry) => drop(self.subscribed.remove(&entry)),
            None => {}
        }
        Some(count)
    }
}

fn entry_for(peer: &Peer, Publish { channel, sharded, tenant, .. }: &Publish) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((peer.node_id(), channel, sharded, tenant))
}
