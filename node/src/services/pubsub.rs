//! Pub/Sub across nodes. Each node's `Broker` manages the subscriptions of that node's clients.
//!
//! A subscriber gets every message, or loses its connection. Each node keeps a [backlog] for each other member in an [outbox]. If the
//! receiver's [inbox] shows a *gap*, it disconnects its subscribers.

mod backlog;
mod inbox;
mod legacy;
mod outbox;

use crate::parts::NodeParts;
use annulus_proto::v1::messages::entry::Kind;
use annulus_proto::v1::{
    Deliveries, Messages, Publish, SubscriberCounts, Subscribers, expired, reply, request::Operation, subscribers,
};
use annulus_redis::broker::events::{EventClasses, KeyEvent};
use annulus_redis::broker::{Broker, Gap, Message, NameFilter, Subscription};
use annulus_replication::peers::Peers;
use annulus_replication::ring_state::RingState;
use bytes::Bytes;
use inbox::Inbox;
use outbox::Outboxes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// How long a sender keeps an entry, and how long a receiver waits for a sender that has lost its stream.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes messages to the subscribers of all nodes, and counts those subscribers.
pub(crate) struct PubSub {
    broker: Arc<Broker>,
    ring: Arc<RingState>,
    peers: Arc<Peers>,
    pub(super) outboxes: Outboxes,
    /// An inbox is locked while its entries are delivered, which keeps them in order.
    inboxes: Mutex<BTreeMap<Uuid, Arc<Mutex<Inbox>>>>,
}

impl PubSub {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            broker: parts.broker.clone(),
            ring: parts.ring.clone(),
            peers: parts.peers.clone(),
            outboxes: Outboxes::new(parts),
            inboxes: Mutex::default(),
        }
    }

    /// Delivers a message on all nodes, and returns the number of deliveries. A node that is slow or down is not counted.
    pub(crate) async fn publish_to_cluster(&self, message: Message) -> u64 {
        self.broker.deliver(&message) + self.outboxes.send_to_all(Kind::Message(to_peer(&message))).await
    }

    /// Disconnects the subscribers whenever a member has been cut off for too long, or was removed without announcing its end.
    pub(crate) async fn watch_members(self: Arc<Self>) {
        let mut epochs = self.ring.watch();
        loop {
            self.outboxes.follow_ring();
            self.check_inboxes();
            let _ = tokio::time::timeout(CHECK_INTERVAL, epochs.changed()).await;
        }
    }

    fn check_inboxes(&self) {
        let mut inboxes = self.inboxes.lock();
        self.peers.all().iter().for_each(|peer| _ = inboxes.entry(peer.incarnation()).or_default());
        inboxes.retain(|node, inbox| {
            let mut inbox = inbox.lock();
            self.disconnect_if(match self.peers.by_incarnation(*node) {
                Some(peer) => inbox.check_member(|| self.peers.may_be_running(&peer)),
                None => inbox.check_other(),
            });
            !inbox.is_obsolete()
        });
    }

    fn disconnect_if(&self, has_gap: bool) {
        if has_gap {
            self.broker.disconnect(Gap::Messages);
        }
    }

    /// Records that another node has opened a stream.
    pub(crate) fn stream_opened(&self, sender: Uuid, run: u64, closed: CancellationToken) {
        self.disconnect_if(self.inboxes.lock().entry(sender).or_default().lock().open(run, closed));
    }

    /// Delivers the new entries of a batch. Passes those that are not messages to `handle_other`, which returns their deliveries.
    /// Returns `None` if the sender has restarted since.
    pub(crate) fn handle_messages(
        &self,
        sender: Uuid,
        batch: Messages,
        handle_other: impl Fn(Kind) -> u64,
    ) -> Option<reply::Result> {
        let inbox = self.inboxes.lock().get(&sender)?.clone();
        let mut inbox = inbox.lock();
        self.disconnect_if(inbox.start_batch(&batch)?);
        let counts = (batch.first..u64::MAX).zip(batch.entries).map_while(|(number, entry)| {
            let count = match entry.kind {
                _ if number < inbox.next => return Some(0),
                Some(Kind::Message(message)) => self.broker.deliver(&from_peer(message)),
                Some(Kind::Offer(offer)) => (!self.broker.has_subscribers(&from_peer(offer))).then_some(0)?,
                other => {
                    inbox.has_ended |= matches!(other, Some(Kind::End(_)));
                    other.map_or(0, &handle_other)
                }
            };
            inbox.next = number + 1;
            Some(count)
        });
        Some(reply::Result::Deliveries(Deliveries { counts: counts.collect() }))
    }

    /// Counts the subscribers of each channel or pattern on all reachable nodes, for the client at the address `client`. Also returns
    /// whether all nodes have replied.
    ///
    /// A *cluster client* is one that has requested the cluster topology. It queries every node and adds up the results itself, so it
    /// gets only this node's counts. Only a node that served the topology knows that the client is a cluster client. If a peer served
    /// it, that peer sets `is_cluster_client` in its reply.
    pub(crate) async fn count_subscribers(
        &self,
        subscription: Subscription,
        names: NameFilter,
        client: Option<IpAddr>,
        tenant: Bytes,
    ) -> (BTreeMap<Bytes, u64>, bool) {
        let broker = &self.broker;
        let local: BTreeMap<Bytes, u64> = broker.subscribers(subscription, &names, &tenant).into_iter().collect();
        if client.is_some_and(|client| broker.is_cluster_client(client)) {
            return (local, true);
        }
        let kind = match subscription {
            Subscription::Channel => subscribers::Kind::Channels,
            Subscription::Pattern => subscribers::Kind::Patterns,
            Subscription::ShardChannel => subscribers::Kind::ShardChannels,
        };
        let (names, pattern) = match names {
            NameFilter::Exact(names) => (names, Bytes::new()),
            NameFilter::Matching(pattern) => (Vec::new(), pattern),
        };
        let client = client.map_or_else(String::new, |client| client.to_string());
        let request = Subscribers { kind: kind.into(), names, pattern, client, tenant };
        let (mut totals, mut missing) = (local.clone(), self.peers.all().len());
        for response in self.peers.broadcast(&Operation::Subscribers(request)).await {
            let reply::Result::SubscriberCounts(SubscriberCounts { names, counts, is_cluster_client }) = response
            else {
                continue;
            };
            if is_cluster_client {
                return (local, true);
            }
            missing = missing.saturating_sub(1);
            names.into_iter().zip(counts).for_each(|(name, count)| *totals.entry(name).or_default() += count);
        }
        (totals, missing == 0)
    }

    /// Delivers a message that was published on a node of version 0.8.0 or earlier.
    pub(crate) fn handle_publish(&self, message: Publish) -> reply::Result {
        reply::Result::Delivered(self.broker.deliver(&from_peer(message)))
    }

    /// Tells such a node whether to send the payload of a message.
    pub(crate) fn handle_has_subscribers(&self, message: Publish) -> reply::Result {
        reply::Result::Delivered(self.broker.has_subscribers(&from_peer(message)).into())
    }

    /// Returns this node's subscriber counts, in reply to a peer's `count_subscribers`.
    pub(crate) fn handle_subscribers(&self, request: &Subscribers) -> reply::Result {
        let subscription = match request.kind() {
            subscribers::Kind::Channels => Subscription::Channel,
            subscribers::Kind::Patterns => Subscription::Pattern,
            subscribers::Kind::ShardChannels => Subscription::ShardChannel,
        };
        let names = match request.names.is_empty() {
            true => NameFilter::Matching(request.pattern.clone()),
            false => NameFilter::Exact(request.names.clone()),
        };
        let broker = &self.broker;
        let (names, counts) = broker.subscribers(subscription, &names, &request.tenant).into_iter().unzip();
        let is_cluster_client = request.client.parse().is_ok_and(|client| broker.is_cluster_client(client));
        reply::Result::SubscriberCounts(SubscriberCounts { names, counts, is_cluster_client })
    }
}

fn from_peer(Publish { channel, payload, sharded, tenant }: Publish) -> Message {
    Message { channel, payload, sharded, tenant }
}

/// Copies a message, because a backlog must not retain its publisher's read buffer.
pub(super) fn to_peer(Message { channel, payload, sharded, tenant }: &Message) -> Publish {
    let (channel, payload) = (Bytes::copy_from_slice(channel), Bytes::copy_from_slice(payload));
    Publish { channel, payload, sharded: *sharded, tenant: tenant.clone() }
}

/// Returns the keyspace and keyevent messages for an expired key. Like `del`, `expired` is published even if no class is enabled.
pub(super) fn expired_messages(expired: &expired::Key) -> Vec<Message> {
    KeyEvent::new(expired.key.clone(), "expired").messages(EventClasses::default())
}
