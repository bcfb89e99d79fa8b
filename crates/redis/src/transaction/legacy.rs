//! Classifies the errors of programs that nodes of version 0.10.0 and earlier have aborted. Those nodes send only
//! the error's text, without a cause. They also classify the errors of later versions by their text, so the texts
//! must not change.

use crate::protocol::error::AbortCause;

const TIME_LIMIT: &str = "ERR the script was stopped: it ran for longer than a second; nothing was written";

pub(super) fn abort_cause(text: &str) -> AbortCause {
    match text {
        TIME_LIMIT => AbortCause::TimeLimit,
        _ if text.starts_with("OVERLOADED") => AbortCause::Overloaded,
        _ if text.starts_with("ERR invalid request:") => AbortCause::TransactionSize,
        _ => AbortCause::Other,
    }
}
