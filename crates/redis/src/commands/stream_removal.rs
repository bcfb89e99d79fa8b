//! XDELEX and XACKDEL, which take consumer groups into account when they delete entries.

use super::entry_id::EntryId;
use super::store::{Store, positive};
use super::stream_trees::Stream;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use bytes::Bytes;

/// How a deletion treats an entry that consumer groups have not read or not acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Groups {
    /// KEEPREF: the entry's ID stays in their pending entries lists.
    Keep,
    /// DELREF: the entry's ID is also removed from their pending entries lists.
    Forget,
    /// ACKED: the entry is deleted only if all groups have acknowledged it.
    Acknowledge,
}

const ABSENT: i64 = -1;
const REMOVED: i64 = 1;
const AWAITED: i64 = 2;

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id [id …]`, in any order.
fn parse(mut options: &[Bytes]) -> Result<(Groups, Vec<EntryId>), CommandError> {
    let (mut groups, mut ids) = (None, None);
    while let [option, rest @ ..] = options {
        options = rest;
        let chosen = match option.to_ascii_lowercase().as_slice() {
            b"keepref" => Groups::Keep,
            b"delref" => Groups::Forget,
            b"acked" => Groups::Acknowledge,
            b"ids" if ids.is_none() => {
                let [count, rest @ ..] = options else { return Err(CommandError::Syntax) };
                let not_positive = CommandError::Fixed("ERR Number of IDs must be a positive integer");
                let count = positive(count).ok_or(not_positive)?;
                let listed = rest.split_at_checked(count);
                let (listed, rest) = listed
                    .ok_or(CommandError::Fixed("ERR The `numids` parameter must match the number of arguments"))?;
                ids = Some(listed.iter().map(|id| EntryId::parse(id, 0)).collect::<Result<_, _>>()?);
                options = rest;
                continue;
            }
            _ => return Err(CommandError::Syntax),
        };
        if groups.replace(chosen).is_some() {
            return Err(CommandError::Syntax);
        }
    }
    Ok((groups.unwrap_or(Groups::Keep), ids.ok_or(CommandError::Syntax)?))
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id [id …]`
pub(crate) async fn xdelex(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (groups, ids) = parse(&arguments[2..])?;
    let mut stream = Stream::open(store, &arguments[1]).await?;
    let mut outcomes = Vec::with_capacity(ids.len());
    for id in ids {
        let is_there = stream.find(&[id]).await?[0].is_some();
        outcomes.push(if is_there { remove(&mut stream, id, groups).await? } else { ABSENT });
    }
    answer(stream, outcomes).await
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id [id …]`
pub(crate) async fn xackdel(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (groups, ids) = parse(&arguments[3..])?;
    let mut stream = Stream::open(store, &arguments[1]).await?;
    let group = stream.group(&arguments[2]);
    let mut outcomes = Vec::with_capacity(ids.len());
    for id in ids {
        let is_acknowledged = match group {
            Some(group) => stream.set_pending(group, id, None).await?,
            None => false,
        };
        outcomes.push(if is_acknowledged { remove(&mut stream, id, groups).await? } else { ABSENT });
    }
    answer(stream, outcomes).await
}

async fn remove(stream: &mut Stream<'_>, id: EntryId, groups: Groups) -> Result<i64, CommandError> {
    for group in 0..stream.head.groups.len() {
        match groups {
            Groups::Keep => {}
            Groups::Forget => drop(stream.set_pending(group, id, None).await?),
            Groups::Acknowledge => {
                let has_read = stream.head.groups[group].last >= id;
                if !has_read || stream.pending(group, &[id]).await?[0].is_some() {
                    return Ok(AWAITED);
                }
            }
        }
    }
    stream.remove(&[id]).await?;
    Ok(REMOVED)
}

async fn answer(stream: Stream<'_>, outcomes: Vec<i64>) -> Result<Reply, CommandError> {
    if outcomes.iter().any(|&outcome| outcome != ABSENT) {
        stream.save().await?;
    }
    Ok(Reply::Array(outcomes.into_iter().map(Reply::Integer).collect()))
}
