//! Maps the errors of key-value requests to gRPC status codes.

use annulus_redis::store::RequestError;
use tonic::{Code, Status};

/// Returns the status for a failed request.
///
/// After UNAVAILABLE, DEADLINE_EXCEEDED or INTERNAL, a write may or may not have been stored. After RESOURCE_EXHAUSTED,
/// INVALID_ARGUMENT or FAILED_PRECONDITION, nothing was stored.
pub(super) fn to_status(error: &RequestError) -> Status {
    let code = match error {
        // `NoRing`: this node has not received the ring yet. `Uncertain`: the outcome of a write is unknown.
        RequestError::NoRing | RequestError::Unavailable { .. } | RequestError::Uncertain(_) => Code::Unavailable,
        RequestError::Overloaded(_) | RequestError::DiskFull(_) => Code::ResourceExhausted,
        RequestError::KeyTooLong { .. } | RequestError::ValueTooLong { .. } | RequestError::Invalid(_) => {
            Code::InvalidArgument
        }
        // The key has too many concurrent versions (siblings).
        RequestError::TooManySiblings(_) => Code::FailedPrecondition,
        RequestError::Storage(_) => Code::Internal,
        RequestError::TimedOut(_) => Code::DeadlineExceeded,
    };
    Status::new(code, error.to_string())
}
