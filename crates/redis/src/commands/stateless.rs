//! Commands that do not access the store: PING, TIME, WAIT, and the reduced INFO that scripts get.

use crate::protocol::REDIS_VERSION;
use crate::protocol::error::CommandError;
use crate::protocol::parse::{integer, parse_timeout_ms};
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

/// `INFO [section …]` in a script. Returns only the fields that are the same on all nodes, because a script runs on whichever node
/// leads its hash slot, and may be retried on another node.
pub(crate) fn script_info(requested: &[Bytes], report_standalone: bool) -> Reply {
    let server = format!("redis_version:{REDIS_VERSION}\r\nserver_name:annulus\r\nredis_mode:standalone");
    let sections = [
        ("Server", server.as_str()),
        ("Persistence", "loading:0\r\naof_enabled:1"),
        ("Replication", "role:master\r\nconnected_slaves:0"),
        ("Cluster", if report_standalone { "cluster_enabled:0" } else { "cluster_enabled:1" }),
    ];
    let is_requested = |name: &str| requested.iter().any(|section| section.eq_ignore_ascii_case(name.as_bytes()));
    let wants_all = requested.is_empty() || ["all", "default", "everything"].into_iter().any(is_requested);
    let chosen = sections.iter().filter(|(name, _)| wants_all || is_requested(name));
    Reply::verbatim(
        chosen.map(|(name, fields)| format!("# {name}\r\n{fields}\r\n")).collect::<Vec<_>>().join("\r\n"),
    )
}

/// `WAITAOF local replicas timeout`. Replies immediately, because every acknowledged write is already on the disks of w nodes, the
/// write quorum. The reply counts one of those nodes as local, even if it is not this node, and the other w − 1 as replicas.
pub(crate) fn waitaof(w: u32, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let local = integer(&arguments[1]).ok_or(CommandError::NotInteger)?;
    if !(0..=1).contains(&local) {
        return Err(CommandError::Fixed("ERR value is out of range, must be positive"));
    }
    // Skip one argument, so that `replicas` and `timeout` are at the positions that they have in WAIT.
    let replica_count = wait(w, &arguments[1..])?;
    Ok(Reply::Array(vec![Reply::Integer(1), replica_count]))
}

/// `WAIT replicas timeout`. Replies immediately, because every acknowledged write is already on the disks of w nodes, the write
/// quorum. The reply is w − 1, because Redis does not count the primary.
pub(crate) fn wait(w: u32, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    integer(&arguments[1]).ok_or(CommandError::NotInteger)?;
    parse_timeout_ms(&arguments[2])?;
    Ok(Reply::Integer(i64::from(w.saturating_sub(1))))
}
