//! Pub/Sub across nodes. Each node's `Broker` manages the subscriptions of that node's clients.

use crate::parts::NodeParts;
use annulus_proto::v1::{Publish, SubscriberCounts, Subscribers, reply, request::Operation, subscribers};
use annulus_redis::broker::{Broker, Message, NameFilter, Subscription};
use annulus_replication::peers::{Peers, Publisher};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Publishes messages to the subscribers of all nodes, and counts those subscribers.
pub(crate) struct PubSub {
    broker: Arc<Broker>,
    peers: Arc<Peers>,
    publisher: Publisher,
}

impl PubSub {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            broker: parts.broker.clone(),
            peers: parts.peers.clone(),
            publisher: Publisher::new(parts.peers.clone()),
        }
    }

    /// Delivers a message on this node and on every reachable node, and returns the total number of deliveries. A node that is
    /// slow or does not respond in time is not counted, but may have delivered the message.
    pub(crate) async fn publish_to_cluster(&self, message: Message) -> u64 {
        let local = self.broker.deliver(&message);
        let Message { channel, payload, sharded, tenant } = message;
        local + self.publisher.publish(&Publish { channel, payload, sharded, tenant }).await
    }

    /// Counts the subscribers of each channel or pattern on all reachable nodes, for the client at the address `client`.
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
    ) -> BTreeMap<Bytes, u64> {
        let broker = &self.broker;
        let local: BTreeMap<Bytes, u64> = broker.subscribers(subscription, &names, &tenant).into_iter().collect();
        if client.is_some_and(|client| broker.is_cluster_client(client)) {
            return local;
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
        let mut totals = local.clone();
        for response in self.peers.broadcast(&Operation::Subscribers(request)).await {
            let reply::Result::SubscriberCounts(SubscriberCounts { names, counts, is_cluster_client }) = response
            else {
                continue;
            };
            if is_cluster_client {
                return local;
            }
            names.into_iter().zip(counts).for_each(|(name, count)| *totals.entry(name).or_default() += count);
        }
        totals
    }

    /// Delivers a message that was published on another node.
    pub(crate) fn handle_publish(&self, message: Publish) -> reply::Result {
        reply::Result::Delivered(self.broker.deliver(&from_peer(message)))
    }

    /// Tells another node whether to send the payload of a message.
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
