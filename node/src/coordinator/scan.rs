//! Scans the keys of a partition, and counts the keys of the cluster.

use super::get::undecodable;
use super::{Coordinator, RequestError, ScanPage};
use crate::peers::PeerError;
use crate::replica::{ReplicaError, slot_token, split_storage_key, storage_key};
use crate::ring_state::Installed;
use crate::storage::{Page, ScanRange, Space};
use crate::sync;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Describe, NodeFigures, PageRequest, reply, request::Operation};
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use dynamo::preference::MemberIndex;
use dynamo::token;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

const PAGE_BYTES_MAX: usize = 4 << 20;
/// How long to wait for a member before also querying another one.
const LOOK_PAUSE: Duration = Duration::from_millis(200);

impl Coordinator {
    /// Reads one page of a partition from r replicas and merges the results, so that the page includes all previously
    /// acknowledged writes. If fewer replicas are reachable, it reads from those.
    pub(super) async fn scan_partition(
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
        let wanted = installed.view.ring().quorums.of_list(list.len()).0.max(1);
        let read =
            |member: MemberIndex| self.scan_replica(&installed, member, partition, after.clone(), items_max);
        let mut members = self.nearest_first(&installed, list).into_iter();
        let mut reads: FuturesUnordered<_> = members.by_ref().take(wanted).map(read).collect();
        let (mut pages, mut failures) = (Vec::new(), Vec::new());
        let (began, mut look) = (Instant::now(), Instant::now() + LOOK_PAUSE);
        while pages.len() < wanted && !reads.is_empty() {
            match timeout_at(look, reads.next()).await {
                Ok(Some(Ok(page))) => {
                    pages.push(page);
                    continue;
                }
                Ok(Some(Err(error))) => failures.push(error),
                Ok(None) => break,
                // A member that has not responded by now counts as unreachable.
                Err(_) if !pages.is_empty() && began.elapsed() >= self.parts.limits.replica_timeout * 3 => break,
                Err(_) => look += LOOK_PAUSE,
            }
            // Query the next member, either to replace a failed one or to hedge against a slow one.
            reads.extend(members.next().map(read));
        }
        if pages.is_empty() {
            return Err(RequestError::Unavailable { got: 0, need: 1, missing: failures.join(", ") });
        }
        merged(pages, items_max).map_err(undecodable)
    }

    /// Returns the members of a list in query order: this node if it is a member, then the members that follow it, and finally
    /// the unreachable ones.
    fn nearest_first(&self, installed: &Installed, list: &[MemberIndex]) -> Vec<MemberIndex> {
        let mut members = list.to_vec();
        members.rotate_left(list.iter().position(|member| installed.me == Some(*member)).unwrap_or(0));
        let is_up = |member: &MemberIndex| self.parts.peers.by_index(*member).is_some_and(|peer| peer.is_up());
        members.sort_by_key(|member| installed.me != Some(*member) && !is_up(member));
        members
    }

    /// Reads one page from one replica. The page contains storage keys. An error describes why the read failed.
    async fn scan_replica(
        &self,
        installed: &Installed,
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
            let page = self.parts.replica.reader().scan(Space::Data, range, items_max, PAGE_BYTES_MAX).await;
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

    /// Sums the key counts from the owners of all partitions. If an owner does not respond, the next replica counts its
    /// partitions.
    pub(super) async fn count_keys(&self) -> Result<u64, RequestError> {
        let installed = &self.installed()?;
        let (mut away, mut missing) = (BTreeSet::new(), Vec::new());
        loop {
            let placements = &installed.view.ring().partitions;
            let counting: Option<BTreeSet<MemberIndex>> =
                placements.iter().map(|placement| counts(&placement.preference, &away)).collect();
            let Some(counting) = counting else {
                return Err(RequestError::Unavailable { got: 0, need: 1, missing: missing.join(", ") });
            };
            let counted = counting.into_iter().map(|member| {
                let away = &away;
                async move { (member, self.keys_at(installed, member, away).await) }
            });
            let (mut sum, known) = (0, away.len());
            for (member, keys) in join_all(counted).await {
                match keys {
                    Ok(keys) => sum += keys,
                    Err(why) => {
                        missing.push(format!("{} ({why})", installed.name(member)));
                        away.insert(member);
                    }
                }
            }
            if away.len() == known {
                return Ok(sum);
            }
        }
    }

    /// Returns a member's key count, given that the members in `away` are down. An error describes why there is no count.
    async fn keys_at(
        &self,
        installed: &Installed,
        member: MemberIndex,
        away: &BTreeSet<MemberIndex>,
    ) -> Result<u64, String> {
        if installed.me == Some(member) {
            return self.count_own_keys(away).await.map_err(|error| error.to_string());
        }
        let peer = self.parts.peers.by_index(member).filter(|peer| peer.is_up()).ok_or("it is unreachable")?;
        let describe = Describe { away: away.iter().map(|member| member.0.into()).collect() };
        let answer = peer.request(Bytes::new(), 0, Operation::Describe(describe));
        let answer = timeout(self.parts.limits.replica_timeout, answer).await.map_err(|late| late.to_string())?;
        match answer.map_err(|error| error.to_string())? {
            reply::Result::Figures(NodeFigures { keys_without_away: Some(keys), .. }) => Ok(keys),
            reply::Result::Figures(figures) if away.is_empty() => Ok(figures.keys),
            reply::Result::Figures(_) => Err(String::from("its version cannot count keys for unreachable nodes")),
            _ => Err(PeerError::Protocol.to_string()),
        }
    }

    /// Returns the number of live keys of database 0 in the partitions that this node owns, including flushed keys that are not
    /// yet removed.
    #[must_use]
    pub fn keys_owned(&self) -> u64 {
        let Some(installed) = self.parts.ring.load() else { return 0 };
        let partitions = counted_by_this_node(&installed, &BTreeSet::new());
        let sum = self.parts.replica.counters().sum(installed.view.count(), |at| partitions.contains(&at));
        sum.live.saturating_sub(sum.elsewhere)
    }

    /// Counts the client-visible keys of database 0 in the partitions for which this node is the first replica that is not in
    /// `away`.
    pub(super) async fn count_own_keys(&self, away: &BTreeSet<MemberIndex>) -> Result<u64, ReplicaError> {
        let Some(installed) = self.parts.ring.load() else { return Ok(0) };
        self.catch_up_on_flushes(&installed).await;
        let partitions = counted_by_this_node(&installed, away);
        let count = installed.view.count();
        let slots = partitions.iter().flat_map(|&partition| token::slots(partition, count));
        let shown = self.parts.replica.count_shown(slots).await?;
        let is_counted = |slot| partitions.contains(&token::partition(slot_token(slot), count));
        Ok(shown.saturating_sub(self.parts.collector.expired_keys(is_counted)))
    }
}

fn counted_by_this_node(installed: &Installed, away: &BTreeSet<MemberIndex>) -> BTreeSet<u32> {
    let is_counted = |partition: &u32| {
        let placement = installed.view.placement(*partition);
        installed.me.is_some()
            && placement.and_then(|placement| counts(&placement.preference, away)) == installed.me
    };
    (0..installed.view.count().get()).filter(is_counted).collect()
}

/// Returns the member of a list that counts the keys of its partition.
fn counts(list: &[MemberIndex], away: &BTreeSet<MemberIndex>) -> Option<MemberIndex> {
    list.iter().copied().find(|member| !away.contains(member))
}

/// Merges pages from several replicas. The result covers only the range that all of them cover, and has at most `items_max` keys.
fn merged(pages: Vec<Page>, items_max: usize) -> Result<ScanPage, CodecError> {
    let ends = pages.iter().filter(|page| page.more).filter_map(|page| page.items.last());
    let mut reach = ends.map(|(key, _)| key.clone()).min();
    let mut objects: BTreeMap<Bytes, Object> = BTreeMap::new();
    for (key, object) in pages.into_iter().flat_map(|page| page.items) {
        if reach.as_ref().is_some_and(|reach| key > *reach) {
            continue;
        }
        let object = Object::decode(object)?;
        match objects.entry(key) {
            Entry::Vacant(place) => drop(place.insert(object)),
            Entry::Occupied(mut place) => {
                let merged = place.get().merge(&object);
                place.insert(merged);
            }
        }
    }
    if objects.len() > items_max {
        reach = objects.keys().nth(items_max.saturating_sub(1)).cloned();
    }
    let items = objects.into_iter().take(items_max);
    let items = items.filter_map(|(key, object)| Some((split_storage_key(&key)?.1, object))).collect();
    Ok(ScanPage { items, next: reach })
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

    fn part(items: &[(u64, &'static str)], actor: u64, more: bool) -> Page {
        let item = |&(at, text): &(u64, &'static str)| {
            (storage_key(Token(at), format!("k{at}").as_bytes()), object(actor, text).encode())
        };
        Page { items: items.iter().map(item).collect(), more }
    }

    fn keys(page: &ScanPage) -> Vec<String> {
        page.items.iter().map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect()
    }

    #[test]
    fn merged_page_contains_the_keys_of_all_replicas() {
        let page = merged(vec![part(&[(1, "a"), (3, "c")], 1, false), part(&[(2, "b"), (3, "d")], 2, false)], 10);
        let page = page.unwrap();
        assert_eq!(keys(&page), ["k1", "k2", "k3"]);
        assert_eq!(page.items[2].1, object(1, "c").merge(&object(2, "d")));
        assert_eq!(page.next, None);
    }

    #[test]
    fn merged_page_ends_with_the_shortest_incomplete_page() {
        let page = merged(vec![part(&[(1, "a"), (5, "e")], 1, true), part(&[(2, "b"), (3, "c")], 2, true)], 10);
        let page = page.unwrap();
        assert_eq!(keys(&page), ["k1", "k2", "k3"]);
        assert_eq!(page.next, Some(storage_key(Token(3), b"k3")));
    }

    #[test]
    fn merged_page_respects_the_item_limit() {
        let page = merged(vec![part(&[(1, "a"), (3, "c")], 1, false), part(&[(2, "b"), (4, "d")], 2, false)], 2);
        let page = page.unwrap();
        assert_eq!(keys(&page), ["k1", "k2"]);
        assert_eq!(page.next, Some(storage_key(Token(2), b"k2")));
    }
}
