//! XINFO: information about streams, their groups and their consumers.

use super::entry_id::EntryId;
use super::store::Store;
use super::stream_groups::no_such_group;
use super::stream_trees::{Consumer, Group, Pending, Stream};
use crate::catalogue::help;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::rdb::Entry;
use bytes::Bytes;

/// The default COUNT of `XINFO STREAM key FULL`, which limits the entries and each list of pending entries.
const FULL_ENTRIES: usize = 10;

/// `XINFO STREAM key [FULL [COUNT count]] | GROUPS key | CONSUMERS key group`
pub(crate) async fn xinfo(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    let is_complete = match subcommand.as_slice() {
        b"stream" => arguments.len() >= 3,
        b"groups" => arguments.len() == 3,
        b"consumers" => arguments.len() == 4,
        _ => return help::or_unknown("XINFO", arguments),
    };
    if !is_complete {
        return Err(CommandError::subcommand_arity("xinfo", &subcommand));
    }
    let (key, rest) = (&arguments[2], &arguments[3..]);
    let full = match (subcommand.as_slice(), rest) {
        (b"stream", [option]) if option.eq_ignore_ascii_case(b"full") => Some(FULL_ENTRIES),
        (b"stream", [option, word, count])
            if option.eq_ignore_ascii_case(b"full") && word.eq_ignore_ascii_case(b"count") =>
        {
            Some(match integer(count).ok_or(CommandError::NotInteger)? {
                0 => usize::MAX,
                count => usize::try_from(count).unwrap_or(FULL_ENTRIES),
            })
        }
        (b"stream", [_, ..]) => return Err(CommandError::subcommand_options("XINFO", &arguments[1])),
        _ => None,
    };
    let mut stream = Stream::open(store, key).await?;
    if !stream.is_there() {
        return Err(CommandError::Fixed("ERR no such key"));
    }
    let now_ms = store.now_ms();
    match (subcommand.as_slice(), rest) {
        (b"stream", _) => described(&mut stream, full).await,
        (b"consumers", [name]) => {
            let group = stream.group(name).ok_or_else(|| no_such_group(key, name))?;
            let told = stream.consumers(group).await?.into_iter().map(|consumer| {
                let idle_ms = now_ms.saturating_sub(consumer.seen_ms);
                Reply::Map(vec![
                    (Reply::Word("name"), Reply::Bulk(consumer.name)),
                    (Reply::Word("pending"), Reply::number(consumer.pending)),
                    (Reply::Word("idle"), Reply::number(idle_ms)),
                    (Reply::Word("inactive"), Reply::number(idle_ms)),
                ])
            });
            Ok(Reply::Array(told.collect()))
        }
        _ => {
            let mut told = Vec::new();
            for (at, group) in stream.head.groups.clone().into_iter().enumerate() {
                let read = group.read_reply();
                told.push(Reply::Map(vec![
                    (Reply::Word("name"), Reply::Bulk(group.name)),
                    (Reply::Word("consumers"), Reply::number(stream.consumer_count(at))),
                    (Reply::Word("pending"), Reply::number(stream.pending_count(at))),
                    (Reply::Word("last-delivered-id"), Reply::Text(group.last.to_string())),
                    (Reply::Word("entries-read"), read),
                    (Reply::Word("lag"), Reply::number(lag(&mut stream, group.last).await?)),
                ]));
            }
            Ok(Reply::Array(told))
        }
    }
}

/// Returns the lag of a group whose last delivered ID is `last`: the number of entries not yet delivered to it.
async fn lag(stream: &mut Stream<'_>, last: EntryId) -> Result<u64, CommandError> {
    Ok(stream.len() - stream.up_to(last).await?)
}

/// Builds the reply to XINFO STREAM. `full` is the COUNT of the FULL form, which includes entries, groups and consumers.
async fn described(stream: &mut Stream<'_>, full: Option<usize>) -> Result<Reply, CommandError> {
    let length = stream.len();
    let first = stream.entries(0..1).await?.pop();
    let mut told = vec![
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
    if let Some(count) = full {
        let entries = stream.entries(0..count as u64).await?.iter().map(Entry::reply).collect();
        let mut groups = Vec::new();
        for (at, group) in stream.head.groups.clone().into_iter().enumerate() {
            groups.push(group_described(stream, at, group, count).await?);
        }
        told.push((Reply::Word("entries"), Reply::Array(entries)));
        told.push((Reply::Word("groups"), Reply::Array(groups)));
    } else {
        let last = stream.entries(length.saturating_sub(1)..length).await?.pop();
        let entry = |entry: Option<Entry>| entry.map_or(Reply::Null, |entry| entry.reply());
        told.push((Reply::Word("groups"), Reply::count(stream.head.groups.len())));
        told.push((Reply::Word("first-entry"), entry(first)));
        told.push((Reply::Word("last-entry"), entry(last)));
    }
    Ok(Reply::Map(told))
}

/// Describes a group for XINFO STREAM FULL, with at most `count` entries in each list of pending entries.
async fn group_described(
    stream: &mut Stream<'_>,
    at: usize,
    group: Group,
    count: usize,
) -> Result<Reply, CommandError> {
    let known = stream.consumers(at).await?;
    let (mut first, mut own) = (Vec::new(), vec![Vec::new(); known.len()]);
    let look = |id: EntryId, pending: Pending| {
        let id = Reply::Text(id.to_string());
        let (given, times) = (Reply::number(pending.given_ms), Reply::number(pending.times));
        let consumer = known.binary_search_by(|consumer| consumer.name.cmp(&pending.consumer)).ok();
        if let Some(own) = consumer.map(|consumer| &mut own[consumer]).filter(|own| own.len() < count) {
            own.push(Reply::Array(vec![id.clone(), given.clone(), times.clone()]));
        }
        if first.len() < count {
            first.push(Reply::Array(vec![id, Reply::Bulk(pending.consumer), given, times]));
        }
        let is_told =
            |(consumer, own): (&Consumer, &Vec<Reply>)| own.len() as u64 >= consumer.pending.min(count as u64);
        first.len() < count || !known.iter().zip(&own).all(is_told)
    };
    stream.look_at_pending(at, EntryId::MIN, look).await?;
    let consumers = known.iter().zip(own).map(|(consumer, own)| {
        Reply::Map(vec![
            (Reply::Word("name"), Reply::Bulk(consumer.name.clone())),
            (Reply::Word("seen-time"), Reply::number(consumer.seen_ms)),
            (Reply::Word("active-time"), Reply::number(consumer.seen_ms)),
            (Reply::Word("pel-count"), Reply::number(consumer.pending)),
            (Reply::Word("pending"), Reply::Array(own)),
        ])
    });
    let consumers = Reply::Array(consumers.collect());
    let read = group.read_reply();
    Ok(Reply::Map(vec![
        (Reply::Word("name"), Reply::Bulk(group.name)),
        (Reply::Word("last-delivered-id"), Reply::Text(group.last.to_string())),
        (Reply::Word("entries-read"), read),
        (Reply::Word("lag"), Reply::number(lag(stream, group.last).await?)),
        (Reply::Word("pel-count"), Reply::number(stream.pending_count(at))),
        (Reply::Word("pending"), Reply::Array(first)),
        (Reply::Word("consumers"), consumers),
    ]))
}
