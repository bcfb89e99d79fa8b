//! XINFO: information about streams, their groups and their consumers.
//!
//! `stream.head` is the metadata of a stream. `Reply::Word` is a constant bulk string, and `Reply::Text` is a computed one.

use super::stream_groups::no_such_group;
use crate::catalogue::help;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::stream::{Consumer, Group, Pending};
use crate::types::entry_id::EntryId;
use crate::types::stream::Stream;
use crate::types::value::Entry;
use bytes::Bytes;

/// The default COUNT of `XINFO STREAM key FULL`. COUNT limits each list of stream entries or pending entries in the reply.
const FULL_COUNT_DEFAULT: usize = 10;

/// `XINFO STREAM key [FULL [COUNT count]] | GROUPS key | CONSUMERS key group`
pub(crate) async fn xinfo(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    let has_valid_arity = match subcommand.as_slice() {
        b"stream" => arguments.len() >= 3,
        b"groups" => arguments.len() == 3,
        b"consumers" => arguments.len() == 4,
        // Replies to `XINFO HELP`, and rejects any other subcommand.
        _ => return help::or_unknown("XINFO", arguments),
    };
    if !has_valid_arity {
        return Err(CommandError::subcommand_arity("xinfo", &subcommand));
    }
    let (key, rest) = (&arguments[2], &arguments[3..]);
    // `Some` only for the FULL form. As in Redis, COUNT 0 means no limit, and a negative COUNT means the default.
    let full_count = match (subcommand.as_slice(), rest) {
        (b"stream", [option]) if option.eq_ignore_ascii_case(b"full") => Some(FULL_COUNT_DEFAULT),
        (b"stream", [option, word, count])
            if option.eq_ignore_ascii_case(b"full") && word.eq_ignore_ascii_case(b"count") =>
        {
            Some(match integer(count).ok_or(CommandError::NotInteger)? {
                0 => usize::MAX,
                count => usize::try_from(count).unwrap_or(FULL_COUNT_DEFAULT),
            })
        }
        (b"stream", [_, ..]) => return Err(CommandError::subcommand_options("XINFO", &arguments[1])),
        _ => None,
    };
    let mut stream = Stream::open(store, key).await?;
    if !stream.exists() {
        return Err(CommandError::Fixed("ERR no such key"));
    }
    let now_ms = store.now_ms();
    match (subcommand.as_slice(), rest) {
        (b"stream", _) => describe_stream(&mut stream, full_count).await,
        (b"consumers", [name]) => {
            let group_index = stream.group(name).ok_or_else(|| no_such_group(key, name))?;
            let info = stream.consumers(group_index).await?.into_iter().map(|consumer| {
                let idle_ms = now_ms.saturating_sub(consumer.seen_ms);
                Reply::Map(vec![
                    (Reply::Word("name"), Reply::Bulk(consumer.name)),
                    (Reply::Word("pending"), Reply::number(consumer.pending)),
                    (Reply::Word("idle"), Reply::number(idle_ms)),
                    (Reply::Word("inactive"), Reply::number(idle_ms)),
                ])
            });
            Ok(Reply::Array(info.collect()))
        }
        // XINFO GROUPS
        _ => {
            let mut info = Vec::new();
            for (group_index, group) in stream.head.groups.clone().into_iter().enumerate() {
                let entries_read = group.entries_read_reply();
                info.push(Reply::Map(vec![
                    (Reply::Word("name"), Reply::Bulk(group.name)),
                    (Reply::Word("consumers"), Reply::number(stream.consumer_count(group_index))),
                    (Reply::Word("pending"), Reply::number(stream.pending_count(group_index))),
                    (Reply::Word("last-delivered-id"), Reply::Text(group.last.to_string())),
                    (Reply::Word("entries-read"), entries_read),
                    (Reply::Word("lag"), Reply::number(lag(&mut stream, group.last).await?)),
                ]));
            }
            Ok(Reply::Array(info))
        }
    }
}

/// Returns the lag of a group: the number of entries not yet delivered to it.
async fn lag(stream: &mut Stream<'_>, last_delivered: EntryId) -> Result<u64, CommandError> {
    Ok(stream.len() - stream.count_up_to(last_delivered).await?)
}

/// Builds the reply to XINFO STREAM. `full_count` is the COUNT of `XINFO STREAM key FULL`, or `None` for the short form.
async fn describe_stream(stream: &mut Stream<'_>, full_count: Option<usize>) -> Result<Reply, CommandError> {
    let length = stream.len();
    let first = stream.entries(0..1).await?.pop();
    let mut info = vec![
        (Reply::Word("length"), Reply::number(length)),
        // Placeholders, because clients expect these statistics of Redis's radix tree.
        (Reply::Word("radix-tree-keys"), Reply::Integer(1)),
        (Reply::Word("radix-tree-nodes"), Reply::Integer(2)),
        (Reply::Word("last-generated-id"), Reply::Text(stream.head.last.to_string())),
        (
            Reply::Word("max-deleted-entry-id"),
            Reply::Text(stream.head.max_deleted.unwrap_or_default().to_string()),
        ),
        (Reply::Word("entries-added"), Reply::number(stream.head.added)),
        (
            Reply::Word("recorded-first-entry-id"),
            Reply::Text(first.as_ref().map_or(EntryId::MIN, |entry| entry.id).to_string()),
        ),
    ];
    if let Some(producers) = stream.head.producers {
        let fields = [
            ("idmp-duration", producers.duration_seconds),
            ("idmp-maxsize", producers.messages_max),
            ("pids-tracked", producers.count),
            ("iids-tracked", producers.messages),
            ("iids-added", producers.added),
            ("iids-duplicates", producers.duplicates),
        ];
        info.extend(fields.map(|(name, number)| (Reply::Word(name), Reply::number(number))));
    }
    if let Some(count) = full_count {
        let entries = stream.entries(0..count as u64).await?.iter().map(Entry::reply).collect();
        let mut groups = Vec::new();
        for (group_index, group) in stream.head.groups.clone().into_iter().enumerate() {
            groups.push(describe_group(stream, group_index, group, count).await?);
        }
        info.push((Reply::Word("entries"), Reply::Array(entries)));
        info.push((Reply::Word("groups"), Reply::Array(groups)));
    } else {
        let last = stream.entries(length.saturating_sub(1)..length).await?.pop();
        let entry_reply = |entry: Option<Entry>| entry.map_or(Reply::Null, |entry| entry.reply());
        info.push((Reply::Word("groups"), Reply::count(stream.head.groups.len())));
        info.push((Reply::Word("first-entry"), entry_reply(first)));
        info.push((Reply::Word("last-entry"), entry_reply(last)));
    }
    Ok(Reply::Map(info))
}

/// Describes a group for XINFO STREAM FULL, with at most `count` entries in each list of pending entries.
async fn describe_group(
    stream: &mut Stream<'_>,
    group_index: usize,
    group: Group,
    count: usize,
) -> Result<Reply, CommandError> {
    let group_consumers = stream.consumers(group_index).await?;
    let mut group_pending = Vec::new();
    let mut pending_by_consumer = vec![Vec::new(); group_consumers.len()];
    // Adds a pending entry to the lists of the group and of its consumer. Returns whether any list needs more entries.
    let visit = |id: EntryId, pending: Pending| {
        let id = Reply::Text(id.to_string());
        let delivered = Reply::number(pending.delivered_ms);
        let delivery_count = Reply::number(pending.delivery_count);
        let consumer_index =
            group_consumers.binary_search_by(|consumer| consumer.name.cmp(&pending.consumer)).ok();
        if let Some(consumer_pending) = consumer_index
            .map(|index| &mut pending_by_consumer[index])
            .filter(|consumer_pending| consumer_pending.len() < count)
        {
            consumer_pending.push(Reply::Array(vec![id.clone(), delivered.clone(), delivery_count.clone()]));
        }
        if group_pending.len() < count {
            group_pending.push(Reply::Array(vec![id, Reply::Bulk(pending.consumer), delivered, delivery_count]));
        }
        let is_full = |(consumer, consumer_pending): (&Consumer, &Vec<Reply>)| {
            consumer_pending.len() as u64 >= consumer.pending.min(count as u64)
        };
        group_pending.len() < count || !group_consumers.iter().zip(&pending_by_consumer).all(is_full)
    };
    stream.visit_pending(group_index, EntryId::MIN, visit).await?;
    let consumers = group_consumers.iter().zip(pending_by_consumer).map(|(consumer, consumer_pending)| {
        Reply::Map(vec![
            (Reply::Word("name"), Reply::Bulk(consumer.name.clone())),
            (Reply::Word("seen-time"), Reply::number(consumer.seen_ms)),
            (Reply::Word("active-time"), Reply::number(consumer.seen_ms)),
            (Reply::Word("pel-count"), Reply::number(consumer.pending)),
            (Reply::Word("pending"), Reply::Array(consumer_pending)),
        ])
    });
    let consumers = Reply::Array(consumers.collect());
    let entries_read = group.entries_read_reply();
    Ok(Reply::Map(vec![
        (Reply::Word("name"), Reply::Bulk(group.name)),
        (Reply::Word("last-delivered-id"), Reply::Text(group.last.to_string())),
        (Reply::Word("entries-read"), entries_read),
        (Reply::Word("lag"), Reply::number(lag(stream, group.last).await?)),
        (Reply::Word("pel-count"), Reply::number(stream.pending_count(group_index))),
        (Reply::Word("pending"), Reply::Array(group_pending)),
        (Reply::Word("consumers"), consumers),
    ]))
}

impl Group {
    /// Returns the `entries-read` value for XINFO. A `read` counter of 0 means that the value is unknown.
    fn entries_read_reply(&self) -> Reply {
        if self.read == 0 { Reply::Null } else { Reply::number(self.read) }
    }
}
