//! What a Redis Cluster says about its hash slots: the reply to `CLUSTER SLOTS`, and redirections.

use super::config::Address;
use super::link::Reply;
use dynamo::token::{SLOTS, slot};
use std::ops::RangeInclusive;
use std::sync::LazyLock;

/// For each hash slot, the name of a key in it that applications do not use.
static PROBE_KEYS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut keys = vec![String::new(); usize::from(SLOTS)];
    let mut missing = keys.len();
    let mut number = 0_u32;
    while missing > 0 {
        let tag = number.to_string();
        let key = &mut keys[usize::from(slot(tag.as_bytes()))];
        if key.is_empty() {
            *key = format!("annulus:probe:{{{tag}}}");
            missing -= 1;
        }
        number += 1;
    }
    keys
});

/// An element of the reply to `CLUSTER SLOTS`.
#[derive(Debug, PartialEq, Eq)]
pub struct SlotRange {
    pub slots: RangeInclusive<u16>,
    pub primary: ClusterNode,
    pub replicas: Vec<ClusterNode>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct ClusterNode {
    pub address: Address,
    pub id: Option<String>,
}

/// An error reply that names the server to ask instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    pub kind: RedirectKind,
    pub slot: u16,
    pub address: Address,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RedirectKind {
    /// The other server owns the slot.
    Moved,
    /// The slot is moving to the other server, which has all of the slot's keys that the owner lacks. Each request
    /// to that server must be preceded by `ASKING`.
    Ask,
}

/// Returns the name of a key in `slot` that does not exist. The owner of a moving slot redirects every request for such a key.
pub fn probe_key(slot: u16) -> &'static [u8] {
    PROBE_KEYS[usize::from(slot)].as_bytes()
}

impl SlotRange {
    /// Parses an element of the reply from the server at `queried`.
    pub fn parse(range: Reply, queried: &Address) -> Option<Self> {
        let range = range.elements();
        let [Reply::Number(first), Reply::Number(last), primary, replicas @ ..] = &range[..] else { return None };
        let number = |slot: i64| u16::try_from(slot).ok().filter(|slot| *slot < SLOTS);
        Some(Self {
            slots: number(*first)?..=number(*last)?,
            primary: ClusterNode::parse(primary, queried)?,
            replicas: replicas.iter().filter_map(|replica| ClusterNode::parse(replica, queried)).collect(),
        })
    }
}

impl ClusterNode {
    fn parse(node: &Reply, queried: &Address) -> Option<Self> {
        let Reply::Array(fields) = node else { return None };
        let [host, Reply::Number(port), rest @ ..] = &fields[..] else { return None };
        let address = resolve(&host.text(), u16::try_from(*port).ok()?, queried);
        Some(Self { address, id: rest.first().map(Reply::text).filter(|id| !id.is_empty()) })
    }
}

impl Redirect {
    /// Parses a reply from the server at `queried`, such as `-ASK 3999 10.0.0.7:6379`.
    pub fn parse(reply: &Reply, queried: &Address) -> Option<Self> {
        let Reply::Error(error) = reply else { return None };
        let mut words = error.split(' ');
        let kind = match words.next()? {
            "MOVED" => RedirectKind::Moved,
            "ASK" => RedirectKind::Ask,
            _ => return None,
        };
        let slot = words.next()?.parse().ok().filter(|slot| *slot < SLOTS)?;
        let (host, port) = words.next()?.rsplit_once(':')?;
        Some(Self { kind, slot, address: resolve(host, port.parse().ok()?, queried) })
    }
}

/// Returns an address that a server has named. If the host is empty or `?`, it is the host that was queried.
fn resolve(host: &str, port: u16, queried: &Address) -> Address {
    let host = if host.is_empty() || host == "?" { &queried.host } else { host };
    Address { host: host.to_owned(), port }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn queried() -> Address {
        Address { host: String::from("old"), port: 6379 }
    }

    #[test]
    fn the_primary_of_a_range_of_slots_is_found() {
        let range = |host: &'static str| {
            let primary = vec![Reply::String(Bytes::from_static(host.as_bytes())), Reply::Number(7001)];
            Reply::Array(vec![
                Reply::Number(0),
                Reply::Number(99),
                Reply::Array(primary),
                Reply::Array(Vec::new()),
            ])
        };
        for (host, expected) in [("10.0.0.7", "10.0.0.7:7001"), ("", "old:7001"), ("?", "old:7001")] {
            let found = SlotRange::parse(range(host), &queried())
                .map(|range| (range.slots, range.primary.address.to_string()));
            assert_eq!(found, Some((0..=99, expected.to_owned())));
        }
        assert_eq!(SlotRange::parse(Reply::Null, &queried()), None);
    }

    #[test]
    fn redirection_names_a_slot_and_a_server() {
        let parse = |error: &str| {
            let redirect = Redirect::parse(&Reply::Error(error.to_owned()), &queried())?;
            Some(format!("{:?} {} {}", redirect.kind, redirect.slot, redirect.address.host))
        };
        assert_eq!(parse("ASK 7 10.0.0.7:7001").as_deref(), Some("Ask 7 10.0.0.7"));
        assert_eq!(parse("MOVED 7 :7001").as_deref(), Some("Moved 7 old"));
        assert_eq!(parse("MOVED 7 fd00::1:7001").as_deref(), Some("Moved 7 fd00::1"));
        for error in ["MOVED 16384 old:7001", "ASK 7", "CLUSTERDOWN The cluster is down"] {
            assert_eq!(parse(error), None, "{error}");
        }
    }

    #[test]
    fn every_slot_has_a_probe_key() {
        assert!((0..SLOTS).all(|number| slot(probe_key(number)) == number));
    }
}
