//! The commands that walk the ring in token order: SCAN, KEYS, RANDOMKEY, and FLUSHALL when it has to delete keys one by one.
//!
//! The ring is divided into *blocks* of 2^11 tokens. A cursor is the number of the block at which to resume, so every SCAN call ends
//! on a block boundary. The cursor is the scan's entire state, so any node can resume the scan at any time, even after partitions
//! have moved. A cursor is below 2^53, so clients that parse numbers as floating point preserve it exactly. Every key that exists
//! throughout the scan is returned at least once, if the user may read it.
//!
//! A key is *live* if it is neither deleted nor expired.

use crate::database::{Database, ScanFilter};
use crate::glob;
use crate::keyspace::{Store, kind_name};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::store::{Consistency, KeyValue, OPERATIONS_MAX, RequestError};
use crate::users::user::User;
use bytes::{BufMut, Bytes, BytesMut};
use dynamo::object::Kind;
use dynamo::ring::RingView;
use dynamo::token::{Token, first_token, slots};
use futures::stream::{self, StreamExt, TryStreamExt};

/// The base-2 logarithm of the number of tokens in a block. A block never spans partitions: a partition is at least one
/// hash slot, which has 2^50 tokens.
const BLOCK_BITS: u32 = 11;
/// The base-2 logarithm of the number of hash slots.
const SLOT_BITS: u32 = 14;
/// The number of blocks, and so the exclusive upper bound of cursors.
const BLOCK_COUNT: u64 = 1 << (64 - BLOCK_BITS);
/// The default COUNT of SCAN, as in Redis.
const COUNT_DEFAULT: usize = 10;
/// The maximum COUNT of SCAN.
pub(crate) const COUNT_MAX: usize = 10_000;
/// After examining this many keys, SCAN returns even if it has fewer results than COUNT. This happens when most keys are
/// deleted or do not match.
const EXAMINED_KEYS_MAX: usize = 1000;
/// Maximum number of partitions that one call of [`walk`] visits. Only a nearly empty cluster reaches this limit.
const PARTITIONS_MAX: u32 = 512;
/// Maximum number of partitions to scan concurrently.
const CONCURRENCY_MAX: u32 = 32;
/// Target size in bytes of the data that is scanned concurrently.
const IN_FLIGHT_BYTES: usize = 4 << 20;

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(crate) async fn scan(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let cursor = parse_cursor(&arguments[1])?;
    let (keys, next) = scan_page(store, cursor, &ScanOptions::parse(&arguments[2..])?).await?;
    Ok(reply(keys, next))
}

pub(crate) fn parse_cursor(argument: &[u8]) -> Result<u64, CommandError> {
    let cursor = std::str::from_utf8(argument).ok().and_then(|cursor| cursor.parse::<u64>().ok());
    cursor.filter(|&cursor| cursor < BLOCK_COUNT).ok_or(CommandError::Cursor)
}

/// Builds the reply to a SCAN.
pub(crate) fn reply(keys: Vec<Bytes>, next: u64) -> Reply {
    Reply::Array(vec![Reply::Text(next.to_string()), Reply::Array(keys.into_iter().map(Reply::Bulk).collect())])
}

/// Returns the keys for one SCAN call, and the next cursor.
pub(crate) async fn scan_page(
    store: &Store<'_>,
    cursor: u64,
    options: &ScanOptions<'_>,
) -> Result<(Vec<Bytes>, u64), CommandError> {
    let view = store.cluster()?.ring().ok_or(RequestError::NoRing)?;
    let database = Some(store.scope.database);
    let mut found = Vec::new();
    let mut examined = 0;
    let mut next = Some(cursor);
    let mut count = options.count;
    while let Some(from) = next {
        let page =
            walk(store.cluster()?, database, store.scope.consistency, &view, from, count, PARTITIONS_MAX).await?;
        let keys = page.matching_readable_keys(store.user, options.pattern, options.kind);
        examined += page.items.len();
        next = page.next;
        // A short page means that the walk reached its partition limit, or the end of the ring.
        let is_short = page.items.len() < count;
        let found_none = keys.is_empty();
        found.extend(keys);
        if found.len() >= options.count || examined >= EXAMINED_KEYS_MAX || is_short {
            break;
        }
        // Deleted and non-matching keys do not count towards COUNT. If a page had only such keys, enlarge the next one.
        count = if found_none { (count * 4).min(EXAMINED_KEYS_MAX) } else { options.count - found.len() };
    }
    Ok((found, next.unwrap_or(0)))
}

/// `KEYS pattern`
pub(crate) async fn keys(store: &Store<'_>, pattern: &Bytes) -> Result<Reply, CommandError> {
    let keys = matching_keys(store, pattern, /* any_kind */ None, /* start_cursor */ 0).await?;
    Ok(Reply::Array(keys.into_iter().map(Reply::Bulk).collect()))
}

/// Returns all keys that match a pattern and a type, starting at `cursor`. Fails if they exceed the maximum reply size.
pub(crate) async fn matching_keys(
    store: &Store<'_>,
    pattern: &Bytes,
    kind: Option<&Bytes>,
    cursor: u64,
) -> Result<Vec<Bytes>, CommandError> {
    let view = store.cluster()?.ring().ok_or(RequestError::NoRing)?;
    let database = Some(store.scope.database);
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut block = Some(cursor);
    while let Some(from) = block {
        let page =
            walk(store.cluster()?, database, store.scope.consistency, &view, from, COUNT_MAX, PARTITIONS_MAX)
                .await?;
        let keys = page.matching_readable_keys(store.user, Some(pattern), kind);
        bytes += keys.iter().map(Bytes::len).sum::<usize>();
        if bytes > bytes_max {
            return Err(CommandError::ReplyTooLarge { bytes_max });
        }
        found.extend(keys);
        block = page.next;
    }
    Ok(found)
}

/// `RANDOMKEY`: returns the first key after a random position on the ring, so keys that follow a large gap are more likely.
pub(crate) async fn random_key(store: &Store<'_>) -> Result<Reply, CommandError> {
    Ok(choose_key(store).await?.map_or(Reply::Null, Reply::Bulk))
}

/// Returns the key for `RANDOMKEY`.
pub(crate) async fn choose_key(store: &Store<'_>) -> Result<Option<Bytes>, CommandError> {
    let view = store.cluster()?.ring().ok_or(RequestError::NoRing)?;
    let database = Some(store.scope.database);
    let start = rand::random_range(0..BLOCK_COUNT);
    let mut count = 1;
    // Scan from that position to the end of the ring, then wrap around.
    for first in [start, 0] {
        let mut block = Some(first);
        while let Some(from) = block {
            let page =
                walk(store.cluster()?, database, store.scope.consistency, &view, from, count, PARTITIONS_MAX)
                    .await?;
            if let Some(key) = page
                .matching_readable_keys(store.user, /* any_pattern */ None, /* any_kind */ None)
                .into_iter()
                .next()
            {
                return Ok(Some(key));
            }
            // Enlarge the next page, because most keys may be deleted, or unreadable for this user.
            count = (count * 4).min(EXAMINED_KEYS_MAX);
            block = page.next;
        }
    }
    Ok(None)
}

/// `FLUSHDB` and `FLUSHALL [ASYNC | SYNC]`: removes all keys of `database`, or of all databases if it is `None`.
///
/// Normally `store.flush` makes all nodes hide the keys at once. If it returns `false`, this function scans the ring once and deletes
/// each key. Concurrently written keys may then remain.
pub(crate) async fn flush(
    store: &Store<'_>,
    database: Option<Database>,
    options: &[Bytes],
) -> Result<Reply, CommandError> {
    check_flush_options(options)?;
    if store.cluster()?.flush(database).await? {
        return Ok(Reply::OK);
    }
    // Report a failure as partial: the flush may have hidden most keys already, and some deletions may still be in
    // flight.
    delete_all(store, database).await.map(|()| Reply::OK).map_err(CommandError::into_partial)
}

/// Checks the arguments of `FLUSHDB` or `FLUSHALL`.
pub(crate) fn check_flush_options(options: &[Bytes]) -> Result<(), CommandError> {
    match options {
        [] => Ok(()),
        [mode] if mode.eq_ignore_ascii_case(b"async") || mode.eq_ignore_ascii_case(b"sync") => Ok(()),
        _ => Err(CommandError::Syntax),
    }
}

/// Deletes the keys of a database, or of all databases, one by one.
async fn delete_all(store: &Store<'_>, database: Option<Database>) -> Result<(), CommandError> {
    let view = store.cluster()?.ring().ok_or(RequestError::NoRing)?;
    // The scan is strict, because a sloppy scan could miss keys.
    let mut block = Some(0);
    let strict = Consistency { strict: true, ..store.scope.consistency };
    while let Some(from) = block {
        let page = walk(store.cluster()?, database, strict, &view, from, COUNT_MAX, PARTITIONS_MAX).await?;
        let keys = page.items.into_iter().filter(|item| item.exists).map(|item| item.key);
        let mut deletes = stream::iter(keys).map(|key| store.delete_stored(key)).buffer_unordered(OPERATIONS_MAX);
        while deletes.try_next().await?.is_some() {}
        block = page.next;
    }
    Ok(())
}

/// The parsed options of SCAN.
pub(crate) struct ScanOptions<'a> {
    /// The MATCH pattern.
    pub(crate) pattern: Option<&'a Bytes>,
    pub(crate) count: usize,
    /// The TYPE filter: a type name as returned by the TYPE command.
    pub(crate) kind: Option<&'a Bytes>,
}

impl<'a> ScanOptions<'a> {
    /// Parses the arguments after the cursor.
    pub(crate) fn parse(arguments: &'a [Bytes]) -> Result<Self, CommandError> {
        let mut options = Self { pattern: None, count: COUNT_DEFAULT, kind: None };
        for pair in arguments.chunks(2) {
            let [option, value] = pair else { return Err(CommandError::Syntax) };
            match option.to_ascii_lowercase().as_slice() {
                b"match" => options.pattern = Some(value),
                b"type" => options.kind = Some(value),
                b"count" => {
                    let count = integer(value).ok_or(CommandError::NotInteger)?;
                    let count =
                        usize::try_from(count).ok().filter(|&count| count > 0).ok_or(CommandError::Syntax)?;
                    options.count = count.min(COUNT_MAX);
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }
}

/// The result of one [`walk`]. It includes keys that are not live.
pub(crate) struct Page {
    pub(crate) items: Vec<Item>,
    /// The block at which to resume, or `None` at the end of the ring.
    pub(crate) next: Option<u64>,
}

/// A scanned key. Replicas do not send its value, which can be large.
pub(crate) struct Item {
    /// The key in its stored form.
    pub(crate) key: Bytes,
    /// The data type, or `None` if the key is deleted, has expired or belongs to another database.
    kind: Option<Kind>,
    /// Whether the key is live, or has [hidden siblings](dynamo::object::Object::hidden_siblings).
    pub(crate) exists: bool,
}

impl Page {
    /// Returns the page's live keys, in their stored form.
    pub(crate) fn live_encoded_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.items.iter().filter(|item| item.kind.is_some()).map(|item| &item.key)
    }

    /// Returns the page's live keys, as clients name them. Omits keys that `user` may not read, or that do not match the filters.
    pub(crate) fn matching_readable_keys(
        &self,
        user: Option<&User>,
        pattern: Option<&Bytes>,
        kind: Option<&Bytes>,
    ) -> Vec<Bytes> {
        let matching = |key: &Bytes| pattern.is_none_or(|pattern| glob::matches(pattern, key));
        let has_kind = |found: Option<Kind>| {
            found.is_some_and(|found| {
                kind.is_none_or(|kind| kind.eq_ignore_ascii_case(kind_name(found).as_bytes()))
            })
        };
        let live = self.items.iter().filter(|item| has_kind(item.kind));
        let keys = live.map(|item| Database::decode_key(&item.key).1);
        keys.filter(matching).filter(|key| user.is_none_or(|user| user.may_read(key))).collect()
    }
}

/// Scans from `block` until it has found about `count` keys or visited `partitions_max` partitions. Keys outside `database` are
/// treated as deleted. If `database` is `None`, the scan covers all client databases and the others that `FLUSHALL` empties.
///
/// Partitions are scanned in concurrent batches. The batch size doubles while the batches return little data. Hash slots known to
/// have no keys of the database are skipped.
pub(crate) async fn walk(
    store: &dyn KeyValue,
    database: Option<Database>,
    options: Consistency,
    view: &RingView,
    mut block: u64,
    count: usize,
    partitions_max: u32,
) -> Result<Page, RequestError> {
    let mut items = Vec::new();
    let mut visited = 0;
    let mut concurrency = 1;
    let mut occupied = None;
    // Finding the occupied slots takes a request to every node, so first try to fill the page from one partition.
    // A sparse database is unlikely to fill it, so in that case find the occupied slots at once.
    let partitions_before_skipping =
        u32::from(partitions_max == 1 || !database.is_some_and(|database| store.is_sparse(database)));
    while visited < partitions_max {
        if visited == partitions_before_skipping {
            occupied = store.occupied_slots(database, options).await;
        }
        let partitions = next_partitions(view, block, concurrency, occupied.as_deref());
        if partitions.is_empty() {
            return Ok(Page { items, next: None });
        }
        let remaining = count - items.len();
        let from = block;
        let mut bytes = 0;
        let partition_pages = stream::iter(partitions.clone());
        let mut partition_pages = partition_pages
            .map(|partition| {
                let is_occupied = |slot: &usize| occupied.as_ref().is_some_and(|occupied| occupied[*slot]);
                let slots = slots(partition, view.count()).filter(is_occupied).flat_map(u16::try_from).collect();
                scan_partition(
                    store,
                    ScanFilter { database, slots, omits_contents: true },
                    options,
                    view,
                    partition,
                    from.max(first_block(view, partition)),
                    remaining,
                )
            })
            .buffered(concurrency as usize);
        for partition in &partitions {
            let Some(partition_page) = partition_pages.try_next().await? else { break };
            items.extend(partition_page.items);
            bytes += partition_page.bytes;
            let next_partition = partition + 1;
            let next = partition_page
                .next
                .or_else(|| (next_partition < view.count().get()).then(|| first_block(view, next_partition)));
            match next {
                None => return Ok(Page { items, next: None }),
                Some(next) => block = next,
            }
            if partition_page.next.is_some() || items.len() >= count {
                return Ok(Page { items, next });
            }
        }
        visited += u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        let can_grow = bytes <= IN_FLIGHT_BYTES / 2;
        concurrency = if can_grow { (concurrency * 2).min(CONCURRENCY_MAX) } else { (concurrency / 2).max(1) };
    }
    Ok(Page { items, next: Some(block) })
}

/// Returns the next partitions to scan, starting at `block`: at most `concurrency` of those that may contain keys.
fn next_partitions(view: &RingView, block: u64, concurrency: u32, occupied: Option<&[bool]>) -> Vec<u32> {
    let may_have_keys = |&partition: &u32| {
        occupied.is_none_or(|occupied| occupied[slots(partition, view.count())].contains(&true))
    };
    let first = view.partition(Token(block << BLOCK_BITS));
    (first..view.count().get()).filter(may_have_keys).take(concurrency as usize).collect()
}

/// The result of scanning one partition.
struct PartitionPage {
    items: Vec<Item>,
    /// Total size of the keys and objects that were read.
    bytes: usize,
    /// The block at which to resume, or `None` at the end of the partition.
    next: Option<u64>,
}

/// Returns about `count` keys of one partition, starting at block `from`.
async fn scan_partition(
    store: &dyn KeyValue,
    filter: ScanFilter,
    options: Consistency,
    view: &RingView,
    partition: u32,
    from: u64,
    count: usize,
) -> Result<PartitionPage, RequestError> {
    let block_of = |key: &[u8]| view.token(key).0 >> BLOCK_BITS;
    let mut after = (from > first_block(view, partition)).then(|| key_before_block(from));
    let mut items = Vec::new();
    let mut bytes = 0;
    loop {
        // Request one extra key, because the keys of the last block are dropped below: that block may be incomplete.
        let page = store.scan_filtered(partition, after, count + 1, &filter, options).await?;
        let now_ms = store.now_ms();
        bytes += page.items.iter().map(|(key, object)| key.len() + object.encoded_len()).sum::<usize>();
        let in_range = page.items.iter().filter(|(key, _)| block_of(key) >= from);
        // Copy the keys, because a slice would retain the whole page.
        items.extend(in_range.map(|(key, object)| {
            let key_database = Database::of_key(key);
            let is_user_data = key_database.is_client_database() || key_database == Database::TRANSFERS;
            let is_selected = filter.database.map_or(is_user_data, |database| key_database == database);
            let visible = object.visible(now_ms).filter(|_| is_selected);
            Item {
                key: Bytes::copy_from_slice(key),
                kind: visible.map(|visible| visible.kind),
                exists: is_selected && object.exists_at(now_ms),
            }
        }));
        let Some(next) = page.next else { return Ok(PartitionPage { items, bytes, next: None }) };
        // Drop the keys of the last block, and resume at that block next time. If that would leave no keys, read another page instead.
        if let Some(last) = items.last() {
            let last_block = block_of(&last.key);
            let kept_count = items.partition_point(|item| block_of(&item.key) < last_block);
            if kept_count > 0 {
                items.truncate(kept_count);
                return Ok(PartitionPage { items, bytes, next: Some(last_block) });
            }
        }
        after = Some(next);
    }
}

/// Returns the first block of a hash slot.
pub(crate) fn first_block_of_slot(slot: u16) -> u64 {
    u64::from(slot) << (64 - SLOT_BITS - BLOCK_BITS)
}

fn first_block(view: &RingView, partition: u32) -> u64 {
    first_token(partition, view.count()).0 >> BLOCK_BITS
}

/// Returns a position just before `block` in the storage engine, which sorts by token and then by key. The position is the last token
/// before `block`, followed by 0xff bytes. A key of that token can still sort after the position, so the caller filters by block.
fn key_before_block(block: u64) -> Bytes {
    let mut storage_key = BytesMut::with_capacity(24);
    storage_key.put_u64((block << BLOCK_BITS).saturating_sub(1));
    storage_key.put_bytes(0xff, 16);
    storage_key.freeze()
}
