//! Replies, and their encoding in RESP2 and RESP3.

use super::output::Output;
use bytes::Bytes;
use std::fmt::Display;
use std::io::Write as _;

/// Approximate memory use of a queued reply that has no data of variable size, in bytes. Also the overhead of an array or map.
const REPLY_OVERHEAD_BYTES: usize = 16;

/// Which version of the protocol a connection speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// The default for a new connection.
    #[default]
    Resp2,
    /// After `HELLO 3`.
    Resp3,
}

impl Protocol {
    /// Returns the version number that `HELLO` uses.
    pub(crate) fn number(self) -> u32 {
        match self {
            Self::Resp2 => 2,
            Self::Resp3 => 3,
        }
    }
}

/// One reply.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    /// `+OK` and the like.
    Status(&'static str),
    /// A status reply whose text is built at run time, for example by a script.
    StatusText(String),
    /// `-ERR …`, without the dash.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A bulk string.
    Bulk(Bytes),
    /// A bulk string from text that is built at run time.
    Text(String),
    /// A bulk string from constant text.
    Word(&'static str),
    /// A null.
    Null,
    /// A null in place of an array; in RESP2 `*-1` instead of `$-1`.
    NullArray,
    /// An array of replies.
    Array(Vec<Self>),
    /// An out-of-band push message; in RESP2 an array.
    Push(Vec<Self>),
    /// Several consecutive replies to one command.
    Multiple(Vec<Self>),
    /// A floating-point number; in RESP2 a bulk string.
    Double(f64),
    /// The reply to `XREAD`: a map from stream names to their entries; in RESP2 an array of pairs.
    Streams(Vec<(Self, Self)>),
    /// A map; in RESP2 a flat array.
    Map(Vec<(Self, Self)>),
    /// Ordered pairs that may repeat; in RESP2 a flat array, in RESP3 an array of arrays.
    Pairs(Vec<(Self, Self)>),
    /// An unordered set; in RESP2 an array.
    Set(Vec<Self>),
    /// Text with a three-letter format code; in RESP2 a plain bulk string.
    Verbatim([u8; 3], Bytes),
    /// An integer of any length, in digits; in RESP2 a bulk string.
    BigNumber(Bytes),
    /// A boolean; in RESP2 1 or 0.
    Boolean(bool),
    /// An already encoded reply, which is sent unchanged in both protocol versions.
    Encoded(Bytes),
}

impl Reply {
    /// `+OK`.
    pub(crate) const OK: Self = Self::Status("OK");

    /// Whether this is an error reply.
    pub(crate) fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    /// Returns a verbatim reply with human-readable text.
    pub(crate) fn verbatim(text: String) -> Self {
        Self::Verbatim(*b"txt", Bytes::from(text))
    }

    /// Returns an integer reply for a count.
    pub(crate) fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Returns an integer reply for an unsigned number.
    pub(crate) fn number(number: u64) -> Self {
        Self::Integer(i64::try_from(number).unwrap_or(i64::MAX))
    }

    /// Returns the approximate memory that the reply uses while it is queued, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Bulk(bytes) | Self::Encoded(bytes) | Self::Verbatim(_, bytes) | Self::BigNumber(bytes) => {
                bytes.len()
            }
            Self::Text(text) | Self::Error(text) | Self::StatusText(text) => text.len(),
            Self::Array(items) | Self::Set(items) | Self::Push(items) | Self::Multiple(items) => {
                items.iter().map(Self::bytes).sum::<usize>() + REPLY_OVERHEAD_BYTES
            }
            Self::Map(pairs) | Self::Pairs(pairs) | Self::Streams(pairs) => {
                pairs.iter().map(|(key, value)| key.bytes() + value.bytes()).sum::<usize>() + REPLY_OVERHEAD_BYTES
            }
            Self::Status(_)
            | Self::Integer(_)
            | Self::Word(_)
            | Self::Null
            | Self::NullArray
            | Self::Boolean(_)
            | Self::Double(_) => REPLY_OVERHEAD_BYTES,
        }
    }

    /// Encodes the reply and appends it to the output.
    pub(crate) fn encode(self, protocol: Protocol, output: &mut Output) {
        let resp3 = protocol == Protocol::Resp3;
        match self {
            Self::Status(text) => write_line(output, b'+', text.as_bytes()),
            Self::StatusText(text) => write_line(output, b'+', one_line(&text).as_bytes()),
            Self::Error(text) => write_line(output, b'-', one_line(&text).as_bytes()),
            Self::Integer(number) => write_header(output, b':', number),
            Self::Bulk(value) => write_bulk(output, value),
            Self::Text(text) => write_bulk(output, Bytes::from(text)),
            Self::Word(text) => write_bulk(output, Bytes::from_static(text.as_bytes())),
            Self::Null => output.push(if resp3 { b"_\r\n" } else { b"$-1\r\n" }),
            Self::NullArray => output.push(if resp3 { b"_\r\n" } else { b"*-1\r\n" }),
            Self::Array(items) => write_aggregate(output, b'*', items, protocol),
            Self::Set(items) => write_aggregate(output, if resp3 { b'~' } else { b'*' }, items, protocol),
            Self::Push(items) => write_aggregate(output, if resp3 { b'>' } else { b'*' }, items, protocol),
            Self::Multiple(items) => items.into_iter().for_each(|item| item.encode(protocol, output)),
            Self::Map(pairs) => {
                let elements_per_pair = if resp3 { 1 } else { 2 };
                write_header(output, if resp3 { b'%' } else { b'*' }, pairs.len() * elements_per_pair);
                for (key, value) in pairs {
                    key.encode(protocol, output);
                    value.encode(protocol, output);
                }
            }
            Self::Double(number) if resp3 => write_line(output, b',', format_double(number).as_bytes()),
            Self::Double(number) => write_bulk(output, Bytes::from(format_double(number))),
            Self::Streams(pairs) => {
                write_header(output, if resp3 { b'%' } else { b'*' }, pairs.len());
                for (name, entries) in pairs {
                    if !resp3 {
                        write_header(output, b'*', 2);
                    }
                    name.encode(protocol, output);
                    entries.encode(protocol, output);
                }
            }
            Self::Pairs(pairs) => {
                write_header(output, b'*', pairs.len() * if resp3 { 1 } else { 2 });
                for (key, value) in pairs {
                    if resp3 {
                        write_header(output, b'*', 2);
                    }
                    key.encode(protocol, output);
                    value.encode(protocol, output);
                }
            }
            Self::Verbatim(format, text) if resp3 => {
                write_header(output, b'=', text.len() + "txt:".len());
                output.push(&format);
                output.push(b":");
                output.push_value(text);
                output.push(b"\r\n");
            }
            Self::BigNumber(digits) if resp3 => write_line(output, b'(', &digits),
            Self::Verbatim(_, text) | Self::BigNumber(text) => write_bulk(output, text),
            Self::Boolean(value) if resp3 => output.push(if value { b"#t\r\n" } else { b"#f\r\n" }),
            Self::Boolean(value) => write_header(output, b':', u8::from(value)),
            Self::Encoded(bytes) => output.push_value(bytes),
        }
    }

    /// Encodes the reply in this version of RESP.
    pub(crate) fn encoded(self, protocol: Protocol) -> Bytes {
        let mut output = Output::default();
        self.encode(protocol, &mut output);
        output.into_bytes()
    }

    /// Whether this is a null reply.
    pub(crate) fn is_null(&self) -> bool {
        match self {
            Self::Null | Self::NullArray => true,
            Self::Encoded(bytes) => matches!(&bytes[..], b"$-1\r\n" | b"*-1\r\n" | b"_\r\n"),
            _ => false,
        }
    }

    /// Wraps a reply that is already [encoded](Reply::encoded). An error is decoded, so that [`Reply::is_error`] recognizes it.
    pub(crate) fn from_encoded(encoded: Bytes) -> Self {
        match encoded.strip_prefix(b"-") {
            Some(error) => Self::Error(String::from_utf8_lossy(error).trim_end().to_owned()),
            None => Self::Encoded(encoded),
        }
    }
}

/// Formats a floating-point number as Redis does.
pub(crate) fn format_double(number: f64) -> String {
    let magnitude = number.abs();
    if magnitude.is_infinite() {
        return String::from(if number > 0.0 { "inf" } else { "-inf" });
    }
    // Above 2^53, `to_string` may replace an integer's last digits with zeros. Redis writes the exact digits up to 2^62.
    if (2f64.powi(53)..=2f64.powi(62)).contains(&magnitude) {
        return format!("{number:.0}");
    }
    if magnitude != 0.0 && !(1e-5..1e21).contains(&magnitude) {
        let text = format!("{number:e}");
        return if text.contains("e-") { text } else { text.replace('e', "e+") };
    }
    number.to_string()
}

fn write_line(output: &mut Output, kind: u8, text: &[u8]) {
    output.push(&[kind]);
    output.push(text);
    output.push(b"\r\n");
}

fn write_header(output: &mut Output, kind: u8, number: impl Display) {
    let mut text = [0; 24];
    let mut rest = &mut text[..];
    // Cannot fail: 24 bytes hold the type byte, a number of up to 20 characters, and CRLF.
    let _ = write!(rest, "{}{number}\r\n", char::from(kind));
    let length = 24 - rest.len();
    output.push(&text[..length]);
}

fn write_bulk(output: &mut Output, value: Bytes) {
    write_header(output, b'$', value.len());
    output.push_value(value);
    output.push(b"\r\n");
}

fn write_aggregate(output: &mut Output, kind: u8, items: Vec<Reply>, protocol: Protocol) {
    write_header(output, kind, items.len());
    for item in items {
        item.encode(protocol, output);
    }
}

/// Replaces line breaks with spaces. An error or status must be one line on the wire, even if it quotes a client's arguments.
fn one_line(text: &str) -> std::borrow::Cow<'_, str> {
    if text.contains(['\r', '\n']) { text.replace(['\r', '\n'], " ").into() } else { text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    async fn wire_text(reply: Reply, protocol: Protocol) -> String {
        let mut output = Output::default();
        reply.encode(protocol, &mut output);
        let (mut writer, mut reader) = tokio::io::duplex(1 << 16);
        std::future::poll_fn(|cx| output.poll_write(&mut writer, cx)).await.unwrap();
        drop(writer);
        let mut received = String::new();
        reader.read_to_string(&mut received).await.unwrap();
        received
    }

    #[tokio::test]
    async fn replies_are_encoded_in_resp2_and_resp3() {
        let map =
            || Reply::Map(vec![(Reply::Word("a"), Reply::Integer(-1)), (Reply::Text("b".into()), Reply::Null)]);
        let cases = [
            (Reply::OK, "+OK\r\n", "+OK\r\n"),
            (Reply::Error("ERR a\r\nb".into()), "-ERR a  b\r\n", "-ERR a  b\r\n"),
            (Reply::Integer(i64::MIN), ":-9223372036854775808\r\n", ":-9223372036854775808\r\n"),
            (Reply::Bulk(Bytes::from_static(b"\0\r\n")), "$3\r\n\0\r\n\r\n", "$3\r\n\0\r\n\r\n"),
            (Reply::Null, "$-1\r\n", "_\r\n"),
            (map(), "*4\r\n$1\r\na\r\n:-1\r\n$1\r\nb\r\n$-1\r\n", "%2\r\n$1\r\na\r\n:-1\r\n$1\r\nb\r\n_\r\n"),
            (Reply::Set(vec![Reply::Word("x")]), "*1\r\n$1\r\nx\r\n", "~1\r\n$1\r\nx\r\n"),
            (Reply::Array(vec![]), "*0\r\n", "*0\r\n"),
            (Reply::verbatim("hi".into()), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
            (Reply::BigNumber(Bytes::from_static(b"-12")), "$3\r\n-12\r\n", "(-12\r\n"),
            (Reply::Boolean(true), ":1\r\n", "#t\r\n"),
        ];
        for (reply, resp2, resp3) in cases {
            assert_eq!(wire_text(reply.clone(), Protocol::Resp2).await, resp2);
            assert_eq!(wire_text(reply, Protocol::Resp3).await, resp3);
        }
    }
}
