//! `CLIENT LIST` across nodes.

use crate::parts::NodeParts;
use annulus_proto::v1::{ClientList, ListClients, reply, request::Operation};
use annulus_redis::broker::Broker;
use annulus_replication::peers::Peers;
use annulus_replication::ring_state::RingState;
use bytes::Bytes;
use std::net::IpAddr;
use std::sync::Arc;

/// Exchanges lists of client connections with the other nodes.
pub(crate) struct ClientLists {
    ring: Arc<RingState>,
    peers: Arc<Peers>,
    /// Provides access to this node's client connections.
    broker: Arc<Broker>,
}

impl ClientLists {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self { ring: parts.ring.clone(), peers: parts.peers.clone(), broker: parts.broker.clone() }
    }

    /// Returns the `CLIENT LIST` output of each peer that responds in time. `filter` holds the command's arguments, and `client` is
    /// the address of its sender.
    ///
    /// Returns nothing for a *cluster client*: one that has requested the cluster topology from this node or from a peer. Such a
    /// client queries every node itself.
    pub(crate) async fn list_peer_clients(&self, filter: &[Bytes], client: Option<IpAddr>) -> Vec<String> {
        if client.is_some_and(|client| self.broker.is_cluster_client(client)) {
            return Vec::new();
        }
        let client = client.map_or_else(String::new, |client| client.to_string());
        let request = Operation::ListClients(ListClients { filter: filter.to_vec(), client });
        let responses = self.peers.broadcast(&request).await;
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
    pub(crate) fn handle_list_clients(&self, request: &ListClients) -> reply::Result {
        let is_cluster_client = request.client.parse().is_ok_and(|client| self.broker.is_cluster_client(client));
        // `list_clients` derives an offset for the client IDs from this node's member index, so that no two nodes list the same ID.
        let member_index = self.ring.with_current(|installed| installed.me).flatten().map_or(0, |me| me.0);
        reply::Result::Clients(ClientList {
            lines: self.broker.list_clients(&request.filter, member_index),
            is_cluster_client,
        })
    }
}
