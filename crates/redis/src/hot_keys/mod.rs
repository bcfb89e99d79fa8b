//! Finds the keys with the most requests. Each node samples the requests of its own clients, and a query sums the samples of all nodes.
//!
//! Nodes always keep their `recent` samples, and all their `expensive` requests. `HOTKEYS START` also begins a `session`, with its own period and sample ratio.

mod expensive;
mod messages;
mod recent;
mod session;
mod top_keys;

pub use expensive::{LARGE_BYTES, LONG_TIME};
pub use messages::{ExpensiveRequests, KeyUsage, Sender, Usage};
pub(crate) use messages::{Report, Settings};
pub use recent::Busiest;

use bytes::Bytes;
use expensive::Expensive;
use futures::future::BoxFuture;
use messages::{Action, Request};
use parking_lot::Mutex;
use prost::Message;
use recent::{Recent, SAMPLE_RATIO};
use session::Session;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of keys in each list of a node's report.
const REPORTED_KEYS_MAX: usize = 128;
/// How long the cluster's busiest keys are cached. `redis-cli --hotkeys` asks about every key.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// Passes a request to [`HotKeys::answer`] on the other nodes, and returns the responses that arrive in time.
pub type AskPeers = Box<dyn Fn(Bytes) -> BoxFuture<'static, Vec<Bytes>> + Send + Sync>;

/// A request that has been executed.
#[derive(Debug, Default)]
pub struct Observation {
    /// Its stored keys, each with whether it may have been written.
    pub keys: Vec<(Bytes, bool)>,
    /// The approximate size of the request and its reply.
    pub bytes: usize,
    /// How long it took to execute.
    pub duration: Duration,
}

impl Observation {
    fn usage(&self, is_write: bool, parts: usize) -> Usage {
        let bytes = self.bytes / parts;
        let micros = self.duration.as_micros() as u64 / parts as u64;
        Usage { reads: u64::from(!is_write), writes: u64::from(is_write), bytes: bytes as u64, micros }
    }

    fn total(&self) -> Usage {
        self.usage(self.keys.iter().any(|(_, is_write)| *is_write), 1)
    }

    /// Divides the bytes and the time evenly among the keys.
    fn shares(&self) -> impl Iterator<Item = (&Bytes, Usage)> {
        self.keys.iter().map(|(key, is_write)| (key, self.usage(*is_write, self.keys.len())))
    }
}

/// A node's samples, and its access to those of the other nodes.
pub struct HotKeys {
    ask_peers: AskPeers,
    requests: AtomicU64,
    recent: Mutex<Recent>,
    expensive: Mutex<Expensive>,
    session: Mutex<Option<Session>>,
    /// Always `true` while a session is active. It may stay `true` for a while after the session has ended.
    may_have_session: AtomicBool,
    busiest: tokio::sync::Mutex<Option<(Instant, Arc<Busiest>)>>,
}

impl Default for HotKeys {
    /// Returns the samples of a node without peers.
    fn default() -> Self {
        Self::new(Box::new(|_| Box::pin(async { Vec::new() })))
    }
}

impl HotKeys {
    /// Starts without samples.
    #[must_use]
    pub fn new(ask_peers: AskPeers) -> Self {
        let (requests, session, may_have_session, busiest) = Default::default();
        Self {
            ask_peers,
            requests,
            recent: Mutex::new(Recent::new(Instant::now())),
            expensive: Mutex::new(Expensive::new(Instant::now())),
            session,
            may_have_session,
            busiest,
        }
    }

    /// Counts a request. Calls `observe` only if the request is sampled.
    #[inline]
    pub fn record(&self, observe: impl FnOnce() -> Observation) {
        let random = scramble(self.requests.fetch_add(1, Relaxed));
        if random.is_multiple_of(SAMPLE_RATIO) || self.may_have_session.load(Relaxed) {
            self.add(&observe(), random);
        }
    }

    /// Records a request that is [large](LARGE_BYTES) or [long](LONG_TIME).
    pub fn record_expensive(&self, request: ExpensiveRequests) {
        self.expensive.lock().add(request, Instant::now());
    }

    fn add(&self, observation: &Observation, random: u64) {
        let now = Instant::now();
        if random.is_multiple_of(SAMPLE_RATIO) {
            self.recent.lock().add(observation, now);
        }
        if self.may_have_session.load(Relaxed) {
            match &mut *self.session.lock() {
                Some(session) if session.is_active(now) => session.add(observation, random),
                _ => self.may_have_session.store(false, Relaxed),
            }
        }
    }

    /// Returns the cluster's busiest keys, including those that a given user must not see.
    pub async fn busiest(&self) -> Arc<Busiest> {
        let mut cached = self.busiest.lock().await;
        if let Some((_, busiest)) = cached.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TIME) {
            return busiest.clone();
        }
        let busiest = Arc::new(Busiest::new(&self.ask_all(Action::Recent, None).await));
        cached.insert((Instant::now(), busiest)).1.clone()
    }

    /// Returns the results of the cluster's session, if it has one.
    pub(crate) async fn session(&self) -> Option<Report> {
        session::combine(self.ask_all(Action::Get, None).await)
    }

    /// Starts a session on all nodes, in place of any earlier one.
    pub(crate) async fn start_session(&self, settings: Settings) {
        self.ask_all(Action::Start, Some(settings)).await;
    }

    pub(crate) async fn stop_session(&self) {
        self.ask_all(Action::Stop, None).await;
    }

    pub(crate) async fn discard_session(&self) {
        self.ask_all(Action::Reset, None).await;
    }

    async fn ask_all(&self, action: Action, settings: Option<Settings>) -> Vec<Report> {
        let own = self.execute(action, settings);
        let request = Request { action: action.into(), settings };
        let responses = (self.ask_peers)(request.encode_to_vec().into()).await;
        responses.into_iter().filter_map(|response| Report::decode(response).ok()).chain([own]).collect()
    }

    /// Responds to another node. Returns `None` if the request is invalid.
    #[must_use]
    pub fn answer(&self, request: Bytes) -> Option<Bytes> {
        let Request { action, settings } = Request::decode(request).ok()?;
        Some(self.execute(Action::try_from(action).ok()?, settings).encode_to_vec().into())
    }

    fn execute(&self, action: Action, settings: Option<Settings>) -> Report {
        let now = Instant::now();
        if action == Action::Recent {
            let expensive = self.expensive.lock().report(now);
            return Report { expensive, ..self.recent.lock().report(now) };
        }
        let mut session = self.session.lock();
        match action {
            Action::Start
                if session.as_ref().is_some_and(|own| own.is_active(now) && Some(own.settings) > settings) => {}
            Action::Start => *session = settings.map(|settings| Session::new(settings, now)),
            Action::Stop => session.iter_mut().for_each(|session| session.stop(now)),
            Action::Reset => *session = None,
            Action::Get | Action::Recent => {}
        }
        self.may_have_session.store(session.as_ref().is_some_and(|session| session.is_active(now)), Relaxed);
        session.as_ref().map(|session| session.report(now)).unwrap_or_default()
    }
}

/// Maps consecutive numbers to numbers that look random. Sampling every nth request instead would be biased if a
/// client repeats a pattern of requests.
fn scramble(number: u64) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let product = number.wrapping_mul(ODD);
    (product ^ (product >> 32)).wrapping_mul(ODD) >> 32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(hot_keys: &HotKeys, key: String) {
        hot_keys.record(|| Observation { keys: vec![(key.into(), false)], bytes: 100, ..Observation::default() });
    }

    /// The period of the hot key's requests may be a multiple or a divisor of the sample ratio.
    #[tokio::test(start_paused = true)]
    async fn rates_are_estimated_for_any_period_and_forgotten_after_ten_seconds() {
        const RATE: u64 = 32_000;
        for period in [2, 16, 20, 32, 64] {
            let hot_keys = HotKeys::default();
            for number in 0..RATE * 12 {
                read(&hot_keys, if number % period == 1 { "hot".into() } else { number.to_string() });
                if number % (RATE / 10) == 0 {
                    tokio::time::advance(Duration::from_millis(100)).await;
                }
            }
            let busiest = hot_keys.busiest().await;
            let [KeyUsage { key, usage }] = &busiest.keys[..] else { panic!("{busiest:?}") };
            assert_eq!((&key[..], usage.writes), (&b"hot"[..], 0));
            for (found, expected) in
                [(usage.reads, RATE / period), (usage.bytes, RATE / period * 100), (busiest.total.reads, RATE)]
            {
                assert!(found.abs_diff(expected) < expected * 3 / 10, "period {period}: {found}, not {expected}");
            }
            tokio::time::advance(Duration::from_secs(10)).await;
            assert_eq!(hot_keys.busiest().await.keys, []);
        }
    }
}
