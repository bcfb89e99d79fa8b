//! Maps the errors of key-value requests to gRPC statuses.
//!
//! A status code does not say whether anything was written, so each status has a `google.rpc.ErrorInfo` whose reason does.

use annulus_redis::store::RequestError;
use std::collections::HashMap;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The domain of the `ErrorInfo`.
const DOMAIN: &str = "annulus.dev";

/// A failed operation.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) code: Code,
    pub(super) message: String,
    /// Whether the operation may have taken effect, or may still do so.
    pub(super) may_have_written: bool,
}

impl Failure {
    /// Returns the failure of an operation that has written nothing.
    pub(super) fn refused(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), may_have_written: false }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::refused(Code::InvalidArgument, message)
    }

    pub(super) fn of_write(error: &RequestError) -> Self {
        Self { may_have_written: error.may_have_written(), ..Self::of_read(error) }
    }

    pub(super) fn of_read(error: &RequestError) -> Self {
        let code = match error {
            RequestError::NoRing | RequestError::Unavailable { .. } | RequestError::Uncertain(_) => {
                Code::Unavailable
            }
            RequestError::Overloaded(_) | RequestError::DiskFull(_) => Code::ResourceExhausted,
            RequestError::KeyTooLong { .. } | RequestError::ValueTooLong { .. } | RequestError::Invalid(_) => {
                Code::InvalidArgument
            }
            RequestError::TooManySiblings(_) | RequestError::WrongType => Code::FailedPrecondition,
            RequestError::Storage(_) => Code::Internal,
            RequestError::TimedOut(_) => Code::DeadlineExceeded,
        };
        Self::refused(code, error.to_string())
    }

    /// Returns the reason of the `ErrorInfo`.
    pub(super) fn reason(&self) -> &'static str {
        if self.may_have_written { "MAY_HAVE_WRITTEN" } else { "NOTHING_WRITTEN" }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let details = ErrorDetails::with_error_info(failure.reason(), DOMAIN, HashMap::new());
        Self::with_error_details(failure.code, failure.message, details)
    }
}
