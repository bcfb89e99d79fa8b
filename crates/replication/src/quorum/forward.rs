//! Forwards a write to a replica of its key, or a transaction to the leader of its hash slot.
//!
//! Requests carry the key's placement epoch. A member that knows of a later change replies with `StaleEpoch`.

use super::QuorumClient;
use super::attempt::{AttemptError, forward_timeout, reply_not_stored};
use super::timestamps::{Timestamps, mode_to_fields};
use crate::peers::{Peer, PeerError, PeerResult};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Coordinate, Coordinated, Failure, Transact, failure, reply, request::Operation};
use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Change;
use dynamo::preference::MemberIndex;
use dynamo::timestamping::TimestampMode;
use dynamo::token::slot;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Interval at which an overdue deletion checks that its member is up.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

type Recipients = SmallVec<(MemberIndex, Arc<Peer>), 3>;

impl QuorumClient {
    /// Forwards a request to `members`, one at a time. Tries the connected members by rank, and then waits for members that are
    /// expected to reconnect shortly. Returns `None` if no member has responded.
    ///
    /// A member that fails after it was sent the request may have executed it, or may do so later. After such a failure, the next
    /// member is tried only for a repeatable request: a plain write, whose timestamp keeps it from taking effect twice.
    /// `repeatable` is set for these writes, and tracks the timestamp across attempts. `timeout` applies only to other requests.
    ///
    /// The member's reply, `Coordinated`, is boxed to keep the caller's future small even for requests that are not forwarded.
    pub(crate) async fn forward(
        &self,
        installed: &InstalledRing,
        members: &[MemberIndex],
        key: &Bytes,
        request: &Operation,
        repeatable: Option<&Timestamps>,
        timeout: Duration,
    ) -> Result<Option<Box<Coordinated>>, AttemptError> {
        let limits = &self.limits;
        let placement_epoch = installed.view.placement_epoch(installed.view.token(key));
        let time_limit = if repeatable.is_some() { forward_timeout(limits) } else { timeout };
        // A deletion may be waiting for a long transaction. A second copy of it would find the key missing, and return the wrong count.
        // So only the failure of the member, or the caller's timeout, ends the wait.
        let is_counted = || repeatable.is_some() && is_deletion(request);
        let mut last_error = None;
        let mut may_have_executed = false;
        for (member, peer) in self.recipients(members) {
            let sent = {
                let mut request = request.clone();
                if let Some(timestamps) = repeatable {
                    set_timestamp_mode(&mut request, timestamps.start_attempt(&self.replica));
                }
                peer.start_request(key.clone(), placement_epoch, request)
            };
            let timed_out = async {
                sleep(time_limit).await;
                while is_counted() && peer.is_up() {
                    sleep(CHECK_INTERVAL).await;
                }
            };
            let sent = async {
                let sent = sent?;
                match repeatable {
                    Some(_) => self.unless_demoted(member, slot(key), sent).await.unwrap_or(Err(PeerError::Lost)),
                    None => sent.await,
                }
            };
            let response = tokio::select! {
                biased;
                response = sent => response,
                () = timed_out => Err(PeerError::Lost),
                // Even a replica forwards its deletions, so a deletion must not wait until the stream to a silent
                // member is closed.
                () = peer.wait_until_suspected(), if is_counted() => Err(PeerError::Lost),
            };
            let is_uncertain = is_outcome_unknown(&response);
            may_have_executed |= is_uncertain;
            match repeatable {
                // The outcome is known, so this attempt cannot take effect at some later time.
                Some(timestamps) if !is_uncertain => timestamps.record_attempt_ended(),
                None if is_uncertain => return Err(uncertain_error(response, &peer)),
                _ => {}
            }
            match response {
                Ok(reply::Result::Coordinated(coordinated)) => {
                    // Fail if the write was retried and this node's clock lags the member's. The write's timestamp may be so low
                    // that the write has lost to an older value.
                    repeatable
                        .map_or(Ok(()), |timestamps| timestamps.check_skew(&self.replica, Hlc(coordinated.now)))?;
                    return Ok(Some(coordinated.into()));
                }
                Ok(reply::Result::StaleEpoch(stale)) => return Err(AttemptError::RingChanged(stale.epoch)),
                Ok(reply::Result::TimestampRejected(latest)) => {
                    return Err(AttemptError::TimestampRejected(Hlc(latest)));
                }
                Ok(reply::Result::Failure(failure)) if failure.code == failure::Code::NotAReplica as i32 => {
                    return Err(AttemptError::Retry);
                }
                // Do not try the next replica. It might accept the write, but only because it has missed that the
                // key holds a collection.
                Ok(reply::Result::Failure(failure)) if failure.code == failure::Code::WrongType as i32 => {
                    return Err(RequestError::WrongType.into());
                }
                Ok(reply::Result::Failure(failure)) => last_error = Some(error_from_failure(failure)),
                Err(PeerError::Overloaded) => {
                    last_error = Some(RequestError::Overloaded("a queue to another node is full"))
                }
                Ok(_) | Err(_) => {}
            }
        }
        let Some(last_error) = last_error.map(AttemptError::from) else { return Ok(None) };
        // `after_unknown_outcome` replaces an error that would imply that nothing was executed.
        Err(if may_have_executed { last_error.after_unknown_outcome() } else { last_error })
    }

    fn recipients(&self, members: &[MemberIndex]) -> Recipients {
        let ranked = self.peers.ranked(members).into_iter();
        let peers = ranked.filter_map(|member| Some((member, self.peers.by_index(member)?)));
        let (mut peers, disconnected): (Recipients, Recipients) = peers.partition(|(_, peer)| peer.is_up());
        peers.extend(disconnected.into_iter().filter(|(_, peer)| peer.is_connecting()));
        peers
    }
}

fn is_deletion(request: &Operation) -> bool {
    match request {
        Operation::Coordinate(write) => write.value.is_none(),
        Operation::Transact(Transact { change: Some(change), .. }) => {
            matches!(Change::decode(change.clone()), Ok(Change::Replace { bytes: None, .. }))
        }
        _ => false,
    }
}

/// Returns whether, given this response, the request may have been executed or may still be executed.
fn is_outcome_unknown(response: &PeerResult) -> bool {
    match response {
        Ok(reply::Result::Failure(failure)) => {
            failure.code == failure::Code::Unavailable as i32 && !failure.not_applied
        }
        Ok(reply::Result::Coordinated(_) | reply::Result::StaleEpoch(_) | reply::Result::TimestampRejected(_)) => {
            false
        }
        Err(PeerError::Overloaded | PeerError::Down) => false,
        Ok(_) | Err(_) => true,
    }
}

fn uncertain_error(response: PeerResult, peer: &Peer) -> AttemptError {
    let reason = match response {
        Ok(reply::Result::Failure(failure)) if failure.reply_not_stored() => {
            return AttemptError::ReplyNotStored;
        }
        Ok(reply::Result::Failure(failure)) => failure.message,
        _ => format!("{} (no response; it may have executed the request)", peer.name()),
    };
    RequestError::Uncertain(reason).into()
}

/// Sets the fields that tell the receiver which timestamp it may give a write (`Coordinate`) or a transaction (`Transact`).
fn set_timestamp_mode(request: &mut Operation, timestamp_mode: TimestampMode) {
    if let Operation::Coordinate(Coordinate { timestamp, is_final, .. })
    | Operation::Transact(Transact { timestamp, is_final, .. }) = request
    {
        (*timestamp, *is_final) = mode_to_fields(timestamp_mode);
    }
}

/// Returns the error for a request that could not be sent to any of these members.
pub(crate) fn unreachable_error(installed: &InstalledRing, members: &[MemberIndex]) -> RequestError {
    let names: Vec<&str> = members.iter().map(|&member| installed.name(member)).collect();
    RequestError::Unavailable { got: 0, need: 1, missing: format!("{} (unreachable)", names.join(", ")) }
}

/// Converts a peer's failure reply to an error.
pub(crate) fn error_from_failure(failure: Failure) -> RequestError {
    match failure::Code::try_from(failure.code) {
        Ok(failure::Code::Overloaded) => {
            RequestError::Overloaded("another node's queue is full, or it could not lock hash slots in time")
        }
        Ok(failure::Code::Invalid) => {
            // The message is a formatted error, whose prefix must not be repeated.
            RequestError::Invalid(failure.message.trim_start_matches("invalid request: ").to_owned())
        }
        Ok(failure::Code::Unavailable) => RequestError::Unavailable { got: 0, need: 1, missing: failure.message },
        Ok(failure::Code::DiskFull) => RequestError::DiskFull(failure.message),
        Ok(failure::Code::TooManySiblings) => RequestError::TooManySiblings(failure.message),
        Ok(failure::Code::WrongType) => RequestError::WrongType,
        _ => RequestError::Storage(failure.message),
    }
}

/// Returns the reply with which this node reports an error to the peer that forwarded the request.
pub(crate) fn to_failure(error: &RequestError) -> Failure {
    let code = failure_code(error).into();
    let message = error.to_string();
    Failure { code, message, ..annulus_proto::previous::failure() }
}

/// Like [`to_failure`], for [`AttemptError::ReplyNotStored`].
pub(super) fn reply_not_stored_failure() -> Failure {
    Failure { reply_not_stored: Some(true), ..to_failure(&reply_not_stored()) }
}

/// Returns the code with which this node reports an error to the peer that forwarded the request.
pub(crate) fn failure_code(error: &RequestError) -> failure::Code {
    match error {
        RequestError::Unavailable { .. } | RequestError::Uncertain(_) | RequestError::TimedOut(_) => {
            failure::Code::Unavailable
        }
        RequestError::Overloaded(_) => failure::Code::Overloaded,
        RequestError::DiskFull(_) => failure::Code::DiskFull,
        RequestError::Storage(_) => failure::Code::Storage,
        RequestError::TooManySiblings(_) => failure::Code::TooManySiblings,
        RequestError::WrongType => failure::Code::WrongType,
        RequestError::NoRing => failure::Code::NotAReplica,
        RequestError::KeyTooLong { .. } | RequestError::ValueTooLong { .. } | RequestError::Invalid(_) => {
            failure::Code::Invalid
        }
    }
}

/// Decodes the number of acknowledgements that a request requires. Zero means the cluster's default.
pub(crate) fn decode_required_acks(required_acks: u32) -> Option<u8> {
    u8::try_from(required_acks).ok().filter(|&count| count > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_that_was_not_stored_is_not_recognized_by_its_text() {
        let sent = reply_not_stored_failure();
        assert!(!to_failure(&RequestError::Uncertain(sent.message.clone())).reply_not_stored());
        assert!(Failure { message: String::new(), ..sent }.reply_not_stored());
    }

    /// These errors promise the client that nothing was written. They must not turn into the catch-all `Storage`, which makes no
    /// such promise.
    #[test]
    fn rejections_keep_their_kind_when_a_write_is_forwarded() {
        let wrong_type = |_| RequestError::WrongType;
        for error in [RequestError::TooManySiblings, RequestError::DiskFull, RequestError::Invalid, wrong_type] {
            let sent = error(String::from("reason"));
            let (code, message) = (failure_code(&sent).into(), sent.to_string());
            let received = error_from_failure(Failure { code, message, ..Failure::default() });
            assert_eq!(std::mem::discriminant(&received), std::mem::discriminant(&sent), "{received:?}");
        }
    }
}
