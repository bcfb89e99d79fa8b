//! The source of a live migration into Annulus: one Redis server, or all primaries of a Redis Cluster.
//!
//! Each server reports its changed keys through a feed: its replication stream if possible, and otherwise keyspace notifications,
//! which may miss changes. Values are read separately with `DUMP`. Each call of [`Source::read`] reads one *batch*.

use super::cutover::cutover_key;
use super::link::{Link, SourceError};
use super::server::{Feeds, Server};
use super::slots::RedirectKind;
use super::topology::{ResumeState, Topology};
use super::values::{BATCH_BYTES_MAX, BATCH_KEYS_MAX, Batch, SourceValue};
use annulus_redis::dataset::Key;
use bytes::Bytes;
use dynamo::token::slot;
use futures::future::try_join_all;
use std::collections::BTreeMap;

/// Number of keys in the first batch, when their sizes are not known yet.
const FIRST_BATCH_KEYS: usize = 32;
/// Maximum number of redirections that one read follows for a key.
const REDIRECTS_MAX: usize = 4;

/// Connections to all servers of a source.
pub struct Source {
    pub topology: Topology,
    /// Number of keys in the last batch, and their size in bytes.
    last_batch: (usize, usize),
}

/// The position of a scan over the source's keys.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    /// The remaining servers, with the current one last. `None` before the first page.
    servers: Option<Vec<usize>>,
    /// The server's remaining databases, with the current one last. `None` if they have not been queried yet.
    databases: Option<Vec<u64>>,
    /// The `SCAN` cursor in the current database.
    cursor: Bytes,
}

impl Source {
    /// Connects to all servers, and starts to follow their changes.
    pub async fn open(feeds: Feeds, previous: &ResumeState) -> Result<Self, SourceError> {
        Ok(Self { topology: Topology::open(feeds, previous).await?, last_batch: (0, 0) })
    }

    /// Returns the connection for commands to each server.
    pub fn links(&mut self) -> impl Iterator<Item = &mut Link> {
        self.topology.servers.iter_mut().map(|server| &mut server.reader.link)
    }

    /// Returns whether some server has neither a replication stream nor keyspace notifications that are known to work.
    pub fn may_miss_all_changes(&self) -> bool {
        self.topology.servers.iter().any(|server| server.feed.may_miss_all_changes())
    }

    /// Returns whether the cutover message would be received.
    pub fn receives_cutover_message(&self) -> bool {
        self.topology.servers.iter().any(Server::receives_cutover_message)
    }

    /// Fails if a server has stopped reporting changes.
    pub fn check_feeds(&self) -> Result<(), SourceError> {
        match self.topology.servers.iter().find(|server| server.feed.has_ended()) {
            Some(server) => {
                Err(SourceError::Transient(format!("{} has stopped sending changes", server.address())))
            }
            None => Ok(()),
        }
    }

    /// Returns whether a server from which values are read is a replica.
    pub fn has_replica(&self) -> bool {
        self.topology.servers.iter().any(Server::is_replica)
    }

    /// Waits until each replica has every write that its primary has now.
    pub async fn catch_up(&mut self) -> Result<(), SourceError> {
        try_join_all(self.topology.servers.iter_mut().map(Server::catch_up)).await?;
        Ok(())
    }

    /// Finds every server that may have keys, and returns the replication offset of each. These offsets cover all writes so far.
    pub async fn final_offsets(&mut self) -> Result<Vec<u64>, SourceError> {
        self.topology.probe_all_slots().await?;
        self.topology.refresh().await?;
        try_join_all(self.topology.servers.iter_mut().map(Server::offset)).await
    }

    /// Returns whether all changes up to `offsets` have been received.
    pub fn has_received(&self, offsets: &[u64]) -> bool {
        let mut servers = self.topology.servers.iter().zip(offsets);
        servers.all(|(server, offset)| server.feed.position().is_none_or(|position| position.has_reached(*offset)))
    }

    /// Returns the number of keys.
    pub async fn count(&mut self) -> Result<u64, SourceError> {
        let mut count = 0;
        for server in self.topology.servers_with_keys() {
            let keyspace = self.topology.servers[server].reader.keyspace().await?;
            count += keyspace.into_iter().map(|(_, keys)| keys).sum::<u64>();
        }
        Ok(count)
    }

    /// Returns whether an administrator has requested the cutover in any way.
    pub async fn is_cutover_requested(&mut self) -> Result<bool, SourceError> {
        if self.topology.feeds.cutover_request.is_set() {
            return Ok(true);
        }
        let batch = self.read_following_redirects(vec![cutover_key()]).await?;
        Ok(batch.found.iter().any(|(_, value)| !matches!(value, SourceValue::Missing)))
    }

    /// Returns the next page of keys, or `None` at the end. A key that exists throughout the scan is returned at least once, unless
    /// the topology changes.
    pub async fn scan(&mut self, from: &mut Cursor) -> Result<Option<Vec<Key>>, SourceError> {
        let servers = from.servers.get_or_insert_with(|| self.topology.start_scan().into_iter().rev().collect());
        while let Some(&server) = servers.last() {
            let reader = &mut self.topology.servers[server].reader;
            if from.databases.is_none() {
                from.databases = Some(reader.databases().await?);
                from.cursor = Bytes::from_static(b"0");
            }
            let Some(&database) = from.databases.iter().flatten().next_back() else {
                servers.pop();
                from.databases = None;
                continue;
            };
            let (keys, next) = reader.scan(database, &from.cursor).await?;
            if next == "0" {
                from.databases.as_mut().and_then(Vec::pop);
            }
            from.cursor = next;
            self.topology.check_scanned(server, keys.iter().map(|key| slot(&key.name)).collect()).await?;
            return Ok(Some(keys));
        }
        Ok(None)
    }

    /// Returns the number of keys for the next batch, chosen to limit memory use both here and on the source.
    pub fn batch_size(&self) -> usize {
        let (keys, bytes) = self.last_batch;
        let keys_max = if keys == 0 { FIRST_BATCH_KEYS } else { BATCH_KEYS_MAX };
        (BATCH_BYTES_MAX * keys / bytes.max(1)).clamp(1, BATCH_KEYS_MAX).min(keys_max)
    }

    /// Reads the current values of `keys`. The batch lists a key as redirected only if no server was willing to return it.
    pub async fn read(&mut self, keys: Vec<Key>) -> Result<Batch, SourceError> {
        let batch = self.read_following_redirects(keys).await?;
        if !batch.found.is_empty() {
            self.last_batch = (batch.found.len(), batch.bytes);
        }
        Ok(batch)
    }

    async fn read_following_redirects(&mut self, keys: Vec<Key>) -> Result<Batch, SourceError> {
        let parts = self.by_server(keys);
        let reads =
            self.topology.servers.iter_mut().zip(parts).map(|(server, keys)| server.reader.read(keys, None));
        let mut batch = Batch::default();
        for part in try_join_all(reads).await? {
            batch.extend(part);
        }
        for _ in 0..REDIRECTS_MAX {
            let mut parts: BTreeMap<(usize, RedirectKind), Vec<Key>> = BTreeMap::new();
            for (key, redirect) in std::mem::take(&mut batch.redirected) {
                let server = self.topology.follow_redirect(&redirect).await?;
                parts.entry((server, redirect.kind)).or_default().push(key);
            }
            for ((server, kind), keys) in parts {
                batch.extend(self.topology.servers[server].reader.read(keys, Some(kind)).await?);
            }
        }
        Ok(batch)
    }

    /// Returns those of `keys` that may not exist on the source. The result includes keys that have moved to another server.
    pub async fn missing(&mut self, keys: Vec<Key>) -> Result<Vec<Key>, SourceError> {
        let parts = self.by_server(keys);
        let queried =
            self.topology.servers.iter_mut().zip(parts).map(|(server, keys)| server.reader.missing(keys));
        Ok(try_join_all(queried).await?.concat())
    }

    /// Groups keys by server, and sorts each group by database.
    fn by_server(&self, mut keys: Vec<Key>) -> Vec<Vec<Key>> {
        keys.sort_unstable();
        let mut parts = vec![Vec::new(); self.topology.servers.len()];
        for key in keys {
            parts[self.topology.owner(slot(&key.name))].push(key);
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::SourceConfig;
    use super::super::cutover::CutoverRequest;
    use super::super::key_queue::KeyQueue;
    use super::super::link::{Incoming, Reply};
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    /// Mocks a server that has three databases with one key each, and replies to `INFO` with `info`.
    async fn serve_mock(mut stream: TcpStream, info: &'static str) -> std::io::Result<()> {
        let (from, mut to) = stream.split();
        let (mut from, mut database) = (Incoming::new(from), 0);
        let string_bytes_max = 100;
        loop {
            let command: Vec<String> =
                from.next(string_bytes_max).await?.elements().iter().map(Reply::text).collect();
            let response = match command[0].as_str() {
                "INFO" => format!("${}\r\n{info}\r\n", info.len()),
                "SELECT" if "012".contains(&command[1]) => {
                    database = command[1].parse().unwrap_or(0);
                    String::from("+OK\r\n")
                }
                "SELECT" => String::from("-ERR DB index is out of range\r\n"),
                "SCAN" => format!("*2\r\n$1\r\n0\r\n*1\r\n$1\r\n{database}\r\n"),
                _ => String::from("-NOPERM\r\n"),
            };
            to.write_all(response.as_bytes()).await?;
        }
    }

    /// Scans a mock server, and returns its keys, each with its database.
    async fn scan_mock(info: &'static str) -> Result<Vec<String>, SourceError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve_mock(stream, info));
            }
        });
        let queue_bytes_max = 1000;
        let config = SourceConfig::parse(&url, &BTreeMap::new()).unwrap();
        let changes = Arc::new(Mutex::new(KeyQueue::new(queue_bytes_max)));
        let feeds = Feeds { config, changes, cutover_request: CutoverRequest::default() };
        let mut source = Source::open(feeds, &ResumeState::default()).await?;
        let (mut cursor, mut keys) = (Cursor::default(), Vec::new());
        while let Some(page) = source.scan(&mut cursor).await? {
            let name = |key: Key| format!("{}/{}", key.database, String::from_utf8_lossy(&key.name));
            keys.extend(page.into_iter().map(name));
        }
        keys.sort();
        Ok(keys)
    }

    #[tokio::test]
    async fn databases_missing_from_info_are_scanned_too() {
        assert_eq!(scan_mock("db0:keys=1").await.unwrap(), ["0/0", "1/1", "2/2"]);
        let refused = scan_mock("db0:keys=1\r\ndb7:keys=1").await.unwrap_err();
        assert!(
            matches!(refused, SourceError::Refused(_)),
            "a database that cannot be selected must fail the scan: {refused}"
        );
    }
}
