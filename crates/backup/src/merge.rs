//! Merges the exports of the same hash slots from several replicas, key by key.
//!
//! An *export* is a replica's snapshot of some slots, sorted by token and then by key. It is fetched in *pages*, each a list of keys
//! with their encoded objects.

use crate::cluster::Pages;
use crate::rate_limiter::RateLimiter;
use annulus_redis::dataset::without_flushed;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::RingView;
use dynamo::token::Token;
use std::sync::Arc;
use std::vec::IntoIter;

/// The merged exports of some hash slots from several replicas.
pub(crate) struct MergedExports {
    view: Arc<RingView>,
    exports: Vec<Export>,
    limiter: Arc<RateLimiter>,
    /// The flush times that are applied to the merged objects.
    flushed_until: Vec<u64>,
}

/// The export of one replica.
struct Export {
    pages: Box<dyn Pages>,
    /// The rest of the current page.
    items: IntoIter<(Bytes, Bytes)>,
    /// The next item: its token, key and object.
    next: Option<(Token, Bytes, Bytes)>,
}

impl MergedExports {
    /// `sources` has one element for each replica, from which its export is fetched.
    pub(crate) fn new(view: Arc<RingView>, sources: Vec<Box<dyn Pages>>, limiter: Arc<RateLimiter>) -> Self {
        let export = |pages| Export { pages, items: Vec::new().into_iter(), next: None };
        Self { view, exports: sources.into_iter().map(export).collect(), limiter, flushed_until: Vec::new() }
    }

    /// Makes the merge remove the values that these flushes hide, as a read does. The replicas' own filtering is
    /// not enough. A replica applies only the flushes that it knows, and omits an object only if the object has no
    /// value from after the flush.
    pub(crate) fn without_flushed(self, flushed_until: Vec<u64>) -> Self {
        Self { flushed_until, ..self }
    }

    /// Returns the next key and the merge of its objects from all replicas, or `None` at the end. The key is in its stored form, which
    /// also encodes its Redis database.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, Object)>, String> {
        for export in &mut self.exports {
            export.advance(&self.view, &self.limiter).await?;
        }
        let position = |export: &Export| export.next.as_ref().map(|(token, key, _)| (*token, key.clone()));
        let Some((token, key)) = self.exports.iter().filter_map(position).min() else { return Ok(None) };
        let mut distinct_objects: Vec<Bytes> = Vec::with_capacity(self.exports.len());
        for export in &mut self.exports {
            if let Some((_, _, object)) = export.next.take_if(|next| next.0 == token && next.1 == key)
                && !distinct_objects.contains(&object)
            {
                distinct_objects.push(object);
            }
        }
        let mut merged: Option<Object> = None;
        for object in distinct_objects {
            let object =
                Object::decode(object).map_err(|error| format!("the object of a key is corrupt: {error}"))?;
            merged = Some(merged.map_or_else(|| object.clone(), |merged| merged.merge(&object)));
        }
        let unflushed = merged.map(|merged| without_flushed(&self.flushed_until, &key, merged));
        Ok(unflushed.map(|object| (key, object)))
    }

    /// Fetches `keys` again, so that `next` returns them. Call it only after `next` has returned `None`.
    pub(crate) async fn refetch(&mut self, mut keys: Vec<Bytes>) -> Result<(), String> {
        keys.sort_by_cached_key(|key| (self.view.token(key), key.clone()));
        for export in &mut self.exports {
            let found = export.pages.get(keys.clone()).await?;
            export.set_page(found, &self.limiter).await;
        }
        Ok(())
    }
}

impl Export {
    /// Loads the next item, and fetches a page if necessary.
    async fn advance(&mut self, view: &RingView, limiter: &RateLimiter) -> Result<(), String> {
        while self.next.is_none() {
            if let Some((key, object)) = self.items.next() {
                self.next = Some((view.token(&key), key, object));
                return Ok(());
            }
            let Some(page) = self.pages.next_page().await? else { return Ok(()) };
            self.set_page(page, limiter).await;
        }
        Ok(())
    }

    /// Makes `items` the current page, after waiting until the rate limit allows for their size.
    async fn set_page(&mut self, items: Vec<(Bytes, Bytes)>, limiter: &RateLimiter) {
        limiter.take(items.iter().map(|(key, object)| (key.len() + object.len()) as u64).sum()).await;
        self.items = items.into_iter();
    }
}
