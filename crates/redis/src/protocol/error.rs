//! Command errors. They use Redis's wording, so that clients classify them as they would with Redis.

use super::reply::Reply;
use super::unsupported;
use crate::store::RequestError;
use bytes::Bytes;
use dynamo::object::Refusal;
use std::fmt::Display;

/// Maximum number of bytes of client input that an error quotes in one place, as in Redis.
const QUOTED_BYTES_MAX: usize = 128;
/// The error for a script that exceeds the time limit.
pub(crate) const TIME_LIMIT_ERROR: &str =
    "ERR the script was stopped: it ran for longer than a second; nothing was written";

/// A failed command. The text is the whole error reply, its prefix included.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CommandError {
    /// Too few or too many arguments.
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(String),
    /// No such subcommand.
    #[error("ERR unknown subcommand '{subcommand}'. Try {command} HELP.")]
    UnknownSubcommand {
        /// The requested subcommand.
        subcommand: String,
        /// The command name, in upper case.
        command: &'static str,
    },
    /// A Redis command or option that Annulus does not support.
    #[error("ERR ANNULUS unsupported: '{command}' {reason}")]
    Unsupported {
        /// The command, or the command and its option.
        command: String,
        /// Why it is not supported.
        reason: &'static str,
    },
    /// The key holds a value of the wrong type for the command.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// The write cannot be applied to the key's current value, for example because an increment would overflow.
    #[error("{}", refusal_message(.0))]
    Refused(Refusal),
    /// On every attempt, another client wrote the key between the read and the write. Nothing was written.
    #[error("TRYAGAIN conflict with concurrent writes to the key; nothing was written")]
    Contended,
    /// Some pages of a large collection, which are stored under separate keys, were not found. Outside a transaction, this means
    /// that the collection changed while it was being read. Inside a transaction, it means that the pages have yet to be loaded.
    /// Nothing was written.
    #[error("TRYAGAIN the collection changed while it was being read")]
    MissingPages,
    /// For this key, the command needs several store calls, and must execute again as a program. No client sees this error.
    #[error("ERR the command must execute in a transaction")]
    NeedsProgram,
    /// Too little client memory is free to expand a value. Nothing was written.
    #[error(
        "OVERLOADED not enough memory for a large value ({bytes} bytes); nothing was written, try again later"
    )]
    NeedsMemory {
        /// The size of the expanded value.
        bytes: usize,
    },
    /// The request needs more client memory than is free, and a retry would fail even on an idle node. Nothing was written.
    #[error(
        "ERR the request needs {bytes} bytes of client memory (limit {bytes_max}); nothing was written. Use fewer or \
         smaller values, or give the nodes more memory"
    )]
    MemoryLimit {
        /// The memory for the request and for its expanded values.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// A blocking command was interrupted, so that its client can retry on another node. The connection closes without a reply, so
    /// no client sees this error. Nothing was written.
    #[error("CLUSTERDOWN the node is shutting down")]
    Unanswered,
    /// Keys that must be accessed atomically are in different hash slots. Nothing was written.
    #[error("CROSSSLOT Keys in request don't hash to the same slot")]
    CrossSlot,
    /// Unknown or conflicting options.
    #[error("ERR syntax error")]
    Syntax,
    /// An argument is not a valid integer.
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    /// An invalid expiry time.
    #[error("ERR invalid expire time in '{0}' command")]
    ExpireTime(&'static str),
    /// A cursor that no SCAN returned.
    #[error("ERR invalid cursor")]
    Cursor,
    /// The reply would exceed the connection's limit on unread replies, or the limit for the result of a script.
    #[error("ERR reply too large (limit {bytes_max} bytes); nothing was written. Request less data at a time")]
    ReplyTooLarge {
        /// The limit.
        bytes_max: usize,
    },
    /// The elements of a reply would take too much memory, although their contents are within its limit.
    #[error(
        "ERR reply too large to assemble: it has too many elements (limit {bytes_max} bytes of memory, with up to 64 bytes of \
         overhead for each); nothing was written. Request less data at a time"
    )]
    TooManyElements {
        /// The limit.
        bytes_max: usize,
    },
    /// A command would have to hold too much stored data in memory, although it does not return that data.
    #[error(
        "ERR the command reads too much data (limit {bytes_max} bytes); nothing was written. Process the data in \
         smaller parts"
    )]
    ReadTooLarge {
        /// The limit.
        bytes_max: usize,
    },
    /// A program was aborted because it exceeded a limit on its time, memory, writes or replies. Nothing was written.
    #[error("{1}")]
    Aborted(AbortCause, String),
    /// One part of a request has failed with this error, and other parts have taken effect.
    #[error("{}. The request was executed in parts, and some of them took effect", before_sentence(.0))]
    Partial(Box<CommandError>),
    /// Any other error with a constant text.
    #[error("{0}")]
    Fixed(&'static str),
    /// Any other error, such as one raised by a script.
    #[error("{0}")]
    Other(String),
    /// The store failed the request.
    #[error("{}", request_error_message(.0))]
    Request(#[from] RequestError),
}

/// Why a program was aborted. The slot's leader sends this to the client's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(crate) enum AbortCause {
    /// Any other limit.
    Other = 0,
    /// The program reads, writes or computes more than one transaction can.
    TransactionSize = 1,
    /// The program has reached the time limit of a script.
    TimeLimit = 2,
    /// The leader lacked memory or another resource.
    Overloaded = 3,
}

/// The kind of error with which a program has failed. It decides whether the program's commands may execute again in smaller
/// programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProgramFailure {
    /// Nothing was written, because the program as a whole, or one of its keys, exceeds a limit.
    OverLimit,
    /// Nothing was written, because the program has reached the time limit of a script.
    TooSlow,
    /// Nothing was written, because the program did not get its locks or memory in time.
    Overloaded,
    /// Nothing was written, because some of the program's hash slots cannot be used.
    Refused,
    /// Something may have been written, or smaller programs would fail too.
    Final,
}

impl CommandError {
    /// Returns the error for one failed part of a request whose other parts took effect.
    pub(crate) fn into_partial(self) -> Self {
        if matches!(self, Self::Partial(_)) { self } else { Self::Partial(Box::new(self)) }
    }

    /// Returns the error to report for a script that failed with this error after it had written. The text adds
    /// that the script's earlier writes took effect.
    pub(crate) fn after_writes_of_script(&self) -> Self {
        // `Other` has the text that the script has raised.
        let text =
            if matches!(self, Self::Other(_)) { self.to_string() } else { self.without_promise().to_string() };
        Self::Other(format!("{}. The script's earlier writes took effect", text.trim_end_matches('.')))
    }

    /// Returns the error with the statement "nothing was written" removed from its text.
    pub(crate) fn without_promise(&self) -> Self {
        Self::Other(self.to_string().replace("; nothing was written", "").replace(". Nothing was written", ""))
    }

    /// Whether the write that has failed in this way may still take effect.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Request(error) => error.may_have_written(),
            Self::Partial(error) => error.is_outcome_unknown(),
            _ => false,
        }
    }

    /// Classifies an error that aborts a program.
    pub(crate) fn abort_cause(&self) -> AbortCause {
        match self {
            Self::Aborted(cause, _) => *cause,
            Self::Fixed(TIME_LIMIT_ERROR) => AbortCause::TimeLimit,
            Self::NeedsMemory { .. } | Self::Request(RequestError::Overloaded(_)) => AbortCause::Overloaded,
            Self::Request(RequestError::Invalid(_)) => AbortCause::TransactionSize,
            _ => AbortCause::Other,
        }
    }

    /// Classifies the error of a whole program.
    pub(crate) fn program_failure(&self) -> ProgramFailure {
        match self {
            Self::Aborted(AbortCause::TimeLimit, _) => ProgramFailure::TooSlow,
            Self::Aborted(AbortCause::Overloaded, _) => ProgramFailure::Overloaded,
            Self::Aborted(..) | Self::MemoryLimit { .. } => ProgramFailure::OverLimit,
            Self::CrossSlot => ProgramFailure::Refused,
            Self::Request(error) => match error {
                RequestError::Invalid(_) | RequestError::KeyTooLong { .. } | RequestError::ValueTooLong { .. } => {
                    ProgramFailure::OverLimit
                }
                RequestError::Overloaded(_) => ProgramFailure::Overloaded,
                RequestError::Unavailable { .. } | RequestError::DiskFull(_) => ProgramFailure::Refused,
                RequestError::Uncertain(_)
                | RequestError::Storage(_)
                | RequestError::TimedOut(_)
                | RequestError::TooManySiblings(_)
                | RequestError::WrongType
                | RequestError::NoRing => ProgramFailure::Final,
            },
            _ => ProgramFailure::Final,
        }
    }

    /// Checks the elements that a command has collected so far against `bytes_max`. `bytes` is the size of their
    /// contents, and `overhead_bytes` is the memory that they take in addition.
    pub(crate) fn check_elements(bytes: usize, overhead_bytes: usize, bytes_max: usize) -> Result<(), Self> {
        // Overhead of up to 1/32 of the limit is not counted, so that a reply of large elements can use the whole
        // limit.
        match bytes.saturating_add(overhead_bytes.saturating_sub(bytes_max / 32)) {
            _ if bytes > bytes_max => Err(Self::ReplyTooLarge { bytes_max }),
            memory if memory > bytes_max => Err(Self::TooManyElements { bytes_max }),
            _ => Ok(()),
        }
    }

    /// Converts an error about the size of a reply to `ReadTooLarge`. Use it for elements that the command reads
    /// but does not return.
    pub(crate) fn without_reply(self) -> Self {
        match self {
            Self::ReplyTooLarge { bytes_max } | Self::TooManyElements { bytes_max } => {
                Self::ReadTooLarge { bytes_max }
            }
            other => other,
        }
    }

    /// Whether a program has failed because it reads, writes or computes more than one transaction can.
    pub(crate) fn is_transaction_too_large(&self) -> bool {
        self.abort_cause() == AbortCause::TransactionSize
    }

    /// Returns the error for a command that is unknown, or that only Redis supports.
    pub(crate) fn unknown_command(arguments: &[Bytes]) -> Self {
        let name = excerpt(arguments.first());
        if let Some(reason) = arguments.first().and_then(|name| unsupported::reason(name)) {
            return Self::Unsupported { command: name.to_ascii_lowercase(), reason };
        }
        let mut quoted = String::new();
        for argument in &arguments[1..] {
            if quoted.len() >= QUOTED_BYTES_MAX {
                break;
            }
            let bytes_left = QUOTED_BYTES_MAX - quoted.len();
            quoted.push('\'');
            quoted.extend(String::from_utf8_lossy(&argument[..argument.len().min(bytes_left)]).chars());
            quoted.push_str("' ");
        }
        Self::Other(format!("ERR unknown command '{name}', with args beginning with: {quoted}"))
    }

    /// Returns the error for a wrong number of arguments to a subcommand.
    pub(crate) fn subcommand_arity(command: &str, subcommand: &[u8]) -> Self {
        Self::Arity(format!("{command}|{}", String::from_utf8_lossy(subcommand).to_ascii_lowercase()))
    }

    /// Returns the error for invalid options to a subcommand.
    pub(crate) fn subcommand_options(command: &str, subcommand: &Bytes) -> Self {
        let subcommand = excerpt(Some(subcommand));
        Self::Other(format!(
            "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
        ))
    }
}

impl From<CommandError> for Reply {
    fn from(error: CommandError) -> Self {
        Self::Error(error.to_string())
    }
}

/// Returns an argument truncated for quoting in an error.
pub(crate) fn excerpt(argument: Option<&Bytes>) -> String {
    let argument = argument.map_or(&[][..], |argument| &argument[..argument.len().min(QUOTED_BYTES_MAX)]);
    String::from_utf8_lossy(argument).into_owned()
}

/// Returns the text of an error without the statement "nothing was written" and without a final period, so that
/// the caller can append another sentence.
fn before_sentence(error: &CommandError) -> String {
    error.without_promise().to_string().trim_end_matches('.').to_owned()
}

fn refusal_message(refusal: &Refusal) -> String {
    match refusal {
        Refusal::WrongKind => CommandError::WrongType.to_string(),
        Refusal::NotInteger => CommandError::NotInteger.to_string(),
        Refusal::Overflow => String::from("ERR increment or decrement would overflow"),
        Refusal::TooLarge { bytes, bytes_max } => value_too_large(bytes, bytes_max),
    }
}

/// Returns the error reply for a value that exceeds a size limit.
pub(super) fn value_too_large<T: Display>(bytes: T, bytes_max: T) -> String {
    format!("ERR value too large ({bytes} bytes, limit {bytes_max}); compress it, or divide it among several keys")
}

/// Returns the error reply for a store error.
///
/// The prefix determines how standard clients react. If so configured, a client retries LOADING, CLUSTERDOWN and TRYAGAIN after
/// a backoff. It passes other errors to the application. OVERLOADED and UNCERTAIN are deliberately not Redis prefixes, so clients
/// do not retry them. Retrying OVERLOADED would add to the load. Retrying UNCERTAIN could apply an increment twice.
fn request_error_message(error: &RequestError) -> String {
    match error {
        RequestError::NoRing => format!("LOADING {error}"),
        RequestError::Unavailable { .. } | RequestError::TimedOut(_) => format!("CLUSTERDOWN {error}"),
        RequestError::Uncertain(reason) => format!("UNCERTAIN {}", without_prefix(reason)),
        RequestError::Overloaded(_) => format!("OVERLOADED {error}"),
        RequestError::DiskFull(_) => format!("DISKFULL {error}"),
        RequestError::Storage(_) => format!("IOERR {error}"),
        RequestError::ValueTooLong { bytes, bytes_max } => value_too_large(bytes, bytes_max),
        RequestError::KeyTooLong { bytes, bytes_max } => {
            format!("ERR key too large ({bytes} bytes, limit {bytes_max}); use a shorter key")
        }
        RequestError::WrongType => CommandError::WrongType.to_string(),
        RequestError::TooManySiblings(_) | RequestError::Invalid(_) => format!("ERR {error}"),
    }
}

/// Strips any leading error prefixes, such as `DISKFULL`, so that `text` can be quoted in another error reply.
fn without_prefix(text: &str) -> &str {
    match text.split_once(' ') {
        Some((prefix, rest)) if prefix.len() > 2 && prefix.bytes().all(|byte| byte.is_ascii_uppercase()) => {
            without_prefix(rest)
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_that_quotes_another_has_one_prefix() {
        let quoting = |inner: RequestError| {
            CommandError::from(RequestError::Uncertain(CommandError::from(inner).to_string())).to_string()
        };
        assert_eq!(quoting(RequestError::Uncertain("a node was lost".to_owned())), "UNCERTAIN a node was lost");
        assert_eq!(quoting(RequestError::DiskFull("disk full".to_owned())), "UNCERTAIN disk full");
    }
}
