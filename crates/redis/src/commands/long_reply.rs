//! Builds a reply of very many elements in parts. Until it is encoded, a small element takes ten times its size in memory.

use crate::keyspace::{Recipient, Store};
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use crate::store::CommandStore;
use crate::types::collection::Direction;
use bytes::Bytes;
use std::ops::Range;

/// The number of elements in a part.
pub(super) const PART_ELEMENTS: u64 = 1 << 14;
/// The space that is reserved for the header, the first line of the reply, which has its type and its length.
const HEADER_BYTES_MAX: usize = 24;

/// An array, a set or a map, which arrives in parts of the same type.
pub(super) struct LongReply<'a> {
    store: &'a dyn CommandStore,
    protocol: Protocol,
    bytes_max: usize,
    /// Whether the reply may be built in parts. It may not if a script receives it.
    pub(super) may_divide: bool,
    /// The space for the header, followed by the encoded elements of all parts so far. Empty until the first part
    /// is added.
    encoded: Vec<u8>,
    length: u64,
    is_program: bool,
    /// Whether a part could not be read, because the program lacks its pages.
    lacks_pages: bool,
}

impl<'a> LongReply<'a> {
    pub(super) fn new(store: &Store<'a>) -> Self {
        let protocol = store.scope.protocol;
        let bytes_max = store.limits().connection_reply_bytes_max;
        let may_divide = store.scope.recipient == Recipient::Client;
        Self {
            store: store.inner,
            protocol,
            bytes_max,
            may_divide,
            encoded: Vec::new(),
            length: 0,
            is_program: store.is_program(),
            lacks_pages: false,
        }
    }

    /// Removes the indexes of the next part from `indexes`, and returns them. Returns `None` if the remaining
    /// indexes form the last part. With `Direction::Backward`, the next part has the highest indexes.
    pub(super) fn next_part(&self, indexes: &mut Range<u64>, direction: Direction) -> Option<Range<u64>> {
        (self.may_divide && indexes.end.saturating_sub(indexes.start) > PART_ELEMENTS).then(|| {
            let part;
            (part, *indexes) = match direction {
                Direction::Backward => {
                    (indexes.end - PART_ELEMENTS..indexes.end, indexes.start..indexes.end - PART_ELEMENTS)
                }
                Direction::Forward => {
                    (indexes.start..indexes.start + PART_ELEMENTS, indexes.start + PART_ELEMENTS..indexes.end)
                }
            };
            part
        })
    }

    /// Adds the result of reading a part that is not the last.
    ///
    /// A program that lacks pages continues with the next parts, so that it requests their pages together. Otherwise it would run
    /// again for each part, and encode all earlier parts each time.
    pub(super) fn push_read(&mut self, part: Result<Reply, CommandError>) -> Result<(), CommandError> {
        match part {
            Err(CommandError::MissingPages) if self.is_program => self.lacks_pages = true,
            Ok(_) if self.lacks_pages => self.store.release_pages(),
            part => _ = self.push(part?)?,
        }
        Ok(())
    }

    /// Adds a part that is not the last. Returns the byte that denotes its type.
    pub(super) fn push(&mut self, part: Reply) -> Result<u8, CommandError> {
        let too_large = CommandError::ReplyTooLarge { bytes_max: self.bytes_max };
        if self.encoded.len() + part.bytes() > self.bytes_max {
            return Err(too_large);
        }
        let encoded = part.encoded(self.protocol);
        // The reply has its own limit, so the part's pages need not count towards the data that a transaction may read.
        self.store.release_pages();
        let header = encoded.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
        self.length += header
            .iter()
            .filter(|byte| byte.is_ascii_digit())
            .fold(0, |all, digit| all * 10 + u64::from(digit - b'0'));
        self.encoded.resize(self.encoded.len().max(HEADER_BYTES_MAX), 0);
        self.encoded.extend_from_slice(&encoded[header.len()..]);
        header
            .first()
            .copied()
            .filter(|_| self.encoded.len() - HEADER_BYTES_MAX <= self.bytes_max)
            .ok_or(too_large)
    }

    /// Adds the last part, and returns the whole reply.
    pub(super) fn finish(mut self, last: Reply) -> Result<Reply, CommandError> {
        if self.lacks_pages {
            return Err(CommandError::MissingPages);
        }
        if self.encoded.is_empty() {
            return Ok(last);
        }
        let header = format!("{}{}\r\n", char::from(self.push(last)?), self.length);
        let start = HEADER_BYTES_MAX - header.len();
        self.encoded[start..HEADER_BYTES_MAX].copy_from_slice(header.as_bytes());
        self.encoded.shrink_to_fit();
        Ok(Reply::Encoded(Bytes::from(self.encoded).slice(start..)))
    }
}
