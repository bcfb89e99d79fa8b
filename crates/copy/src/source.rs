//! The source of a live migration into Annulus: one Redis server, or all primaries of a Redis Cluster.
//!
//! Each server reports its changed keys through a [`ChangeFeed`]: its replication stream if possible, and otherwise keyspace
//! notifications, which may miss changes. Values are read separately with `DUMP`. Each call of [`Source::read`] reads one *batch*.

use super::changes::{ChangeFeed, ChangeQueue, StreamPosition, replication_info};
use super::link::{Address, Link, Reply, Requests, SourceConfig, SourceError};
use annulus_redis::dataset::Key;
use annulus_redis::rdb::{self, Value};
use bytes::Bytes;
use dynamo::token::slot;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Maximum number of keys in a batch.
pub const BATCH_KEYS_MAX: usize = 512;
/// Number of keys in the first batch, when their sizes are not known yet.
const FIRST_BATCH_KEYS: usize = 32;
/// Approximate maximum size of a batch, in bytes.
const BATCH_BYTES_MAX: usize = 2 << 20;
/// Maximum number of keys in one pipeline of `DUMP` commands. The server's other clients wait while it executes a pipeline.
const PIPELINE_KEYS_MAX: usize = 64;
/// Number of keys in the first pipeline, when their sizes are not known yet.
const FIRST_PIPELINE_KEYS: usize = 8;
/// Maximum number of databases that are probed with `SELECT`. Databases with higher numbers are found only if the server lists
/// them in `INFO`.
const DATABASES_MAX: u64 = 1000;
/// The key that an administrator sets on the source to end a migration. While this key exists, the migration finishes as soon as all
/// other keys are in sync. This key is never copied.
pub const CUTOVER_KEY: &str = "annulus:switch";

/// Connections to all servers of a source.
pub struct Source {
    servers: Vec<Server>,
    /// Hash slot ranges, each with the index of its server. Empty for a standalone server.
    slots: Vec<(RangeInclusive<u64>, usize)>,
    /// Number of keys in the last batch, and their size in bytes.
    last_batch: (usize, usize),
}

/// The state that is needed to reconnect to a source and resume.
#[derive(Default)]
pub struct ResumeState {
    /// The position in the replication stream of each server that has a stream.
    positions: Vec<Arc<StreamPosition>>,
    /// All servers of the source. They are tried if the configured server is unreachable.
    addresses: Vec<Address>,
}

/// The result of reading keys from a server.
struct ReadKeys {
    /// The keys that were read, including those that turned out to be missing.
    found: Vec<(Key, SourceValue)>,
    /// Keys that were not read because `BATCH_BYTES_MAX` was reached.
    unread: Vec<Key>,
    /// Number of bytes read.
    bytes: usize,
}

struct Server {
    address: Address,
    /// The connection for commands.
    link: Link,
    /// The connection's selected database.
    database: u64,
    feed: ChangeFeed,
}

/// The value of a key on the source.
#[derive(Debug)]
pub enum SourceValue {
    Missing,
    Value {
        value: Value,
        /// Expiry time, in milliseconds since the Unix epoch.
        expires_at_ms: Option<u64>,
    },
    /// A value that Annulus cannot store, with the reason.
    Unsupported(String),
}

impl SourceValue {
    /// Whether the key or any of its fields expires by this time.
    pub fn expires_by(&self, time_ms: u64) -> bool {
        let Self::Value { value, expires_at_ms } = self else { return false };
        let is_due = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= time_ms);
        is_due(*expires_at_ms)
            || matches!(value, Value::Hash(fields) if fields.iter().any(|field| is_due(field.expires_at_ms)))
    }
}

/// The position of a scan over the source's keys.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    server: usize,
    /// The server's remaining databases, with the current one last. `None` if they have not been queried yet.
    databases: Option<Vec<u64>>,
    /// The `SCAN` cursor in the current database.
    cursor: Bytes,
}

impl Source {
    /// Connects to all servers, and starts to follow their changes. Also returns `true` if every server has resumed its replication
    /// stream at the position in `previous`, so that no change was missed.
    pub async fn open(
        config: &SourceConfig,
        changes: &ChangeQueue,
        previous: &ResumeState,
    ) -> Result<(Self, bool), SourceError> {
        let (mut first_link, queried) = connect_to_any(config, previous).await?;
        let (mut addresses, mut slots) = (Vec::new(), Vec::new());
        for range in cluster_slots(&mut first_link).await? {
            let (range, address) = parse_slot_range(range, &queried)
                .ok_or_else(|| SourceError::Transient(String::from("CLUSTER SLOTS lists no primary")))?;
            let server = addresses.iter().position(|listed| *listed == address).unwrap_or(addresses.len());
            if server == addresses.len() {
                addresses.push(address);
            }
            slots.push((range, server));
        }
        if addresses.is_empty() {
            addresses.push(queried);
        }
        let (mut servers, mut all_resumed) = (Vec::new(), true);
        for address in addresses {
            let mut link = Link::open(config, &address).await?;
            let (feed, missed_nothing) =
                ChangeFeed::start(config, &address, &mut link, changes, &previous.positions).await?;
            all_resumed &= missed_nothing;
            servers.push(Server { address, link, database: 0, feed });
        }
        Ok((Self { servers, slots, last_batch: (0, 0) }, all_resumed))
    }

    /// Whether the source is not a Redis Cluster.
    pub fn is_standalone(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the state that is needed to reconnect and resume.
    pub fn resume_state(&self) -> ResumeState {
        ResumeState {
            positions: self.servers.iter().filter_map(|server| server.feed.position().cloned()).collect(),
            addresses: self.servers.iter().map(|server| server.address.clone()).collect(),
        }
    }

    /// Returns the connection for commands to each server.
    pub fn links(&mut self) -> impl Iterator<Item = &mut Link> {
        self.servers.iter_mut().map(|server| &mut server.link)
    }

    /// Returns whether all servers have a replication stream, so that every change is reported.
    pub fn reports_all_changes(&self) -> bool {
        self.servers.iter().all(|server| server.feed.position().is_some())
    }

    /// Returns whether some server has neither a replication stream nor keyspace notifications that are known to work.
    pub fn may_miss_all_changes(&self) -> bool {
        self.servers.iter().any(|server| server.feed.may_miss_all_changes())
    }

    /// Fails if a server has stopped reporting changes.
    pub fn check(&self) -> Result<(), SourceError> {
        match self.servers.iter().find(|server| server.feed.has_ended()) {
            Some(server) => Err(SourceError::Transient(format!("{} has stopped sending changes", server.address))),
            None => Ok(()),
        }
    }

    /// Returns the current replication offset of each server, or zero for a server without a replication stream.
    pub async fn offsets(&mut self) -> Result<Vec<u64>, SourceError> {
        let mut offsets = Vec::new();
        for server in &mut self.servers {
            offsets.push(if server.feed.position().is_some() {
                let (_replication_id, offset) = replication_info(&mut server.link).await?;
                offset
            } else {
                0
            });
        }
        Ok(offsets)
    }

    /// Returns whether all changes up to `offsets` have been received.
    pub fn has_received(&self, offsets: &[u64]) -> bool {
        let mut servers = self.servers.iter().zip(offsets);
        servers.all(|(server, offset)| server.feed.position().is_none_or(|position| position.has_reached(*offset)))
    }

    /// Returns the number of keys.
    pub async fn count(&mut self) -> Result<u64, SourceError> {
        let mut count = 0;
        for server in &mut self.servers {
            count += server.keyspace().await?.into_iter().map(|(_, keys)| keys).sum::<u64>();
        }
        Ok(count)
    }

    /// Returns whether an administrator has set the cutover key.
    pub async fn is_cutover_requested(&mut self) -> Result<bool, SourceError> {
        let key = Key { database: 0, name: Bytes::from_static(CUTOVER_KEY.as_bytes()) };
        Ok(self.missing(vec![key]).await?.is_empty())
    }

    /// Returns the next page of keys, or `None` at the end. A key that exists throughout the scan is returned at least once.
    pub async fn scan(&mut self, from: &mut Cursor) -> Result<Option<Vec<Key>>, SourceError> {
        loop {
            let Some(server) = self.servers.get_mut(from.server) else { return Ok(None) };
            if from.databases.is_none() {
                from.databases = Some(server.databases().await?);
                from.cursor = Bytes::from_static(b"0");
            }
            let Some(&database) = from.databases.iter().flatten().next_back() else {
                (from.server, from.databases) = (from.server + 1, None);
                continue;
            };
            if !server.select(database).await? {
                let why = format!("{} has keys in database {database}, but refuses to select it", server.address);
                return Err(SourceError::Refused(why));
            }
            let count = BATCH_KEYS_MAX.to_string();
            let page = server.link.request(&[b"SCAN", &from.cursor, b"COUNT", count.as_bytes()]).await?.elements();
            let [Reply::String(next), Reply::Array(names)] = &page[..] else {
                return Err(SourceError::Transient(String::from("unexpected reply to SCAN")));
            };
            from.cursor = next.clone();
            if next == "0" {
                from.databases.as_mut().and_then(Vec::pop);
            }
            let name = |reply: &Reply| if let Reply::String(name) = reply { Some(name.clone()) } else { None };
            return Ok(Some(names.iter().filter_map(name).map(|name| Key { database, name }).collect()));
        }
    }

    /// Returns the number of keys for the next batch, chosen to limit memory use both here and on the source.
    pub fn batch_size(&self) -> usize {
        let (keys, bytes) = self.last_batch;
        let keys_max = if keys == 0 { FIRST_BATCH_KEYS } else { BATCH_KEYS_MAX };
        (BATCH_BYTES_MAX * keys / bytes.max(1)).clamp(1, BATCH_KEYS_MAX).min(keys_max)
    }

    /// Reads the current values of `keys`. Also returns the keys that were not read because a server had already returned
    /// `BATCH_BYTES_MAX` bytes.
    pub async fn read(&mut self, keys: Vec<Key>) -> Result<(Vec<(Key, SourceValue)>, Vec<Key>), SourceError> {
        let parts = self.by_server(keys);
        let read = self.servers.iter_mut().zip(parts).map(|(server, keys)| server.read(keys));
        let (mut found, mut unread, mut bytes) = (Vec::new(), Vec::new(), 0);
        for part in try_join_all(read).await? {
            found.extend(part.found);
            unread.extend(part.unread);
            bytes += part.bytes;
        }
        if !found.is_empty() {
            self.last_batch = (found.len(), bytes);
        }
        Ok((found, unread))
    }

    /// Returns those of `keys` that do not exist on the source.
    pub async fn missing(&mut self, keys: Vec<Key>) -> Result<Vec<Key>, SourceError> {
        let parts = self.by_server(keys);
        let queried = self.servers.iter_mut().zip(parts).map(|(server, keys)| server.missing(keys));
        Ok(try_join_all(queried).await?.concat())
    }

    /// Groups keys by server, and sorts each group by database.
    fn by_server(&self, mut keys: Vec<Key>) -> Vec<Vec<Key>> {
        keys.sort_unstable();
        let mut parts = vec![Vec::new(); self.servers.len()];
        for key in keys {
            parts[self.server_of(&key.name)].push(key);
        }
        parts
    }

    fn server_of(&self, name: &[u8]) -> usize {
        let slot = u64::from(slot(name));
        self.slots.iter().find(|(range, _)| range.contains(&slot)).map_or(0, |(_, server)| *server)
    }
}

impl Server {
    /// Selects a database. Returns whether it exists.
    async fn select(&mut self, database: u64) -> Result<bool, SourceError> {
        if self.database != database {
            match self.link.request(&[b"SELECT", database.to_string().as_bytes()]).await {
                Err(SourceError::Transient(why)) if why.starts_with("ERR") => return Ok(false),
                selected => selected?,
            };
            self.database = database;
        }
        Ok(true)
    }

    /// Lists all databases by probing them, because not every server reports which ones contain keys.
    async fn databases(&mut self) -> Result<Vec<u64>, SourceError> {
        let mut all: BTreeSet<u64> = self.keyspace().await?.into_iter().map(|(database, _)| database).collect();
        for database in 0..DATABASES_MAX {
            match self.select(database).await {
                Ok(true) => all.insert(database),
                // There are no more databases, or the server does not allow access to them.
                Ok(false) | Err(SourceError::Refused(_)) => break,
                Err(error) => return Err(error),
            };
        }
        Ok(all.into_iter().collect())
    }

    /// Returns the non-empty databases that `INFO` reports, each with its number of keys.
    async fn keyspace(&mut self) -> Result<Vec<(u64, u64)>, SourceError> {
        let reply = self.link.request(&[b"INFO", b"keyspace"]).await?.text();
        let database = |line: &str| {
            let (number, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((number.parse().ok()?, rest.split(',').next()?.parse().ok()?))
        };
        Ok(reply.lines().filter_map(database).collect())
    }

    /// Reads the values of `keys`, until their total size reaches `BATCH_BYTES_MAX`.
    async fn read(&mut self, mut keys: Vec<Key>) -> Result<ReadKeys, SourceError> {
        let (mut all, mut bytes, mut pipeline_keys) = (Vec::with_capacity(keys.len()), 0, FIRST_PIPELINE_KEYS);
        while let Some(first) = keys.first()
            && bytes < BATCH_BYTES_MAX
        {
            let same_database = keys.iter().take_while(|key| key.database == first.database).count();
            let unread = keys.split_off(same_database.min(pipeline_keys));
            let keys = std::mem::replace(&mut keys, unread);
            if !self.select(keys[0].database).await? {
                all.extend(keys.into_iter().map(|key| (key, SourceValue::Missing)));
                continue;
            }
            let mut requests = Requests::default();
            requests.add(&[b"TIME"]);
            for key in &keys {
                requests.add(&[b"PTTL", &key.name]);
                requests.add(&[b"DUMP", &key.name]);
            }
            let mut replies = self.link.request_all(&requests).await?.into_iter().map(Reply::into_result);
            let mut next = || replies.next().unwrap_or(Ok(Reply::Null));
            let now_ms = parse_time_ms(next()?);
            for key in keys {
                let (ttl, payload) = (next()?, next()?);
                bytes += if let Reply::String(payload) = &payload { payload.len() } else { 0 };
                all.push((key, parse_value(&ttl, &payload, now_ms)));
            }
            // Limit the pipeline's size, because the server buffers all of the pipeline's replies in memory.
            pipeline_keys = (BATCH_BYTES_MAX * all.len() / bytes.max(1)).clamp(1, PIPELINE_KEYS_MAX);
        }
        Ok(ReadKeys { found: all, unread: keys, bytes })
    }

    async fn missing(&mut self, keys: Vec<Key>) -> Result<Vec<Key>, SourceError> {
        let mut missing = Vec::new();
        for keys in keys.chunk_by(|a, b| a.database == b.database) {
            if !self.select(keys[0].database).await? {
                missing.extend_from_slice(keys);
                continue;
            }
            let mut requests = Requests::default();
            keys.iter().for_each(|key| requests.add(&[b"EXISTS", &key.name]));
            for (key, reply) in keys.iter().zip(self.link.request_all(&requests).await?) {
                if reply.into_result()? == Reply::Number(0) {
                    missing.push(key.clone());
                }
            }
        }
        Ok(missing)
    }
}

/// Connects to the configured server. If that server is unreachable, tries the servers in `previous`. Also returns the address of
/// the server that was reached.
async fn connect_to_any(config: &SourceConfig, previous: &ResumeState) -> Result<(Link, Address), SourceError> {
    let configured = Link::open(config, &config.address).await;
    let Err(SourceError::Transient(_)) = &configured else { return Ok((configured?, config.address.clone())) };
    for address in &previous.addresses {
        if let Ok(link) = Link::open(config, address).await {
            return Ok((link, address.clone()));
        }
    }
    configured.map(|link| (link, config.address.clone()))
}

/// Returns the reply to `CLUSTER SLOTS`, which is empty for a standalone server.
async fn cluster_slots(server: &mut Link) -> Result<Vec<Reply>, SourceError> {
    match server.request(&[b"CLUSTER", b"SLOTS"]).await {
        Ok(slots) => Ok(slots.elements()),
        Err(why) => match server.request(&[b"INFO", b"cluster"]).await?.text().contains("cluster_enabled:1") {
            true => Err(why),
            false => Ok(Vec::new()),
        },
    }
}

/// Converts the reply to `TIME` to milliseconds.
fn parse_time_ms(time: Reply) -> u64 {
    let parts = time.elements();
    let part = |index: usize| {
        parts.get(index).and_then(|part: &Reply| part.text().parse::<u64>().ok()).unwrap_or_default()
    };
    part(0) * 1000 + part(1) / 1000
}

/// Converts the replies to `PTTL` and `DUMP` for a key.
fn parse_value(ttl: &Reply, payload: &Reply, now_ms: u64) -> SourceValue {
    let (Reply::Number(ttl_ms), Reply::String(payload)) = (ttl, payload) else { return SourceValue::Missing };
    match rdb::restore_at(payload, now_ms) {
        // -2 means that the key did not exist when `PTTL` ran. It was created just before `DUMP`, so its expiry time is unknown.
        _ if *ttl_ms == -2 => SourceValue::Missing,
        Ok(value) if value.is_empty_collection() => SourceValue::Missing,
        Ok(value) => {
            let expires_at_ms = u64::try_from(*ttl_ms).ok().map(|ttl_ms| now_ms + ttl_ms);
            SourceValue::Value { value, expires_at_ms }
        }
        Err(error) => SourceValue::Unsupported(error.to_string()),
    }
}

/// Parses an element of the reply to `CLUSTER SLOTS` into a slot range and its primary. If the host is empty or `?`, the primary
/// is on the host that was queried.
fn parse_slot_range(range: Reply, queried: &Address) -> Option<(RangeInclusive<u64>, Address)> {
    let range = range.elements();
    let [Reply::Number(first), Reply::Number(last), Reply::Array(primary), ..] = &range[..] else { return None };
    let [host, Reply::Number(port), ..] = &primary[..] else { return None };
    let host =
        Some(host.text()).filter(|host| !host.is_empty() && host != "?").unwrap_or_else(|| queried.host.clone());
    let slots = u64::try_from(*first).ok()?..=u64::try_from(*last).ok()?;
    Some((slots, Address { host, port: u16::try_from(*port).ok()? }))
}

#[cfg(test)]
mod tests {
    use super::super::key_queue::KeyQueue;
    use super::super::link::Incoming;
    use super::*;
    use parking_lot::Mutex;
    use std::collections::BTreeMap;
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
        let (config, changes) =
            (SourceConfig::parse(&url, &BTreeMap::new()), Mutex::new(KeyQueue::new(queue_bytes_max)));
        let (mut source, _) = Source::open(&config.unwrap(), &Arc::new(changes), &ResumeState::default()).await?;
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

    #[test]
    fn the_primary_of_a_range_of_slots_is_found() {
        let queried = Address { host: String::from("old"), port: 6379 };
        let range = |host: &'static str| {
            let primary = vec![Reply::String(Bytes::from_static(host.as_bytes())), Reply::Number(7001)];
            Reply::Array(vec![
                Reply::Number(0),
                Reply::Number(99),
                Reply::Array(primary),
                Reply::Array(Vec::new()),
            ])
        };
        for (host, expected) in [("10.0.0.7", "10.0.0.7:7001"), ("", "old:7001"), ("?", "old:7001")] {
            let found =
                parse_slot_range(range(host), &queried).map(|(slots, address)| (slots, address.to_string()));
            assert_eq!(found, Some((0..=99, expected.to_owned())));
        }
        assert_eq!(parse_slot_range(Reply::Null, &queried), None);
    }

    #[test]
    fn dumped_value_is_read_with_its_expiry() {
        let payload = Reply::String(rdb::dump(&Value::String(Bytes::from_static(b"x"))));
        let expiry = |ttl_ms| match parse_value(&Reply::Number(ttl_ms), &payload, 1000) {
            SourceValue::Value { expires_at_ms, .. } => Some(expires_at_ms),
            _ => None,
        };
        assert_eq!((expiry(-1), expiry(500), expiry(-2)), (Some(None), Some(Some(1500)), None));
        let corrupt =
            parse_value(&Reply::Number(-1), &Reply::String(Bytes::from_static(b"no dump of anything")), 0);
        assert!(matches!(corrupt, SourceValue::Unsupported(_)), "{corrupt:?}");
    }
}
