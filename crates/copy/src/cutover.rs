//! How an administrator requests the *cutover*, the end of a migration: with a key, a Pub/Sub message, or a signal.
//!
//! The key and the message pass through the source. They therefore reach a replica only after all earlier writes, and never reach a
//! former primary that has been cut off. The message arrives in the replication stream of a standalone server. Any other server
//! needs a subscription, which recent versions of Redis refuse at `maxmemory`. Only the signal remains for such a source.

use super::identity::Endpoint;
use super::link::{Link, SourceError};
use annulus_redis::dataset::Key;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// While this key exists in database 0, the migration finishes as soon as all other keys are in sync. This key is never copied.
pub const CUTOVER_KEY: &str = "annulus:switch";
/// The migration's Pub/Sub channel on the source.
pub const CHANNEL: &str = "annulus:copy";
/// The message that requests the cutover. A source accepts it even while it refuses writes.
pub const CUTOVER_MESSAGE: &str = "switch";

/// Delay before subscribing again after a connection has failed.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Delay before subscribing again after a refusal. The administrator may grant the permission, or free memory.
const REFUSAL_DELAY: Duration = Duration::from_secs(30);

/// Whether the cutover has been requested without the key. Clones share this state, which outlives connections to the source.
#[derive(Clone, Default)]
pub struct CutoverRequest(Arc<AtomicBool>);

/// Waits for the cutover message on one server, until it is dropped. A failure does not affect the migration, because there
/// are other ways to request the cutover.
pub struct Listener {
    is_subscribed: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

pub fn cutover_key() -> Key {
    Key { database: 0, name: Bytes::from_static(CUTOVER_KEY.as_bytes()) }
}

impl CutoverRequest {
    /// Requests the cutover.
    pub fn set(&self) {
        self.0.store(true, Relaxed);
    }

    /// Requests the cutover if `words` are the cutover message, as a replicated command or as a subscriber receives it.
    pub(crate) fn observe(&self, words: &[Bytes]) {
        if let [kind, channel, text] = words
            && (kind.eq_ignore_ascii_case(b"publish") || kind == "message")
            && channel == CHANNEL
            && text == CUTOVER_MESSAGE
        {
            self.set();
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl Listener {
    /// Returns after the first attempt to subscribe.
    pub async fn start(endpoint: Endpoint, request: CutoverRequest) -> Self {
        let mut subscription = subscribe(&endpoint).await;
        if let Err(why) = &subscription {
            tracing::info!(server = %endpoint.address, %why, "cannot subscribe, so PUBLISH does not request the cutover");
        }
        let is_subscribed = Arc::new(AtomicBool::new(subscription.is_ok()));
        let task_is_subscribed = is_subscribed.clone();
        let task = tokio::spawn(async move {
            loop {
                let delay = match subscription {
                    Ok(link) => {
                        task_is_subscribed.store(true, Relaxed);
                        link.receive_messages(|words, _| request.observe(&words)).await;
                        task_is_subscribed.store(false, Relaxed);
                        RECONNECT_DELAY
                    }
                    Err(SourceError::Transient(_)) => RECONNECT_DELAY,
                    Err(SourceError::Refused(_)) => REFUSAL_DELAY,
                };
                tokio::time::sleep(delay).await;
                subscription = subscribe(&endpoint).await;
            }
        });
        Self { is_subscribed, _task: AbortOnDropHandle::new(task) }
    }

    pub fn is_subscribed(&self) -> bool {
        self.is_subscribed.load(Relaxed)
    }
}

async fn subscribe(endpoint: &Endpoint) -> Result<Link, SourceError> {
    let mut link = endpoint.connect_or_any().await?;
    link.request(&[b"SUBSCRIBE", CHANNEL.as_bytes()]).await.map_err(SourceError::into_refusal)?;
    Ok(link)
}
