//! `Scan`: lists the keys of a partition that the caller may read.

use super::{Caller, Failure, GET, SCAN, Service, consistency};
use annulus_proto::v1::{ScanItem, ScanRequest, ScanResponse, Sibling};
use annulus_redis::database::Database;
use annulus_redis::siblings::Page;
use annulus_redis::store::RequestError;
use annulus_replication::replica::{split_storage_key, storage_key};
use bytes::Bytes;
use dynamo::object::{Object, Value};
use dynamo::token::Token;
use prost::Message;
use tonic::Code;

/// Number of keys in one page, if the request sets no limit.
const PAGE_ITEMS_DEFAULT: u32 = 1000;
/// Maximum number of keys in one page.
const PAGE_ITEMS_MAX: u32 = 10_000;
/// Maximum size of a page with several keys. By default, gRPC clients accept messages of up to 4 MiB.
const PAGE_BYTES_MAX: usize = 3 << 20;

impl Service {
    /// Returns a page of keys, omitting those that the caller may not read.
    pub(super) async fn scan(&self, caller: &Caller, request: ScanRequest) -> Result<ScanResponse, Failure> {
        caller.authorize(&[SCAN, Bytes::new()])?;
        let items_max = match request.items_max {
            0 => PAGE_ITEMS_DEFAULT,
            requested => requested.min(PAGE_ITEMS_MAX),
        };
        let readable_key = |stored: &Bytes| {
            let (database, key) = Database::decode_key(stored);
            (database == Database::default() && caller.authorize(&[GET, key.clone()]).is_ok()).then_some(key)
        };
        // Ignore an unreadable key in the cursor. Otherwise the caller could find the name of such a key by bisection.
        let after = match split_storage_key(&request.after) {
            Some((token, key)) if readable_key(&key).is_none() => Some(storage_key(token, &[])),
            _ => (!request.after.is_empty()).then_some(request.after),
        };
        let ring = self.store.ring().ok_or_else(|| Failure::of_read(&RequestError::NoRing))?;
        let page =
            self.store.scan(request.partition, after, items_max as usize, consistency(request.quorum)?).await;
        let page = page.map_err(|error| Failure::of_read(&error))?;
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut last_listed = None::<&Bytes>;
        for (stored, object) in &page.items {
            let Some(key) = readable_key(stored).filter(|_| object.is_live_at(self.store.now_ms())) else {
                continue;
            };
            let item = ScanItem { siblings: self.scanned_siblings(&key, object, request.keys_only).await?, key };
            bytes += item.encoded_len();
            if let Some(last) = last_listed.filter(|_| bytes > PAGE_BYTES_MAX) {
                return Ok(ScanResponse { items, next: storage_key(ring.token(last), last) });
            }
            items.push(item);
            last_listed = Some(stored);
        }
        // The cursor contains the last key that was scanned. If the caller may not see that key, resume at the next token instead.
        let next = match page.next.as_ref().and_then(split_storage_key) {
            Some((token, key)) if readable_key(&key).is_none() => {
                token.0.checked_add(1).map(|next| storage_key(Token(next), &[]))
            }
            _ => page.next,
        };
        Ok(ScanResponse { items, next: next.unwrap_or_default() })
    }

    /// Returns no siblings for a collection, or if they are too large for a response.
    async fn scanned_siblings(
        &self,
        key: &Bytes,
        object: &Object,
        keys_only: bool,
    ) -> Result<Vec<Sibling>, Failure> {
        let now_ms = self.store.now_ms();
        if object.is_collection(now_ms) {
            return Ok(Vec::new());
        }
        let values = Page::default().of(&object.clone().into(), now_ms).values;
        if keys_only {
            let without_value = |value: &Value| super::to_sibling(value, Bytes::new());
            return Ok(values.iter().map(without_value).collect());
        }
        match self.load(key, &values).await {
            Err(Failure { code: Code::FailedPrecondition | Code::OutOfRange, .. }) => Ok(Vec::new()),
            siblings => siblings,
        }
    }
}
