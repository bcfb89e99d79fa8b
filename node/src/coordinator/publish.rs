//! Pub/sub and client lists across nodes.

use super::Coordinator;
use annulus_proto::v1::{
    ClientList, ListClients, Listening, Publish, Subscribers, reply, request::Operation, subscribers,
};
use annulus_redis::broker::{Message, Names, Subscription};
use bytes::Bytes;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::net::IpAddr;

impl Coordinator {
    /// Delivers a message on this node and on every reachable node, and returns the total number of deliveries. A node that does
    /// not respond in time is not counted, but may have delivered the message.
    pub(super) async fn publish_everywhere(&self, message: Message) -> u64 {
        let here = self.parts.broker.deliver(&message);
        let Message { channel, payload, sharded } = message;
        let there = self.ask_all(&Operation::Publish(Publish { channel, payload, sharded })).await;
        let counts =
            there.into_iter().map(|answer| if let reply::Result::Delivered(count) = answer { count } else { 0 });
        here + counts.sum::<u64>()
    }

    pub(super) async fn subscribers_everywhere(
        &self,
        subscription: Subscription,
        names: Names,
        client: Option<IpAddr>,
    ) -> BTreeMap<Bytes, u64> {
        let broker = &self.parts.broker;
        let here: BTreeMap<Bytes, u64> = broker.subscribers(subscription, &names).into_iter().collect();
        if client.is_some_and(|client| broker.is_cluster_client(client)) {
            return here;
        }
        let kind = match subscription {
            Subscription::Channel => subscribers::Kind::Channels,
            Subscription::Pattern => subscribers::Kind::Patterns,
            Subscription::ShardChannel => subscribers::Kind::ShardChannels,
        };
        let (names, pattern) = match names {
            Names::These(names) => (names, Bytes::new()),
            Names::Matching(pattern) => (Vec::new(), pattern),
        };
        let client = client.map_or_else(String::new, |client| client.to_string());
        let asked = Subscribers { kind: kind.into(), names, pattern, client };
        let mut all = here.clone();
        for answer in self.ask_all(&Operation::Subscribers(asked)).await {
            let reply::Result::Listening(Listening { names, counts, adds_up }) = answer else { continue };
            if adds_up {
                return here;
            }
            names.into_iter().zip(counts).for_each(|(name, count)| *all.entry(name).or_default() += count);
        }
        all
    }

    /// Returns the CLIENT LIST of each peer that responds in time. Empty for a cluster client, which queries every node itself.
    pub(super) async fn clients_of_peers(&self, filter: &[Bytes], client: Option<IpAddr>) -> Vec<String> {
        if client.is_some_and(|client| self.parts.broker.is_cluster_client(client)) {
            return Vec::new();
        }
        let client = client.map_or_else(String::new, |client| client.to_string());
        let (asked, peers) = (ListClients { filter: filter.to_vec(), client }, self.parts.peers.all());
        let asked = peers.iter().filter(|peer| peer.is_up() && peer.hello().lists_clients).map(|peer| {
            let request = peer.request(Bytes::new(), 0, Operation::ListClients(asked.clone()));
            tokio::time::timeout(self.parts.limits.replica_timeout, request)
        });
        let mut lists = Vec::new();
        for answer in join_all(asked).await {
            match answer {
                Ok(Ok(reply::Result::Clients(ClientList { adds_up: true, .. }))) => return Vec::new(),
                Ok(Ok(reply::Result::Clients(ClientList { lines, .. }))) => lists.push(lines),
                _ => {}
            }
        }
        lists
    }

    /// Lists this node's client connections for a peer.
    pub(super) fn clients_for(&self, asked: &ListClients) -> reply::Result {
        let parts = &self.parts;
        let adds_up = asked.client.parse().is_ok_and(|client| parts.broker.is_cluster_client(client));
        let member = parts.ring.look(|installed| installed.me).flatten().map_or(0, |me| me.0);
        reply::Result::Clients(ClientList { lines: parts.broker.list_clients(&asked.filter, member), adds_up })
    }

    /// Sends a request to every reachable peer, and returns the replies that arrive in time.
    pub(super) async fn ask_all(&self, operation: &Operation) -> Vec<reply::Result> {
        let peers = self.parts.peers.all();
        let asked = peers.iter().filter(|peer| peer.is_up()).map(|peer| {
            let request = peer.request(Bytes::new(), 0, operation.clone());
            async { tokio::time::timeout(self.parts.limits.replica_timeout, request).await.ok()?.ok() }
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Delivers a message that was published on another node.
    pub(super) fn deliver_for(&self, message: &Publish) -> reply::Result {
        let Publish { channel, payload, sharded } = message.clone();
        reply::Result::Delivered(self.parts.broker.deliver(&Message { channel, payload, sharded }))
    }

    /// Returns this node's subscriptions in reply to a peer.
    pub(super) fn subscribers_for(&self, asked: &Subscribers) -> reply::Result {
        let subscription = match asked.kind() {
            subscribers::Kind::Channels => Subscription::Channel,
            subscribers::Kind::Patterns => Subscription::Pattern,
            subscribers::Kind::ShardChannels => Subscription::ShardChannel,
        };
        let names = match asked.names.is_empty() {
            true => Names::Matching(asked.pattern.clone()),
            false => Names::These(asked.names.clone()),
        };
        let broker = &self.parts.broker;
        let (names, counts) = broker.subscribers(subscription, &names).into_iter().unzip();
        let adds_up = asked.client.parse().is_ok_and(|client| broker.is_cluster_client(client));
        reply::Result::Listening(Listening { names, counts, adds_up })
    }
}
