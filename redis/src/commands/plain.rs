//! PING and TIME, which do not access the store.

use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use bytes::Bytes;

/// `PING [message]`
pub(crate) fn ping(arguments: &[Bytes]) -> Result<Reply, CommandError> {
    match arguments {
        [_] => Ok(Reply::Status("PONG")),
        [_, message] => Ok(Reply::Bulk(message.clone())),
        _ => Err(CommandError::Arity(String::from("ping"))),
    }
}

/// `TIME`
pub(crate) fn time(now_us: u64) -> Reply {
    let parts = [now_us / 1_000_000, now_us % 1_000_000];
    Reply::Array(parts.map(|part| Reply::Text(part.to_string())).into())
}
