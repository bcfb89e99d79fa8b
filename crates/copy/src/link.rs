//! A connection to a server of the *source*: the Redis deployment from which data is migrated. A connection carries either requests
//! and replies, or the replication stream. The commands in that stream are parsed like replies.

use annulus_redis::protocol::encode_request;
use anyhow::Context;
use bytes::Bytes;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use socket2::{SockRef, TcpKeepalive};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, split};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one reply. `DUMP` of a collection of several gigabytes takes many seconds.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// A server is considered down if its host has not responded for this long.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of a line in a reply, in bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Prefixes of the error replies that a retry would get too.
const PERMANENT_ERROR_PREFIXES: [&str; 6] =
    ["NOPERM", "NOAUTH", "WRONGPASS", "ERR AUTH", "ERR invalid password", "ERR unknown command"];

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

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub host: String,
    pub port: u16,
}

/// The settings for connecting to the source's servers.
pub struct SourceConfig {
    /// The server that is contacted first.
    pub address: Address,
    /// The arguments of `AUTH`: an optional user name, and the password. Empty if there is no password.
    login: Vec<String>,
    tls: Option<Arc<ClientConfig>>,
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
    pub bytes: u64,
}

/// A connection, with or without TLS.
type Stream = Either<TcpStream, TlsStream<TcpStream>>;

/// An authenticated connection.
pub struct Link {
    incoming: Incoming<ReadHalf<Stream>>,
    writer: WriteHalf<Stream>,
}

/// The write half of a connection whose read half is used separately.
pub struct Outgoing(WriteHalf<Stream>);

impl SourceConfig {
    /// Parses `redis://USER:PASSWORD@HOST:PORT` or `rediss://…`. Certificates, and any credentials that the URL omits, come from
    /// the environment.
    pub fn parse(url: &str, environment: &BTreeMap<String, String>) -> anyhow::Result<Self> {
        let uri: http::Uri = url.parse().context("the URL is invalid")?;
        let authority = uri.authority().context("the URL has no host")?.as_str();
        let (user, password) = match authority.rsplit_once('@') {
            Some((login, _)) => login.split_once(':').unwrap_or((login, "")),
            None => ("", ""),
        };
        let from_url_or_env = |text: &str, variable: &str| {
            let decoded = Some(percent_decode(text)).filter(|text| !text.is_empty());
            decoded.or_else(|| environment.get(variable).cloned()).filter(|text| !text.is_empty())
        };
        let (user, password) =
            (from_url_or_env(user, "REDIS_USERNAME"), from_url_or_env(password, "REDIS_PASSWORD"));
        let login = password.map(|password| user.into_iter().chain([password]).collect());
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
        anyhow::ensure!(!host.is_empty(), "the URL has no host");
        anyhow::ensure!(uri.path().len() < 2, "the URL specifies a database, but all databases are copied");
        let tls = match uri.scheme_str() {
            Some("redis") => None,
            Some("rediss") => Some(Arc::new(tls_config(environment)?)),
            _ => anyhow::bail!("the URL must start with redis:// or rediss://"),
        };
        // `port_u16` also returns `None` for an invalid port. Do not send the password to the default port instead.
        let has_no_port = authority.rsplit('@').next() == uri.host();
        let port = uri.port_u16().or(has_no_port.then_some(6379)).context("the URL has an invalid port")?;
        let address = Address { host, port };
        Ok(Self { address, login: login.unwrap_or_default(), tls })
    }
}

/// Returns a TLS configuration that trusts the public CAs and those in `REDIS_CA`. `REDIS_CERT` and `REDIS_KEY` set an optional
/// client certificate.
fn tls_config(environment: &BTreeMap<String, String>) -> anyhow::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(annulus_backup::PUBLIC_ROOT_CERTIFICATES.iter().cloned());
    let certificates = |variable: &str| {
        let text = environment.get(variable).map_or("", String::as_str);
        let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        read.with_context(|| format!("{variable} cannot be read"))
    };
    for authority in certificates("REDIS_CA")? {
        roots.add(authority).context("REDIS_CA has a certificate that cannot be used")?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots);
    let Some(key) = environment.get("REDIS_KEY") else {
        anyhow::ensure!(certificates("REDIS_CERT")?.is_empty(), "REDIS_CERT is set, but REDIS_KEY is not");
        return Ok(builder.with_no_client_auth());
    };
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).context("REDIS_KEY cannot be read")?;
    builder
        .with_client_auth_cert(certificates("REDIS_CERT")?, key)
        .context("REDIS_CERT and REDIS_KEY are not a valid pair")
}

/// Percent-decodes a component of a URL.
fn percent_decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                bytes.extend(&part.as_bytes()[2..]);
            }
            None => bytes.extend([b"%", part.as_bytes()].concat()),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl SourceError {
    /// Treats any `ERR` reply, which `Link` reports as transient, as a permanent refusal.
    pub fn into_refusal(self) -> Self {
        match self {
            Self::Transient(why) if why.starts_with("ERR") => Self::Refused(why),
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
        match self {
            Self::Error(error) if PERMANENT_ERROR_PREFIXES.iter().any(|prefix| error.starts_with(prefix)) => {
                Err(SourceError::Refused(error))
            }
            Self::Error(error) => Err(SourceError::Transient(error)),
            reply => Ok(reply),
        }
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
    /// Connects and authenticates.
    pub async fn open(config: &SourceConfig, address: &Address) -> Result<Self, SourceError> {
        let transient = |error: String| SourceError::Transient(format!("{address}: {error}"));
        let connecting = async {
            let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
            stream.set_nodelay(true)?;
            let keepalive =
                TcpKeepalive::new().with_time(UNRESPONSIVE_TIMEOUT / 3).with_interval(UNRESPONSIVE_TIMEOUT / 3);
            SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
            #[cfg(target_os = "linux")]
            SockRef::from(&stream).set_tcp_user_timeout(Some(UNRESPONSIVE_TIMEOUT))?;
            let Some(tls) = config.tls.clone() else { return Ok(Either::Left(stream)) };
            let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
            Ok(Either::Right(TlsConnector::from(tls).connect(name, stream).await?))
        };
        let connected: io::Result<Stream> = timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or_else(|_| Err(io::Error::new(ErrorKind::TimedOut, "no response")));
        let (reader, writer) = split(connected.map_err(|error| transient(error.to_string()))?);
        let mut link = Self { incoming: Incoming::new(reader), writer };
        if !config.login.is_empty() {
            let words = std::iter::once("AUTH").chain(config.login.iter().map(String::as_str));
            link.request(&words.map(str::as_bytes).collect::<Vec<_>>()).await?;
        }
        Ok(link)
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
        let transient =
            |error: io::Error| SourceError::Transient(format!("the connection to the source has failed: {error}"));
        self.writer.write_all(&requests.bytes).await.map_err(transient)?;
        self.writer.flush().await.map_err(transient)?;
        let mut replies = Vec::with_capacity(requests.count);
        for _ in 0..requests.count {
            let reply = timeout(REPLY_TIMEOUT, self.incoming.next(u64::MAX)).await;
            let reply = reply.unwrap_or_else(|_| Err(io::Error::new(ErrorKind::TimedOut, "no response")));
            replies.push(reply.map_err(transient)?);
        }
        Ok(replies)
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
            if let Err(error) = self.0.write_all(&request.bytes).await {
                return error;
            }
            if let Err(error) = self.0.flush().await {
                return error;
            }
        }
    }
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

    #[test]
    fn address_comes_from_the_url_and_missing_credentials_from_the_environment() {
        let environment = |password: &str| BTreeMap::from([(String::from("REDIS_PASSWORD"), password.to_owned())]);
        let read = |url: &str| {
            let config = SourceConfig::parse(url, &environment("secret")).map_err(|error| error.to_string())?;
            Ok::<_, String>(format!("{} {}", config.address, config.login.join(" ")))
        };
        assert_eq!(read("redis://old").as_deref(), Ok("old:6379 secret"));
        assert_eq!(read("redis://me@old:7000/").as_deref(), Ok("old:7000 me secret"));
        assert_eq!(read("redis://me:p%40ss@[::1]:7000").as_deref(), Ok("::1:7000 me p@ss"));
        for url in ["redis://old:70000", "redis://old:638o", "redis://old:old"] {
            assert!(read(url).is_err(), "{url}");
        }
        assert_eq!(read("redis://[::1]").as_deref(), Ok("::1:6379 secret"));
        assert!(read("http://old").is_err_and(|error| error.contains("redis://")));
        assert!(read("redis://old/3").is_err_and(|error| error.contains("all databases")));
        assert!(SourceConfig::parse("redis://old", &BTreeMap::new()).is_ok_and(|config| config.login.is_empty()));
    }
}
