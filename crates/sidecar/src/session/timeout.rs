//! Shortens the timeout of a blocking request, such as `BLPOP`, that the sidecar replays on another node after a failover. The time
//! that the request has already waited on the first node counts towards its timeout.

use annulus_redis::protocol::encode_request;
use annulus_redis::{Id, Spec};
use std::time::Duration;

/// The minimum timeout, in seconds. Zero would mean no timeout.
const SECONDS_MIN: f64 = 0.001;

/// Returns the RESP-encoded request with its timeout reduced by `waited`. Returns `None` if the request does not block, or if its
/// timeout is invalid or zero (no timeout).
pub(super) fn with_remaining_timeout(request: &[u8], waited: Duration) -> Option<Vec<u8>> {
    let mut arguments = split_arguments(request)?;
    let command = Spec::find(arguments.first()?).filter(|command| command.is_blocking())?;
    // The stream commands take milliseconds after `BLOCK`. All others take seconds, as their first or last argument.
    let (timeout_index, units_per_second) = match command.id {
        Id::Xread | Id::Xreadgroup => (block_timeout_index(&arguments)?, 1000.0),
        Id::Blmpop | Id::Bzmpop => (1, 1.0),
        _ => (arguments.len() - 1, 1.0),
    };
    let timeout: f64 = std::str::from_utf8(arguments.get(timeout_index)?).ok()?.parse().ok()?;
    let remaining_seconds = (timeout / units_per_second - waited.as_secs_f64()).max(SECONDS_MIN);
    let new_timeout = match command.id {
        Id::Xread | Id::Xreadgroup => format!("{:.0}", remaining_seconds * units_per_second),
        _ => format!("{remaining_seconds:.3}"),
    };
    arguments[timeout_index] = new_timeout.as_bytes();
    (timeout > 0.0).then(|| encode_request(&arguments))
}

/// Returns the index of the timeout among the arguments of `XREAD` or `XREADGROUP`.
fn block_timeout_index(arguments: &[&[u8]]) -> Option<usize> {
    let mut index = 1;
    loop {
        // Skip each option together with its arguments.
        index += match arguments.get(index)?.to_ascii_lowercase().as_slice() {
            b"block" => return Some(index + 1),
            b"group" => 3,
            b"count" => 2,
            b"noack" => 1,
            _ => return None,
        };
    }
}

/// Splits a complete RESP request into its arguments.
pub(super) fn split_arguments(request: &[u8]) -> Option<Vec<&[u8]>> {
    let (count, mut rest) = parse_length(request)?;
    let next_argument = |_| {
        let (length, after_header) = parse_length(rest)?;
        rest = after_header.get(length..)?.get("\r\n".len()..)?;
        after_header.get(..length)
    };
    (0..count).map(next_argument).collect()
}

/// Parses a RESP header line, such as `*3` or `$5`. Returns its number, and the input after that line.
fn parse_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    let digits = std::str::from_utf8(bytes.get(1..end)?).ok()?;
    Some((digits.trim_end().parse().ok()?, &bytes[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replayed_request_blocks_for_its_remaining_time() {
        let waited = Duration::from_millis(7500);
        for (before, after) in [
            ("BLPOP a b 20", Some("BLPOP a b 12.500")),
            ("blmove a b LEFT RIGHT 8.5", Some("blmove a b LEFT RIGHT 1.000")),
            ("BLMPOP 20 1 a LEFT", Some("BLMPOP 12.500 1 a LEFT")),
            ("BLPOP a 3", Some("BLPOP a 0.001")),
            ("BLPOP a 0", None),
            ("BLPOP a soon", None),
            ("XREAD COUNT 3 BLOCK 8000 STREAMS a $", Some("XREAD COUNT 3 BLOCK 500 STREAMS a $")),
            (
                "XREADGROUP GROUP block 1 NOACK BLOCK 7 STREAMS a >",
                Some("XREADGROUP GROUP block 1 NOACK BLOCK 1 STREAMS a >"),
            ),
            ("XREAD STREAMS block 8000", None),
            ("XREAD BLOCK", None),
            ("SET a 20", None),
        ] {
            let encode = |line: &str| encode_request(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            let replayed = with_remaining_timeout(&encode(before), waited);
            assert_eq!(replayed, after.map(encode), "{before}");
        }
        assert_eq!(with_remaining_timeout(b"*2\r\n$5\r\nBLPOP\r\n$-1\r\n", Duration::ZERO), None);
    }
}
