//! Scans the keys of a partition.

use super::get::decode_error;
use super::{Coordinator, RequestError, ScanPage};
use crate::replica::{split_storage_key, storage_key};
use crate::ring_state::InstalledRing;
use crate::storage::{Keyspace, Page, ScanRange};
use crate::sync;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::PageRequest;
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use dynamo::preference::MemberIndex;
use dynamo::token;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const PAGE_BYTES_MAX: usize = 4 << 20;
/// How long to wait for a member before also querying another one.
const HEDGE_DELAY: Duration = Duration::from_millis(200);

impl Coordinator {
    /// Returns one page of a partition, without the values that a flush has hidden.
    pub(crate) async fn scan(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
    ) -> Result<ScanPage, RequestError> {
        let mut page = self.with_timeout(self.scan_partition(partition, after, items_max)).await?;
        for (key, object) in &mut page.items {
            *object = self.parts.replica.without_flushed(key, std::mem::take(object));
        }
        Ok(page)
    }

    /// Reads one page of a partition from r replicas and merges the results, so that the page includes all previously
    /// acknowledged writes. If fewer replicas are reachable, it reads from those.
    async fn scan_partition(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
    ) -> Result<ScanPage, RequestError> {
        let installed = self.installed()?;
        let Some(placement) = installed.view.placement(partition) else {
            return Err(RequestError::Invalid(format!("there is no partition {partition}")));
        };
        self.catch_up_on_flushes(&installed).await;
        let list = &placement.preference;
        let needed = installed.view.ring().quorums.for_list(list.len()).0.max(1);
        let read =
            |member: MemberIndex| self.scan_replica(&installed, member, partition, after.clone(), items_max);
        let mut members = self.query_order(&installed, list).into_iter();
        let mut reads: FuturesUnordered<_> = members.by_ref().take(needed).map(read).collect();
        let (mut pages, mut failures) = (Vec::new(), Vec::new());
        let (started, mut hedge_at) = (Instant::now(), Instant::now() + HEDGE_DELAY);
        while pages.len() < needed && !reads.is_empty() {
            match timeout_at(hedge_at, reads.next()).await {
                Ok(Some(Ok(page))) => {
                    pages.push(page);
                    continue;
                }
                Ok(Some(Err(error))) => failures.push(error),
                Ok(None) => break,
                // A member that has not responded by now counts as unreachable.
                Err(_) if !pages.is_empty() && started.elapsed() >= self.parts.limits.replica_timeout * 3 => break,
                Err(_) => hedge_at += HEDGE_DELAY,
            }
            // Query the next member, either to replace a failed one or to hedge against a slow one.
            reads.extend(members.next().map(read));
        }
        if pages.is_empty() {
            return Err(RequestError::Unavailable { got: 0, need: 1, missing: failures.join(", ") });
        }
        merge_pages(pages, items_max).map_err(decode_error)
    }

    /// Returns the members of a list in query order: this node if it is a member, then the members that follow it, and finally
    /// the unreachable ones.
    fn query_order(&self, installed: &InstalledRing, list: &[MemberIndex]) -> Vec<MemberIndex> {
        let mut members = list.to_vec();
        members.rotate_left(list.iter().position(|member| installed.me == Some(*member)).unwrap_or(0));
        let is_up = |member: &MemberIndex| self.parts.peers.by_index(*member).is_some_and(|peer| peer.is_up());
        members.sort_by_key(|member| installed.me != Some(*member) && !is_up(member));
        members
    }

    /// Reads one page from one replica. The page contains storage keys. An error describes why the read failed.
    async fn scan_replica(
        &self,
        installed: &InstalledRing,
        member: MemberIndex,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
    ) -> Result<Page, String> {
        let count = installed.view.count();
        let (first, last) = (token::first_token(partition, count), token::last_token(partition, count));
        if installed.me == Some(member) {
            if after.is_none() {
                let stored = sync::wait_until_stored(&self.parts.replica, first, last).await;
                stored.map_err(|error| error.to_string())?;
            }
            let range = ScanRange { after, ..ScanRange::tokens(first.0, last.0) };
            let page = self.parts.replica.reader().scan(Keyspace::Data, range, items_max, PAGE_BYTES_MAX).await;
            return page.map_err(|error| error.to_string());
        }
        let request = PageRequest {
            cluster: uuid_bytes(self.parts.ring.cluster()),
            epoch: installed.view.epoch(),
            first_token: first.0,
            last_token: last.0,
            after: after.unwrap_or_default(),
            items_max: u32::try_from(items_max).unwrap_or(u32::MAX),
            bytes_max: u32::try_from(PAGE_BYTES_MAX).unwrap_or(u32::MAX),
            incarnation: Bytes::new(),
        };
        let page = sync::fetch_page(&self.parts.peers, member, request).await;
        let mut page = page.map_err(|error| error.to_string())?;
        for (key, _) in &mut page.items {
            *key = storage_key(installed.view.token(key), key);
        }
        Ok(page)
    }
}

/// Merges pages from several replicas. The result covers only the range that all of them cover, and has at most `items_max` keys.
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

    fn object(actor: u64, text: &'static str) -> Object {
        let value = Value { timestamp: Hlc(actor), expires_at_ms: None, payload: Payload::Bytes(text.into()) };
        Object::default().overwrite(Actor { incarnation: actor, birth: 1 }, value)
    }

    fn page_of(items: &[(u64, &'static str)], actor: u64, more: bool) -> Page {
        let item = |&(number, text): &(u64, &'static str)| {
            (storage_key(Token(number), format!("k{number}").as_bytes()), object(actor, text).encode())
        };
        Page { items: items.iter().map(item).collect(), more }
    }

    fn keys(page: &ScanPage) -> Vec<String> {
        page.items.iter().map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect()
    }

    #[test]
    fn merged_page_contains_the_keys_of_all_replicas() {
        let page = merge_pages(
            vec![page_of(&[(1, "a"), (3, "c")], 1, false), page_of(&[(2, "b"), (3, "d")], 2, false)],
            10,
        );
        let page = page.unwrap();
        assert_eq!(keys(&page), ["k1", "k2", "k3"]);
        assert_eq!(page.items[2].1, object(1, "c").merge(&object(2, "d")));
        assert_eq!(page.next, None);
    }

    #[test]
    fn merged_page_ends_with_the_shortest_incomplete_page() {
        let page = merge_pages(
            vec![page_of(&[(1, "a"), (5, "e")], 1, true), page_of(&[(2, "b"), (3, "c")], 2, true)],
            10,
        );
        let page = page.unwrap();
        assert_eq!(keys(&page), ["k1", "k2", "k3"]);
        assert_eq!(page.next, Some(storage_key(Token(3), b"k3")));
    }

    #[test]
    fn merged_page_respects_the_item_limit() {
        let page = merge_pages(
            vec![page_of(&[(1, "a"), (3, "c")], 1, false), page_of(&[(2, "b"), (4, "d")], 2, false)],
            2,
        );
        let page = page.unwrap();
        assert_eq!(keys(&page), ["k1", "k2"]);
        assert_eq!(page.next, Some(storage_key(Token(2), b"k2")));
    }
}
