//! Copies the source's function libraries. Keyspace notifications do not report their changes, so they are polled.

use super::link::{Link, Reply, SourceError};
use super::source::Source;
use annulus_redis::dataset;
use annulus_redis::rdb::IfExists;
use annulus_redis::rdb::restore_libraries;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The state of copying the libraries.
#[derive(Default)]
pub struct Libraries {
    /// The source's libraries when they were last read. `None` until it has any, so that the cluster's own are left alone until then.
    read: Option<BTreeSet<Bytes>>,
    /// When the cluster was last known to be up to date.
    synchronized_at: Option<Instant>,
    /// Whether the cluster has yet to receive the libraries in `read`.
    is_write_pending: bool,
    /// The descriptions of the libraries that the cluster has rejected.
    rejected: Vec<String>,
    /// The descriptions of the libraries that cannot be read.
    unreadable: Vec<String>,
}

impl Libraries {
    /// Makes the next call of `synchronize` read the source.
    pub fn invalidate(&mut self) {
        self.synchronized_at = None;
    }

    /// Returns the descriptions of the skipped libraries.
    pub fn skipped(&self) -> Vec<String> {
        [&self.unreadable[..], &self.rejected].concat()
    }

    /// Replaces the cluster's libraries if the source's have changed. The inner error is a failure of the cluster.
    pub async fn synchronize(
        &mut self,
        source: &mut Source,
        store: &dyn KeyValue,
    ) -> Result<Result<(), String>, SourceError> {
        if self.synchronized_at.is_some_and(|at| at.elapsed() < POLL_INTERVAL) {
            return Ok(Ok(()));
        }
        let mut codes = BTreeSet::new();
        let mut unreadable = Vec::new();
        for link in source.links() {
            match read(link).await? {
                Ok(found) => codes.extend(found),
                Err(why) => unreadable.push(format!("function libraries: FUNCTION DUMP failed: {why}")),
            }
        }
        replace_and_log(&mut self.unreadable, unreadable);
        if self.read.as_ref().map_or(!codes.is_empty(), |read| *read != codes) {
            self.read = Some(codes);
            self.is_write_pending = true;
        }
        Ok(self.write(store).await)
    }

    async fn write(&mut self, store: &dyn KeyValue) -> Result<(), String> {
        if self.is_write_pending {
            let codes = Vec::from_iter(self.read.iter().flatten().cloned());
            dataset::remove_libraries(store).await?;
            let rejected = dataset::put_libraries(store, &codes, IfExists::Replace).await;
            replace_and_log(&mut self.rejected, rejected.map_err(|error| error.to_string())?);
        }
        self.is_write_pending = false;
        self.synchronized_at = Some(Instant::now());
        Ok(())
    }
}

fn replace_and_log(descriptions: &mut Vec<String>, new: Vec<String>) {
    if *descriptions != new {
        new.iter().for_each(|description| tracing::warn!("skipped {description}"));
        *descriptions = new;
    }
}

/// Returns the code of a server's libraries. The inner error means that the server has libraries, but does not return them.
async fn read(link: &mut Link) -> Result<Result<Vec<Bytes>, String>, SourceError> {
    let why = match request(link, &[b"FUNCTION", b"DUMP"]).await? {
        Ok(Reply::String(payload)) => return Ok(restore_libraries(&payload).map_err(|error| error.to_string())),
        Ok(_) => String::from("unexpected reply"),
        Err(why) => why,
    };
    // Servers before Redis 7 have neither the command nor this field.
    let info = request(link, &[b"INFO", b"memory"]).await?.map(|reply| reply.text()).unwrap_or_default();
    let count = info.lines().find_map(|line| line.strip_prefix("number_of_libraries:"));
    Ok(if count.is_some_and(|count| count != "0") { Err(why) } else { Ok(Vec::new()) })
}

/// Sends a request. The inner error means that the server does not know or does not allow the command.
async fn request(link: &mut Link, words: &[&[u8]]) -> Result<Result<Reply, String>, SourceError> {
    match link.request(words).await.map_err(SourceError::into_refusal) {
        Err(SourceError::Refused(why)) => Ok(Err(why)),
        reply => reply.map(Ok),
    }
}
