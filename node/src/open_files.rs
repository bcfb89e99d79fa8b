//! Raises the process's limit of open files, and divides it among a node's storage, peers and clients.
//!
//! Each socket is an open file. If connections could take all files, the storage engine could not flush, and the node would exit.

use crate::config::Limits;

/// The lowest limit with which a node starts.
const LIMIT_MIN: usize = 512;
/// The limit to assume if it cannot be read.
const LIMIT_DEFAULT: u64 = 1024;
/// Files for journals, running flushes and compactions, credentials, listeners and the runtime.
const OTHER_FILES: usize = 128;
/// The sizes beyond which more files do not help.
const TABLES_MAX: usize = 900;
const PEER_SOCKETS_MAX: usize = 4096;

/// Raises the soft limit of open files to the hard limit, and returns the limit that then applies.
#[must_use]
pub fn raise_limit() -> usize {
    let limit = rlimit::increase_nofile_limit(u64::MAX).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot raise the limit of open files");
        rlimit::Resource::NOFILE.get().map_or(LIMIT_DEFAULT, |(soft, _)| soft)
    });
    // The limit may be infinite, but a file descriptor is an `i32`.
    usize::try_from(limit.min(i32::MAX as u64)).unwrap_or(usize::MAX)
}

/// The error for a limit that leaves no files for clients.
#[derive(Debug, thiserror::Error)]
#[error(
    "the limit of open files is {0}, but a node needs at least {LIMIT_MIN}; raise the hard limit (`ulimit -Hn`)"
)]
pub struct LimitTooLow(usize);

/// The numbers of files that the parts of a node may have open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileBudgets {
    /// Tables that the storage engine keeps open.
    pub tables: usize,
    /// Sockets on the peer port.
    pub peer_sockets: usize,
    /// Connections on the HTTP port. As many sockets again may be closing.
    pub http_connections: usize,
    /// Sockets on the RESP and gRPC ports together, including those that are being refused.
    pub client_sockets: usize,
}

impl FileBudgets {
    /// Divides a limit. Clients get the files that the other parts leave.
    ///
    /// # Errors
    /// Fails if the limit is too low for a node.
    pub fn new(limit: usize) -> Result<Self, LimitTooLow> {
        if limit < LIMIT_MIN {
            return Err(LimitTooLow(limit));
        }
        let tables = (limit / 4).min(TABLES_MAX);
        let peer_sockets = (limit / 16 * 3).min(PEER_SOCKETS_MAX);
        // A node opens as many connections to its peers as they open to it. Handshakes take the last third of `peer_sockets`.
        let outgoing_sockets = peer_sockets / 3 * 2;
        let http_connections = (limit / 64).min(Limits::default().http_connections_max);
        let client_sockets = limit - OTHER_FILES - tables - peer_sockets - outgoing_sockets - 2 * http_connections;
        Ok(Self { tables, peer_sockets, http_connections, client_sockets })
    }

    /// Returns the number of client connections that the budget allows. The remaining sockets are for sending refusals.
    #[must_use]
    pub fn connections_max(&self) -> usize {
        self.client_sockets / 8 * 7
    }

    /// Returns the number of concurrent handshakes on the peer port that leaves enough sockets for the peers.
    #[must_use]
    pub fn peer_handshakes_max(&self) -> usize {
        self.peer_sockets / 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_files_that_storage_and_peers_leave() {
        let connections = |limit| FileBudgets::new(limit).ok().map(|budgets| budgets.connections_max());
        assert_eq!([511, 512, 1024, 4096].map(connections), [None, Some(70), Some(252), Some(1449)]);
        assert!(connections(20_000) >= Some(Limits::default().connections_max));
    }
}
