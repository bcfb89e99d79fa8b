//! CLUSTER COUNTKEYSINSLOT and GETKEYSINSLOT. A hash slot is a contiguous range of the hash ring, so these commands use `walk`, the
//! ring scan behind SCAN. A scan position is the number of a *block*, a small fixed-size range of the ring.

use super::scan::{COUNT_MAX, Page, first_block_of_slot, walk};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::store::RequestError;
use bytes::Bytes;
use dynamo::token::SLOTS;

/// Whether a subcommand of CLUSTER reads keys.
pub(crate) fn is_key_query(arguments: &[Bytes]) -> bool {
    match arguments {
        [_, subcommand, _] => subcommand.eq_ignore_ascii_case(b"countkeysinslot"),
        [_, subcommand, _, _] => subcommand.eq_ignore_ascii_case(b"getkeysinslot"),
        _ => false,
    }
}

/// `CLUSTER COUNTKEYSINSLOT slot | GETKEYSINSLOT slot count`
pub(crate) async fn execute(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let slot = integer(&arguments[2]).ok_or(CommandError::Fixed("ERR Invalid or out of range slot"))?;
    let limit = arguments.get(3).map(|count| integer(count).ok_or(CommandError::NotInteger)).transpose()?;
    let slot = u16::try_from(slot).ok().filter(|&slot| slot < SLOTS);
    match (slot, limit) {
        (Some(slot), None) => Ok(Reply::count(count_keys(store, slot).await?)),
        (Some(slot), Some(limit)) if limit >= 0 => {
            list_keys(store, slot, usize::try_from(limit).unwrap_or(0)).await
        }
        (None, None) => Err(CommandError::Fixed("ERR Invalid slot")),
        _ => Err(CommandError::Fixed("ERR Invalid slot or number of keys")),
    }
}

async fn count_keys(store: &Store<'_>, slot: u16) -> Result<usize, CommandError> {
    let mut block = Some(first_block_of_slot(slot));
    let mut found = 0;
    while let Some(from) = block {
        let page = scan_slot(store, slot, from, COUNT_MAX).await?;
        // The count includes keys that the user may not read.
        found += page.live_encoded_keys().count();
        block = page.next;
    }
    Ok(found)
}

async fn list_keys(store: &Store<'_>, slot: u16, limit: usize) -> Result<Reply, CommandError> {
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut block = Some(first_block_of_slot(slot));
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut page_size = limit.min(COUNT_MAX);
    while let Some(from) = block.filter(|_| found.len() < limit) {
        let page = scan_slot(store, slot, from, page_size).await?;
        // Enlarge the next page, because most scanned keys may be deleted, or not readable by this user.
        page_size = (page_size * 4).min(COUNT_MAX);
        let mut keys =
            page.matching_readable_keys(store.user, /* any_pattern */ None, /* any_type */ None);
        keys.truncate(limit - found.len());
        bytes += keys.iter().map(Bytes::len).sum::<usize>();
        if bytes > bytes_max {
            return Err(CommandError::ReplyTooLarge { bytes_max });
        }
        found.extend(keys);
        block = page.next;
    }
    Ok(Reply::Array(found.into_iter().map(Reply::Bulk).collect()))
}

/// Returns about `count` keys of a slot, starting at block `from`. The page's `next` is `None` at the end of the slot.
async fn scan_slot(store: &Store<'_>, slot: u16, from: u64, count: usize) -> Result<Page, RequestError> {
    let view = store.cluster()?.ring().ok_or(RequestError::NoRing)?;
    // The ring is divided into partitions, each made of whole slots. Scan the partition that contains this slot, and drop the keys of
    // its other slots.
    let partitions_max = 1;
    let database = Some(store.scope.database);
    let options = store.scope.consistency;
    let mut page = walk(store.cluster()?, database, options, &view, from, count, partitions_max).await?;
    page.items.retain(|item| view.token(&item.key).slot() == slot);
    page.next = page.next.filter(|&next| next < first_block_of_slot(slot + 1));
    Ok(page)
}
