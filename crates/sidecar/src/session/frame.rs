//! Finds the boundaries of the requests and replies that the sidecar forwards, without buffering them. One scanner handles both,
//! because both are RESP values: a request is an array.

use annulus_redis::protocol::KILLED;

/// Maximum number of bytes retained from the first line of a value. That is enough for a line with a length or count, and
/// for `PROTOCOL_ERROR` and `KILLED`. For other lines, only the first byte matters, which gives the type.
const HEADER_BYTES_MAX: usize = 32;
/// The prefix of the last reply to a client that violates the protocol.
const PROTOCOL_ERROR: &[u8] = b"-ERR Protocol error";

/// The input is not a RESP value, for example because it is an inline command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidFrame;

/// The state of a scanner over a stream of RESP values.
#[derive(Clone, Debug, Default)]
pub struct FrameScanner {
    /// Number of elements still missing from the current value; 0 between values.
    elements_left: u64,
    /// The first `HEADER_BYTES_MAX` bytes of the current line.
    header: Vec<u8>,
    /// Whether the last byte of the current line so far is a carriage return.
    ends_with_cr: bool,
    /// Remaining bytes of a bulk string, including its line ending.
    bulk_bytes_left: u64,
    /// Whether the current value is a push message.
    is_push: bool,
    /// Whether the current value is an error.
    is_error: bool,
    /// Whether the current value is a protocol error, after which the node closes the connection.
    is_fatal: bool,
    /// Whether the current value is [`KILLED`]: a node's last reply after `CLIENT KILL`, which tells the sidecar not to fail over.
    is_killed: bool,
    /// Whether an element of the current value is the error `NOSCRIPT`.
    has_nested_noscript: bool,
}

impl FrameScanner {
    /// Scans more input. Returns how many of the bytes belong to the current value, and whether they complete that value.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<(usize, bool), InvalidFrame> {
        let mut offset = 0;
        while offset < bytes.len() {
            if self.bulk_bytes_left > 0 {
                let skipped = self.bulk_bytes_left.min((bytes.len() - offset) as u64);
                self.bulk_bytes_left -= skipped;
                offset += usize::try_from(skipped).unwrap_or(usize::MAX);
            } else {
                let byte = bytes[offset];
                offset += 1;
                if !(self.ends_with_cr && byte == b'\n') {
                    self.ends_with_cr = byte == b'\r';
                    if self.header.len() < HEADER_BYTES_MAX {
                        self.header.push(byte);
                    }
                    continue;
                }
                self.ends_with_cr = false;
                self.parse_header()?;
            }
            if self.bulk_bytes_left == 0 && self.elements_left == 0 {
                return Ok((offset, true));
            }
        }
        Ok((offset, false))
    }

    /// Whether the value just completed was a push message.
    pub fn was_push(&self) -> bool {
        self.is_push
    }

    /// Whether the value just completed was an error.
    pub fn was_error(&self) -> bool {
        self.is_error
    }

    /// Whether the value just completed was a protocol error, after which the node closes the connection.
    pub fn was_fatal(&self) -> bool {
        self.is_fatal
    }

    /// Whether the value just completed was [`KILLED`].
    pub fn was_killed(&self) -> bool {
        self.is_killed
    }

    /// Whether an element of the value just completed was the error `NOSCRIPT`.
    pub fn had_nested_noscript(&self) -> bool {
        self.has_nested_noscript
    }

    /// Whether a value has been partly scanned.
    pub fn is_incomplete(&self) -> bool {
        self.elements_left > 0 || self.bulk_bytes_left > 0 || !self.header.is_empty()
    }

    /// Processes a complete header line.
    fn parse_header(&mut self) -> Result<(), InvalidFrame> {
        let header = std::mem::take(&mut self.header);
        let (kind, rest) = header.split_first().ok_or(InvalidFrame)?;
        let count = || {
            let digits = std::str::from_utf8(rest).ok()?.trim_end_matches('\r');
            // The outer `None` means an invalid number. The inner `None` means a negative length, which encodes null.
            digits.parse().map(|count: i64| u64::try_from(count).ok()).ok()
        };
        if self.elements_left == 0 {
            // This line starts a top-level value.
            self.elements_left = 1;
            self.is_push = *kind == b'>';
            self.is_error = matches!(kind, b'-' | b'!');
            self.is_fatal = header.starts_with(PROTOCOL_ERROR);
            self.is_killed = header.trim_ascii_end() == KILLED.trim_ascii_end();
            self.has_nested_noscript = false;
        } else {
            self.has_nested_noscript |= header.starts_with(b"-NOSCRIPT");
        }
        self.elements_left -= 1;
        let children = match kind {
            // Types that consist of a single line.
            b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => 0,
            // Bulk strings, verbatim strings and bulk errors. The content is followed by CRLF.
            b'$' | b'=' | b'!' => {
                self.bulk_bytes_left = count().ok_or(InvalidFrame)?.map_or(0, |length| length.saturating_add(2));
                0
            }
            // Arrays, sets and push messages.
            b'*' | b'~' | b'>' => count().ok_or(InvalidFrame)?.unwrap_or(0),
            // Maps.
            b'%' => count().ok_or(InvalidFrame)?.unwrap_or(0).saturating_mul(2),
            // Attributes: a map, followed by the value that it describes.
            b'|' => count().ok_or(InvalidFrame)?.unwrap_or(0).saturating_mul(2).saturating_add(1),
            _ => return Err(InvalidFrame),
        };
        self.elements_left = self.elements_left.saturating_add(children);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns the lengths of the values in a stream that arrives in chunks of `chunk_bytes` bytes.
    fn lengths(stream: &[u8], chunk_bytes: usize) -> Result<Vec<usize>, InvalidFrame> {
        let (mut scanner, mut lengths, mut length) = (FrameScanner::default(), Vec::new(), 0);
        for mut bytes in stream.chunks(chunk_bytes) {
            while !bytes.is_empty() {
                let (used, ended) = scanner.scan(bytes)?;
                (bytes, length) = (&bytes[used..], length + used);
                if ended {
                    lengths.push(std::mem::take(&mut length));
                }
            }
        }
        assert_eq!(length > 0, scanner.is_incomplete());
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
        for chunk_bytes in 1..=stream.len() {
            assert_eq!(
                lengths(stream.as_bytes(), chunk_bytes).as_ref(),
                Ok(&expected),
                "in chunks of {chunk_bytes} bytes"
            );
        }
        assert_eq!(lengths(b"PING\r\n", 100), Err(InvalidFrame));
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
