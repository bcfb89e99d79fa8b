//! `LATENCY`: command latencies on this node, and a diagnosis of the whole cluster. There is no latency monitor, so `LATEST` and `HISTORY` are always empty, as they are
//! by default in Redis.

use crate::catalogue::help;
use crate::clients::statistics::{BUCKET_MICROS, CommandStats};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::server::Server;
use crate::users::user::User;
use bytes::Bytes;

/// Whether the command is `LATENCY DOCTOR`, which queries the other nodes.
pub(crate) fn is_doctor(arguments: &[Bytes]) -> bool {
    matches!(arguments, [_, subcommand] if subcommand.eq_ignore_ascii_case(b"doctor"))
}

/// `LATENCY DOCTOR`
pub(crate) async fn doctor(server: &Server, user: Option<&User>) -> Reply {
    let nobody = User::without_permissions(String::new());
    let text = server.store.diagnose_latency(user.unwrap_or(&nobody)).await;
    Reply::verbatim(text)
}

/// `LATENCY HISTOGRAM [command …] | LATEST | HISTORY event | RESET [event …]`
pub(crate) fn answer(server: &Server, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"histogram", names) => {
            let wanted = |stats: &CommandStats| {
                names.is_empty() || names.iter().any(|name| name.eq_ignore_ascii_case(stats.name.as_bytes()))
            };
            let mut all_stats = server.metrics.command_stats();
            all_stats.retain(|stats| stats.calls() > 0 && wanted(stats));
            Ok(Reply::Map(all_stats.iter().map(|stats| (Reply::Word(stats.name), histogram(stats))).collect()))
        }
        (b"latest", []) | (b"history", [_]) => Ok(Reply::Array(Vec::new())),
        (b"reset", _) => Ok(Reply::Integer(0)),
        (b"graph", _) => Err(CommandError::Unsupported {
            command: String::from("latency graph"),
            reason: "is not available: /metrics has histograms for every command",
        }),
        // `LATENCY HELP`, or an error for an unknown subcommand.
        _ => help::or_unknown("LATENCY", arguments),
    }
}

/// Returns a command's cumulative histogram. Each non-empty bucket has its upper bound in microseconds, and the number of calls that
/// took at most that long. The bound of the last bucket is `u64::MAX`.
fn histogram(stats: &CommandStats) -> Reply {
    let bounds = BUCKET_MICROS.into_iter().chain([u64::MAX]);
    let mut pairs = Vec::new();
    let mut cumulative = 0;
    for (bound, count) in bounds.zip(stats.buckets) {
        cumulative += count;
        if count > 0 {
            pairs.push((Reply::number(bound), Reply::number(cumulative)));
        }
    }
    Reply::Map(vec![
        (Reply::Word("calls"), Reply::number(stats.calls())),
        (Reply::Word("histogram_usec"), Reply::Map(pairs)),
    ])
}
