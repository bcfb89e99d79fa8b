//! DUMP and RESTORE, which use Redis's serialization format and so interoperate with any Redis server.

use super::store::{Found, Store};
use super::stream_trees::Stream;
use super::{hashes, lists, sets, sorted_sets};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::protocol::unsupported;
use crate::rdb::{self, RdbError, Value};
use bytes::Bytes;
use dynamo::object::Kind;
use dynamo::ring::LEVEL_EXPIRING_FIELDS;

const BUSY: CommandError = CommandError::Fixed("BUSYKEY Target key name already exists.");
const NEGATIVE_TTL: CommandError = CommandError::Fixed("ERR Invalid TTL value, must be >= 0");
const BAD_PAYLOAD: CommandError = CommandError::Fixed("ERR DUMP payload version or checksum are wrong");
const BAD_DATA: CommandError = CommandError::Fixed("ERR Bad data format");

/// `DUMP key`
pub(crate) async fn dump(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let value = value_of(store, key, &store.read(key).await?).await?;
    Ok(value.map_or(Reply::Null, |value| Reply::Bulk(rdb::dump(&value))))
}

/// Returns the complete value of a key in its RDB representation.
pub(crate) async fn value_of(
    store: &Store<'_>,
    key: &Bytes,
    found: &Found,
) -> Result<Option<Value>, CommandError> {
    let Some(visible) = found.visible() else { return Ok(None) };
    Ok(Some(match visible.kind {
        Kind::String => Value::String(visible.string()),
        Kind::Set => Value::Set(sets::members(store, key, found).await?),
        Kind::Hash => Value::Hash(hashes::with_expiries(store, key, found).await?),
        Kind::List => Value::List(lists::elements(store, key, found).await?),
        Kind::SortedSet => Value::SortedSet(sorted_sets::scored(store, key, found).await?),
        Kind::Stream => Value::Stream(Stream::of(store, key, found)?.whole().await?),
    }))
}

/// `RESTORE key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
pub(crate) async fn restore(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (key, options) = (&arguments[1], Options::parse(&arguments[4..])?);
    if !options.replace && store.read(key).await?.visible().is_some() {
        return Err(BUSY);
    }
    let ttl = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let ttl = u64::try_from(ttl).map_err(|_| NEGATIVE_TTL)?;
    let value = rdb::restore(&arguments[3]).map_err(|error| match error {
        RdbError::Foreign(_) | RdbError::UnknownType(_) => CommandError::Text(format!("ERR {error}")),
        RdbError::Checksum => BAD_PAYLOAD,
        _ => BAD_DATA,
    })?;
    if value.is_empty_collection() {
        return Err(BAD_DATA);
    }
    if value.has_expiring_fields() && store.level() < LEVEL_EXPIRING_FIELDS {
        let what = String::from("restore of expiring fields");
        return Err(CommandError::Unsupported { what, reason: unsupported::EXPIRING_FIELDS });
    }
    let now_ms = store.now_ms();
    let expires_at_ms = match ttl {
        0 => None,
        ttl if options.absolute => Some(ttl),
        ttl => Some(now_ms.saturating_add(ttl)),
    };
    store.delete(key.clone()).await?;
    if expires_at_ms.is_none_or(|at_ms| at_ms > now_ms) {
        write(store, key, value, expires_at_ms).await?;
    }
    Ok(Reply::OK)
}

/// Writes a value to a key that does not exist.
async fn write(
    store: &Store<'_>,
    key: &Bytes,
    value: Value,
    expires_at_ms: Option<u64>,
) -> Result<(), CommandError> {
    match value {
        Value::String(string) => {
            store.overwrite(key.clone(), string, expires_at_ms).await?;
            return Ok(());
        }
        Value::List(elements) => lists::write(store, key, &elements).await?,
        Value::Set(members) => sets::write(store, key, &members).await?,
        Value::Hash(fields) => hashes::write(store, key, fields).await?,
        Value::SortedSet(members) => drop(sorted_sets::write(store, key, members).await?),
        Value::Stream(stream) => Stream::filled(store, key, stream).save().await?,
    }
    store.expire(key, expires_at_ms).await
}

#[derive(Default)]
struct Options {
    replace: bool,
    absolute: bool,
}

impl Options {
    fn parse(mut words: &[Bytes]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        while let [word, rest @ ..] = words {
            words = match (word.to_ascii_lowercase().as_slice(), rest) {
                (b"replace", rest) => {
                    options.replace = true;
                    rest
                }
                (b"absttl", rest) => {
                    options.absolute = true;
                    rest
                }
                // Redis uses IDLETIME and FREQ for eviction. The policies of Annulus use neither, so it only validates them.
                (b"idletime", [seconds, rest @ ..]) => {
                    let seconds = integer(seconds).ok_or(CommandError::NotInteger)?;
                    if seconds < 0 {
                        return Err(CommandError::Fixed("ERR Invalid IDLETIME value, must be >= 0"));
                    }
                    rest
                }
                (b"freq", [frequency, rest @ ..]) => {
                    let frequency = integer(frequency).ok_or(CommandError::NotInteger)?;
                    if !(0..=255).contains(&frequency) {
                        return Err(CommandError::Fixed("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                    }
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        Ok(options)
    }
}
