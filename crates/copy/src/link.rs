//! A connection to a server of the *source*: the Redis deployment from which data is migrated. A connection carries either requests
//! and replies, or the replication stream. The commands in that stream are parsed like replies.

use super::config::{Address, SourceConfig};
use super::tls::{self, Tls};
use annulus_redis::protocol::encode_request;
use bytes::Bytes;
use socket2::{SockRef, TcpKeepalive};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, split};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// Timeout for one reply. `DUMP` of a collection of several gigabytes takes many seconds.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// A server is considered down if its host has not responded for this long.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for finding out whether a server uses TLS.
const SCHEME_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the next message or replicated command. A server sends a ping, or answers ours, every ten seconds.
const FEED_TIMEOUT: Duration = Duration::from_secs(60);
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of a string in a message or replicated command. A longer string is read as empty: only keys matter there, and
/// Annulus cannot store such a key.
pub const FEED_STRING_BYTES_MAX: u64 = 64 << 10;
/// Maximum length of a line in a reply, in bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Prefixes of the error replies that a retry would get too, each with its remedy.
const PERMANENT_ERRORS: [(&str, &str); 9] = [
    ("NOPERM", "grant the user the permissions that the manual lists"),
    ("NOAUTH", "set REDIS_PASSWORD"),
    ("WRONGPASS", "correct REDIS_USERNAME and REDIS_PASSWORD"),
    ("ERR invalid password", "correct REDIS_PASSWORD"),
    ("ERR AUTH", "set REDIS_USERNAME, or unset REDIS_PASSWORD"),
    ("ERR Client sent AUTH", "unset REDIS_PASSWORD"),
    ("ERR wrong number of arguments for 'auth'", "unset REDIS_USERNAME, because Redis 5 has no users"),
    ("DENIED", "set a password on the source"),
    ("ERR unknown command", "enable this command on the source, or import an RDB file instead"),
];
/// The prefix of the reply to any request on a connection that the server has no room for.
const TOO_MANY_CLIENTS: &str = "ERR max number of clients";

/// Error from a request to the source.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The source has rejected the request, and would reject a retry too.
    #[error("{0}")]
    Refused(String),
    /// The source is unreachable, or has returned a transient error.
    #[error("{0}")]
    Transient(String),
}

/// A reply, or a command in the replication stream.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A null bulk string or null array.
    Null,
    /// A simple string, such as `+OK`.
    Simple(String),
    Error(String),
    Number(i64),
    /// A bulk string.
    String(Bytes),
    Array(Vec<Reply>),
}

/// A pipeline of requests.
#[derive(Default)]
pub struct Requests {
    bytes: Vec<u8>,
    count: usize,
}

/// The read half of a connection, with a RESP parser.
pub struct Incoming<R> {
    reader: BufReader<R>,
    /// Number of bytes read so far.
    bytes: u64,
}

/// A connection, with or without TLS.
type Stream = Either<TcpStream, TlsStream<TcpStream>>;

/// An authenticated connection.
pub struct Link {
    address: Address,
    incoming: Incoming<ReadHalf<Stream>>,
    writer: WriteHalf<Stream>,
}

/// The write half of a connection whose read half is used separately.
pub struct Outgoing(WriteHalf<Stream>);

impl SourceError {
    /// Classifies the failure of a connection.
    fn from_io(address: &Address, error: &io::Error) -> Self {
        let remedy = match tls_error(error) {
            Some(cause) => tls::remedy(cause),
            None if error.kind() == ErrorKind::InvalidData => Some("check the port, and use rediss:// for TLS"),
            None => None,
        };
        match remedy {
            Some(remedy) => Self::Refused(format!("{address}: {error}; {remedy}")),
            None => Self::Transient(format!("{address}: {error}")),
        }
    }

    /// Treats an `ERR` or `OOM` reply, which `Link` reports as transient, as a refusal of the request. A full source may stay full.
    pub fn into_refusal(self) -> Self {
        match self {
            Self::Transient(why) if why.starts_with("ERR") && !why.starts_with(TOO_MANY_CLIENTS) => {
                Self::Refused(why)
            }
            Self::Transient(why) if why.starts_with("OOM") => Self::Refused(why),
            error => error,
        }
    }
}

impl Requests {
    /// Adds a request.
    pub fn add(&mut self, words: &[&[u8]]) {
        self.count += 1;
        self.bytes.extend(encode_request(words));
    }
}

impl Reply {
    /// Converts an error reply to a `SourceError`. Returns any other reply unchanged.
    pub fn into_result(self) -> Result<Self, SourceError> {
        let Self::Error(error) = self else { return Ok(self) };
        Err(match PERMANENT_ERRORS.iter().find(|(prefix, _)| error.starts_with(prefix)) {
            Some((_, remedy)) => SourceError::Refused(format!("{}; {remedy}", error.trim_end_matches(['.', ' ']))),
            None => SourceError::Transient(error),
        })
    }

    /// Returns a bulk string, simple string or integer as text.
    pub fn text(&self) -> String {
        match self {
            Self::String(text) => String::from_utf8_lossy(text).into_owned(),
            Self::Simple(text) => text.clone(),
            Self::Number(number) => number.to_string(),
            _ => String::new(),
        }
    }

    /// Returns the elements of an array of bulk strings. Any other element is returned as an empty string.
    fn into_strings(self) -> Vec<Bytes> {
        let string = |reply| if let Self::String(string) = reply { string } else { Bytes::new() };
        self.elements().into_iter().map(string).collect()
    }

    /// Returns the elements of an array.
    pub fn elements(self) -> Vec<Self> {
        if let Self::Array(elements) = self { elements } else { Vec::new() }
    }
}

impl<R: AsyncRead + Send + Unpin> Incoming<R> {
    /// Wraps a stream from which nothing has been read yet.
    pub fn new(reader: R) -> Self {
        Self { reader: BufReader::with_capacity(64 << 10, reader), bytes: 0 }
    }

    /// Reads the next reply. Strings longer than `string_bytes_max` are skipped and returned as empty.
    pub async fn next(&mut self, string_bytes_max: u64) -> io::Result<Reply> {
        let malformed = || io::Error::new(ErrorKind::InvalidData, "the response is not in the Redis protocol");
        let line = loop {
            let mut line = Vec::new();
            self.bytes += (&mut self.reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? as u64;
            if line.pop() != Some(b'\n') {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            // Servers send empty lines as keepalives to waiting replicas.
            if !line.trim_ascii().is_empty() {
                break String::from_utf8_lossy(line.trim_ascii()).into_owned();
            }
        };
        let (kind, rest) = line.split_at_checked(1).ok_or_else(malformed)?;
        let number = || rest.parse::<i64>().map_err(|_| malformed());
        Ok(match kind {
            "+" => Reply::Simple(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            ":" => Reply::Number(number()?),
            "$" | "*" if number()? < 0 => Reply::Null,
            "$" => Reply::String(self.read_bulk_string(number()?.unsigned_abs(), string_bytes_max).await?),
            "*" => {
                let mut elements = Vec::new();
                for _ in 0..number()? {
                    elements.push(Box::pin(self.next(string_bytes_max)).await?);
                }
                Reply::Array(elements)
            }
            _ => return Err(malformed()),
        })
    }

    /// Passes the words of each message or replicated command to `handle`, with its size in bytes, until the connection fails.
    pub async fn for_each(mut self, mut handle: impl FnMut(Vec<Bytes>, u64)) -> io::Error {
        loop {
            let bytes_before = self.bytes;
            match timeout(FEED_TIMEOUT, self.next(FEED_STRING_BYTES_MAX)).await {
                Ok(Ok(reply)) => handle(reply.into_strings(), self.bytes - bytes_before),
                Ok(Err(error)) => return error,
                Err(_) => return ErrorKind::TimedOut.into(),
            }
        }
    }

    async fn read_bulk_string(&mut self, length: u64, bytes_max: u64) -> io::Result<Bytes> {
        let mut string = Vec::new();
        let mut body = (&mut self.reader).take(length);
        let read = match length <= bytes_max {
            true => body.read_to_end(&mut string).await? as u64,
            false => tokio::io::copy_buf(&mut body, &mut tokio::io::sink()).await?,
        };
        let mut crlf = [0; 2];
        self.reader.read_exact(&mut crlf).await?;
        self.bytes += read + 2;
        if read < length { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(string.into()) }
    }
}

impl Link {
    /// Connects and authenticates. The caller must limit the time.
    pub async fn open(config: &SourceConfig, address: &Address) -> Result<Self, SourceError> {
        let stream = connect(config, address).await.map_err(|error| SourceError::from_io(address, &error))?;
        let (reader, writer) = split(stream);
        let mut link = Self { address: address.clone(), incoming: Incoming::new(reader), writer };
        if !config.login.is_empty() {
            let words = std::iter::once("AUTH").chain(config.login.iter().map(String::as_str));
            link.request(&words.map(str::as_bytes).collect::<Vec<_>>()).await?;
        }
        Ok(link)
    }

    /// Returns the address to which the connection was opened.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Sends a request and returns its reply. An error reply becomes a `SourceError`.
    pub async fn request(&mut self, words: &[&[u8]]) -> Result<Reply, SourceError> {
        let mut requests = Requests::default();
        requests.add(words);
        let mut replies = self.request_all(&requests).await?;
        replies.pop().unwrap_or(Reply::Null).into_result()
    }

    /// Sends a pipeline of requests, and returns their replies.
    pub async fn request_all(&mut self, requests: &Requests) -> Result<Vec<Reply>, SourceError> {
        if let Err(error) = send(&mut self.writer, requests).await {
            // The server may have said why it closed the connection, for example in a TLS alert.
            self.receive().await?.into_result()?;
            return Err(SourceError::from_io(&self.address, &error));
        }
        let mut replies = Vec::with_capacity(requests.count);
        for _ in 0..requests.count {
            replies.push(self.receive().await?);
        }
        Ok(replies)
    }

    async fn receive(&mut self) -> Result<Reply, SourceError> {
        let reply = timeout(REPLY_TIMEOUT, self.incoming.next(u64::MAX)).await;
        let reply = reply.unwrap_or_else(|_| Err(io::Error::new(ErrorKind::TimedOut, "no response")));
        reply.map_err(|error| SourceError::from_io(&self.address, &error))
    }

    /// Passes the messages of a subscribed connection to `handle`, as [`Incoming::for_each`] does.
    pub async fn receive_messages(self, handle: impl FnMut(Vec<Bytes>, u64)) -> io::Error {
        let (incoming, outgoing) = self.split();
        tokio::select! {
            error = outgoing.repeat(&[b"PING"], PING_INTERVAL) => error,
            error = incoming.for_each(handle) => error,
        }
    }

    /// Splits the connection into its read and write halves.
    pub fn split(self) -> (Incoming<impl AsyncRead + Send + Unpin>, Outgoing) {
        (self.incoming, Outgoing(self.writer))
    }
}

impl Outgoing {
    /// Sends a request periodically, until a write fails.
    pub async fn repeat(mut self, words: &[&[u8]], interval: Duration) -> io::Error {
        let mut request = Requests::default();
        request.add(words);
        loop {
            tokio::time::sleep(interval).await;
            if let Err(error) = send(&mut self.0, &request).await {
                return error;
            }
        }
    }
}

/// Fails if the configured server responds to the scheme that the URL does not have. With the wrong scheme, a server closes the
/// connection or stays silent, which looks like an outage. This check sends no credentials.
pub async fn check_scheme(config: &SourceConfig) -> Result<(), SourceError> {
    let address = &config.address;
    let mut other = SourceConfig { address: address.clone(), login: Vec::new(), tls: None };
    let remedy = async {
        if config.tls.is_some() {
            let mut requests = Requests::default();
            requests.add(&[b"PING"]);
            Link::open(&other, address).await.ok()?.request_all(&requests).await.ok()?;
            return Some("does not use TLS; start the URL with redis://");
        }
        other.tls = Some(Tls::new(&address.host, &BTreeMap::new()).ok()?);
        let has_certificate = match connect(&other, address).await {
            Ok(_) => true,
            Err(error) => matches!(tls_error(&error), Some(rustls::Error::InvalidCertificate(_))),
        };
        has_certificate.then_some("requires TLS; start the URL with rediss://")
    };
    match timeout(SCHEME_CHECK_TIMEOUT, remedy).await {
        Ok(Some(remedy)) => Err(SourceError::Refused(format!("{address} {remedy}"))),
        _ => Ok(()),
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

async fn connect(config: &SourceConfig, address: &Address) -> io::Result<Stream> {
    let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
    stream.set_nodelay(true)?;
    let keepalive =
        TcpKeepalive::new().with_time(UNRESPONSIVE_TIMEOUT / 3).with_interval(UNRESPONSIVE_TIMEOUT / 3);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    #[cfg(target_os = "linux")]
    SockRef::from(&stream).set_tcp_user_timeout(Some(UNRESPONSIVE_TIMEOUT))?;
    Ok(match &config.tls {
        Some(tls) => Either::Right(tls.connect(&address.host, stream).await?),
        None => Either::Left(stream),
    })
}

async fn send(writer: &mut WriteHalf<Stream>, requests: &Requests) -> io::Result<()> {
    writer.write_all(&requests.bytes).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replies_and_commands_are_parsed_and_their_bytes_counted() -> io::Result<()> {
        let stream = b"\n+OK\r\n*2\r\n$3\r\nDEL\r\n$1\r\na\r\n$-1\r\n:-7\r\n-ERR no\r\n*2\r\n*0\r\n$6\r\n\r\n\r\n\r\n\r\n$2\r\nab";
        let (mut incoming, string_bytes_max) = (Incoming::new(&stream[..]), 5);
        let string = |text: &'static str| Reply::String(Bytes::from_static(text.as_bytes()));
        for expected in [
            Reply::Simple(String::from("OK")),
            Reply::Array(vec![string("DEL"), string("a")]),
            Reply::Null,
            Reply::Number(-7),
            Reply::Error(String::from("ERR no")),
            // The last string exceeds `string_bytes_max`, so it is skipped.
            Reply::Array(vec![Reply::Array(Vec::new()), string("")]),
        ] {
            assert_eq!(incoming.next(string_bytes_max).await?, expected);
        }
        // The last 6 bytes are an incomplete string, which has not been read yet.
        assert_eq!(incoming.bytes, stream.len() as u64 - 6);
        assert_eq!(
            incoming.next(string_bytes_max).await.map_err(|error| error.kind()),
            Err(ErrorKind::UnexpectedEof)
        );
        assert!(Incoming::new(&b"PING\r\n"[..]).next(string_bytes_max).await.is_err());
        Ok(())
    }
}
