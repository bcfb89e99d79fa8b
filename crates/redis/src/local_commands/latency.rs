//! `LATENCY`: command latencies on this node. Latency events are not monitored, which is also Redis's default.

use crate::catalogue::help;
use crate::clients::statistics::{BUCKET_MICROS, Sample};
use crate::protocol::error::{CommandError, shown};
use crate::protocol::reply::Reply;
use crate::state::server::Server;
use bytes::Bytes;

/// `LATENCY HISTOGRAM [command …] | LATEST | HISTORY event | RESET [event …]`
pub(crate) fn answer(server: &Server, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"histogram", names) => {
            let wanted = |sample: &Sample| {
                names.is_empty() || names.iter().any(|name| name.eq_ignore_ascii_case(sample.name.as_bytes()))
            };
            let mut samples = server.metrics.samples();
            samples.retain(|sample| sample.calls() > 0 && wanted(sample));
            Ok(Reply::Map(samples.iter().map(|sample| (Reply::Word(sample.name), histogram(sample))).collect()))
        }
        (b"latest", []) | (b"history", [_]) => Ok(Reply::Array(Vec::new())),
        (b"reset", _) => Ok(Reply::Integer(0)),
        (b"doctor" | b"graph", _) => Err(CommandError::Unsupported {
            what: format!("latency {}", shown(arguments.get(1)).to_ascii_lowercase()),
            reason: "is not available: /metrics has histograms for every command",
        }),
        _ => help::or_unknown("LATENCY", arguments),
    }
}

/// Returns the cumulative number of calls up to each bound, in microseconds. The last bucket is unbounded and covers all calls.
fn histogram(sample: &Sample) -> Reply {
    let bounds = BUCKET_MICROS.into_iter().chain([u64::MAX]);
    let (mut pairs, mut so_far) = (Vec::new(), 0);
    for (bound, count) in bounds.zip(sample.buckets) {
        so_far += count;
        if count > 0 {
            pairs.push((Reply::number(bound), Reply::number(so_far)));
        }
    }
    Reply::Map(vec![
        (Reply::Word("calls"), Reply::number(sample.calls())),
        (Reply::Word("histogram_usec"), Reply::Map(pairs)),
    ])
}
