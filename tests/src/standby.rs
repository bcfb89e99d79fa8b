//! Checks the data of a *standby cluster*, which continuously restores the backups of a primary cluster until it is promoted to
//! replace the primary. A promoted standby must contain every write that was acknowledged before its *recovery point*, the time
//! that its status reports. It must contain no partial transaction.
//!
//! Writers on the primary make *changes*: transactions that write or delete a *pair* of keys. They record when each change was
//! acknowledged, and the standby's data is checked against those records.

use anyhow::{anyhow, ensure};
use redis::{Commands, Connection};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Number of writer threads. Together they send about 1,100 changes per second, if the nodes keep up.
const WRITERS: usize = 4;
/// Number of hash slots over which each writer spreads its keys.
const SLOTS_PER_WRITER: usize = 8;
const PAIRS_PER_WRITER: usize = 400;
/// Number of transactions in a pipeline. They are all in one hash slot, so that the nodes commit them together.
const PIPELINE_DEPTH: usize = 50;
const PIPELINE_INTERVAL: Duration = Duration::from_millis(180);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Clients that write or delete pairs of keys, each pair in one transaction. They run until they are stopped or dropped, or until
/// their connections fail.
pub struct Writers {
    threads: Vec<JoinHandle<anyhow::Result<Vec<PairHistory>>>>,
    stop: Arc<AtomicBool>,
    started: Instant,
}

/// The history of all writers.
pub struct WriteHistory {
    /// Indexed by writer, and then by pair.
    histories: Vec<Vec<PairHistory>>,
    /// Acknowledged changes per second.
    pub rate: f64,
}

/// The values of all writers' keys in a cluster.
pub struct Snapshot(Vec<Vec<Option<String>>>);

/// The changes to one pair, in order.
#[derive(Clone, Debug, Default)]
struct PairHistory(Vec<Change>);

#[derive(Clone, Debug)]
struct Change {
    /// `None` for a deletion.
    value: Option<String>,
    /// When the change was acknowledged. `None` if its outcome is unknown.
    acknowledged_ms: Option<u64>,
}

/// Returns the number of failovers to test: the environment variable `FOLLOW_ROUNDS`, or 2 by default.
///
/// # Errors
/// Fails if the variable is not a number.
pub fn rounds() -> anyhow::Result<u32> {
    Ok(std::env::var("FOLLOW_ROUNDS").map_or(Ok(2), |rounds| rounds.parse())?)
}

/// Returns the milliseconds since 1970.
///
/// # Errors
/// Fails if the clock is set before 1970.
pub fn now_ms() -> anyhow::Result<u64> {
    Ok(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?)
}

/// Connects to `address` or `user:password@address`.
///
/// # Errors
/// Fails if nothing responds at the address.
pub fn connect(address: &str) -> anyhow::Result<Connection> {
    let client = redis::Client::open(format!("redis://{address}/"))?;
    let connection = client.get_connection_with_timeout(Duration::from_secs(10))?;
    connection.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(connection)
}

impl Writers {
    /// Starts the writers. The cluster must not contain any of their keys.
    ///
    /// # Errors
    /// Fails if nothing responds at an address.
    pub fn start(addresses: &[String]) -> anyhow::Result<Self> {
        let mut writers = Self { threads: Vec::new(), stop: Arc::default(), started: Instant::now() };
        for (writer, address) in addresses.iter().cycle().take(WRITERS).enumerate() {
            let (client, stop) = (connect(address)?, writers.stop.clone());
            writers.threads.push(std::thread::spawn(move || write(client, writer, &stop)));
        }
        Ok(writers)
    }

    /// Stops the writers and waits for them.
    ///
    /// # Errors
    /// Fails if a writer has failed.
    pub fn stop(mut self) -> anyhow::Result<WriteHistory> {
        let seconds = self.started.elapsed().as_secs_f64();
        self.stop.store(true, SeqCst);
        let results =
            self.threads.drain(..).map(|thread| thread.join().map_err(|_| anyhow!("a writer panicked"))?);
        let histories: Vec<Vec<PairHistory>> = results.collect::<anyhow::Result<_>>()?;
        let changes = histories.iter().flatten().flat_map(|history| &history.0);
        let acknowledged = u32::try_from(changes.filter(|change| change.acknowledged_ms.is_some()).count())?;
        Ok(WriteHistory { histories, rate: f64::from(acknowledged) / seconds })
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop.store(true, SeqCst);
    }
}

impl Snapshot {
    /// Reads all keys.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub fn read(client: &mut Connection) -> anyhow::Result<Self> {
        let names = |writer| (0..PAIRS_PER_WRITER).flat_map(|pair| pair_keys(writer, pair)).collect::<Vec<_>>();
        Ok(Self((0..WRITERS).map(|writer| client.mget(names(writer))).collect::<Result<_, _>>()?))
    }
}

impl WriteHistory {
    /// Checks that a cluster contains every change acknowledged before `up_to_ms`, and no partial transaction.
    ///
    /// # Errors
    /// Fails with examples of the pairs that violate this.
    pub fn check(&self, snapshot: &Snapshot, up_to_ms: u64) -> anyhow::Result<()> {
        let mut wrong = Vec::new();
        for (writer, (histories, found)) in self.histories.iter().zip(&snapshot.0).enumerate() {
            for (pair, (history, found)) in histories.iter().zip(found.chunks(2)).enumerate() {
                if found[0] != found[1] || !history.allows(found[0].as_ref(), up_to_ms) {
                    wrong.push(format!("{writer}:{pair} holds {found:?}"));
                }
            }
        }
        ensure!(wrong.is_empty(), "{} pairs are wrong, such as {:?}", wrong.len(), &wrong[..wrong.len().min(5)]);
        Ok(())
    }
}

impl PairHistory {
    /// Whether a key may have this value in a cluster that contains every change acknowledged before `up_to_ms`.
    fn allows(&self, found: Option<&String>, up_to_ms: u64) -> bool {
        let is_required = |change: &Change| change.acknowledged_ms.is_some_and(|at| at < up_to_ms);
        match self.0.iter().rposition(is_required) {
            Some(last) => self.0[last..].iter().any(|change| change.value.as_ref() == found),
            None => found.is_none() || self.0.iter().any(|change| change.value.as_ref() == found),
        }
    }
}

fn write(mut client: Connection, writer: usize, stop: &AtomicBool) -> anyhow::Result<Vec<PairHistory>> {
    let mut histories = vec![PairHistory::default(); PAIRS_PER_WRITER];
    let (mut random, started) = (u64::try_from(writer)? + 1, Instant::now());
    for pipeline_number in (0_u32..).take_while(|_| !stop.load(SeqCst)) {
        let slot = usize::try_from(pipeline_number)? % SLOTS_PER_WRITER;
        let mut pipe = redis::pipe();
        let mut changed = Vec::new();
        for _ in 0..PIPELINE_DEPTH {
            // A linear congruential generator, whose high bits are the most random.
            random = random.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(1);
            // Choose a random pair in `slot`. A pair's slot is its number modulo `SLOTS_PER_WRITER`.
            let pair =
                usize::try_from(random >> 33)? % (PAIRS_PER_WRITER / SLOTS_PER_WRITER) * SLOTS_PER_WRITER + slot;
            // One change in four is a deletion.
            let is_deleted = random >> 62 == 0;
            let names = pair_keys(writer, pair);
            let value = (!is_deleted).then(|| format!("{pipeline_number}:{random}"));
            pipe.cmd("MULTI");
            match &value {
                Some(value) => pipe.set(&names[0], value).set(&names[1], value),
                None => pipe.del(&names),
            };
            pipe.cmd("EXEC");
            histories[pair].0.push(Change { value, acknowledged_ms: None });
            changed.push((pair, histories[pair].0.len() - 1));
        }
        let acknowledged_ms = match pipe.exec(&mut client) {
            Ok(()) => Some(now_ms()?),
            // The cluster replied with an error. The outcome is unknown, but the cluster is still up, so keep writing.
            Err(error) if !error.is_io_error() && !error.is_unrecoverable_error() => None,
            Err(_) => break,
        };
        changed.into_iter().for_each(|(pair, index)| histories[pair].0[index].acknowledged_ms = acknowledged_ms);
        std::thread::sleep((PIPELINE_INTERVAL * (pipeline_number + 1)).saturating_sub(started.elapsed()));
    }
    Ok(histories)
}

/// Returns the two keys of a pair. They share a hash tag, and therefore a hash slot.
fn pair_keys(writer: usize, pair: usize) -> [String; 2] {
    ["a", "b"].map(|suffix| format!("{{{writer}:{}}}:{pair}:{suffix}", pair % SLOTS_PER_WRITER))
}
