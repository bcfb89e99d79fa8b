//! Forwards a write to a replica of its key, or a transaction to the leader of its hash slot.

use super::attempt::{AttemptError, forward_timeout};
use super::timestamps::{DatingFields, Timestamps};
use super::{Coordinator, RequestError};
use crate::peers::{Answer, PeerError};
use crate::ring_state::Installed;
use annulus_proto::v1::{Coordinate, Coordinated, Failure, Transact, failure, reply, request::Operation};
use bytes::Bytes;
use dynamo::dating::Dating;
use dynamo::hlc::Hlc;
use dynamo::preference::MemberIndex;
use std::time::Duration;

impl Coordinator {
    /// Forwards a request to `members`, one at a time, starting with the reachable ones. It waits for a member that has only just
    /// disconnected. Returns `None` if no member has responded.
    ///
    /// A member that fails after it was sent the request may have executed it, or may do so later. The next member is therefore
    /// tried only if the request is `repeatable`: a plain write, whose timestamp keeps it from taking effect twice. `timeout`
    /// applies to requests that are not repeatable. The result is boxed to keep the futures of local requests small.
    pub(super) async fn forward(
        &self,
        installed: &Installed,
        members: &[MemberIndex],
        key: &Bytes,
        request: &Operation,
        repeatable: Option<&Timestamps>,
        timeout: Duration,
    ) -> Result<Option<Box<Coordinated>>, AttemptError> {
        let (limits, placement_epoch) =
            (&self.parts.limits, installed.view.placement_epoch(installed.view.token(key)));
        let limit = if repeatable.is_some() { forward_timeout(limits) } else { timeout };
        let (mut last, mut may_be_done) = (None, false);
        let peers = members.iter().filter_map(|&member| self.parts.peers.by_index(member));
        let (mut peers, lost): (Vec<_>, Vec<_>) = peers.partition(|peer| peer.is_up());
        peers.extend(lost.into_iter().filter(|peer| peer.is_expected()));
        for peer in peers {
            let mut request = request.clone();
            if let Some(timestamps) = repeatable {
                set_dating(&mut request, timestamps.send(&self.parts.replica, limits));
            }
            let answer = tokio::time::timeout(limit, peer.request(key.clone(), placement_epoch, request)).await;
            let answer = answer.unwrap_or(Err(PeerError::Lost));
            let is_open = leaves_open(&answer);
            may_be_done |= is_open;
            match repeatable {
                Some(timestamps) if !is_open => timestamps.not_applied(),
                None if is_open => {
                    let why = match answer {
                        Ok(reply::Result::Failure(failure)) => failure.message,
                        _ => format!("{} (no response; it may have executed the request)", peer.name()),
                    };
                    return Err(RequestError::Uncertain(why).into());
                }
                _ => {}
            }
            match answer {
                Ok(reply::Result::Coordinated(done)) => {
                    repeatable
                        .map_or(Ok(()), |timestamps| timestamps.check_skew(&self.parts.replica, Hlc(done.now)))?;
                    return Ok(Some(done.into()));
                }
                Ok(reply::Result::StaleEpoch(stale)) => return Err(AttemptError::RingChanged(stale.epoch)),
                Ok(reply::Result::Overdue(given)) => return Err(AttemptError::Overdue(Hlc(given))),
                Ok(reply::Result::Failure(failure)) if failure.code == failure::Code::NotAReplica as i32 => {
                    return Err(AttemptError::Retry);
                }
                Ok(reply::Result::Failure(failure)) => last = Some(from_failure(failure)),
                Err(PeerError::Overloaded) => {
                    last = Some(RequestError::Overloaded("a queue to another node is full"))
                }
                Ok(_) | Err(_) => {}
            }
        }
        let Some(last) = last.map(AttemptError::from) else { return Ok(None) };
        Err(if may_be_done { last.after_unknown() } else { last })
    }
}

/// Returns whether, given this response, the request may have been executed or may still be executed.
fn leaves_open(answer: &Answer) -> bool {
    match answer {
        Ok(reply::Result::Failure(failure)) => {
            failure.code == failure::Code::Unavailable as i32 && !failure.undone
        }
        Ok(reply::Result::Coordinated(_) | reply::Result::StaleEpoch(_) | reply::Result::Overdue(_)) => false,
        Err(PeerError::Overloaded | PeerError::Down) => false,
        Ok(_) | Err(_) => true,
    }
}

fn set_dating(request: &mut Operation, dating: Dating) {
    if let Operation::Coordinate(Coordinate { after, until, timestamp, is_final, .. })
    | Operation::Transact(Transact { after, until, timestamp, is_final, .. }) = request
    {
        DatingFields { after: *after, until: *until, timestamp: *timestamp, is_final: *is_final } = dating.into();
    }
}

/// Returns the error for a request that could not be sent to any of these members.
pub(super) fn unreachable(installed: &Installed, members: &[MemberIndex]) -> RequestError {
    let names: Vec<&str> = members.iter().map(|&member| installed.name(member)).collect();
    RequestError::Unavailable { got: 0, need: 1, missing: format!("{} (unreachable)", names.join(", ")) }
}

pub(super) fn from_failure(failure: Failure) -> RequestError {
    match failure::Code::try_from(failure.code) {
        Ok(failure::Code::Overloaded) => {
            RequestError::Overloaded("another node's queue is full, or it could not lock hash slots in time")
        }
        Ok(failure::Code::Invalid) => RequestError::Invalid(failure.message),
        Ok(failure::Code::Unavailable) => RequestError::Unavailable { got: 0, need: 1, missing: failure.message },
        Ok(failure::Code::DiskFull) => RequestError::DiskFull(failure.message),
        _ => RequestError::Storage(failure.message),
    }
}
