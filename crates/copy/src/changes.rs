//! Detects which keys change on the *source*, a Redis server whose data is being copied. It uses the server's replication stream or
//! its keyspace notifications. The values are read separately, so duplicated or reordered changes are harmless.
//!
//! A `Link` is a connection to the source. The `control` link carries ordinary commands. A `ChangeFeed` opens a separate link, on
//! which it receives the changes.

use super::key_queue::KeyQueue;
use super::link::{Address, Incoming, Link, Reply, SourceConfig, SourceError};
use annulus_redis::dataset::Key;
use annulus_redis::{ChangedKeys, changed_keys};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::AsyncRead;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

const PSYNC_ATTEMPTS_MAX: u32 = 10;
/// Timeout of the first `PSYNC` attempt. Attempt n waits n times as long.
const PSYNC_TIMEOUT: Duration = Duration::from_millis(300);
/// Read timeout. A server sends a ping, or answers ours, every ten seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const ACK_INTERVAL: Duration = Duration::from_secs(1);
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of a string in a feed. A longer string is read as empty: only keys matter here, and Annulus cannot store such a key.
const KEY_BYTES_MAX: u64 = 64 << 10;
/// Maximum length of a chain of replicas.
const REPLICA_CHAIN_MAX: usize = 4;
/// The value of `StreamPosition::database` while the selected database is not known yet.
const UNKNOWN_DATABASE: u64 = u64::MAX;

/// The queue of keys that have changed on the source.
pub type ChangeQueue = Arc<Mutex<KeyQueue>>;

/// The position in a server's replication stream.
#[derive(Debug)]
pub struct StreamPosition {
    /// The server's replication ID.
    replication_id: String,
    /// The replication offset that has been read, in bytes.
    offset: AtomicU64,
    /// The database to which the next commands apply.
    database: AtomicU64,
}

/// The mechanism that reports changes on a server. Dropping it stops its task.
pub enum ChangeFeed {
    /// The replication stream, which reports all changes in order.
    Stream { position: Arc<StreamPosition>, task: AbortOnDropHandle<io::Error> },
    /// Keyspace notifications, which report most changes. `is_enabled` is whether the server is known to send them: either its
    /// configuration says so, or a notification has arrived.
    Notifications { task: AbortOnDropHandle<io::Error>, is_enabled: Arc<AtomicBool> },
    /// Changes are not reported.
    None,
}

impl ChangeFeed {
    /// Starts a feed of a server's changes. `earlier_positions` has the positions that earlier feeds reached, on this server or
    /// others. Returns the feed, and `true` if it resumes at one of these positions and has therefore missed no change.
    pub async fn start(
        config: &SourceConfig,
        address: &Address,
        control: &mut Link,
        changes: &ChangeQueue,
        earlier_positions: &[Arc<StreamPosition>],
    ) -> Result<(Self, bool), SourceError> {
        let why = match start_replication(config, address, control, changes, earlier_positions).await {
            Err(SourceError::Refused(why)) => why,
            started => return started,
        };
        tracing::info!(server = %address, why, "no replication stream: using keyspace notifications");
        let why = match subscribe(config, address, control, changes).await {
            Err(SourceError::Refused(why)) => why,
            started => return started.map(|feed| (feed, false)),
        };
        tracing::warn!(server = %address, why, "no keyspace notifications either: detecting changes by comparing all keys");
        Ok((Self::None, false))
    }

    /// Returns the position in the replication stream, or `None` if there is no stream.
    pub fn position(&self) -> Option<&Arc<StreamPosition>> {
        if let Self::Stream { position, .. } = self { Some(position) } else { None }
    }

    /// Returns whether the feed's task has ended, for example because its connection broke.
    pub fn has_ended(&self) -> bool {
        match self {
            Self::Stream { task, .. } | Self::Notifications { task, .. } => task.is_finished(),
            Self::None => false,
        }
    }

    /// Returns whether it is possible that the feed reports nothing although keys change.
    pub fn may_miss_all_changes(&self) -> bool {
        match self {
            Self::Stream { .. } => false,
            Self::Notifications { is_enabled, .. } => !is_enabled.load(Relaxed),
            Self::None => true,
        }
    }
}

impl StreamPosition {
    /// Returns whether the stream has been read up to `offset`.
    pub fn has_reached(&self, offset: u64) -> bool {
        self.offset.load(Relaxed) >= offset
    }
}

/// Returns a server's replication ID and offset.
pub async fn replication_info(control: &mut Link) -> Result<(String, u64), SourceError> {
    let reply = control.request(&[b"INFO", b"replication"]).await?.text();
    let field = |name: &str| reply.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let offset = field("master_repl_offset").and_then(|offset| offset.parse().ok());
    let (Some(replication_id), Some(offset)) = (field("master_replid"), offset) else {
        return Err(SourceError::Refused(String::from("INFO replication reports no replication ID or offset")));
    };
    Ok((replication_id.to_owned(), offset))
}

/// Requests the replication stream, without a full resynchronization. The first attempt resumes at this server's entry in
/// `earlier_positions`, if any. Otherwise the stream starts at the current offset. Returns the feed, and whether it has resumed.
///
/// A server that has had no replica recently has no replication backlog, so it can offer only a full resynchronization. In that
/// case this function disconnects and retries. The failed request has made the server create a backlog, so a later attempt succeeds.
async fn start_replication(
    config: &SourceConfig,
    address: &Address,
    control: &mut Link,
    changes: &ChangeQueue,
    earlier_positions: &[Arc<StreamPosition>],
) -> Result<(ChangeFeed, bool), SourceError> {
    for attempt in 1..=PSYNC_ATTEMPTS_MAX {
        let (replication_id, current_offset) = replication_info(control).await?;
        let earlier =
            earlier_positions.iter().find(|position| attempt == 1 && position.replication_id == replication_id);
        let offset = earlier.map_or(current_offset, |position| position.offset.load(Relaxed));
        let database = earlier.map_or(UNKNOWN_DATABASE, |position| position.database.load(Relaxed));
        let mut link = Link::open(config, address).await?;
        // With `capa eof`, the server delays a full resynchronization to wait for more replicas. That leaves time to disconnect.
        link.request(&[b"REPLCONF", b"capa", b"eof"]).await.map_err(SourceError::into_refusal)?;
        let next_offset = (offset + 1).to_string();
        let psync_reply = timeout(
            PSYNC_TIMEOUT * attempt,
            link.request(&[b"PSYNC", replication_id.as_bytes(), next_offset.as_bytes()]),
        )
        .await;
        match psync_reply {
            Ok(Ok(Reply::Simple(word))) if word.starts_with("CONTINUE") => {}
            Ok(Err(error)) => return Err(error.into_refusal()),
            _ => continue,
        }
        let position = StreamPosition { replication_id, offset: offset.into(), database: database.into() };
        let position = Arc::new(position);
        let (incoming, outgoing) = link.split();
        let (task_position, changes) = (position.clone(), changes.clone());
        let task = tokio::spawn(async move {
            tokio::select! {
                // Always acknowledge offset 0, so that this connection never counts for `WAIT`.
                error = outgoing.repeat(&[b"REPLCONF", b"ACK", b"0"], ACK_INTERVAL) => error,
                error = read_stream(incoming, &task_position, &changes) => error,
            }
        });
        let feed = ChangeFeed::Stream { position: position.clone(), task: AbortOnDropHandle::new(task) };
        if database == UNKNOWN_DATABASE {
            let mut primary = connect_to_primary(config, control).await?;
            discover_database(primary.as_mut().unwrap_or(control), &position).await?;
        }
        return Ok((feed, earlier.is_some()));
    }
    Err(SourceError::Refused(String::from("the server offers its replicas only full resynchronization")))
}

/// If the server is a replica, connects to the primary at the top of its chain. Returns `None` if it is a primary.
async fn connect_to_primary(config: &SourceConfig, control: &mut Link) -> Result<Option<Link>, SourceError> {
    let mut found: Option<Link> = None;
    for _ in 0..REPLICA_CHAIN_MAX {
        let reply = found.as_mut().unwrap_or(&mut *control).request(&[b"INFO", b"replication"]).await?.text();
        let field = |name: &str| reply.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let (Some(host), Some(port)) = (field("master_host"), field("master_port")) else { break };
        let address = Address { host: host.to_owned(), port: port.parse().unwrap_or(0) };
        let opened = Link::open(config, &address).await;
        found =
            Some(opened.map_err(|error| SourceError::Refused(format!("cannot connect to its primary: {error}")))?);
    }
    Ok(found)
}

/// Finds out to which database the stream's commands apply. A server sends `SELECT` only when the database changes, so this function
/// forces a `SELECT`: it runs `PUBLISH`, which is replicated but changes no data, in database 1 and then in database 0.
/// `control` must be connected to the primary, because replicas only forward the primary's stream.
async fn discover_database(control: &mut Link, position: &StreamPosition) -> Result<(), SourceError> {
    let selected = control.request(&[b"SELECT", b"1"]).await;
    if let Err(SourceError::Transient(why)) = &selected
        && why.starts_with("ERR")
    {
        // There is only one database, as in a Redis Cluster.
        position.database.store(0, Relaxed);
        return Ok(());
    }
    selected?;
    let reply = control.request(&[b"PUBLISH", b"annulus:copy", b""]).await;
    // Select database 0 again even if `PUBLISH` failed, because later reads on this connection assume it.
    control.request(&[b"SELECT", b"0"]).await?;
    reply?;
    control.request(&[b"PUBLISH", b"annulus:copy", b""]).await?;
    for _ in 0..100 {
        if position.database.load(Relaxed) != UNKNOWN_DATABASE {
            return Ok(());
        }
        tokio::time::sleep(PSYNC_TIMEOUT / 10).await;
    }
    Err(SourceError::Refused(String::from("the replication stream does not specify its database")))
}

async fn read_stream(
    mut incoming: Incoming<impl AsyncRead + Send + Unpin>,
    position: &StreamPosition,
    changes: &Mutex<KeyQueue>,
) -> io::Error {
    let (start_offset, start_bytes) = (position.offset.load(Relaxed), incoming.bytes);
    loop {
        let bytes_before = incoming.bytes;
        let command = match timeout(READ_TIMEOUT, incoming.next(KEY_BYTES_MAX)).await {
            Ok(Ok(command)) => into_strings(command),
            Ok(Err(error)) => return error,
            Err(_) => return ErrorKind::TimedOut.into(),
        };
        let database = position.database.load(Relaxed);
        match changed_keys(&command) {
            ChangedKeys::Database(number) => position.database.store(number, Relaxed),
            // Ignore changes until the database is known. They are not lost: the database is unknown only if the feed has not
            // resumed, and in that case the caller compares all keys.
            ChangedKeys::Keys(_) if database == UNKNOWN_DATABASE => {}
            ChangedKeys::Keys(keys) => {
                let (mut changes, now) = (changes.lock(), Instant::now());
                for (key_database, name) in keys {
                    let key = Key { database: key_database.unwrap_or(database), name };
                    add_change(&mut changes, key, incoming.bytes - bytes_before, now);
                }
            }
            // An overflowed queue means that any key may have changed.
            ChangedKeys::All => changes.lock().overflow(),
        }
        position.offset.store(start_offset + incoming.bytes - start_bytes, Relaxed);
    }
}

/// Queues a key that was named in a message of `message_bytes`. If its name may have been too long to read, a full comparison must
/// find the key, so that it is reported as skipped.
fn add_change(changes: &mut KeyQueue, key: Key, message_bytes: u64, now: Instant) {
    if key.name.is_empty() && message_bytes > KEY_BYTES_MAX { changes.overflow() } else { changes.add(key, now) }
}

fn into_strings(reply: Reply) -> Vec<Bytes> {
    let string = |reply| if let Reply::String(string) = reply { string } else { Bytes::new() };
    reply.elements().into_iter().map(string).collect()
}

/// Subscribes to the keyspace notifications of all databases, and enables them if that is permitted.
async fn subscribe(
    config: &SourceConfig,
    address: &Address,
    control: &mut Link,
    changes: &ChangeQueue,
) -> Result<ChangeFeed, SourceError> {
    const SETTING: &[u8] = b"notify-keyspace-events";
    let is_enabled = match control.request(&[b"CONFIG", b"GET", SETTING]).await {
        Ok(reply) => {
            let flags = reply.elements().get(1).map(Reply::text).unwrap_or_default();
            if !(flags.contains('E') && flags.contains('A')) {
                control
                    .request(&[b"CONFIG", b"SET", SETTING, format!("{flags}EA").as_bytes()])
                    .await
                    .map_err(SourceError::into_refusal)?;
            }
            true
        }
        Err(why) => {
            tracing::warn!(server = %address, %why, "notify-keyspace-events must be EA, or changes are detected late");
            false
        }
    };
    let mut link = Link::open(config, address).await?;
    link.request(&[b"PSUBSCRIBE", b"__keyevent@*__:*"]).await.map_err(SourceError::into_refusal)?;
    let (incoming, outgoing) = link.split();
    let (changes, is_enabled) = (changes.clone(), Arc::new(AtomicBool::new(is_enabled)));
    let has_received = is_enabled.clone();
    let task = tokio::spawn(async move {
        tokio::select! {
            error = outgoing.repeat(&[b"PING"], PING_INTERVAL) => error,
            error = read_notifications(incoming, &changes, &has_received) => error,
        }
    });
    Ok(ChangeFeed::Notifications { task: AbortOnDropHandle::new(task), is_enabled })
}

async fn read_notifications(
    mut incoming: Incoming<impl AsyncRead + Send + Unpin>,
    changes: &Mutex<KeyQueue>,
    has_received: &AtomicBool,
) -> io::Error {
    loop {
        let bytes_before = incoming.bytes;
        match timeout(READ_TIMEOUT, incoming.next(KEY_BYTES_MAX)).await {
            Ok(Ok(message)) => {
                if let Some(key) = notification_key(&into_strings(message)) {
                    has_received.store(true, Relaxed);
                    add_change(&mut changes.lock(), key, incoming.bytes - bytes_before, Instant::now());
                }
            }
            Ok(Err(error)) => return error,
            Err(_) => return ErrorKind::TimedOut.into(),
        }
    }
}

/// Returns the key of a notification, whose channel is `__keyevent@DATABASE__:EVENT`.
fn notification_key(message: &[Bytes]) -> Option<Key> {
    let [kind, _, channel, name] = message else { return None };
    let rest = channel.strip_prefix(b"__keyevent@").filter(|_| kind == "pmessage")?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let database = std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()?;
    Some(Key { database, name: name.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_redis::protocol::encode_request;

    fn command(line: &str) -> Vec<u8> {
        encode_request(&line.split(' ').collect::<Vec<_>>())
    }

    #[tokio::test]
    async fn replication_stream_yields_changed_keys_and_advances_the_offset() {
        let (queue_bytes_max, keys_max) = (10_000, 9);
        let (changes, queued_before) = (Mutex::new(KeyQueue::new(queue_bytes_max)), Instant::now() + READ_TIMEOUT);
        let position = StreamPosition {
            replication_id: String::new(),
            offset: 100.into(),
            database: UNKNOWN_DATABASE.into(),
        };
        let lines = ["SET early 1", "SELECT 0", "SET a 1", "SELECT 3", "DEL b c", "PING", "MOVE b 1"];
        let bytes: Vec<u8> = lines.iter().flat_map(|line| command(line)).collect();
        let ended = read_stream(Incoming::new(&bytes[..]), &position, &changes).await;
        assert_eq!(ended.kind(), ErrorKind::UnexpectedEof);
        assert!(position.has_reached(100 + bytes.len() as u64) && !position.has_reached(101 + bytes.len() as u64));
        let keys = changes.lock().take(keys_max, queued_before);
        let names: Vec<_> =
            keys.iter().map(|key| format!("{}/{}", key.database, String::from_utf8_lossy(&key.name))).collect();
        assert_eq!(names, ["0/a", "3/b", "3/c", "1/b"]);

        read_stream(Incoming::new(&command("FLUSHALL")[..]), &position, &changes).await;
        assert!(changes.lock().take_overflow(), "any key may have changed");
    }

    #[test]
    fn notification_yields_its_key_and_database() {
        let message =
            |words: [&'static str; 4]| notification_key(&words.map(|word| Bytes::from_static(word.as_bytes())));
        let pattern = "__keyevent@*__:*";
        let key = message(["pmessage", pattern, "__keyevent@12__:del", "a"]);
        assert_eq!(key, Some(Key { database: 12, name: Bytes::from_static(b"a") }));
        assert_eq!(message(["message", pattern, "__keyevent@12__:del", "a"]), None);
        assert_eq!(message(["pmessage", pattern, "news", "a"]), None);
    }
}
