//! Reads keys from one server of the source, on its connection for commands.

use super::link::{Link, Reply, Requests, SourceError};
use super::slots::{Redirect, RedirectKind};
use annulus_redis::dataset::Key;
use annulus_redis::rdb::{self, Value};
use bytes::Bytes;
use std::collections::BTreeSet;

/// Maximum number of keys in a batch.
pub const BATCH_KEYS_MAX: usize = 512;
/// Approximate maximum size of a batch, in bytes.
pub const BATCH_BYTES_MAX: usize = 2 << 20;
/// Maximum number of keys in one pipeline of `DUMP` commands. The server's other clients wait while it executes a pipeline.
const PIPELINE_KEYS_MAX: usize = 64;
/// Number of keys in the first pipeline, when their sizes are not known yet.
const FIRST_PIPELINE_KEYS: usize = 8;
/// Maximum number of databases that are probed with `SELECT`. Databases with higher numbers are found only if the server lists
/// them in `INFO`.
const DATABASES_MAX: u64 = 1000;

/// A connection for commands, and its selected database.
pub struct Reader {
    pub link: Link,
    database: u64,
    /// `None` until the first key is read.
    expiry_command: Option<ExpiryCommand>,
}

/// The command that reads a key's expiry.
#[derive(Clone, Copy)]
enum ExpiryCommand {
    /// Returns the exact time. It needs Redis 7, and a permission that the source's user may lack.
    Pexpiretime,
    /// Returns the remaining time. It is added to the time at which the pipeline started, so the result is slightly early.
    Pttl,
}

/// The result of reading keys.
#[derive(Default)]
pub struct Batch {
    /// The keys that were read, including those that turned out to be missing.
    pub found: Vec<(Key, SourceValue)>,
    /// Number of bytes read.
    pub bytes: usize,
    /// Keys that were not read because `BATCH_BYTES_MAX` was reached.
    pub unread: Vec<Key>,
    /// Keys that must be read from another server of the cluster.
    pub redirected: Vec<(Key, Redirect)>,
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

impl Batch {
    pub fn extend(&mut self, other: Self) {
        self.found.extend(other.found);
        self.bytes += other.bytes;
        self.unread.extend(other.unread);
        self.redirected.extend(other.redirected);
    }
}

impl ExpiryCommand {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Pexpiretime => b"PEXPIRETIME",
            Self::Pttl => b"PTTL",
        }
    }

    /// Converts the command's reply to an expiry time. Returns `None` if the key does not expire.
    fn expires_at_ms(self, reply: i64, now_ms: u64) -> Option<u64> {
        let milliseconds = u64::try_from(reply).ok()?;
        Some(match self {
            Self::Pexpiretime => milliseconds,
            Self::Pttl => now_ms + milliseconds,
        })
    }
}

impl Reader {
    /// Wraps a connection that has selected database 0.
    pub fn new(link: Link) -> Self {
        Self { link, database: 0, expiry_command: None }
    }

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
    pub async fn databases(&mut self) -> Result<Vec<u64>, SourceError> {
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
    pub async fn keyspace(&mut self) -> Result<Vec<(u64, u64)>, SourceError> {
        let reply = self.link.request(&[b"INFO", b"keyspace"]).await?.text();
        let database = |line: &str| {
            let (number, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((number.parse().ok()?, rest.split(',').next()?.parse().ok()?))
        };
        Ok(reply.lines().filter_map(database).collect())
    }

    /// Returns the page of a database's keys at `cursor`, and the cursor of the next page.
    pub async fn scan(&mut self, database: u64, cursor: &[u8]) -> Result<(Vec<Key>, Bytes), SourceError> {
        if !self.select(database).await? {
            let why = format!("{} has keys in database {database}, but refuses to select it", self.link.address());
            return Err(SourceError::Refused(why));
        }
        let count = BATCH_KEYS_MAX.to_string();
        let page = self.link.request(&[b"SCAN", cursor, b"COUNT", count.as_bytes()]).await?.elements();
        let [Reply::String(next), Reply::Array(names)] = &page[..] else {
            return Err(SourceError::Transient(String::from("unexpected reply to SCAN")));
        };
        let name = |reply: &Reply| if let Reply::String(name) = reply { Some(name.clone()) } else { None };
        Ok((names.iter().filter_map(name).map(|name| Key { database, name }).collect(), next.clone()))
    }

    /// Reads the values of `keys`, until their total size reaches `BATCH_BYTES_MAX`. `redirect` is the kind of redirection that has
    /// led to this server, if any.
    pub async fn read(
        &mut self,
        mut keys: Vec<Key>,
        redirect: Option<RedirectKind>,
    ) -> Result<Batch, SourceError> {
        let mut batch = Batch::default();
        let mut pipeline_keys = FIRST_PIPELINE_KEYS;
        while let Some(first) = keys.first()
            && batch.bytes < BATCH_BYTES_MAX
        {
            let database = first.database;
            let same_database = keys.iter().take_while(|key| key.database == database).count();
            let pipeline: Vec<Key> = keys.drain(..same_database.min(pipeline_keys)).collect();
            if !self.select(database).await? {
                batch.found.extend(pipeline.into_iter().map(|key| (key, SourceValue::Missing)));
                continue;
            }
            let expiry_command = self.expiry_command(&pipeline[0]).await?;
            self.read_pipeline(pipeline, expiry_command, redirect, &mut batch).await?;
            // Limit the pipeline's size, because the server buffers all of the pipeline's replies in memory.
            pipeline_keys = (BATCH_BYTES_MAX * batch.found.len() / batch.bytes.max(1)).clamp(1, PIPELINE_KEYS_MAX);
        }
        batch.unread = keys;
        Ok(batch)
    }

    /// Returns the most exact command that the server accepts. The first call tries it on `key`.
    async fn expiry_command(&mut self, key: &Key) -> Result<ExpiryCommand, SourceError> {
        if let Some(command) = self.expiry_command {
            return Ok(command);
        }
        let mut requests = Requests::default();
        requests.add(&[ExpiryCommand::Pexpiretime.name(), &key.name]);
        let reply = self.link.request_all(&requests).await?.pop().unwrap_or(Reply::Null);
        // A server checks the command and the permission before it redirects.
        let is_accepted =
            matches!(reply, Reply::Number(_)) || Redirect::parse(&reply, self.link.address()).is_some();
        let command = if is_accepted { ExpiryCommand::Pexpiretime } else { ExpiryCommand::Pttl };
        Ok(*self.expiry_command.insert(command))
    }

    /// Reads keys of the selected database into `batch`, in one round trip.
    async fn read_pipeline(
        &mut self,
        keys: Vec<Key>,
        expiry_command: ExpiryCommand,
        redirect: Option<RedirectKind>,
        batch: &mut Batch,
    ) -> Result<(), SourceError> {
        let is_asking = redirect == Some(RedirectKind::Ask);
        let mut requests = Requests::default();
        requests.add(&[b"TIME"]);
        for key in &keys {
            for command in [expiry_command.name(), b"DUMP"] {
                if is_asking {
                    requests.add(&[b"ASKING"]);
                }
                requests.add(&[command, &key.name]);
            }
        }
        let mut replies = self.link.request_all(&requests).await?.into_iter();
        let now_ms = parse_time_ms(replies.next().unwrap_or(Reply::Null).into_result()?);
        // Skips the reply to `ASKING`. If that has failed, the server redirects the command.
        let mut next = || replies.nth(usize::from(is_asking)).unwrap_or(Reply::Null);
        for key in keys {
            let expiry = next();
            let payload = next();
            let address = self.link.address();
            if let Some(redirect) =
                Redirect::parse(&payload, address).or_else(|| Redirect::parse(&expiry, address))
            {
                batch.redirected.push((key, redirect));
                continue;
            }
            if let Reply::String(payload) = &payload {
                batch.bytes += payload.len();
            }
            let value = parse_value(expiry_command, &expiry.into_result()?, &payload.into_result()?, now_ms);
            batch.found.push((key, value));
        }
        Ok(())
    }

    /// Returns those of `keys` that this server does not have. In a cluster, another server may have them.
    pub async fn missing(&mut self, keys: Vec<Key>) -> Result<Vec<Key>, SourceError> {
        let mut missing = Vec::new();
        for keys in keys.chunk_by(|a, b| a.database == b.database) {
            if !self.select(keys[0].database).await? {
                missing.extend_from_slice(keys);
                continue;
            }
            let replies = self.exists(keys.iter().map(|key| &key.name[..])).await?;
            for (key, reply) in keys.iter().zip(replies) {
                if Redirect::parse(&reply, self.link.address()).is_some()
                    || reply.into_result()? == Reply::Number(0)
                {
                    missing.push(key.clone());
                }
            }
        }
        Ok(missing)
    }

    /// Returns the redirections with which this server answers requests for the keys with these `names`.
    pub async fn redirects(&mut self, names: &[&[u8]]) -> Result<Vec<Redirect>, SourceError> {
        let mut redirects = Vec::new();
        for names in names.chunks(BATCH_KEYS_MAX) {
            for reply in self.exists(names.iter().copied()).await? {
                match Redirect::parse(&reply, self.link.address()) {
                    Some(redirect) => redirects.push(redirect),
                    None => drop(reply.into_result()?),
                }
            }
        }
        Ok(redirects)
    }

    async fn exists(&mut self, names: impl Iterator<Item = &[u8]>) -> Result<Vec<Reply>, SourceError> {
        let mut requests = Requests::default();
        names.for_each(|name| requests.add(&[b"EXISTS", name]));
        self.link.request_all(&requests).await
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

/// Converts the replies to `expiry_command` and `DUMP` for a key.
fn parse_value(expiry_command: ExpiryCommand, expiry: &Reply, payload: &Reply, now_ms: u64) -> SourceValue {
    let (&Reply::Number(expiry), Reply::String(payload)) = (expiry, payload) else { return SourceValue::Missing };
    match rdb::restore_at(payload, now_ms) {
        // -2 means that the key did not exist yet. It was created just before `DUMP`, so its expiry time is unknown.
        _ if expiry == -2 => SourceValue::Missing,
        Ok(value) if value.is_empty_collection() => SourceValue::Missing,
        Ok(value) => SourceValue::Value { value, expires_at_ms: expiry_command.expires_at_ms(expiry, now_ms) },
        Err(error) => SourceValue::Unsupported(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dumped_value_is_read_with_its_expiry() {
        let payload = Reply::String(rdb::dump(&Value::String(Bytes::from_static(b"x"))));
        let expiry = |command, reply| match parse_value(command, &Reply::Number(reply), &payload, 1000) {
            SourceValue::Value { expires_at_ms, .. } => Some(expires_at_ms),
            _ => None,
        };
        for (command, reply) in [(ExpiryCommand::Pttl, 500), (ExpiryCommand::Pexpiretime, 1500)] {
            assert_eq!([-1, reply, -2].map(|reply| expiry(command, reply)), [Some(None), Some(Some(1500)), None]);
        }
        let garbage = Reply::String(Bytes::from_static(b"no dump of anything"));
        let corrupt = parse_value(ExpiryCommand::Pttl, &Reply::Number(-1), &garbage, 0);
        assert!(matches!(corrupt, SourceValue::Unsupported(_)), "{corrupt:?}");
    }
}
