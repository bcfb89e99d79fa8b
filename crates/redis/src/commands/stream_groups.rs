//! Consumer groups of streams: XGROUP, XREADGROUP, XACK and XPENDING.
//!
//! A stream's entries and pending entries are stored in *pages*, which a [`Stream`] reads on demand. Changes take effect on `save`.
//! `stream.head` is the metadata: `last` is the last ID that was added, and `added` counts all entries ever added. `group: usize` is
//! an index into `head.groups`. In a group, `last` is the last ID that was delivered, and `read` is Redis's entries-read counter.

use super::streams::{Endpoint, ReadQuery, parse_bound, parse_read, streams_reply};
use crate::catalogue::help;
use crate::catalogue::table::Id;
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::stream::{Group, Pending};
use crate::types::entry_id::EntryId;
use crate::types::stream::Stream;
use crate::types::value::Entry;
use bytes::Bytes;

/// Maximum number of idle entries among which the option CLAIM selects.
const IDLE_ENTRIES_MAX: usize = 100_000;
/// The value of a group's entries-read counter while the true count is unknown.
const READ_UNKNOWN: u64 = 0;
/// The sequence number of an ID that a client gives as milliseconds only.
pub(super) const DEFAULT_SEQUENCE: u64 = 0;

const MISSING_GROUP_OPTION: CommandError = CommandError::Fixed("ERR Missing GROUP option for XREADGROUP");

/// Delivers to a consumer the entries that have not yet been delivered to its group. With CLAIM, first delivers idle pending
/// entries.
async fn deliver_new(
    stream: &mut Stream<'_>,
    group: usize,
    consumer: &Bytes,
    now_ms: u64,
    query: &ReadQuery<'_>,
) -> Result<Vec<Reply>, CommandError> {
    let reply = |entry: &Entry, idle_ms, deliveries| match entry.reply() {
        Reply::Array(parts) if query.min_idle_ms.is_some() => {
            Reply::Array([parts, vec![Reply::number(idle_ms), Reply::number(deliveries)]].concat())
        }
        reply => reply,
    };
    let mut replies = Vec::new();
    for (entry, before) in idle_entries(stream, group, now_ms, query).await? {
        let pending = Pending {
            consumer: consumer.clone(),
            delivered_ms: now_ms,
            delivery_count: before.delivery_count + 1,
        };
        stream.set_pending(group, entry.id, Some(&pending)).await?;
        replies.push(reply(&entry, now_ms.saturating_sub(before.delivered_ms), before.delivery_count));
    }
    let start = stream.count_up_to(stream.head.groups[group].last).await?;
    // Entries that do not fit are delivered by the next call.
    let new = stream.first_entries(start..start.saturating_add(query.count - replies.len() as u64)).await?;
    let Some(last) = new.last() else { return Ok(replies) };
    let remaining = stream.len() - start - new.len() as u64;
    let added = stream.head.added;
    let state = &mut stream.head.groups[group];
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
    replies.extend(new.iter().map(|entry| reply(entry, 0, 0)));
    Ok(replies)
}

/// Returns the pending entries that the option CLAIM selects, those that have been idle longest first. Reads all pending entries of the
/// group, because they are ordered by ID.
async fn idle_entries(
    stream: &mut Stream<'_>,
    group: usize,
    now_ms: u64,
    query: &ReadQuery<'_>,
) -> Result<Vec<(Entry, Pending)>, CommandError> {
    let mut idle = Vec::new();
    let mut selected = Vec::new();
    let Some(min_idle_ms) = query.min_idle_ms else { return Ok(selected) };
    let visit = |id, pending: Pending| {
        idle.extend(
            (now_ms.saturating_sub(pending.delivered_ms) >= min_idle_ms.min(now_ms)).then_some((id, pending)),
        );
        idle.len() < IDLE_ENTRIES_MAX
    };
    stream.visit_pending(group, EntryId::MIN, visit).await?;
    idle.sort_by_key(|(_, pending)| pending.delivered_ms);
    let count = usize::try_from(query.count).unwrap_or(usize::MAX);
    for batch in idle.chunks(count) {
        // Entries that were deleted from the stream are skipped.
        let entries = stream.find(&Vec::from_iter(batch.iter().map(|(id, _)| *id))).await?;
        selected.extend(
            entries.into_iter().zip(batch).filter_map(|(entry, (_, pending))| Some((entry?, pending.clone()))),
        );
        if selected.len() >= count {
            break;
        }
    }
    selected.truncate(count);
    Ok(selected)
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
        owned.push((id, pending));
        (owned.len() as u64) < count
    };
    stream.visit_pending_of(group, consumer, from..=EntryId::MAX, visit).await?;
    let ids: Vec<EntryId> = owned.iter().map(|(id, _)| *id).collect();
    let entries = stream.find(&ids).await?;
    let mut replies = Vec::with_capacity(ids.len());
    for ((id, mut pending), entry) in owned.into_iter().zip(entries) {
        let Some(entry) = entry else {
            replies.push(Reply::Array(vec![Reply::Text(id.to_string()), Reply::NullArray]));
            continue;
        };
        pending.delivered_ms = now_ms;
        pending.delivery_count += 1;
        stream.set_pending(group, id, Some(&pending)).await?;
        replies.push(entry.reply());
    }
    Ok(replies)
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
pub(super) async fn open_with_group<'a>(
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
    let last = stream.head.last;
    let now_ms = store.now_ms();
    let parse_id = |id: &Bytes| match &id[..] {
        b"$" => Ok(last),
        b"-" | b"+" if subcommand == *b"setid" => parse_bound(id, Endpoint::Start),
        id => EntryId::parse(id, DEFAULT_SEQUENCE),
    };
    let existing = stream.group(name);
    let missing = || no_such_group(key, name);
    let reply = match (subcommand.as_slice(), rest) {
        (b"create", [id, ..]) => {
            let last = parse_id(id)?;
            if existing.is_some() {
                return Err(CommandError::Fixed("BUSYGROUP Consumer Group name already exists"));
            }
            let read = options.read.unwrap_or(READ_UNKNOWN);
            stream.add_group(Group::new(name.clone(), last, read))?;
            store.notify(key, "xgroup-create");
            Reply::OK
        }
        (b"setid", [id, ..]) => {
            let group = &mut stream.head.groups[existing.ok_or_else(missing)?];
            group.last = parse_id(id)?;
            group.read = options.read.unwrap_or(READ_UNKNOWN);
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
    let visit = |id, _| {
        owned.push(id);
        true // Continue to the end.
    };
    stream.visit_pending_of(group, consumer, EntryId::MIN..=EntryId::MAX, visit).await?;
    for &id in &owned {
        // `None` removes the pending entry.
        stream.set_pending(group, id, None).await?;
    }
    stream.delete_consumer(group, consumer).await?;
    Ok(owned.len())
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key … id | > …`
///
/// Never blocks. To implement BLOCK, the connection runs the command again when [`has_work`] returns `true`.
pub(crate) async fn xreadgroup(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let query = parse_read(arguments, Id::Xreadgroup)?;
    let (name, consumer) = query.group.ok_or(MISSING_GROUP_OPTION)?;
    let mut found = Vec::new();
    let now_ms = store.now_ms();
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
    let query = parse_read(arguments, Id::Xreadgroup)?;
    let (name, consumer) = query.group.ok_or(MISSING_GROUP_OPTION)?;
    for (key, after) in query.streams.iter().zip(query.ids) {
        let mut stream = Stream::open(store, key).await?;
        let Some(group) = stream.group(name) else { return Ok(true) };
        let last_delivered = stream.head.groups[group].last;
        let consumer_exists = has_waited || stream.consumer(group, consumer).await?.is_some();
        if *after != ">"
            || !consumer_exists
            || last_delivered < stream.head.last && stream.count_up_to(last_delivered).await? < stream.len()
            || !idle_entries(&mut stream, group, store.now_ms(), &query).await?.is_empty()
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
            let first = stream.pending_at(group, 0).await?;
            let last = stream.pending_at(group, count.saturating_sub(1)).await?;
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
            let start = parse_bound(start, Endpoint::Start)?;
            let end = parse_bound(end, Endpoint::End)?;
            let count = usize::try_from(integer(count).ok_or(CommandError::NotInteger)?).unwrap_or(0);
            let mut replies = Vec::new();
            let visit = |id: EntryId, pending: Pending| {
                let idle = now_ms.saturating_sub(pending.delivered_ms);
                let is_released = pending.consumer.is_empty() && pending.delivered_ms == 0;
                if idle >= min_idle_ms && id <= end && replies.len() < count {
                    replies.push(Reply::Array(vec![
                        Reply::Text(id.to_string()),
                        Reply::Bulk(pending.consumer),
                        if is_released { Reply::Integer(-1) } else { Reply::number(idle) },
                        Reply::number(pending.delivery_count),
                    ]));
                }
                id < end && replies.len() < count
            };
            match consumer.first() {
                Some(consumer) => stream.visit_pending_of(group, consumer, start..=end, visit).await?,
                None => stream.visit_pending(group, start, visit).await?,
            }
            Ok(Reply::Array(replies))
        }
        _ => Err(CommandError::Syntax),
    }
}
