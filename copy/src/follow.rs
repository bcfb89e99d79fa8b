//! Learns which keys change at a server: as one of its replicas does, or by its notifications. What they hold is read by itself, so that
//! a change which is seen twice, or in another order, does no harm.

use super::link::{Access, Address, Incoming, Link, Reply, SourceError};
use super::waiting::Waiting;
use annulus_redis::rdb::Key;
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

/// How often a server is asked for its stream, and how long it may think about it the first time.
const ATTEMPTS: u32 = 10;
const PATIENCE: Duration = Duration::from_millis(300);
/// Servers say something every ten seconds, or answer.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const ACKNOWLEDGE_PAUSE: Duration = Duration::from_secs(1);
const PING_PAUSE: Duration = Duration::from_secs(10);
/// No key is longer that could be stored here, in bytes.
const KEY_BYTES_MAX: u64 = 64 << 10;
/// Most replicas that follow each other.
const REPLICAS_IN_LINE_MAX: usize = 4;
/// The database is not known yet.
const UNKNOWN: u64 = u64::MAX;

/// Keys that have changed at a source.
pub type Changes = Arc<Mutex<Waiting>>;

/// How far the stream of a server was read.
#[derive(Debug)]
pub struct StreamPosition {
    /// Of the history that the server has.
    history: String,
    /// Bytes of it.
    offset: AtomicU64,
    /// To which the next commands belong.
    database: AtomicU64,
}

/// What tells of changes at a server, until it is dropped.
pub enum Follower {
    /// All of them, in the order in which they took place.
    Stream { position: Arc<StreamPosition>, task: AbortOnDropHandle<io::Error> },
    /// Most of them. `are_on`: that is known, or there was one.
    Notifications { task: AbortOnDropHandle<io::Error>, are_on: Arc<AtomicBool> },
    /// Nothing does.
    None,
}

impl Follower {
    /// Begins. `before`: where an earlier follower has ended, perhaps of this server. Returns whether it has missed nothing since.
    pub async fn begin(
        access: &Access,
        address: &Address,
        control: &mut Link,
        changes: &Changes,
        before: &[Arc<StreamPosition>],
    ) -> Result<(Self, bool), SourceError> {
        let why = match stream(access, address, control, changes, before).await {
            Err(SourceError::Refused(why)) => why,
            followed => return followed,
        };
        tracing::info!(server = %address, why, "no stream of changes: listening to notifications");
        let why = match notifications(access, address, control, changes).await {
            Err(SourceError::Refused(why)) => why,
            followed => return followed.map(|follower| (follower, false)),
        };
        tracing::warn!(server = %address, why, "no notifications either: changes are found by comparing all keys");
        Ok((Self::None, false))
    }

    /// How far the stream was read; `None`: there is none.
    pub fn position(&self) -> Option<&Arc<StreamPosition>> {
        if let Self::Stream { position, .. } = self { Some(position) } else { None }
    }

    /// Whether it tells of nothing any more.
    pub fn has_ended(&self) -> bool {
        match self {
            Self::Stream { task, .. } | Self::Notifications { task, .. } => task.is_finished(),
            Self::None => false,
        }
    }

    /// Whether it may be that nothing tells of changes.
    pub fn may_be_silent(&self) -> bool {
        match self {
            Self::Stream { .. } => false,
            Self::Notifications { are_on, .. } => !are_on.load(Relaxed),
            Self::None => true,
        }
    }
}

impl StreamPosition {
    /// Whether everything was read that a server had sent at an offset.
    pub fn has_reached(&self, offset: u64) -> bool {
        self.offset.load(Relaxed) >= offset
    }
}

/// The history that a server has, and how long it is.
pub async fn history(control: &mut Link) -> Result<(String, u64), SourceError> {
    let told = control.ask(&[b"INFO", b"replication"]).await?.text();
    let field = |name: &str| told.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let offset = field("master_repl_offset").and_then(|offset| offset.parse().ok());
    let (Some(history), Some(offset)) = (field("master_replid"), offset) else {
        return Err(SourceError::Refused(String::from("INFO replication tells of no history")));
    };
    Ok((history.to_owned(), offset))
}

/// Asks for what a server sends to its replicas from now on, and for nothing before.
///
/// A server that has had no replica of late does not keep what it has sent, and offers a copy of all data instead. It is not taken, but from
/// then on the server keeps what it sends.
async fn stream(
    access: &Access,
    address: &Address,
    control: &mut Link,
    changes: &Changes,
    before: &[Arc<StreamPosition>],
) -> Result<(Follower, bool), SourceError> {
    for attempt in 1..=ATTEMPTS {
        let (history, now) = history(control).await?;
        let earlier = before.iter().find(|position| attempt == 1 && position.history == history);
        let offset = earlier.map_or(now, |position| position.offset.load(Relaxed));
        let database = earlier.map_or(UNKNOWN, |position| position.database.load(Relaxed));
        let mut link = Link::open(access, address).await?;
        // Then the server waits for other replicas before it prepares a copy.
        link.ask(&[b"REPLCONF", b"capa", b"eof"]).await.map_err(refused)?;
        let next = (offset + 1).to_string();
        let asked = timeout(PATIENCE * attempt, link.ask(&[b"PSYNC", history.as_bytes(), next.as_bytes()])).await;
        match asked {
            Ok(Ok(Reply::Word(word))) if word.starts_with("CONTINUE") => {}
            Ok(Err(error)) => return Err(refused(error)),
            _ => continue,
        }
        let position = StreamPosition { history, offset: offset.into(), database: database.into() };
        let position = Arc::new(position);
        let (incoming, outgoing) = link.split();
        let (read, changes) = (position.clone(), changes.clone());
        let task = tokio::spawn(async move {
            tokio::select! {
                // What is acknowledged counts for WAIT: nothing is.
                error = outgoing.repeat(&[b"REPLCONF", b"ACK", b"0"], ACKNOWLEDGE_PAUSE) => error,
                error = read_stream(incoming, &read, &changes) => error,
            }
        });
        let follower = Follower::Stream { position: position.clone(), task: AbortOnDropHandle::new(task) };
        if database == UNKNOWN {
            let mut primary = primary_of(access, control).await?;
            learn_database(primary.as_mut().unwrap_or(control), &position).await?;
        }
        return Ok((follower, earlier.is_some()));
    }
    Err(SourceError::Refused(String::from("the server sends its replicas nothing but copies of all data")))
}

/// Where a replica has its stream from, if the server is one. `None`: it is a primary.
async fn primary_of(access: &Access, control: &mut Link) -> Result<Option<Link>, SourceError> {
    let mut found: Option<Link> = None;
    for _ in 0..REPLICAS_IN_LINE_MAX {
        let told = found.as_mut().unwrap_or(&mut *control).ask(&[b"INFO", b"replication"]).await?.text();
        let field = |name: &str| told.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let (Some(host), Some(port)) = (field("master_host"), field("master_port")) else { break };
        let address = Address { host: host.to_owned(), port: port.parse().unwrap_or(0) };
        let opened = Link::open(access, &address).await;
        found =
            Some(opened.map_err(|error| SourceError::Refused(format!("its primary cannot be asked: {error}")))?);
    }
    Ok(found)
}

/// A server names the database in its stream only when it changes. Messages have one too, and change no data: those of a primary, which
/// replicas pass on.
async fn learn_database(control: &mut Link, position: &StreamPosition) -> Result<(), SourceError> {
    let other = control.ask(&[b"SELECT", b"1"]).await;
    if let Err(SourceError::Lost(why)) = &other
        && why.starts_with("ERR")
    {
        // There is only one, as in a cluster.
        position.database.store(0, Relaxed);
        return Ok(());
    }
    other?;
    let told = control.ask(&[b"PUBLISH", b"annulus:copy", b""]).await;
    // Whatever came of it: what is read next is in this one.
    control.ask(&[b"SELECT", b"0"]).await?;
    told?;
    control.ask(&[b"PUBLISH", b"annulus:copy", b""]).await?;
    for _ in 0..100 {
        if position.database.load(Relaxed) != UNKNOWN {
            return Ok(());
        }
        tokio::time::sleep(PATIENCE / 10).await;
    }
    Err(SourceError::Refused(String::from("the stream does not name its database")))
}

async fn read_stream(
    mut incoming: Incoming<impl AsyncRead + Send + Unpin>,
    position: &StreamPosition,
    changes: &Mutex<Waiting>,
) -> io::Error {
    let (start, before) = (position.offset.load(Relaxed), incoming.bytes);
    loop {
        let command = match timeout(SILENCE_MAX, incoming.next(KEY_BYTES_MAX)).await {
            Ok(Ok(command)) => strings(command),
            Ok(Err(error)) => return error,
            Err(_) => return ErrorKind::TimedOut.into(),
        };
        let database = position.database.load(Relaxed);
        match changed_keys(&command) {
            ChangedKeys::Database(number) => position.database.store(number, Relaxed),
            // What comes so early is found by the comparison that follows.
            ChangedKeys::Keys(_) if database == UNKNOWN => {}
            ChangedKeys::Keys(keys) => {
                let (mut changes, now) = (changes.lock(), Instant::now());
                for (other, name) in keys {
                    changes.add(Key { database: other.unwrap_or(database), name }, now);
                }
            }
            ChangedKeys::All => changes.lock().overflow(),
        }
        position.offset.store(start + incoming.bytes - before, Relaxed);
    }
}

fn strings(reply: Reply) -> Vec<Bytes> {
    let string = |reply| if let Reply::String(string) = reply { string } else { Bytes::new() };
    reply.elements().into_iter().map(string).collect()
}

/// Listens to notifications of all databases, which are turned on if that is allowed.
async fn notifications(
    access: &Access,
    address: &Address,
    control: &mut Link,
    changes: &Changes,
) -> Result<Follower, SourceError> {
    const SETTING: &[u8] = b"notify-keyspace-events";
    let are_on = match control.ask(&[b"CONFIG", b"GET", SETTING]).await {
        Ok(told) => {
            let flags = told.elements().get(1).map(Reply::text).unwrap_or_default();
            if !(flags.contains('E') && flags.contains('A')) {
                control
                    .ask(&[b"CONFIG", b"SET", SETTING, format!("{flags}EA").as_bytes()])
                    .await
                    .map_err(refused)?;
            }
            true
        }
        Err(why) => {
            tracing::warn!(server = %address, %why, "notify-keyspace-events has to be EA, or changes are found late");
            false
        }
    };
    let mut link = Link::open(access, address).await?;
    link.ask(&[b"PSUBSCRIBE", b"__keyevent@*__:*"]).await.map_err(refused)?;
    let (incoming, outgoing) = link.split();
    let (changes, are_on) = (changes.clone(), Arc::new(AtomicBool::new(are_on)));
    let heard = are_on.clone();
    let task = tokio::spawn(async move {
        tokio::select! {
            error = outgoing.repeat(&[b"PING"], PING_PAUSE) => error,
            error = read_notifications(incoming, &changes, &heard) => error,
        }
    });
    Ok(Follower::Notifications { task: AbortOnDropHandle::new(task), are_on })
}

/// Whatever a server says against it: there are other means.
fn refused(error: SourceError) -> SourceError {
    match error {
        SourceError::Lost(why) if why.starts_with("ERR") => SourceError::Refused(why),
        error => error,
    }
}

async fn read_notifications(
    mut incoming: Incoming<impl AsyncRead + Send + Unpin>,
    changes: &Mutex<Waiting>,
    heard: &AtomicBool,
) -> io::Error {
    loop {
        match timeout(SILENCE_MAX, incoming.next(KEY_BYTES_MAX)).await {
            Ok(Ok(message)) => {
                if let Some(key) = changed(&strings(message)) {
                    heard.store(true, Relaxed);
                    changes.lock().add(key, Instant::now());
                }
            }
            Ok(Err(error)) => return error,
            Err(_) => return ErrorKind::TimedOut.into(),
        }
    }
}

/// The key that a notification is about: its channel is `__keyevent@DATABASE__:EVENT`.
fn changed(message: &[Bytes]) -> Option<Key> {
    let [kind, _, channel, name] = message else { return None };
    let rest = channel.strip_prefix(b"__keyevent@").filter(|_| kind == "pmessage")?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let database = std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()?;
    Some(Key { database, name: name.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(line: &str) -> Vec<u8> {
        let words: Vec<_> = line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        format!("*{}\r\n{}", words.len(), words.concat()).into_bytes()
    }

    #[tokio::test]
    async fn a_stream_tells_which_keys_have_changed_and_how_far_it_was_read() {
        let (changes, now) = (Mutex::new(Waiting::new(10_000)), Instant::now() + SILENCE_MAX);
        let position = StreamPosition { history: String::new(), offset: 100.into(), database: UNKNOWN.into() };
        let lines = ["SET early 1", "SELECT 0", "SET a 1", "SELECT 3", "DEL b c", "PING", "MOVE b 1"];
        let bytes: Vec<u8> = lines.iter().flat_map(|line| command(line)).collect();
        let ended = read_stream(Incoming::new(&bytes[..]), &position, &changes).await;
        assert_eq!(ended.kind(), ErrorKind::UnexpectedEof);
        assert!(position.has_reached(100 + bytes.len() as u64) && !position.has_reached(101 + bytes.len() as u64));
        let keys = changes.lock().take(9, now);
        let told: Vec<_> =
            keys.iter().map(|key| format!("{}/{}", key.database, String::from_utf8_lossy(&key.name))).collect();
        assert_eq!(told, ["0/a", "3/b", "3/c", "1/b"]);

        read_stream(Incoming::new(&command("FLUSHALL")[..]), &position, &changes).await;
        assert!(changes.lock().has_overflowed(), "any key may have changed");
    }

    #[test]
    fn notifications_name_a_key_and_its_database() {
        let message = |words: [&'static str; 4]| changed(&words.map(|word| Bytes::from_static(word.as_bytes())));
        let pattern = "__keyevent@*__:*";
        let key = message(["pmessage", pattern, "__keyevent@12__:del", "a"]);
        assert_eq!(key, Some(Key { database: 12, name: Bytes::from_static(b"a") }));
        assert_eq!(message(["message", pattern, "__keyevent@12__:del", "a"]), None);
        assert_eq!(message(["pmessage", pattern, "news", "a"]), None);
    }
}
