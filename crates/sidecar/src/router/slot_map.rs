//! The preferred replica of each hash slot, as `ANNULUS ROUTES` reports it.

use crate::pool::ConnectionPool;
use annulus_redis::protocol::encode_request;
use anyhow::Context;
use std::ops::RangeInclusive;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

/// Maximum size of the reply, which has at most one line for each hash slot.
const REPLY_BYTES_MAX: u64 = 4 << 20;

/// Ranges of hash slots in ascending order, each with the `host:port` of a node.
#[derive(Default)]
pub(super) struct SlotMap(Vec<(RangeInclusive<u16>, Arc<str>)>);

impl SlotMap {
    /// Requests the map from any node. It is empty if the node rejects the command.
    pub(super) async fn fetch(pool: &ConnectionPool) -> anyhow::Result<Self> {
        let mut node = pool.connect().await;
        node.stream.write_all(&encode_request(&["ANNULUS", "ROUTES"])).await?;
        node.stream.flush().await?;
        let mut reply = BufReader::new((&mut node.stream).take(REPLY_BYTES_MAX));
        let mut header = String::new();
        let mut text = String::new();
        reply.read_line(&mut header).await?;
        if let Some(error) = header.strip_prefix('-') {
            tracing::debug!(error = error.trim_end(), "cannot get the slot map, so reads are not routed");
        } else {
            let length: u32 = header.trim_start_matches('$').trim_end().parse()?;
            reply.take(u64::from(length) + "\r\n".len() as u64).read_to_string(&mut text).await?;
            text = text.strip_suffix("\r\n").context("the slot map is incomplete")?.to_owned();
        }
        pool.release(node).await;
        Self::parse(&text).context("the slot map is invalid")
    }

    fn parse(text: &str) -> Option<Self> {
        let range = |line: &str| {
            let mut words = line.split(' ');
            Some((words.next()?.parse().ok()?..=words.next()?.parse().ok()?, words.next()?.into()))
        };
        text.lines().map(range).collect::<Option<_>>().map(Self)
    }

    pub(super) fn address_of(&self, slot: u16) -> Option<&Arc<str>> {
        let (slots, address) = self.0.get(self.0.partition_point(|(slots, _)| *slots.end() < slot))?;
        slots.contains(&slot).then_some(address)
    }

    pub(super) fn contains(&self, address: &str) -> bool {
        self.0.iter().any(|(_, known)| **known == *address)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_maps_to_the_node_of_its_range() {
        let map = SlotMap::parse("0 9 a:1\n20 29 [::1]:2\n").unwrap();
        let addresses = [0, 9, 10, 20, 29, 30].map(|slot| map.address_of(slot).map_or("", |address| address));
        assert_eq!(addresses, ["a:1", "a:1", "", "[::1]:2", "[::1]:2", ""]);
        assert!(SlotMap::parse("").unwrap().is_empty() && SlotMap::parse("0 a:1").is_none());
    }
}
