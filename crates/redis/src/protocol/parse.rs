//! Parses requests from a byte stream: arrays of bulk strings, and inline commands.
//!
//! The parser owns no bytes. It scans the connection's read buffer, remembers its position, and splits each complete request off
//! the front of the buffer. Every argument is a slice of that buffer, never a copy.

use super::error::{CommandError, value_too_large};
use super::inline;
use crate::config::Limits;
use bytes::{Buf, Bytes, BytesMut};
use std::ops::Range;
use std::time::Duration;

/// Length of the `\r\n` that follows each argument.
const CRLF_BYTES: usize = 2;
/// Maximum length of an inline command or header line in bytes, as in Redis.
const LINE_BYTES_MAX: usize = 64 << 10;
/// An oversized argument of up to this many bytes is skipped, and its request fails. A longer argument closes the connection, as
/// in Redis.
const SKIP_BYTES_MAX: i64 = 512 << 20;
/// Maximum length of an argument of `BF.LOADCHUNK`. Redis's `BF.SCANDUMP` returns chunks of this size. They may
/// exceed the limit for values, because a chunk is not stored as one value.
const FILTER_DUMP_BYTES_MAX: usize = 16 << 20;

/// Memory overhead of an argument, in bytes: the `Range` that locates it during parsing, plus its final `Bytes` handle.
pub(crate) const ARGUMENT_BYTES: usize = size_of::<Range<usize>>() + size_of::<Bytes>();

/// The parser retains capacity for at most this many arguments between requests.
const RETAINED_ARGUMENTS_MAX: usize = 256;

/// Maximum number of arguments of a request before authentication, as in Redis.
const UNAUTHENTICATED_ARGUMENTS_MAX: i64 = 10;
/// Maximum size of a request before authentication, in bytes. Redis allows 16 KiB per argument, which would let 10,000
/// unauthenticated connections use too much memory.
const UNAUTHENTICATED_BYTES_MAX: usize = 4 << 10;

/// A parsed request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// A command with its arguments, the name first; never empty.
    Command {
        /// Slices of the read buffer.
        arguments: Vec<Bytes>,
        /// Size of the request on the wire, in bytes.
        bytes: usize,
    },
    /// A request that exceeded a limit. It was read to its end and discarded.
    Oversize(Oversize),
}

/// Which limit a request exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Oversize {
    /// An argument is longer than both the maximum key length and the maximum value length.
    #[error("{}", value_too_large(.bytes, .bytes_max))]
    Argument {
        /// Its length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// Other clients use too much of the memory budget that all connections share.
    #[error("OVERLOADED other clients are using too much memory to accept a request of {bytes} bytes")]
    OutOfMemory {
        /// The memory that the request needs.
        bytes: usize,
    },
    /// The arguments together are too large.
    #[error(
        "ERR command too large (limit {bytes_max} bytes); nothing was written. Divide it into several commands"
    )]
    Request {
        /// The limit.
        bytes_max: usize,
    },
}

/// Input that violates the Redis protocol. The connection has to be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    /// The argument count is not a number, or exceeds the limit.
    #[error("ERR Protocol error: invalid multibulk length")]
    ArgumentCount,
    /// An argument length is not a number, or is too large to skip.
    #[error("ERR Protocol error: invalid bulk length")]
    BulkLength,
    /// An argument does not start with `$`.
    #[error("ERR Protocol error: expected '$', got '{0}'")]
    NoBulk(char),
    /// The line with the argument count is too long.
    #[error("ERR Protocol error: too big mbulk count string")]
    LongArgumentCount,
    /// The line with an argument length is too long.
    #[error("ERR Protocol error: too big bulk count string")]
    LongBulkLength,
    /// The request has more arguments than are allowed before authentication.
    #[error("ERR Protocol error: unauthenticated multibulk length")]
    UnauthenticatedArgumentCount,
    /// The request is larger than is allowed before authentication.
    #[error("ERR Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    /// An inline command is too long.
    #[error("ERR Protocol error: too big inline request")]
    LongInline,
    /// The quotes of an inline command do not balance.
    #[error("ERR Protocol error: unbalanced quotes in request")]
    Quotes,
}

/// Parser of one connection's requests.
#[derive(Debug)]
pub(crate) struct RequestParser {
    limits: ParserLimits,
    /// Everything in the buffer before this offset has been parsed.
    position: usize,
    /// The search for the next line ending resumes at this offset. The bytes from `position` to here contain no line ending.
    searched: usize,
    /// Number of arguments of the current request that are still to come.
    arguments_left: usize,
    /// Length of the current argument, once its `$N` header has been parsed.
    bulk_length: Option<usize>,
    /// Where the completed arguments of the current request are in the buffer.
    arguments: Vec<Range<usize>>,
    /// Set once the current request is known to exceed a limit. The rest of it is discarded as it arrives.
    oversize: Option<Oversize>,
    /// Number of bytes of a discarded argument that have not been dropped from the input yet.
    bytes_to_skip: usize,
    /// Whether the client has authenticated. Until then, only small requests are accepted.
    pub(crate) authenticated: bool,
}

#[derive(Clone, Copy, Debug)]
struct ParserLimits {
    arguments_max: usize,
    argument_bytes_max: usize,
    request_bytes_max: usize,
}

impl RequestParser {
    /// Creates a parser that enforces these limits.
    pub(crate) fn new(limits: &Limits) -> Self {
        let limits = ParserLimits {
            arguments_max: limits.command_arguments_max,
            argument_bytes_max: limits.value_bytes_max.max(limits.key_bytes_max),
            request_bytes_max: limits.connection_request_bytes_max,
        };
        Self {
            limits,
            position: 0,
            searched: 0,
            arguments_left: 0,
            bulk_length: None,
            arguments: Vec::new(),
            oversize: None,
            bytes_to_skip: 0,
            authenticated: true,
        }
    }

    /// Splits the next request off the front of `input`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// Fails if the input violates the protocol. Nothing after that point can be parsed.
    pub(crate) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        loop {
            if self.arguments_left == 0 {
                match input.first() {
                    None => return Ok(None),
                    Some(b'*') => {
                        if !self.parse_array_header(input)? {
                            return Ok(None);
                        }
                        continue;
                    }
                    Some(_) => match self.parse_inline(input)? {
                        Some(Request::Command { arguments, .. }) if arguments.is_empty() => continue,
                        request => return Ok(request),
                    },
                }
            }
            if !self.parse_argument(input)? {
                return Ok(None);
            }
            if self.arguments_left == 0 {
                return Ok(Some(self.finish(input)));
            }
        }
    }

    /// Returns how many more bytes the current argument needs, beyond those in the buffer.
    pub(crate) fn bytes_needed(&self, input: &BytesMut) -> usize {
        self.bulk_length.map_or(0, |length| (self.position + length + CRLF_BYTES).saturating_sub(input.len()))
    }

    /// Returns the memory that the current request needs so far: its parsed bytes, the declared length of the current argument,
    /// and `ARGUMENT_BYTES` for each completed argument.
    pub(crate) fn held_bytes(&self) -> usize {
        self.position + self.bulk_length.unwrap_or(0) + self.arguments.len() * ARGUMENT_BYTES
    }

    /// Discards the incomplete request for lack of memory. Once the rest of the request has been skipped, `next` returns
    /// [`Oversize::OutOfMemory`], unless the request also exceeds a size limit.
    pub(crate) fn discard(&mut self, input: &mut BytesMut) {
        self.oversize = self.oversize.or(Some(Oversize::OutOfMemory { bytes: self.held_bytes() }));
        self.skip_argument(input);
    }

    /// Whether a request has been partly parsed.
    pub(crate) fn has_partial_request(&self) -> bool {
        self.arguments_left > 0
    }

    /// Parses `*N`. Returns `false` if more bytes are needed.
    fn parse_array_header(&mut self, input: &mut BytesMut) -> Result<bool, ProtocolError> {
        let Some(line) = self.next_line(input, ProtocolError::LongArgumentCount)? else { return Ok(false) };
        let count = integer(&input[line][1..]).ok_or(ProtocolError::ArgumentCount)?;
        let count_max = i64::try_from(self.limits.arguments_max).unwrap_or(i64::MAX);
        if count > count_max {
            return Err(ProtocolError::ArgumentCount);
        }
        if !self.authenticated && count > UNAUTHENTICATED_ARGUMENTS_MAX {
            return Err(ProtocolError::UnauthenticatedArgumentCount);
        }
        self.arguments_left = usize::try_from(count).unwrap_or(0);
        if self.arguments_left == 0 {
            self.drop_parsed(input);
        }
        Ok(true)
    }

    /// Parses one `$N` and its bytes. Returns `false` if more bytes are needed.
    fn parse_argument(&mut self, input: &mut BytesMut) -> Result<bool, ProtocolError> {
        if self.bulk_length.is_none() && self.bytes_to_skip == 0 && !self.parse_bulk_header(input)? {
            return Ok(false);
        }
        if self.bytes_to_skip > 0 {
            let dropped = self.bytes_to_skip.min(input.len());
            input.advance(dropped);
            self.bytes_to_skip -= dropped;
            if self.bytes_to_skip > 0 {
                return Ok(false);
            }
        } else if let Some(length) = self.bulk_length {
            let end = self.position + length;
            if input.len() < end + CRLF_BYTES {
                return Ok(false);
            }
            self.arguments.push(self.position..end);
            self.position = end + CRLF_BYTES;
            self.searched = self.position;
            self.bulk_length = None;
        }
        self.arguments_left -= 1;
        Ok(true)
    }

    fn parse_bulk_header(&mut self, input: &mut BytesMut) -> Result<bool, ProtocolError> {
        if let Some(&first) = input.get(self.position)
            && first != b'$'
        {
            return Err(ProtocolError::NoBulk(char::from(first)));
        }
        let Some(line) = self.next_line(input, ProtocolError::LongBulkLength)? else { return Ok(false) };
        let length = integer(&input[line][1..]).filter(|length| (0..=SKIP_BYTES_MAX).contains(length));
        let length = length.and_then(|length| usize::try_from(length).ok()).ok_or(ProtocolError::BulkLength)?;
        if !self.authenticated && self.position + length > UNAUTHENTICATED_BYTES_MAX {
            return Err(ProtocolError::UnauthenticatedBulkLength);
        }
        self.bulk_length = Some(length);
        let ParserLimits { mut argument_bytes_max, request_bytes_max, .. } = self.limits;
        if length > argument_bytes_max
            && self.arguments.first().is_some_and(|name| input[name.clone()].eq_ignore_ascii_case(b"bf.loadchunk"))
        {
            argument_bytes_max = argument_bytes_max.max(FILTER_DUMP_BYTES_MAX);
        }
        if length > argument_bytes_max {
            self.oversize = Some(Oversize::Argument { bytes: length, bytes_max: argument_bytes_max });
        } else if self.oversize.is_none() && self.position + length > request_bytes_max {
            self.oversize = Some(Oversize::Request { bytes_max: request_bytes_max });
        }
        if self.oversize.is_some() {
            self.skip_argument(input);
        }
        Ok(true)
    }

    /// Drops the parsed part of the request. The bytes of the current argument will be dropped as they arrive.
    fn skip_argument(&mut self, input: &mut BytesMut) {
        self.bytes_to_skip += self.bulk_length.take().map_or(0, |length| length + CRLF_BYTES);
        self.drop_parsed(input);
    }

    /// Parses an inline command, which may be empty. Returns `None` if more bytes are needed.
    fn parse_inline(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        let Some(line) = self.next_line(input, ProtocolError::LongInline)? else { return Ok(None) };
        let arguments = inline::split_words(&input[line]).ok_or(ProtocolError::Quotes)?;
        let bytes = self.position;
        self.drop_parsed(input);
        Ok(Some(Request::Command { arguments, bytes }))
    }

    fn finish(&mut self, input: &mut BytesMut) -> Request {
        if let Some(oversize) = self.oversize.take() {
            return Request::Oversize(oversize);
        }
        let bytes = self.position;
        let frame = input.split_to(bytes).freeze();
        let arguments = self.arguments.drain(..).map(|range| frame.slice(range)).collect();
        self.arguments.shrink_to(RETAINED_ARGUMENTS_MAX);
        self.position = 0;
        self.searched = 0;
        Request::Command { arguments, bytes }
    }

    /// Returns the range of the next line in the buffer, without its line ending, or `None` if the line is incomplete.
    fn next_line(&mut self, input: &[u8], too_long: ProtocolError) -> Result<Option<Range<usize>>, ProtocolError> {
        let start = self.position;
        let bytes_max = match self.authenticated {
            true => LINE_BYTES_MAX,
            false => UNAUTHENTICATED_BYTES_MAX.saturating_sub(start),
        };
        let from = self.searched.max(start);
        let Some(offset) = input[from..].iter().position(|&byte| byte == b'\n') else {
            self.searched = input.len();
            return if input.len() - start > bytes_max { Err(too_long) } else { Ok(None) };
        };
        let end = from + offset;
        if end - start > bytes_max {
            return Err(too_long);
        }
        self.position = end + 1;
        self.searched = self.position;
        let carriage_return = end > start && input[end - 1] == b'\r';
        Ok(Some(start..end - usize::from(carriage_return)))
    }

    fn drop_parsed(&mut self, input: &mut BytesMut) {
        input.advance(self.position);
        self.position = 0;
        self.searched = 0;
        self.arguments.clear();
        self.arguments.shrink_to(RETAINED_ARGUMENTS_MAX);
    }
}

/// Parses a decimal integer in Redis's canonical form: no `+`, no leading zeros, no spaces.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    match text {
        b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// Maximum timeout of a blocking command, in milliseconds. Redis's limit is higher: 2^63 minus the current Unix time.
const TIMEOUT_MS_MAX: u64 = 1 << 62;

/// Parses a timeout in milliseconds. Zero means no timeout.
pub(crate) fn parse_timeout_ms(text: &[u8]) -> Result<Duration, CommandError> {
    timeout_from_ms(integer(text).ok_or(CommandError::Fixed("ERR timeout is not an integer or out of range"))?)
}

/// Parses a timeout in seconds, which may be fractional. Zero means no timeout.
pub(crate) fn parse_timeout_seconds(text: &[u8]) -> Result<Duration, CommandError> {
    let seconds = std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    let seconds = seconds.filter(|seconds| !seconds.is_nan());
    let seconds = seconds.ok_or(CommandError::Fixed("ERR timeout is not a float or out of range"))?;
    // The cast saturates if the value is out of range.
    timeout_from_ms((seconds * 1000.0).ceil() as i64)
}

fn timeout_from_ms(ms: i64) -> Result<Duration, CommandError> {
    match u64::try_from(ms) {
        Ok(ms) if ms <= TIMEOUT_MS_MAX => Ok(Duration::from_millis(ms)),
        Ok(_) => Err(CommandError::Fixed("ERR timeout is out of range")),
        Err(_) => Err(CommandError::Fixed("ERR timeout is negative")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn limits() -> Limits {
        Limits {
            key_bytes_max: 10,
            value_bytes_max: 20,
            connection_request_bytes_max: 200,
            command_arguments_max: 8,
            ..Limits::default()
        }
    }

    /// Feeds the chunks to a parser one by one. Returns the parsed requests, and the error if there was one.
    fn feed<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> (Vec<Request>, Option<ProtocolError>) {
        let (mut parser, mut input) = (RequestParser::new(&limits()), BytesMut::new());
        let mut requests = Vec::new();
        for chunk in chunks {
            input.extend_from_slice(chunk);
            loop {
                match parser.next(&mut input) {
                    Ok(Some(request)) => requests.push(request),
                    Ok(None) => break,
                    Err(error) => return (requests, Some(error)),
                }
            }
            let bytes_max = 2 * LINE_BYTES_MAX + limits().connection_request_bytes_max;
            assert!(input.len() < bytes_max, "the buffer stays bounded: {}", input.len());
        }
        (requests, None)
    }

    fn feed_whole(bytes: &[u8]) -> (Vec<Request>, Option<ProtocolError>) {
        feed([bytes])
    }

    fn encoded(arguments: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in arguments {
            bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
            bytes.extend_from_slice(argument);
            bytes.extend_from_slice(b"\r\n");
        }
        bytes
    }

    fn arguments(request: &Request) -> Vec<Vec<u8>> {
        match request {
            Request::Command { arguments, .. } => arguments.iter().map(|argument| argument.to_vec()).collect(),
            Request::Oversize(oversize) => panic!("{oversize}"),
        }
    }

    proptest! {
        #[test]
        fn chunking_does_not_matter(
            commands in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..8), 0..6),
            cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
        ) {
            let bytes: Vec<u8> = commands.iter().flat_map(|command| encoded(command)).collect();
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
            cuts.extend([0, bytes.len()]);
            cuts.sort_unstable();
            let (requests, error) = feed(cuts.windows(2).map(|cut| &bytes[cut[0]..cut[1]]));
            prop_assert_eq!(error, None);
            prop_assert_eq!(requests.iter().map(arguments).collect::<Vec<_>>(), commands);
        }

        #[test]
        fn hostile_bytes_never_panic(
            bytes in prop::collection::vec(prop_oneof![
                4 => prop::sample::select(b"*$\r\n0123456789-\"' x".to_vec()),
                1 => any::<u8>(),
            ], 0..400),
            chunk in 1usize..40,
        ) {
            let unsplit = feed_whole(&bytes);
            let in_chunks = feed(bytes.chunks(chunk));
            prop_assert_eq!(unsplit, in_chunks);
        }

        #[test]
        fn integers_round_trip(value: i64) {
            prop_assert_eq!(integer(value.to_string().as_bytes()), Some(value));
        }
    }

    #[test]
    fn invalid_integers_are_rejected() {
        for text in ["", "-", "+1", "01", "-0", " 1", "1 ", "1.0", "9223372036854775808", "99999999999999999999"] {
            assert_eq!(integer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn oversized_value_is_skipped_and_parsing_continues() {
        let mut bytes = encoded(&[b"SET".to_vec(), b"a".to_vec(), vec![b'x'; 100], b"EX".to_vec()]);
        bytes.extend(encoded(&[b"PING".to_vec()]));
        for chunk in [1, 7, 1000] {
            let (requests, error) = feed(bytes.chunks(chunk));
            assert_eq!(error, None);
            assert_eq!(requests[0], Request::Oversize(Oversize::Argument { bytes: 100, bytes_max: 20 }));
            assert_eq!(arguments(&requests[1]), [b"PING".to_vec()]);
        }
    }

    #[test]
    fn a_request_over_the_limit_is_skipped() {
        let mut bytes = b"*8\r\n".to_vec();
        for _ in 0..8 {
            bytes.extend(b"$20\r\n01234567890123456789\r\n");
        }
        bytes.extend(b"PING\r\n");
        let (requests, error) = feed(bytes.chunks(3));
        assert_eq!(error, None);
        assert_eq!(requests[0], Request::Oversize(Oversize::Request { bytes_max: 200 }));
        assert_eq!(arguments(&requests[1]), [b"PING".to_vec()]);
    }

    #[test]
    fn protocol_errors_have_the_texts_of_redis() {
        let error = |bytes: &[u8]| feed_whole(bytes).1.map(|error| error.to_string()).unwrap_or_default();
        assert_eq!(error(b"*9\r\n"), "ERR Protocol error: invalid multibulk length");
        assert_eq!(error(b"*x\r\n"), "ERR Protocol error: invalid multibulk length");
        assert_eq!(error(b"*1\r\n:1\r\n"), "ERR Protocol error: expected '$', got ':'");
        assert_eq!(error(b"*1\r\n$-1\r\n"), "ERR Protocol error: invalid bulk length");
        assert_eq!(error(b"*1\r\n$536870913\r\n"), "ERR Protocol error: invalid bulk length");
        assert_eq!(error(b"GET \"a\r\n"), "ERR Protocol error: unbalanced quotes in request");
        assert_eq!(error(&[b'x'; LINE_BYTES_MAX + 1]), "ERR Protocol error: too big inline request");
        assert_eq!(error(&[b'*'; LINE_BYTES_MAX + 1]), "ERR Protocol error: too big mbulk count string");
    }

    #[test]
    fn empty_requests_are_ignored() {
        let (requests, error) = feed_whole(b"\r\n*0\r\n*-1\r\n  \r\nPING\r\n");
        assert_eq!(error, None);
        assert_eq!(requests.len(), 1);
        let (mut parser, mut input) = (RequestParser::new(&limits()), BytesMut::from(&b"*1\r\n$15\r\nabc"[..]));
        assert_eq!(parser.next(&mut input), Ok(None));
        assert!(parser.has_partial_request());
        assert_eq!(parser.bytes_needed(&input), 14);
    }
}
