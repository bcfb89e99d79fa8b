//! Converts the results of peers' requests into replies. `reply::Result` is the protobuf body of a reply.

use super::QuorumClient;
use super::attempt::AttemptError;
use super::forward::{failure_code, reply_not_stored_failure, to_failure};
use crate::peers::{Handled, failure_reply};
use crate::replica::ReplicaError;
use crate::storage::Submitted;
use annulus_proto::v1::{Coordinated, StaleEpoch, Stored, failure, reply};

impl QuorumClient {
    /// Converts an error of the local replica into a reply.
    pub fn error_reply(&self, error: ReplicaError) -> reply::Result {
        match error {
            ReplicaError::RingChanged => self.stale_epoch_reply(),
            ReplicaError::RingBehind => {
                failure_reply(failure::Code::NotAReplica, "the sender's ring is newer than this node's")
            }
            error => {
                let message = error.to_string();
                failure_reply(failure_code(&error.into()), &message)
            }
        }
    }

    /// Runs a forwarded request within the request timeout, and returns the reply for the forwarding node.
    pub(crate) async fn serve_forwarded(
        &self,
        work: impl Future<Output = Result<Coordinated, AttemptError>> + Unpin,
    ) -> Result<reply::Result, reply::Result> {
        self.with_timeout(work)
            .await
            .map(reply::Result::Coordinated)
            .map_err(|error| self.attempt_error_reply(&error))
    }

    /// Converts the error from executing a request on this node into a reply.
    pub(crate) fn attempt_error_reply(&self, error: &AttemptError) -> reply::Result {
        match error {
            AttemptError::Retry | AttemptError::RingChanged(_) => self.stale_epoch_reply(),
            AttemptError::TimestampRejected(latest) => reply::Result::TimestampRejected(latest.0),
            AttemptError::ReplyNotStored => reply::Result::Failure(reply_not_stored_failure()),
            AttemptError::Request(error) => reply::Result::Failure(to_failure(error)),
        }
    }

    /// Returns the reply that tells the sender to retry with a ring that is at least as new as this node's.
    fn stale_epoch_reply(&self) -> reply::Result {
        reply::Result::StaleEpoch(StaleEpoch { epoch: self.ring.epoch() })
    }
}

/// Acknowledges a write once `durable` resolves, or immediately if there is no commit to wait for.
pub(crate) fn reply_when_durable(durable: Option<Submitted>, ack: Stored) -> Handled {
    match durable {
        Some(durable) => Handled::Storing(durable, ack),
        None => Handled::Done(reply::Result::Stored(ack)),
    }
}
