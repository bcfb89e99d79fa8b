//! Loads the pages of a collection. Each page is checked against the hash in its parent, so it may come from any source.

use super::Collection;
use crate::collections::PageRef;
use crate::protocol::error::CommandError;
use crate::store::Consistency;
use dynamo::object::{Object, Payload};

/// Maximum number of pages to read in one batch.
const BATCH_PAGES_MAX: usize = 256;

impl Collection<'_> {
    /// Fetches pages from the nearest replica, unless they were read ahead. If a page is missing or has the wrong hash there, reads it
    /// from a quorum, without fallbacks or read leases.
    pub(super) async fn fetch(&mut self, tree: usize, mut pages: Vec<PageRef>) -> Result<(), CommandError> {
        if let Some(read_ahead) = self.store.read_ahead {
            pages.retain(|&page| {
                let object = read_ahead.take(&self.page_key(page.number));
                !object.is_some_and(|object| self.supply(tree, page, &object))
            });
        }
        let bytes_max = self.store.limits().connection_reply_bytes_max;
        let nearest = Consistency { read: Some(1), ..Consistency::default() };
        for consistency in [nearest, Consistency { strict: true, ..Consistency::default() }] {
            let mut not_found = Vec::new();
            for pages in pages.chunks(BATCH_PAGES_MAX) {
                let keys = pages.iter().map(|page| self.page_key(page.number)).collect();
                let objects = self.store.get_all(keys, consistency).await;
                for (&page, object) in pages.iter().zip(objects) {
                    let object = if consistency == nearest { object.unwrap_or_default() } else { object? };
                    let is_found = self.supply(tree, page, &object);
                    not_found.extend((!is_found).then_some(page));
                }
                if self.read_bytes > bytes_max {
                    return Err(CommandError::ReplyTooLarge { bytes_max });
                }
            }
            if not_found.is_empty() {
                return Ok(());
            }
            pages = not_found;
        }
        Err(CommandError::MissingPages)
    }

    /// Adds a page to a tree, if any of the object's concurrent values has the expected hash. Returns whether one has.
    fn supply(&mut self, tree: usize, page: PageRef, object: &Object) -> bool {
        self.read_bytes += object.encoded_len();
        object.siblings().any(|(_, value)| match &value.payload {
            Payload::Bytes(content) => self.trees[tree].supply(page, content.clone()),
            Payload::Tombstone => false,
        })
    }
}
