//! Finds the boundaries of requests and replies without buffering them. Requests are arrays, so both are RESP values.

/// Maximum number of bytes retained from the first line of a value. Numbers are shorter, and for other lines only the type
/// matters.
const HEADER_BYTES_MAX: usize = 32;
/// The prefix of the last reply to a client that violates the protocol.
const PROTOCOL_ERROR: &[u8] = b"-ERR Protocol error";
/// A node's last reply to a sidecar after `CLIENT KILL`. It tells the sidecar not to fail over to another node.
pub(crate) const KILLED: &[u8] = b"-KILLED\r\n";

/// The input is not a RESP value, for example because it is an inline command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NotFramed;

/// The state of a scanner over a stream of RESP values.
#[derive(Clone, Debug, Default)]
pub(super) struct Frames {
    /// Number of elements still missing from the current value; 0 between values.
    missing: u64,
    /// The relevant prefix of the current line.
    header: Vec<u8>,
    /// Whether the last byte of the current line so far is a carriage return.
    returned: bool,
    /// Remaining bytes of a bulk string, including its line ending.
    skip: u64,
    /// Whether the current value is a push message.
    pushed: bool,
    /// Whether the current value is an error.
    error: bool,
    /// Whether the current value is an error after which the connection closes.
    last: bool,
    /// Whether the current value is [`KILLED`].
    killed: bool,
}

impl Frames {
    /// Scans more input. Returns how many of the bytes belong to the current value, and whether they complete it.
    pub(super) fn next(&mut self, bytes: &[u8]) -> Result<(usize, bool), NotFramed> {
        let mut at = 0;
        while at < bytes.len() {
            if self.skip > 0 {
                let skipped = self.skip.min((bytes.len() - at) as u64);
                self.skip -= skipped;
                at += usize::try_from(skipped).unwrap_or(usize::MAX);
            } else {
                let byte = bytes[at];
                at += 1;
                if !(self.returned && byte == b'\n') {
                    self.returned = byte == b'\r';
                    if self.header.len() < HEADER_BYTES_MAX {
                        self.header.push(byte);
                    }
                    continue;
                }
                self.returned = false;
                self.begin_value()?;
            }
            if self.skip == 0 && self.missing == 0 {
                return Ok((at, true));
            }
        }
        Ok((at, false))
    }

    /// Whether the value just completed was a push message.
    pub(super) fn was_pushed(&self) -> bool {
        self.pushed
    }

    /// Whether the value just completed was an error.
    pub(super) fn was_error(&self) -> bool {
        self.error
    }

    /// Whether the value just completed was an error after which the connection closes.
    pub(super) fn was_last(&self) -> bool {
        self.last
    }

    /// Whether the value just completed was [`KILLED`].
    pub(super) fn was_killed(&self) -> bool {
        self.killed
    }

    /// Whether a value has been partly scanned.
    pub(super) fn is_within(&self) -> bool {
        self.missing > 0 || self.skip > 0 || !self.header.is_empty()
    }

    /// Processes a complete header line.
    fn begin_value(&mut self) -> Result<(), NotFramed> {
        let header = std::mem::take(&mut self.header);
        let (kind, rest) = header.split_first().ok_or(NotFramed)?;
        let count = || {
            let digits = std::str::from_utf8(rest).ok()?.trim_end_matches('\r');
            // A length of -1 means null.
            digits.parse().map(|count: i64| u64::try_from(count).ok()).ok()
        };
        if self.missing == 0 {
            self.missing = 1;
            self.pushed = *kind == b'>';
            self.error = matches!(kind, b'-' | b'!');
            self.last = header.starts_with(PROTOCOL_ERROR);
            self.killed = header.trim_ascii_end() == KILLED.trim_ascii_end();
        }
        self.missing -= 1;
        let more = match kind {
            b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => 0,
            b'$' | b'=' | b'!' => {
                self.skip = count().ok_or(NotFramed)?.map_or(0, |length| length.saturating_add(2));
                0
            }
            b'*' | b'~' | b'>' => count().ok_or(NotFramed)?.unwrap_or(0),
            b'%' => count().ok_or(NotFramed)?.unwrap_or(0).saturating_mul(2),
            // Attributes precede the value that they describe.
            b'|' => count().ok_or(NotFramed)?.unwrap_or(0).saturating_mul(2).saturating_add(1),
            _ => return Err(NotFramed),
        };
        self.missing = self.missing.saturating_add(more);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns the lengths of the values in a stream that arrives in chunks of `piece` bytes.
    fn lengths(stream: &[u8], piece: usize) -> Result<Vec<usize>, NotFramed> {
        let (mut frames, mut lengths, mut length) = (Frames::default(), Vec::new(), 0);
        for mut bytes in stream.chunks(piece) {
            while !bytes.is_empty() {
                let (used, ended) = frames.next(bytes)?;
                (bytes, length) = (&bytes[used..], length + used);
                if ended {
                    lengths.push(std::mem::take(&mut length));
                }
            }
        }
        assert_eq!(length > 0, frames.is_within());
        Ok(lengths)
    }

    #[test]
    fn boundaries_of_all_value_types_are_found() {
        let values = [
            "+OK\r\n",
            "-ERR a long error, of which only the first byte matters to whoever looks for its end\r\n",
            ":12\r\n",
            "$5\r\na\r\nb\n\r\n",
            "$-1\r\n",
            "$0\r\n\r\n",
            "*-1\r\n",
            "*0\r\n",
            "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n",
            "*2\r\n*1\r\n:1\r\n%1\r\n+a\r\n~2\r\n#t\r\n,1.5\r\n",
            "|1\r\n+ttl\r\n:3\r\n$1\r\na\r\n",
            ">2\r\n+message\r\n_\r\n",
        ];
        let stream = values.concat();
        let expected: Vec<usize> = values.iter().map(|value| value.len()).collect();
        for piece in 1..=stream.len() {
            assert_eq!(lengths(stream.as_bytes(), piece).as_ref(), Ok(&expected), "in pieces of {piece} bytes");
        }
        assert_eq!(lengths(b"PING\r\n", 100), Err(NotFramed));
    }

    proptest! {
        #[test]
        fn scanner_survives_any_input(stream in proptest::collection::vec(prop_oneof![
            Just(b'\r'), Just(b'\n'), Just(b'*'), Just(b'$'), Just(b'%'), Just(b'9'), any::<u8>()
        ], 0..200)) {
            prop_assert_eq!(lengths(&stream, 1), lengths(&stream, 200));
        }
    }
}
