//! Hashes the local items of the leaves that a pull requests, so that the peer can omit those items.

use super::span::Span;
use crate::replica::{Replica, token_and_key};
use crate::storage::{Engine, EngineError, Keyspace, ScanRange};
use annulus_proto::v1::ItemRange;
use bytes::{BufMut, Bytes, BytesMut};
use dynamo::anti_entropy::{item_hash, leaf_tokens};
use std::collections::VecDeque;
use std::ops::ControlFlow;

/// Bytes of local items that are read in one step.
const READ_BYTES_MAX: usize = 1 << 20;
/// Each item counts towards `READ_BYTES_MAX` with its own size plus this overhead.
const ITEM_OVERHEAD_BYTES: usize = 128;

/// Token ranges that have no hashes yet, each with whether it has any local items.
pub(super) struct UnreadLeaves(VecDeque<(ItemRange, bool)>);

impl UnreadLeaves {
    pub(super) fn new(leaves: &[Span], replica: &Replica) -> Self {
        let unread = |leaf: &Span| {
            let (first_token, last_token) = leaf_tokens(leaf.leaves.start);
            let placement_epoch = leaf.placement_epoch;
            (
                ItemRange { first_token, last_token, placement_epoch, hashes: Bytes::new() },
                leaf.checksum(replica) != 0,
            )
        };
        let mut ranges: Vec<_> = leaves.iter().map(unread).collect();
        // Starting a scan costs as much as reading several items, so adjacent leaves share one.
        ranges.dedup_by(|(next, next_has_items), (range, has_items)| {
            let continues = range.last_token.checked_add(1) == Some(next.first_token)
                && (range.placement_epoch, *has_items) == (next.placement_epoch, *next_has_items);
            if continues {
                range.last_token = next.last_token;
            }
            continues
        });
        Self(ranges.into())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the first ranges with their hashes, and the rest.
    pub(super) async fn read_next(self, replica: &Replica) -> Result<(Vec<ItemRange>, Self), EngineError> {
        replica.pacer.ready().await;
        if !self.0.iter().any(|(_, has_items)| *has_items) {
            return Ok((self.0.into_iter().map(|(range, _)| range).collect(), Self(VecDeque::new())));
        }
        replica.pacer.scan(replica.reader(), move |engine| self.read(engine)).await
    }

    fn read(mut self, engine: &dyn Engine) -> Result<(Vec<ItemRange>, Self), EngineError> {
        let mut ranges = Vec::new();
        let mut read_bytes = 0;
        while read_bytes < READ_BYTES_MAX
            && let Some((mut range, has_items)) = self.0.pop_front()
        {
            if has_items && let Some(rest) = add_hashes(engine, &mut range, &mut read_bytes)? {
                self.0.push_front((rest, true));
            }
            ranges.push(range);
        }
        Ok((ranges, self))
    }
}

/// Hashes the items in a range. Once `read_bytes` reaches its maximum, ends the range before the next token, and returns the rest.
fn add_hashes(
    engine: &dyn Engine,
    range: &mut ItemRange,
    read_bytes: &mut usize,
) -> Result<Option<ItemRange>, EngineError> {
    let mut hashes = BytesMut::new();
    let mut previous_token = range.first_token;
    let mut rest = None;
    let tokens = ScanRange::tokens(range.first_token, range.last_token);
    engine.visit(Keyspace::Data, &tokens, &mut |storage_key, object| {
        let token = token_and_key(storage_key).map_or(previous_token, |(token, _)| token.0);
        if *read_bytes >= READ_BYTES_MAX && token > previous_token {
            rest = Some(ItemRange { first_token: token, ..range.clone() });
            range.last_token = token - 1;
            return ControlFlow::Break(());
        }
        previous_token = token;
        *read_bytes += storage_key.len() + object.len() + ITEM_OVERHEAD_BYTES;
        hashes.put_u64_le(item_hash(storage_key, object));
        ControlFlow::Continue(())
    })?;
    range.hashes = hashes.freeze();
    Ok(rest)
}
