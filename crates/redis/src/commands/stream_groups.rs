//! Consumer groups of streams: XGROUP, XREADGROUP, XACK, XPENDING, XCLAIM, XAUTOCLAIM.
//!
//! A stream's entries and pending entries are stored in *pages*, which a [`Stream`] reads on demand. Changes take effect on `save`.
//! `stream.head` is the metadata: `last` is the last ID that was added, and `added` counts all entries ever added. `group: usize` is
//! an index into `head.groups`. In a group, `last` is the last ID that was delivered, and `read` is Redis's entries-read counter.

use super::streams::{ReadQuery, parse_bound, parse_read, streams_reply};
use crate::catalogue::help;
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::stream::{Group, Pending};
use crate::types::entry_id::EntryId;
use crate::types::stream::Stream;
use crate::types::value::Entry;
use bytes::Bytes;

/// Number of pending entries that XAUTOCLAIM reads from storage at a time.
const BATCH_ENTRIES: usize = 100;
/// XAUTOCLAIM examines at most COUNT times this many pending entries, as in Redis.
const SCAN_FACTOR: usize = 10;
/// The maximum COUNT of XAUTOCLAIM, as in Redis.
const CLAIM_COUNT_MAX: usize = (i64::MAX / 16) as usize;

/// The value of a group's entries-read counter while the true count is unknown.
const READ_UNKNOWN: u64 = 0;
/// The sequence number of an ID that a client gives as milliseconds only.
const DEFAULT_SEQUENCE: u64 = 0;
/// Makes `parse_bound` parse the start of a range.
const RANGE_START: bool = true;
/// Makes `parse_bound` parse the end of a range.
const RANGE_END: bool = false;
/// Makes `parse_read` parse XREADGROUP instead of XREAD.
const IN_GROUP: bool = true;

const MISSING_GROUP_OPTION: CommandError = CommandError::Fixed("ERR Missing GROUP option for XREADGROUP");

/// Delivers to a consumer the entries that have not yet been delivered to its group.
async fn deliver_new(
    stream: &mut Stream<'_>,
    group: usize,
    consumer: &Bytes,
    now_ms: u64,
    query: &ReadQuery<'_>,
) -> Result<Vec<Reply>, CommandError> {
    let start = stream.count_up_to(stream.head.groups[group].last).await?;
    let new = stream.entries(start..start.saturating_add(query.count)).await?;
    let Some(last) = new.last() else { return Ok(Vec::new()) };
    let remaining = stream.len() - start - new.len() as u64;
    let (added, state) = (stream.head.added, &mut stream.head.groups[group]);
    state.last = last.id;
    // If the counter is unknown, derive it: every entry that was ever added counts as read, except those still to be delivered.
    state.read =
        if state.read == READ_UNKNOWN { added.saturating_sub(remaining) } else { state.read + new.len() as u64 };
    if !query.no_ack {
        for entry in &new {
            let pending = Pending { consumer: consumer.clone(), delivered_ms: now_ms, delivery_count: 1 };
            stream.set_pending(group, entry.id, Some(&pending)).await?;
        }
    }
    Ok(new.iter().map(Entry::reply).collect())
}

/// Redelivers a consumer's pending entries with IDs greater than `after`.
async fn redeliver_pending(
    stream: &mut Stream<'_>,
    group: usize,
    consumer: &Bytes,
    now_ms: u64,
    after: EntryId,
    count: u64,
) -> Result<Vec<Reply>, CommandError> {
    let Some(from) = after.next() else { return Ok(Vec::new()) };
    let mut owned = Vec::new();
    let visit = |id, pending: Pending| {
        owned.extend((pending.consumer == *consumer).then_some((id, pending)));
        (owned.len() as u64) < count
    };
    stream.visit_pending(group, from, visit).await?;
    let ids: Vec<EntryId> = owned.iter().map(|(id, _)| *id).collect();
    let (entries, mut replies) = (stream.find(&ids).await?, Vec::with_capacity(ids.len()));
    for ((id, mut pending), entry) in owned.into_iter().zip(entries) {
        let Some(entry) = entry else {
            replies.push(Reply::Array(vec![Reply::Text(id.to_string()), Reply::NullArray]));
            continue;
        };
        (pending.delivered_ms, pending.delivery_count) = (now_ms, pending.delivery_count + 1);
        stream.set_pending(group, id, Some(&pending)).await?;
        replies.push(entry.reply());
    }
    Ok(replies)
}

/// The options with which XCLAIM and XAUTOCLAIM transfer entries to another consumer.
struct Claim<'a> {
    consumer: &'a Bytes,
    now_ms: u64,
    /// Only entries that have been idle for at least this long are claimed.
    min_idle_ms: u64,
    /// The delivery time to record.
    delivered_ms: u64,
    /// The delivery count to record. If `None`, the count is incremented, unless JUSTID was given.
    delivery_count: Option<u64>,
    just_id: bool,
}

impl<'a> Claim<'a> {
    fn new(consumer: &'a Bytes, min_idle_ms: i64, now_ms: u64) -> Self {
        // Cap the minimum at `now_ms`, so that a pending entry that FORCE creates is always claimed. Such an entry has a delivery time
        // of zero, and so an idle time of `now_ms`.
        let min_idle_ms = u64::try_from(min_idle_ms).unwrap_or(0).min(now_ms);
        Self { consumer, now_ms, min_idle_ms, delivered_ms: now_ms, delivery_count: None, just_id: false }
    }

    /// Transfers a pending entry to the consumer, and returns the entry's part of the reply. Returns `None` if the entry has not
    /// been idle long enough.
    fn apply(&self, pending: &mut Pending, entry: &Entry) -> Option<Reply> {
        if self.now_ms.saturating_sub(pending.delivered_ms) < self.min_idle_ms {
            return None;
        }
        pending.consumer = self.consumer.clone();
        pending.delivered_ms = self.delivered_ms;
        pending.delivery_count = self.delivery_count.unwrap_or(pending.delivery_count + u64::from(!self.just_id));
        Some(if self.just_id { Reply::Text(entry.id.to_string()) } else { entry.reply() })
    }
}

fn no_such_key_or_group(key: &Bytes, group: &Bytes) -> CommandError {
    let (key, group) = (excerpt(Some(key)), excerpt(Some(group)));
    CommandError::Other(format!("NOGROUP No such key '{key}' or consumer group '{group}'"))
}

/// Returns the NOGROUP error for a key that is known to exist.
pub(super) fn no_such_group(key: &Bytes, group: &Bytes) -> CommandError {
    let (key, group) = (excerpt(Some(key)), excerpt(Some(group)));
    CommandError::Other(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// Opens a stream and returns it with the index of the named group.
async fn open_with_group<'a>(
    store: &'a Store<'a>,
    key: &'a Bytes,
    name: &Bytes,
) -> Result<(Stream<'a>, usize), CommandError> {
    let stream = Stream::open(store, key).await?;
    let group = stream.group(name).ok_or_else(|| no_such_key_or_group(key, name))?;
    Ok((stream, group))
}

/// Options of XGROUP CREATE and SETID.
#[derive(Default)]
struct GroupOptions {
    /// Whether to create the stream if it does not exist (MKSTREAM).
    creates_stream: bool,
    /// The group's entries-read counter (ENTRIESREAD), or `None` if it is unknown.
    read: Option<u64>,
}

impl GroupOptions {
    fn parse(subcommand: &Bytes, mut options: &[Bytes]) -> Result<Self, CommandError> {
        let mut parsed = Self::default();
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"mkstream", rest) if subcommand.eq_ignore_ascii_case(b"create") => {
                    parsed.creates_stream = true;
                    rest
                }
                (b"entriesread", [read, rest @ ..]) => {
                    let read = integer(read).ok_or(CommandError::NotInteger)?;
                    if read < -1 {
                        return Err(CommandError::Fixed("ERR value for ENTRIESREAD must be positive or -1"));
                    }
                    parsed.read = u64::try_from(read).ok();
                    rest
                }
                _ => return Err(CommandError::subcommand_options("XGROUP", subcommand)),
            };
        }
        Ok(parsed)
    }
}

/// `XGROUP CREATE key group id | $ [MKSTREAM] [ENTRIESREAD n] | SETID key group id | $ [ENTRIESREAD n] | DESTROY key group |
/// CREATECONSUMER key group consumer | DELCONSUMER key group consumer`
pub(crate) async fn xgroup(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    let has_valid_arity = match subcommand.as_slice() {
        b"create" | b"setid" => arguments.len() >= 5,
        b"destroy" => arguments.len() == 4,
        b"createconsumer" | b"delconsumer" => arguments.len() == 5,
        _ => return help::or_unknown("XGROUP", arguments),
    };
    if !has_valid_arity {
        return Err(CommandError::subcommand_arity("xgroup", &subcommand));
    }
    let (key, name, rest) = (&arguments[2], &arguments[3], &arguments[4..]);
    let options = GroupOptions::parse(&arguments[1], rest.get(1..).unwrap_or_default())?;
    let mut stream = Stream::open(store, key).await?;
    if !stream.exists() && !options.creates_stream {
        return Err(CommandError::Fixed(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
             option to create an empty stream automatically.",
        ));
    }
    let (last, now_ms) = (stream.head.last, store.now_ms());
    let parse_id = |id: &Bytes| match &id[..] {
        b"$" => Ok(last),
        b"-" | b"+" if subcommand == *b"setid" => parse_bound(id, RANGE_START),
        id => EntryId::parse(id, DEFAULT_SEQUENCE),
    };
    let (existing, missing) = (stream.group(name), || no_such_group(key, name));
    let reply = match (subcommand.as_slice(), rest) {
        (b"create", [id, ..]) => {
            let last = parse_id(id)?;
            if existing.is_some() {
                return Err(CommandError::Fixed("BUSYGROUP Consumer Group name already exists"));
            }
            let read = options.read.unwrap_or(READ_UNKNOWN);
            stream.add_group(Group::new(name.clone(), last, read));
            store.notify(key, "xgroup-create");
            Reply::OK
        }
        (b"setid", [id, ..]) => {
            let group = &mut stream.head.groups[existing.ok_or_else(missing)?];
            (group.last, group.read) = (parse_id(id)?, options.read.unwrap_or(READ_UNKNOWN));
            store.notify(key, "xgroup-setid");
            Reply::OK
        }
        // `touch_consumer` creates the consumer if necessary, and returns whether the consumer is new.
        (b"createconsumer", [consumer]) => Reply::Integer(i64::from(
            stream.touch_consumer(existing.ok_or_else(missing)?, consumer, now_ms).await?,
        )),
        (b"delconsumer", [consumer]) => {
            Reply::count(delete_consumer(&mut stream, existing.ok_or_else(missing)?, consumer).await?)
        }
        // DESTROY
        _ => {
            if let Some(group) = existing {
                stream.remove_group(group).await?;
                store.notify(key, "xgroup-destroy");
            }
            Reply::Integer(i64::from(existing.is_some()))
        }
    };
    stream.save().await?;
    Ok(reply)
}

/// Deletes a consumer and its pending entries, and returns the number of those entries.
async fn delete_consumer(stream: &mut Stream<'_>, group: usize, consumer: &Bytes) -> Result<usize, CommandError> {
    let mut owned = Vec::new();
    let visit = |id, pending: Pending| {
        owned.extend((pending.consumer == *consumer).then_some(id));
        true // Continue to the end.
    };
    stream.visit_pending(group, EntryId::MIN, visit).await?;
    for &id in &owned {
        // `None` removes the pending entry.
        stream.set_pending(group, id, None).await?;
    }
    stream.delete_consumer(group, consumer).await?;
    Ok(owned.len())
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key … id | > …`
///
/// Never blocks. To implement BLOCK, the connection runs the command again when [`has_work`] returns `true`.
pub(crate) async fn xreadgroup(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let query = parse_read(arguments, IN_GROUP)?;
    let (name, consumer) = query.group.ok_or(MISSING_GROUP_OPTION)?;
    let (mut found, now_ms) = (Vec::new(), store.now_ms());
    for (key, after) in query.streams.iter().zip(query.ids) {
        let mut stream = Stream::open(store, key).await?;
        let missing =
            || CommandError::Other(format!("{} in XREADGROUP with GROUP option", no_such_key_or_group(key, name)));
        let group = stream.group(name).ok_or_else(missing)?;
        let is_new_consumer = stream.touch_consumer(group, consumer, now_ms).await?;
        let entries = if *after == ">" {
            deliver_new(&mut stream, group, consumer, now_ms, &query).await?
        } else {
            let after = EntryId::parse(after, DEFAULT_SEQUENCE)?;
            redeliver_pending(&mut stream, group, consumer, now_ms, after, query.count).await?
        };
        if is_new_consumer || !entries.is_empty() {
            stream.save().await?;
        }
        // With an ID other than `>`, the reply lists the stream even if there are no entries to redeliver.
        if *after != ">" || !entries.is_empty() {
            found.push((Reply::Bulk(key.clone()), Reply::Array(entries)));
        }
    }
    Ok(streams_reply(found))
}

/// Whether XREADGROUP would return anything, create its consumer, or fail. `has_waited` means that the client is already
/// blocked. In that case, the consumer is not looked up, because the command created it before blocking.
pub(crate) async fn has_work(
    store: &Store<'_>,
    arguments: &[Bytes],
    has_waited: bool,
) -> Result<bool, CommandError> {
    let query = parse_read(arguments, IN_GROUP)?;
    let (name, consumer) = query.group.ok_or(MISSING_GROUP_OPTION)?;
    for (key, after) in query.streams.iter().zip(query.ids) {
        let mut stream = Stream::open(store, key).await?;
        let Some(group) = stream.group(name) else { return Ok(true) };
        let last_delivered = stream.head.groups[group].last;
        let consumer_exists = has_waited || stream.consumer(group, consumer).await?.is_some();
        if *after != ">"
            || !consumer_exists
            || last_delivered < stream.head.last && stream.count_up_to(last_delivered).await? < stream.len()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// `XACK key group id [id …]`
pub(crate) async fn xack(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let ids: Vec<EntryId> =
        arguments[3..].iter().map(|id| EntryId::parse(id, DEFAULT_SEQUENCE)).collect::<Result<_, _>>()?;
    let mut stream = Stream::open(store, &arguments[1]).await?;
    let Some(group) = stream.group(&arguments[2]) else { return Ok(Reply::Integer(0)) };
    // The result is unused: this only loads, in advance, the pages that the loop below needs.
    stream.pending(group, &ids).await?;
    let mut acknowledged = 0;
    for id in ids {
        acknowledged += i64::from(stream.set_pending(group, id, None).await?);
    }
    if acknowledged > 0 {
        stream.save().await?;
    }
    Ok(Reply::Integer(acknowledged))
}

/// `XPENDING key group [[IDLE milliseconds] start end count [consumer]]`
pub(crate) async fn xpending(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (key, name) = (&arguments[1], &arguments[2]);
    let (mut stream, group) = open_with_group(store, key, name).await?;
    let (min_idle_ms, rest) = match &arguments[3..] {
        [option, idle, rest @ ..] if option.eq_ignore_ascii_case(b"idle") => {
            (u64::try_from(integer(idle).ok_or(CommandError::NotInteger)?).unwrap_or(0), rest)
        }
        rest => (0, rest),
    };
    let now_ms = store.now_ms();
    match rest {
        // The summary takes no options.
        [] if arguments.len() == 3 => {
            let count = stream.pending_count(group);
            let (first, last) =
                (stream.pending_at(group, 0).await?, stream.pending_at(group, count.saturating_sub(1)).await?);
            let (Some((first, _)), Some((last, _))) = (first, last) else {
                return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Null, Reply::Null, Reply::NullArray]));
            };
            let consumers = stream.consumers(group).await?.into_iter().filter(|consumer| consumer.pending > 0);
            let consumers = consumers.map(|consumer| {
                Reply::Array(vec![Reply::Bulk(consumer.name), Reply::Text(consumer.pending.to_string())])
            });
            Ok(Reply::Array(vec![
                Reply::number(count),
                Reply::Text(first.to_string()),
                Reply::Text(last.to_string()),
                Reply::Array(consumers.collect()),
            ]))
        }
        [start, end, count, consumer @ ..] if consumer.len() <= 1 => {
            let (start, end) = (parse_bound(start, RANGE_START)?, parse_bound(end, RANGE_END)?);
            let count = usize::try_from(integer(count).ok_or(CommandError::NotInteger)?).unwrap_or(0);
            let mut replies = Vec::new();
            let visit = |id: EntryId, pending: Pending| {
                let idle = now_ms.saturating_sub(pending.delivered_ms);
                let is_match =
                    consumer.iter().all(|consumer| pending.consumer == *consumer) && idle >= min_idle_ms;
                if is_match && id <= end && replies.len() < count {
                    replies.push(Reply::Array(vec![
                        Reply::Text(id.to_string()),
                        Reply::Bulk(pending.consumer),
                        Reply::number(idle),
                        Reply::number(pending.delivery_count),
                    ]));
                }
                id < end && replies.len() < count
            };
            stream.visit_pending(group, start, visit).await?;
            Ok(Reply::Array(replies))
        }
        _ => Err(CommandError::Syntax),
    }
}

/// `XCLAIM key group consumer min-idle-time id [id …] [IDLE ms | TIME unix-ms] [RETRYCOUNT count] [FORCE] [JUSTID]
/// [LASTID id]`
pub(crate) async fn xclaim(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (key, name, consumer, now_ms) = (&arguments[1], &arguments[2], &arguments[3], store.now_ms());
    let number = |text: &Bytes, invalid| integer(text).ok_or(CommandError::Fixed(invalid));
    let min_idle_ms = number(&arguments[4], "ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<EntryId> =
        arguments[5..].iter().map_while(|id| EntryId::parse(id, DEFAULT_SEQUENCE).ok()).collect();
    let (mut claim, mut force, mut last) = (Claim::new(consumer, min_idle_ms, now_ms), false, EntryId::MIN);
    let mut rest = &arguments[5 + ids.len()..];
    while let [option, tail @ ..] = rest {
        // Skip the option and its value. FORCE and JUSTID have no value, so their arms set `rest` again.
        rest = tail.get(1..).unwrap_or_default();
        match (option.to_ascii_lowercase().as_slice(), tail) {
            (b"force", _) => (force, rest) = (true, tail),
            (b"justid", _) => (claim.just_id, rest) = (true, tail),
            // For IDLE and TIME, a delivery time in the future or before 1970 is replaced by the current time.
            (b"idle", [ms, ..]) => {
                let ms = u64::try_from(number(ms, "ERR Invalid IDLE option argument for XCLAIM")?).ok();
                claim.delivered_ms = ms.and_then(|ms| now_ms.checked_sub(ms)).unwrap_or(now_ms);
            }
            (b"time", [ms, ..]) => {
                let ms = number(ms, "ERR Invalid TIME option argument for XCLAIM")?;
                claim.delivered_ms = u64::try_from(ms).unwrap_or(now_ms).min(now_ms);
            }
            (b"retrycount", [count, ..]) => {
                let count = number(count, "ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                claim.delivery_count = u64::try_from(count).ok();
            }
            (b"lastid", [id, ..]) => last = EntryId::parse(id, DEFAULT_SEQUENCE)?,
            _ => {
                let option = excerpt(Some(option));
                return Err(CommandError::Other(format!("ERR Unrecognized XCLAIM option '{option}'")));
            }
        }
    }
    let (mut stream, group) = open_with_group(store, key, name).await?;
    stream.touch_consumer(group, consumer, now_ms).await?;
    let state = &mut stream.head.groups[group];
    state.last = state.last.max(last);
    let (entries, mut claimed) = (stream.find(&ids).await?, Vec::new());
    // The result is unused: this only loads, in advance, the pages that the loop below needs.
    stream.pending(group, &ids).await?;
    for (id, entry) in ids.into_iter().zip(entries) {
        let Some(entry) = entry else {
            // The entry was deleted from the stream, so remove it from the pending entries list.
            stream.set_pending(group, id, None).await?;
            continue;
        };
        let pending = stream.pending(group, &[id]).await?.pop().flatten();
        let forced = || force.then(|| Pending { delivery_count: 1, ..Pending::default() });
        let Some(mut pending) = pending.or_else(forced) else { continue };
        if let Some(reply) = claim.apply(&mut pending, &entry) {
            stream.set_pending(group, id, Some(&pending)).await?;
            claimed.push(reply);
        }
    }
    stream.save().await?;
    Ok(Reply::Array(claimed))
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(crate) async fn xautoclaim(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (key, name, consumer) = (&arguments[1], &arguments[2], &arguments[3]);
    let invalid = CommandError::Fixed("ERR Invalid min-idle-time argument for XAUTOCLAIM");
    let mut claim = Claim::new(consumer, integer(&arguments[4]).ok_or(invalid)?, store.now_ms());
    let start = parse_bound(&arguments[5], RANGE_START)?;
    let (mut count, mut rest) = (100, &arguments[6..]);
    while let [option, tail @ ..] = rest {
        rest = match (option.to_ascii_lowercase().as_slice(), tail) {
            (b"justid", rest) => {
                claim.just_id = true;
                rest
            }
            (b"count", [number, rest @ ..]) => {
                let number = integer(number).and_then(|count| usize::try_from(count).ok());
                let number = number.filter(|count| (1..=CLAIM_COUNT_MAX).contains(count));
                count = number.ok_or(CommandError::Fixed("ERR COUNT must be > 0"))?;
                rest
            }
            _ => return Err(CommandError::Syntax),
        };
    }
    let (mut stream, group) = open_with_group(store, key, name).await?;
    stream.touch_consumer(group, consumer, claim.now_ms).await?;
    // `cursor` is the ID at which the client should continue. `from` is the start of the next batch, if there is one.
    let (mut claimed, mut deleted, mut cursor, mut from) = (Vec::new(), Vec::new(), None, Some(start));
    let mut scan_budget = count * SCAN_FACTOR;
    while let Some(start) = from.take() {
        let mut batch = Vec::new();
        let visit = |id, pending: Pending| {
            batch.push((id, pending));
            batch.len() < BATCH_ENTRIES
        };
        stream.visit_pending(group, start, visit).await?;
        let ids: Vec<EntryId> = batch.iter().map(|(id, _)| *id).collect();
        let entries = stream.find(&ids).await?;
        for ((id, mut pending), entry) in batch.into_iter().zip(entries) {
            if scan_budget == 0 || claimed.len() + deleted.len() >= count {
                (cursor, from) = (Some(id), None);
                break;
            }
            scan_budget -= 1;
            // Only a full batch can be followed by another.
            from = id.next().filter(|_| ids.len() == BATCH_ENTRIES);
            let Some(entry) = entry else {
                stream.set_pending(group, id, None).await?;
                deleted.push(Reply::Text(id.to_string()));
                continue;
            };
            if let Some(reply) = claim.apply(&mut pending, &entry) {
                stream.set_pending(group, id, Some(&pending)).await?;
                claimed.push(reply);
            }
        }
    }
    stream.save().await?;
    let cursor = cursor.unwrap_or(EntryId::MIN).to_string();
    Ok(Reply::Array(vec![Reply::Text(cursor), Reply::Array(claimed), Reply::Array(deleted)]))
}
