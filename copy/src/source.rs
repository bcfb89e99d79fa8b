//! A source as a whole: one server, or all primaries of a cluster.

use super::follow::{Changes, Follower, StreamPosition, history};
use super::link::{Access, Address, Link, Reply, Requests, SourceError};
use annulus_redis::rdb::{self, Key, Value};
use bytes::Bytes;
use dynamo::token::slot;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Keys that are read at once, and about how many bytes.
pub const KEYS_MAX: usize = 512;
const BYTES_AT_ONCE: usize = 2 << 20;
/// Other clients of a server wait until it has dumped so many.
const ASKED_AT_ONCE: usize = 64;
/// And at first, when it is not known how large they are.
const FIRST_ASKED: usize = 8;
/// So many databases are looked into, if there are as many. Those beyond have to be named by the server.
const DATABASES_MAX: u64 = 1000;
/// While this key is there, copies end as soon as all is equal. It is never copied.
pub const SWITCH: &str = "annulus:switch";

/// See the module.
pub struct Source {
    servers: Vec<Server>,
    /// Which server has which hash slots; empty: one has all.
    slots: Vec<(RangeInclusive<u64>, usize)>,
    /// Keys of the last batch, and what they held in bytes.
    last: (usize, usize),
}

/// What was known of a source when it was lost.
#[derive(Default)]
pub struct ResumeState {
    /// Where its changes were read to.
    positions: Vec<Arc<StreamPosition>>,
    addresses: Vec<Address>,
}

/// What a server has told of keys.
struct ReadKeys {
    found: Vec<(Key, Found)>,
    /// Keys that were not read.
    left: Vec<Key>,
    /// What was read.
    bytes: usize,
}

struct Server {
    address: Address,
    link: Link,
    /// Database that the connection has chosen.
    database: u64,
    follower: Follower,
}

/// What a key holds at the source.
#[derive(Debug)]
pub enum Found {
    Nothing,
    Value {
        value: Value,
        /// In milliseconds since 1970.
        expires_at_ms: Option<u64>,
        /// Fields that would expire by themselves, and do not here.
        lasting: u64,
    },
    /// Something that cannot be stored here: why.
    Foreign(String),
}

/// How far the keys of a source were listed.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    server: usize,
    /// Databases of the server that are still to be listed, the one under way last; `None`: it was not asked yet.
    databases: Option<Vec<u64>>,
    cursor: Bytes,
}

impl Source {
    /// Connects to all servers and follows their changes. Returns whether none was missed since it was `known`.
    pub async fn open(
        access: &Access,
        changes: &Changes,
        known: &ResumeState,
    ) -> Result<(Self, bool), SourceError> {
        let (mut first, asked) = any_server(access, known).await?;
        let (mut addresses, mut slots) = (Vec::new(), Vec::new());
        for range in slots_of(&mut first).await? {
            let (range, address) = primary(range, &asked)
                .ok_or_else(|| SourceError::Lost(String::from("CLUSTER SLOTS names no primary")))?;
            let server = addresses.iter().position(|known| *known == address).unwrap_or(addresses.len());
            if server == addresses.len() {
                addresses.push(address);
            }
            slots.push((range, server));
        }
        if addresses.is_empty() {
            addresses.push(asked);
        }
        let (mut servers, mut all) = (Vec::new(), true);
        for address in addresses {
            let mut link = Link::open(access, &address).await?;
            let (follower, missed_nothing) =
                Follower::begin(access, &address, &mut link, changes, &known.positions).await?;
            all &= missed_nothing;
            servers.push(Server { address, link, database: 0, follower });
        }
        Ok((Self { servers, slots, last: (0, 0) }, all))
    }

    /// What helps to find it again.
    pub fn known(&self) -> ResumeState {
        ResumeState {
            positions: self.servers.iter().filter_map(|server| server.follower.position().cloned()).collect(),
            addresses: self.servers.iter().map(|server| server.address.clone()).collect(),
        }
    }

    /// Whether it tells of each change.
    pub fn tells_all(&self) -> bool {
        self.servers.iter().all(|server| server.follower.position().is_some())
    }

    /// Whether it may be that some server tells of no changes at all.
    pub fn may_be_silent(&self) -> bool {
        self.servers.iter().any(|server| server.follower.may_be_silent())
    }

    /// Fails if it tells of changes no more.
    pub fn check(&self) -> Result<(), SourceError> {
        match self.servers.iter().find(|server| server.follower.has_ended()) {
            Some(server) => Err(SourceError::Lost(format!("{} sends no changes any more", server.address))),
            None => Ok(()),
        }
    }

    /// How much has changed there until now.
    pub async fn offsets(&mut self) -> Result<Vec<u64>, SourceError> {
        let mut offsets = Vec::new();
        for server in &mut self.servers {
            offsets.push(if server.follower.position().is_some() {
                history(&mut server.link).await?.1
            } else {
                0
            });
        }
        Ok(offsets)
    }

    /// Whether all is known that had changed at these offsets.
    pub fn has_told(&self, offsets: &[u64]) -> bool {
        let mut servers = self.servers.iter().zip(offsets);
        servers.all(|(server, offset)| {
            server.follower.position().is_none_or(|position| position.has_reached(*offset))
        })
    }

    /// How many keys there are.
    pub async fn count(&mut self) -> Result<u64, SourceError> {
        let mut count = 0;
        for server in &mut self.servers {
            count += server.keyspace().await?.into_iter().map(|(_, keys)| keys).sum::<u64>();
        }
        Ok(count)
    }

    /// Whether a person has said that the copy may end.
    pub async fn is_to_end(&mut self) -> Result<bool, SourceError> {
        let switch = Key { database: 0, name: Bytes::from_static(SWITCH.as_bytes()) };
        Ok(self.missing(vec![switch]).await?.is_empty())
    }

    /// The next keys, each at least once if it is there all the time; `None`: that was all.
    pub async fn list(&mut self, from: &mut Cursor) -> Result<Option<Vec<Key>>, SourceError> {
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
                let why =
                    format!("{} has keys in database {database}, and does not let it be selected", server.address);
                return Err(SourceError::Refused(why));
            }
            let count = KEYS_MAX.to_string();
            let page = server.link.ask(&[b"SCAN", &from.cursor, b"COUNT", count.as_bytes()]).await?.elements();
            let [Reply::String(next), Reply::Array(names)] = &page[..] else {
                return Err(SourceError::Lost(String::from("SCAN has answered something else")));
            };
            from.cursor = next.clone();
            if next == "0" {
                from.databases.as_mut().and_then(Vec::pop);
            }
            let name = |reply: &Reply| if let Reply::String(name) = reply { Some(name.clone()) } else { None };
            return Ok(Some(names.iter().filter_map(name).map(|name| Key { database, name }).collect()));
        }
    }

    /// How many keys may be read at once, so that neither side holds much.
    pub fn batch(&self) -> usize {
        let (keys, bytes) = self.last;
        (BYTES_AT_ONCE * keys / bytes.max(1)).clamp(1, KEYS_MAX).min(if keys == 0 { 32 } else { KEYS_MAX })
    }

    /// What keys hold now, and the keys that were not read, since the others hold much.
    pub async fn read(&mut self, keys: Vec<Key>) -> Result<(Vec<(Key, Found)>, Vec<Key>), SourceError> {
        let parts = self.by_server(keys);
        let read = self.servers.iter_mut().zip(parts).map(|(server, keys)| server.read(keys));
        let (mut found, mut left, mut bytes) = (Vec::new(), Vec::new(), 0);
        for part in try_join_all(read).await? {
            found.extend(part.found);
            left.extend(part.left);
            bytes += part.bytes;
        }
        if !found.is_empty() {
            self.last = (found.len(), bytes);
        }
        Ok((found, left))
    }

    /// Those of the keys that are not there.
    pub async fn missing(&mut self, keys: Vec<Key>) -> Result<Vec<Key>, SourceError> {
        let parts = self.by_server(keys);
        let asked = self.servers.iter_mut().zip(parts).map(|(server, keys)| server.missing(keys));
        Ok(try_join_all(asked).await?.concat())
    }

    /// Keys by the server that has them, those of a database together.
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
    /// Chooses a database. Returns whether there is one of that number.
    async fn select(&mut self, database: u64) -> Result<bool, SourceError> {
        if self.database != database {
            match self.link.ask(&[b"SELECT", database.to_string().as_bytes()]).await {
                Err(SourceError::Lost(why)) if why.starts_with("ERR") => return Ok(false),
                selected => selected?,
            };
            self.database = database;
        }
        Ok(true)
    }

    /// All databases. Not every server says which of them hold keys.
    async fn databases(&mut self) -> Result<Vec<u64>, SourceError> {
        let mut all: BTreeSet<u64> = self.keyspace().await?.into_iter().map(|(database, _)| database).collect();
        for database in 0..DATABASES_MAX {
            match self.select(database).await {
                Ok(true) => all.insert(database),
                // It has no more, or shows no others.
                Ok(false) | Err(SourceError::Refused(_)) => break,
                Err(error) => return Err(error),
            };
        }
        Ok(all.into_iter().collect())
    }

    /// Databases that hold keys, and how many, as far as the server says it.
    async fn keyspace(&mut self) -> Result<Vec<(u64, u64)>, SourceError> {
        let told = self.link.ask(&[b"INFO", b"keyspace"]).await?.text();
        let database = |line: &str| {
            let (number, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((number.parse().ok()?, rest.split(',').next()?.parse().ok()?))
        };
        Ok(told.lines().filter_map(database).collect())
    }

    /// What keys hold, as far as they are not too large together.
    async fn read(&mut self, mut keys: Vec<Key>) -> Result<ReadKeys, SourceError> {
        let (mut all, mut bytes, mut count) = (Vec::with_capacity(keys.len()), 0, FIRST_ASKED);
        while let Some(first) = keys.first()
            && bytes < BYTES_AT_ONCE
        {
            let of_database = keys.iter().take_while(|key| key.database == first.database).count();
            let left = keys.split_off(of_database.min(count));
            let keys = std::mem::replace(&mut keys, left);
            if !self.select(keys[0].database).await? {
                all.extend(keys.into_iter().map(|key| (key, Found::Nothing)));
                continue;
            }
            let mut requests = Requests::default();
            requests.add(&[b"TIME"]);
            for key in &keys {
                requests.add(&[b"PTTL", &key.name]);
                requests.add(&[b"DUMP", &key.name]);
            }
            let mut replies = self.link.ask_all(&requests).await?.into_iter().map(Reply::or_refused);
            let mut next = || replies.next().unwrap_or(Ok(Reply::Nothing));
            let now_ms = milliseconds(next()?);
            for key in keys {
                let (left, payload) = (next()?, next()?);
                bytes += if let Reply::String(payload) = &payload { payload.len() } else { 0 };
                all.push((key, found(&left, &payload, now_ms)));
            }
            // The server keeps all replies until they are sent.
            count = (BYTES_AT_ONCE * all.len() / bytes.max(1)).clamp(1, ASKED_AT_ONCE);
        }
        Ok(ReadKeys { found: all, left: keys, bytes })
    }

    async fn missing(&mut self, keys: Vec<Key>) -> Result<Vec<Key>, SourceError> {
        let mut missing = Vec::new();
        for keys in keys.chunk_by(|one, other| one.database == other.database) {
            if !self.select(keys[0].database).await? {
                missing.extend_from_slice(keys);
                continue;
            }
            let mut requests = Requests::default();
            keys.iter().for_each(|key| requests.add(&[b"EXISTS", &key.name]));
            for (key, reply) in keys.iter().zip(self.link.ask_all(&requests).await?) {
                if reply.or_refused()? == Reply::Number(0) {
                    missing.push(key.clone());
                }
            }
        }
        Ok(missing)
    }
}

/// A connection to the server that was named or, if that is gone, to another one that is known.
async fn any_server(access: &Access, known: &ResumeState) -> Result<(Link, Address), SourceError> {
    let named = Link::open(access, &access.address).await;
    let Err(SourceError::Lost(_)) = &named else { return Ok((named?, access.address.clone())) };
    for address in &known.addresses {
        if let Ok(link) = Link::open(access, address).await {
            return Ok((link, address.clone()));
        }
    }
    named.map(|link| (link, access.address.clone()))
}

/// What CLUSTER SLOTS tells; nothing: the server is no part of a cluster.
async fn slots_of(server: &mut Link) -> Result<Vec<Reply>, SourceError> {
    match server.ask(&[b"CLUSTER", b"SLOTS"]).await {
        Ok(slots) => Ok(slots.elements()),
        Err(why) => match server.ask(&[b"INFO", b"cluster"]).await?.text().contains("cluster_enabled:1") {
            true => Err(why),
            false => Ok(Vec::new()),
        },
    }
}

/// The time that TIME tells.
fn milliseconds(time: Reply) -> u64 {
    let parts = time.elements();
    let part =
        |at: usize| parts.get(at).and_then(|part: &Reply| part.text().parse::<u64>().ok()).unwrap_or_default();
    part(0) * 1000 + part(1) / 1000
}

/// What PTTL and DUMP have told of a key.
fn found(left: &Reply, payload: &Reply, now_ms: u64) -> Found {
    let (Reply::Number(left_ms), Reply::String(payload)) = (left, payload) else { return Found::Nothing };
    match rdb::restore_at(payload, now_ms) {
        // It has expired between the two.
        _ if *left_ms == -2 => Found::Nothing,
        Ok((value, _)) if value.is_empty_collection() => Found::Nothing,
        Ok((value, lasting)) => {
            let expires_at_ms = u64::try_from(*left_ms).ok().map(|left_ms| now_ms + left_ms);
            Found::Value { value, expires_at_ms, lasting }
        }
        Err(error) => Found::Foreign(error.to_string()),
    }
}

/// Hash slots and who has them, of an element of what CLUSTER SLOTS returns. A server that does not know its own name is the one that was
/// asked.
fn primary(range: Reply, asked: &Address) -> Option<(RangeInclusive<u64>, Address)> {
    let range = range.elements();
    let [Reply::Number(first), Reply::Number(last), Reply::Array(primary), ..] = &range[..] else { return None };
    let [host, Reply::Number(port), ..] = &primary[..] else { return None };
    let host =
        Some(host.text()).filter(|host| !host.is_empty() && host != "?").unwrap_or_else(|| asked.host.clone());
    let slots = u64::try_from(*first).ok()?..=u64::try_from(*last).ok()?;
    Some((slots, Address { host, port: u16::try_from(*port).ok()? }))
}

#[cfg(test)]
mod tests {
    use super::super::link::Incoming;
    use super::super::waiting::Waiting;
    use super::*;
    use parking_lot::Mutex;
    use std::collections::BTreeMap;
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    /// Answers like a server that has three databases with a key each, and tells of these in INFO.
    async fn answer(mut stream: TcpStream, told: &'static str) -> std::io::Result<()> {
        let (from, mut to) = stream.split();
        let (mut from, mut database) = (Incoming::new(from), 0);
        loop {
            let command: Vec<String> = from.next(100).await?.elements().iter().map(Reply::text).collect();
            let answer = match command[0].as_str() {
                "INFO" => format!("${}\r\n{told}\r\n", told.len()),
                "SELECT" if "012".contains(&command[1]) => {
                    database = command[1].parse().unwrap_or(0);
                    String::from("+OK\r\n")
                }
                "SELECT" => String::from("-ERR DB index is out of range\r\n"),
                "SCAN" => format!("*2\r\n$1\r\n0\r\n*1\r\n$1\r\n{database}\r\n"),
                _ => String::from("-NOPERM\r\n"),
            };
            to.write_all(answer.as_bytes()).await?;
        }
    }

    /// The keys of such a server, each with its database.
    async fn listed(told: &'static str) -> Result<Vec<String>, SourceError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(answer(stream, told));
            }
        });
        let (access, changes) = (Access::read(&url, &BTreeMap::new()), Mutex::new(Waiting::new(1000)));
        let (mut source, _) = Source::open(&access.unwrap(), &Arc::new(changes), &ResumeState::default()).await?;
        let (mut cursor, mut keys) = (Cursor::default(), Vec::new());
        while let Some(page) = source.list(&mut cursor).await? {
            let name = |key: Key| format!("{}/{}", key.database, String::from_utf8_lossy(&key.name));
            keys.extend(page.into_iter().map(name));
        }
        keys.sort();
        Ok(keys)
    }

    #[tokio::test]
    async fn databases_that_a_server_does_not_tell_of_are_listed_too() {
        assert_eq!(listed("db0:keys=1").await.unwrap(), ["0/0", "1/1", "2/2"]);
        let refused = listed("db0:keys=1\r\ndb7:keys=1").await.unwrap_err();
        assert!(
            matches!(refused, SourceError::Refused(_)),
            "keys of another database are taken for it: {refused}"
        );
    }

    #[test]
    fn the_primary_of_a_range_of_slots_is_found() {
        let asked = Address { host: String::from("old"), port: 6379 };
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
            let found = primary(range(host), &asked).map(|(slots, address)| (slots, address.to_string()));
            assert_eq!(found, Some((0..=99, expected.to_owned())));
        }
        assert_eq!(primary(Reply::Nothing, &asked), None);
    }

    #[test]
    fn what_a_key_holds_comes_with_its_expiry() {
        let payload = Reply::String(rdb::dump(&Value::String(Bytes::from_static(b"x"))));
        let expiry = |left_ms| match found(&Reply::Number(left_ms), &payload, 1000) {
            Found::Value { expires_at_ms, .. } => Some(expires_at_ms),
            _ => None,
        };
        assert_eq!((expiry(-1), expiry(500), expiry(-2)), (Some(None), Some(Some(1500)), None));
        let damaged = found(&Reply::Number(-1), &Reply::String(Bytes::from_static(b"no dump of anything")), 0);
        assert!(matches!(damaged, Found::Foreign(_)), "{damaged:?}");
    }
}
