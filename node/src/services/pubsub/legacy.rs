//! Sends entries to nodes of version 0.8.0 or earlier. They cannot recognize duplicates, so each entry is sent at most once.

use super::{OUTAGE_MAX, expired_messages, to_peer};
use annulus_proto::v1::messages::entry::Kind;
use annulus_proto::v1::{reply, request::Operation};
use annulus_replication::peers::{Peer, PeerError};
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use tokio::time::{Instant, timeout};

/// Returns the deliveries of the entries that were sent. Fails if the first one could not be.
pub(super) async fn send_each(peer: &Arc<Peer>, entries: &[(Arc<Kind>, Instant)]) -> Result<Vec<u64>, PeerError> {
    let mut sent = Vec::new();
    for (kind, _) in entries {
        let operations = match Kind::clone(kind) {
            Kind::Message(message) => vec![Operation::Publish(message)],
            Kind::Expired(expired) if peer.hello().supports_expired_events => vec![Operation::Expired(expired)],
            // Version 0.5.0 or earlier.
            Kind::Expired(expired) => {
                let messages = expired.keys.iter().flat_map(expired_messages);
                messages.map(|message| Operation::Publish(to_peer(&message))).collect()
            }
            Kind::Offer(_) | Kind::EventsLost(_) | Kind::EventsLostIn(_) | Kind::End(_) | Kind::Barrier(_) => {
                Vec::new()
            }
        };
        let start = |operation| peer.start_request(Bytes::new(), /* placement_epoch */ 0, operation);
        match operations.into_iter().map(start).collect::<Result<Vec<_>, _>>() {
            Ok(replies) => sent.push(timeout(OUTAGE_MAX, join_all(replies))),
            Err(error) if sent.is_empty() => return Err(error),
            Err(_) => break,
        }
    }
    let counts = join_all(sent).await.into_iter().map(|replies| match replies.as_deref() {
        Ok([Ok(reply::Result::Delivered(count))]) => *count,
        _ => 0,
    });
    Ok(counts.collect())
}
