//! Scans the keys of a partition (a range of the ring), one page of results at a time.
//!
//! Keys are ordered by *storage key*: the key's token, followed by the key. The cursor `after` is the storage key at which the
//! previous page ended.

use super::Coordinator;
use super::get::read_quorum_size;
use super::read_quorums::{QUORUM_RETRY_DELAY, Responses};
use crate::peers::CallError;
use crate::quorum::codec::decode_error;
use crate::replica::{split_storage_key, storage_key};
use crate::ring_state::InstalledRing;
use crate::storage::{Page, ScanRange};
use crate::sync;
use crate::sync::PageError;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::PageRequest;
use annulus_store::database::ScanFilter;
use annulus_store::{Consistency, RequestError, ScanPage};
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use dynamo::preference::MemberIndex;
use dynamo::token;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Code;

const PAGE_BYTES_MAX: usize = 4 << 20;
/// How long to wait for a replica before also querying another replica.
const HEDGE_DELAY: Duration = Duration::from_millis(200);

/// Why a replica has returned no page.
struct ReplicaFailure {
    reason: String,
    /// Whether it cannot read its disk.
    is_storage: bool,
}

impl Coordinator {
    /// Returns one page of a partition, without the values that `FLUSHDB` or `FLUSHALL` has deleted but that are still stored. It fails
    /// if a read of one of the partition's keys would.
    pub async fn scan(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
        filter: &ScanFilter,
        options: Consistency,
    ) -> Result<ScanPage, RequestError> {
        let pages = self.quorum.with_timeout(async {
            loop {
                match self.scan_partition(partition, after.clone(), items_max, filter, options).await? {
                    Some(pages) => return Ok::<_, RequestError>(pages),
                    None => sleep(QUORUM_RETRY_DELAY).await,
                }
            }
        });
        let mut page = merge_pages(pages.await?, items_max).map_err(decode_error)?;
        for (key, object) in &mut page.items {
            *object = self.quorum.replica.flushes.without_flushed(key, std::mem::take(object));
        }
        Ok(page)
    }

    /// Reads one page of a partition from r replicas, which together have all previously acknowledged writes. A sloppy quorum may
    /// have fewer pages. Returns `None` if too few replicas have responded, but another attempt may succeed.
    async fn scan_partition(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
        filter: &ScanFilter,
        options: Consistency,
    ) -> Result<Option<Vec<Page>>, RequestError> {
        let installed = &self.quorum.installed()?;
        let Some(placement) = installed.view.placement(partition) else {
            return Err(RequestError::Invalid(format!("there is no partition {partition}")));
        };
        // Learn from peers about any `FLUSHDB` or `FLUSHALL` that this node has missed.
        self.quorum.catch_up_on_flushes(installed).await;
        let needed = read_quorum_size(installed, &placement.preference, options);
        let read = |member: MemberIndex| {
            let page = self.scan_replica(installed, member, partition, after.clone(), items_max, filter);
            async move { (member, page.await) }
        };
        let mut unqueried = self.query_order(installed, &placement.preference).into_iter();
        let mut reads: FuturesUnordered<_> = unqueried.by_ref().take(needed).map(read).collect();
        let mut pages = Vec::new();
        let mut responses = Responses::default();
        loop {
            match timeout(HEDGE_DELAY, reads.next()).await {
                Ok(Some((member, Ok(page)))) => {
                    pages.push(page);
                    responses.succeeded.push(member);
                    if pages.len() == needed {
                        return Ok(Some(pages));
                    }
                    continue;
                }
                Ok(Some((member, Err(ReplicaFailure { reason, is_storage })))) => {
                    responses.failures.push(format!("{} ({reason})", installed.name(member)));
                    responses.storage_failed.extend(is_storage.then_some(member));
                }
                Ok(None) | Err(_) => {}
            }
            // Query the next replica, either to replace a failed replica or to hedge against a slow one.
            reads.extend(unqueried.next().map(read));
            match self.is_read_quorum(installed, partition, &responses, options).await {
                Ok(true) => return Ok(Some(pages)),
                outcome if reads.is_empty() => return outcome.map(|_| None),
                _ => {}
            }
        }
    }

    /// Returns the replicas in query order. The list is rotated so that this node comes first, if it is a replica. Replicas that
    /// are unfit or down come last.
    fn query_order(&self, installed: &InstalledRing, replicas: &[MemberIndex]) -> Vec<MemberIndex> {
        let mut members = replicas.to_vec();
        members.rotate_left(replicas.iter().position(|member| installed.me == Some(*member)).unwrap_or(0));
        let peers = &self.quorum.peers;
        let ranking = self.quorum.peers.ranking();
        members.sort_by_key(|&member| (!peers.is_up(installed, member), ranking.is_unfit(member)));
        members
    }

    /// Reads one page from one replica. The page contains storage keys.
    async fn scan_replica(
        &self,
        installed: &InstalledRing,
        member: MemberIndex,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
        filter: &ScanFilter,
    ) -> Result<Page, ReplicaFailure> {
        let partition_count = installed.view.count();
        let first = token::first_token(partition, partition_count);
        let last = token::last_token(partition, partition_count);
        if installed.me == Some(member) {
            // Before the first page, wait until all acknowledged writes have reached the storage engine, which the scan reads.
            if after.is_none() {
                let stored = sync::wait_until_stored(&self.quorum.replica, first, last).await;
                stored.map_err(|error| ReplicaFailure { reason: error.to_string(), is_storage: false })?;
            }
            let range = ScanRange { after, ..ScanRange::tokens(first.0, last.0) };
            let page =
                sync::read_page(&self.quorum.replica, range, filter.clone(), items_max, PAGE_BYTES_MAX).await;
            return page.map_err(|error| ReplicaFailure { reason: error.to_string(), is_storage: true });
        }
        let request = PageRequest {
            cluster: uuid_bytes(self.quorum.ring.cluster()),
            epoch: installed.view.epoch(),
            first_token: first.0,
            last_token: last.0,
            after: after.unwrap_or_default(),
            items_max: u32::try_from(items_max).unwrap_or(u32::MAX),
            bytes_max: u32::try_from(PAGE_BYTES_MAX).unwrap_or(u32::MAX),
            // `fetch_page` fills in the peer's incarnation.
            incarnation: Bytes::new(),
            database: filter.database.map(|database| database.number().into()),
            slots: filter.slots.iter().copied().map(u32::from).collect(),
            omits_contents: filter.omits_contents,
        };
        let page = sync::fetch_page(&self.quorum.peers, member, request).await;
        let mut page = page.map_err(|error| ReplicaFailure {
            reason: error.to_string(),
            is_storage: matches!(&error, PageError::Call(CallError::Status(status)) if status.code() == Code::Internal),
        })?;
        // A peer returns keys without their tokens.
        for (key, _) in &mut page.items {
            *key = storage_key(installed.view.token(key), key);
        }
        Ok(page)
    }
}

/// Merges pages from several replicas. The result has at most `items_max` keys. A page with `more` set is incomplete: its
/// replica has not reported the keys beyond the page's last key. The result therefore stops at the lowest such last key.
fn merge_pages(pages: Vec<Page>, items_max: usize) -> Result<ScanPage, CodecError> {
    let ends = pages.iter().filter(|page| page.more).filter_map(|page| page.items.last());
    let mut last_key = ends.map(|(key, _)| key.clone()).min();
    let mut objects: BTreeMap<Bytes, Object> = BTreeMap::new();
    for (key, object) in pages.into_iter().flat_map(|page| page.items) {
        if last_key.as_ref().is_some_and(|last_key| key > *last_key) {
            continue;
        }
        let object = Object::decode(object)?;
        match objects.entry(key) {
            Entry::Vacant(entry) => drop(entry.insert(object)),
            Entry::Occupied(mut entry) => {
                let merged = entry.get().merge(&object);
                entry.insert(merged);
            }
        }
    }
    if objects.len() > items_max {
        last_key = objects.keys().nth(items_max.saturating_sub(1)).cloned();
    }
    let items = objects.into_iter().take(items_max);
    let items = items.filter_map(|(key, object)| Some((split_storage_key(&key)?.1, object))).collect();
    Ok(ScanPage { items, next: last_key })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Payload, Value};
    use dynamo::token::Token;

    const NODE_A: u64 = 1;
    const NODE_B: u64 = 2;

    /// Returns an object that the node `writer` has written. The node's number also serves as the timestamp.
    fn object(writer: u64, text: &'static str) -> Object {
        let value = Value {
            timestamp: Hlc(writer),
            expires_at_ms: None,
            payload: Payload::Bytes(text.into()),
            is_overwrite: false,
        };
        Object::default().overwrite(Actor { incarnation: writer, birth: 1 }, value)
    }

    /// Returns a page with the key `kN` at token N for each item `(N, value)`.
    fn page_of(items: &[(u64, &'static str)], writer: u64, more: bool) -> Page {
        let item = |&(number, text): &(u64, &'static str)| {
            (storage_key(Token(number), format!("k{number}").as_bytes()), object(writer, text).encode())
        };
        Page { items: items.iter().map(item).collect(), more }
    }

    fn keys(page: &ScanPage) -> Vec<String> {
        page.items.iter().map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect()
    }

    #[test]
    fn merged_page_contains_the_keys_of_all_replicas() {
        let (more, items_max) = (false, 10);
        let pages =
            vec![page_of(&[(1, "a"), (3, "c")], NODE_A, more), page_of(&[(2, "b"), (3, "d")], NODE_B, more)];
        let page = merge_pages(pages, items_max).unwrap();
        assert_eq!(keys(&page), ["k1", "k2", "k3"]);
        assert_eq!(page.items[2].1, object(NODE_A, "c").merge(&object(NODE_B, "d")));
        assert_eq!(page.next, None);
    }

    #[test]
    fn merged_page_ends_with_the_shortest_incomplete_page() {
        let (more, items_max) = (true, 10);
        let pages =
            vec![page_of(&[(1, "a"), (5, "e")], NODE_A, more), page_of(&[(2, "b"), (3, "c")], NODE_B, more)];
        let page = merge_pages(pages, items_max).unwrap();
        assert_eq!(keys(&page), ["k1", "k2", "k3"]);
        assert_eq!(page.next, Some(storage_key(Token(3), b"k3")));
    }

    #[test]
    fn merged_page_respects_the_item_limit() {
        let (more, items_max) = (false, 2);
        let pages =
            vec![page_of(&[(1, "a"), (3, "c")], NODE_A, more), page_of(&[(2, "b"), (4, "d")], NODE_B, more)];
        let page = merge_pages(pages, items_max).unwrap();
        assert_eq!(keys(&page), ["k1", "k2"]);
        assert_eq!(page.next, Some(storage_key(Token(2), b"k2")));
    }
}
