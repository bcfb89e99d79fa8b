//! The commands that change the owner of pending entries: XCLAIM, XAUTOCLAIM and XNACK.

use super::arguments::parse_positive;
use super::stream_groups::{DEFAULT_SEQUENCE, open_with_group};
use super::streams::{Endpoint, parse_bound};
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::collection::STEP_BYTES;
use crate::types::encoding::stream::Pending;
use crate::types::entry_id::EntryId;
use crate::types::value::Entry;
use bytes::Bytes;

/// Number of pending entries that XAUTOCLAIM reads from storage at a time.
const BATCH_ENTRIES: usize = 100;
/// XAUTOCLAIM examines at most COUNT times this many pending entries, as in Redis.
const SCAN_FACTOR: usize = 10;
/// The maximum COUNT of XAUTOCLAIM, as in Redis.
const CLAIM_COUNT_MAX: usize = (i64::MAX / 16) as usize;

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

/// `XCLAIM key group consumer min-idle-time id [id …] [IDLE ms | TIME unix-ms] [RETRYCOUNT count] [FORCE] [JUSTID]
/// [LASTID id]`
pub(crate) async fn xclaim(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let name = &arguments[2];
    let consumer = &arguments[3];
    let now_ms = store.now_ms();
    let number = |text: &Bytes, invalid| integer(text).ok_or(CommandError::Fixed(invalid));
    let min_idle_ms = number(&arguments[4], "ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<EntryId> =
        arguments[5..].iter().map_while(|id| EntryId::parse(id, DEFAULT_SEQUENCE).ok()).collect();
    let mut claim = Claim::new(consumer, min_idle_ms, now_ms);
    let mut force = false;
    let mut last = EntryId::MIN;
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
    let entries = stream.find(&ids).await?;
    let mut claimed = Vec::new();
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
    let start = parse_bound(&arguments[5], Endpoint::Start)?;
    let mut count = 100;
    let mut rest = &arguments[6..];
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
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    let mut cursor = None;
    let mut from = Some(start);
    let mut scan_budget = count * SCAN_FACTOR;
    let mut scanned_bytes = 0;
    let mut claimed_bytes = 0;
    while let Some(start) = from.take() {
        let mut batch = Vec::new();
        let visit = |id, pending: Pending| {
            batch.push((id, pending));
            batch.len() < BATCH_ENTRIES
        };
        stream.visit_pending(group, start, visit).await?;
        stream.prefetch_some(batch.iter().map(|(id, _)| *id)).await?;
        let is_full_batch = batch.len() == BATCH_ENTRIES;
        for (id, mut pending) in batch {
            let is_too_large = claimed_bytes >= STEP_BYTES || scanned_bytes >= STEP_BYTES * SCAN_FACTOR;
            if scan_budget == 0 || claimed.len() + deleted.len() >= count || is_too_large {
                cursor = Some(id);
                from = None;
                break;
            }
            scan_budget -= 1;
            // Only a full batch can be followed by another.
            from = id.next().filter(|_| is_full_batch);
            let Some(entry) = stream.find_one(id).await? else {
                stream.set_pending(group, id, None).await?;
                deleted.push(Reply::Text(id.to_string()));
                continue;
            };
            scanned_bytes += entry.fields.iter().map(Bytes::len).sum::<usize>();
            if let Some(reply) = claim.apply(&mut pending, &entry) {
                claimed_bytes += reply.bytes();
                stream.set_pending(group, id, Some(&pending)).await?;
                claimed.push(reply);
            }
        }
    }
    stream.save().await?;
    let cursor = cursor.unwrap_or(EntryId::MIN).to_string();
    Ok(Reply::Array(vec![Reply::Text(cursor), Reply::Array(claimed), Reply::Array(deleted)]))
}

/// `XNACK key group SILENT | FAIL | FATAL IDS count id [id …] [RETRYCOUNT count] [FORCE]`
///
/// A released entry has the delivery time 0. It belongs to the consumer with the empty name, because the RDB format that Annulus
/// writes requires an owner.
pub(crate) async fn xnack(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (mut stream, group) = open_with_group(store, &arguments[1], &arguments[2]).await?;
    let (mut delivery_count, undone_deliveries) = match arguments[3].to_ascii_lowercase().as_slice() {
        b"silent" => (None, 1),
        b"fail" => (None, 0),
        b"fatal" => (Some(i64::MAX.unsigned_abs()), 0),
        _ => return Err(CommandError::Fixed("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let mut ids = Vec::new();
    let mut force = false;
    let mut options = &arguments[4..];
    while let [option, rest @ ..] = options {
        match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"force", rest) => (force, options) = (true, rest),
            (b"retrycount", [count, rest @ ..]) => {
                let count = u64::try_from(integer(count).ok_or(CommandError::NotInteger)?);
                let count =
                    count.map_err(|_| CommandError::Fixed("ERR Invalid RETRYCOUNT value, must be >= 0"))?;
                delivery_count = Some(count);
                options = rest;
            }
            (b"ids", [count, rest @ ..]) => {
                let count =
                    parse_positive(count).ok_or(CommandError::Fixed("ERR numids must be a positive integer"))?;
                let listed =
                    rest.get(..count).ok_or(CommandError::Fixed("ERR number of IDs doesn't match numids"))?;
                ids = listed.iter().map(|id| EntryId::parse(id, DEFAULT_SEQUENCE)).collect::<Result<_, _>>()?;
                options = &rest[count..];
            }
            _ => {
                return Err(CommandError::Other(format!(
                    "ERR Unrecognized XNACK option '{}'",
                    excerpt(Some(option))
                )));
            }
        }
    }
    if ids.is_empty() {
        return Err(CommandError::Fixed("ERR syntax error, expected IDS keyword"));
    }
    stream.touch_consumer(group, &Bytes::new(), store.now_ms()).await?;
    // The result is unused: this only loads, in advance, the pages that the loop below needs.
    stream.pending(group, &ids).await?;
    let mut released = 0;
    for id in ids {
        let deliveries = match stream.pending(group, &[id]).await?.pop().flatten() {
            Some(pending) => pending.delivery_count.saturating_sub(undone_deliveries),
            None if force && stream.find(&[id]).await?[0].is_some() => 0,
            None => continue,
        };
        let pending = Pending { delivery_count: delivery_count.unwrap_or(deliveries), ..Pending::default() };
        stream.set_pending(group, id, Some(&pending)).await?;
        released += 1;
    }
    if released > 0 {
        stream.save().await?;
    }
    Ok(Reply::Integer(released))
}
