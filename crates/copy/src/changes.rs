//! Detects which keys change on the *source*, a Redis server whose data is being copied. It uses the server's replication stream or
//! its keyspace notifications. The values are read separately, so duplicated or reordered changes are harmless.
//!
//! A `Link` is a connection to the source. The `control` link carries ordinary commands. A `ChangeFeed` opens a separate link to the
//! same server, on which it receives the changes.

use super::cutover::{CHANNEL, CutoverRequest};
use super::identity::{Endpoint, ServerInfo};
use super::key_queue::KeyQueue;
use super::link::{FEED_STRING_BYTES_MAX, Incoming, Link, Reply, SourceError};
use annulus_redis::dataset::Key;
use annulus_redis::{ChangedKeys, changed_keys};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::AsyncRead;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

const PSYNC_ATTEMPTS_MAX: u32 = 10;
/// Timeout of the first `PSYNC` attempt. Attempt n waits n times as long.
const PSYNC_TIMEOUT: Duration = Duration::from_millis(300);
const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks whether the stream has reached an offset.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The value of `StreamPosition::database` while the selected database is not known yet.
const UNKNOWN_DATABASE: u64 = u64::MAX;

/// The queue of keys that have changed on the source.
pub type ChangeQueue = Arc<Mutex<KeyQueue>>;

/// The position in a server's replication stream.
#[derive(Debug)]
pub struct StreamPosition {
    /// The server's replication ID.
    pub replication_id: String,
    /// The replication offset that has been read, in bytes.
    offset: AtomicU64,
    /// The database to which the next commands apply.
    database: AtomicU64,
}

/// The mechanism that reports changes on a server. Dropping it stops its task.
pub enum ChangeFeed {
    /// The replication stream, which reports all changes in order.
    Stream(Stream),
    /// Keyspace notifications, which report most changes. `is_enabled` is whether the server is known to send them: either its
    /// configuration says so, or a notification has arrived.
    Notifications { task: AbortOnDropHandle<io::Error>, is_enabled: Arc<AtomicBool> },
    /// Changes are not reported.
    None,
}

/// A replication stream that is being read.
pub struct Stream {
    position: Arc<StreamPosition>,
    task: AbortOnDropHandle<io::Error>,
    /// Whether it continues an earlier stream, and has therefore missed no change.
    is_resumed: bool,
}

impl ChangeFeed {
    /// Starts a feed for a server that offers no replication stream.
    pub async fn without_stream(
        endpoint: &Endpoint,
        control: &mut Link,
        changes: &ChangeQueue,
    ) -> Result<Self, SourceError> {
        let why = match subscribe(endpoint, control, changes).await {
            Err(SourceError::Refused(why)) => why,
            started => return started,
        };
        tracing::warn!(server = %endpoint.address, why, "no keyspace notifications either: detecting changes by comparing all keys");
        Ok(Self::None)
    }

    /// Returns the position in the replication stream, or `None` if there is no stream.
    pub fn position(&self) -> Option<&Arc<StreamPosition>> {
        if let Self::Stream(stream) = self { Some(&stream.position) } else { None }
    }

    /// Returns whether the feed continues an earlier one, and has therefore missed no change.
    pub fn is_resumed(&self) -> bool {
        matches!(self, Self::Stream(stream) if stream.is_resumed)
    }

    /// Returns whether the feed's task has ended, for example because its connection broke.
    pub fn has_ended(&self) -> bool {
        match self {
            Self::Stream(Stream { task, .. }) | Self::Notifications { task, .. } => task.is_finished(),
            Self::None => false,
        }
    }

    /// Returns whether it is possible that the feed reports nothing although keys change.
    pub fn may_miss_all_changes(&self) -> bool {
        match self {
            Self::Stream(_) => false,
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

impl Stream {
    /// Requests the replication stream, without a full resynchronization. The first attempt resumes at the entry of
    /// `earlier_positions` that has the server's replication ID, if any. Otherwise the stream starts at the current offset.
    ///
    /// A server that has had no replica recently has no replication backlog, so it can offer only a full resynchronization. In that
    /// case this function disconnects and retries. The failed request has made the server create a backlog, so a later attempt succeeds.
    pub async fn start(
        endpoint: &Endpoint,
        control: &mut Link,
        changes: &ChangeQueue,
        cutover: &CutoverRequest,
        earlier_positions: &[Arc<StreamPosition>],
    ) -> Result<Self, SourceError> {
        for attempt in 1..=PSYNC_ATTEMPTS_MAX {
            let mut link = endpoint.connect().await?;
            let (replication_id, current_offset) = replication_state(control).await?;
            let earlier = earlier_positions
                .iter()
                .find(|position| attempt == 1 && position.replication_id == replication_id);
            let offset = earlier.map_or(current_offset, |position| position.offset.load(Relaxed));
            let database = earlier.map_or(UNKNOWN_DATABASE, |position| position.database.load(Relaxed));
            // With `capa eof`, the server delays a full resynchronization to wait for more replicas. That leaves time to disconnect.
            link.request(&[b"REPLCONF", b"capa", b"eof"]).await.map_err(SourceError::into_refusal)?;
            let next_offset = (offset + 1).to_string();
            let psync = [b"PSYNC", replication_id.as_bytes(), next_offset.as_bytes()];
            match timeout(PSYNC_TIMEOUT * attempt, link.request(&psync)).await {
                Ok(Ok(Reply::Simple(word))) if word.starts_with("CONTINUE") => {}
                Ok(Err(error)) => return Err(error.into_refusal()),
                _ => continue,
            }
            let position = StreamPosition { replication_id, offset: offset.into(), database: database.into() };
            let position = Arc::new(position);
            let task = tokio::spawn(replicate(link, position.clone(), changes.clone(), cutover.clone()));
            return Ok(Self { position, task: AbortOnDropHandle::new(task), is_resumed: earlier.is_some() });
        }
        Err(SourceError::Refused(String::from("the server offers its replicas only full resynchronization")))
    }

    /// Returns whether it is known to which database the stream's commands apply. Until then, the stream reports no changes.
    pub fn knows_database(&self) -> bool {
        self.position.database.load(Relaxed) != UNKNOWN_DATABASE
    }

    /// Finds out to which database the stream's commands apply. A server sends `SELECT` only when the database changes, so this
    /// function forces a `SELECT`: it runs `PUBLISH`, which is replicated but changes no data, in database 1 and then in database 0.
    /// It needs the `primary`, because replicas only forward the primary's stream.
    pub async fn discover_database(&self, primary: &mut Link) -> Result<(), SourceError> {
        let selected = primary.request(&[b"SELECT", b"1"]).await;
        if let Err(SourceError::Transient(why)) = &selected
            && why.starts_with("ERR")
        {
            // There is only one database, as in a Redis Cluster.
            self.position.database.store(0, Relaxed);
            return Ok(());
        }
        selected?;
        let publish = [b"PUBLISH", CHANNEL.as_bytes(), b""];
        let reply = primary.request(&publish).await;
        // Select database 0 again even if `PUBLISH` failed, because later reads on this connection assume it.
        primary.request(&[b"SELECT", b"0"]).await?;
        reply?;
        primary.request(&publish).await?;
        let (_, offset) = replication_state(primary).await?;
        // The wait ends however long a replica lags, because a stream that stays silent times out.
        while !self.position.has_reached(offset) && !self.knows_database() {
            if self.task.is_finished() {
                return Err(SourceError::Transient(String::from("the replication stream has ended")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if !self.knows_database() {
            return Err(SourceError::Refused(String::from(
                "the replication stream does not specify its database",
            )));
        }
        Ok(())
    }
}

/// Returns a server's replication ID and offset.
async fn replication_state(link: &mut Link) -> Result<(String, u64), SourceError> {
    ServerInfo::query(link).await?.replication_state()
}

/// Acts as a replica on `link`, until the connection fails.
async fn replicate(
    link: Link,
    position: Arc<StreamPosition>,
    changes: ChangeQueue,
    cutover: CutoverRequest,
) -> io::Error {
    let (incoming, outgoing) = link.split();
    tokio::select! {
        // Always acknowledge offset 0, so that this connection never counts for `WAIT`.
        error = outgoing.repeat(&[b"REPLCONF", b"ACK", b"0"], ACK_INTERVAL) => error,
        error = read_stream(incoming, &position, &changes, &cutover) => error,
    }
}

async fn read_stream(
    incoming: Incoming<impl AsyncRead + Send + Unpin>,
    position: &StreamPosition,
    changes: &Mutex<KeyQueue>,
    cutover: &CutoverRequest,
) -> io::Error {
    let on_command = |command: Vec<Bytes>, bytes| {
        cutover.observe(&command);
        let database = position.database.load(Relaxed);
        match changed_keys(&command) {
            ChangedKeys::Database(number) => position.database.store(number, Relaxed),
            // Ignore changes until the database is known. They are not lost: the database is unknown only if the feed has not
            // resumed, and in that case the caller compares all keys.
            ChangedKeys::Keys(_) if database == UNKNOWN_DATABASE => {}
            ChangedKeys::Keys(keys) => {
                let mut changes = changes.lock();
                let now = Instant::now();
                for (key_database, name) in keys {
                    let key = Key { database: key_database.unwrap_or(database), name };
                    add_change(&mut changes, key, bytes, now);
                }
            }
            // An overflowed queue means that any key may have changed.
            ChangedKeys::All => changes.lock().overflow(),
        }
        position.offset.fetch_add(bytes, Relaxed);
    };
    incoming.for_each(on_command).await
}

/// Queues a key that was named in a message of `message_bytes`. If its name may have been too long to read, a full comparison must
/// find the key, so that it is reported as skipped.
fn add_change(changes: &mut KeyQueue, key: Key, message_bytes: u64, now: Instant) {
    if key.name.is_empty() && message_bytes > FEED_STRING_BYTES_MAX {
        changes.overflow()
    } else {
        changes.add(key, now)
    }
}

/// Subscribes to the keyspace notifications of all databases, and enables them if that is permitted.
async fn subscribe(
    endpoint: &Endpoint,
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
            tracing::warn!(server = %endpoint.address, %why, "notify-keyspace-events must be EA, or changes are detected late");
            false
        }
    };
    let mut link = endpoint.connect_or_any().await?;
    link.request(&[b"PSUBSCRIBE", b"__keyevent@*__:*"]).await.map_err(SourceError::into_refusal)?;
    let changes = changes.clone();
    let is_enabled = Arc::new(AtomicBool::new(is_enabled));
    let has_received = is_enabled.clone();
    let task = tokio::spawn(link.receive_messages(move |message, bytes| {
        if let Some(key) = notification_key(&message) {
            has_received.store(true, Relaxed);
            add_change(&mut changes.lock(), key, bytes, Instant::now());
        }
    }));
    Ok(ChangeFeed::Notifications { task: AbortOnDropHandle::new(task), is_enabled })
}

/// Returns the changed key of a notification, whose channel is `__keyevent@DATABASE__:EVENT`.
fn notification_key(message: &[Bytes]) -> Option<Key> {
    let [kind, _, channel, name] = message else { return None };
    // A miss changes no key. Reading the missing key would also cause another miss, and another notification.
    if channel.ends_with(b":keymiss") {
        return None;
    }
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
        let changes = Mutex::new(KeyQueue::new(queue_bytes_max));
        let position = StreamPosition {
            replication_id: String::new(),
            offset: 100.into(),
            database: UNKNOWN_DATABASE.into(),
        };
        let lines = ["SET early 1", "SELECT 0", "SET a 1", "SELECT 3", "DEL b c", "PING", "MOVE b 1"];
        let cutover = CutoverRequest::default();
        let bytes: Vec<u8> = lines.iter().flat_map(|line| command(line)).collect();
        let ended = read_stream(Incoming::new(&bytes[..]), &position, &changes, &cutover).await;
        assert_eq!(ended.kind(), io::ErrorKind::UnexpectedEof);
        assert!(position.has_reached(100 + bytes.len() as u64) && !position.has_reached(101 + bytes.len() as u64));
        let keys = changes.lock().take(keys_max, Instant::now());
        let names: Vec<_> =
            keys.iter().map(|key| format!("{}/{}", key.database, String::from_utf8_lossy(&key.name))).collect();
        assert_eq!(names, ["0/a", "3/b", "3/c", "1/b"]);

        read_stream(Incoming::new(&command("FLUSHALL")[..]), &position, &changes, &cutover).await;
        assert!(changes.lock().take_overflow(), "any key may have changed");

        for (line, is_requested) in [
            ("PUBLISH news switch", false),
            ("PUBLISH annulus:copy ", false),
            ("publish annulus:copy switch", true),
        ] {
            read_stream(Incoming::new(&command(line)[..]), &position, &changes, &cutover).await;
            assert_eq!(cutover.is_set(), is_requested, "{line}");
        }
    }

    #[test]
    fn notification_yields_its_key_and_database() {
        let message =
            |words: [&'static str; 4]| notification_key(&words.map(|word| Bytes::from_static(word.as_bytes())));
        let pattern = "__keyevent@*__:*";
        let key = message(["pmessage", pattern, "__keyevent@12__:del", "a"]);
        assert_eq!(key, Some(Key { database: 12, name: Bytes::from_static(b"a") }));
        assert_eq!(message(["message", pattern, "__keyevent@12__:del", "a"]), None);
        assert_eq!(message(["pmessage", pattern, "__keyevent@12__:keymiss", "a"]), None);
        assert_eq!(message(["pmessage", pattern, "news", "a"]), None);
    }
}
