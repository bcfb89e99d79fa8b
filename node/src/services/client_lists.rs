//! `CLIENT LIST` across nodes.

use crate::parts::NodeParts;
use crate::peers::Peers;
use crate::ring_state::RingState;
use annulus_proto::v1::{ClientList, ListClients, reply, request::Operation};
use annulus_redis::broker::Broker;
use bytes::Bytes;
use std::net::IpAddr;
use std::sync::Arc;

/// Exchanges lists of client connections with the other nodes.
pub(crate) struct ClientLists {
    ring: Arc<RingState>,
    peers: Arc<Peers>,
    broker: Arc<Broker>,
}

impl ClientLists {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self { ring: parts.ring.clone(), peers: parts.peers.clone(), broker: parts.broker.clone() }
    }

    /// Returns the CLIENT LIST of each peer that responds in time. Empty for a cluster client, which queries every node itself.
    pub(crate) async fn list_peer_clients(&self, filter: &[Bytes], client: Option<IpAddr>) -> Vec<String> {
        if client.is_some_and(|client| self.broker.is_cluster_client(client)) {
            return Vec::new();
        }
        let client = client.map_or_else(String::new, |client| client.to_string());
        let request = Operation::ListClients(ListClients { filter: filter.to_vec(), client });
        // Version 0.5.0 and earlier do not list their clients.
        let responses = self.peers.broadcast_to(&request, |peer| peer.hello().supports_list_clients).await;
        let mut lists = Vec::new();
        for response in responses {
            match response {
                reply::Result::Clients(ClientList { is_cluster_client: true, .. }) => return Vec::new(),
                reply::Result::Clients(ClientList { lines, .. }) => lists.push(lines),
                _ => {}
            }
        }
        lists
    }

    /// Lists this node's client connections for a peer.
    pub(crate) fn handle_list_clients(&self, asked: &ListClients) -> reply::Result {
        let is_cluster_client = asked.client.parse().is_ok_and(|client| self.broker.is_cluster_client(client));
        let member = self.ring.with_current(|installed| installed.me).flatten().map_or(0, |me| me.0);
        reply::Result::Clients(ClientList {
            lines: self.broker.list_clients(&asked.filter, member),
            is_cluster_client,
        })
    }
}
