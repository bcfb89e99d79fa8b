//! XDELEX, XACKDEL and trimming, which can take consumer groups into account when they delete entries.

use super::arguments::parse_positive;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::entry_id::EntryId;
use crate::types::stream::Stream;
use bytes::Bytes;

/// How a deletion treats an entry that consumer groups have not read or not acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeletePolicy {
    /// KEEPREF: the entry's ID stays in the groups' pending entries lists.
    KeepRef,
    /// DELREF: the entry's ID is also removed from the groups' pending entries lists.
    DelRef,
    /// ACKED: the entry is deleted only if all groups have acknowledged it.
    Acked,
}

impl DeletePolicy {
    pub(super) fn parse(word: &[u8]) -> Option<Self> {
        let policies = [("keepref", Self::KeepRef), ("delref", Self::DelRef), ("acked", Self::Acked)];
        policies.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())).map(|(_, policy)| policy)
    }
}

/// Maximum number of entries that `trim` examines at a time.
const BATCH_ENTRIES: u64 = 256;

// The reply contains one of these result codes for each ID.

/// The entry does not exist or, for XACKDEL, is not pending in the group.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
/// The policy is ACKED, and some group has not read or not acknowledged the entry.
const STILL_REFERENCED: i64 = 2;

/// The sequence number of an ID that is given without one: `5` means `5-0`.
const DEFAULT_SEQUENCE: u64 = 0;

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id [id …]`. The policy may also follow the IDs.
fn parse(mut options: &[Bytes]) -> Result<(DeletePolicy, Vec<EntryId>), CommandError> {
    let mut policy = None;
    let mut ids = None;
    while let [option, rest @ ..] = options {
        options = rest;
        let chosen = match option.to_ascii_lowercase().as_slice() {
            b"ids" if ids.is_none() => {
                let [count, rest @ ..] = options else { return Err(CommandError::Syntax) };
                let not_positive = CommandError::Fixed("ERR Number of IDs must be a positive integer");
                let count = parse_positive(count).ok_or(not_positive)?;
                let listed = rest.split_at_checked(count);
                let (listed, rest) = listed
                    .ok_or(CommandError::Fixed("ERR The `numids` parameter must match the number of arguments"))?;
                ids =
                    Some(listed.iter().map(|id| EntryId::parse(id, DEFAULT_SEQUENCE)).collect::<Result<_, _>>()?);
                options = rest;
                continue;
            }
            _ => DeletePolicy::parse(option).ok_or(CommandError::Syntax)?,
        };
        if policy.replace(chosen).is_some() {
            return Err(CommandError::Syntax);
        }
    }
    Ok((policy.unwrap_or(DeletePolicy::KeepRef), ids.ok_or(CommandError::Syntax)?))
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id [id …]`
pub(crate) async fn xdelex(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (policy, ids) = parse(&arguments[2..])?;
    let mut stream = Stream::open(store, &arguments[1]).await?;
    let mut outcomes = Vec::with_capacity(ids.len());
    let mut must_save = false;
    for id in ids {
        let exists = stream.find(&[id]).await?[0].is_some();
        if !exists && matches!(policy, DeletePolicy::DelRef) {
            // Groups may still list a deleted entry as pending.
            for group in 0..stream.head.groups.len() {
                must_save |= stream.set_pending(group, id, None).await?;
            }
        }
        outcomes.push(if exists { remove(&mut stream, id, policy).await? } else { NOT_FOUND });
    }
    must_save |= has_found_any(&outcomes);
    save_and_reply(stream, outcomes, must_save).await
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id [id …]`
pub(crate) async fn xackdel(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (policy, ids) = parse(&arguments[3..])?;
    let mut stream = Stream::open(store, &arguments[1]).await?;
    let group = stream.group(&arguments[2]);
    let mut outcomes = Vec::with_capacity(ids.len());
    for id in ids {
        // `set_pending` with `None` removes the ID from the group's pending entries list, and returns whether the ID was there.
        let was_pending = match group {
            Some(group) => stream.set_pending(group, id, None).await?,
            None => false,
        };
        outcomes.push(if was_pending { remove(&mut stream, id, policy).await? } else { NOT_FOUND });
    }
    let must_save = has_found_any(&outcomes);
    save_and_reply(stream, outcomes, must_save).await
}

/// Deletes up to `count` of the oldest entries that `policy` allows, among the first `candidates`. Returns their number.
pub(super) async fn trim(
    stream: &mut Stream<'_>,
    count: u64,
    mut candidates: u64,
    policy: DeletePolicy,
) -> Result<u64, CommandError> {
    match (policy, stream.head.groups.iter().map(|group| group.last).min()) {
        (DeletePolicy::KeepRef, _) | (_, None) => return stream.trim(count).await.map(|()| count),
        (DeletePolicy::Acked, Some(read_by_all)) => {
            candidates = candidates.min(stream.count_up_to(read_by_all).await?)
        }
        (DeletePolicy::DelRef, _) => {}
    }
    let max_deleted = stream.head.max_deleted;
    let mut deleted = 0;
    let mut examined = 0;
    while deleted < count && examined < candidates {
        let start = examined - deleted;
        let batch = BATCH_ENTRIES.min(count - deleted).min(candidates - examined);
        for entry in stream.first_entries(start..start + batch).await? {
            deleted += u64::from(remove(stream, entry.id, policy).await? == DELETED);
            examined += 1;
        }
    }
    // As in Redis, trimming does not count as deletion in XINFO.
    stream.head.max_deleted = max_deleted;
    Ok(deleted)
}

/// Deletes an entry if `policy` allows it, and returns the result code.
async fn remove(stream: &mut Stream<'_>, id: EntryId, policy: DeletePolicy) -> Result<i64, CommandError> {
    for group in 0..stream.head.groups.len() {
        match policy {
            DeletePolicy::KeepRef => {}
            DeletePolicy::DelRef => drop(stream.set_pending(group, id, None).await?),
            DeletePolicy::Acked => {
                let last_delivered = stream.head.groups[group].last;
                let has_read = last_delivered >= id;
                if !has_read || stream.pending(group, &[id]).await?[0].is_some() {
                    return Ok(STILL_REFERENCED);
                }
            }
        }
    }
    stream.remove(&[id]).await?;
    Ok(DELETED)
}

fn has_found_any(outcomes: &[i64]) -> bool {
    outcomes.iter().any(|&outcome| outcome != NOT_FOUND)
}

/// Saves the stream if `must_save` is set, and replies with the outcomes.
async fn save_and_reply(stream: Stream<'_>, outcomes: Vec<i64>, must_save: bool) -> Result<Reply, CommandError> {
    if must_save {
        stream.save().await?;
    }
    Ok(Reply::Array(outcomes.into_iter().map(Reply::Integer).collect()))
}
