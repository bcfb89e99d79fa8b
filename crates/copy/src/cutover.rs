//! The two ways in which an administrator requests the *cutover*, the end of a migration: a key, or a Pub/Sub message.
//!
//! Both pass through the source. A request therefore reaches a replica only after all earlier writes, and never reaches a former
//! primary that has been cut off.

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
/// Delay before subscribing again after a refusal. The administrator may grant the permission during the migration.
const REFUSAL_DELAY: Duration = Duration::from_secs(30);

/// Whether the cutover message has arrived. Clones share this state, which outlives connections to the source.
#[derive(Clone, Default)]
pub struct CutoverMessage(Arc<AtomicBool>);

/// Waits for the cutover message on one server, until it is dropped. A failure does not affect the migration, because the key
/// still works.
pub struct Listener {
    is_subscribed: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

pub fn cutover_key() -> Key {
    Key { database: 0, name: Bytes::from_static(CUTOVER_KEY.as_bytes()) }
}

impl CutoverMessage {
    pub fn has_arrived(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl Listener {
    /// Returns after the first attempt to subscribe.
    pub async fn start(endpoint: Endpoint, message: CutoverMessage) -> Self {
        let mut subscription = subscribe(&endpoint).await;
        if let Err(why) = &subscription {
            tracing::info!(server = %endpoint.address, %why, "cannot subscribe: only the key {CUTOVER_KEY} requests the cutover");
        }
        let is_subscribed = Arc::new(AtomicBool::new(subscription.is_ok()));
        let task_is_subscribed = is_subscribed.clone();
        let task = tokio::spawn(async move {
            loop {
                let delay = match subscription {
                    Ok(link) => {
                        task_is_subscribed.store(true, Relaxed);
                        receive(link, &message).await;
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

/// Receives messages until the connection fails.
async fn receive(link: Link, message: &CutoverMessage) {
    let on_message = |words: Vec<Bytes>, _bytes| {
        if matches!(&words[..], [kind, _, text] if kind == "message" && text == CUTOVER_MESSAGE) {
            message.0.store(true, Relaxed);
        }
    };
    link.receive_messages(on_message).await;
}
