//! A pool of standalone connections, with one request in flight on each: 60% `GET`, 30% `SET` and 10% `INCR`. Like the pools of
//! client libraries, it opens a connection only if none is idle.

use super::CONNECTIONS;
use super::service::Service;
use crate::keys::KeySpace;
use anyhow::ensure;
use parking_lot::Mutex;
use redis::Cmd;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Number of keys for `INCR`.
pub const COUNTERS: u32 = 2000;
/// A failed request closes its connection, and is retried twice.
const ATTEMPTS: usize = 3;
/// Interval at which new requests arrive.
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of requests that wait for a connection. Further ones are dropped.
const BACKLOG_MAX: usize = 1000;

#[derive(Clone, Copy)]
pub struct Settings {
    pub connections: usize,
    pub timeout: Duration,
    /// The age at which a connection is replaced.
    pub age_max: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self { connections: CONNECTIONS, timeout: Duration::from_secs(6), age_max: Duration::MAX }
    }
}

/// Dropping the pool closes its connections. They start evenly spread, and reconnect to random nodes.
pub struct Pool {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

struct Shared {
    service: Service,
    keys: Arc<KeySpace>,
    settings: Settings,
    /// Has a permit for each request that waits for a connection.
    requests: Semaphore,
    /// The idle connections, which take turns, each with the time at which it was opened.
    idle: Mutex<VecDeque<(BufReader<TcpStream>, Instant)>>,
    sample: Mutex<Sample>,
}

/// The attempts that have ended in some period.
#[derive(Default)]
pub struct Sample {
    pub seconds: f64,
    /// The latencies of the successful ones, in seconds.
    latencies: Vec<f64>,
    pub errors: u32,
}

impl Sample {
    pub fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.seconds
    }

    pub fn p99(&self) -> f64 {
        self.latencies.get(self.latencies.len() * 99 / 100).copied().unwrap_or(f64::NAN)
    }
}

impl Pool {
    pub fn new(service: &Service, keys: &Arc<KeySpace>, settings: Settings) -> Self {
        let (service, keys, requests) = (service.clone(), keys.clone(), Semaphore::new(0));
        let shared = Arc::new(Shared {
            service,
            keys,
            settings,
            requests,
            idle: Mutex::default(),
            sample: Mutex::default(),
        });
        Self { _tasks: (0..settings.connections).map(|number| shared.clone().serve(number)).collect(), shared }
    }

    /// Keeps all connections busy until `meanwhile` finishes.
    pub async fn saturate<T>(
        &self,
        meanwhile: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(Sample, T)> {
        self.offer(1e9, meanwhile).await
    }

    /// Offers this many requests per second until `meanwhile` finishes.
    pub async fn offer<T>(
        &self,
        rate: f64,
        meanwhile: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(Sample, T)> {
        let (Shared { requests, sample, .. }, started, mut offered) = (&*self.shared, Instant::now(), 0);
        sample.lock().latencies.clear();
        let mut meanwhile = std::pin::pin!(meanwhile);
        let result = loop {
            let due = (started.elapsed().as_secs_f64() * rate) as usize;
            requests.add_permits((due - offered).min(BACKLOG_MAX - requests.available_permits()));
            offered = due;
            if let Ok(result) = tokio::time::timeout(ARRIVAL_INTERVAL, &mut meanwhile).await {
                break result?;
            }
        };
        requests.forget_permits(BACKLOG_MAX);
        let mut sample = std::mem::take(&mut *sample.lock());
        sample.latencies.sort_by(f64::total_cmp);
        Ok((Sample { seconds: started.elapsed().as_secs_f64(), ..sample }, result))
    }
}

impl Shared {
    async fn serve(self: Arc<Self>, number: usize) {
        let mut node = Some(number);
        while let Ok(permit) = self.requests.acquire().await {
            permit.forget();
            let request = self.random_command().get_packed_command();
            for _ in 0..ATTEMPTS {
                let started = Instant::now();
                let open =
                    self.idle.lock().pop_front().filter(|(_, since)| since.elapsed() < self.settings.age_max);
                let attempt = async {
                    let (mut stream, since) = match open {
                        Some(open) => open,
                        None => (BufReader::new(self.service.connect(node.take()).await?), started),
                    };
                    execute(&mut stream, &request).await.map(|()| (stream, since))
                };
                if let Ok(Ok(connection)) = tokio::time::timeout(self.settings.timeout, attempt).await {
                    self.idle.lock().push_back(connection);
                    self.sample.lock().latencies.push(started.elapsed().as_secs_f64());
                    break;
                }
                self.sample.lock().errors += 1;
            }
        }
    }

    fn random_command(&self) -> Cmd {
        let number = rand::random_range(0..self.keys.count() as u32);
        match rand::random_range(0..10) {
            0 => Cmd::incr(counter_key(number % COUNTERS), 1),
            1..=3 => Cmd::set(KeySpace::key(number), self.keys.value(rand::random::<u32>().into())),
            _ => Cmd::get(KeySpace::key(number)),
        }
    }
}

pub fn counter_key(number: u32) -> String {
    format!("counter:{number}")
}

/// Sends a request and reads its reply, which must be neither an error nor null.
async fn execute(stream: &mut BufReader<TcpStream>, request: &[u8]) -> anyhow::Result<()> {
    stream.write_all(request).await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    ensure!(line.starts_with(['+', ':', '$']), "unexpected reply {line:?}");
    if let Some(length) = line.strip_prefix('$') {
        stream.read_exact(&mut vec![0; length.trim_end().parse::<usize>()? + "\r\n".len()]).await?;
    }
    Ok(())
}
