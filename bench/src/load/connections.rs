//! The connections of one client that uses the Redis protocol.

use crate::systems::{RespTarget, connect};
use redis::Connection;
use std::sync::Arc;
use std::time::Duration;

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster client has a connection to each node, and a standalone client to one.
pub(super) struct Connections {
    nodes: Vec<Connection>,
    /// Empty for a standalone client.
    node_by_key: Arc<[u8]>,
}

impl Connections {
    /// Standalone clients are spread over the nodes by their number, `client`.
    pub(super) fn open(target: &RespTarget, client: usize) -> anyhow::Result<Self> {
        let (addresses, node_by_key) = match target.is_cluster_aware {
            true => (&target.addresses[..], target.node_by_key.clone()),
            false => (std::slice::from_ref(&target.addresses[client % target.addresses.len()]), Arc::default()),
        };
        let open = |address: &String| {
            let connection = connect(address)?;
            connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
            Ok(connection)
        };
        Ok(Self { nodes: addresses.iter().map(open).collect::<anyhow::Result<_>>()?, node_by_key })
    }

    pub(super) fn for_key(&mut self, key: u32) -> &mut Connection {
        &mut self.nodes[self.node_by_key.get(key as usize).map_or(0, |&node| node.into())]
    }
}
