//! The storage of a JSON document: one value with its compact text. Any update parses and rewrites the whole text.

use crate::clients::memory::MemoryReservation;
use crate::json::{Budget, Json, JsonError};
use crate::keyspace::{ReadResult, Store, UNCOUNTED_BYTES_MAX};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::{Kind, packed};

/// A stored document.
pub(crate) struct Document<'a> {
    store: &'a Store<'a>,
    key: &'a Bytes,
    /// The JSON text, without whitespace.
    pub(crate) text: Bytes,
    pub(crate) expires_at_ms: Option<u64>,
}

impl<'a> Document<'a> {
    /// Reads the document at a key. Returns `None` if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Option<Self>, CommandError> {
        Self::from_read(store, key, &store.read(key).await?)
    }

    /// Returns the document at a key that has already been read.
    pub(crate) fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        found: &ReadResult,
    ) -> Result<Option<Self>, CommandError> {
        let visible = found.visible_as(Kind::Json)?;
        Ok(visible.map(|visible| Self {
            store,
            key,
            text: visible.packed(),
            expires_at_ms: visible.expires_at_ms,
        }))
    }

    /// Parses the document and passes it to `work`. The steps count towards both the command's budget and that of its transaction.
    pub(crate) fn with_root<'d, T>(
        &'d self,
        budget: &mut Budget,
        work: impl FnOnce(Json<'d>, &mut Budget) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let at_start = budget.spent();
        budget.spend_bytes(self.text.len())?;
        let after_parsing = budget.spent();
        self.store.spend_steps(after_parsing - at_start)?;
        let _reservation = reserve_for_parsing(self.store, std::slice::from_ref(&self.text))?;
        let result = work(Json::parse(&self.text)?, budget);
        self.store.spend_steps(budget.spent() - after_parsing)?;
        result
    }

    /// Lets `change` modify the document, and stores it if it differs. Must be called in a transaction.
    pub(crate) async fn edit<'d, T>(
        &'d self,
        change: impl FnOnce(&mut Json<'d>, &mut Budget) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (result, text) = self.with_root(&mut Budget::default(), |mut root, budget| {
            Ok((change(&mut root, budget)?, root.to_text(self.store.limits().value_bytes_max)?))
        })?;
        self.save(&text).await.map(|()| result)
    }

    /// Replaces the document's text, and preserves the expiry time. Must be called in a transaction.
    pub(crate) async fn save(&self, text: &str) -> Result<(), CommandError> {
        if text == self.text {
            Ok(())
        } else {
            write(self.store, self.key, text.as_bytes(), self.expires_at_ms).await
        }
    }
}

/// Reserves the memory for parsing these texts. A parsed text may take 16 times as much memory as the text itself.
pub(crate) fn reserve_for_parsing(
    store: &Store<'_>,
    texts: &[Bytes],
) -> Result<Option<MemoryReservation>, CommandError> {
    let length = texts.iter().map(Bytes::len).sum::<usize>();
    let node_bytes = size_of::<Json<'_>>();
    if length * node_bytes <= UNCOUNTED_BYTES_MAX {
        return Ok(None);
    }
    store.reserve(texts.iter().map(|text| Json::parsed_bytes(text)).sum())
}

/// Overwrites a key with a document, given as compact text.
pub(crate) async fn write(
    store: &Store<'_>,
    key: &Bytes,
    text: &[u8],
    expires_at_ms: Option<u64>,
) -> Result<(), CommandError> {
    Ok(store.write_value(key, packed(Kind::Json, text), expires_at_ms).await.map(drop)?)
}

impl From<JsonError> for CommandError {
    fn from(error: JsonError) -> Self {
        match error {
            JsonError::UnsupportedPath => Self::Unsupported {
                command: String::from("json path"),
                reason: "cannot contain functions, arithmetic or set operators",
            },
            error => Self::Other(format!("ERR {error}")),
        }
    }
}
