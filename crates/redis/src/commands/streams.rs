//! Streams: XRANGE, XREAD and the like. XADD is in `stream_appends.rs`, and consumer groups are in `stream_groups.rs`.
//!
//! `arguments` always starts with the command name. A stream's `head` is its metadata, such as the last ID that was added.

use super::long_reply::LongReply;
use crate::catalogue::table::Id;
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::{integer, parse_timeout_ms};
use crate::protocol::reply::Reply;
use crate::types::collection::Direction;
use crate::types::entry_id::EntryId;
use crate::types::stream::Stream;
use crate::types::value::Entry;
use bytes::Bytes;
use std::time::Duration;

/// The sequence number that is assumed for an ID given as `MS` instead of `MS-SEQUENCE`. At the end of a range, it is `u64::MAX`.
pub(super) const DEFAULT_SEQUENCE: u64 = 0;

impl Entry {
    pub(crate) fn reply(&self) -> Reply {
        let fields = self.fields.iter().cloned().map(Reply::Bulk).collect();
        Reply::Array(vec![Reply::Text(self.id.to_string()), Reply::Array(fields)])
    }
}

/// `XLEN key`
pub(crate) async fn xlen(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::number(Stream::open(store, key).await?.len()))
}

/// `XDEL key id [id …]`
pub(crate) async fn xdel(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let ids: Vec<EntryId> =
        arguments[2..].iter().map(|id| EntryId::parse(id, DEFAULT_SEQUENCE)).collect::<Result<_, _>>()?;
    let mut stream = Stream::open(store, &arguments[1]).await?;
    let removed = stream.remove(&ids).await?;
    if removed > 0 {
        stream.save().await?;
    }
    Ok(Reply::number(removed))
}

/// `XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]`
pub(crate) async fn xsetid(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let smaller_than_error =
        |than: &str| CommandError::Other(format!("ERR The ID specified in XSETID is smaller than {than}"));
    let id = EntryId::parse(&arguments[2], DEFAULT_SEQUENCE)?;
    let mut added = None;
    let mut max_deleted = None;
    let mut options = &arguments[3..];
    while let [option, value, rest @ ..] = options {
        match option.to_ascii_lowercase().as_slice() {
            b"entriesadded" => {
                let count = integer(value).ok_or(CommandError::NotInteger)?;
                let negative_error = CommandError::Fixed("ERR entries_added must be positive");
                added = Some(u64::try_from(count).map_err(|_| negative_error)?);
            }
            b"maxdeletedid" => {
                max_deleted =
                    Some(EntryId::parse(value, DEFAULT_SEQUENCE)?).filter(|&deleted| deleted > EntryId::MIN);
                if Some(id) < max_deleted {
                    return Err(smaller_than_error("the provided max_deleted_entry_id"));
                }
            }
            _ => return Err(CommandError::Syntax),
        }
        options = rest;
    }
    if !options.is_empty() {
        return Err(CommandError::Syntax);
    }
    let mut stream = Stream::open(store, &arguments[1]).await?;
    if !stream.exists() {
        return Err(CommandError::Fixed("ERR no such key"));
    }
    if Some(id) < stream.head.max_deleted {
        return Err(smaller_than_error("current max_deleted_entry_id"));
    }
    let length = stream.len();
    if stream.entries(length.saturating_sub(1)..length).await?.pop().is_some_and(|last| id < last.id) {
        return Err(smaller_than_error("the target stream top item"));
    }
    if added.is_some_and(|added| added < length) {
        return Err(CommandError::Fixed(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        ));
    }
    stream.head.last = id;
    stream.head.added = added.unwrap_or(stream.head.added);
    stream.head.max_deleted = max_deleted.or(stream.head.max_deleted);
    stream.save().await?;
    Ok(Reply::OK)
}

/// Which bound of a range an argument is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Start,
    End,
}

/// Parses a bound of a range: `-`, `+`, an ID, or an ID prefixed with `(` to exclude it. Returns an inclusive bound.
pub(crate) fn parse_bound(text: &Bytes, endpoint: Endpoint) -> Result<EntryId, CommandError> {
    let default_sequence = if endpoint == Endpoint::Start { DEFAULT_SEQUENCE } else { u64::MAX };
    match &text[..] {
        b"-" => Ok(EntryId::MIN),
        b"+" => Ok(EntryId::MAX),
        [b'(', id @ ..] => {
            let id = EntryId::parse(id, default_sequence)?;
            let next = if endpoint == Endpoint::Start { id.next() } else { id.previous() };
            next.ok_or(CommandError::Fixed("ERR invalid start or end ID for the interval"))
        }
        id => EntryId::parse(id, default_sequence),
    }
}

/// `XRANGE key start end [COUNT count]`, `XREVRANGE key end start [COUNT count]`
pub(crate) async fn xrange(
    store: &Store<'_>,
    arguments: &[Bytes],
    direction: Direction,
) -> Result<Reply, CommandError> {
    let (start, end) = match direction {
        Direction::Forward => (&arguments[2], &arguments[3]),
        Direction::Backward => (&arguments[3], &arguments[2]),
    };
    let start = parse_bound(start, Endpoint::Start)?;
    let end = parse_bound(end, Endpoint::End)?;
    let count = match &arguments[4..] {
        [] => u64::MAX,
        [option, count] if option.eq_ignore_ascii_case(b"count") => {
            u64::try_from(integer(count).ok_or(CommandError::NotInteger)?).unwrap_or(0)
        }
        _ => return Err(CommandError::Syntax),
    };
    let mut stream = Stream::open(store, &arguments[1]).await?;
    if count == 0 {
        return Ok(Reply::NullArray);
    }
    let mut indexes = stream.index_range(start, end).await?;
    let count = count.min(indexes.end - indexes.start);
    match direction {
        Direction::Forward => indexes.end = indexes.start + count,
        Direction::Backward => indexes.start = indexes.end - count,
    }
    let build = |mut entries: Vec<Entry>| {
        if direction == Direction::Backward {
            entries.reverse();
        }
        Reply::Array(entries.iter().map(Entry::reply).collect())
    };
    let mut reply = LongReply::new(store);
    while let Some(part) = reply.next_part(&mut indexes, direction) {
        reply.push_read(stream.entries(part).await.map(build))?;
    }
    reply.finish(build(stream.entries(indexes).await?))
}

/// The parsed arguments of XREAD and XREADGROUP.
pub(crate) struct ReadQuery<'a> {
    /// The names of the group and the consumer, if given.
    pub(crate) group: Option<(&'a Bytes, &'a Bytes)>,
    pub(crate) count: u64,
    /// The BLOCK timeout. Zero blocks indefinitely, and `None` does not block.
    pub(crate) timeout: Option<Duration>,
    pub(crate) no_ack: bool,
    /// CLAIM: pending entries that have been idle for this long are delivered first.
    pub(super) min_idle_ms: Option<u64>,
    pub(crate) streams: &'a [Bytes],
    pub(crate) ids: &'a [Bytes],
    /// Index of the first ID among the command's arguments.
    pub(crate) first_id_index: usize,
}

/// To find the keys of an XREADGROUP, the [command table](crate::catalogue::table) searches the arguments for the keyword STREAMS,
/// starting at this index. The search thus skips `GROUP group consumer`, which usually comes first.
const KEYWORD_SEARCH_START: usize = 4;

/// Parses the arguments of XREAD and XREADGROUP:
/// `[GROUP group consumer] [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key … id …`
pub(crate) fn parse_read(arguments: &[Bytes], command: Id) -> Result<ReadQuery<'_>, CommandError> {
    let is_xreadgroup = command == Id::Xreadgroup;
    let mut group = None;
    let mut count = u64::MAX;
    let mut timeout = None;
    let mut no_ack = false;
    let mut position = 1;
    let mut min_idle_ms = None;
    while let Some(option) = arguments.get(position) {
        let number =
            || arguments.get(position + 1).and_then(|number| integer(number)).ok_or(CommandError::NotInteger);
        position += match option.to_ascii_lowercase().as_slice() {
            b"count" => {
                count = u64::try_from(number()?).ok().filter(|&count| count > 0).unwrap_or(u64::MAX);
                2
            }
            b"block" => {
                timeout = Some(parse_timeout_ms(arguments.get(position + 1).map_or(&[], |text| &text[..]))?);
                2
            }
            b"group" if is_xreadgroup => {
                let Some([name, consumer]) = arguments.get(position + 1..position + 3) else {
                    return Err(CommandError::Syntax);
                };
                group = Some((name, consumer));
                3
            }
            b"noack" if is_xreadgroup => {
                no_ack = true;
                1
            }
            b"claim" if is_xreadgroup => {
                let ms = number()
                    .map_err(|_| CommandError::Fixed("ERR min-idle-time is not an integer or out of range"))?;
                min_idle_ms = Some(
                    u64::try_from(ms)
                        .map_err(|_| CommandError::Fixed("ERR min-idle-time must be a positive integer"))?,
                );
                2
            }
            b"noack" | b"group" | b"claim" if !is_xreadgroup => {
                let option = excerpt(Some(option)).to_ascii_uppercase();
                return Err(CommandError::Other(format!(
                    "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
                )));
            }
            b"streams" => {
                let rest = &arguments[position + 1..];
                if rest.is_empty() || !rest.len().is_multiple_of(2) {
                    return Err(CommandError::Fixed(
                        "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.",
                    ));
                }
                let (streams, ids) = rest.split_at(rest.len() / 2);
                check_relative_ids(ids, command)?;
                // Reject a group or consumer that is named STREAMS and is at or after `KEYWORD_SEARCH_START`. The command table
                // would mistake that name for the keyword, and identify the wrong keys.
                let is_streams = |word: &Bytes| word.eq_ignore_ascii_case(b"streams");
                if is_xreadgroup && arguments.iter().take(position).skip(KEYWORD_SEARCH_START).any(is_streams) {
                    return Err(CommandError::Syntax);
                }
                let first_id_index = position + 1 + streams.len();
                return Ok(ReadQuery { group, count, timeout, no_ack, min_idle_ms, streams, ids, first_id_index });
            }
            _ => return Err(CommandError::Syntax),
        };
    }
    Err(CommandError::Syntax)
}

/// Rejects `>` in XREAD, and `$` in XREADGROUP.
fn check_relative_ids(ids: &[Bytes], command: Id) -> Result<(), CommandError> {
    if command != Id::Xreadgroup && ids.iter().any(|id| *id == ">") {
        return Err(CommandError::Fixed(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        ));
    }
    if command == Id::Xreadgroup && ids.iter().any(|id| *id == "$") {
        return Err(CommandError::Fixed(
            "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this \
             consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return \
             an empty result set.",
        ));
    }
    Ok(())
}

/// `XREAD …`: reads the streams once. This function never blocks, even with BLOCK.
pub(crate) async fn xread(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let query = parse_read(arguments, Id::Xread)?;
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut found = Vec::new();
    let mut bytes = 0;
    for (key, after) in query.streams.iter().zip(query.ids) {
        let mut stream = Stream::open(store, key).await?;
        let start = match &after[..] {
            // `$` selects only future entries. Before a read that may block, `resolve_relative_ids` replaces `$` with an ID.
            b"$" => stream.len(),
            // The last entry.
            b"+" => stream.len().saturating_sub(1),
            after => stream.count_up_to(EntryId::parse(after, DEFAULT_SEQUENCE)?).await?,
        };
        let entries = stream.entries(start..start.saturating_add(query.count)).await?;
        let entries: Vec<Reply> = entries.iter().map(Entry::reply).collect();
        if !entries.is_empty() {
            bytes += entries.iter().map(Reply::bytes).sum::<usize>();
            found.push((Reply::Bulk(key.clone()), Reply::Array(entries)));
        }
        if bytes > bytes_max {
            return Err(CommandError::ReplyTooLarge { bytes_max });
        }
    }
    Ok(streams_reply(found))
}

/// Builds the reply of XREAD or XREADGROUP from pairs of a stream's key and its entries.
pub(crate) fn streams_reply(found: Vec<(Reply, Reply)>) -> Reply {
    if found.is_empty() { Reply::NullArray } else { Reply::Streams(found) }
}

/// Prepares the arguments of an XREAD that may block, so that every retry reads from the same position. Replaces `$` with the last ID
/// that the stream has issued. Replaces `+` with the last entry's ID minus one, because XREAD returns only higher IDs.
pub(crate) async fn resolve_relative_ids(
    store: &Store<'_>,
    mut arguments: Vec<Bytes>,
) -> Result<Vec<Bytes>, CommandError> {
    let query = parse_read(&arguments, Id::Xread)?;
    let mut ids = Vec::new();
    for (index, (key, after)) in query.streams.iter().zip(query.ids).enumerate() {
        if *after == "$" || *after == "+" {
            let mut stream = Stream::open(store, key).await?;
            let mut id = stream.head.last;
            if *after == "+" {
                let last_entry = stream.entries(stream.len().saturating_sub(1)..stream.len()).await?.pop();
                id = last_entry.and_then(|entry| entry.id.previous()).unwrap_or(id);
            }
            ids.push((query.first_id_index + index, Bytes::from(id.to_string())));
        }
    }
    for (index, id) in ids {
        arguments[index] = id;
    }
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::table::Spec;

    /// ACL checks use the keys that the command table identifies. XREADGROUP must therefore read exactly those keys, or fail.
    #[test]
    fn parsed_streams_match_the_keys_in_the_command_table() {
        for (line, is_accepted) in [
            ("xreadgroup group streams streams streams a b > >", true),
            ("xreadgroup count 1 noack group g c streams a b > >", true),
            ("xreadgroup noack group g streams streams a b > >", false),
        ] {
            let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
            let keys: Vec<Bytes> = Spec::find(&arguments[0]).unwrap().keys_of(&arguments).cloned().collect();
            let streams = parse_read(&arguments, Id::Xreadgroup).ok().map(|query| query.streams.to_vec());
            assert_eq!(streams, is_accepted.then_some(keys), "{line}");
        }
    }
}
