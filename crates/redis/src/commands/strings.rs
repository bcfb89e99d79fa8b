//! The string commands GET, MGET, MSET, GETRANGE, STRLEN, APPEND and SETRANGE. In `arguments`, index 0 is the command's name.

use super::bits::resolve_range;
use super::concurrent_reads::read_each;
use super::set::{setnx, write_each};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::CHUNKED_BYTES_MAX;
use crate::types::string::{self, StoredString};
use bytes::Bytes;
use dynamo::object::{Change, Expiry};

/// `GET key` in a transaction or script, or of a chunked string. Any other `GET` takes a faster path in `connection/execute.rs`.
pub(crate) async fn get(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(string::read(store, key).await?.map_or(Reply::Null, Reply::Bulk))
}

/// `MGET key [key …]`: reads each key independently, and fails if any read fails. Keys of other data types yield nil.
pub(crate) async fn mget(store: &Store<'_>, keys: &[Bytes]) -> Result<Reply, CommandError> {
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut replies = vec![Reply::Null; keys.len()];
    let mut bytes = 0;
    let mut add = |index: usize, value: Result<Option<Bytes>, CommandError>| {
        match value {
            Ok(Some(value)) => (bytes, replies[index]) = (bytes + value.len(), Reply::Bulk(value)),
            Ok(None) | Err(CommandError::WrongType) => {}
            Err(error) => return Err(store.unless_over_memory_limit(error, bytes)),
        }
        if bytes > bytes_max { Err(CommandError::ReplyTooLarge { bytes_max }) } else { Ok(()) }
    };
    let mut chunked = Vec::new();
    read_each(store, keys.iter(), |index, found| {
        chunked.extend(found.is_chunked_string().then_some(index));
        add(index, found.string())
    })
    .await?;
    for index in chunked {
        add(index, string::read(store, &keys[index]).await)?;
    }
    Ok(Reply::Array(replies))
}

/// `MSET key value [key value …]`: writes each key independently. If one write fails, others may have succeeded.
pub(crate) async fn mset(store: &Store<'_>, pairs: &[Bytes]) -> Result<Reply, CommandError> {
    if !pairs.len().is_multiple_of(2) {
        return Err(CommandError::Arity(String::from("mset")));
    }
    let no_expiry = Expiry::At(None);
    write_each(store, pairs, no_expiry).await?;
    Ok(Reply::OK)
}

/// `GETRANGE key start end`, where negative positions count from the end.
pub(crate) async fn getrange(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let start = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let end = integer(&arguments[3]).ok_or(CommandError::NotInteger)?;
    let mut value = StoredString::open(store, &arguments[1]).await?;
    let (from, to) = resolve_range(start, end, value.len());
    value.read(from..to).await.map(Reply::Bulk)
}

/// `STRLEN key`
pub(crate) async fn strlen(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::count(StoredString::open(store, key).await?.len()))
}

/// `APPEND key value`
pub(crate) async fn append(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let bytes = arguments[2].clone();
    if bytes.is_empty() {
        // As in Redis, appending an empty string must create a missing key. `Change::Append` would not, so run `SETNX key ""` first.
        let unused_command_name = Bytes::new();
        let empty_value = Bytes::new();
        if setnx(store, &[unused_command_name, key.clone(), empty_value]).await? == Reply::Integer(1) {
            return Ok(Reply::Integer(0));
        }
    }
    let new_length = string::change_as_integer(store, key, Change::Append(bytes)).await?;
    Ok(Reply::Integer(new_length))
}

/// `SETRANGE key offset value`
pub(crate) async fn setrange(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let offset = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let offset = u64::try_from(offset).map_err(|_| CommandError::Fixed("ERR offset is out of range"))?;
    let bytes = arguments[3].clone();
    let end = usize::try_from(offset).unwrap_or(usize::MAX).saturating_add(bytes.len());
    if !bytes.is_empty() && end > CHUNKED_BYTES_MAX {
        return Err(string::TOO_LONG);
    }
    let new_length = string::change_as_integer(store, &arguments[1], Change::SetRange { offset, bytes }).await?;
    Ok(Reply::Integer(new_length))
}

#[cfg(test)]
mod tests {
    use super::resolve_range;
    use bytes::Bytes;

    fn substring(value: &Bytes, start: i64, end: i64) -> Bytes {
        let (from, to) = resolve_range(start, end, value.len());
        value.slice(from..to)
    }

    #[test]
    fn getrange_matches_redis() {
        let value = Bytes::from_static(b"This is a string");
        for (start, end, expected) in [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (5, 3, ""),
            (-1, -5, ""),
            (-100, 3, "This"),
            (0, -100, "T"),
            (i64::MIN, i64::MAX, "This is a string"),
            (16, 20, ""),
        ] {
            assert_eq!(substring(&value, start, end), expected, "{start} {end}");
        }
        assert_eq!(substring(&Bytes::new(), 0, -1), "");
    }
}
