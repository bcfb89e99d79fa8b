//! Merges the exports of the same hash slots from several replicas, key by key, in ring order.

use crate::cluster::Pages;
use crate::pace::Pace;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::RingView;
use dynamo::token::Token;
use std::sync::Arc;
use std::vec::IntoIter;

/// The merged exports of some hash slots from several replicas.
pub(crate) struct Merged {
    view: Arc<RingView>,
    parts: Vec<Part>,
    pace: Arc<Pace>,
}

/// The export of one replica.
struct Part {
    pages: Box<dyn Pages>,
    items: IntoIter<(Bytes, Bytes)>,
    /// The next item: its token, key and object.
    next: Option<(Token, Bytes, Bytes)>,
}

impl Merged {
    /// `pages` has one export of the same slots from each replica.
    pub(crate) fn new(view: Arc<RingView>, pages: Vec<Box<dyn Pages>>, pace: Arc<Pace>) -> Self {
        let part = |pages| Part { pages, items: Vec::new().into_iter(), next: None };
        Self { view, parts: pages.into_iter().map(part).collect(), pace }
    }

    /// Returns the next stored key and its merged object, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, Object)>, String> {
        for part in &mut self.parts {
            part.fill(&self.view, &self.pace).await?;
        }
        let place = |part: &Part| part.next.as_ref().map(|(token, key, _)| (*token, key.clone()));
        let Some((token, key)) = self.parts.iter().filter_map(place).min() else { return Ok(None) };
        let mut found: Vec<Bytes> = Vec::with_capacity(self.parts.len());
        for part in &mut self.parts {
            if let Some((_, _, object)) = part.next.take_if(|next| next.0 == token && next.1 == key)
                && !found.contains(&object)
            {
                found.push(object);
            }
        }
        let mut merged: Option<Object> = None;
        for object in found {
            let object =
                Object::decode(object).map_err(|error| format!("the object of a key is corrupt: {error}"))?;
            merged = Some(merged.map_or_else(|| object.clone(), |merged| merged.merge(&object)));
        }
        Ok(merged.map(|merged| (key, merged)))
    }

    /// Fetches `keys` again, so that `next` returns them. Call it only after `next` has returned `None`.
    pub(crate) async fn again(&mut self, mut keys: Vec<Bytes>) -> Result<(), String> {
        keys.sort_by_cached_key(|key| (self.view.token(key), key.clone()));
        for part in &mut self.parts {
            let found = part.pages.get(keys.clone()).await?;
            part.take(found, &self.pace).await;
        }
        Ok(())
    }
}

impl Part {
    /// Loads the next item, and fetches a page if necessary.
    async fn fill(&mut self, view: &RingView, pace: &Pace) -> Result<(), String> {
        while self.next.is_none() {
            if let Some((key, object)) = self.items.next() {
                self.next = Some((view.token(&key), key, object));
                return Ok(());
            }
            let Some(page) = self.pages.next_page().await? else { return Ok(()) };
            self.take(page, pace).await;
        }
        Ok(())
    }

    async fn take(&mut self, items: Vec<(Bytes, Bytes)>, pace: &Pace) {
        pace.take(items.iter().map(|(key, object)| (key.len() + object.len()) as u64).sum()).await;
        self.items = items.into_iter();
    }
}
