//! Presents the ring as a Redis Cluster: which members serve which hash slots.
//!
//! Each partition of the ring is a range of hash slots. Its first reachable replica is presented as the master.

use crate::protocol::reply::{Protocol, Reply};
use crate::store::Overview;
use bytes::Bytes;
use dynamo::preference::{MemberIndex, Members};
use dynamo::ranking::Ranking;
use dynamo::ring::{Member, RingView};
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use uuid::Uuid;

/// Caches the reply to `CLUSTER SLOTS`, because clients request it on every connect.
#[derive(Debug, Default)]
pub(crate) struct SlotsCache {
    cached: Mutex<Option<(Inputs, Bytes)>>,
}

/// What a reply was built from: the ring's epoch, the names of the unreachable members, and the ranking.
type Inputs = (u64, Vec<String>, Ranking);

impl SlotsCache {
    /// Returns the encoded reply.
    pub(crate) fn get(&self, view: &RingView, overview: &Overview) -> Bytes {
        let inputs = (view.epoch(), overview.unreachable.clone(), overview.ranking.clone());
        let mut cached = self.cached.lock();
        cached.take_if(|(cached, _)| *cached != inputs);
        let encode = || slots_reply(view, slot_ranges(view, overview)).encoded(Protocol::default());
        let (_, reply) = cached.get_or_insert_with(|| (inputs, encode()));
        reply.clone()
    }
}

/// A range of hash slots and the members that serve it, the master first.
pub(crate) struct SlotRange {
    pub(crate) first: u32,
    pub(crate) last: u32,
    pub(crate) members: Members,
}

/// Returns the slot ranges, each with its reachable replicas by rank, or with all its replicas if none is reachable.
pub(crate) fn slot_ranges(view: &RingView, overview: &Overview) -> Vec<SlotRange> {
    let partition_count = view.count().get();
    let slots_per_partition = u32::from(SLOTS) / partition_count;
    let reachable = |index: &MemberIndex| {
        view.member(*index).is_some_and(|member| !overview.unreachable.contains(&member.name))
    };
    let mut ranges: Vec<SlotRange> = Vec::new();
    for (partition, placement) in (0..).zip(&view.ring().partitions) {
        let mut members = overview.ranking.order(&placement.preference);
        members.retain(|member| reachable(member));
        if members.is_empty() {
            members.extend(&placement.preference);
        }
        let first = partition * slots_per_partition;
        let last = (partition + 1) * slots_per_partition - 1;
        match ranges.last_mut().filter(|range| range.members == members) {
            Some(range) => range.last = last,
            None => ranges.push(SlotRange { first, last, members }),
        }
    }
    ranges
}

/// Returns a reply to `CLUSTER SLOTS` that lists only the master of each range.
pub(crate) fn slots_reply_without_replicas(view: &RingView, overview: &Overview) -> Reply {
    let mut ranges = slot_ranges(view, overview);
    ranges.iter_mut().for_each(|range| range.members.truncate(1));
    slots_reply(view, ranges)
}

fn slots_reply(view: &RingView, ranges: Vec<SlotRange>) -> Reply {
    let node = |member: &Member| {
        let (host, port) = host_and_port(&member.client_address);
        let host = Reply::Text(host.to_owned());
        let id = Reply::Text(node_id(member.incarnation));
        let no_metadata = Reply::Array(Vec::new());
        Reply::Array(vec![host, Reply::Integer(port.into()), id, no_metadata])
    };
    let range = |range: SlotRange| {
        let bounds = [range.first, range.last].map(|slot| Reply::Integer(slot.into()));
        let members = range.members.iter().filter_map(|&index| view.member(index));
        Reply::Array(bounds.into_iter().chain(members.map(node)).collect())
    };
    Reply::Array(ranges.into_iter().map(range).collect())
}

/// Returns a member's Redis node ID. It is the incarnation, padded from 32 to 40 hexadecimal digits.
pub(crate) fn node_id(incarnation: Uuid) -> String {
    format!("{}00000000", incarnation.simple())
}

/// Splits an address into its host, without IPv6 brackets, and its port. The port is 0 if it is missing.
pub(crate) fn host_and_port(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    (host, port.parse().unwrap_or(0))
}
