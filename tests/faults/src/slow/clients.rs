//! Clients that each have a thread and a connection, and never retry. They use no library, so that they take little CPU time.

use anyhow::{Context, bail, ensure};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client waits after an error.
const ERROR_DELAY: Duration = Duration::from_millis(50);
/// Does a fixed amount of work, so that two builds can be compared.
const LONG_SCRIPT: &str = "for i = 1, 10000000 do end return redis.call('INCR', KEYS[1])";
/// Takes a tenth of a second on any machine.
const TIMED_SCRIPT: &str = "repeat until os.clock() > 0.1 return redis.call('INCR', KEYS[1])";
const WIDE_SCRIPT: &str = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return 0";

/// What a client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Get,
    Set,
    Incr,
    LongScript,
    TimedScript,
    /// Increments the counters of all tags.
    WideScript,
}

/// The data that clients use.
pub struct Keys {
    /// The hash tags of the keys. Each has a string and a counter.
    pub tags: Vec<String>,
    /// The value of each string.
    pub value: String,
}

/// One client.
pub struct Client {
    pub address: String,
    pub command: Command,
    /// The mean time from one request to the next. Zero saturates the ring.
    pub interval: Duration,
}

/// A finished request.
pub struct Request {
    /// The position of its client.
    pub client: usize,
    /// The position of its key's tag.
    pub tag: usize,
    pub sent: Instant,
    pub result: anyhow::Result<Duration>,
}

/// Clients that are running.
pub struct Load(Vec<JoinHandle<Vec<Request>>>);

struct Connection(BufReader<TcpStream>);

impl Keys {
    /// Creates this many tags, with values of this size.
    pub fn new(count: usize, value_bytes: usize) -> Self {
        let letters = std::iter::repeat_with(rand::random::<u8>).map(|byte| char::from(b'a' + byte % 26));
        Self {
            tags: (0..count).map(|number| number.to_string()).collect(),
            value: letters.take(value_bytes).collect(),
        }
    }

    /// Writes all keys through a node.
    pub fn create(&self, address: &str) -> anyhow::Result<()> {
        let mut connection = Connection::open(address)?;
        for tag in 0..self.tags.len() {
            connection.call(&self.request(Command::Set, tag))?;
            connection.call(&self.request(Command::Incr, tag))?;
        }
        Ok(())
    }

    fn request(&self, command: Command, tag: usize) -> Vec<u8> {
        let kind = if matches!(command, Command::Get | Command::Set) { "string" } else { "counter" };
        let name = |tag| format!("{kind}:{{{tag}}}");
        let key = name(&self.tags[tag]);
        let all_keys =
            if command == Command::WideScript { self.tags.iter().map(name).collect() } else { Vec::new() };
        let count = all_keys.len().to_string();
        let arguments: Vec<&str> = match command {
            Command::Get => vec!["GET", &key],
            Command::Set => vec!["SET", &key, &self.value],
            Command::Incr => vec!["INCR", &key],
            Command::LongScript => vec!["EVAL", LONG_SCRIPT, "1", &key],
            Command::TimedScript => vec!["EVAL", TIMED_SCRIPT, "1", &key],
            Command::WideScript => {
                ["EVAL", WIDE_SCRIPT, &count].into_iter().chain(all_keys.iter().map(String::as_str)).collect()
            }
        };
        let mut request = format!("*{}\r\n", arguments.len());
        for argument in arguments {
            request.extend(["$", &argument.len().to_string(), "\r\n", argument, "\r\n"]);
        }
        request.into_bytes()
    }
}

impl Load {
    /// Starts clients that run until `end`.
    pub fn start(clients: impl Iterator<Item = Client>, keys: &Arc<Keys>, end: Instant) -> Self {
        let start = |(position, client): (usize, Client)| {
            let keys = keys.clone();
            std::thread::spawn(move || client.run(position, &keys, end))
        };
        Self(clients.enumerate().map(start).collect())
    }

    /// Waits for the clients, and returns their requests.
    pub fn finish(self) -> anyhow::Result<Vec<Request>> {
        let requests = self.0.into_iter().map(|client| client.join().ok().context("a client has panicked"));
        Ok(requests.collect::<anyhow::Result<Vec<_>>>()?.into_iter().flatten().collect())
    }
}

impl Client {
    fn run(&self, position: usize, keys: &Keys, end: Instant) -> Vec<Request> {
        let mut requests = Vec::new();
        let mut connection = None;
        let mut due = Instant::now();
        loop {
            // Random intervals keep the requests out of step with a periodic fault. A client that is late catches up.
            due += self.interval.mul_f64(rand::random_range(0.0..2.0));
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let tag = rand::random_range(0..keys.tags.len());
            let request = keys.request(self.command, tag);
            let sent = Instant::now();
            if sent >= end {
                return requests;
            }
            let result = self.call(&mut connection, &request).map(|()| sent.elapsed());
            if result.is_err() {
                std::thread::sleep(ERROR_DELAY);
            }
            requests.push(Request { client: position, tag, sent, result });
        }
    }

    /// Connects if necessary, and disconnects after an error.
    fn call(&self, connection: &mut Option<Connection>, request: &[u8]) -> anyhow::Result<()> {
        let mut open = connection.take().map_or_else(|| Connection::open(&self.address), Ok)?;
        open.call(request)?;
        *connection = Some(open);
        Ok(())
    }
}

impl Connection {
    fn open(address: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    fn call(&mut self, request: &[u8]) -> anyhow::Result<()> {
        self.0.get_mut().write_all(request)?;
        let mut line = String::new();
        ensure!(self.0.read_line(&mut line)? > 0, "the connection was closed");
        match line.trim_end().split_at_checked(1) {
            Some(("+" | ":", _)) => Ok(()),
            Some(("$", "-1")) => bail!("a key is missing"),
            Some(("$", length)) => Ok(self.0.read_exact(&mut vec![0; length.parse::<usize>()? + "\r\n".len()])?),
            _ => bail!("{}", line.trim_end()),
        }
    }
}
