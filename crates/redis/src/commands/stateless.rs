//! Commands that do not access the store: PING, TIME, and the reduced INFO that scripts get.

use crate::protocol::REDIS_VERSION;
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
