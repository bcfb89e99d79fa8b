//! DUMP and RESTORE, which use Redis's serialization format and so interoperate with any Redis server.

use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::rdb::{self, RdbError};
use crate::types::{load_value, write};
use bytes::Bytes;

const BUSY: CommandError = CommandError::Fixed("BUSYKEY Target key name already exists.");
const NEGATIVE_TTL: CommandError = CommandError::Fixed("ERR Invalid TTL value, must be >= 0");
const BAD_PAYLOAD: CommandError = CommandError::Fixed("ERR DUMP payload version or checksum are wrong");
const BAD_DATA: CommandError = CommandError::Fixed("ERR Bad data format");

/// `DUMP key`
pub(crate) async fn dump(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let value = load_value(store, key, &store.read(key).await?).await?;
    Ok(value.map_or(Reply::Null, |value| Reply::Bulk(rdb::dump(&value))))
}

/// `RESTORE key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
pub(crate) async fn restore(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let options = Options::parse(&arguments[4..])?;
    // `visible` returns the value that clients see, or `None` if the key does not exist or has expired.
    if !options.replace && store.read(key).await?.visible().is_some() {
        return Err(BUSY);
    }
    let ttl = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let ttl = u64::try_from(ttl).map_err(|_| NEGATIVE_TTL)?;
    let _reservation = store.reserve(rdb::parsed_document_bytes(&arguments[3]))?;
    let value = rdb::restore(&arguments[3]).map_err(|error| match error {
        RdbError::Unsupported(_) | RdbError::UnknownType(_) => CommandError::Other(format!("ERR {error}")),
        RdbError::Checksum => BAD_PAYLOAD,
        _ => BAD_DATA,
    })?;
    if value.is_empty_collection() {
        return Err(BAD_DATA);
    }
    let now_ms = store.now_ms();
    let expires_at_ms = match ttl {
        0 => None,
        ttl if options.is_ttl_absolute => Some(ttl),
        ttl => Some(now_ms.saturating_add(ttl)),
    };
    // Delete any old value first, because `write` requires that the key does not exist.
    store.delete(key.clone()).await?;
    if expires_at_ms.is_none_or(|at_ms| at_ms > now_ms) {
        write(store, key, value, expires_at_ms).await?;
    }
    Ok(Reply::OK)
}

#[derive(Default)]
struct Options {
    replace: bool,
    is_ttl_absolute: bool,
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
                    options.is_ttl_absolute = true;
                    rest
                }
                // IDLETIME and FREQ are validated and then ignored. Redis uses them for eviction, but Annulus does not.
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
